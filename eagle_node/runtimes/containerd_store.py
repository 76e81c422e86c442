"""Blobs in containerd's own content store: found, verified, and served from there.

containerd keeps each blob whole in ``ROOT/io.containerd.content.v1.content/blobs/sha256/HEX``. The
name proves nothing: a blob is offered only after this node has read all of it and found its digest.
A file is trusted while its identity stays the same (`cache.reader`), which is compared before each
use.
"""

from __future__ import annotations

import asyncio
import logging
import os
import stat
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence, Set
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Self

from msgspec import Struct

from eagle_node.cache.cache import BlobCache
from eagle_node.cache.files import boot_and_layout
from eagle_node.cache.reader import (
    ExternalBlob,
    ExternalFileChanged,
    ExternalFileForbidden,
    FileIdentity,
)
from eagle_node.common.errors import BadDigest, EagleError, Unavailable
from eagle_node.common.layout import MAX_SIZE, layout_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.sqlite import TableStore
from eagle_node.common.tasks import Clock, TaskSet, monotonic, run_in_thread
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, parse_digest
from eagle_node.config.config import Config
from eagle_node.download.download import INLINE_LIMIT
from eagle_node.download.manager import Downloads
from eagle_node.runtimes import containerd
from eagle_node.runtimes.containerd import CONFIG
from eagle_node.runtimes.system_files import HostFiles, MirrorError
from eagle_node.runtimes.verification_queue import VerificationQueue, VerificationState
from eagle_node.torrent.metainfo import (
    BlobHasher,
    BlobHashes,
    SegmentTorrent,
    split_layers,
    torrent_from_piece_layer,
)

log = logging.getLogger(__name__)
ROOT = Path("/var/lib/containerd")
"""containerd's root where its configuration names none (containerd-config.toml(5))."""
STORE = "io.containerd.content.v1.content"
"""The content store's directory below the root; blobs are in ``blobs/sha256/HEX`` in there."""
_BLOBS = Path("blobs", "sha256")


class StoreUnreadable(Unavailable):
    """The store is not there, or cannot be read."""

    def __init__(self, reason: str, remedy: str, *, missing: bool = False) -> None:
        super().__init__(f"{reason}: {remedy}")
        self.reason = reason
        self.remedy = remedy
        self.missing = missing
        """containerd is not installed, or has never pulled."""


class StoreListing(Struct, frozen=True, kw_only=True):
    """A snapshot of the store's directory."""

    directory: Path
    stamp: tuple[int, int, int]
    """Device, inode and time of change of the directory."""
    settled: bool = False
    """Two scans saw this stamp, so any further change must alter it."""
    files: Mapping[Digest, FileIdentity] = {}


def configured_root(files: HostFiles | None = None) -> Path:
    """The root of a host's containerd, as its configuration says; `ROOT` when it does not."""
    try:
        return Path(containerd.configured_root(files or HostFiles()) or ROOT)
    except MirrorError:
        return ROOT


def blobs_directory(path: Path) -> Path:
    """The directory of blobs below ``path``, containerd's root or its content store.

    Raises `StoreUnreadable` if it is missing or access is denied.
    """
    for store in (path / STORE, path):
        if _kind(store / _BLOBS) == stat.S_IFDIR:
            return store / _BLOBS
    kind = _kind(path)
    if kind == stat.S_IFDIR:
        raise StoreUnreadable(
            f"{path} holds no content store of containerd ({STORE}/{_BLOBS})",
            f"it comes with the first pull; if not, give containerd's root (`root` in {CONFIG}) "
            "with --containerd-store",
            missing=True,
        )
    raise StoreUnreadable(
        f"{path} is not a directory" if kind else f"{path} does not exist",
        f"start containerd, or give its root (`root` in {CONFIG}) with --containerd-store",
        missing=not kind,
    )


def list_store(path: Path, before: StoreListing | None, *, full_scan: bool) -> StoreListing:
    """List the store at ``path``; returns ``before`` if the directory is unchanged.

    Only a ``full_scan`` scan calls stat on known files. Raises `StoreUnreadable`.
    """
    directory = blobs_directory(path)
    try:
        status = directory.stat()
        stamp = (status.st_dev, status.st_ino, status.st_mtime_ns)
        same = before is not None and (before.directory, before.stamp) == (directory, stamp)
        if before is not None and same and before.settled and not full_scan:
            return before
        known = {} if full_scan or before is None else before.files
        return StoreListing(
            directory=directory, stamp=stamp, settled=same, files=_files(directory, known)
        )
    except PermissionError as error:
        raise _forbidden(directory) from error
    except OSError as error:
        raise StoreUnreadable(
            f"cannot read {directory} ({error.strerror})", "check its disk and its mount"
        ) from error


def _kind(path: Path) -> int:
    """The type of what is there (stat(2)); 0: nothing."""
    try:
        return stat.S_IFMT(path.stat().st_mode)
    except PermissionError as error:
        raise _forbidden(path) from error
    except OSError:
        return 0


def _files(directory: Path, known: Mapping[Digest, FileIdentity]) -> Mapping[Digest, FileIdentity]:
    found: dict[Digest, FileIdentity] = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            try:
                digest = parse_digest(f"sha256:{entry.name}")
                identity = known.get(digest)
                if identity is None or identity.inode != entry.inode():
                    status = entry.stat(follow_symlinks=False)
                    if not stat.S_ISREG(status.st_mode):
                        continue
                    identity = FileIdentity.of(status)
            except (BadDigest, FileNotFoundError):
                continue
            found[digest] = identity
    return found


def _forbidden(path: Path) -> StoreUnreadable:
    return StoreUnreadable(
        f"user {os.geteuid()} may not read {path}",
        "run the node as root, or give it the capability CAP_DAC_READ_SEARCH (systemd: "
        "AmbientCapabilities=), or leave out --containerd-store",
    )


_CREATE = (
    "CREATE TABLE verified (digest TEXT PRIMARY KEY, device INTEGER NOT NULL,"
    " inode INTEGER NOT NULL, size INTEGER NOT NULL, modified INTEGER NOT NULL,"
    " changed INTEGER NOT NULL, layers BLOB NOT NULL, boot TEXT NOT NULL) WITHOUT ROWID",
)


class VerifiedFiles(TableStore):
    """Verified files with their piece hashes.

    Rows of an earlier boot are dropped, since a crash may have damaged the files. So are those of
    another segment layout.
    """

    MIGRATIONS = (_CREATE,)

    def __init__(self, path: Path | None) -> None:
        super().__init__(path)
        self._written_by = boot_and_layout()

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        try:
            await self._execute(("DELETE FROM verified WHERE boot <> ?", [(self._written_by,)]))
        except BaseException:
            await super().__aexit__()
            raise
        return self

    async def identities(self) -> dict[Digest, FileIdentity]:
        """Every file that was verified."""
        rows = await self._rows(
            "SELECT digest, device, inode, size, modified, changed FROM verified"
        )
        return {
            Digest(digest): FileIdentity(
                device=device, inode=inode, size=size, modified_ns=modified, changed_ns=changed
            )
            for digest, device, inode, size, modified, changed in rows
        }

    async def layers(self, digest: Digest) -> bytes | None:
        """The piece hashes of a blob that was verified; None when it is not known."""
        row = await self._row("SELECT layers FROM verified WHERE digest = ?", digest)
        return None if row is None else bytes(row[0])

    async def verified(self, digest: Digest, identity: FileIdentity, layers: bytes) -> None:
        """Record that a file matches its digest."""
        row = (
            digest,
            identity.device,
            identity.inode,
            identity.size,
            identity.modified_ns,
            identity.changed_ns,
            layers,
            self._written_by,
        )
        await self._execute(
            ("INSERT OR REPLACE INTO verified VALUES (?, ?, ?, ?, ?, ?, ?, ?)", [row])
        )

    async def forget(self, digests: Collection[Digest]) -> None:
        """Delete the rows of removed or replaced files."""
        rows = [(digest,) for digest in digests]
        await self._execute(("DELETE FROM verified WHERE digest = ?", rows))


IDLE_S = 3.0
"""A cached copy is dropped after this idle time, longer than the pauses within a pull."""
_DEDUPE_INTERVAL_S = 0.5


class Deduplication:
    """Drops cached blobs that containerd also has, unless they are pinned."""

    def __init__(
        self,
        cache: BlobCache,
        downloads: Downloads,
        offer: Callable[[Digest], Awaitable[object]],
        *,
        clock: Clock = monotonic,
        idle_s: float = IDLE_S,
    ) -> None:
        """``offer`` starts seeding a blob from containerd's store before its copy is dropped."""
        self._cache = cache
        self._downloads = downloads
        self._offer = offer
        self._clock = clock
        self._idle_s = idle_s
        self._idle_since: dict[Digest, float] = {}

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await asyncio.sleep(_DEDUPE_INTERVAL_S)
            await self._drop_idle()

    async def _drop_idle(self) -> None:
        now = self._clock()
        copies = {d for d in self._cache.external_blobs() if self._cache.has_own_copy(d)}
        for gone in self._idle_since.keys() - copies:
            del self._idle_since[gone]
        for digest in copies:
            if self._is_used(digest):
                self._idle_since[digest] = now
            elif now - self._idle_since.setdefault(digest, now) >= self._idle_s:
                await self._drop(digest)

    def _is_used(self, digest: Digest) -> bool:
        cache, downloads = self._cache, self._downloads
        return (
            cache.is_pinned(digest)
            or cache.is_in_use(digest)
            or downloads.get(digest) is not None
            or downloads.seeding.is_uploading(digest)
        )

    async def _drop(self, digest: Digest) -> None:
        try:
            await self._offer(digest)
        except EagleError as error:
            log.info("keeping the cached copy of %s: %s", digest, error)
            self._idle_since[digest] = self._clock()
            return
        if digest in self._cache.external_blobs() and not self._is_used(digest):
            await self._cache.drop(digest, is_duplicate=True)


SCAN_S = 1.0
"""Scan interval. The directory is listed only if it has changed."""
FULL_SCAN_S = 60.0
"""Interval of scans that stat every file."""
VERIFY_TIMEOUT_S = 5.0
"""How long a client waits for verification before the blob is downloaded instead."""
_STEP = 4 << 20
"""Bytes that a thread hashes at a time."""


class StoreState(Struct, frozen=True, kw_only=True):
    """The status of the store."""

    path: Path
    error: str
    """Why it cannot be read, with the remedy; empty if it can."""
    blobs: int
    """Number of verified blobs."""
    size: int
    """Their size in bytes."""
    unverified: int
    corrupt: int
    """Files that do not match their digest."""


class ContainerdStore:
    """Serves the blobs of containerd's content store to clients and peers.

    It is the `ExternalSeeder` of the downloads that it is given.
    """

    def __init__(
        self,
        config: Config,
        *,
        cache: BlobCache,
        downloads: Downloads,
        metrics: Metrics,
        index: Path | None,
        root_certificate: bytes = b"",
        clock: Clock = monotonic,
        scan_s: float = SCAN_S,
        idle_s: float = IDLE_S,
    ) -> None:
        """``index`` is the database's file."""
        self._scan_s = scan_s
        self._idle_s = idle_s
        chosen = config.containerd_store.path if config.containerd_store is not None else None
        self._config = config
        self._path = chosen or configured_root()
        self._expected = chosen is not None
        self._cache = cache
        self._downloads = downloads
        self._metrics = metrics
        self._index = VerifiedFiles(index)
        self._root_certificate = root_certificate
        self._clock = clock
        self._queue = VerificationQueue({})
        self._offers: dict[Digest, Sequence[SegmentTorrent]] = {}
        """Blobs offered to peers, least recently used first."""
        self._max_torrents = config.max_torrents
        self._listing: StoreListing | None = None
        self._full_scan_at = 0.0
        self._error = ""
        self._verified_before: frozenset[Digest] = frozenset()
        """Blobs verified by an earlier process; cleared after the first scan."""
        self._to_offer: asyncio.Queue[Digest] = asyncio.Queue()
        self._unreadable: set[Digest] = set()
        """Files whose read error has been logged."""
        self._urgent: dict[Digest, asyncio.Event] = {}
        """Per file being verified: set when a client waits for it."""
        self._finished: dict[Digest, asyncio.Event] = {}
        """Set when a file's verification has ended."""
        self._tasks = TaskSet()
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._index)
            stack.push_async_callback(self._tasks.cancel)
            remembered = await self._index.identities()
            self._verified_before = frozenset(remembered)
            self._queue = VerificationQueue(remembered)
            self._tasks.spawn(
                self._offer_external(), name="containerd-store-offers", essential=True
            )
            for digest in self._cache.blobs():
                self._queue.cached(digest)
            self._cache.on_commit.append(self._queue.cached)
            self._cache.on_external_removed.append(self._file_changed)
            self._downloads.seeding.external_seeder = self
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._downloads.seeding.external_seeder = None
        await self._stack.aclose()

    @property
    def state(self) -> StoreState:
        counts = self._queue.counts()
        external = self._cache.external_blobs().values()
        return StoreState(
            path=self._path,
            error=self._error,
            blobs=len(external),
            size=sum(each.size for each in external),
            unverified=counts[VerificationState.FOUND] + counts[VerificationState.VERIFYING],
            corrupt=counts[VerificationState.CORRUPT],
        )

    async def run(self) -> None:
        """Scan the store and deduplicate until cancelled."""
        async with TaskSet() as tasks:
            if self._config.containerd_dedupe:
                dedupe = Deduplication(
                    self._cache,
                    self._downloads,
                    self.torrents_of,
                    clock=self._clock,
                    idle_s=self._idle_s,
                )
                tasks.spawn(dedupe.run(), name="containerd-store-dedupe")
            while True:
                await self._scan()
                await asyncio.sleep(self._scan_s)

    def offered(self) -> Mapping[Digest, Sequence[SegmentTorrent]]:
        """Blobs that peers may take, with their torrents."""
        return self._offers

    async def ready(self, digest: Digest) -> None:
        """Verify a pending file now, waiting at most `VERIFY_TIMEOUT_S`."""
        self._queue.request(digest, self._clock())
        if not self._queue.is_urgent(digest):
            return
        finished = self._finished.setdefault(digest, asyncio.Event())
        self._read_next()
        if digest in self._urgent:
            self._urgent[digest].set()
        with suppress(TimeoutError):
            async with asyncio.timeout(VERIFY_TIMEOUT_S):
                await finished.wait()

    async def torrents_of(self, digest: Digest) -> Sequence[SegmentTorrent]:
        """Offer a blob and return its torrents; a blob that is sent inline has none."""
        if digest in self._offers:
            self._offers[digest] = self._offers.pop(digest)
            return self._offers[digest]
        external = self._cache.external_blobs().get(digest)
        if external is None:
            raise Unavailable(f"{digest} is not in {self._path} any more")
        if external.size <= INLINE_LIMIT:
            return []
        torrents = await self._torrents(external)
        if self._cache.external_blobs().get(digest) != external:
            raise Unavailable(f"{digest} has just been removed from {self._path}")
        while self._offers and not self._has_room(external.size):
            del self._offers[next(iter(self._offers))]
        self._offers[digest] = torrents
        return torrents

    def _has_room(self, size: int) -> bool:
        """Whether a blob of ``size`` bytes fits without taking another's place."""
        offered = sum(map(len, self._offers.values()))
        return offered + len(layout_of(size).segments) <= self._max_torrents

    async def verify(self, digest: Digest) -> bool:
        """Verify a blob again. If it is corrupt or missing, withdraw it and return False."""
        external = self._cache.external_blobs().get(digest)
        try:
            if external is not None and (await self._hash(external)).digest == digest:
                return True
        except Unavailable as error:
            log.warning("%s: %s", digest, error)
        self._file_changed(digest)
        return False

    async def _scan(self) -> None:
        full_scan = self._clock() >= self._full_scan_at
        try:
            found = await run_in_thread(list_store, self._path, self._listing, full_scan=full_scan)
        except StoreUnreadable as error:
            self._store_failed(error)
            return
        if self._error:
            log.info("containerd's content store %s can be read", found.directory)
            self._error = ""
        if full_scan:
            self._full_scan_at = self._clock() + FULL_SCAN_S
        if found is self._listing:
            self._read_next()
            return
        self._listing = found
        withdrawn, offered = self._queue.listed(found.files)
        self._withdraw(withdrawn)
        for digest in offered:
            self._offer(self._file(digest))
        self._read_next()
        if gone := self._verified_before - found.files.keys():
            await self._forget(gone)
        self._verified_before = frozenset()

    def _store_failed(self, error: StoreUnreadable) -> None:
        if str(error) != self._error:
            self._error = str(error)
            expected = self._expected or self._listing is not None or not error.missing
            log.log(
                logging.WARNING if expected else logging.INFO, "containerd's content: %s", error
            )
        self._listing = None
        for digest in self._queue.clear():
            self._remove(digest)
        self._read_next()

    def _file_changed(self, digest: Digest) -> None:
        """Withdraw a changed file and schedule a full scan."""
        self._full_scan_at = 0.0
        if self._queue.remove(digest):
            self._withdraw({digest})
        self._read_next()

    def _read_next(self) -> None:
        """Start the next verifications, and wake the clients of finished ones."""
        for digest in self._queue.next(self._clock()):
            self._tasks.spawn(self._check(self._file(digest)), name=f"verify-{digest[7:19]}")
        for digest in [d for d in self._finished if not self._queue.is_urgent(d)]:
            self._finished.pop(digest).set()

    def _offer(self, external: ExternalBlob) -> None:
        self._cache.add_external(external)
        if external.size > INLINE_LIMIT:
            self._to_offer.put_nowait(external.digest)

    def _withdraw(self, gone: Set[Digest]) -> None:
        for digest in gone:
            self._remove(digest)
        if gone:
            log.info("%d blobs were removed or replaced in %s", len(gone), self._path)
            self._tasks.spawn(self._forget(gone), name="containerd-store-forget")

    def _remove(self, digest: Digest) -> None:
        self._cache.remove_external(digest)
        self._offers.pop(digest, None)

    async def _offer_external(self) -> None:
        """Offer what containerd has, one after the other, as long as there is room."""
        while True:
            digest = await self._to_offer.get()
            external = self._cache.external_blobs().get(digest)
            if external is None or not self._has_room(external.size):
                continue
            try:
                await self.torrents_of(digest)
            except EagleError as error:
                log.info("cannot offer %s: %s", digest, error)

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
        urgent = self._urgent[external.digest] = asyncio.Event()
        if self._queue.is_urgent(external.digest):
            urgent.set()
        try:
            found = await self._hash(external, urgent)
        except EagleError as error:
            changed = isinstance(error, ExternalFileChanged) and not isinstance(
                error, ExternalFileForbidden
            )
            if changed:
                self._full_scan_at = 0.0
            elif external.digest not in self._unreadable:
                self._unreadable.add(external.digest)
                log.warning("cannot verify a blob in containerd's store: %s", error)
            self._queue.failed(external.digest, self._clock(), changed=changed)
            self._read_next()
            return
        finally:
            del self._urgent[external.digest]
        self._unreadable.discard(external.digest)
        is_valid = found.digest == external.digest
        if is_valid:
            await self._remember(external, found)
        else:
            self._metrics.digest_mismatches.labels("containerd").inc()
            log.error(
                "%s does not match its digest (it has %s) and is not used; to replace it: ctr "
                "content rm %s, then pull again",
                *(external.path, found.digest, external.digest),
            )
        if self._queue.verified(external.digest, is_valid=is_valid):
            self._offer(external)
        self._read_next()

    async def _remember(self, external: ExternalBlob, found: BlobHashes) -> None:
        try:
            await self._index.verified(external.digest, external.identity, found.layers)
        except EagleError as error:
            log.info("%s will be read again after a restart: %s", external.digest, error)

    async def _hash(
        self, external: ExternalBlob, urgent: asyncio.Event | None = None
    ) -> BlobHashes:
        """Hash a file, at a limited rate until ``urgent`` is set."""
        if external.size > MAX_SIZE:
            raise Unavailable(
                f"{external.path} is too large for a blob: {format_size(external.size)}"
            )
        with await run_in_thread(external.open) as file:
            hashing = BlobHasher(file, external.size)
            steps = iter(hashing)
            try:
                while count := await run_in_thread(_next_step, steps):
                    if urgent is not None and self._config.containerd_verify_rate:
                        with suppress(TimeoutError):
                            async with asyncio.timeout(count / self._config.containerd_verify_rate):
                                await urgent.wait()
            except EOFError as error:
                raise ExternalFileChanged(f"{external.path}: {error}") from error
            except OSError as error:
                raise Unavailable(f"cannot read {external.path}: {error.strerror}") from error
            external.check(file)
            return hashing.result()

    async def _torrents(self, external: ExternalBlob) -> Sequence[SegmentTorrent]:
        layers = split_layers(await self._index.layers(external.digest) or b"", external.size)
        if not layers:
            found = await self._hash(external)
            layers = split_layers(found.layers, external.size)
        return await asyncio.to_thread(_assemble, external, layers, self._root_certificate)


def _next_step(steps: Iterator[int]) -> int:
    """Bytes hashed; 0 at the end."""
    total = 0
    for count in steps:
        total += count
        if total >= _STEP:
            break
    return total


def _assemble(
    external: ExternalBlob, layers: Sequence[bytes], root_certificate: bytes
) -> Sequence[SegmentTorrent]:
    return [
        torrent_from_piece_layer(layer, external.digest, segment, root_certificate=root_certificate)
        for layer, segment in zip(layers, layout_of(external.size).segments, strict=True)
    ]
