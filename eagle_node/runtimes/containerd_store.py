"""Blobs in containerd's own content store: found, verified, and served from there.

containerd keeps each blob whole in ``ROOT/io.containerd.content.v1.content/blobs/sha256/HEX``. The
name proves nothing: a blob is offered only after this node has read all of it and found its digest.
A file is trusted while its identity stays the same (`cache.external`), which is compared before
each use.
"""

from __future__ import annotations

import asyncio
import logging
import os
import stat
from collections.abc import Callable, Collection, Mapping, Set
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Self

from msgspec import Struct
from msgspec.structs import astuple

from eagle_node.api.schema import ContainerdStatus
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.external import (
    ExternalBlob,
    ExternalFileChanged,
    ExternalFileForbidden,
    FileIdentity,
)
from eagle_node.cache.files import FORMAT, FileHasher
from eagle_node.cache.hashes import slots_of
from eagle_node.common.errors import BadDigest, EagleError, Unavailable
from eagle_node.common.layout import MAX_SIZE, piece_size_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import TableStore
from eagle_node.common.tasks import TaskSet, monotonic, run_in_thread
from eagle_node.common.text import format_size
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Digest, parse_digest, short_digest
from eagle_node.config.config import Config
from eagle_node.runtimes.containerd import CONFIG, ContainerdConfig
from eagle_node.runtimes.system_files import HostFiles, MirrorError
from eagle_node.runtimes.verification_queue import VerificationQueue, VerificationState

log = logging.getLogger(__name__)
ROOT = Path("/var/lib/containerd")
"""containerd's root where its configuration names none (containerd-config.toml(5))."""
STORE = "io.containerd.content.v1.content"
"""The content store's directory below the root; blobs are in ``blobs/sha256/HEX`` in there."""
_BLOBS = Path("blobs", "sha256")
SCAN_S = 1.0
"""Scan interval. The directory is listed only if it has changed."""
IDLE_S = 3.0
"""A cached copy is dropped after this idle time, longer than the pauses within a pull."""
_FULL_SCAN_S = 60.0
"""Interval of scans that stat every file."""
_DEDUPE_INTERVAL_S = 0.5
_VERIFY_TIMEOUT_S = 5.0
"""How long a client waits for verification before the blob is downloaded instead."""
_STEP = 4 << 20
"""Bytes that a thread hashes at a time."""


class StoreUnreadable(Unavailable):
    """The store is not there, or cannot be read."""

    def __init__(self, reason: str, remedy: str, *, missing: bool = False) -> None:
        super().__init__(f"{reason}: {remedy}")
        self.reason = reason
        self.remedy = remedy
        self.missing = missing
        """containerd is not installed, or has never pulled."""


class StoreListing(Struct, frozen=True):
    """A snapshot of the store's directory."""

    directory: Path
    stamp: tuple[int, int, int]
    """Device, inode and time of change of the directory."""
    settled: bool
    """Two scans saw this stamp, so any further change must alter it."""
    files: Mapping[Digest, FileIdentity]


def configured_root(files: HostFiles | None = None) -> Path:
    """The root of a host's containerd, as its configuration says; `ROOT` when it does not."""
    try:
        config = ContainerdConfig(files or HostFiles())
    except MirrorError:
        return ROOT
    roots = (str(file.document.get("root")) for file in reversed(config.files))
    return next((Path(root) for root in roots if root.startswith("/")), ROOT)


def blobs_directory(path: Path) -> Path:
    """The directory of blobs below ``path``, containerd's root or its content store.

    Raises `StoreUnreadable` if it is missing, `OSError` if it cannot be accessed.
    """
    for store in (path / STORE, path):
        if (store / _BLOBS).is_dir():
            return store / _BLOBS
    if path.is_dir():
        raise StoreUnreadable(
            f"{path} holds no content store of containerd ({STORE}/{_BLOBS})",
            f"it comes with the first pull; if not, give containerd's root (`root` in {CONFIG}) "
            "with --containerd-store",
            missing=True,
        )
    raise StoreUnreadable(
        f"{path} is not a directory" if path.exists() else f"{path} does not exist",
        f"start containerd, or give its root (`root` in {CONFIG}) with --containerd-store",
        missing=not path.exists(),
    )


def list_store(path: Path, before: StoreListing | None, *, full_scan: bool) -> StoreListing:
    """List the store at ``path``; returns ``before`` if the directory is unchanged.

    Only a ``full_scan`` calls stat on known files. Raises `StoreUnreadable`.
    """
    try:
        directory = blobs_directory(path)
        status = directory.stat()
        stamp = (status.st_dev, status.st_ino, status.st_mtime_ns)
        same = before is not None and (before.directory, before.stamp) == (directory, stamp)
        if before is not None and same and before.settled and not full_scan:
            return before
        known = {} if full_scan or before is None else before.files
        return StoreListing(directory, stamp, same, _files(directory, known))
    except PermissionError as error:
        raise StoreUnreadable(
            f"user {os.geteuid()} may not read {error.filename}",
            "run the node as root, or give it the capability CAP_DAC_READ_SEARCH (systemd: "
            "AmbientCapabilities=), or leave out --containerd-store",
        ) from error
    except OSError as error:
        raise StoreUnreadable(
            f"cannot read {path} ({error.strerror})", "check its disk and its mount"
        ) from error


def _files(directory: Path, known: Mapping[Digest, FileIdentity]) -> Mapping[Digest, FileIdentity]:
    found: dict[Digest, FileIdentity] = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            with suppress(BadDigest, FileNotFoundError):
                digest = parse_digest(f"sha256:{entry.name}")
                if digest in known and known[digest].inode == entry.inode():
                    found[digest] = known[digest]
                elif stat.S_ISREG((status := entry.stat(follow_symlinks=False)).st_mode):
                    found[digest] = FileIdentity.of(status)
    return found


_CREATE = (
    "DROP TABLE IF EXISTS verified",
    "CREATE TABLE verified (digest TEXT PRIMARY KEY, device INTEGER NOT NULL,"
    " inode INTEGER NOT NULL, size INTEGER NOT NULL, modified INTEGER NOT NULL,"
    " changed INTEGER NOT NULL, hashes BLOB NOT NULL, format INTEGER NOT NULL)",
)


class VerifiedFiles(TableStore):
    """Verified files with their piece hashes. Rows of another format of the cache are dropped."""

    MIGRATIONS = ((), _CREATE)

    async def load(self) -> dict[Digest, FileIdentity]:
        """Every file that was verified."""
        await self._execute(("DELETE FROM verified WHERE format <> ?", [(FORMAT,)]))
        rows = await self._rows(
            "SELECT digest, device, inode, size, modified, changed FROM verified"
        )
        return {Digest(digest): FileIdentity(*identity) for digest, *identity in rows}

    async def hashes(self, digest: Digest) -> bytes:
        """The piece hashes of a blob that was verified; empty when it is not known."""
        row = await self._row("SELECT hashes FROM verified WHERE digest = ?", digest)
        return bytes(row[0]) if row else b""

    async def add(self, file: ExternalBlob, hashes: bytes) -> None:
        """Record a verified file."""
        row = (file.digest, *astuple(file.identity), hashes, FORMAT)
        await self._execute(("INSERT OR REPLACE INTO verified VALUES (?,?,?,?,?,?,?,?)", [row]))

    async def forget(self, digests: Collection[Digest]) -> None:
        """Delete the records of these blobs. Unknown digests are ignored."""
        await self._execute(("DELETE FROM verified WHERE digest = ?", [(d,) for d in digests]))


class ContainerdStore:
    """Serves the blobs of containerd's content store to clients and peers.

    It is the `ExternalStore` of the cache that it is given.
    """

    def __init__(
        self,
        config: Config,
        *,
        cache: BlobCache,
        metrics: Metrics,
        index: Path | None,
        scan_s: float = SCAN_S,
        idle_s: float = IDLE_S,
    ) -> None:
        """``index`` is the database's file."""
        self._config = config
        self._cache = cache
        self._metrics = metrics
        self._index = VerifiedFiles(index)
        self._scan_s = scan_s
        self._idle_s = idle_s
        self._chosen_path = None if config.containerd_store == "auto" else config.containerd_store
        self._path = self._chosen_path or configured_root()
        self._listing: StoreListing | None = None
        self._full_scan_at = 0.0
        self._error = ""
        self._unreadable: set[Digest] = set()
        """Files whose read error has been logged."""
        self._queue_changed = asyncio.Event()
        self._tasks = TaskSet()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._index)
            stack.push_async_callback(self._tasks.cancel)
            self._verified_before = await self._index.load()
            """Blobs verified by an earlier process; cleared after the first scan."""
            self._queue = VerificationQueue(self._verified_before, self._cache.has_own_copy)
            self._cache.use_store(self)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._cache.use_store(None)
        await self._stack.aclose()

    @property
    def state(self) -> ContainerdStatus:
        """How many of containerd's blobs are offered, unverified and corrupt, for ``status``."""
        counts = self._queue.counts()
        external = self._cache.external_blobs().values()
        return ContainerdStatus(
            path=str(self._path),
            error=self._error,
            blobs=len(external),
            bytes=sum(each.size for each in external),
            unverified=counts[VerificationState.FOUND] + counts[VerificationState.VERIFYING],
            corrupt=counts[VerificationState.CORRUPT],
        )

    async def run(self) -> None:
        """Scan the store and deduplicate until cancelled."""
        async with TaskSet() as tasks:
            if self._config.containerd_dedupe:
                tasks.spawn(self._deduplicate(), name="containerd-store-dedupe")
            while True:
                await self._scan()
                await asyncio.sleep(self._scan_s)

    async def ready(self, digest: Digest) -> None:
        """Verify a pending file now, waiting at most `_VERIFY_TIMEOUT_S`."""
        self._queue.request(digest, monotonic())
        if self._queue.is_urgent(digest):
            self._read_next()
            await self._wait_until(lambda: not self._queue.is_urgent(digest), _VERIFY_TIMEOUT_S)

    async def hashes_of(self, blob: ExternalBlob) -> bytes:
        """The piece hashes of a verified blob; from its file if the index has lost them.

        Raises `ExternalFileChanged` if that file no longer matches the digest.
        """
        size = slots_of(ByteRange(0, blob.size), piece_size_of(blob.size)).stop
        with suppress(EagleError):
            if len(hashes := await self._index.hashes(blob.digest)) == size:
                return hashes
        found = await self._hash(blob)
        if found.digest != blob.digest:
            raise ExternalFileChanged(f"{blob.path} does not match its digest")
        return found.hashes

    async def verify(self, digest: Digest) -> bool:
        """Verify a blob again. If it is corrupt or missing, withdraw it and return False."""
        external = self._cache.external_blobs().get(digest)
        try:
            if external is not None and (await self._hash(external)).digest == digest:
                return True
        except Unavailable as error:
            log.warning("%s: %s", digest, error)
        self.file_changed(digest)
        return False

    async def _scan(self) -> None:
        full_scan = monotonic() >= self._full_scan_at
        try:
            found = await run_in_thread(list_store, self._path, self._listing, full_scan=full_scan)
        except StoreUnreadable as error:
            self._store_failed(error)
            return
        if self._error:
            log.info("containerd's content store %s can be read", found.directory)
            self._error = ""
        if full_scan:
            self._full_scan_at = monotonic() + _FULL_SCAN_S
        if found is not self._listing:
            self._listing = found
            withdrawn, offered = self._queue.listed(found.files)
            self._withdraw(withdrawn)
            for digest in offered:
                self._cache.add_external(self._file(digest))
        self._read_next()
        if gone := self._verified_before.keys() - found.files.keys():
            await self._forget(gone)
        self._verified_before = {}

    def _store_failed(self, error: StoreUnreadable) -> None:
        if str(error) != self._error:
            self._error = str(error)
            is_expected = self._chosen_path or self._listing or not error.missing
            level = logging.WARNING if is_expected else logging.INFO
            log.log(level, "containerd's content: %s", error)
        self._listing = None
        for digest in self._queue.clear():
            self._cache.remove_external(digest)
        self._read_next()

    def file_changed(self, digest: Digest) -> None:
        """Withdraw a changed file, and schedule a full scan."""
        self._full_scan_at = 0.0
        if self._queue.remove(digest):
            self._withdraw({digest})
        self._read_next()

    def _read_next(self) -> None:
        """Start the next verifications, and wake those who wait for the queue."""
        for digest in self._queue.next(monotonic()):
            self._tasks.spawn(
                self._check(self._file(digest)), name=f"verify-{short_digest(digest)}"
            )
        self._queue_changed.set()
        self._queue_changed.clear()

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Wait for a condition of the queue, at most ``timeout_s``."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._queue_changed.wait()

    def _withdraw(self, gone: Set[Digest]) -> None:
        for digest in gone:
            self._cache.remove_external(digest)
        if gone:
            log.info("%d blobs were removed or replaced in %s", len(gone), self._path)
            self._tasks.spawn(self._forget(gone), name="containerd-store-forget")

    async def _forget(self, gone: Set[Digest]) -> None:
        try:
            await self._index.forget(gone - self._cache.external_blobs().keys())
        except EagleError as error:
            log.info("cannot remove deleted blobs from the index: %s", error)

    def _file(self, digest: Digest) -> ExternalBlob:
        assert self._listing is not None, "files come from a listing"
        path = self._listing.directory / digest.removeprefix("sha256:")
        return ExternalBlob(digest=digest, path=path, identity=self._listing.files[digest])

    async def _check(self, external: ExternalBlob) -> None:
        """Verify a file that the queue has chosen."""
        digest = external.digest
        try:
            found = await self._hash(external, self._config.containerd_verify_rate)
        except EagleError as error:
            is_forbidden = isinstance(error, ExternalFileForbidden)
            changed = isinstance(error, ExternalFileChanged) and not is_forbidden
            if changed:
                self._full_scan_at = 0.0
            elif digest not in self._unreadable:
                self._unreadable.add(digest)
                log.warning("cannot verify a blob in containerd's store: %s", error)
            self._queue.failed(digest, monotonic(), changed=changed)
            self._read_next()
            return
        self._unreadable.discard(digest)
        if found.digest == digest:
            try:
                await self._index.add(external, found.hashes)
            except EagleError as error:
                log.info("%s will be read again after a restart: %s", digest, error)
        else:
            self._metrics.digest_mismatches.labels("containerd").inc()
            log.error(
                "%s does not match its digest (it has %s) and is not used; to replace it: ctr "
                "content rm %s, then pull again",
                external.path,
                found.digest,
                digest,
            )
        if self._queue.verified(digest, is_valid=found.digest == digest):
            self._cache.add_external(external)
        self._read_next()

    async def _hash(self, external: ExternalBlob, rate: int = 0) -> FileHasher:
        """Hash a file, at ``rate`` bytes/s (0: unlimited) unless a client waits for it."""
        path = external.path
        size = external.size
        if size > MAX_SIZE:
            raise Unavailable(f"{path} is too large for a blob: {format_size(size)}")
        is_urgent = partial(self._queue.is_urgent, external.digest)
        hasher = FileHasher(await start_thread(external.open), size)
        try:
            while count := await start_thread(_next_step, hasher):
                if rate:
                    await self._wait_until(is_urgent, count / rate)
        except OSError as error:
            await start_thread(external.open)  # raises if the file has changed
            raise Unavailable(f"cannot read {path}: {error.strerror}") from error
        await start_thread(external.open)
        return hasher

    async def _deduplicate(self) -> None:
        """Drop idle cached blobs that containerd also has, until cancelled."""
        idle_since: dict[Digest, float] = {}
        while True:
            await asyncio.sleep(_DEDUPE_INTERVAL_S)
            now = monotonic()
            copies = filter(self._cache.has_own_copy, self._cache.external_blobs())
            idle_since = {d: now if self._is_used(d) else idle_since.get(d, now) for d in copies}
            for digest in [d for d, since in idle_since.items() if now - since >= self._idle_s]:
                if digest in self._cache.external_blobs() and not self._is_used(digest):
                    await self._cache.drop(digest, is_duplicate=True)

    def _is_used(self, digest: Digest) -> bool:
        return self._cache.is_pinned(digest) or self._cache.is_in_use(digest)


def _next_step(hasher: FileHasher) -> int:
    """Bytes hashed; 0 at the end."""
    total = 0
    while total < _STEP and (count := hasher.step()):
        total += count
    return total
