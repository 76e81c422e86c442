"""dockerd through its HTTP API, with ``registry-mirrors`` (which serve docker.io only)."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from tests.support import http, write
from tests.support.clients.route import OFFLINE, Route, short_directory
from tests.support.process import CommandFailed, run, running

DOCKER_HUB = "docker.io"


class Dockerd:
    """A running dockerd."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket

    @property
    def url(self) -> str:
        """What ``DOCKER_HOST`` takes."""
        return f"unix://{self._socket}"

    def command(self, config: Path, data: Path) -> list[str]:
        """The daemon's command line: no bridge, no firewall rules."""
        argv = ["dockerd", f"--config-file={config}", f"--host={self.url}", f"--data-root={data}"]
        argv += [f"--exec-root={self._socket.parent}/exec", f"--pidfile={self._socket}.pid"]
        return [
            *argv,
            "--bridge=none",
            "--iptables=false",
            "--ip6tables=false",
            "--ip-forward=false",
        ]

    async def is_up(self) -> bool:
        """Whether it answers."""
        try:
            async with self._api() as session, session.get("http://docker/_ping") as answer:
                return answer.status == 200
        except aiohttp.ClientError:
            return False

    async def pull(self, reference: str, *, user: str = "") -> str:
        """Pull and unpack; the digest of the manifest."""
        name, _, tag = reference.rpartition(":")
        progress = await self._post("images/create", user, fromImage=name, tag=tag)
        for line in reversed(progress):
            if line.get("status", "").startswith("Digest: "):
                return str(line["status"].removeprefix("Digest: "))
        raise CommandFailed(f"dockerd does not report the digest of {reference}: {progress[-3:]}")

    async def push(self, reference: str, target: str, *, user: str = "") -> None:
        """Push an image that was pulled as ``reference`` to ``registry/repository:tag``."""
        name, _, tag = target.rpartition(":")
        await self._post(f"images/{reference}/tag", "", repo=name, tag=tag)
        await self._post(f"images/{name}/push", user or ":", tag=tag)

    async def save(self, reference: str, path: Path) -> None:
        """Write what ``docker save`` does."""
        async with self._api() as api, api.get(f"http://docker/images/{reference}/get") as answer:
            answer.raise_for_status()
            await asyncio.to_thread(path.write_bytes, await answer.read())

    async def _post(self, path: str, user: str, **query: str) -> list[dict[str, Any]]:
        """The lines of the answer; `CommandFailed` if one is an error."""
        url, headers = f"http://docker/{path}", {"X-Registry-Auth": _auth(user)} if user else None
        async with self._api() as api, api.post(url, params=query, headers=headers) as answer:
            lines = [json.loads(line) async for line in answer.content]
        for line in lines:
            if "error" in line or "message" in line:
                raise CommandFailed(f"dockerd: {path} {query}: {line}")
        return lines

    def _api(self) -> AbstractAsyncContextManager[aiohttp.ClientSession]:
        return http.client(unix_socket=self._socket)


@asynccontextmanager
async def dockerd(
    directory: Path, *routes: Route, namespace: str | None = None, env: Mapping[str, str] = OFFLINE
) -> AsyncIterator[Dockerd]:
    """Run dockerd, which starts a containerd of its own.

    ``env`` holds its proxy settings, such as a node's forward proxy.
    """
    mirrors = [
        f"http://{each.mirror}" for each in routes if each.name == DOCKER_HUB and each.mirror
    ]
    insecure = [each.name for each in routes if each.name != DOCKER_HUB]
    settings = {"registry-mirrors": mirrors, "insecure-registries": insecure}
    config, log = write(directory / "daemon.json", json.dumps(settings)), directory / "dockerd.log"
    with short_directory() as sockets:
        client = Dockerd(sockets / "docker.sock")
        argv = client.command(config, directory / "data")
        async with running(
            argv, log=log, namespace=namespace, env=env, ready=client.is_up, grace=20
        ):
            yield client
        for place in mounts_below(sockets):  # left by host-network containers
            await run(["umount", place])


def mounts_below(directory: Path) -> list[str]:
    """The mount points in ``directory``."""
    places = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    return [place for place in places if Path(place).is_relative_to(directory)]


def _auth(user: str) -> str:
    """The Engine API's authentication header for ``user:password``."""
    name, _, password = user.partition(":")
    document = json.dumps({"username": name, "password": password})
    return base64.urlsafe_b64encode(document.encode()).decode()
