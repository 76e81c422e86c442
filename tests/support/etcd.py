"""Debian's etcd: one member on loopback, or several that are one cluster."""

from __future__ import annotations

import json
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from tests.support import http
from tests.support.process import Process, running
from tests.support.registry import TlsFiles, free_port
from tests.support.waiting import until


@dataclass(frozen=True, slots=True, kw_only=True)
class Etcd:
    """A running member."""

    process: Process
    port: int
    url: str
    context: ssl.SSLContext

    async def call(self, method: str, token: str = "", **message: object) -> Any:
        """Call the JSON gateway."""
        url = f"{self.url}/v3/{method}"
        headers = {"Authorization": token} if token else {}
        response = await http.request("POST", url, json=message, headers=headers, ssl=self.context)
        assert response.status == 200, response.text
        return json.loads(response.text)

    async def logins(self) -> int:
        """How many logins clients have begun."""
        metrics = await http.get(f"{self.url}/metrics", headers={"Accept-Encoding": "identity"})
        (count,) = re.findall(r'server_started_total.*"Authenticate".* (\d+)', metrics.text)
        return int(count)

    async def require_password(self, password: str) -> None:
        """Enable authentication, with the user ``root``."""
        await self.call("auth/user/add", name="root", password=password)
        await self.call("auth/user/grant", user="root", role="root")
        await self.call("auth/enable")


@asynccontextmanager
async def etcd(
    directory: Path, count: int = 1, *, tls: TlsFiles | None = None, flags: tuple[str, ...] = ()
) -> AsyncIterator[list[Etcd]]:
    """``count`` members of one cluster that answer clients."""
    scheme = "https" if tls else "http"
    peers = {f"m{number}": f"http://127.0.0.1:{free_port()}" for number in range(count)}
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if tls is not None:
        context.load_verify_locations(tls.authority)
        context.load_cert_chain(tls.certificate, tls.key)
    members = []
    async with AsyncExitStack() as stack:
        for name, peer in peers.items():
            port = free_port()
            url = f"{scheme}://127.0.0.1:{port}"
            argv = ["etcd", "--name", name, "--data-dir", str(directory / name)]
            argv += ["--listen-client-urls", url, "--advertise-client-urls", url]
            argv += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            argv += ["--initial-cluster", ",".join(f"{n}={url}" for n, url in peers.items())]
            argv += ["--bcrypt-cost", "4"]  # a login must fit into a request's timeout
            argv += flags
            if tls is not None:
                argv += ["--cert-file", str(tls.certificate), "--key-file", str(tls.key)]
            process = await stack.enter_async_context(
                running(argv, log=directory / f"{name}.log", grace=1.0)
            )
            members.append(Etcd(process=process, port=port, url=url, context=context))

        async def are_up() -> bool:
            with suppress(aiohttp.ClientError):
                for member in members:
                    await member.call("maintenance/status")
                return True
            return False

        await until(are_up, what="etcd to answer")
        yield members
