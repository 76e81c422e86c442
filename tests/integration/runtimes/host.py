"""A host with an ``/etc`` of its own: processes on it see that one, and no other process does."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import grpc.aio
import pytest

from tests.support import write
from tests.support.clients.dockerd import Dockerd
from tests.support.clients.registries_conf import write_policy
from tests.support.clients.route import OFFLINE, short_directory
from tests.support.node import EAGLE_NODE
from tests.support.process import CommandFailed, Process, run, running

CONTAINERD = """\
version = 2
root = "{directory}/root"
state = "{directory}/state"
[grpc]
  address = "{socket}"
[plugins."io.containerd.grpc.v1.cri"]
  disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".containerd]
  snapshotter = "native"
# the last line has no newline
[plugins."io.containerd.grpc.v1.cri".cni]
  conf_dir = "{directory}/cni"\
"""
STORAGE = '[storage]\ndriver = "vfs"\ngraphroot = "{0}/storage"\nrunroot = "{1}"\n'
NETWORKS = '[network]\nnetwork_config_dir = "{0}/networks"\n'
"""podman's lock is there, which is no configuration."""
_OURS = ("buildkit", "containerd", "docker", "containers", "eagle-node")


class Host:
    """A host's files, and how to run something on it."""

    def __init__(self, directory: Path, short: Path, namespace: str | None) -> None:
        self.directory = directory
        self.short = short
        """A directory whose name is short enough for sockets."""
        self.namespace = namespace
        self.containerd_socket = short / "containerd.sock"
        self.etc = directory / "etc"
        self.env: dict[str, str] = {
            **OFFLINE,
            "COLUMNS": "400",
            "HOME": str(directory / "home"),
            "CONTAINERD_ADDRESS": str(self.containerd_socket),
            "DOCKER_HOST": f"unix://{short / 'docker.sock'}",
            "CONTAINERS_CONF": str(directory / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(directory / "storage.conf"),
        }

    def write(self, path: str, text: str) -> Path:
        """A file below its ``/etc``."""
        return write(self.etc / path, text)

    def tree(self) -> dict[str, bytes | None]:
        """Its runtimes' configuration: files' content, and directories."""
        return {
            str(path.relative_to(self.etc)): path.read_bytes() if path.is_file() else None
            for name in _OURS
            for path in [self.etc / name, *(self.etc / name).rglob("*")]
            if path.exists()
        }

    async def run(self, *argv: str) -> str:
        """Run a command to its end; its output."""
        done = await run(argv, namespace=self.namespace, env=self.env, etc=self.etc, timeout=300)
        return done.stdout

    async def mirror(self, *arguments: str) -> str:
        """Run ``eagle-node mirror``; raises `CommandFailed`."""
        reported = await self.run(*EAGLE_NODE, "mirror", *arguments)
        return " ".join(reported.split())

    async def failing(self, *arguments: str) -> str:
        """Run ``eagle-node mirror`` and expect status 1."""
        with pytest.raises(CommandFailed, match="status 1") as caught:
            await self.mirror(*arguments)
        return " ".join(str(caught.value).split())

    @asynccontextmanager
    async def containerd(
        self, config: str = "/etc/containerd/config.toml"
    ) -> AsyncIterator[Process]:
        """Its containerd. CRI, unless it is off, starts after the socket is open."""

        async def is_ready() -> bool:
            return (await self._cri("ListImages")).partition(":")[0] in ("", "UNIMPLEMENTED")

        async with running(
            ["containerd", "--config", config],
            etc=self.etc,
            log=self.directory / "containerd.log",
            namespace=self.namespace,
            env=self.env,
            ready=is_ready,
        ) as process:
            yield process

    async def kubelet_pull(self, reference: str, user: str = "") -> None:
        """Pull through CRI, which reads ``config_path``. ``user`` is ``name:password``."""
        name, _, password = user.encode().partition(b":")
        auth = _field(2, _field(1, name) + _field(2, password)) if user else b""
        if error := await self._cri("PullImage", _field(1, _field(1, reference.encode())) + auth):
            raise CommandFailed(f"CRI cannot pull {reference}: {error}")

    async def _cri(self, method: str, request: bytes = b"") -> str:
        """Call the image service of ``runtime.v1``. Returns its error, if any."""
        async with grpc.aio.insecure_channel(f"unix://{self.containerd_socket}") as channel:
            try:
                await channel.unary_unary(f"/runtime.v1.ImageService/{method}")(request)
            except grpc.aio.AioRpcError as error:
                return f"{error.code().name}: {error.details()}"
        return ""

    @asynccontextmanager
    async def dockerd(
        self, env: Mapping[str, str], *flags: str, config: str = "/etc/docker/daemon.json"
    ) -> AsyncIterator[tuple[Process, Dockerd]]:
        """Its dockerd."""
        client = Dockerd(self.short / "docker.sock")
        async with running(
            [*client.command(Path(config), self.directory / "docker"), *flags],
            etc=self.etc,
            log=self.directory / "dockerd.log",
            namespace=self.namespace,
            env={**self.env, **env},
            ready=client.is_up,
            grace=20.0,
        ) as process:
            yield process, client

    async def skopeo_digest(self, reference: str) -> str:
        """The digest that skopeo sees."""
        inspect = ("skopeo", "inspect", "--no-tags", "--format", "{{.Digest}}")
        return (await self.run(*inspect, f"docker://{reference}")).strip()


@asynccontextmanager
async def host(directory: Path, *, namespace: str | None = None) -> AsyncIterator[Host]:
    """A host whose ``/etc`` is a copy of this machine's without any runtime's configuration."""
    with short_directory() as short:
        made = Host(directory, short, namespace)
        shutil.copytree(
            "/etc", made.etc, symlinks=True, ignore=lambda path, _: _OURS if path == "/etc" else ()
        )
        (directory / "home").mkdir()
        (directory / "storage.conf").write_text(STORAGE.format(directory, short / "run"))
        (directory / "containers.conf").write_text(NETWORKS.format(directory))
        write_policy(made.etc / "containers")
        yield made


def containerd_config(made: Host) -> str:
    """A configuration with CRI, on state of its own, as an administrator could have written it."""
    return CONTAINERD.format(directory=made.directory, socket=made.containerd_socket)


def _field(number: int, content: bytes) -> bytes:
    """A length-delimited field (protobuf, "Encoding")."""
    size, varint = len(content), b""
    while size > 0x7F:
        varint += bytes([size & 0x7F | 0x80])
        size >>= 7
    return bytes([number << 3 | 2]) + varint + bytes([size]) + content
