"""Serves blobs from the stores of other programs: containerd, and the clients of models.

A file's name proves nothing: a blob is offered only after this node has read all of it and found
its digest. A file is trusted while its identity stays the same (`cache.external`), which is
compared before each use.

A store is untrusted input. Whatever is wrong there costs that file or that store, and is a problem
in the node's status.
"""

from __future__ import annotations

import asyncio
import logging
import os
import stat
import time
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence, Set
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path, PurePath
from typing import Protocol, Self

from msgspec import Struct
from msgspec.structs import astuple, replace

from eagle_node.api.schema import StoreStatus
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.external import (
    ExternalBlob,
    ExternalFileChanged,
    ExternalFileForbidden,
    FileIdentity,
)
from eagle_node.cache.files import FORMAT, FileHasher
from eagle_node.cache.hashes import slots_of
from eagle_node.common.errors import (
    DiskFailure,
    EagleError,
    Finding,
    Overloaded,
    Unavailable,
    warning,
)
from eagle_node.common.layout import MAX_SIZE, piece_size_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import TableStore
from eagle_node.common.tasks import TaskSet, monotonic
from eagle_node.common.text import format_size, printable
from eagle_node.common.threads import start_thread
from eagle_node.common.values import Digest, Origin, short_digest
from eagle_node.runtimes.verification_queue import VerificationQueue, VerificationState

log = logging.getLogger(__name__)
SCAN_S = 1.0
"""Scan interval. A directory is listed only if it has changed."""
IDLE_S = 3.0
"""A cached copy is dropped after this idle time, longer than the pauses within a pull."""
_FULL_SCAN_S = 60.0
"""Interval of scans that stat every file."""
_PAUSE_FACTOR = 10
"""The pause after a scan is this many times its CPU time. A scan of 20,000 files takes 2 s."""
_DEDUPE_INTERVAL_S = 0.5
_VERIFY_TIMEOUT_S = 5.0
"""How long a client waits for verification before the blob is downloaded instead."""
_STEP = 4 << 20
"""Bytes that a thread hashes at a time."""
_SILENT_S = 30.0
"""A store whose scan takes longer counts as unreadable until that ends."""
_MAX_HOLES = 1 << 30
"""A file that is nearly all holes may have so many bytes. Hashing more would hold up all others."""
_MAX_NAME = 200


class StoreUnreadable(Unavailable):
    """The store is not there, or cannot be read."""

    def __init__(self, reason: str, remedy: str, *, missing: bool = False) -> None:
        super().__init__(f"{reason}: {remedy}")
        self.reason = reason
        self.remedy = remedy
        self.missing = missing
        """Its program is not installed, or has never pulled."""

    def finding(self) -> Finding:
        """The warning about it."""
        return warning("content store", f"no blobs are offered: {self.reason}", self.remedy)


@contextmanager
def reading_store(path: Path, flag: str) -> Iterator[None]:
    """Translate an `OSError` to `StoreUnreadable`. ``flag`` has named the store."""
    try:
        yield
    except PermissionError as error:
        raise StoreUnreadable(
            f"user {os.geteuid()} may not read {printable(str(error.filename)[:_MAX_NAME])}",
            "run the node as root, or give it the capability CAP_DAC_READ_SEARCH (systemd: "
            f"AmbientCapabilities=), or leave out {flag}",
        ) from error
    except OSError as error:
        raise StoreUnreadable(
            f"cannot read {path} ({error.strerror})", "check its disk and its mount"
        ) from error


class Skipped:
    """Counts the entries of a store that are not used, and keeps the first reason."""

    def __init__(self) -> None:
        self.count = 0
        self._first = ""

    def add(self, path: PurePath, why: str) -> None:
        """``why`` continues a sentence about ``path``."""
        self.count += 1
        self._first = self._first or f"{str(path)[:_MAX_NAME]!a} {why}"

    def __str__(self) -> str:
        return f"{self._first} (and {self.count - 1} more)" if self.count > 1 else self._first


def why_unusable(status: os.stat_result) -> str:
    """Why a file cannot be a blob, as the end of a sentence about it; empty if it can."""
    if not stat.S_ISREG(status.st_mode):
        return "is not a regular file"
    if status.st_size > MAX_SIZE:
        return f"is too large for a blob: {format_size(status.st_size)}"
    if status.st_size > _MAX_HOLES + 64 * 512 * status.st_blocks:
        return "is nearly all holes"
    return ""


class Listing(Struct, frozen=True):
    """The files of a store at one moment."""

    stamp: Hashable
    """It changes with the entries of the store's directories."""
    is_settled: bool
    """Two scans saw this stamp, so any further change must alter it."""
    files: Mapping[Digest, ExternalBlob]
    """They are not verified."""
    origins: Mapping[Digest, Set[Origin]] = {}
    """Where the store says that they came from."""
    skipped: str = ""
    """Which entries are not used, and why; empty if there are none."""

    def finding(self, store: Store) -> Finding | None:
        """The warning about the `skipped` entries."""
        if not self.skipped:
            return None
        text = f"not all of {store.name} is offered: {self.skipped}"
        return warning("content store", text, "move that out of the store; the rest is served")

    def is_current(self, stamp: Hashable) -> bool:
        """Whether the store is unchanged if it has this stamp now."""
        return self.is_settled and self.stamp == stamp


class Store(Protocol):
    """A directory in which another program keeps whole blobs."""

    name: str
    """For messages."""
    path: Path
    drops_copies: bool
    """Whether the cache deletes its own copy of a blob that is there."""
    is_expected: bool
    """Whether its absence is a problem."""

    def scan(self, before: Listing | None, *, full_scan: bool) -> Listing:
        """Its files; ``before`` if that is current, unless it is a ``full_scan``. It blocks.

        Raises `StoreUnreadable`.
        """

    def remedy(self, blob: ExternalBlob) -> str:
        """How a user replaces a corrupt file."""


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
        with suppress(Unavailable):  # a full disk can still be read
            await self._execute(("DELETE FROM verified WHERE format <> ?", [(FORMAT,)]))
        rows = await self._rows(
            tuple[Digest, int, int, int, int, int],
            "SELECT digest, device, inode, size, modified, changed FROM verified WHERE format = ?",
            FORMAT,
        )
        return {digest: FileIdentity(*identity) for digest, *identity in rows}

    async def hashes(self, digest: Digest) -> bytes:
        """The piece hashes of a blob that was verified; empty when it is not known."""
        query = "SELECT hashes FROM verified WHERE digest = ? AND format = ?"
        row = await self._row(tuple[bytes], query, digest, FORMAT)
        return row[0] if row else b""

    async def add(self, file: ExternalBlob, hashes: bytes) -> None:
        """Record a verified file."""
        row = (file.digest, *astuple(file.identity), hashes, FORMAT)
        await self._execute(("INSERT OR REPLACE INTO verified VALUES (?,?,?,?,?,?,?,?)", [row]))

    async def forget(self, digests: Collection[Digest]) -> None:
        """Delete the records of these blobs. Unknown digests are ignored."""
        await self._execute(("DELETE FROM verified WHERE digest = ?", [(d,) for d in digests]))


class ExternalFiles:
    """Serves the blobs of ``stores`` to clients and peers. The first that has a blob counts.

    It is the `ExternalStore` of the cache that it is given.
    """

    def __init__(
        self,
        stores: Sequence[Store],
        *,
        cache: BlobCache,
        metrics: Metrics,
        index: Path | None,
        verify_rate: int,
        scan_s: float = SCAN_S,
        idle_s: float = IDLE_S,
    ) -> None:
        """``index`` is the database's file. ``verify_rate`` is in bytes/s; 0 is unlimited."""
        self._stores = stores
        self._cache = cache
        self._metrics = metrics
        self._index = VerifiedFiles(index)
        self._verify_rate = verify_rate
        self._scan_s = scan_s
        self._idle_s = idle_s
        self._listings: dict[Store, Listing] = {}
        self._errors: dict[Store, StoreUnreadable] = {}
        self._files: dict[Digest, tuple[Store, ExternalBlob]] = {}
        self._paused_until: dict[Store, float] = {}
        self._scans: dict[Store, tuple[asyncio.Future[Listing], float]] = {}
        """Those that run, and when they began."""
        self._full_scan_at = 0.0
        self._unreadable: dict[Digest, str] = {}
        """Why files could not be read. It has been logged."""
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

    def statuses(self) -> list[StoreStatus]:
        """How many blobs of each store are offered, unverified and corrupt."""
        return list(map(self._status, self._stores))

    def problems(self) -> Iterator[Finding]:
        """Why stores cannot be read, and which of their files are not used."""
        yield from (each.finding() for each in self._errors.values())
        yield from filter(None, (found.finding(store) for store, found in self._listings.items()))
        for store in self._stores:
            yield from islice(self._bad_files(store), 1)

    def _bad_files(self, store: Store) -> Iterator[Finding]:
        for digest, (owner, file) in self._files.items():
            if owner is not store:
                continue
            if self._queue.state(digest) is VerificationState.CORRUPT:
                text = f"{file.path} does not match its digest, and is not used"
                yield warning("content store", text, store.remedy(file))
            elif digest in self._unreadable:
                remedy = "check its permissions and its disk"
                yield warning("content store", self._unreadable[digest], remedy)

    def _status(self, store: Store) -> StoreStatus:
        files = [file for owner, file in self._files.values() if owner is store]
        states = [self._queue.state(file.digest) for file in files]
        offered = [file for file in files if self._is_offered(file.digest)]
        return StoreStatus(
            path=str(store.path),
            error=str(self._errors.get(store, "")),
            blobs=len(offered),
            bytes=sum(each.size for each in offered),
            unverified=sum(
                map(states.count, (VerificationState.FOUND, VerificationState.VERIFYING))
            ),
            corrupt=states.count(VerificationState.CORRUPT),
        )

    async def run(self) -> None:
        """Scan the stores and deduplicate until cancelled."""
        async with TaskSet() as tasks:
            if any(each.drops_copies for each in self._stores):
                tasks.spawn(self._deduplicate(), name="external-files-dedupe")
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
        except (DiskFailure, Unavailable) as error:
            log.warning("%s: %s", digest, error)
        self.file_changed(digest)
        return False

    async def _scan(self) -> None:
        full_scan = monotonic() >= self._full_scan_at
        if full_scan:
            self._full_scan_at = monotonic() + _FULL_SCAN_S
        changes = [await self._scan_store(each, full_scan=full_scan) for each in self._stores]
        if any(changes):
            self._apply_listings()
        self._read_next()
        if not self._errors and not self._scans:
            if gone := self._verified_before.keys() - self._files.keys():
                await self._forget(gone)
            self._verified_before = {}

    async def _scan_store(self, store: Store, *, full_scan: bool) -> bool:
        """Whether its listing has changed."""
        before = self._listings.get(store)
        try:
            found = await self._listing_of(store, full_scan=full_scan)
        except StoreUnreadable as error:
            if str(error) != str(self._errors.get(store)):
                self._errors[store] = error
                is_problem = store.is_expected or before or not error.missing
                log.log(
                    logging.WARNING if is_problem else logging.INFO, "%s: %s", store.name, error
                )
            if before is not None:
                for digest in self._queue.set_aside(before.files):
                    self._cache.remove_external(digest)
            return self._listings.pop(store, None) is not None
        if found is None:
            return False
        if self._errors.pop(store, None):
            log.info("%s can be read", store.name)
        if found.skipped and found.skipped != (before.skipped if before else ""):
            log.warning("not all of %s is offered: %s", store.name, found.skipped)
        self._listings[store] = found
        return found is not before

    async def _listing_of(self, store: Store, *, full_scan: bool) -> Listing | None:
        """None if its scan is not due, or still runs. So a store that hangs holds up no other.

        Raises `StoreUnreadable`.
        """
        if store not in self._scans:
            if not full_scan and monotonic() < self._paused_until.get(store, 0.0):
                return None
            scan = partial(self._list, store, self._listings.get(store), full_scan=full_scan)
            self._scans[store] = start_thread(scan), monotonic()
        running, began = self._scans[store]
        await asyncio.wait([running], timeout=SCAN_S)
        if not running.done():
            if monotonic() - began > _SILENT_S:
                raise StoreUnreadable(
                    f"{store.path} does not answer", "check its disk and its mount"
                )
            return None
        del self._scans[store]
        try:
            return running.result()
        except Overloaded:
            return None
        except StoreUnreadable:
            raise
        except Exception as error:
            log.debug("the scan of %s has failed", store.name, exc_info=error)
            reason = f"the scan of {store.path} has raised {type(error).__name__}"
            raise StoreUnreadable(reason, "report this bug with a debug log") from error

    def _list(self, store: Store, before: Listing | None, *, full_scan: bool) -> Listing:
        """`Store.scan`, in a thread. Unchanged files keep their objects, which compare faster."""
        began_s = time.thread_time()
        found = store.scan(before, full_scan=full_scan)
        if before is not None and found is not before:
            same = {key: old for key, old in before.files.items() if found.files.get(key) == old}
            found = replace(found, files={**found.files, **same})
        self._paused_until[store] = monotonic() + _PAUSE_FACTOR * (time.thread_time() - began_s)
        return found

    def _apply_listings(self) -> None:
        """Only the store whose file is verified is believed about its origins."""
        self._files = {}
        for store in filter(self._listings.__contains__, reversed(self._stores)):
            listing = self._listings[store]
            for digest, file in listing.files.items():
                origins = frozenset(listing.origins.get(digest, ()))
                self._files[digest] = store, replace(file, origins=origins)
        self._unreadable = {d: why for d, why in self._unreadable.items() if d in self._files}
        identities = {digest: file.identity for digest, (_, file) in self._files.items()}
        withdrawn, _ = self._queue.listed(identities)
        self._withdraw(withdrawn)
        served = self._cache.external_blobs()
        for digest in filter(self._is_offered, list(self._files)):
            if served.get(digest) != self._file(digest):
                self._cache.add_external(self._file(digest))

    def _is_offered(self, digest: Digest) -> bool:
        return self._queue.state(digest) is VerificationState.OFFERED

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
                self._check(*self._files[digest]), name=f"verify-{short_digest(digest)}"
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
            log.info("%d blobs were removed or replaced in the stores of other programs", len(gone))
            self._tasks.spawn(self._forget(gone), name="external-files-forget")

    async def _forget(self, gone: Set[Digest]) -> None:
        try:
            await self._index.forget(gone - self._cache.external_blobs().keys())
        except EagleError as error:
            log.info("cannot remove deleted blobs from the index: %s", error)

    def _file(self, digest: Digest) -> ExternalBlob:
        return self._files[digest][1]

    async def _check(self, store: Store, external: ExternalBlob) -> None:
        """Verify a file that the queue has chosen."""
        digest = external.digest
        try:
            found = await self._hash(external, self._verify_rate)
        except EagleError as error:
            is_forbidden = isinstance(error, ExternalFileForbidden)
            changed = isinstance(error, ExternalFileChanged) and not is_forbidden
            if changed:
                self._full_scan_at = 0.0
            elif digest not in self._unreadable and not isinstance(error, Overloaded):
                self._unreadable[digest] = str(error)
                log.warning("cannot verify a blob in %s: %s", store.name, error)
            self._queue.failed(digest, monotonic(), changed=changed)
            self._read_next()
            return
        self._unreadable.pop(digest, None)
        if found.digest == digest:
            try:
                await self._index.add(external, found.hashes)
            except (EagleError, OverflowError) as error:  # a time or an inode above 63 bits
                log.info("%s will be read again after a restart: %s", digest, error)
        else:
            self._metrics.digest_mismatches.labels("external").inc()
            log.error(
                "%s does not match its digest (it has %s) and is not used; to replace it: %s",
                external.path,
                found.digest,
                store.remedy(external),
            )
        if self._queue.verified(digest, is_valid=found.digest == digest):
            self._cache.add_external(self._file(digest))
        self._read_next()

    async def _hash(self, external: ExternalBlob, rate: int = 0) -> FileHasher:
        """Hash a file, at ``rate`` bytes/s (0: unlimited) unless a client waits for it."""
        path = external.path
        size = external.size
        disk = external.disk
        is_urgent = partial(self._queue.is_urgent, external.digest)
        hasher = FileHasher(await disk.run(external.open), size)
        try:
            while count := await disk.run(_next_step, hasher):
                if rate:
                    await self._wait_until(is_urgent, count / rate)
        except OSError as error:
            await disk.run(external.open)  # raises if the file has changed
            raise Unavailable(f"cannot read {path}: {error.strerror}") from error
        await disk.run(external.open)
        return hasher

    async def _deduplicate(self) -> None:
        """Drop idle cached blobs that a store also has, until cancelled."""
        idle_since: dict[Digest, float] = {}
        copies: list[Digest] = []
        version = None
        while True:
            await asyncio.sleep(_DEDUPE_INTERVAL_S)
            now = monotonic()
            if version != self._cache.version:
                version = self._cache.version
                copies = list(filter(self._is_duplicate, self._cache.external_blobs()))
            idle_since = {d: now if self._is_used(d) else idle_since.get(d, now) for d in copies}
            for digest in [d for d, since in idle_since.items() if now - since >= self._idle_s]:
                if await self._is_unchanged(digest) and not self._is_used(digest):
                    await self._cache.space.drop(digest, is_duplicate=True)

    async def _is_unchanged(self, digest: Digest) -> bool:
        """Whether the offered file is still there. The last scan may be many seconds old."""
        if (external := self._cache.external_blobs().get(digest)) is None:
            return False
        try:
            await external.disk.run(external.open)
        except ExternalFileChanged:
            self.file_changed(digest)
            return False
        except (DiskFailure, Overloaded):
            return False
        return digest in self._cache.external_blobs()

    def _is_duplicate(self, digest: Digest) -> bool:
        store, _ = self._files.get(digest, (None, None))
        return store is not None and store.drops_copies and self._cache.has_own_copy(digest)

    def _is_used(self, digest: Digest) -> bool:
        return self._cache.space.is_pinned(digest) or self._cache.is_in_use(digest)


def _next_step(hasher: FileHasher) -> int:
    """Bytes hashed; 0 at the end."""
    total = 0
    while total < _STEP and (count := hasher.step()):
        total += count
    return total
