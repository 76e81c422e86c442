"""The cache of one node: opens, creates, commits and scrubs blobs.

A new blob always gets a file. If the disk has no room or does not work, that file is in memory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Self
from weakref import WeakSet

from eagle_node.cache import files
from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.damage import DamageReporter
from eagle_node.cache.disk import STALL_S, Disk
from eagle_node.cache.external import ExternalBlob, ExternalStore
from eagle_node.cache.file_work import FileWork, in_thread_soon
from eagle_node.cache.files import BUFFER_SIZE, BlobFiles, CacheIndex, Header, StoredBlob
from eagle_node.cache.handle import BlobHandle, Location, OpenFiles, PendingOpens
from eagle_node.cache.hashes import PieceHashes
from eagle_node.cache.inventory import Inventory
from eagle_node.cache.origins import BlobOrigins
from eagle_node.cache.space import WATCH_S, Space
from eagle_node.cache.window import MIN_WINDOW
from eagle_node.common import ticks
from eagle_node.common.budget import Claim, Pace, current_budget
from eagle_node.common.errors import (
    DigestMismatch,
    DiskFailure,
    EagleError,
    Overloaded,
    StartError,
    Unavailable,
)
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet, monotonic, shield
from eagle_node.common.threads import call_in_loop
from eagle_node.common.values import UNKNOWN, Digest, Origin, short_digest
from eagle_node.config.config import Config

log = logging.getLogger(__name__)
_MAX_WINDOW = 512 << 20
"""Bytes of the window of a blob that is larger than the cache."""
_MEMORY_WINDOW = 16 << 20
"""Bytes of a window in memory. Further ones get less, down to `MIN_WINDOW`."""
_MIN_SCRUB_BYTES = 1 << 30
"""Before each pass the scrub pauses for the time that so many bytes take at its rate. Else it
would read a small cache over and over."""


class BlobCache:
    """The blobs under ``root``, and those of an external store; an async context manager.

    `space` has the limits, pins and eviction; `origins` knows where each blob came from.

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
        self._index = CacheIndex(root / files.INDEX)
        self._open = OpenFiles()
        self._pending = PendingOpens()
        self._file_work = FileWork(self._disk, self._tasks)
        self._inventory = Inventory(
            self._open, limit=config.cache_size, reserve=config.cache_reserve
        )
        self._blobs = self._inventory.verified
        self._external = self._inventory.external
        self.origins = BlobOrigins(self._inventory, self._index)
        self._damage = DamageReporter(metrics)
        self.space = Space(
            root,
            self._disk,
            inventory=self._inventory,
            open_files=self._open,
            file_work=self._file_work,
            origins=self.origins,
            index=self._index,
            damage=self._damage,
            metrics=metrics,
        )

        self._created: dict[BlobFile, BlobHandle] = {}
        """The handle of each file between `create` and `release`."""
        self._windows: dict[BlobFile, Claim] = {}
        self._withdrawn = WeakSet[BlobFile]()
        """Open files that get no new client until their digest is right."""
        self._store: ExternalStore | None = None
        self._closed_at: dict[Digest, float] = {}
        """The blobs that may still be in the page cache."""
        self._page_cache_ttl_s = config.page_cache_ttl
        self._scrub_rate = config.scrub_rate

        self.on_commit: list[Callable[[Digest], None]] = []
        """Called after a blob has become visible."""
        self.on_damage = self._damage.listeners
        """Called with what is wrong with a blob, and what happens next."""
        metrics.cache_used_bytes.set_function(lambda: self.used)
        metrics.cache_limit_bytes.set_function(lambda: self.limit)
        metrics.cache_blobs.set_function(self.__len__)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            try:
                await asyncio.to_thread(self._root.mkdir, parents=True, exist_ok=True)
                await stack.enter_async_context(self._index)
                stored = await asyncio.to_thread(files.recover, self._root)
            except OSError as error:
                why = f"cannot use cache directory {self._root}: {error.strerror}"
                raise StartError(why) from error
            self._inventory.restore(stored, await self._index.pins())
            await stack.enter_async_context(self.origins)
            for each in stored:
                if each.is_verified:
                    self.origins.add_header(each.digest, each.origin)
            stack.push_async_callback(self._tasks.cancel)
            await stack.enter_async_context(self.space)
            self._stack = stack.pop_all()
        if self._scrub_rate:
            self._tasks.spawn(self._scrub_periodically(), name="cache scrub")
        if self._page_cache_ttl_s:
            self._tasks.spawn(self._drop_idle_pages(), name="page cache")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    # Status

    @property
    def used(self) -> int:
        """Bytes of verified blobs, of running downloads, and of retired and temporary files."""
        return self._inventory.used

    @property
    def limit(self) -> int:
        """Bytes; 0 means unlimited. `Space.resize` changes it."""
        return self._inventory.limit

    @property
    def problem(self) -> str:
        """Why the disk takes no new blobs; empty if it does."""
        return self.space.problem

    @property
    def disk_waited_s(self) -> float:
        """How long the oldest running operation on its disk has taken so far."""
        return self._disk.waited_s

    # What is here

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._inventory

    def __len__(self) -> int:
        return len(self._blobs)

    def blobs(self) -> dict[Digest, int]:
        """The sizes of the verified blobs, most recently used last."""
        return dict(self._blobs)

    def offered(self) -> dict[Digest, int]:
        """The sizes of the blobs that are whole here: external ones, then those of `blobs`."""
        own = self.blobs()
        for digest in (*self._inventory.damaged, *self._inventory.unreadable):
            own.pop(digest, None)
        external = self._external.items()
        return {digest: each.size for digest, each in external if digest not in own} | own

    @property
    def version(self) -> int:
        """Changes with the result of `offered`."""
        return self._inventory.version

    def is_whole(self, digest: Digest) -> bool:
        """Whether the blob is here, without known damage."""
        if digest in self._blobs:
            return not (digest in self._inventory.damaged or digest in self._inventory.unreadable)
        return digest in self._external

    def has_any(self, digest: Digest) -> bool:
        """Whether any bytes of the blob are here or on their way."""
        return digest in self or digest in self._open or digest in self._inventory.suspended

    def has_own_copy(self, digest: Digest) -> bool:
        """Whether the verified blob is in the cache's own files."""
        return digest in self._blobs

    def has_whole_copy(self, digest: Digest) -> bool:
        """As `has_own_copy`, and without known damage."""
        return digest in self._blobs and self.is_whole(digest)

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
        self._inventory.add_external(external)

    def remove_external(self, digest: Digest) -> None:
        """Stop serving a blob from its external file. Open readers continue."""
        self._inventory.remove_external(digest)

    # Opening

    async def open(
        self, digest: Digest, origins: Collection[Origin] | None = None
    ) -> BlobHandle | None:
        """The whole or partial blob that came from one of ``origins``; None is a miss.

        Without ``origins`` it is the verified blob, wherever it came from: the stored one, if there
        is one. A disk that fails causes a miss. Raises `Overloaded` if no thread can start.
        """
        is_allowed = origins is None or self.origins.came_from(digest, origins)

        def find() -> BlobFile | None:
            allowed = (
                file
                for file in self._open.of(digest)
                if (is_allowed and file.is_verified) or file.origin in (origins or ())
            )
            usable = filter(self._is_usable, allowed)
            if origins is None and digest in self:
                usable = filter(self._is_stored, usable)
            return next(usable, None)

        with suppress(DiskFailure), self._pending.opening(digest) as for_waiters:
            while (file := find()) is None and digest in self._file_work:
                await self._file_work.wait_until_idle(digest)
            if file is not None:
                return self._new_handle(file)
            if not self.has_any(digest):
                return None
            loading = self._load(digest, origins or (), is_allowed=is_allowed)
            handle = await self._exclusively(digest, loading)
            if handle is not None and (spare := self.hold(handle.file)) is not None:
                for_waiters.enter_context(spare)
            return handle
        return None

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
        or does not fit on the disk. Raises `Overloaded`, and the errors of `files.check_size`.
        """
        files.check_size(digest, size)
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
            self._inventory.add_verified(digest, file.size, is_vouched=file.is_vouched)
            self.space.note_use(digest)
            self.origins.add_header(digest, file.origin)
        if self.is_kept(file):
            self._inventory.set_damage(file.digest, file.missing(file.range))
        if is_new:
            for listener in self.on_commit:
                listener(digest)
        is_stored = digest in self or self._open.cache_file(digest) is not None
        await self.origins.add_download(digest, file.origin, is_stored=is_stored)

    def _is_stored(self, file: BlobFile) -> bool:
        """Whether the bytes of ``file`` stay after its close, here or in an external file."""
        return self.is_kept(file) or self._open.location_of(file) is Location.EXTERNAL

    def _is_usable(self, file: BlobFile) -> bool:
        """Whether a new client may read ``file``. A damaged one needs a writable disk."""
        if file in self._withdrawn and not file.is_verified:
            return False
        needs_repair = (
            self._open.location_of(file) is Location.CACHE
            and file.digest in self._inventory.damaged
        )
        return file.error is None and not (needs_repair and self._disk.problem)

    async def _load(
        self, digest: Digest, origins: Collection[Origin], *, is_allowed: bool
    ) -> BlobHandle | None:
        suspended = self._inventory.suspended.get(digest)
        if digest in self._blobs:
            stored = StoredBlob(digest, self._blobs[digest], UNKNOWN, True, self._blobs[digest])
            is_open = self._open.cache_file(digest) is not None
            if (
                is_open
                or not is_allowed
                or (digest in self._inventory.damaged and self._disk.problem)
            ):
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
            is_replica = digest in self._blobs and digest in self._inventory.replicas
            if is_replica and not files.is_loss(error):
                self._note_unreadable(stored, error)
            else:
                self._forget_unreadable(stored, error)
            return None
        self._inventory.set_unreadable(digest, is_unreadable=False)
        if digest not in self._blobs and self._inventory.remove_suspended(digest) is None:
            return None  # it was evicted meanwhile
        if not loaded.is_vouched:
            self._inventory.set_proven(digest)
        if loaded.was_damaged:
            self._damage.damaged(digest, 1, "its piece hashes were damaged, and are computed again")
        handle = self._add(
            digest,
            stored.size,
            stored.origin,
            loaded.files,
            Location.CACHE,
            stored.stored_bytes,
            hashes=loaded.hashes,
            is_vouched=loaded.is_vouched,
            is_verified=stored.is_verified,
        )
        handle.file.drop_damaged(self._inventory.damaged.get(digest, []), is_new=False)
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
        if not self.space.can_take(size):
            return None
        if not await self.space.make_room_for(digest, first, is_urgent=True):
            return None
        room = self._inventory.room(first)
        fits = size <= room
        with self._inventory.temporary(first):
            is_here = digest in (self._blobs if digest in self._inventory.replicas else self)
            if fits and not is_here and self._open.cache_file(digest) is None:
                made = await self.space.create_files(digest, Header(size=size, origin=origin))
                return self._add(digest, size, origin, made, Location.CACHE, first)
            made = await self._disk.run(files.create_unnamed, self._disk, self._root)
            max_bytes = size if fits else max(first, min(room // 2, _MAX_WINDOW))
            return self._add(
                digest, size, origin, made, Location.UNNAMED, first, max_bytes=max_bytes
            )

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
            reserve=partial(self.space.make_room_for, digest),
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
            self.space.trim()

    def _close(self, file: BlobFile) -> None:
        """Close an open or retired file. A partial blob stays for a later download."""
        is_resumable = self.is_kept(file) and file.pieces.is_trusted and file.error is None
        is_resumable &= file not in self._withdrawn
        self.space.close_file(file, is_resumable=is_resumable)
        if file.window.is_sliding:
            file.changed.notify()
        if (claim := self._windows.pop(file, None)) is not None:
            claim.release()
        if self._page_cache_ttl_s:
            self._closed_at[file.digest] = monotonic()

    async def _drop_idle_pages(self) -> None:
        while True:
            await ticks.sleep(WATCH_S)
            before = monotonic() - self._page_cache_ttl_s
            for digest in [digest for digest, at in self._closed_at.items() if at < before]:
                del self._closed_at[digest]
                if digest not in self._open:
                    await in_thread_soon(partial(files.drop_pages, self.directory(digest)))

    async def _exclusively(
        self, digest: Digest, opening: Awaitable[BlobHandle | None]
    ) -> BlobHandle | None:
        """Await ``opening``. Other work on the blob's files waits for it.

        A cancellation does not stop it, since its thread would go on. The handle is then closed.
        """
        running = self._file_work.start(digest, opening)
        try:
            return await shield(running)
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
                if file.is_verified and self._is_stored(file):
                    return await self._scrub(file, rate)
        self._disk.check()
        return False

    async def prove(self, digest: Digest) -> None:
        """Compute the digest of a vouched blob, and remove the blob if it is wrong.

        Raises `Overloaded`.
        """
        if digest in self._inventory.vouched:
            with suppress(DiskFailure):
                await self.verify(digest)

    async def revoke_verdicts(self) -> None:
        """Have each vouched blob hashed before its next use; at once if it is open.

        Running downloads compute their digests themselves. Raises `DiskFailure`.
        """
        for location in Location:
            for file in self._open.at(location):
                file.refuse_verdict()
        await self._disk.run(
            files.revoke_verdicts, self._disk, self._root, list(self._inventory.vouched)
        )
        for digest in [each for each in self._inventory.vouched if each in self._open]:
            await self.prove(digest)

    def drop_partial_blobs(self) -> None:
        """Delete the partial blobs that may have pieces from other nodes.

        An open file still serves its present clients, and is deleted when they have closed it.
        """
        for location in Location:
            self._withdrawn.update(each for each in self._open.at(location) if each.has_used_peers)
        for digest in list(self._inventory.suspended):
            self.space.delete_suspended(digest)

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
            self.space.remove(file.digest)
            why = "another node has vouched for wrong bytes; it is fetched again when needed"
            self._damage.damaged(file.digest, 1, why)
        elif not file.is_vouched:
            self._inventory.set_proven(file.digest)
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
            self._damage.damaged(
                file.digest, pieces, f"{what} in its external file, which is not used"
            )
            return
        is_stored = location is None or self.is_kept(file)
        if file.is_verified and is_stored and file.digest in self._blobs:
            self._inventory.set_damage(file.digest, file.missing(file.range))
        self._damage.damaged(file.digest, pieces, f"{what} on disk, and fetched again when needed")

    def _note_unreadable(self, stored: StoredBlob, error: OSError) -> None:
        """A replica may be the only copy. It stays, but does not count until it opens again."""
        if self._inventory.set_unreadable(stored.digest, is_unreadable=True):
            text = f"it cannot be read ({error.strerror}); it stays until another copy is at hand"
            self._damage.unreadable(stored, text)

    def _forget_unreadable(self, stored: StoredBlob, error: OSError) -> None:
        digest = stored.digest
        if digest in self._blobs:
            self.space.remove(digest)
        elif digest in self._inventory.suspended:
            self.space.delete_suspended(digest)
        else:
            return
        text = f"it is lost ({error.strerror}), and fetched again when needed"
        self._damage.unreadable(stored, text)

    def _forget_external(self, digest: Digest) -> None:
        self.remove_external(digest)
        if self._store is not None:
            self._store.file_changed(digest)


async def _wait_for_upload(file: BlobFile, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await file.changed.until(lambda: file.window.has_uploaded_end)


def _close_unwanted(opening: asyncio.Future[BlobHandle | None]) -> None:
    if not opening.cancelled() and not opening.exception() and (handle := opening.result()):
        handle.close()
