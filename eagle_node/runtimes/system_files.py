"""Access to a system's configuration files, planned changes, and the backup.

The backup (``record.json`` and a copy of each file) belongs to root, so that the node's user cannot
choose what is restored into a runtime's configuration.
"""

from __future__ import annotations

import enum
import errno
import hashlib
import json
import os
import posixpath
import subprocess
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from msgspec import Struct

from eagle_node.common.errors import EagleError

DEFAULT_PROXY = "http://127.0.0.1:43002"


class MirrorError(EagleError):
    """A file cannot be changed; nothing was written. The message has the remedy."""


class Runtime(enum.StrEnum):
    """A container runtime, by the files that configure it."""

    CONTAINERD = "containerd"
    DOCKER = "docker"
    PODMAN = "podman"
    """Also skopeo and buildah: they read the same files."""
    CRIO = "crio"
    K3S = "k3s"
    RKE2 = "rke2"


class Mirror(Struct, frozen=True, kw_only=True):
    """The mirror to install, and for which registries."""

    url: str = DEFAULT_PROXY
    """``http://host:port`` of the node's proxy."""
    registries: tuple[str, ...] = ()
    """Names as in image references; empty: all of containerd's, the well-known ones of others."""

    @property
    def address(self) -> str:
        """``host:port``."""
        return self.url.partition("://")[2]


class RuntimeRegistry(Struct, frozen=True, kw_only=True):
    """How a runtime reaches a registry."""

    name: str
    """As in image names."""
    source: str = ""
    """The file that these settings come from."""
    url: str = ""
    """Base URL in the node's syntax; empty for the default."""
    ca_files: Sequence[str] = ()
    client: Sequence[str] = ()
    """Files of a certificate and its key."""
    unsupported: Sequence[str] = ()
    """Settings that the node does not support, as verb phrases."""


class Change(Struct, frozen=True, kw_only=True):
    """One file's old and new content; None: the file is not there."""

    path: str
    """In the configured system: absolute, whatever the root."""
    runtime: Runtime | None
    """None for the node's own files."""
    current: bytes | None
    without_ours: bytes | None
    """The content without our part, which uninstall restores."""
    after: bytes | None

    @property
    def is_needed(self) -> bool:
        """Whether anything is to be written."""
        return self.current != self.after


class InstallPlan(Struct, frozen=True, kw_only=True):
    """Changes in the order of writing, and notes for the user."""

    changes: tuple[Change, ...] = ()
    notes: tuple[str, ...] = ()
    activations: Mapping[str, str] | None = None
    """Commands that make a runtime or the node reload its configuration."""
    upstreams: tuple[RuntimeRegistry, ...] = ()
    """The runtimes' settings for the mirrored registries."""

    forgotten: tuple[str, ...] = ()
    """Files to drop from the backup."""

    @property
    def needed(self) -> tuple[Change, ...]:
        """The changes whose content differs from the current file."""
        return tuple(change for change in self.changes if change.is_needed)


class BackedUpFile(Struct, frozen=True, kw_only=True):
    """The backup of one changed file."""

    runtime: Runtime | None
    """None for the node's own files."""
    url: str
    """The mirror that was put in."""
    before: bytes | None
    """Its content without us; None: there was no file."""
    after: str
    """`sha256` of what we wrote."""

    def is_unchanged(self, current: bytes) -> bool:
        """Whether the file still has the content that we wrote."""
        return self.after == sha256(current)


def sha256(content: bytes) -> str:
    """In hex."""
    return hashlib.sha256(content).hexdigest()


Backup = Mapping[str, BackedUpFile]
"""By path."""
_MAX_FILE_SIZE = 4 << 20
"""Bytes; containerd's own default configuration has 8 KiB."""
_DUMP_TIMEOUT_S = 30.0
"""Seconds for ``containerd config dump``, which takes a tenth of one on an idle machine."""
_MAX_LINKS = 40
"""Symbolic links on the way to one file (Linux' MAXSYMLINKS)."""


class HostFiles:
    """Files by absolute path, below a directory that stands for ``/``.

    `MirrorError` when one cannot be read.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root

    def read(self, path: str) -> bytes | None:
        """A file's content, through symbolic links; None when there is none."""
        try:
            with self.resolve(path).open("rb") as file:
                content = file.read(_MAX_FILE_SIZE + 1)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            raise MirrorError(f"cannot read {self.root_joined(path)}: {explain(error)}") from error
        if len(content) > _MAX_FILE_SIZE:
            raise MirrorError(f"{self.root_joined(path)} is too long to be a configuration file")
        return content

    def glob(self, pattern: str) -> Sequence[str]:
        """Paths of files that match, sorted; ``*`` does not cross a slash."""
        try:
            found = [each for each in self.root.glob(pattern.lstrip("/")) if each.is_file()]
        except OSError as error:
            raise MirrorError(f"cannot list {pattern}: {explain(error)}") from error
        return sorted("/" + each.relative_to(self.root).as_posix() for each in found)

    def directories(self, path: str) -> Sequence[str]:
        """Names of the directories in a directory, sorted; none when it is not there."""
        try:
            return sorted(each.name for each in self.resolve(path).iterdir() if each.is_dir())
        except (FileNotFoundError, NotADirectoryError):
            return []
        except OSError as error:
            raise MirrorError(f"cannot list {self.root_joined(path)}: {explain(error)}") from error

    def containerd_dump(self) -> Mapping[str, Any] | None:
        """What ``containerd config dump`` prints: all files merged, with its defaults.

        None: there is no containerd to ask, as in a system's image.
        """
        if self.root != Path("/"):
            return None
        try:
            done = subprocess.run(
                ["containerd", "config", "dump"],
                capture_output=True,
                timeout=_DUMP_TIMEOUT_S,
                check=True,
            )
            document = tomllib.loads(done.stdout.decode())
        except (OSError, subprocess.SubprocessError, ValueError):
            return None
        return document if isinstance(document.get("version"), int) else None

    def root_joined(self, path: str) -> Path:
        """Where ``path`` is on this machine, before symbolic links are followed."""
        return self.root / path.lstrip("/")

    def resolve(self, path: str) -> Path:
        """The real path, with symbolic links resolved inside the root."""
        links = 0
        todo, done = path.strip("/").split("/"), "/"
        while todo:
            part = todo.pop(0)
            here = posixpath.normpath(posixpath.join(done, part))
            real = self.root_joined(here)
            if not real.is_symlink():
                done = here
                continue
            links += 1
            if links > _MAX_LINKS:
                raise MirrorError(f"{self.root_joined(path)}: {os.strerror(errno.ELOOP)}")
            target = os.readlink(real)
            done = "/" if target.startswith("/") else done
            todo = [each for each in target.split("/") if each] + todo
        return self.root_joined(done)


def explain(error: OSError) -> str:
    """The reason for an `OSError`, with a remedy if there is one."""
    reason = error.strerror or str(error)
    if error.errno in (errno.EACCES, errno.EPERM) and os.geteuid() != 0:
        return f"{reason}; run this command as root (sudo)"
    if error.errno == errno.EROFS:
        return (
            f"{reason}; make it writable, or configure the system's image instead and name its "
            "directory with --root"
        )
    return reason


DIRECTORY = "/etc/eagle-node/mirror"
FILE = f"{DIRECTORY}/record.json"
_VERSION = 1


def backup_path(path: str) -> str:
    """Where the earlier content of ``path`` is kept."""
    return f"{DIRECTORY}/{quote(path.strip('/'), safe='')}.before"


def read_backup(files: HostFiles) -> tuple[Backup, Sequence[str]]:
    """The record, and all directories that we have made; empty when there is none."""
    content = files.read(FILE)
    if content is None:
        return {}, ()
    try:
        document = json.loads(content)
        if document["version"] != _VERSION:
            raise ValueError(f"version {document['version']}")
        return {
            path: _backed_up(files, path, entry) for path, entry in document["files"].items()
        }, tuple(document["directories"])
    except (ValueError, KeyError, TypeError) as error:
        raise MirrorError(
            f"{files.root_joined(FILE)} is not a record of this version ({error!r}); the files "
            "beside it are copies of the original configuration"
        ) from error


def render_backup(backup: Backup, directories: Sequence[str]) -> bytes:
    """The content of ``record.json``."""
    entries = {
        path: {
            "runtime": each.runtime,
            "url": each.url,
            "existed": each.before is not None,
            "after": each.after,
        }
        for path, each in sorted(backup.items())
    }
    document = {"version": _VERSION, "directories": list(directories), "files": entries}
    return (json.dumps(document, indent=2) + "\n").encode()


def missing_directories(files: HostFiles, path: str) -> list[str]:
    """Directories that a file at ``path`` needs and that are not there, outermost first."""
    parents = [str(parent) for parent in Path(path).parents]
    return [each for each in reversed(parents) if not files.resolve(each).is_dir()]


def _backed_up(files: HostFiles, path: str, entry: dict[str, Any]) -> BackedUpFile:
    before = files.read(backup_path(path)) if entry["existed"] else None
    if entry["existed"] and before is None:
        raise ValueError(f"{backup_path(path)} is gone")
    return BackedUpFile(
        runtime=Runtime(entry["runtime"]) if entry["runtime"] is not None else None,
        url=str(entry["url"]),
        before=before,
        after=str(entry["after"]),
    )
