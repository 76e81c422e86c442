"""Sends a hub's files to clients that check no hash, hardly retry, and wait ten seconds.

- A file is complete only after its digest is right, also if it is resumed or read in ranges.
- A client never waits long: the last bytes so far are held back, and sent one by one in a gap.
- A client that may have got wrong bytes is not resumed. It gets a 200, and starts again.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Self

from aiohttp import hdrs, web
from msgspec import Struct, field
from msgspec.structs import replace

from eagle_node.cache.put import put_blob
from eagle_node.common.errors import DigestMismatch, EagleError, Overloaded, Unverifiable
from eagle_node.common.http_server import client_of
from eagle_node.common.metrics import Source
from eagle_node.common.ranges import ByteRange, Unsatisfiable, content_range, resolve_range
from eagle_node.common.response_body import BodyWriter, sending
from eagle_node.common.tasks import Clock, TaskSet, background, monotonic
from eagle_node.common.threads import start_thread
from eagle_node.common.values import BoundedDict, Digest
from eagle_node.download.download import Download
from eagle_node.download.manager import DownloadManager
from eagle_node.download.reader import FIRST_BYTES, BlobReader
from eagle_node.hub.models import ModelFile, Models
from eagle_node.hub.names import HubReference, repository_of_file
from eagle_node.hub.ranges import RangeResponse, SentRanges, VerifiedFile, Write
from eagle_node.proxy.blobs import break_off, origin_to_ask, range_header
from eagle_node.proxy.pulls import Pulls, ResponseProgress
from eagle_node.registry.files import FetchedFile, FileStore, SmallFile
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import BlobRef

_PAUSE_S = 2.0
"""A client gets a byte after one or two of these intervals without any. It waits for 10 s."""
_HELD_BYTES = FIRST_BYTES
"""Bytes that are held back to fill pauses. At one for each `_PAUSE_S` they last for four hours."""
_RESUMED = re.compile(r"\s*bytes=[0-9]+-\s*", re.IGNORECASE)
_REFUSE_S = 30.0
"""A file that was wrong again is refused for so long. huggingface_hub 2.8 would retry for ever."""
_MAX_MISMATCHES = 1024
_SMALL_FILE = 256 << 10
"""Bytes of a file that is fetched whole for any range. A range would fetch as much."""


class _Mismatch(Struct, frozen=True):
    count: int
    at: float
    text: str


class Mismatches:
    """The files of which this node has got wrong bytes; an async context manager."""

    def __init__(self, store: FileStore, clock: Clock = monotonic) -> None:
        self._store = store
        self._clock = clock
        self._recent = BoundedDict[Digest, _Mismatch](_MAX_MISMATCHES)
        self._tasks = TaskSet()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    def watch(self, download: Download) -> None:
        """Record how a download ends, also if its clients have left."""
        if repository_of_file(download.first.blob.url_path) is not None:
            download.finished.add_done_callback(lambda _: self._finished(download))

    def count(self, digest: Digest) -> int:
        """The wrong downloads of a file since this process has started."""
        return self._recent[digest].count if digest in self._recent else 0

    async def has_any(self, digest: Digest) -> bool:
        """Whether there has ever been one. Clients keep incomplete files."""
        return digest in self._recent or await self._store.was_wrong(digest)

    def check(self, found: ModelFile, digest: Digest) -> None:
        """Raise `DigestMismatch` if the file has just been wrong again."""
        last = self._recent.get(digest)
        if last is not None and last.count > 1 and self._clock() - last.at < _REFUSE_S:
            what = f"{found.file.path} of {found.commit}"
            raise DigestMismatch(f"the hub keeps sending wrong bytes for {what}: {last.text}")

    def _finished(self, download: Download) -> None:
        digest = download.digest
        if isinstance(error := download.finished.exception(), DigestMismatch):
            self._recent[digest] = _Mismatch(self.count(digest) + 1, self._clock(), str(error))
            self._tasks.spawn(self._store.record_wrong(digest), name="wrong file")


class FileSender(Struct, frozen=True):
    """Answers the GET of a file."""

    models: Models
    manager: DownloadManager
    mismatches: Mismatches
    pulls: Pulls
    on_file: Callable[[HubReference, str, Sequence[BlobDescriptor]], None]
    """Called with model, commit and blob of each file that a client asks for."""
    former_files: Callable[[HubReference, str], Sequence[BlobDescriptor]] = lambda *_: ()
    """The known files of a model, if they are those of another commit than this one."""
    _ranges: SentRanges = field(default_factory=SentRanges)

    async def blob(self, found: ModelFile) -> BlobRef:
        """The blob of a file that a client asks for. Raises `EagleError`."""
        return (await self._resolve(found))[0]

    async def _resolve(self, found: ModelFile) -> tuple[BlobRef, FetchedFile | None]:
        blob, fetched = await self.models.resolve(found)
        if isinstance(fetched, SmallFile) and fetched.source == "peers":
            origin = self.manager.upstreams.origins(blob)[0]
            await put_blob(self.manager.cache, blob.digest, fetched.body, origin)
        await self._record(found, BlobDescriptor(digest=blob.digest, size=found.file.size))
        return blob, fetched

    async def _record(self, found: ModelFile, blob: BlobDescriptor) -> None:
        """Clients do not ask again for the files that a new commit has not changed.

        ``blob`` is recorded first, so that only one request looks for those.
        """
        model = self.models.name_of(found.commit)
        commit = found.commit.revision
        former = self.former_files(model, commit)
        self.on_file(model, commit, [blob])
        if unchanged := await self.models.in_commit(found, former):
            self.on_file(model, commit, unchanged)

    async def get(
        self, request: web.BaseRequest, found: ModelFile, headers: dict[str, str]
    ) -> web.StreamResponse:
        """Serve the file, or one range. One with an end is fetched alone. Raises `EagleError`."""
        size = found.file.size
        if not size:  # hf-hub for Rust reads the size from the answer to a range
            if hdrs.RANGE in request.headers:
                headers[hdrs.CONTENT_RANGE] = "bytes */0"
            return web.Response(headers=headers)
        with self.pulls.model(request, str(self.models.name_of(found.commit))) as progress:
            blob, fetched = await self._resolve(found)
            progress.fetched_from = fetched.source if fetched else None
            progress.note_blob(blob.digest)
            header = range_header(request, found.file.etag)
            if isinstance(fetched, SmallFile) and header is None:
                progress.note_ready()
                progress.served(fetched.source, size)
                return web.Response(headers=headers, body=fetched.body)
            is_resumed = _RESUMED.fullmatch(header or "") is not None
            if is_resumed and await self.mismatches.has_any(blob.digest):
                _require_restart(request, found, header or "")
                header = None
            try:
                part = resolve_range(header, size)
            except Unsatisfiable:
                return range_not_satisfiable(found)
            response = web.StreamResponse(status=206 if part else 200, headers=headers)
            wanted = part or ByteRange(0, size)
            response.content_length = wanted.length
            if part is not None:
                response.headers[hdrs.CONTENT_RANGE] = content_range(part, size)
            is_whole = is_resumed or wanted.length == size or size <= _SMALL_FILE
            async with (
                self.reading(request, found, blob, is_whole=is_whole) as reader,
                reader.fetching([wanted]),
            ):
                if size <= _SMALL_FILE:  # it is verified by now
                    return await send(request, response, reader, wanted, progress)
                file = VerifiedFile(
                    blob.digest,
                    size,
                    read=partial(self._read_whole, found, blob),
                    is_cached=reader.is_verified,
                )
                host = client_of(request)
                with self._ranges.response(host, file, wanted, is_whole=is_whole) as check:
                    return await send(request, response, reader, wanted, progress, check=check)

    @asynccontextmanager
    async def reading(
        self, request: web.BaseRequest, found: ModelFile, blob: BlobRef, *, is_whole: bool
    ) -> AsyncIterator[BlobReader]:
        """A reader for a client that checks nothing, within the budget. Raises `EagleError`."""
        async with sending(request, origin_to_ask(self.manager, blob)):
            with await self._open(found, blob, is_whole=is_whole) as reader:
                await self.models.require_size(found, reader.size, is_verified=reader.is_verified)
                yield reader

    async def _read_whole(self, found: ModelFile, blob: BlobRef, write: Write) -> None:
        with await self._open(found, blob, is_whole=True) as reader:
            await reader.send(ByteRange(0, reader.size), lambda data, _: write(data))

    async def _open(self, found: ModelFile, blob: BlobRef, *, is_whole: bool) -> BlobReader:
        self.mismatches.check(found, blob.digest)
        wish = await self.manager.request(blob, found.client.credentials, is_whole=is_whole)
        try:
            return await BlobReader.open(self.manager, wish, keepalive_s=_PAUSE_S, is_strict=True)
        except Unverifiable:
            wish = replace(wish, is_whole=True)
            return await BlobReader.open(self.manager, wish, keepalive_s=_PAUSE_S, is_strict=True)


def _require_restart(request: web.BaseRequest, found: ModelFile, resumed: str) -> None:
    """Raise `DigestMismatch` for hf-hub 0.x, which would append a 200 to its incomplete file."""
    is_hf_hub = "hf-hub/0." in request.headers.get(hdrs.USER_AGENT, "")
    if is_hf_hub and resumed != "bytes=0-":
        raise DigestMismatch(
            f"{found.file.path} is not resumed, because the hub has once sent wrong bytes for it; "
            "delete the client's incomplete file"
        )


async def send(
    request: web.BaseRequest,
    response: web.StreamResponse,
    reader: BlobReader,
    wanted: ByteRange,
    progress: ResponseProgress,
    encoded: Callable[[Write], Write] = lambda write: write,
    *,
    check: RangeResponse | None = None,
) -> web.StreamResponse:
    """Send the headers of ``response``, then the ``wanted`` bytes. An error cuts the body.

    With a ``check``, the last bytes wait until that has verified the client's earlier ranges.
    """
    await response.prepare(request)
    try:
        async with BodyWriter(request, response) as client:
            progress.is_writing = client.is_writing
            body = _SteadyBody(encoded(client.write))

            def write(data: memoryview, source: Source) -> None:
                progress.note_ready()
                if check is not None:
                    check.take(data)
                body.write(data)
                progress.served(source, len(data))

            async with background(body.fill_pauses(), name="steady body"):
                await reader.send(wanted, write, body=client)
                if check is not None:
                    await check.finish()
            await start_thread(body.flush)
    except EagleError as error:
        break_off(request, reader, progress, error)
    return response


class _SteadyBody:
    """Holds the last bytes back, and fills pauses with them. Its plain methods block."""

    def __init__(self, write: Write) -> None:
        self._write = write
        self._lock = threading.Lock()
        self._held = b""
        self._has_written = False

    def write(self, data: memoryview) -> None:
        with self._lock:
            if len(data) < _HELD_BYTES:
                data = memoryview(self._held + data)
            elif self._held:
                self._send(memoryview(self._held))
            self._held = bytes(data[-_HELD_BYTES:])
            self._send(data[:-_HELD_BYTES])

    def flush(self, count: int = _HELD_BYTES) -> None:
        with self._lock:
            data = self._held[:count]
            self._held = self._held[count:]
            self._send(memoryview(data))

    async def fill_pauses(self) -> None:
        with suppress(OSError):  # the next write fails too
            while True:
                self._has_written = False
                await asyncio.sleep(_PAUSE_S)
                if not self._has_written and not self._lock.locked():
                    with suppress(Overloaded):
                        await start_thread(self.flush, 1)

    def _send(self, data: memoryview) -> None:
        if data:
            self._write(data)
            self._has_written = True


def range_not_satisfiable(found: ModelFile) -> web.Response:
    """No failure of a pull: a client that resumes a complete file asks for such a range."""
    size = found.file.size
    error = {"error": f"{found.file.path} has {size} bytes, none in this range"}
    return web.json_response(error, status=416, headers={hdrs.CONTENT_RANGE: f"bytes */{size}"})
