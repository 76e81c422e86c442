"""Directories, S3, Google Cloud Storage and Azure Blob Storage, through the obstore library.

URLs look like ``s3://bucket/prefix?endpoint=http://127.0.0.1:9000&allow_http=true``. They never
hold credentials, since URLs end up in logs and process lists: drivers take them from the
environment, as the stores' own tools do.

Large blobs are uploaded in parts and downloaded in windows. So memory is bounded, and no single
request has to last longer than its deadline. This module is imported only when a store is opened.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import obstore
from obstore.exceptions import BaseError
from obstore.store import LocalStore, MemoryStore, ObjectStore, from_url

from eagle_node.common import clock
from eagle_node.common.errors import NoSpace, StartError, Unavailable, UsageError
from eagle_node.common.tasks import TaskSet
from eagle_node.common.threads import start_thread
from eagle_node.storage.interface import BlobNotFound, ObjectInfo, check_name
from eagle_node.storage.urls import parse_bucket_options, parse_directory

log = logging.getLogger(__name__)
_FULL = re.compile(r"\(os error (?:28|122)\)")
"""ENOSPC and EDQUOT (errno.h of Linux), as the library spells them."""
_QUERY = re.compile(r"\?[^\s)\"']+")
"""Queries of URLs hold signatures."""
_NO_AUTHORITIES = "No CA certificates were loaded"
"""obstore's debug text on a host without CA certificates, even for plain HTTP."""


@contextmanager
def translated(name: str) -> Iterator[None]:
    """Translate obstore's errors to `BlobNotFound`, `NoSpace` or `Unavailable`."""
    try:
        yield
    except FileNotFoundError as error:
        raise BlobNotFound(f"{name} is not in the blob store") from error
    except TimeoutError as error:
        raise Unavailable(f"the blob store does not answer about {name}") from error
    except (BaseError, OSError) as error:
        text = f"the blob store failed for {name}: {first_line(error)}"
        if _FULL.search(str(error)):
            raise NoSpace(text) from error
        raise Unavailable(text) from error


def first_line(error: BaseException) -> str:
    """What ``error`` says, without the library's debug text and without queries of URLs."""
    if _NO_AUTHORITIES in str(error):
        return (
            "this host has no certificate authorities; install ca-certificates, or name a file of "
            "them in SSL_CERT_FILE"
        )
    return _QUERY.sub("?…", str(error).partition("\n")[0])


class UploadSource:
    """Yields chunks that must add up to ``size``; an async iterator.

    obstore aborts a multipart upload only if its source raises. A cancelled upload would leave
    hidden parts in the bucket, which cost money. So `stop` makes the current and all later
    iterations raise.
    """

    def __init__(self, name: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        self._name = name
        self._chunks = chunks
        self._size = size
        self._left = size
        self._stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.error: BaseException | None = None
        """What ended the source early."""
        self._yielded_at = clock.now()

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        step = asyncio.ensure_future(self._step())
        either: set[asyncio.Future[Any]] = {step, self._stopped}
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        finally:
            step.cancel()
            await asyncio.gather(step, return_exceptions=True)
        if self._stopped.done():
            raise Unavailable(f"the upload of {self._name} was stopped")
        if (chunk := step.result()) is None:
            raise StopAsyncIteration
        self._yielded_at = clock.now()
        return chunk

    def has_yielded_within(self, seconds: float) -> bool:
        """Whether the upload has taken a chunk in the last ``seconds``."""
        return clock.now() - self._yielded_at < seconds

    def stop(self) -> None:
        """End the source; a step that waits for a chunk is cancelled."""
        if not self._stopped.done():
            self._stopped.set_result(None)

    async def _step(self) -> bytes | None:
        try:
            chunk = await anext(self._chunks, None)
            self._left -= len(chunk or b"")
            if self._left < 0 or (chunk is None and self._left):
                was = "more" if self._left < 0 else "fewer"
                raise Unavailable(f"{self._name} has {was} than {self._size} bytes; not stored")
        except BaseException as error:
            self.error = error
            raise
        return chunk


_PART_SIZE = 8 << 20
"""Size of a multipart upload's parts (S3 requires 5 MiB). Smaller blobs take one request."""
_MAX_PARTS = 9_000
"""S3 allows 10,000 parts."""
_MAX_PARALLEL_PARTS = 4
_WINDOW = 64 << 20
"""Bytes that one download request asks for."""
_CHUNK = 256 << 10
"""Bytes that a download yields at a time, at least."""
_REQUEST_S = 300.0
"""Seconds that a part or a window may take."""
_STALL_S = 15.0
"""Seconds that a small request, or one chunk of a download, may take."""
_STAGED = re.compile(r"\A[0-9a-f]{64}#[0-9]+\Z")
"""The name of obstore's temporary file for the upload of a blob. Other files may be anybody's."""


class ObstoreStorage:
    """A `Storage` over any obstore store.

    ``stall_s`` is the timeout for small requests, and for each chunk of a download. An upload in
    one request, or to a directory, fails after ``request_s`` without progress. A cancelled one has
    ``abort_s`` to delete its parts.
    """

    def __init__(
        self,
        store: ObjectStore,
        *,
        stall_s: float = _STALL_S,
        request_s: float = _REQUEST_S,
        abort_s: float = 3.0,
    ) -> None:
        self.store = store
        self._stall_s = stall_s
        self._request_s = request_s
        self._abort_s = abort_s

    async def stat(self, name: str) -> ObjectInfo:
        """`Storage.stat`, by one ``HEAD`` request."""
        with translated(check_name(name)):
            async with clock.timeout(self._stall_s):
                meta = await obstore.head_async(self.store, name)
        return ObjectInfo(name=name, size=meta["size"])

    async def upload(self, name: str, chunks: AsyncIterator[bytes], *, size: int) -> None:
        """`Storage.upload`; a blob larger than one part is a multipart upload.

        A missing bucket raises `Unavailable`, not `BlobNotFound`.
        """
        source = UploadSource(check_name(name), chunks, size=size)
        try:
            if size <= _PART_SIZE:
                content = b"".join([chunk async for chunk in source])
                with translated(name):
                    async with clock.timeout(self._request_s):
                        await obstore.put_async(self.store, name, content, use_multipart=False)
            else:
                await self._put_parts(name, source, size)
        except BlobNotFound as error:
            if error is source.error:
                raise
            message = "the bucket or directory that --blob-store names does not exist"
            raise Unavailable(message) from error
        finally:
            source.stop()

    async def download(
        self, name: str, *, start: int = 0, stop: int | None = None
    ) -> AsyncIterator[bytes]:
        """`Storage.download`, by a `stat` and then a series of range requests."""
        size = (await self.stat(name)).size
        stop = size if stop is None else min(stop, size)
        for offset in range(start, stop, _WINDOW):
            async for chunk in self._window(name, offset, min(offset + _WINDOW, stop)):
                yield chunk

    async def delete(self, name: str) -> None:
        """`Storage.delete`; stores that report a missing blob as an error succeed too."""
        with suppress(BlobNotFound), translated(check_name(name)):
            async with clock.timeout(self._stall_s):
                await obstore.delete_async(self.store, name)

    async def list(self, prefix: str = "") -> AsyncIterator[ObjectInfo]:
        """`Storage.list`, which fetches one batch at a time."""
        below = check_name(prefix) if prefix else None
        with translated(f"{prefix}/"):
            batches = aiter(obstore.list(self.store, below))
            while (batch := await self._next(batches)) is not None:
                for meta in batch:
                    yield ObjectInfo(name=meta["path"], size=meta["size"])

    async def _put_parts(self, name: str, source: UploadSource, size: int) -> None:
        part_size = max(_PART_SIZE, -(-size // _MAX_PARTS))
        putting = obstore.put_async(
            self.store, name, source, chunk_size=part_size, max_concurrency=_MAX_PARALLEL_PARTS
        )
        upload = asyncio.ensure_future(putting)
        is_moving = partial(source.has_yielded_within, self._request_s)
        # The library limits each request to a bucket, but no write to a directory.
        timeout_s = self._request_s if isinstance(self.store, LocalStore) else None
        try:
            with translated(name):
                async with clock.timeout(timeout_s, unless=is_moving):
                    await asyncio.wait({upload})
        except (asyncio.CancelledError, Unavailable):
            source.stop()
            await asyncio.wait({upload}, timeout=self._abort_s)
            raise
        finally:
            upload.cancel()
        if source.error is not None:
            raise source.error from upload.exception()
        with translated(name):
            upload.result()

    async def _window(self, name: str, start: int, stop: int) -> AsyncIterator[bytes]:
        with translated(name):
            async with clock.timeout(self._stall_s):
                found = await obstore.get_async(self.store, name, options={"range": (start, stop)})
            left = stop - start
            chunks = aiter(found.stream(min_chunk_size=_CHUNK))
            while (chunk := await self._next(chunks)) is not None:
                left -= len(chunk)
                yield bytes(chunk)
        if left:
            raise Unavailable(f"{name} was truncated while it was read")

    async def _next[T](self, items: AsyncIterator[T]) -> T | None:
        """The next item, or None at the end. Raises TimeoutError after a stall."""
        async with clock.timeout(self._stall_s):
            return await anext(items, None)


@asynccontextmanager
async def open_file(url: str) -> AsyncIterator[ObstoreStorage]:
    """Open ``file:///DIRECTORY``, creating it if necessary.

    Temporary files of killed uploads are removed. Raises `UsageError` for an invalid URL, and
    `StartError` if the directory cannot be used.
    """
    directory = parse_directory(url)
    try:
        async with clock.timeout(_STALL_S):  # a network file system may hang
            await start_thread(partial(directory.mkdir, parents=True, exist_ok=True))
        store = LocalStore(directory)
    except (BaseError, OSError) as error:
        is_late = isinstance(error, TimeoutError)
        reason = "its file system does not answer" if is_late else first_line(error)
        raise StartError(f"cannot use blob store {directory} (--blob-store): {reason}") from error
    async with TaskSet() as tasks:
        tasks.spawn(_remove_staged(directory), name="storage-clean-up")
        yield ObstoreStorage(store)


async def _remove_staged(directory: Path) -> None:
    """Remove temporary upload files older than `_REQUEST_S`; other nodes may write newer ones.

    A second pass removes the files of an upload that was killed just now.
    """
    for pause_s in (0.0, _REQUEST_S + 1):
        await asyncio.sleep(pause_s)
        await start_thread(_remove_older, directory, time.time() - _REQUEST_S)


def _remove_older(directory: Path, since: float) -> None:
    for folder, _, names in os.walk(directory):
        for name in filter(_STAGED.search, names):
            path = Path(folder, name)
            try:
                if path.stat().st_mtime < since:
                    path.unlink()
                    log.info("removed incomplete upload %s", path)
            except OSError as error:
                log.info("cannot remove incomplete upload %s: %s", path, error.strerror)


@asynccontextmanager
async def open_memory(_: str) -> AsyncIterator[ObstoreStorage]:
    """``memory://``: an empty store that lasts as long as it is open."""
    yield ObstoreStorage(MemoryStore())


@asynccontextmanager
async def open_bucket(url: str) -> AsyncIterator[ObstoreStorage]:
    """``s3://BUCKET/PREFIX``, ``gs://BUCKET/PREFIX`` or ``az://ACCOUNT/CONTAINER/PREFIX``.

    Credentials come from the environment (``AWS_*``, ``GOOGLE_*``, ``AZURE_*``) or the machine's
    own identity. An option that is not in the URL is not passed on, since it would replace the
    environment's. Raises `UsageError` for an invalid URL or option.
    """
    settings = parse_bucket_options(url)
    parts = urlsplit(url)
    location = parts.netloc + parts.path
    client: Any = {
        "allow_http": settings.pop("allow_http", False),
        "connect_timeout": timedelta(seconds=3),
        "timeout": timedelta(seconds=_REQUEST_S),
        "user_agent": "eagle-node",
    }
    if parts.scheme == "az":
        # Whatever its documentation says, the library takes the first part for the container.
        settings["account_name"], _, location = location.partition("/")
    if parts.scheme == "gs" and "endpoint" in settings:
        settings["base_url"] = settings.pop("endpoint")
    if parts.scheme == "gs" and settings.get("skip_signature"):
        # Without it the library asks the instance's metadata server for a token all the same.
        settings["credential_provider"] = lambda: {"token": "", "expires_at": None}
    settings["retry_config"] = {"max_retries": 3, "retry_timeout": timedelta(seconds=10)}
    try:
        store = from_url(f"{parts.scheme}://{location}", client_options=client, **settings)
    except (BaseError, ValueError) as error:
        raise UsageError(f"--blob-store cannot be opened: {first_line(error)}") from error
    yield ObstoreStorage(store)
