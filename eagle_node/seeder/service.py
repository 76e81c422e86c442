"""Answers the calls of other nodes: roots as the blob arrives, manifests, permissions, files.

A call without credentials is anonymous, and never uses this node's login. A calling node forwards
its own login if it has one.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, aclosing, asynccontextmanager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from itertools import batched, islice

import msgspec
from msgspec import Struct, structs

from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.window import Cursor, Reading
from eagle_node.common.budget import current_budget
from eagle_node.common.errors import DiskFailure, EagleError, NoSpace, Unavailable
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import SingleFlight, background, monotonic
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.download.announcer import Announcer
from eagle_node.download.download import BlobRequest, Download
from eagle_node.download.holders import HolderFinder
from eagle_node.download.manager import DownloadManager, OpenBlob
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.own_node import OwnNode
from eagle_node.download.prefetcher import Prefetcher
from eagle_node.download.sources import MAX_HOLDERS
from eagle_node.peer.health import MAX_SILENCE_S, SILENCE_S
from eagle_node.peer.protocol import (
    HEARTBEAT_S,
    MAX_BODY,
    MAX_ROOTS,
    CheckCall,
    FetchCall,
    Header,
    Heartbeat,
    HubCall,
    ManifestCall,
    ManifestReply,
    PageCall,
    Permission,
    PrefetchCall,
    Referral,
    Reply,
    ResolveCall,
    Resolved,
    ResolveSha256Call,
    Root,
    Roots,
    Verdict,
    age_on_wire,
)
from eagle_node.peer.remote_registry import FileResolverApi
from eagle_node.peer.server import Caller, CallServer, Replies
from eagle_node.peer.traffic import PeerTraffic
from eagle_node.registry.authorization import ManifestQuery, RegistryApi
from eagle_node.registry.documents import DocumentQuery
from eagle_node.registry.files import SmallFile
from eagle_node.registry.names import BadName, BlobRef, parse_reference
from eagle_node.registry.responses import Manifest
from eagle_node.tracker.messages import PeerAddress, address_of

log = logging.getLogger(__name__)
_MAX_REMOTE_BODY = 16 << 10
"""The largest blob in a reply to another zone. A reply shows no progress and cannot be passed on
before its end, so many large ones on a thin line would time out. A plan sends those."""
_BODY_COPIES = 3
"""Memory for a blob in a header, in blobs: its bytes, and their base64 in a connection's buffer."""
_TRANSFER_S = SILENCE_S + HEARTBEAT_S
"""The caller asks for the bytes within this time after the last root: its plan may take so long."""


class SeederService(Struct, frozen=True):
    """The calls that only a seeder answers."""

    gateway_for: Callable[[str], RegistryApi]
    """The gateway for the node with this id."""
    is_in_zone: Callable[[str], bool]
    files: FileResolverApi
    prefetcher: Prefetcher
    traffic: PeerTraffic
    note_size: Callable[[Digest, int], None]
    """Gets the size that a caller has read in a manifest."""

    def add_to(self, server: CallServer) -> None:
        """Answer these calls at ``server``."""
        server.add(PrefetchCall, self._prefetch)
        server.add(ManifestCall, self._manifest)
        server.add(HubCall, self._document)
        server.add(PageCall, self._document)
        server.add(CheckCall, self._check)
        server.add(ResolveCall, self._resolve)
        server.add(ResolveSha256Call, self._resolve)

    async def _prefetch(self, call: PrefetchCall, caller: Caller) -> Replies:
        repository = caller.repository(call.registry, call.repository)
        for blob in call.blobs:
            self.note_size(blob.digest, blob.size)
            self.prefetcher.note(BlobRef(repository, blob.digest), blob.size, caller.credentials)
        yield Heartbeat()

    async def _manifest(self, call: ManifestCall, caller: Caller) -> Replies:
        query = ManifestQuery(
            repository=caller.repository(call.registry, call.repository),
            reference=parse_reference(call.reference),
            method="HEAD" if call.is_head else "GET",
            accept=call.accept,
            credentials=caller.credentials,
            no_cache=call.no_cache,
            accepts_mirror=call.accepts_mirror,
        )
        found = await self.gateway_for(call.node_id).manifest(query)
        yield _manifest_reply(found, is_head=call.is_head)

    async def _document(self, call: HubCall, caller: Caller) -> Replies:
        registry = caller.registry(call.registry)
        query = DocumentQuery(
            registry,
            call.prefix,
            call.path,
            caller.credentials,
            is_page=False,
            no_cache=call.no_cache,
        )
        if isinstance(call, PageCall):
            query = structs.replace(query, is_page=True, body=call.body)
        yield _manifest_reply(await self.gateway_for(call.node_id).document(query), is_head=False)

    async def _check(self, call: CheckCall, caller: Caller) -> Replies:
        gateway = self.gateway_for(call.node_id)
        check = gateway.recheck_blob if call.no_cache else gateway.check_blob
        found = await check(caller.blob(call.blob), caller.credentials)
        yield Permission(
            size=found.size,
            age_s=age_on_wire(found.age_s),
            stale=found.stale,
            rate_limited=found.rate_limited,
        )

    async def _resolve(self, call: ResolveCall, caller: Caller) -> Replies:
        file = replace(caller.file(call.registry, call.url_path), git_blob=call.git_blob)
        async with aclosing(self.files.resolve(file, caller.credentials)) as replies:
            async for reply in replies:
                if isinstance(reply, Heartbeat):
                    yield reply
                elif isinstance(reply, SmallFile) and self.is_in_zone(call.node_id):
                    await self.traffic.wait_to_send_body(reply.size)
                    self.traffic.metrics.peer_upload_bytes.inc(reply.size)
                    yield Resolved(digest=reply.digest, size=reply.size, body=reply.body)
                else:  # other zones make a `FetchCall`, which sends a blob to each of them once
                    yield Resolved(digest=reply.digest, size=reply.size)


def _manifest_reply(found: Manifest, *, is_head: bool) -> ManifestReply:
    return ManifestReply(
        digest=found.digest,
        media_type=found.media_type,
        body=b"" if is_head else found.body,
        warnings=found.warnings,
        size=found.size,
        age_s=age_on_wire(found.age_s),
        stale=found.stale,
        rate_limited=found.rate_limited,
    )


class RootService:
    """Answers a `FetchCall`. Without a ``prefetcher`` the node is no seeder, only a holder.

    ``note_size`` is as for `SeederService`.
    """

    def __init__(
        self,
        manager: DownloadManager,
        own_node: OwnNode,
        *,
        scheduler: OriginScheduler,
        holder_finder: HolderFinder,
        announcer: Announcer,
        traffic: PeerTraffic,
        prefetcher: Prefetcher | None,
        is_origin_failing: Callable[[str], bool] = lambda _: False,
        note_size: Callable[[Digest, int], None] = lambda *_: None,
    ) -> None:
        self._is_origin_failing = is_origin_failing
        self._note_size = note_size
        self._manager = manager
        self._cache = manager.cache
        self._own_node = own_node
        self._scheduler = scheduler
        self._holder_finder = holder_finder
        self._announcer = announcer
        self._traffic = traffic
        self._prefetcher = prefetcher
        self._readers = RangeReaders(own_node)
        self._reads = SingleFlight[BlobFile, bytes]("read of a small blob")

    async def fetch(self, call: FetchCall, caller: Caller) -> Replies:
        """The header, then each root when its span is here. It ends when all bytes are here.

        A streamed call gets a verdict instead of the roots. A small blob comes with the header.
        Raises the errors of `DownloadManager.open` and of the download, and `BadName`.
        """
        blob = caller.blob(call.blob)
        is_whole = call.start == 0 and call.stop is None
        is_imported = self._manager.is_imported(blob)  # its replicas take the origin's place
        request = await self._manager.request(
            blob, caller.credentials, is_whole=is_whole, may_use_peers=is_imported
        )
        log.debug("node %s requests %s", call.node_id, blob)
        await self._cache.confirm_external(blob.digest)
        if call.only_cached and call.may_wait and not self._manager.has_copy_for(request):
            await self._wait_for_small_blob(blob.digest)
        is_cached = self._manager.has_copy_for(request)
        if not (is_cached or (call.only_cached and self._fetches_from_origin(request))):
            if call.only_cached or self._prefetcher is None:
                raise Unavailable(f"it does not have {blob.digest} from that registry")
            if call.accepts_referral and (holders := await self._holders(call, blob, is_imported)):
                self._prefetcher.requested(blob.digest)  # a holder repairs its own copy
                yield Referral(holders=holders, may_wait=False)
                return
            if call.size is not None:
                self._note_size(blob.digest, call.size)
        with await self._open(call, request) as opened:
            if self._prefetcher is not None:
                self._prefetcher.requested(blob.digest)
            wanted = _wanted(call, opened.file)
            has_body = (
                call.accepts_body and is_whole and 0 < opened.file.size <= self._max_body(call)
            )
            if has_body and (near := await self._in_callers_zone(call, opened.file, is_cached)):
                yield near
                return
            if has_body:
                answer = self._with_body(call, caller, opened)
            else:
                answer = self._with_roots(call, caller, opened, wanted)
            async with aclosing(answer) as replies:
                async for reply in replies:
                    yield reply

    def _max_body(self, call: FetchCall) -> int:
        return MAX_BODY if self._own_node.is_in_zone(call.node_id) else _MAX_REMOTE_BODY

    def _fetches_from_origin(self, request: BlobRequest) -> bool:
        """Whether the whole blob is on its way into the cache from the request's origin.

        Such a download waits for no other node, so a caller may wait for it.
        """
        return any(
            each.digest == request.blob.digest
            and each.first.origins[0] in request.origins
            and each.gets_from_origin(None)
            and each.file is not None
            and not each.file.window.is_sliding
            for each in self._manager.downloads.running()
        )

    async def _open(self, call: FetchCall, request: BlobRequest) -> OpenBlob:
        """The call waits for a download that has no size yet, which may be waiting for it."""
        download = self._manager.downloads.opening(request)
        with download.called(call.node.address) if download is not None else nullcontext():
            return await self._manager.open(request)

    async def _in_callers_zone(
        self, call: FetchCall, file: BlobFile, is_cached: bool
    ) -> Referral | None:
        """Who has or gets a small blob in another zone. It has no plan that would say so."""
        own = self._own_node
        if call.node.zone == own.info().zone or not call.accepts_referral:
            return None
        if earlier := self._readers.add(call, file, file.range):
            return Referral(holders=earlier, may_wait=True)
        whole = await self._holder_finder.of_whole(file.digest, call.node) if is_cached else []
        near = _first_holders(each for each in whole if own.zone_of(each.node_id) == call.node.zone)
        return Referral(holders=near, may_wait=False) if near else None

    async def _wait_for_small_blob(self, digest: Digest) -> None:
        """A seeder refers callers to this node while the blob is still on its way here.

        Other callers must not wait: a tracker also names former holders, which may wait for them.
        """
        running = (each for each in self._manager.downloads.running() if each.digest == digest)
        small = [e.finished for e in running if e.file is None or e.file.size <= MAX_BODY]
        if small:
            await asyncio.wait(small, timeout=SILENCE_S)

    async def _with_roots(
        self, call: FetchCall, caller: Caller, opened: OpenBlob, wanted: ByteRange
    ) -> Replies:
        """Plans must know this node. For the first call they do if the trackers know its role.

        Trackers that know of zones also believe a caller that names its seeder.
        """
        is_known = self._announcer.is_known_as_seeder or self._own_node.zones() is not None
        needs_plan = call.stop is None and len(opened.file.layout.segments) > 1
        if needs_plan and (call.start > 0 or not is_known):
            await self._announcer.report_soon(call.blob.digest)
        stream = _RootStream(call, caller, opened, wanted, self._scheduler)
        async with aclosing(stream.replies(self._header(call, opened, wanted))) as replies:
            async for reply in replies:
                yield reply
        self._cache.keep_open(opened.file, _TRANSFER_S)

    async def _with_body(self, call: FetchCall, caller: Caller, opened: OpenBlob) -> Replies:
        """Heartbeats while the blob arrives, then the header with its verified bytes."""
        if not opened.is_whole:
            async with background(opened.wait_whole(), name="small blob") as arriving:
                while not (await asyncio.wait([arriving], timeout=caller.pace.progress_s))[0]:
                    yield Heartbeat(received=opened.file.progress)
                arriving.result()
        size = opened.file.size
        await self._traffic.wait_to_send_body(size)
        async with _memory_for_body(caller, size):
            while len(body := await self._read_once(opened.file)) < size:
                await opened.wait_whole()  # a piece was damaged
            self._traffic.count_sent(call.blob.digest, address_of(call.node).address, size)
            yield msgspec.structs.replace(self._header(call, opened, opened.file.range), body=body)

    async def _read_once(self, file: BlobFile) -> bytes:
        """The calls of a wave share one read, and so one thread."""
        return await self._reads.run(file, partial(_read_whole, file))

    async def _holders(
        self, call: FetchCall, blob: BlobRef, is_imported: bool
    ) -> tuple[PeerAddress, ...]:
        """The nodes that have or fetch the whole blob, unless the origin sends the bytes anyway.

        A download from other nodes is no reason to wait: its parent may be the caller.
        """
        digest = call.blob.digest
        running = (each for each in self._manager.downloads.running() if each.digest == digest)
        has_origin = not (self._is_origin_failing(call.origin) or is_imported)
        run = ByteRange(call.start, call.stop) if call.stop is not None and has_origin else None
        if any(each.gets_from_origin(run) for each in running):
            return ()
        own = self._own_node
        if call.start == 0 and call.stop is None:
            whole = await self._holder_finder.to_call(blob, call.node)
        else:
            whole = await self._holder_finder.of_whole(digest, call.node)
        if has_origin:  # it is nearer than a third zone
            near = (None, call.node.zone, own.info().zone)
            whole = [each for each in whole if own.zone_of(each.node_id) in near]
        return _first_holders(whole)

    def _header(self, call: FetchCall, opened: OpenBlob, wanted: ByteRange) -> Header:
        return Header(
            size=opened.file.size,
            node=address_of(self._own_node.info()),
            age_s=age_on_wire(monotonic() - opened.authorized_at),
            grpc_port=self._own_node.ports["grpc"],
            peers=() if call.stop is None else self._readers.add(call, opened.file, wanted),
            is_streamed=call.accepts_stream,
        )


@asynccontextmanager
async def _memory_for_body(caller: Caller, size: int) -> AsyncIterator[None]:
    """Only members may queue in any number, and read slowly for as long as they would wait."""
    budget = current_budget()
    is_member = caller.trust.knows_callers
    pool = budget.small_blobs if is_member else budget.uploads
    async with pool.use(caller.host, _BODY_COPIES * size) as claim:
        claim.excused_s = MAX_SILENCE_S if is_member else 0.0
        yield


def _first_holders(holders: Iterable[PeerAddress]) -> tuple[PeerAddress, ...]:
    return tuple(islice(holders, MAX_HOLDERS))


class _RootStream:
    """The replies to one authorized `FetchCall`."""

    def __init__(
        self,
        call: FetchCall,
        caller: Caller,
        opened: OpenBlob,
        wanted: ByteRange,
        scheduler: OriginScheduler,
    ) -> None:
        self._call = call
        self._caller = caller
        self._opened = opened
        self._scheduler = scheduler
        self._rest = wanted
        """The spans whose hashes have not been here yet."""
        self._paused_at: int | None = None
        """``available`` of the latest heartbeat that has said that the window waits."""

    async def replies(self, header: Header) -> Replies:
        """``header``, then roots and heartbeats. Raises the errors of file and download.

        A file that fails is replaced first, if that helps.
        """
        first: list[Reply] = [header]
        while True:
            file = self._opened.file
            _check_room(file)
            try:
                with self._fetching(file) as cursor:  # the caller's transfers find its pieces
                    while first:
                        yield first.pop()
                    async with aclosing(self._follow(file, cursor)) as replies:
                        async for reply in replies:
                            yield reply
            except EagleError as error:
                if self._may_share(file) and not isinstance(error, DiskFailure):
                    raise  # the caller may have wrong roots
                await self._opened.reopen(error, has_served=False)
            else:
                _check_room(file)
                if self._call.accepts_stream:
                    yield self._last_reply(file)
                return

    @contextmanager
    def _fetching(self, file: BlobFile) -> Iterator[Cursor]:
        """The spans that are left are fetched during the block."""
        wanted = self._rest if self._rest.length else ByteRange(0, 0)
        is_whole = self._opened.request.is_whole and wanted.start == 0
        cursor = file.window.cursor(
            Reading.FETCH, wanted, is_whole=is_whole, wants_roots=not self._call.accepts_stream
        )
        with cursor, ExitStack() as stack:
            if file.window.lacks(cursor):
                stack.enter_context(self._scheduler.has_downloaders())
                stack.enter_context(self._opened.download().called(self._call.node.address))
            yield cursor

    async def _follow(self, file: BlobFile, cursor: Cursor) -> Replies:
        if self._call.wants_all_roots and self._may_share(file):
            for reply in _in_replies(_roots(file, file.range)):
                yield reply
        download = None
        heartbeat_at = self._caller.next_heartbeat()
        while True:
            seen = file.changed.version
            if download is not None and download.finished.done():
                download.finished.result()
            file.check_disk()
            if not file.window.can_hold_segments:  # the cache has filled up meanwhile
                return
            download = self._opened.download() if self._is_incomplete(file, cursor) else None
            if self._may_share(file):
                ready = self._take_ready(file)
                for reply in _in_replies([] if self._call.accepts_stream else _roots(file, ready)):
                    yield reply
            elif not self._opened.request.is_whole:
                raise Unavailable("its bytes come from nodes that it does not trust")
            if not self._rest.length and download is None:
                return
            if monotonic() >= heartbeat_at or self._must_report_pause(file, cursor):
                heartbeat_at = self._caller.next_heartbeat()
                is_paused = file.window.is_paused_at(cursor.offset)
                if is_paused:
                    self._paused_at = self._rest.start
                yield Heartbeat(
                    received=file.progress,
                    is_queued=download in self._scheduler.queued,
                    available=self._rest.start,
                    is_paused=is_paused,
                )
            has_news = partial(self._has_news, file, cursor, download)
            await file.changed.wait(seen, heartbeat_at - monotonic(), has_news)

    def _has_news(self, file: BlobFile, cursor: Cursor, download: Download | None) -> bool:
        """Whether the call may have a reply to send, or may end. Most changes are for others."""
        if download is None or download.finished.done() or file.error is not None:
            return True
        if not (self._is_incomplete(file, cursor) and file.window.can_hold_segments):
            return True
        has_root = cursor.wants_roots and self._ready_stop(file) > self._rest.start
        return has_root or self._must_report_pause(file, cursor)

    def _must_report_pause(self, file: BlobFile, cursor: Cursor) -> bool:
        """Whether the window waits for its first request, and the caller does not know where.

        The caller hears that at once: if it gets the bytes elsewhere, it has to call again.
        """
        if not (cursor.wants_roots and file.window.is_sliding) or cursor.offset > self._call.start:
            return False
        return self._paused_at != self._rest.start and file.window.is_paused_at(cursor.offset)

    def _is_incomplete(self, file: BlobFile, cursor: Cursor) -> bool:
        """Whether the call waits for bytes, or for a verdict."""
        return file.window.lacks(cursor) or (self._call.accepts_stream and file.window.wants_all)

    def _may_share(self, file: BlobFile) -> bool:
        return file.pieces.is_trusted or self._call.accepts_untrusted

    def _take_ready(self, file: BlobFile) -> ByteRange:
        ready = ByteRange(self._rest.start, self._ready_stop(file))
        self._rest = ByteRange(ready.stop, self._rest.stop)
        return ready

    def _ready_stop(self, file: BlobFile) -> int:
        """The end of the next spans, as far as all their hashes are known."""
        rest = self._rest
        stop = min(file.pieces.hashes_end_of(rest.start), rest.stop)
        if rest.start < stop < rest.stop:
            return max(rest.start, file.layout.at(stop).start)
        return stop

    def _last_reply(self, file: BlobFile) -> Verdict | Heartbeat:
        """A seeder that has fetched only the rest of a blob has no verdict."""
        has_verdict = file.is_verified and file.can_be_streamed
        root = file.pieces.root(file.range) if has_verdict else None
        return Heartbeat(available=self._rest.stop) if root is None else Verdict(root=root)


async def _read_whole(file: BlobFile) -> bytes:
    """The verified bytes of a small blob, up to the first damaged piece."""
    buffer = memoryview(bytearray(file.size))
    with file.window.cursor(Reading.UPLOAD, file.range) as cursor:
        return bytes(await file.run(file.read, cursor, buffer, 0.0))


def _check_room(file: BlobFile) -> None:
    if not file.window.can_hold_segments and file.missing(file.range):
        raise NoSpace(f"its cache has no room for {file.digest}")


def _wanted(call: FetchCall, file: BlobFile) -> ByteRange:
    stop = file.size if call.stop is None else call.stop
    if not call.start <= stop <= file.size or (call.start == stop and file.size):
        raise BadName(f"{file.digest} has no bytes {call.start} to {stop}")
    return file.layout.aligned(ByteRange(call.start, stop))


def _roots(file: BlobFile, run: ByteRange) -> list[Root]:
    """The roots of the spans of ``run``, as far as they are known."""
    found = ((each, file.pieces.root(each)) for each in file.layout.split(run))
    return [Root(each.start, each.stop, root) for each, root in found if root is not None]


def _in_replies(roots: Sequence[Root]) -> Iterator[Roots]:
    for some in batched(roots, MAX_ROOTS, strict=False):
        yield Roots(roots=some)


class RangeReaders:
    """Who has asked for which range. In each zone, its live readers form a binary tree."""

    _MAX_SEGMENTS = 4096
    _MAX_READERS = 128
    """Requests that are remembered for one segment."""
    _TTL_S = 600.0
    """Readers are named for so long. The hosts of one roll-out start within minutes of each
    other."""

    def __init__(self, own_node: OwnNode) -> None:
        self._own_node = own_node
        self._readers: BoundedDict[tuple[str, str, Digest, int], deque[_Reader]] = BoundedDict(
            self._MAX_SEGMENTS
        )

    def add(self, call: FetchCall, file: BlobFile, wanted: ByteRange) -> tuple[PeerAddress, ...]:
        """Record a request. Returns the caller's parent, then another reader, if any."""
        now = monotonic()
        key = call.node.group, call.node.zone, file.digest, file.layout.at(wanted.start).index
        readers = self._readers[key] = self._readers.get(key) or deque(maxlen=self._MAX_READERS)
        earlier: list[PeerAddress] = []
        for each in readers:
            covers = each.range.start <= wanted.start and wanted.stop <= each.range.stop
            if covers and now - each.at < self._TTL_S:
                if each.peer.node_id == call.node.node_id:
                    break  # later ones may wait for the caller
                if not self._own_node.has_departed(each.peer.node_id):
                    earlier.append(each.peer)
        else:
            readers.append(_Reader(address_of(call.node), wanted, now))
        if not earlier:
            return ()
        parent = (len(earlier) - 1) // 2
        return tuple(dict.fromkeys((earlier[parent], earlier[max(0, parent - 1) // 2])))


class _Reader(Struct, frozen=True, gc=False):
    peer: PeerAddress
    range: ByteRange
    at: float
