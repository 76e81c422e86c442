"""One download: who wants it, and the file that it fills."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from msgspec import Struct

from eagle_node.cache.blob_file import PEER_WAIT_S, BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.common import clock
from eagle_node.common.errors import Denied, EagleError, SizeMismatch, Unavailable, Unverifiable
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import monotonic, retrieve_error, shield
from eagle_node.common.threads import Signal
from eagle_node.common.values import Origin
from eagle_node.download.trace import Trace
from eagle_node.peer.seeder_calls import Question
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.names import BlobRef
from eagle_node.registry.redirects import Downgrade

log = logging.getLogger(__name__)
_MAX_REQUESTS = 8
"""Requests whose credentials a download remembers. Clients renew their tokens within minutes."""
_FIRST_READER_S = 1.0
"""A new window waits so long for its first reader, which needs only some turns of the loop."""
WINDOW_POLL_S = PEER_WAIT_S / 12
"""A source that a full window holds up tries again so often. No signal says that the window has
stopped waiting for an upload."""


class BlobRequest(Struct, frozen=True, kw_only=True):
    """A client's request for a blob, or for ranges of it."""

    blob: BlobRef
    credentials: Credentials
    origins: tuple[Origin, ...]
    """All names of the blob's origin. The client gets only bytes that came from there."""
    is_whole: bool = True
    """False: only the ranges that are read are fetched."""
    may_use_peers: bool = True
    is_for_this_host: bool = False
    """True makes this node a host of the blob's roll-out, once the download is opened or has
    failed. A refusal is no failure, and neither is a request that is forwarded to the origin."""

    @property
    def question(self) -> Question:
        """What the origin is asked."""
        return Question(self.blob.registry, str(self.blob), self.credentials)

    def is_same_client(self, other: BlobRequest) -> bool:
        """Whether one permission of the origin covers both."""
        return self.blob == other.blob and self.credentials == other.credentials


type Revoke = Callable[[BlobRef, Credentials, Denied], None]
"""`AuthorizationCache.revoke`."""


class Download:
    """Fills one file for all who want it. `Downloads` runs it."""

    def __init__(self, request: BlobRequest, cache: BlobCache, revoke: Revoke) -> None:
        loop = asyncio.get_running_loop()
        self.digest = request.blob.digest
        self.first = request
        """The request that has started it."""
        self.requested: asyncio.Future[None] = loop.create_future()
        """Done once a client wants the blob. Until then it is prefetched."""
        self.opened: asyncio.Future[BlobFile] = loop.create_future()
        """Done once the size is known, or with the download's error."""
        self.finished: asyncio.Future[None] = loop.create_future()
        self.authorized_at = -math.inf
        """When (`monotonic`) the origin allowed the first request; only if that has opened it."""
        self.file: BlobFile | None = None
        """None until a source has told the size."""
        self.changed = Signal()
        """Wakes its own tasks. It follows them, and the file's signal."""
        self.callers: list[Address] = []
        """The node of each call that waits for it, with this node as its seeder."""
        self.trace = Trace()
        self._cache = cache
        self._revoke = revoke
        self._requests = [request]
        """The one whose credentials are used, then the later ones."""
        self._failed: dict[BlobRef, Unavailable] = {}
        """The error of each repository that it has left."""
        self._is_whole = request.is_whole
        self._is_for_this_host = False
        self._signs = 0
        self._stack = ExitStack()
        self.opened.add_done_callback(retrieve_error)
        self.finished.add_done_callback(retrieve_error)

    # For clients

    def add_client(self, request: BlobRequest) -> None:
        """A client waits for it. The first one decides whether a prefetch goes on to the end."""
        if not self.requested.done():
            self.requested.set_result(None)
            self._is_whole = request.is_whole
            if self.file is not None and request != self.first:
                self.file.window.want_all(request.is_whole)
        if not any(map(request.is_same_client, self._requests)):
            self._requests.append(request)
            del self._requests[1 : 1 - _MAX_REQUESTS]
        self._is_for_this_host |= request.is_for_this_host
        self.trace.is_for_this_host = self._is_for_this_host and self.file is not None

    def gets_from_origin(self, run: ByteRange | None) -> bool:
        """Whether it has or fetches ``run``, or else all of the blob, without any other node."""
        if self.first.may_use_peers and not self.trace.uses_origin:
            return False
        if self.file is None or self.file.window.wants_all:
            return True
        return run is not None and self.file.window.is_coming(run)

    @contextmanager
    def called(self, caller: Address) -> Iterator[None]:
        """Another node's call waits for it during the block."""
        self.callers.append(caller)
        try:
            yield
        finally:
            self.callers.remove(caller)

    async def wait_opened(self) -> BlobFile:
        """The file, or the download's error. A cancellation does not affect other callers."""
        return await shield(self.opened)

    async def wait_finished(self) -> None:
        """Raises the download's error. A cancellation does not affect other callers."""
        await shield(self.finished)

    # For sources

    @property
    def request(self) -> BlobRequest:
        """The request whose credentials are used."""
        return self._requests[0]

    def use_latest_credentials(self, refusal: Denied) -> bool:
        """Drop the credentials in use. False if there are no others."""
        if len(self._requests) < 2:
            return False
        self._report(refusal)
        self._requests[0] = self._requests.pop()
        return True

    def use_other_repository(self, error: Unavailable) -> bool:
        """The one in use has failed. False unless a client has named one that has not."""
        self._failed[self.request.blob] = error
        others = [each for each in self._requests if each.blob not in self._failed]
        if others:
            self._requests = [others.pop(), *others]
            return True
        return False

    def _report(self, refusal: Denied) -> None:
        """A refusal of a download ends the client's permissions, as that of a check does."""
        self._revoke(self.request.blob, self.request.credentials, refusal)

    @property
    def progress(self) -> int:
        """It changes with each sign of progress."""
        return self._signs + (self.file.progress if self.file is not None else 0)

    @property
    def received(self) -> int:
        """Bytes that its file has got since it was opened."""
        return self.file.received if self.file is not None else 0

    @property
    def is_waited_for(self) -> bool:
        """Whether its sources are behind."""
        return self.file is None or self.file.window.is_waited_for

    def note_progress(self, *_: object) -> None:
        """No byte has come, but the wait has a good reason and an end."""
        self._signs += 1

    async def open(self, size: int, age_s: float = math.inf) -> BlobFile:
        """The file; it is made at the first call. ``age_s`` is that of the client's permission.

        Raises `SizeMismatch` if the size differs from an earlier one, and `Unavailable` if it is
        impossible or the download has ended.
        """
        if (file := self.file) is None:
            file = await self._cache.create(self.digest, size, self.first.origins[0])
            try:
                if self.finished.done():
                    raise Unavailable(f"the download of {self.digest} has ended")
                self.authorized_at = monotonic() - age_s
                file.may_differ_from_origin = not self._is_whole
                file.window.want_all(self._is_whole)
                self.use(file)
            finally:
                self._cache.release(file)
            await _wait_for_reader(file)
        if file.size != size:
            raise SizeMismatch(
                f"sources disagree on the size of {self.digest}: {file.size} and {size}"
            )
        return file

    # For `Downloads`

    def use(self, file: BlobFile) -> None:
        """Fill an open file. From now on its readers wait for missing pieces."""
        if (handle := self._cache.hold(file)) is not None:
            self._stack.enter_context(handle)
        self._stack.enter_context(file.window.downloading())
        self._stack.enter_context(self.changed.following(file.changed))
        self.file = file
        self.trace.is_for_this_host = self._is_for_this_host
        self.opened.set_result(file)
        self.changed.notify()

    def end(self, error: EagleError | None) -> None:
        """Give the outcome to all who wait, and release the file."""
        if isinstance(error, Denied):
            self._report(error)
            error = next(iter(self._failed.values()), error)  # their clients were not refused
        if not self.opened.done():
            has_failed = not isinstance(error, Denied | Downgrade | Unverifiable)
            self.trace.is_for_this_host = self._is_for_this_host and has_failed
            self.opened.set_exception(error or Unavailable(f"{self.digest} was not fetched"))
        if error is None:
            self.finished.set_result(None)
        else:
            self.finished.set_exception(error)
        self._stack.close()


def unexpected(download: Download, error: BaseException) -> Unavailable:
    """Log the traceback of a bug. Returns the error for clients."""
    log.error("a source of %s has failed", download.digest, exc_info=error)
    return Unavailable(f"a source of {download.digest} has raised {type(error).__name__}")


async def _wait_for_reader(file: BlobFile) -> None:
    """A window is filled only ahead of its readers."""
    if file.window.is_sliding:
        with suppress(TimeoutError):
            async with clock.timeout(_FIRST_READER_S):
                await file.changed.until(file.window.wanted)
