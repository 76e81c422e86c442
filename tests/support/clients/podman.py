"""podman and skopeo. They have no daemon: every call is a process."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.clients.registries_conf import write_policy, write_registries_conf
from tests.support.clients.route import OFFLINE, Route, short_directory
from tests.support.process import run


@dataclass(frozen=True)
class _Tool:
    directory: Path
    """Holds its ``registries.conf`` and its storage."""
    command: Sequence[str]
    namespace: str | None
    env: Mapping[str, str]

    async def _run(self, *arguments: str) -> str:
        argv = [*self.command, *arguments]
        return (await run(argv, namespace=self.namespace, env=self.env, timeout=300)).stdout


class Podman(_Tool):
    """podman on a storage root of its own, with the vfs driver."""

    async def pull(self, reference: str, *, user: str = "") -> str:
        """Pull and unpack; the digest of the manifest."""
        await self._run("pull", *self._options(user), reference)
        return (await self._run("image", "inspect", "--format", "{{.Digest}}", reference)).strip()

    async def push(self, reference: str, target: str, *, user: str = "") -> None:
        """Push an image that was pulled as ``reference`` to ``registry/repository:tag``."""
        await self._run("push", "--tls-verify=false", *self._options(user), reference, target)

    def _options(self, user: str) -> list[str]:
        policy = f"--signature-policy={write_policy(self.directory)}"
        return ["--quiet", policy, *(["--creds", user] if user else [])]


class Skopeo(_Tool):
    """skopeo keeps nothing: every pull goes into an OCI layout of its own."""

    async def pull(self, reference: str, *, user: str = "") -> str:
        """Copy into a fresh layout; the digest of the manifest."""
        layout = Path(tempfile.mkdtemp(dir=self.directory))
        digest = layout.with_suffix(".digest")
        options = ["--quiet", "--preserve-digests", f"--digestfile={digest}"]
        options += ["--src-creds", user] if user else []
        await self._run("copy", *options, f"docker://{reference}", f"oci:{layout}:image")
        return digest.read_text().strip()


@asynccontextmanager
async def podman(
    directory: Path, *routes: Route, namespace: str | None = None, env: Mapping[str, str] = OFFLINE
) -> AsyncIterator[Podman]:
    """podman with empty storage."""
    env = {**env, "CONTAINERS_REGISTRIES_CONF": str(write_registries_conf(directory, routes))}
    with short_directory() as run_root:
        command = ["podman", f"--root={directory}/root", f"--tmpdir={directory}/tmp"]
        command += [f"--runroot={run_root}", "--storage-driver=vfs"]
        yield Podman(directory, command, namespace, env)


@asynccontextmanager
async def skopeo(
    directory: Path, *routes: Route, namespace: str | None = None, env: Mapping[str, str] = OFFLINE
) -> AsyncIterator[Skopeo]:
    """skopeo with settings of its own."""
    registries, policy = write_registries_conf(directory, routes), write_policy(directory)
    command = ["skopeo", f"--registries-conf={registries}", f"--policy={policy}"]
    yield Skopeo(directory, command, namespace, env)
