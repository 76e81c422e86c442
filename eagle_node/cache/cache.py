"""The cache of one node: opens, commits, evicts and scrubs blobs, within a hard limit.

A new blob always gets a file. If the disk has no room or does not work, that file is in memory.
`cache.inventory` has the order of eviction.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Set,
)
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeVar
from weakref import WeakSet

from eagle_node.cache import files
from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.disk import STALL_S, Disk
from eagle_node.cache.external import ExternalBlob, ExternalStore
from eagle_node.cache.files import BUFFER_SIZE, BlobFiles, CacheIndex, Header, StoredBlob
from eagle_node.cache.handle import BlobHandle, Location, OpenFiles
from eagle_node.cache.hashes import PieceHashes
from eagle_node.cache.inventory import Inventory
from eagle_node.cache.window import MIN_WINDOW
from eagle_node.common import ticks
from eagle_node.common.budget import Claim, Pace, current_budget
from eagle_node.common.errors import (
    DigestMismatch,
    DiskFailure,
    EagleError,
    NoSpace,
    Overloaded,
    StartError,
    Unavailable,
)
from eagle_node.common.layout import MAX_SIZE, layout_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.sqlite import OptionalStore, WriteBehind
from eagle_node.common.tasks import SingleFlight, TaskSet, monotonic, retrieve_error, wait_for_event
from eagle_node.common.text import format_size
from eagle_node.common.threads import call_in_loop, start_thread
from eagle_node.common.values import IMPORTED, UNKNOWN, BoundedDict, Digest, Origin, short_digest
from eagle_node.config.config import Config

log = logging.getLogger(__name__)
T = TypeVar("T")
_WATCH_S = 3.0
"""Interval at which the disk is checked and the order of use is saved. It is well below the 10 s
at which the kubelet looks for a full disk."""
_USAGE_S = 0.25
"""Seconds for which the free space is cached. The claims of a fast download share one query."""
_MAX_WINDOW = 512 << 20
"""Bytes of the window of a blob that is larger than the cache."""
_MEMORY_WINDOW = 16 << 20
"""Bytes of a window in memory. Further ones get less, down to `MIN_WINDOW`."""
_MIN_SCRUB_BYTES = 1 << 30
"""Before each pass the scrub pauses for the time that so many bytes take at its rate. Else it
would read a small cache over and over."""
_CLOSE_S = 2.0
"""A stopping node waits so long for its file work. A disk that hangs must not hold up the exit."""
_UPLOAD_END_S = 1.0
"""A download that needs space waits so long for uploads to end. Most layers take less, and to end
an upload costs its receiver a change of source."""
_MAX_BACKGROUND = 8
"""Blobs that are deleted at a time. A thread for each of thousands would leave none for pulls."""
_MAX_LOGGED = 100
"""Blobs of one eviction that are logged singly. A larger one gets a summary instead."""


async def _in_thread_soon(work: Callable[[], None]) -> None:
    """Run ``work`` as soon as a thread can start. Files must be deleted in any case."""
    while True:
        with suppress(Overloaded):
            return await start_thread(work)
        await asyncio.sleep(_USAGE_S)


class _FileWork:
    """Runs the operations on each blob's files one after the other."""

    def __init__(self, disk: Disk, tasks: TaskSet) -> None:
        self._disk = disk
        self._tasks = tasks
        self._last: dict[Digest, asyncio.Future[Any]] = {}
        self._background: set[asyncio.Task[None]] = set()
        self._queued: dict[Digest, Callable[[], None]] = {}
        """Background work that has not started. It is the last work of its blob."""

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._last or digest in self._queued

    @property
    def has_background_work(self) -> bool:
        return bool(self._background)

    async def wait_for_all(self) -> None:
        while self._last:
            await asyncio.wait(self._last.values())

    async def wait_until_idle(self, digest: Digest) -> None:
        """It does not wait for other blobs. Raises `DiskFailure` at a stall."""
        while digest in self:
            self._start_queued(digest)
            last = self._last[digest]
            await self._disk.wait(last)
            self._forget(digest, last)

    def start(self, digest: Digest, work: Awaitable[T]) -> asyncio.Future[T]:
        """Start ``work`` on a blob that is idle."""
        done = asyncio.get_running_loop().create_future()
        self._append(digest, done)
        running = asyncio.ensure_future(work)
        running.add_done_callback(retrieve_error)
        running.add_done_callback(lambda _: done.set_result(None))
        return running

    def in_background(self, digest: Digest, work: Callable[[], None]) -> None:
        """Run ``work`` in a thread, after the earlier work."""
        self._start_queued(digest)
        if len(self._background) < _MAX_BACKGROUND:
            self._spawn(digest, work)
        else:
            self._queued[digest] = work

    def _start_queued(self, digest: Digest) -> None:
        if digest in self._queued:
            self._spawn(digest, self._queued.pop(digest))

    def _spawn(self, digest: Digest, work: Callable[[], None]) -> None:
        before = self._last.get(digest)

        async def run() -> None:
            if before is not None:
                await asyncio.wait([before])
            with suppress(DiskFailure):
                await _in_thread_soon(work)

        task = self._tasks.spawn(run(), name=f"files-{short_digest(digest)}")
        self._background.add(task)
        task.add_done_callback(self._start_next)
        self._append(digest, task)

    def _start_next(self, ended: asyncio.Task[None]) -> None:
        self._background.remove(ended)
        if self._queued and len(self._background) < _MAX_BACKGROUND and not ended.cancelled():
            self._spawn(*self._queued.popitem())

    def _append(self, digest: Digest, work: asyncio.Future[Any]) -> None:
        self._last[digest] = work
        work.add_done_callback(partial(self._forget, digest))

    def _forget(self, digest: Digest, work: asyncio.Future[Any]) -> None:
        if self._last.get(digest) is work:
            del self._last[digest]


class BlobCache:
    """The blobs under ``root``, and those of an external store; an async context manager.

    Invariant: `used` never exceeds the limit, and ``--cache-reserve`` stays free on the disk. After
    the limit is lowered, blobs in use are evicted when they are released.

    The caller closes each `BlobHandle` that it gets, and calls `release` after `create`. Entering
    raises `StartError` if the directory cannot be used.
    """

    def __init__(
        self,
        config: Config,
        root: Path,
        metrics: Metrics,
        *,
        stall_s: float = STALL_S,
        peer_wait_s: float | None = None,
    ) -> None:
        self._root = root
        self._disk = Disk(root, stall_s=stall_s)
        self._peer_wait_s = config.source_timeout if peer_wait_s is None else peer_wait_s
        self._metrics = metrics
        self._tasks = TaskSet()
        self._index = CacheIndex(root / "index.sqlite")
        self._try_index = OptionalStore("the cache index").attempt
        self._unsaved_origins = WriteBehind[Digest, Origin](
            lambda rows: self._try_index(self._index.add_origins(rows))
        )

        self._open = OpenFiles()
        self._created: dict[BlobFile, BlobHandle] = {}
        """The handle of each file between `create` and `release`."""
        self._windows: dict[BlobFile, Claim] = {}
        self._has_closed_file = asyncio.Event()
        self._inventory = Inventory(
            self._open, limit=config.cache_size, reserve=config.cache_reserve
        )
        self._blobs = self._inventory.verified
        self._file_work = _FileWork(self._disk, self._tasks)
        self._withdrawn = WeakSet[BlobFile]()
        """Open files that get no new client until their digest is right."""
        self._damaged: dict[Digest, list[ByteRange]] = {}
        """The damaged ranges of verified blobs."""
        self._vouched: set[Digest] = set()
        """The verified blobs whose digest this node has not computed."""
        self._external: dict[Digest, ExternalBlob] = {}
        self._imported: Set[Digest] = frozenset()
        self._store: ExternalStore | None = None
        self._closed_at: dict[Digest, float] = {}
        """The blobs that may still be in the page cache."""
        self._page_cache_ttl_s = config.page_cache_ttl
        self._unsaved_uses: dict[Digest, int] = {}
        self._origins: BoundedDict[tuple[Digest, Origin], None] = BoundedDict(files.MAX_ORIGINS)
        """The origins that have sent each blob completely. Entries outlive eviction."""
        self._header_origins: dict[Digest, Origin] = {}
        """The origin in the header of each verified blob. No number of other blobs displaces it."""
        self._scrub_rate = config.scrub_rate
        self._usage_at = -math.inf
        self._usage_query = SingleFlight[None, None]("free space")
        self._deletions = 0

        self.version = 0
        """Changes with the result of `offered`."""
        self.on_commit: list[Callable[[Digest], None]] = []
        """Called after a blob has become visible."""
        self.on_drop: list[Callable[[Digest], None]] = []
        """Called before the files of a verified blob are deleted."""
        self.on_damage: list[Callable[[Digest, str], None]] = []
        """Called with what is wrong with a blob, and what happens next."""
        metrics.cache_used_bytes.set_function(lambda: self.used)
        metrics.cache_limit_bytes.set_function(lambda: self.limit)
        metrics.cache_blobs.set_function(self.__len__)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            try:
                await asyncio.to_thread(self._root.mkdir, parents=True, exist_ok=True)
                await stack.enter_async_context(self._index)
                stack.push_async_callback(self._unsaved_origins.aclose)
                stored = await asyncio.to_thread(files.recover, self._root)
            except OSError as error:
                why = f"cannot use cache directory {self._root}: {error.strerror}"
                raise StartError(why) from error
            self._inventory.restore(stored, await self._index.pins())
            self._origins.update(dict.fromkeys(await self._index.origins()))
            self._stack = stack.pop_all()
        self._vouched.update(each.digest for each in stored if each.is_vouched)
        known = (each for each in stored if each.is_verified and each.origin)
        self._header_origins = {each.digest: each.origin for each in known}
        with suppress(DiskFailure):
            await self._refresh_usage()
        self._trim()
        if self._inventory.excess() > 0:
            log.warning("pinned blobs take more space than --cache-size: no other blobs are cached")
        self._tasks.spawn(self._watch_disk(), name="cache disk", essential=True)
        if self._scrub_rate:
            self._tasks.spawn(self._scrub_periodically(), name="cache scrub")
        if self._page_cache_ttl_s:
            self._tasks.spawn(self._drop_idle_pages(), name="page cache")
        return self

    async def __aexit__(self, *_: object) -> None:
        async with self._stack:
            used_ns = dict(self._unsaved_uses)
            saving = start_thread(files.save_uses, self._disk, self._root, used_ns)
            working = self._tasks.spawn(self._file_work.wait_for_all(), name="cache files")
            await asyncio.wait([saving, working], timeout=_CLOSE_S)
            await self._tasks.cancel()

    # What is here

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._blobs or digest in self._external

    def __len__(self) -> int:
        return len(self._blobs)

    def blobs(self) -> dict[Digest, int]:
        """The sizes of the verified blobs, most recently used last."""
        return dict(self._blobs)

    def offered(self) -> dict[Digest, int]:
        """The sizes of the blobs that are whole here: external ones, then those of `blobs`."""
        own = self.blobs()
        for digest in self._damaged:
            own.pop(digest, None)
        external = self._external.items()
        return {digest: each.size for digest, each in external if digest not in own} | own

    def is_whole(self, digest: Digest) -> bool:
        """Whether the blob is here, without known damage."""
        return digest not in self._damaged if digest in self._blobs else digest in self._external

    def has_any(self, digest: Digest) -> bool:
        """Whether any bytes of the blob are here or on their way."""
        return digest in self or digest in self._open or digest in self._inventory.suspended

    def has_own_copy(self, digest: Digest) -> bool:
        """Whether the verified blob is in the cache's own files."""
        return digest in self._blobs

    def size(self, digest: Digest) -> int:
        """The size of a verified blob. Raises `KeyError` if it is not cached."""
        return self._blobs[digest] if digest in self._blobs else self._external[digest].size

    def directory(self, digest: Digest) -> Path:
        """The directory of a blob's files."""
        return files.blob_directory(self._root, digest)

    def is_in_use(self, digest: Digest) -> bool:
        """Whether the blob is being read, written or uploaded."""
        return digest in self._open

    def is_kept(self, file: BlobFile) -> bool:
        """Whether ``file`` is the blob in `directory`, and has room for all of it."""
        return self._open.location_of(file) is Location.CACHE and not file.window.is_sliding

    def came_from(self, digest: Digest, origins: Iterable[Origin]) -> bool:
        """Whether one of ``origins`` has sent the whole blob with the right digest.

        A permission of that origin applies to the cached copy only then.
        """
        stated = self._stated_origins(digest)
        return any((digest, each) in self._origins or each in stated for each in origins)

    def origins_of(self, digest: Digest) -> list[Origin]:
        """The origins that have sent the whole blob."""
        recorded = [origin for known, origin in self._origins if known == digest]
        return list(dict.fromkeys([*recorded, *self._stated_origins(digest)]))

    def _stated_origins(self, digest: Digest) -> frozenset[Origin]:
        """Those that a header, an external store or an import names, for as long as it exists."""
        stated = self._external[digest].origins if digest in self._external else frozenset()
        if digest in self._header_origins:
            stated |= {self._header_origins[digest]}
        return stated | {IMPORTED} if digest in self._imported else stated

    async def add_origin(self, digest: Digest, origin: Origin) -> None:
        """Record that ``origin`` has sent the whole blob with the right digest."""
        self._origins[digest, origin] = None
        await self._unsaved_origins.flush()
        await self._try_index(self._index.add_origins([(digest, origin)]))

    # External blobs

    def use_store(self, store: ExternalStore | None) -> None:
        """Serve the blobs that ``store`` adds."""
        self._store = store

    async def wait_for_external(self, digest: Digest) -> None:
        """Wait briefly for the external store to add a blob that is not here."""
        if self._store is not None and not self.has_any(digest):
            await self._store.ready(digest)

    async def confirm_external(self, digest: Digest) -> None:
        """As `wait_for_external`, but a blob whose file has gone since the last scan is removed."""
        await self.wait_for_external(digest)
        if digest in self._external and (handle := await self.open(digest)) is not None:
            handle.close()

    def external_blobs(self) -> Mapping[Digest, ExternalBlob]:
        """A view of the blobs in the external store. They use no space and are not evicted."""
        return self._external

    def add_external(self, external: ExternalBlob) -> None:
        """Serve a verified blob from an external file."""
        self._external[external.digest] = external
        self.version += 1

    def remove_external(self, digest: Digest) -> None:
        """Stop serving a blob from its external file. Open readers continue."""
        self._external.pop(digest, None)
        self.version += 1

    # Opening

    async def open(
        self, digest: Digest, origins: Collection[Origin] | None = None
    ) -> BlobHandle | None:
        """The whole or partial blob that came from one of ``origins``; None is a miss.

        Without ``origins`` it is the verified blob, wherever it came from. A disk that fails causes
        a miss. Raises `Overloaded` if no thread can start.
        """
        is_allowed = origins is None or self.came_from(digest, origins)

        def find() -> BlobFile | None:
            allowed = (
                file
                for file in self._open.of(digest)
                if (is_allowed and file.is_verified) or file.origin in (origins or ())
            )
            return next(filter(self._is_usable, allowed), None)

        try:
            while (file := find()) is None and digest in self._file_work:
                await self._file_work.wait_until_idle(digest)
            if file is None and not self.has_any(digest):
                return None
            if file is None:
                loading = self._load(digest, origins or (), is_allowed=is_allowed)
                return await self._exclusively(digest, loading)
        except DiskFailure:
            return None
        return self._new_handle(file)

    async def open_for_upload(self, digest: Digest, size: int) -> list[BlobHandle]:
        """Handles of all files that may have pieces of a blob. Raises `Overloaded`."""
        verified = await self.open(digest) if digest in self else None
        suspended = self._inventory.suspended.get(digest)
        opened = verified or (suspended and await self.open(digest, [suspended.origin]))
        found = [file for file in self._open.of(digest) if file.size == size]
        handles = [self._new_handle(file, is_upload=True) for file in found]
        if opened:
            opened.close()
        return handles

    async def create(self, digest: Digest, size: int, origin: Origin) -> BlobFile:
        """An empty file for a download. It takes space as bytes arrive.

        The blob stays in the cache afterwards, unless it is too large, is here from another origin,
        or does not fit on the disk. Raises `Unavailable` for an impossible size, and `Overloaded`.
        """
        if size > MAX_SIZE:
            raise Unavailable(f"{digest} cannot have {size} bytes, above the maximum blob size")
        handle = await self._create(digest, size, origin)
        self._created[handle.file] = handle
        return handle.file

    def release(self, file: BlobFile) -> None:
        """End the use that `create` has begun."""
        self._created.pop(file).close()

    async def _create(self, digest: Digest, size: int, origin: Origin) -> BlobHandle:
        with suppress(DiskFailure):
            await self._file_work.wait_until_idle(digest)
            handle = await self._exclusively(digest, self._create_on_disk(digest, size, origin))
            if handle is not None:
                return handle
        log.info("%s passes through memory: %s", digest, self.problem or "the cache has no room")
        self._metrics.fallbacks.labels("uncached").inc()
        return await self._create_in_memory(digest, size, origin)

    async def _create_in_memory(self, digest: Digest, size: int, origin: Origin) -> BlobHandle:
        """A window in memory. The budget ends it if it makes no progress while others wait."""
        windows = current_budget().windows
        spare = (windows.limit // 2 - windows.used) // 2
        window = min(size, _MEMORY_WINDOW, max(MIN_WINDOW, spare - spare % MIN_WINDOW))
        with ExitStack() as on_failure:
            claim = on_failure.enter_context(await windows.take(origin, window))
            memory = files.create_in_memory()
            on_failure.pop_all()
        handle = self._add(digest, size, origin, memory, Location.MEMORY, window, max_bytes=window)
        file = handle.file
        claim.pace = Pace(lambda: file.received, lambda: not file.window.is_waited_for)
        claim.end = lambda: self.discard(file, windows.error())
        self._windows[file] = claim
        return handle

    def hold(self, file: BlobFile) -> BlobHandle | None:
        """Another handle of an open file. None: it is closed already."""
        return None if self._open.location_of(file) is None else self._new_handle(file)

    def keep_open(self, file: BlobFile, seconds: float) -> None:
        """Delay by ``seconds`` the close of a file that would not stay in the cache.

        A cached blob would not stay if running downloads need its space. It then counts as being
        uploaded, so they take that space last. That ends once a peer has read it.
        """
        would_stay = self.is_kept(file) and self._inventory.fits_beside_downloads(file)
        if self._open.location_of(file) not in (None, Location.EXTERNAL) and not would_stay:
            handle = self._new_handle(file, is_upload=self.is_kept(file))
            delay = _wait_for_upload(file, seconds) if handle.is_upload else asyncio.sleep(seconds)
            waiting = self._tasks.spawn(delay, name=f"keep-{short_digest(file.digest)}")
            waiting.add_done_callback(lambda _: handle.close())

    async def wait_for_unread_windows(self, digest: Digest) -> None:
        """Wait until each sliding window of the blob is closed, or fetches for a reader.

        A window stays open for a while after its last reader. It cannot grow, but a new file can.
        """
        for file in [each for each in self._open.of(digest) if each.window.is_sliding]:
            async for _ in file.changed.changes():
                if self._open.location_of(file) is None or file.window.has_reader_in(file.range):
                    break

    def note_use(self, digest: Digest) -> None:
        """Make a verified blob the last one to be evicted."""
        if digest in self._blobs:
            self._inventory.touch(digest)
            self._unsaved_uses[digest] = time.time_ns()

    def discard(self, file: BlobFile, error: EagleError) -> None:
        """End all use of ``file`` with ``error``. A blob that is not verified is deleted."""
        file.fail(error)
        if self._open.location_of(file) is not None:
            self._close(file)

    async def commit(self, file: BlobFile) -> None:
        """Record a verified file: its origin, and the blob if it is kept."""
        digest = file.digest
        is_new = self.is_kept(file) and digest not in self._blobs
        if is_new:
            self._inventory.add_verified(digest, file.size)
            self.note_use(digest)
        if is_new and file.origin:
            self._header_origins[digest] = file.origin
        if is_new and file.is_vouched:
            self._vouched.add(digest)
        if self.is_kept(file):
            self._note_damage(file)
        is_new_origin = bool(file.origin) and (digest, file.origin) not in self._origins
        if is_new_origin:
            self._origins[digest, file.origin] = None
        if is_new:
            _notify(self.on_commit, digest)
        if is_new_origin and is_new:  # until the index has it, the blob's header tells it
            self._unsaved_origins.add(digest, file.origin)
        elif is_new_origin and digest in self:
            await self.add_origin(digest, file.origin)

    def _is_usable(self, file: BlobFile) -> bool:
        """Whether a new client may read ``file``. A damaged one needs a writable disk."""
        if file in self._withdrawn and not file.is_verified:
            return False
        needs_repair = (
            self._open.location_of(file) is Location.CACHE and file.digest in self._damaged
        )
        return file.error is None and not (needs_repair and self._disk.problem)

    async def _load(
        self, digest: Digest, origins: Collection[Origin], *, is_allowed: bool
    ) -> BlobHandle | None:
        suspended = self._inventory.suspended.get(digest)
        if digest in self._blobs:
            stored = StoredBlob(digest, self._blobs[digest], UNKNOWN, True, self._blobs[digest])
            is_open = self._open.cache_file(digest) is not None
            if is_open or not is_allowed or (digest in self._damaged and self._disk.problem):
                return None
        elif digest in self._external and is_allowed:
            return await self._load_external(self._external[digest])
        elif suspended is not None and suspended.origin in origins:
            stored = suspended
        else:
            return None
        load = partial(files.load, is_verified=stored.is_verified)
        try:
            loaded = await self._disk.run(
                load, self._disk, self.directory(digest), digest, stored.size
            )
        except OSError as error:
            self._forget_unreadable(stored, error)
            return None
        if digest not in self._blobs and self._inventory.remove_suspended(digest) is None:
            return None  # it was evicted meanwhile
        if not loaded.is_vouched:
            self._vouched.discard(digest)
        if loaded.was_damaged:
            self._report_damage(digest, 1, "its piece hashes were damaged, and are computed again")
        handle = self._add(
            *(
                digest,
                stored.size,
                stored.origin,
                loaded.files,
                Location.CACHE,
                stored.stored_bytes,
            ),
            hashes=loaded.hashes,
            is_vouched=loaded.is_vouched,
            is_verified=stored.is_verified,
        )
        handle.file.drop_damaged(self._damaged.get(digest, []), is_new=False)
        handle.file.has_used_peers = not stored.is_verified  # the disk does not say
        return handle

    async def _load_external(self, external: ExternalBlob) -> BlobHandle | None:
        assert self._store is not None
        digest, size = external.digest, external.size
        try:
            opened = await external.disk.run(external.open)
            hashes = PieceHashes(
                layout_of(size), await self._store.hashes_of(external), is_complete=True
            )
        except Overloaded:
            raise
        except (DiskFailure, Unavailable) as error:
            log.info("blob %s: no longer served from its external file: %s", digest, error)
            self._forget_external(digest)
            return None
        location = Location.EXTERNAL
        return self._add(
            digest, size, UNKNOWN, opened, location, size, hashes=hashes, is_verified=True
        )

    async def _create_on_disk(self, digest: Digest, size: int, origin: Origin) -> BlobHandle | None:
        first = min(size, MIN_WINDOW)
        if not self._can_take(size) or not await self._make_room_for(digest, first, is_urgent=True):
            return None
        room = self._inventory.room(first)
        fits = size <= room
        with self._inventory.temporary(first):
            is_here = digest in (self._blobs if digest in self._inventory.replicas else self)
            if fits and not is_here and self._open.cache_file(digest) is None:
                made = await self._create_files(digest, Header(size=size, origin=origin))
                return self._add(digest, size, origin, made, Location.CACHE, first)
            made = await self._disk.run(files.create_unnamed, self._disk, self._root)
            max_bytes = size if fits else max(first, min(room // 2, _MAX_WINDOW))
            return self._add(
                digest, size, origin, made, Location.UNNAMED, first, max_bytes=max_bytes
            )

    def _can_take(self, size: int) -> bool:
        """Whether the disk works, and its file system can have such a file, or its window."""
        disk = self._disk
        if disk.problem or size > disk.max_file_size:
            return False
        return disk.can_punch or self._inventory.can_evict(self._inventory.shortfall(size))

    async def _create_files(self, digest: Digest, header: Header) -> BlobFiles:
        self._inventory.remove_suspended(digest)
        if self._inventory.is_short_of_inodes:
            self._evict_bytes(1)
        self._inventory.take(blobs=1)
        try:
            return await self._disk.run(files.create, self._disk, self.directory(digest), header)
        except DiskFailure:
            self._delete(digest, 0)
            raise

    def _add(
        self,
        digest: Digest,
        size: int,
        origin: Origin,
        opened: BlobFiles,
        location: Location,
        allotted: int,
        *,
        max_bytes: int | None = None,
        hashes: PieceHashes | None = None,
        is_verified: bool = False,
        is_vouched: bool = False,
    ) -> BlobHandle:
        """The first handle of a new open file."""
        layout = layout_of(size)
        file = BlobFile(
            *(digest, layout, origin, opened, hashes or PieceHashes(layout)),
            is_verified=is_verified,
            is_vouched=is_vouched,
            allotted=allotted,
            max_bytes=size if max_bytes is None else max_bytes,
            reserve=partial(self._make_room_for, digest),
            on_damage=partial(call_in_loop, asyncio.get_running_loop(), self._on_damage_found),
            peer_wait_s=self._peer_wait_s,
        )
        self._open.add(file, location)
        return self._new_handle(file)

    def _new_handle(self, file: BlobFile, *, is_upload: bool = False) -> BlobHandle:
        handle = BlobHandle(file, self._release, is_upload=is_upload)
        self._open.add_handle(handle)
        return handle

    def _release(self, handle: BlobHandle) -> None:
        if not self._open.remove_handle(handle):
            return
        if not self._open.has_handles(handle.file):
            self._close(handle.file)
        if not self._open.has_users(handle.file.digest) and self._inventory.excess() > 0:
            self._trim()

    def _close(self, file: BlobFile) -> None:
        """Close an open or retired file. A partial blob stays for a later download."""
        digest = file.digest
        location = self._open.location_of(file)
        is_partial = location is Location.CACHE and digest not in self._blobs
        is_resumable = self.is_kept(file) and file.pieces.is_trusted and file.error is None
        is_resumable &= file not in self._withdrawn
        self._open.remove(file)
        if file.window.is_sliding:
            file.changed.notify()
        self._has_closed_file.set()
        if (claim := self._windows.pop(file, None)) is not None:
            claim.release()
        if self._page_cache_ttl_s:
            self._closed_at[digest] = monotonic()
        close = partial(file.close, keeps_pieces=False)
        if is_partial and is_resumable and file.pieces.here():
            stored_bytes = file.pieces.stored_bytes
            self._inventory.free(file.window.allotted - stored_bytes)
            stored = StoredBlob(digest, file.size, file.origin, False, stored_bytes)
            self._inventory.suspend(stored)
            self._file_work.in_background(digest, partial(file.close, keeps_pieces=True))
        elif is_partial:
            self._file_work.in_background(digest, close)
            self._delete(digest, file.window.allotted)
        elif location is None:
            self._free(digest, file.size, close)
        else:
            start_thread(close)

    async def _exclusively(
        self, digest: Digest, opening: Awaitable[BlobHandle | None]
    ) -> BlobHandle | None:
        """Await ``opening``. Other work on the blob's files waits for it.

        A cancellation does not stop it, since its thread would go on. The handle is then closed.
        """
        running = self._file_work.start(digest, opening)
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError:
            running.add_done_callback(_close_unwanted)
            raise

    # Damage

    async def verify(self, digest: Digest, rate: int = 0) -> bool:
        """Check each piece of a blob, at ``rate`` bytes/s if that is not 0. False: it is damaged.

        Damaged pieces are fetched again when somebody wants them. This does not count as a use,
        and it ends with False if the blob is evicted meanwhile. A vouched blob is removed if it
        does not have its digest. Raises `KeyError` if the blob is not cached, `DiskFailure` if the
        disk stalls, and `Overloaded`.
        """
        with ExitStack() as handles:
            opened = await self.open_for_upload(digest, self.size(digest))
            for file in [handles.enter_context(each).file for each in opened]:
                is_stored = self.is_kept(file) or self._open.location_of(file) is Location.EXTERNAL
                if file.is_verified and is_stored:
                    return await self._scrub(file, rate)
        self._disk.check()
        return False

    async def prove(self, digest: Digest) -> None:
        """Compute the digest of a vouched blob, and remove the blob if it is wrong.

        Raises `Overloaded`.
        """
        if digest in self._vouched:
            with suppress(DiskFailure):
                await self.verify(digest)

    async def revoke_verdicts(self) -> None:
        """Have each vouched blob hashed before its next use; at once if it is open.

        Running downloads compute their digests themselves. Raises `DiskFailure`.
        """
        for location in Location:
            for file in self._open.at(location):
                file.refuse_verdict()
        await self._disk.run(files.revoke_verdicts, self._disk, self._root, list(self._vouched))
        for digest in [each for each in self._vouched if each in self._open]:
            await self.prove(digest)

    async def _scrub(self, file: BlobFile, rate: int) -> bool:
        """Whether each piece is right. Raises `DiskFailure` at a stall."""
        step = BUFFER_SIZE if rate else 64 * BUFFER_SIZE
        try:
            for start in range(0, file.size, step):
                if self._open.location_of(file) is None:
                    return False
                run = ByteRange(start, min(start + step, file.size))
                await file.run(file.scrub, run)
                # Tiny blobs get the full pause too, or hundreds would be opened each second.
                await asyncio.sleep(step / rate if rate else 0)
        except EagleError:
            if file.error is None:
                raise
        if isinstance(file.error, DigestMismatch) and self.is_kept(file):
            self._remove(file.digest)
            why = "another node has vouched for wrong bytes; it is fetched again when needed"
            self._report_damage(file.digest, 1, why)
        elif not file.is_vouched:
            self._vouched.discard(file.digest)
        return file.error is None and not file.missing(file.range)

    async def _scrub_periodically(self) -> None:
        while True:
            await asyncio.sleep(_MIN_SCRUB_BYTES / self._scrub_rate)
            for digest in list(self._blobs):
                with suppress(DiskFailure, Unavailable):
                    if digest in self._blobs:
                        await self.verify(digest, self._scrub_rate)

    def _on_damage_found(self, file: BlobFile, pieces: int) -> None:
        location = self._open.location_of(file)
        what = f"{pieces} {'piece is' if pieces == 1 else 'pieces are'} damaged"
        if location is Location.EXTERNAL:
            self._forget_external(file.digest)
            self.discard(file, DiskFailure(f"{file.digest}: {what} in its external file"))
            self._report_damage(
                file.digest, pieces, f"{what} in its external file, which is not used"
            )
            return
        is_stored = location is None or self.is_kept(file)
        if file.is_verified and is_stored and file.digest in self._blobs:
            self._note_damage(file)
        self._report_damage(file.digest, pieces, f"{what} on disk, and fetched again when needed")

    def _note_damage(self, file: BlobFile) -> None:
        self._damaged[file.digest] = file.missing(file.range)
        if not self._damaged[file.digest]:
            del self._damaged[file.digest]
        self.version += 1

    def _forget_unreadable(self, stored: StoredBlob, error: OSError) -> None:
        digest = stored.digest
        if digest in self._blobs:
            self._remove(digest)
        elif self._inventory.remove_suspended(digest) is not None:
            self._delete(digest, stored.stored_bytes)
        else:
            return
        pieces = max(1, -(-stored.stored_bytes // layout_of(stored.size).piece_size))
        self._report_damage(
            digest, pieces, f"it is lost ({error.strerror}), and fetched again when needed"
        )

    def _forget_external(self, digest: Digest) -> None:
        self.remove_external(digest)
        if self._store is not None:
            self._store.file_changed(digest)

    def _report_damage(self, digest: Digest, pieces: int, text: str) -> None:
        log.warning("blob %s: %s", digest, text, extra={"has_event": True})
        self._metrics.cache_damaged_pieces.inc(pieces)
        for listener in self.on_damage:
            listener(digest, text)

    # Pins and eviction

    @property
    def pinned_bytes(self) -> int:
        """Bytes of the blobs that are never evicted."""
        return self._inventory.pinned_bytes

    def is_pinned(self, digest: Digest) -> bool:
        """Whether a verified blob is never evicted."""
        return self._inventory.is_pinned(digest) and digest in self._blobs

    def has_pin(self, digest: Digest) -> bool:
        """Whether `pin` has pinned a blob. `is_pinned` also counts replicas."""
        return digest in self._inventory.pins

    async def pin(self, digest: Digest, *, pinned: bool) -> bool:
        """Pin or unpin a verified blob, across restarts. Returns False if it is not cached.

        Pinned blobs count against the limit, so they can leave no space for new ones. Raises
        `Unavailable` if the index cannot be written.
        """
        if digest not in self._blobs and (pinned or digest not in self._inventory.pins):
            return False
        self._inventory.set_pin(digest, is_pinned=pinned)
        await self._index.pin(digest, pinned=pinned)
        self._trim()
        return True

    def protect(self, digests: Iterable[Digest]) -> None:
        """Replace the set of protected blobs, cached or not. No other blob displaces them.

        Unlike pinned blobs they are evicted for ``--cache-reserve``, and for a limit that is
        lowered. A restart forgets the set.
        """
        self._inventory.set_protected(digests)
        self._trim()

    @contextmanager
    def preheating(self, digests: Iterable[Digest]) -> Iterator[None]:
        """No other blob displaces these during the block. Only one block runs at a time."""
        self._inventory.preheating = frozenset(digests)
        try:
            yield
        finally:
            self._inventory.preheating = frozenset()

    def set_imported(self, digests: Set[Digest], *, replicas: Iterable[Digest]) -> None:
        """Replace the blobs that have the origin `IMPORTED`, wherever their bytes came from.

        ``replicas`` count as pinned. Call it before entering too, because a restart forgets both.
        """
        self._imported = digests
        self._inventory.set_replicas(replicas)

    async def drop(self, digest: Digest, *, is_duplicate: bool = False) -> bool:
        """Remove a verified blob. Returns False if it is in use or not cached.

        ``is_duplicate`` means that an external copy remains, so it is not counted as an eviction.
        """
        if digest not in self._blobs or self._open.has_users(digest):
            return False
        self._evict(digest, is_duplicate=is_duplicate)
        with suppress(DiskFailure):
            await self._file_work.wait_until_idle(digest)
        return True

    def drop_partial_blobs(self) -> None:
        """Delete the partial blobs that may have pieces from other nodes.

        An open file still serves its present clients, and is deleted when they have closed it.
        """
        for location in Location:
            self._withdrawn.update(each for each in self._open.at(location) if each.has_used_peers)
        for stored in list(self._inventory.suspended.values()):
            self._inventory.remove_suspended(stored.digest)
            self._delete(stored.digest, stored.stored_bytes)

    def _evict(self, digest: Digest, *, is_duplicate: bool = False, is_logged: bool = True) -> None:
        done = "dropped the copy of" if is_duplicate else "evicted"
        if is_logged:
            log.info("%s %s (%s)", done, digest, format_size(self._blobs[digest]))
        if digest in self._inventory.pins:
            self._inventory.set_pin(digest, is_pinned=False)
            unpinning = self._try_index(self._index.pin(digest, pinned=False))
            self._tasks.spawn(unpinning, name=f"unpin-{short_digest(digest)}")
        if not is_duplicate:
            self._metrics.cache_evictions.inc()
        self._remove(digest)

    def _remove(self, digest: Digest) -> None:
        """Forget and delete a verified blob. If uploads read it, its space is free after them."""
        size = self._inventory.remove_verified(digest)
        self._damaged.pop(digest, None)
        self._vouched.discard(digest)
        if origin := self._header_origins.pop(digest, None):
            self._origins[digest, origin] = None
        self.version += 1
        _notify(self.on_drop, digest)
        file = self._open.cache_file(digest)
        if file is not None:
            self._open.retire(file)
        self._delete(digest, size if file is None else 0)

    def _end_uploads(self, needed: int) -> int:
        """Close retired files for ``needed`` bytes. Returns how many are still needed."""
        for file in self._open.retired:
            if needed > 0:
                needed -= file.size
                file.fail(Unavailable(f"{file.digest} was evicted"))
                self._close(file)
        return needed

    def _delete(self, digest: Digest, size: int) -> None:
        self._inventory.free(0, blobs=1)
        self._free(digest, size, lambda: files.remove(self._disk, self.directory(digest)))

    def _free(self, digest: Digest, size: int, work: Callable[[], None]) -> None:
        """Start ``work``, which gives ``size`` bytes back to the disk."""
        self._inventory.free(size)
        self._deletions += 1
        self._file_work.in_background(digest, work)

    # Space

    @property
    def used(self) -> int:
        """Bytes of verified blobs, of running downloads, and of retired and temporary files."""
        return self._inventory.used

    @property
    def limit(self) -> int:
        """Bytes; 0 means unlimited. `resize` changes it."""
        return self._inventory.limit

    @property
    def disk_waited_s(self) -> float:
        """How long the oldest running operation on its disk has taken so far."""
        return self._disk.waited_s

    @property
    def problem(self) -> str:
        """Why the disk takes no new blobs; empty if it does."""
        if problem := self._disk.problem:
            return problem
        why_full = self._inventory.why_full()
        return f"the disk of {self._root} {why_full}" if why_full else ""

    def check_room(self, sizes: Mapping[Digest, int], reserved: Mapping[Digest, int] = {}) -> None:
        """Raise `NoSpace` unless the cache can keep all of these blobs and the ``reserved``."""
        needed = sum(size for digest, size in sizes.items() if self._needs_room(digest))
        taken = sum(reserved[each] for each in reserved.keys() - sizes if self._needs_room(each))
        room = max(0, self._inventory.room(0) - taken)
        if needed > room:
            has = f"the cache has room for {format_size(room)} (--cache-size)"
            raise NoSpace(self.problem or f"it needs {format_size(needed)}, but {has}")

    def _needs_room(self, digest: Digest) -> bool:
        """An external blob needs none, but for a replica: other programs delete their files."""
        is_elsewhere = digest in self._external and digest not in self._inventory.replicas
        return not (is_elsewhere or self._inventory.is_staying(digest))

    def resize(self, size: int) -> None:
        """Set the limit; 0 means unlimited. Raises `NoSpace` if the pinned blobs need more.

        Blobs above the limit are evicted now, or when they are released.
        """
        pinned = self.pinned_bytes
        if 0 < size < pinned:
            raise NoSpace(
                f"pinned blobs hold {format_size(pinned)}, more than {format_size(size)}: unpin or "
                "evict some of them first"
            )
        self._inventory.limit = size
        self._trim()

    def set_reserve(self, size: int) -> None:
        """Keep ``size`` bytes free on the disk from now on."""
        self._inventory.reserve = size
        self._trim()

    def set_manifest_bytes(self, size: int) -> None:
        """Count the manifest store's size against the limit."""
        self._inventory.manifest_bytes = size
        self._trim()

    @asynccontextmanager
    async def temporary_file(self, size: int) -> AsyncIterator[BlobFiles]:
        """A file for content whose digest is unknown. Raises `NoSpace` or `DiskFailure`."""
        if self._disk.problem or not await self._make_room(size):
            raise NoSpace(self.problem or f"the cache has no room for {format_size(size)}")
        with self._inventory.temporary(size):
            yield await self._disk.run(files.create_unnamed, self._disk, self._root)

    async def _make_room_for(self, digest: Digest, needed: int, is_urgent: bool) -> bool:
        """`_make_room`, but a required blob ends uploads before any download becomes a window.

        An upload lasts as long as the receiver's client takes, which has no limit.
        """
        if self._inventory.is_required(digest) and digest not in self._blobs:
            if await self._evict_after_uploads(needed):
                return True
            if await self._evict_for(needed, with_uploads=True):
                return True
        return await self._make_room(needed, is_urgent)

    async def _make_room(self, needed: int, is_urgent: bool = False) -> bool:
        """Take ``needed`` bytes from unused blobs, else from windows that nobody reads.

        ``is_urgent`` means that a download needs them for its smallest window. Then running
        downloads give up space too, and finally blobs that are being uploaded.

        Windows that slide already come before the wait for uploads. A download asks in many small
        steps, and would wait at each.
        """
        if await self._evict_for(needed):
            return True
        sliding = [each for each in self._inventory.downloads() if each.window.is_sliding]
        return (
            await self._shrink_for(needed, sliding, is_urgent=is_urgent)
            or await self._evict_after_uploads(needed)
            or await self._shrink_for(needed, self._inventory.downloads(), is_urgent=is_urgent)
            or (is_urgent and await self._evict_for(needed, with_uploads=True))
        )

    async def _shrink_for(self, needed: int, downloads: list[BlobFile], *, is_urgent: bool) -> bool:
        """`_evict_for`, with space of ``downloads``; only of idle ones unless it ``is_urgent``."""
        for file in sorted(downloads, key=lambda each: -each.window.allotted):
            if is_urgent or file.window.is_idle:
                before = file.window.allotted
                await file.shrink(self._inventory.shortfall(needed))
                self._inventory.free(max(0, before - file.window.allotted))
                if await self._evict_for(needed):
                    return True
        return False

    async def _evict_after_uploads(self, needed: int) -> bool:
        """`_evict_for`, which waits a moment if only uploads prevent it."""
        inventory = self._inventory
        deadline = monotonic() + _UPLOAD_END_S
        while not await self._evict_for(needed):
            if not inventory.can_evict(inventory.shortfall(needed), with_uploads=True):
                return False
            self._has_closed_file.clear()
            if not await wait_for_event(self._has_closed_file, deadline - monotonic()):
                return False
        return True

    async def _evict_for(self, needed: int, *, with_uploads: bool = False) -> bool:
        """Evict until ``needed`` more bytes fit. If they cannot, nothing is evicted."""
        if monotonic() - self._usage_at > _USAGE_S:
            await self._usage_query.run(None, self._refresh_usage)
        shortfall = self._inventory.shortfall(needed)
        if shortfall > 0:
            if not self._inventory.can_evict(shortfall, with_uploads=with_uploads):
                return False
            self._evict_bytes(shortfall, with_uploads=with_uploads)
        self._inventory.take(needed)
        return True

    def _trim(self) -> None:
        """Evict blobs until the disk's reserve is free, and unused ones down to the limit."""
        inventory = self._inventory
        has_enough_unused = inventory.can_evict(inventory.disk_shortfall())
        self._evict_bytes(inventory.disk_shortfall(), with_uploads=not has_enough_unused)
        self._evict_bytes(inventory.disk_shortfall(), with_uploads=True, with_protected=True)
        self._evict_bytes(inventory.excess())
        if inventory.excess() > 0:
            self._evict_bytes(inventory.staying_bytes - inventory.limit, with_protected=True)

    def _evict_bytes(
        self, needed: int, *, with_uploads: bool = False, with_protected: bool = False
    ) -> None:
        """Free ``needed`` bytes, as far as there are blobs to evict."""
        while self._inventory.suspended and needed > 0:
            stored = next(iter(self._inventory.suspended.values()))
            self._inventory.remove_suspended(stored.digest)
            needed -= stored.stored_bytes
            self._delete(stored.digest, stored.stored_bytes)
        if with_uploads:
            needed = self._end_uploads(needed)
        chosen = self._inventory.evictable(
            needed, with_uploads=with_uploads, with_protected=with_protected
        )
        are_few = len(chosen) <= _MAX_LOGGED
        if not are_few:
            size = sum(self._blobs[digest] for digest in chosen)
            log.info("evicted %d blobs (%s)", len(chosen), format_size(size))
        for digest in chosen:
            self._evict(digest, is_logged=are_few)
        if with_uploads:
            self._end_uploads(needed)

    async def _refresh_usage(self) -> None:
        """Query the free space, unless blobs are being deleted: their space would count twice."""
        if self._file_work.has_background_work:
            return
        deletions = self._deletions
        usage = await self._disk.usage()
        if self._deletions != deletions:
            return
        self._usage_at = monotonic()
        self._inventory.set_usage(usage)

    async def _watch_disk(self) -> None:
        while True:
            await ticks.sleep(_WATCH_S)
            with suppress(DiskFailure, Overloaded):
                await self._refresh_usage()
                self._trim()
                await self._disk.probe()
                if used_ns := self._unsaved_uses:
                    self._unsaved_uses = {}
                    await self._disk.run(files.save_uses, self._disk, self._root, used_ns)

    async def _drop_idle_pages(self) -> None:
        while True:
            await ticks.sleep(_WATCH_S)
            before = monotonic() - self._page_cache_ttl_s
            for digest in [digest for digest, at in self._closed_at.items() if at < before]:
                del self._closed_at[digest]
                if digest not in self._open:
                    await _in_thread_soon(partial(files.drop_pages, self.directory(digest)))


async def _wait_for_upload(file: BlobFile, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            async for _ in file.changed.changes():
                if file.window.has_uploaded_end:
                    return


def _close_unwanted(opening: asyncio.Future[BlobHandle | None]) -> None:
    if not opening.cancelled() and not opening.exception() and (handle := opening.result()):
        handle.close()


def _notify(listeners: Iterable[Callable[[Digest], None]], digest: Digest) -> None:
    for listener in listeners:
        listener(digest)
