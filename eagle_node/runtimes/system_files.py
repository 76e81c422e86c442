"""Access to a system's configuration files, planned changes, and the backup.

The backup (``record.json`` and a copy of each file) belongs to root, so that the node's user cannot
choose what is restored into a runtime's configuration.
"""

from __future__ import annotations

import enum
import errno
import hashlib
import os
import posixpath
import re
import shutil
import stat
import subprocess
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal
from urllib.parse import quote

from msgspec import MsgspecError, Struct, json

from eagle_node.common.errors import EagleError
from eagle_node.common.files import is_directory, is_regular_file, lock_file
from eagle_node.config.values import MIRROR_ADDRESS, PROXY_ADDRESS

DEFAULT_PROXY = f"http://{MIRROR_ADDRESS}"
UNPRIVILEGED_PROXY = f"http://{PROXY_ADDRESS}"
"""The same proxy at a port that any user can take while no node runs."""
FORMER_PROXIES = (UNPRIVILEGED_PROXY, "http://127.0.0.1:43002")
"""The defaults of earlier versions. ``mirror install`` replaces them."""
ALL_OTHERS = "all other registries"
"""Stands for the registries without settings of their own."""
BACKUP_DIRECTORY = "/etc/eagle-node/mirror"
RECORD = f"{BACKUP_DIRECTORY}/record.json"
_LOCK = ".eagle-node-mirror.lock"
PROGRAM_PATH = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
"""Where runtimes are installed."""
_MAX_FILE_SIZE = 4 << 20
"""Bytes; containerd's own default configuration has 8 KiB."""
_MAX_UNTRUSTED_SIZE = 64 << 10
_MAX_LINKS = 40
"""Symbolic links on the way to one file (Linux' MAXSYMLINKS)."""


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
    BUILDKIT = "buildkit"
    """buildkitd, also in the containers of ``docker buildx``."""

    @property
    def sharing_files(self) -> set[Runtime]:
        """The runtimes that read this one's files, including itself."""
        shared = {Runtime.PODMAN, Runtime.CRIO}
        return shared if self in shared else {self}


class Activation(Struct, frozen=True):
    """How systemd makes a service read its files. Its string form is a line for a shell."""

    verb: Literal["reload", "restart"]
    units: tuple[str, ...]
    """The service's usual name, then its name on agents."""
    cost: str
    """What this does to containers and pulls."""

    @property
    def command(self) -> str:
        """The command for the usual name."""
        return f"systemctl {self.verb} {self.units[0]}"

    def __str__(self) -> str:
        remarks = [self.cost, *(f"on agents: {unit}" for unit in self.units[1:])]
        return f"{self.command}   # {'; '.join(remarks)}"


_HARMLESS = "containers keep running"
RESTARTS = {
    None: Activation("restart", ("eagle-node",), "running pulls may fail"),
    Runtime.CONTAINERD: Activation("restart", ("containerd",), _HARMLESS),
    Runtime.CRIO: Activation("restart", ("crio",), _HARMLESS),
    Runtime.DOCKER: Activation("restart", ("docker",), "containers stop unless live-restore is on"),
    Runtime.K3S: Activation("restart", ("k3s", "k3s-agent"), _HARMLESS),
    Runtime.RKE2: Activation("restart", ("rke2-server", "rke2-agent"), _HARMLESS),
    Runtime.BUILDKIT: Activation("restart", ("buildkit",), "running builds fail"),
}
"""How each daemon is restarted; None is the node. A change of its proxy needs this."""
ACTIVATIONS = RESTARTS | {
    Runtime.CRIO: Activation("reload", ("crio",), _HARMLESS),
    Runtime.DOCKER: Activation("reload", ("docker",), _HARMLESS),
}
"""How each daemon reads a change of its mirrors."""


class HttpsProxy(Struct, frozen=True, kw_only=True):
    """The node as Docker's HTTPS proxy."""

    registries: tuple[str, ...]
    """The intercepted registries, as in image references."""
    data_dir: str
    """The node's data directory, which holds the CA."""
    has_drop_in: bool
    """Whether the settings are in a drop-in of ``docker.service``, and not in ``daemon.json``."""


class Mirror(Struct, frozen=True, kw_only=True):
    """The mirror to install, and for which registries."""

    url: str = DEFAULT_PROXY
    """``http://host:port`` of the node's proxy."""
    registries: tuple[str, ...] = ()
    """Names as in image references."""
    keeps_defaults: bool = False
    """Whether ``registries`` are added to the defaults, and do not replace them."""
    https_proxy: HttpsProxy | None = None
    """None: Docker keeps the HTTPS proxy of an earlier install, if any."""

    @property
    def has_defaults(self) -> bool:
        """Whether all of containerd's registries are mirrored, and the usual ones of others."""
        return self.keeps_defaults or not self.registries

    def names(self, defaults: Sequence[str]) -> list[str]:
        """The registries to mirror for a runtime with these ``defaults``."""
        return [*defaults, *self.registries] if self.has_defaults else [*self.registries]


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
    mirrors: Sequence[RuntimeRegistry] = ()
    """The servers that the runtime asks before it, in order. Each has a ``url``."""
    resolves_tags: bool = True
    """Of a mirror: whether the runtime asks it about tags too."""


class Change(Struct, frozen=True):
    """One file's old and new content; None: the file is not there."""

    path: str
    """In the configured system: absolute, whatever the root."""
    runtime: Runtime | None
    """None for the node's own files."""
    current: bytes | None
    without_ours: bytes | None
    """The content without our part, which uninstall restores."""
    after: bytes | None
    copy_of: str = ""
    """The file whose owner and mode it gets, because it may have that file's secrets."""


class InstallPlan(Struct, frozen=True, kw_only=True):
    """Changes in the order of writing, and notes for the user."""

    changes: list[Change] = []
    notes: list[str] = []
    upstreams: list[RuntimeRegistry] = []
    """The runtimes' settings for the mirrored registries."""
    forgotten: list[str] = []
    """Files to drop from the backup."""
    restarts: list[Runtime] = []
    """The runtimes for which a reload is not enough."""
    reloaded: list[Runtime] = []
    """The runtimes that the command has reloaded itself."""

    @property
    def needed(self) -> tuple[Change, ...]:
        """The changes whose content differs from the current file."""
        return tuple(change for change in self.changes if change.current != change.after)

    @property
    def activations(self) -> dict[str, Activation]:
        """The commands that put the changes into effect. ``hosts.toml`` is read at each pull."""
        changed = {each.runtime for each in self.needed if not each.path.endswith("/hosts.toml")}
        return {
            who or "eagle-node": RESTARTS[who] if who in self.restarts else how
            for who, how in ACTIVATIONS.items()
            if (who in changed and who not in self.reloaded) or who in self.restarts
        }


class BackedUpFile(Struct, frozen=True):
    """The backup of one changed file."""

    runtime: Runtime | None
    """None for the node's own files."""
    url: str
    """The mirror that was put in."""
    copy: bytes | MirrorError | None
    """`before`, or why it cannot be read. Only root can, but most checks do not need it."""
    after: str
    """`sha256` of what we wrote."""

    @property
    def is_readable(self) -> bool:
        """Whether this user may read `before`."""
        return not isinstance(self.copy, MirrorError)

    @property
    def before(self) -> bytes | None:
        """Its content without us; None: there was no file. Raises `MirrorError`."""
        if isinstance(self.copy, MirrorError):
            raise self.copy
        return self.copy


Backup = Mapping[str, BackedUpFile]
"""By path."""


def sha256(content: bytes) -> str:
    """The hash of ``content`` in hex, without a prefix."""
    return hashlib.sha256(content).hexdigest()


class Daemon(Struct, frozen=True):
    """A running process of a runtime."""

    pid: int
    arguments: Sequence[str]

    def value_of(self, *flags: str) -> str | None:
        """The value of the first of ``flags`` on its command line; None if it has none."""
        for argument, following in pairwise([*self.arguments, ""]):
            name, separator, value = argument.partition("=")
            if name in flags:
                return value if separator else following
        return None


class HostFiles:
    """Files by absolute path, below a directory that stands for ``/``.

    `MirrorError` when one cannot be read.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root
        self.is_this_host = root == Path("/")

    def locked(self) -> AbstractContextManager[None]:
        """Take turns with other commands, from reading the backup until the plan is applied.

        Restart no runtime in the block: its unit may run such a command.
        """
        # Below another root, the block itself may create or delete even ``etc``.
        return lock_file((Path("/etc") if self.is_this_host else self.root) / _LOCK)

    def read(self, path: str) -> bytes | None:
        """A file's content, through symbolic links; None when there is none.

        Raises `MirrorError` if it cannot be read, or is too long for a configuration file.
        """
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

    def read_untrusted(self, path: str) -> bytes:
        """The start of a user's file. Empty if it cannot be read, or is not a regular file.

        The user may swap it for a FIFO or a device at any time, and root must not open these.
        """
        with suppress(OSError, MirrorError):
            handle = os.open(self.resolve(path), os.O_PATH | os.O_CLOEXEC)
            try:
                found = os.fstat(handle)
                if stat.S_ISREG(found.st_mode) and found.st_size:  # files in /proc have no size
                    flags = os.O_RDONLY | os.O_NONBLOCK  # the user may hold a lease on it
                    with open(os.open(f"/proc/self/fd/{handle}", flags), "rb") as file:
                        return file.read(_MAX_UNTRUSTED_SIZE)
            finally:
                os.close(handle)
        return b""

    def glob(self, *patterns: str) -> list[str]:
        """Paths of files that match, sorted for each pattern; ``*`` does not cross a slash.

        Raises `MirrorError` if a directory cannot be listed.
        """
        paths = []
        for pattern in patterns:
            try:
                found = filter(is_regular_file, self.root.glob(pattern.lstrip("/")))
                paths += sorted(f"/{each.relative_to(self.root)}" for each in found)
            except OSError as error:
                raise MirrorError(f"cannot list {pattern}: {explain(error)}") from error
        return paths

    def directories(self, path: str) -> Sequence[str]:
        """Names of the directories in a directory, sorted; none when it is not there.

        Raises `MirrorError` if it cannot be listed.
        """
        try:
            return sorted(each.name for each in self.resolve(path).iterdir() if is_directory(each))
        except (FileNotFoundError, NotADirectoryError):
            return []
        except OSError as error:
            raise MirrorError(f"cannot list {self.root_joined(path)}: {explain(error)}") from error

    def has_program(self, name: str) -> bool:
        """Whether a program is in `PROGRAM_PATH`, or on this host in ``PATH``."""
        if self.glob(*(f"{directory}/{name}" for directory in PROGRAM_PATH)):
            return True
        return self.is_this_host and shutil.which(name) is not None

    def containerd_dump(self) -> Mapping[str, Any] | None:
        """What ``containerd config dump`` prints: all files merged, with its defaults.

        None: there is no containerd to ask, as in a system's image.
        """
        if not self.is_this_host:
            return None
        try:
            command = ["containerd", "config", "dump"]
            done = subprocess.run(command, capture_output=True, timeout=30, check=True)
            document = tomllib.loads(done.stdout.decode())
        except (OSError, subprocess.SubprocessError, ValueError):
            return None
        return document if isinstance(document.get("version"), int) else None

    def docker_release(self) -> tuple[int, int] | None:
        """The major and minor version of dockerd. None: there is none, or it does not say."""
        if not self.is_this_host:
            return None
        program = shutil.which("dockerd") or shutil.which("dockerd", path=":".join(PROGRAM_PATH))
        with suppress(OSError, subprocess.SubprocessError):
            command = [program or "dockerd", "--version"]
            done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
            if version := re.search(r"version v?(\d+)\.(\d+)", done.stdout):
                return int(version[1]), int(version[2])
        return None

    def daemons(self, program: str) -> list[Daemon]:
        """Root's processes of ``program`` that have this ``/etc``, so none in a container.

        Other users see none.
        """
        found = []
        for process in Path("/proc").glob("[0-9]*") if self.is_this_host else ():
            with suppress(OSError):  # it has ended, or may not be inspected
                if (process / "comm").read_bytes().strip() != program.encode():
                    continue
                if (process / "exe").stat().st_mode & stat.S_ISUID:  # any user may start that
                    continue
                if process.stat().st_uid == 0 and (process / "root/etc").samefile("/etc"):
                    arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
                    found.append(Daemon(int(process.name), arguments[1:-1]))
        return found

    def dangling_link(self, path: str) -> str | None:
        """``path`` or its directory, if that is a symbolic link to nothing."""
        for each in (path, *map(str, Path(path).parents)):
            directory, name = posixpath.split(each)
            is_link = (self.resolve(directory) / name).is_symlink()
            if name and is_link and not os.path.lexists(self.resolve(each)):
                return each
        return None

    def root_joined(self, path: str) -> Path:
        """Where ``path`` is on this machine, before symbolic links are followed."""
        return self.root / path.lstrip("/")

    def resolve(self, path: str) -> Path:
        """The real path, with symbolic links resolved inside the root.

        Raises `MirrorError` for a loop of links.
        """
        links = 0
        todo = path.strip("/").split("/")
        done = "/"
        while todo:
            here = posixpath.normpath(posixpath.join(done, todo.pop(0)))
            if not (real := self.root_joined(here)).is_symlink():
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


class _RecordedFile(Struct):
    runtime: Runtime | None
    url: str
    existed: bool
    after: str


class _Record(Struct):
    """``record.json``."""

    version: Literal[1]
    directories: Sequence[str]
    files: dict[str, _RecordedFile]


def backup_path(path: str) -> str:
    """Where the earlier content of ``path`` is kept."""
    return f"{BACKUP_DIRECTORY}/{quote(path.strip('/'), safe='')}.before"


def read_backup(files: HostFiles) -> tuple[Backup, Sequence[str]]:
    """The backup, and all directories that we have made; empty when there is none.

    Raises `MirrorError` if its record cannot be parsed, or a copy is missing.
    """
    if (content := files.read(RECORD)) is None:
        return {}, ()
    backup = {}
    try:
        record = json.decode(content, type=_Record)
        for path, each in record.files.items():
            copy = _read_copy(files, path) if each.existed else None
            if each.existed and copy is None:
                raise ValueError(f"{backup_path(path)} is gone")
            backup[path] = BackedUpFile(each.runtime, each.url, copy, each.after)
    except (ValueError, MsgspecError) as error:
        raise MirrorError(
            f"{files.root_joined(RECORD)} is not a record of this version ({error}); the files "
            "beside it are copies of the original configuration"
        ) from error
    return backup, record.directories


def _read_copy(files: HostFiles, path: str) -> bytes | MirrorError | None:
    try:
        return files.read(backup_path(path))
    except MirrorError as error:
        if not isinstance(error.__cause__, PermissionError):
            raise
        return error


def render_backup(backup: Backup, directories: Sequence[str]) -> bytes:
    """The content of ``record.json``."""
    files = {
        path: _RecordedFile(each.runtime, each.url, each.before is not None, each.after)
        for path, each in sorted(backup.items())
    }
    return json.format(json.encode(_Record(1, directories, files))) + b"\n"
