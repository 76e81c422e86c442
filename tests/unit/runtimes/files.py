"""A system's configuration files, in memory or below a directory."""

from __future__ import annotations

import fnmatch
import os
import stat
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from eagle_node.runtimes.mirrors import apply, install, uninstall
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    Daemon,
    HostFiles,
    InstallPlan,
    Mirror,
    Runtime,
    read_backup,
)
from tests import support

ALL = (Runtime.CONTAINERD, Runtime.DOCKER, Runtime.PODMAN)


class MemoryFiles(HostFiles):
    """Files in a mapping; ``dump`` is the output of ``containerd config dump``."""

    def __init__(
        self,
        contents: Mapping[str, bytes | str],
        dump: str = "",
        *,
        docker_release: tuple[int, int] | None = None,
    ) -> None:
        super().__init__()
        self._contents = contents
        self._dump = dump
        self._docker_release = docker_release

    def read(self, path: str) -> bytes | None:
        content = self._contents.get(path)
        return content.encode() if isinstance(content, str) else content

    def read_untrusted(self, path: str) -> bytes:
        return self.read(path) or b""

    def glob(self, *patterns: str) -> list[str]:
        return [
            path
            for pattern in patterns
            for path in sorted(fnmatch.filter(self._contents, pattern))
            if path.count("/") == pattern.count("/")
        ]

    def directories(self, path: str) -> Sequence[str]:
        below = [key[len(path) + 1 :] for key in self._contents if key.startswith(f"{path}/")]
        return sorted({rest.partition("/")[0] for rest in below if "/" in rest})

    def has_program(self, name: str) -> bool:
        return f"/usr/bin/{name}" in self._contents

    def docker_release(self) -> tuple[int, int] | None:
        return self._docker_release

    def daemons(self, program: str) -> list[Daemon]:
        return []

    def containerd_dump(self) -> Mapping[str, Any] | None:
        return tomllib.loads(self._dump) or None


def plan_for(runtime: Runtime, contents: Mapping[str, str], *registries: str) -> InstallPlan:
    """The plan of an install on a system with these files."""
    return install(MemoryFiles(contents), [runtime], Mirror(registries=registries), {})


def written(plan: InstallPlan) -> dict[str, str]:
    """The new text of each file that ``plan`` changes."""
    return {change.path: (change.after or b"").decode() for change in plan.needed}


def installed(root: Path, *registries: str, url: str = DEFAULT_PROXY) -> None:
    files, mirror = HostFiles(root), Mirror(url=url, registries=registries)
    apply(files, install(files, ALL, mirror, read_backup(files)[0]), url=url)


def uninstalled(root: Path) -> InstallPlan:
    files = HostFiles(root)
    apply(files, plan := uninstall(files, ALL, read_backup(files)[0]), url="")
    return plan


def tree(root: Path) -> dict[Path, tuple[int, bytes | None]]:
    """Every path below ``root`` with its mode and content."""
    return {
        path: (stat.S_IMODE(path.lstat().st_mode), path.read_bytes() if path.is_file() else None)
        for path in root.rglob("*")
    }


def write(root: Path, path: str, text: str) -> Path:
    return support.write(root / path.lstrip("/"), text)


@contextmanager
def as_nobody() -> Iterator[None]:
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)
