"""Calls the container runtimes of this host, by their API or by their own client program.

Calls raise `NotRunning` if nothing answers, and `PullFailed` if the runtime reports an error. Lists
of images have ``NAME:TAG``, and ``NAME:<none>`` for each digest.

CRI (``runtime.v1``) is called without generated code. ``PullImageRequest`` and
``RemoveImageRequest`` have an ``ImageSpec`` as field 1, whose field 1 is the name, like protobuf's
wrapper types. ``ListImagesResponse`` has each ``Image`` as field 1, with its tags as field 2 and
its digests as field 3.
"""

from __future__ import annotations

import asyncio
import base64
import errno
import json
import os
import shutil
import signal
import socket
import struct
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

from eagle_node.common.errors import EagleError
from eagle_node.common.files import exists, write_atomically
from eagle_node.common.net import error_text, new_session
from eagle_node.runtimes import docker
from eagle_node.runtimes.system_files import Change, HostFiles, Runtime
from eagle_node.runtimes.toml_blocks import table

_TIMEOUT_S = 60.0
"""For one pull: a runtime that cannot reach the registry gives up after its own time."""
SETTLE_S = 10.0
"""Time for a runtime to apply a reload, or to start CRI: systemctl does not wait for these."""
_ANY_TOKEN = base64.urlsafe_b64encode(b'{"registrytoken": "mirror-check"}').decode()
"""A login for Docker's API. Without one, dockerd gives up at a private registry's challenge."""


class PullFailed(EagleError):
    """A pull failed; the message is the runtime's."""


class NotRunning(EagleError):
    """The runtime or node does not run, or its program is not installed or does not work."""


def socket_of(runtime: Runtime, environment: Mapping[str, str]) -> Path:
    """Where a runtime listens, by the variable that its own client reads."""
    if runtime is Runtime.CONTAINERD:
        return Path(environment.get("CONTAINERD_ADDRESS") or "/run/containerd/containerd.sock")
    if runtime is Runtime.DOCKER:
        scheme, _, path = environment.get("DOCKER_HOST", "").partition("://")
        return Path(path if scheme == "unix" else "/run/docker.sock")
    if runtime is Runtime.BUILDKIT:
        scheme, _, path = environment.get("BUILDKIT_HOST", "").partition("://")
        return Path(path if scheme == "unix" else "/run/buildkit/buildkitd.sock")
    usual = "crio/crio.sock" if runtime is Runtime.CRIO else "k3s/containerd/containerd.sock"
    endpoint = environment.get("CONTAINER_RUNTIME_ENDPOINT", "")
    return Path(endpoint.removeprefix("unix://") or f"/run/{usual}")


def listener_started(path: Path) -> float | None:
    """The start time (Unix) of the process that listens on a socket; None if unknown."""
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(5.0)
            probe.connect(str(path))
            raw = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        pid, _, _ = struct.unpack("3i", raw)  # struct ucred (unix(7))
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    # Field 22 is the time since boot in ticks; field 2 may hold blanks and ends with a bracket
    # (proc_pid_stat(5)). /proc/stat's own time of boot is in whole seconds: too coarse.
    ticks = int(text.rpartition(")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age


# CRI


async def call_cri(socket: Path, method: str, image: str = "") -> bytes:
    """Call CRI's image service. Raises `NotRunning` without CRI, else `PullFailed`."""
    import grpc
    from google.protobuf.wrappers_pb2 import BytesValue, StringValue

    request = BytesValue(value=StringValue(value=image).SerializeToString()).SerializeToString()
    async with grpc.aio.insecure_channel(f"unix://{socket}") as channel:
        call = channel.unary_unary(f"/runtime.v1.ImageService/{method}")
        try:
            return bytes(await call(request, timeout=_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            if error.code() in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAVAILABLE):
                raise NotRunning(f"{socket}: {error.details()}") from error
            raise PullFailed(error.details() or str(error.code())) from error


async def cri_images(socket: Path) -> list[str]:
    """The images of a runtime with CRI."""
    images = _field_values(await call_cri(socket, "ListImages"), 1)
    tags = [name.decode() for image in images for name in _field_values(image, 2)]
    digests = [name.decode() for image in images for name in _field_values(image, 3)]
    return [*tags, *map(_untagged, digests)]


def _field_values(message: bytes, number: int) -> list[bytes]:
    """The values of a repeated string or message field."""
    from google.protobuf.empty_pb2 import Empty
    from google.protobuf.unknown_fields import UnknownFieldSet

    fields = UnknownFieldSet(Empty.FromString(message))
    return [fields[n].data for n in range(len(fields)) if fields[n].field_number == number]


def _untagged(name_with_digest: str) -> str:
    return f"{name_with_digest.partition('@')[0]}:<none>"


# Docker's API


async def docker_info(environment: Mapping[str, str]) -> dict[str, Any]:
    """What ``docker info`` shows; empty if dockerd does not answer."""
    try:
        return dict(await docker_get(socket_of(Runtime.DOCKER, environment), "/info"))
    except NotRunning:
        return {}


async def root_docker_info(environment: Mapping[str, str]) -> dict[str, Any]:
    """`docker_info` of root's dockerd, also if ``sudo -E`` has kept a user's ``DOCKER_HOST``."""
    info = await docker_info(environment)
    return await docker_info({}) if not info or is_rootless(info) else info


def is_rootless(info: Mapping[str, Any]) -> bool:
    """Whether the dockerd of `docker_info` is a user's own."""
    return "name=rootless" in (info.get("SecurityOptions") or ())


def has_containerd_store(info: Mapping[str, Any]) -> bool:
    """Whether the dockerd of `docker_info` uses the containerd image store."""
    return ["driver-type", "io.containerd.snapshotter.v1"] in (info.get("DriverStatus") or ())


def docker_mirrors(info: Mapping[str, Any]) -> set[str]:
    """The URLs of the mirrors that the dockerd of `docker_info` has loaded."""
    return docker.urls_of(table(info, "RegistryConfig").get("Mirrors"))


async def reload_docker(files: HostFiles, change: Change, environment: Mapping[str, str]) -> bool:
    """Reload dockerd with the mirrors that ``change`` leaves it. Returns whether it has no other.

    A reload ignores a key that ``daemon.json`` lacks (moby, daemon/reload.go). So the file has an
    empty list meanwhile, and then its present content again. Raises `MirrorError`.
    """
    path = files.resolve(change.path)
    left = docker.mirrors_in(change.after)
    daemons = docker.running(files)
    if not daemons or change.current is None:
        return False
    with suppress(OSError):  # also the timeout
        write_atomically(path, docker.with_mirrors_key(change.after), template=path)
        try:
            for daemon in daemons:
                os.kill(daemon.pid, signal.SIGHUP)
            async with asyncio.timeout(SETTLE_S):
                while docker_mirrors(await root_docker_info(environment)) - left:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            return True
        finally:
            write_atomically(path, change.current, template=path)
    return False


async def docker_images(socket: Path) -> list[str]:
    """The images of dockerd."""
    images = await docker_get(socket, "/images/json") or ()
    tags = [name for image in images for name in image.get("RepoTags") or ()]
    digests = [name for image in images for name in image.get("RepoDigests") or ()]
    return [*tags, *map(_untagged, digests)]


async def docker_get(socket: Path, path: str) -> Any:
    """The parsed JSON of a GET."""
    status, text = await call_docker(socket, "GET", path)
    if status != 200:
        raise NotRunning(f"{socket}: {text}")
    return json.loads(text)


async def call_docker(
    socket: Path, method: str, path: str, headers: Mapping[str, str] | None = None
) -> tuple[int, str]:
    """The status and body of dockerd's response."""
    try:
        return await request(method, f"http://docker{path}", socket, headers)
    except NotRunning as error:
        remedy = "become root (sudo)" if str(error).endswith(os.strerror(errno.EACCES)) else ""
        raise NotRunning(f"dockerd does not answer at {socket}: {error}", remedy=remedy) from error


async def docker_pull(socket: Path, reference: str) -> None:
    """Pull and remove an image."""
    name, _, tag = reference.rpartition(":")
    path = f"/images/create?fromImage={name}&tag={tag}"
    login = None if name.startswith(f"{docker.HUB}/") else {"X-Registry-Auth": _ANY_TOKEN}
    status, text = await call_docker(socket, "POST", path, login)
    progress = [json.loads(line) for line in text.splitlines() if line.strip()]
    errors = [why for each in progress if (why := each.get("error") or each.get("message"))]
    if status != 200 or errors:
        raise PullFailed(str(errors[0] if errors else text))
    await call_docker(socket, "DELETE", f"/images/{reference}")


async def request(
    method: str,
    url: str,
    unix: Path | None = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float = _TIMEOUT_S,
) -> tuple[int, str]:
    """Status and body of an HTTP response; `NotRunning` if there is none."""
    import aiohttp

    connector = aiohttp.UnixConnector(str(unix)) if unix else None
    try:
        async with (
            asyncio.timeout(timeout_s),
            new_session(connector, headers=headers) as session,
            session.request(method, url) as response,
        ):
            return response.status, await response.text(errors="replace")
    except (aiohttp.ClientError, TimeoutError) as failure:
        raise NotRunning(error_text(failure)) from failure


# Client programs


async def ctr_images(socket: Path) -> list[str]:
    """The images of a containerd without CRI."""
    listed = await _run("ctr", "--address", str(socket), "images", "ls", "--quiet")
    return [_untagged(name) if "@" in name else name for name in listed.split()]


async def ctr_pull(socket: Path, reference: str, hosts_dir: str) -> None:
    """Pull and remove an image. ctr takes its mirrors from ``hosts_dir``, not from containerd."""
    ctr = ("ctr", "--address", str(socket))
    await _run(*ctr, "content", "fetch", "--hosts-dir", hosts_dir, reference)
    await _run(*ctr, "images", "rm", reference)


async def podman_images() -> list[str]:
    """The images of this user's podman."""
    return (await _run("podman", "images", "--format", "{{.Repository}}:{{.Tag}}")).split()


async def podman_pull(reference: str) -> str:
    """Pull and remove an image. Returns the program that was used: podman or skopeo."""
    if shutil.which("podman"):
        try:
            await podman_images()
        except PullFailed as failure:
            text = f"podman does not work for this user: {failure}"
            raise NotRunning(text, remedy="repair podman") from failure
        await _run("podman", "pull", "--quiet", reference)
        await _run("podman", "rmi", reference)
        return "podman"
    if shutil.which("skopeo"):
        await _run("skopeo", "inspect", "--config", f"docker://{reference}")
        return "skopeo"
    raise NotRunning("there is neither podman nor skopeo to pull with", remedy="install skopeo")


async def build_from(socket: Path, reference: str) -> None:
    """Have buildkitd build an image that has ``reference`` as its base, and keep nothing."""
    if not await asyncio.to_thread(exists, socket):
        raise NotRunning(f"buildkitd does not listen at {socket}")
    with tempfile.TemporaryDirectory() as directory:
        await asyncio.to_thread(Path(directory, "Dockerfile").write_text, f"FROM {reference}\n")
        sources = ("--local", f"context={directory}", "--local", f"dockerfile={directory}")
        build = ("build", "--frontend", "dockerfile.v0", *sources)
        await _run("buildctl", "--addr", f"unix://{socket}", *build)


async def _run(*argv: str) -> str:
    """Its standard output; `PullFailed` with the last line of its error when it fails."""
    try:
        child = await asyncio.create_subprocess_exec(*argv, stdin=DEVNULL, stdout=PIPE, stderr=PIPE)
    except FileNotFoundError as error:
        raise NotRunning(f"there is no program {argv[0]}") from error
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            output, errors = await child.communicate()
    except TimeoutError:
        raise PullFailed(f"{argv[0]} was not done after {_TIMEOUT_S:.0f} s") from None
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()
    if child.returncode:
        lines = errors.decode(errors="replace").strip().splitlines()
        raise PullFailed(lines[-1] if lines else f"{argv[0]}: status {child.returncode}")
    return output.decode(errors="replace")
