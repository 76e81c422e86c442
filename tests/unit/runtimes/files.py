"""A system's configuration files without a disk."""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping, Sequence
from typing import Any

from eagle_node.runtimes.system_files import HostFiles


class MemoryFiles(HostFiles):
    """Files in a mapping."""

    def __init__(
        self, contents: Mapping[str, bytes], dump: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__()
        self._contents = contents
        self._dump = dump

    def read(self, path: str) -> bytes | None:
        """The value of ``path``."""
        return self._contents.get(path)

    def glob(self, *patterns: str) -> list[str]:
        paths = sorted(self._contents)
        return [p for each in patterns for p in paths if _matches(p.split("/"), each.split("/"))]

    def directories(self, path: str) -> Sequence[str]:
        """Whatever keys have next after ``path`` and before another slash."""
        below = [key[len(path) + 1 :] for key in self._contents if key.startswith(f"{path}/")]
        return sorted({rest.partition("/")[0] for rest in below if "/" in rest})

    def containerd_dump(self) -> Mapping[str, Any] | None:
        """As it was given."""
        return self._dump


def _matches(path: list[str], pattern: list[str]) -> bool:
    return len(path) == len(pattern) and all(map(fnmatch.fnmatchcase, path, pattern))
