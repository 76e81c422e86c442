"""The cluster key: a file of 32-byte secrets, of which the first is in use.

A running node reads the file again when it changes, so keys can be rotated.
"""

from __future__ import annotations

import asyncio
import base64
import errno
import logging
import os
import re
import secrets
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from eagle_node.common import ticks
from eagle_node.common.errors import Overloaded, UsageError
from eagle_node.common.files import exists, file_version, sync_directory, write_atomically
from eagle_node.common.threads import FileAccess, start_thread

log = logging.getLogger(__name__)
KEY_BYTES = 32
SERVICE_USER = "eagle-node"
"""The user and the group of the packaged service."""
JOINED_OTHER = "this host has joined another cluster"
_FLAG = "--cluster-key-file"
_IF_MANAGED = "if others manage the file, change it there (eagle-node keys --help)"
_MAX_FILE_SIZE = 64 << 10
_HEX = re.compile(r"[0-9a-fA-F]{64}\Z")
_CONTEXT = b"eagle-node/1 "
"""Begins the HKDF info of every derived key; the number changes when derivation does."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyRing:
    """The key ring: ``primary`` signs and encrypts, the others are accepted as well.

    To change the key without an outage, first add the new one as a second line everywhere, then
    make it the first line everywhere, then remove the old one.
    """

    primary: bytes = field(repr=False)
    others: tuple[bytes, ...] = field(default=(), repr=False)

    def derive(self, label: str, length: int = KEY_BYTES) -> bytes:
        """The primary's key for one use: HKDF-SHA256 (RFC 5869), no salt, ``label`` in the info.

        Keys of different labels tell nothing about each other or about the cluster key.
        """
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        info = _CONTEXT + label.encode()
        return HKDF(algorithm=SHA256(), length=length, salt=None, info=info).derive(self.primary)

    def key_id(self) -> str:
        """Eight hex digits that identify the primary key without revealing it."""
        return self.derive("key id", 4).hex()

    def ring(self) -> Sequence[KeyRing]:
        """Each key as a ring of its own, the primary first."""
        return [KeyRing(primary=key) for key in (self.primary, *self.others)]


def load_key_file(path: Path) -> KeyRing:
    """The keys in a file; `UsageError` if it is not there, not private, or not well-formed."""
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(_MAX_FILE_SIZE + 1)
    except OSError as error:
        remedy = ""
        if isinstance(error, PermissionError):
            remedy = f"; run this as root, or for the service: chown {SERVICE_USER} {path}"
        raise UsageError(f"cannot read {path} ({_FLAG}): {error.strerror}{remedy}") from error
    if mode & stat.S_IRWXO:
        raise UsageError(f"{path} ({_FLAG}) is open to every user; run: chmod o= {path}")
    if len(content) > _MAX_FILE_SIZE:
        raise UsageError(f"{path} ({_FLAG}) is too long to be a key file")
    return parse_keys(content.decode("ascii", "replace"), source=f"{path} ({_FLAG})")


def new_key() -> KeyRing:
    """A random key, alone in its ring."""
    return KeyRing(primary=secrets.token_bytes(KEY_BYTES))


def create_key_file(path: Path) -> KeyRing:
    """Write a new random key, readable by its owner only; `UsageError` if the file is there."""
    key = new_key()
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "w") as file:
            file.write(format_keys(key))
            file.flush()
            os.fsync(file.fileno())
        sync_directory(path.parent)
    except FileExistsError as error:
        raise UsageError(
            f"{path} already exists, and is never replaced: a node with a different key cannot "
            f"join the cluster. To see its keys: eagle-node keys list {path}; to add a new key: "
            f"eagle-node keys add {path}; else name another file"
        ) from error
    except FileNotFoundError as error:
        raise UsageError(f"cannot create {path}: there is no directory {path.parent}") from error
    except OSError as error:
        raise UsageError(f"cannot create {path} ({_FLAG}): {error.strerror}") from error
    return key


def refuse_link(path: Path) -> None:
    """Raises `UsageError` if a key file that has to change is a symbolic link.

    To replace the link would leave the old keys in its target. To follow it would let the service,
    which owns the directory, choose a file that root overwrites.
    """
    if os.path.islink(path):
        raise UsageError(
            f"cannot write {path} ({_FLAG}): it is a symbolic link; "
            f"name {os.path.realpath(path)} instead, or {_IF_MANAGED}"
        )


def replace_key_file(path: Path, key: KeyRing) -> None:
    """Replace the key file atomically; owner and mode stay. Raises `UsageError`."""
    refuse_link(path)
    try:
        old = path.stat()
        mode = stat.S_IMODE(old.st_mode)
        write_atomically(path, format_keys(key).encode(), mode=mode, owner=old, is_durable=True)
    except OSError as error:
        remedy = _write_remedy(error)
        raise UsageError(f"cannot write {path} ({_FLAG}): {error.strerror}; {remedy}") from error


def _write_remedy(error: OSError) -> str:
    match error.errno:
        case errno.ENOENT:
            return "copy it from another node"
        case errno.ENOSPC | errno.EDQUOT:
            return "make room on its disk"
        case errno.EACCES:
            return f"that takes write access to its directory; {_IF_MANAGED}"
        case _:
            return _IF_MANAGED


def parse_keys(text: str, *, source: str) -> KeyRing:
    """The keys in ``text``, one a line, as base64 or hex; empty lines and ``#`` lines are skipped.

    `UsageError` names ``source`` and the line, never what the line holds.
    """
    keys = [
        _parsed(line, where=f"{source}, line {number}")
        for number, line in enumerate(map(str.strip, text.splitlines()), 1)
        if line and not line.startswith("#")
    ]
    if not keys:
        raise UsageError(
            f"{source} holds no key; copy it from another host, or make one for a new cluster "
            f"with: openssl rand -base64 {KEY_BYTES}"
        )
    primary, *others = dict.fromkeys(keys)
    return KeyRing(primary=primary, others=tuple(others))


def format_keys(key: KeyRing) -> str:
    """The opposite of `parse_keys`."""
    return "".join(f"{base64.b64encode(each).decode()}\n" for each in (key.primary, *key.others))


def _parsed(line: str, *, where: str) -> bytes:
    try:
        key = bytes.fromhex(line) if _HEX.match(line) else base64.b64decode(line, validate=True)
    except ValueError:
        raise UsageError(f"{where}: neither base64 nor hex") from None
    if len(key) != KEY_BYTES:
        was = "short" if len(key) < KEY_BYTES else "long"
        raise UsageError(f"{where}: too {was}; a key has {KEY_BYTES} bytes, this has {len(key)}")
    return key


class ClusterKeyFile:
    """The keys in a file. Run `watch` as a task to reload them. Raises `UsageError`.

    If the file is malformed, missing or hangs, the last valid keys stay in use and an error is
    logged. They also stay after a ``join`` to another cluster, which deletes ``id_file`` first:
    with the new key, this process would carry its members and its leases into that cluster.
    """

    def __init__(self, path: Path, *, id_file: Path | None = None, reload_s: float = 3.0) -> None:
        self._path = path
        self._id_file = id_file
        self._reload_s = reload_s
        self._lock = asyncio.Lock()
        self._version = FileAccess(partial(file_version, path))
        self.error = ""
        """Why the file cannot be read now; empty if it can."""
        self.is_of_other_cluster = False
        """Whether the file has the keys of a cluster that only the next process joins."""
        self.keys = load_key_file(path)
        self.on_change: list[Callable[[KeyRing], None]] = []
        """Called with the new keys, in the loop."""

    async def watch(self) -> None:
        """Reload the file when it has changed, and while it cannot be read; until cancelled."""
        loaded = None
        while True:
            await ticks.sleep(self._reload_s)
            try:
                version = await self._version.run()
            except Overloaded:
                continue
            except TimeoutError as error:
                self._note_error(f"cannot read the cluster key file {self._path}: {error}")
                continue
            if version is None or version != loaded or self.error:
                loaded = version
                await self.reload()

    async def reload(self) -> None:
        """Read the file now."""
        async with self._lock:
            try:
                keys = await start_thread(load_key_file, self._path)
                self.is_of_other_cluster = await start_thread(self._has_joined_other, keys)
            except (UsageError, Overloaded) as error:
                self._note_error(str(error))
                return
            if self.error:
                self.error = ""
                log.info("the cluster key file %s is valid again", self._path)
            if self.is_of_other_cluster:
                log.warning("%s: restart this node", JOINED_OTHER)
            else:
                self._use(keys)

    async def store(self, keys: KeyRing) -> None:
        """Write ``keys`` to the file, then use them. After `UsageError` nothing has changed."""
        async with self._lock:
            if self.is_of_other_cluster:
                raise UsageError(f"{JOINED_OTHER}: restart its node")
            await asyncio.to_thread(replace_key_file, self._path, keys)
            self._use(keys)

    def _has_joined_other(self, keys: KeyRing) -> bool:
        """It blocks. A disk that fails must not keep a removed key in use."""
        if self._id_file is None or any(each in keys.ring() for each in self.keys.ring()):
            return False
        with suppress(OSError):
            return not exists(self._id_file)
        return False

    def _note_error(self, error: str) -> None:
        if not self.error:
            log.error("cluster key file not reloaded: %s", error)
        self.error = error

    def _use(self, keys: KeyRing) -> None:
        if keys == self.keys:
            return
        self.keys = keys
        others = f", {len(keys.others)} more accepted" if keys.others else ""
        state = f"key {keys.key_id()} is in use{others}"
        log.info("the cluster key file %s has changed: %s", self._path, state)
        for callback in tuple(self.on_change):
            callback(keys)
