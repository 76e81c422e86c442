"""Atomic writes, locks, files in memory, setting a file aside, and noticing a changed file."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from eagle_node.common.errors import Finding, warning

log = logging.getLogger(__name__)
_MFD_CLOEXEC = 1


def exists(path: Path) -> bool:
    """Raises `OSError` if it cannot tell. From Python 3.14 on, `Path.exists` then says no."""
    return _file_type(path) is not None


def is_directory(path: Path) -> bool:
    """Raises `OSError` as `exists` does."""
    return _file_type(path) == stat.S_IFDIR


def is_regular_file(path: Path) -> bool:
    """Raises `OSError` as `exists` does."""
    return _file_type(path) == stat.S_IFREG


def _file_type(path: Path) -> int | None:
    """None if ``path`` leads nowhere. Links are followed."""
    try:
        return stat.S_IFMT(path.stat().st_mode)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return None
        raise


def partial_file(path: Path) -> Path:
    """Where the new content of ``path`` is until it is whole. A killed process leaves that file."""
    return path.with_name(f".{path.name}.part")


def write_atomically(
    path: Path,
    content: bytes,
    *,
    mode: int = 0o644,
    owner: os.stat_result | None = None,
    template: Path | None = None,
    is_durable: bool = False,
) -> None:
    """Replace a file atomically. An `OSError` names ``path``, and leaves the old file unchanged.

    The file gets the user and group of ``owner`` if this process is root. A ``template`` file gives
    it its owner, mode and extended attributes (SELinux labels). With ``is_durable`` it outlasts a
    power loss. Several writers of one file need `locked_directory`.
    """
    part = partial_file(path)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    try:
        part.unlink(missing_ok=True)  # a killed writer's, which may belong to another user
        descriptor = os.open(part, flags, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            if owner is not None and os.geteuid() == 0:
                os.fchown(descriptor, owner.st_uid, owner.st_gid)
            if template is None:
                os.fchmod(descriptor, mode)
            else:  # never more open than the template: a reader could keep its descriptor
                os.fchown(descriptor, template.stat().st_uid, template.stat().st_gid)
                shutil.copystat(template, part)
                os.utime(descriptor)
            file.write(content)
            if is_durable:
                file.flush()
                os.fsync(descriptor)
        os.replace(part, path)
    except OSError as error:
        with suppress(OSError):
            part.unlink()
        raise OSError(error.errno, error.strerror, str(path)) from error
    if is_durable:
        sync_directory(path.parent)


def sync_file(path: Path) -> None:
    """Return once the content of ``path`` outlasts a power loss. Raises `OSError`."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_directory(path: Path) -> None:
    """Make the changed entries of a directory outlast a power loss, if the file system can."""
    with suppress(OSError):
        sync_file(path)


@contextmanager
def locked_directory(path: Path, *, may_wait: bool = True) -> Iterator[None]:
    """Take turns with others that write the same files there. Blocks, and raises `OSError`.

    Without ``may_wait`` it raises `BlockingIOError` while another one has the lock.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if may_wait else fcntl.LOCK_NB))
        except BlockingIOError:
            raise
        except OSError:  # not every network file system locks directories
            pass
        yield
    finally:
        os.close(descriptor)


@contextmanager
def lock_file(path: Path) -> Iterator[None]:
    """As `locked_directory`, but users who may only read the directory cannot hold the lock.

    ``path`` exists during the block. One that a killed process has left is taken over. A wait is
    logged. If the file cannot be made, the block runs without a lock: it may have nothing to write,
    and otherwise its own error says more.
    """
    descriptor = None
    with suppress(OSError):
        descriptor = _open_locked(path)
    try:
        yield
    finally:
        if descriptor is not None:
            with suppress(OSError):
                path.unlink()
            os.close(descriptor)


def _open_locked(path: Path) -> int:
    has_waited = False
    while True:
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if not has_waited:
                    log.warning("waiting for the process that has locked %s", path)
                has_waited = True
                fcntl.flock(file, fcntl.LOCK_EX)
            except OSError:
                pass  # not every network file system has locks
            if _is_at(file.fileno(), path):  # else the previous holder has deleted it
                return os.dup(file.fileno())


def _is_at(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except FileNotFoundError:
        return False


def set_aside(
    path: Path, reason: str, *, suffixes: tuple[str, ...] = (), state: str = "damaged"
) -> None:
    """Rename a file that cannot be read to ``NAME.STATE``, and log that. Raises `OSError`.

    An earlier file of that name is replaced. ``suffixes`` name the files that belong to it.
    """
    aside = f"{path}.{state}"
    for suffix in (*suffixes, ""):
        Path(aside + suffix).unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            os.rename(f"{path}{suffix}", aside + suffix)
    log.warning("%s is %s: %s; it is now %s, and a new one is made", path, state, reason, aside)


def memory_file(name: str) -> int:
    """The descriptor of a new file in memory (memfd_create(2)). Raises `OSError`.

    A Python that was built for an old glibc, like conda-forge's, has no ``os.memfd_create``.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def file_version(path: Path | None) -> tuple[int, ...] | None:
    """A value that changes with a file's content, owner or mode. None: it cannot be found."""
    try:
        s = path.stat() if path is not None else None
    except OSError:
        return None
    # Times alone miss a change within one tick of the kernel's clock.
    return s and (s.st_ino, s.st_mtime_ns, s.st_ctime_ns, s.st_size, s.st_mode, s.st_uid)


def file_versions(*paths: Path | None) -> object:
    """A value that changes with the `file_version` of any of ``paths``."""
    return tuple(map(file_version, paths))


class _Report(msgspec.Struct):
    findings: list[Finding]


def read_findings(path: Path) -> list[Finding]:
    """The findings in the output of ``mirror check --json``, or a warning that there are none."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Report).findings
    except OSError as error:
        why = error.strerror
    except msgspec.DecodeError as error:
        why = str(error)
    remedy = "wait for the first check; in Kubernetes, read the log of the container agent"
    return [warning("runtime", f"the mirror has not been checked: {path}: {why}", remedy)]
