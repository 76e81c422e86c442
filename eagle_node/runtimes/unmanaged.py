"""Runtimes that do not read the files which ``mirror install`` changes.

A distribution may start its daemon with another file: k0s, MicroK8s, Flatcar, NixOS and Docker's
snap do. And a user may have a rootless daemon, or own settings for podman. The node's commands
change none of these files. They name them, because these pulls bypass the node.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from glob import escape
from pathlib import Path

from msgspec import Struct

from eagle_node.common.errors import Finding, warning
from eagle_node.common.files import exists, is_directory
from eagle_node.common.text import printable
from eagle_node.runtimes import containerd, docker, registries_conf, toml_blocks
from eagle_node.runtimes.system_files import Daemon, HostFiles, MirrorError, Runtime

SEE_DOCS = 'see "Other configuration files" in docs/runtimes.md'
_EMBEDDED = re.compile(r"/agent/etc/containerd/config\.toml\Z|/containerd/containerd\.toml\Z")
"""The files that k3s, RKE2 and dockerd write for a containerd of their own."""
_ROOTLESS = {
    Runtime.DOCKER: "docker.sock",
    Runtime.CONTAINERD: "containerd-rootless",
    Runtime.BUILDKIT: "buildkit/buildkitd.sock",
}
"""What a rootless daemon creates in its user's ``/run/user/UID``."""
_USER_DIRECTORY = ".config/containers"
_MAX_DROP_INS = 100


class UnmanagedDaemon(Struct, frozen=True):
    """A daemon of root that runs with another configuration file."""

    runtime: Runtime
    config: str
    """Its path, made printable."""
    socket: str | None
    """None: it is the runtime's usual one."""
    pid: int

    @property
    def files(self) -> HostFiles:
        """The files as it sees them. A snap has directories of its own in ``/etc``."""
        return HostFiles(Path(f"/proc/{self.pid}/root"))

    @property
    def environment(self) -> dict[str, str]:
        """The variable with which the runtime's client calls it."""
        if self.socket is None:
            return {}
        if self.runtime is Runtime.DOCKER:
            return {"DOCKER_HOST": f"unix://{self.socket}"}
        return {"CONTAINERD_ADDRESS": self.socket}

    @property
    def text(self) -> str:
        """What it reads, for a message."""
        if self.runtime is Runtime.DOCKER:
            return f"dockerd reads {self.config}, and not {docker.CONFIG}"
        return f"containerd reads {self.config}, and not {containerd.CONFIG}"

    def remedy(self, url: str) -> str:
        """How it gets the node at ``url`` as its mirror."""
        setting = f'config_path = "{containerd.CERTS}"'
        if self.runtime is Runtime.DOCKER:
            setting = f"{url} first in {docker.KEY}"
        return f"that file needs {setting}: {SEE_DOCS}"


def daemons(files: HostFiles, runtime: Runtime) -> list[UnmanagedDaemon]:
    """The runtime's running daemons that are unmanaged. Only root sees them."""
    return [
        UnmanagedDaemon(
            runtime, printable(path), _socket(files, process, path, runtime), process.pid
        )
        for process, path in _configs(files, runtime)
        if path not in (docker.CONFIG, containerd.CONFIG)
    ]


def has_only_unmanaged(files: HostFiles, runtime: Runtime) -> bool:
    """Whether daemons of the runtime run, and none of them reads the usual file."""
    paths = {path for _, path in _configs(files, runtime)}
    return bool(paths) and paths.isdisjoint((docker.CONFIG, containerd.CONFIG))


def _configs(files: HostFiles, runtime: Runtime) -> Iterator[tuple[Daemon, str]]:
    if runtime is Runtime.DOCKER:
        for process in files.daemons("dockerd"):
            yield process, docker.config_of(process)
    if runtime is Runtime.CONTAINERD:
        for process in files.daemons("containerd"):
            path = process.value_of("--config", "-c") or containerd.CONFIG
            if not _EMBEDDED.search(path):
                yield process, path


def _socket(files: HostFiles, process: Daemon, config: str, runtime: Runtime) -> str | None:
    if runtime is Runtime.DOCKER:
        return docker.socket_of(files, process)
    address = process.value_of("--address", "-a")
    with suppress(MirrorError):
        document = toml_blocks.parse(files.read(config), config)
        address = address or toml_blocks.table(document, "grpc").get("address")
    return str(address) if address else None


def notes(files: HostFiles, runtimes: Collection[Runtime], url: str) -> list[str]:
    """A line for each unmanaged daemon, and for each of `check_users`."""
    found = [daemon for runtime in runtimes for daemon in daemons(files, runtime)]
    return [
        *(f"{each.text}; mirror check tests whether it uses the node" for each in found),
        *(f"{each.text}; {each.remedy}" for each in check_users(files, runtimes, url)),
    ]


def check_users(files: HostFiles, runtimes: Collection[Runtime], url: str) -> Iterator[Finding]:
    """Warnings about the rootless daemons and podman settings of all users that may be read.

    Users own these files. So they decide nothing, and an error in one is ignored.
    """
    for runtime in sorted(_ROOTLESS.keys() & runtimes):
        for uid in _directories(files, "/run/user"):
            with suppress(OSError):
                if exists(files.root_joined(f"/run/user/{uid}/{_ROOTLESS[runtime]}")):
                    text = f"the rootless {runtime} of user {uid} does not read the files in /etc"
                    yield warning(runtime, f"{text}, and so may bypass the node", SEE_DOCS)
    if Runtime.PODMAN not in runtimes:
        return
    homes = ["/root", *(f"/home/{name}" for name in _directories(files, "/home"))]
    if files.is_this_host:
        homes += [os.path.expanduser(f"~{user}") for user in ("", os.environ.get("SUDO_USER", ""))]
    for home in dict.fromkeys(homes):
        with suppress(MirrorError, OSError):
            yield from _check_podman_user(files, f"{home}/{_USER_DIRECTORY}", url)


def _directories(files: HostFiles, path: str) -> list[str]:
    try:
        return [name for name in files.directories(path) if name == printable(name)]
    except MirrorError:
        return []


def _check_podman_user(files: HostFiles, directory: str, url: str) -> Iterator[Finding]:
    """A user's files replace those of the system (containers-registries.conf(5))."""
    if not is_directory(files.root_joined(directory)):
        return
    if not (mirrored := registries_conf.mirrored(files, url, Runtime.PODMAN)):
        return
    main = _read_all(files, f"{escape(directory)}/registries.conf")
    drop_ins = _read_all(files, f"{escape(directory)}/registries.conf.d/*.conf")
    if paths := registries_conf.hiding_files(main, drop_ins, mirrored, url):
        text = f"{printable(paths[0])} hides the node from that user's podman"
        remedy = f"move its settings to {registries_conf.DIRECTORY}, and run mirror install again"
        yield warning(Runtime.PODMAN, text, remedy)
    policies = files.glob(f"{escape(directory)}/policy.json")
    signing = files.glob(f"{escape(directory)}/registries.d/*.yaml")
    signing += [path for path in policies if b"signedBy" in files.read_untrusted(path)]
    if signing and main.keys().isdisjoint(paths):
        text = f"with {printable(signing[0])}, pulls that need a signature may fail at the node"
        remedy = "move its settings to /etc/containers, and run mirror install again"
        yield warning(Runtime.PODMAN, text, remedy)


def _read_all(files: HostFiles, pattern: str) -> dict[str, bytes]:
    return {path: files.read_untrusted(path) for path in files.glob(pattern)[:_MAX_DROP_INS]}
