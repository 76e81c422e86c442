"""Verified, resumable downloads of images and files from the node's proxy, with a progress bar."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import io
import json
import os
import shutil
import tarfile
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Self, TypeVar

import aiohttp
from msgspec import Struct
from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    ProgressColumn,
    Task,
    TaskID,
    TextColumn,
    TimeRemainingColumn,
)
from rich.progress import Progress as Bars
from rich.text import Text
from yarl import URL

from eagle_node.common.errors import DigestMismatch, EagleError, Unavailable
from eagle_node.common.files import write_atomically
from eagle_node.common.net import error_text
from eagle_node.common.tasks import first_error
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, digest_hex, digest_of, parse_digest
from eagle_node.registry.images import (
    ALL,
    BlobDescriptor,
    ImageReference,
    ManifestSelector,
    all_image_blobs,
    image_config,
    parse_platform,
)
from eagle_node.registry.names import Repository
from eagle_node.registry.responses import MANIFESTS

T = TypeVar("T")


class _Speed(ProgressColumn):
    """``12.3 MiB/s``, in the units of the sizes beside it."""

    def render(self, task: Task) -> Text:
        """The rate of the last seconds."""
        speed = task.finished_speed or task.speed
        return Text(f"{format_size(speed)}/s" if speed else "–", style="progress.data.speed")


class Progress:
    """Progress bars on standard error, if that is a terminal."""

    def __init__(self, *, total: int | None, quiet: bool) -> None:
        console = Console(stderr=True)
        self._bars = Bars(
            TextColumn("{task.description}"),
            BarColumn(),
            DownloadColumn(binary_units=True),
            _Speed(),
            TimeRemainingColumn(compact=True),
            TextColumn("{task.fields[split]}"),
            console=console,
            transient=True,
            disable=quiet or not console.is_terminal,
        )
        self._total = total
        self._all: TaskID | None = None

    def __enter__(self) -> Self:
        self._bars.start()
        self._all = self._bars.add_task("all", total=self._total, split="")
        return self

    def __exit__(self, *_: object) -> None:
        self._bars.stop()

    @property
    def is_shown(self) -> bool:
        return not self._bars.disable

    def show_sources(self, split: str) -> None:
        """Show the bytes per source beside the total."""
        if self._all is not None:
            self._bars.update(self._all, split=split)

    @contextmanager
    def item(self, name: str, size: int | None) -> Iterator[Callable[[int], None]]:
        """A bar for one blob, while the block lasts. Yields the function that advances it."""
        bar = self._bars.add_task(name.removeprefix("sha256:")[:12], total=size, split="")

        def advance(count: int) -> None:
            self._bars.advance(bar, count)
            if self._all is not None:
                self._bars.advance(self._all, count)

        try:
            yield advance
        finally:
            self._bars.remove_task(bar)


_READ_TIMEOUT_S = 120.0
"""By then the node has tried all its sources."""
_CHUNK = 1 << 20
_ATTEMPTS = 3
"""Each attempt resumes the previous one."""
ByteCounter = Callable[[int], None]
"""Called with the size of each chunk."""


class DownloadRefused(EagleError):
    """The node or the origin answers with a 4xx status."""


class VerifiedManifest(Struct, frozen=True, kw_only=True):
    """A manifest's original bytes and their digest."""

    digest: Digest
    media_type: str
    body: bytes


class Source(Struct, frozen=True):
    """The path of a blob or file at the proxy, and its expected digest."""

    path: str
    query: Mapping[str, str]
    digest: Digest
    size: int | None = None
    """Bytes, where that is known."""


class ResolvedFile(Struct, frozen=True):
    """The digest and size of a file."""

    digest: Digest
    size: int
    trust: str
    """``first``: recorded by this call; ``recorded``: known before; ``new``: replaced."""


def blob_source(repository: Repository, digest: Digest, size: int | None = None) -> Source:
    """A blob of a repository."""
    return Source(
        f"/v2/{repository.name}/blobs/{digest}", {"ns": repository.registry}, digest, size
    )


def file_source(url: str, digest: Digest, size: int | None = None) -> Source:
    """A file of an HTTP server."""
    return Source("/eagle/v1/file", {"url": url, "digest": digest}, digest, size)


class Fetcher:
    """A client of the node's proxy. The node passes ``authorization`` on to the origin."""

    def __init__(self, proxy: str, *, authorization: str | None = None) -> None:
        self._proxy = proxy.rstrip("/")
        self._headers = {"X-Eagle-Node": "get", "Accept-Encoding": "identity"}
        if authorization is not None:
            self._headers["Authorization"] = authorization
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=5.0, sock_read=_READ_TIMEOUT_S)
        self._session = aiohttp.ClientSession(
            timeout=timeout, headers=self._headers, read_bufsize=_CHUNK, auto_decompress=False
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._session is not None:
            await self._session.close()

    async def manifest(self, image: ImageReference) -> VerifiedManifest:
        """A manifest or index; `DownloadRefused`, `Unavailable` or `DigestMismatch`."""
        path = f"/v2/{image.repository.name}/manifests/{image.reference}"
        query = {"ns": image.repository.registry}
        headers = {"Accept": ", ".join(MANIFESTS)}
        async with self._get(path, query, headers) as response:
            body, media_type = await response.read(), response.content_type
        digest = digest_of(body)
        if ":" in image.reference and digest != image.reference:
            raise DigestMismatch(f"asked for {image} and got {digest}")
        return VerifiedManifest(digest=digest, media_type=media_type, body=body)

    async def resolve(
        self, url: str, *, trust_new: bool, progress: Callable[[int], None]
    ) -> ResolvedFile:
        """The digest of the file at ``url``; `DownloadRefused` if it differs from the recorded one.

        ``progress`` gets the total bytes so far if the node has to download the file.
        """
        assert self._session is not None, "used outside of its `async with`"
        query = {"url": url, **({"accept": "new"} if trust_new else {})}
        with self._translated():
            response = await self._session.post(
                URL(self._proxy + "/eagle/v1/resolve").with_query(query)
            )
        try:
            await self._raise_for_status(response)
            while True:
                with self._translated():
                    line = await response.content.readline()
                match json.loads(line or b"{}"):
                    case {"received": int(received)}:
                        progress(received)
                    case {"digest": str(digest), "size": int(size), "trust": str(trust)}:
                        return ResolvedFile(parse_digest(digest), size, trust)
                    case {"error": str(reason), "status": int(status)}:
                        raise (Unavailable if status >= 500 else DownloadRefused)(reason)
                    case _:
                        raise Unavailable(
                            f"{self._proxy} closed the connection before it sent the digest"
                        )
        finally:
            response.release()

    async def to_file(self, source: Source, path: Path, progress: ByteCounter) -> int:
        """Download ``source`` to ``path`` and return its size.

        It is ``.NAME.part`` until it is verified. A later call resumes that file; a digest mismatch
        deletes it.
        """
        part = path.with_name(f".{path.name}.part")
        try:
            with part.open("a+b") as file:
                _lock(file, path)
                try:
                    size = await self._resume(source, file, progress)
                    file.flush()
                    await asyncio.to_thread(os.fsync, file.fileno())
                    os.replace(part, path)
                except DigestMismatch:
                    part.unlink(missing_ok=True)
                    raise
                finally:
                    if not os.fstat(file.fileno()).st_size:
                        part.unlink(missing_ok=True)
        except OSError as error:
            raise EagleError(f"cannot write {part}: {error.strerror}") from error
        return size

    async def to_stream(
        self, source: Source, stream: BinaryIO | None, progress: ByteCounter
    ) -> int:
        """Write ``source`` to ``stream``, or discard it. Returns its size.

        `DigestMismatch` can come only after the last byte.
        """
        digest, size = hashlib.sha256(), 0
        async with self._get(source.path, source.query, {}) as response:
            async for chunk in self._chunks(response):
                digest.update(chunk)
                size += len(chunk)
                if stream is not None:
                    await asyncio.to_thread(stream.write, chunk)
                progress(len(chunk))
        _check(source, digest.hexdigest())
        return size

    async def _resume(self, source: Source, file: BinaryIO, progress: ByteCounter) -> int:
        digest, size = await asyncio.to_thread(_hash_of, file)
        progress(size)
        for attempt in range(_ATTEMPTS):
            try:
                if source.size is None or size < source.size:
                    headers = {"Range": f"bytes={size}-"} if size else {}
                    async with self._get(source.path, source.query, headers) as response:
                        if response.status != 206 and size:
                            file.truncate(0)
                            progress(-size)
                            digest, size = hashlib.sha256(), 0
                        async for chunk in self._chunks(response):
                            file.write(chunk)
                            digest.update(chunk)
                            size += len(chunk)
                            progress(len(chunk))
                break
            except _RangeNotSatisfiable:
                break
            except Unavailable:
                if attempt == _ATTEMPTS - 1:
                    raise
        _check(source, digest.hexdigest())
        return size

    async def _chunks(self, response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
        while True:
            with self._translated():
                chunk = await response.content.read(_CHUNK)
            if not chunk:
                return
            yield chunk

    @contextlib.asynccontextmanager
    async def _get(
        self, path: str, query: Mapping[str, str], headers: Mapping[str, str]
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        assert self._session is not None, "used outside of its `async with`"
        url = URL(self._proxy + path).with_query(query)
        with self._translated():
            response = await self._session.get(url, headers=headers)
        try:
            await self._raise_for_status(response)
            yield response
        finally:
            response.release()

    async def _raise_for_status(self, response: aiohttp.ClientResponse) -> None:
        if response.status == 416:
            raise _RangeNotSatisfiable
        if response.status not in (200, 206):
            with self._translated():
                message = _message(await response.read())
            kind = Unavailable if response.status >= 500 else DownloadRefused
            raise kind(f"{response.status} {response.reason}: {message}")

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except aiohttp.ClientConnectorError as error:
            raise Unavailable(
                f"no node answers at {self._proxy}: {error_text(error)}; start one with "
                "eagle-node run, or name another with --proxy"
            ) from error
        except (aiohttp.ClientError, TimeoutError) as error:
            raise Unavailable(f"{self._proxy}: {error_text(error)}") from error


class _RangeNotSatisfiable(EagleError):
    """Status 416: the partial file is already complete."""


def _lock(file: BinaryIO, path: Path) -> None:
    """Lock the partial file against a second ``get``."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise EagleError(f"another eagle-node get is writing {path}") from error


def _hash_of(file: BinaryIO) -> tuple[hashlib._Hash, int]:
    """Hash a partial file; returns hash and size, and leaves the position at its end."""
    digest, size = hashlib.sha256(), 0
    file.seek(0)
    while chunk := file.read(_CHUNK):
        digest.update(chunk)
        size += len(chunk)
    return digest, size


def _check(source: Source, found: str) -> None:
    if f"sha256:{found}" != source.digest:
        raise DigestMismatch(f"asked for {source.digest} and got sha256:{found}; discarded")


def _message(body: bytes) -> str:
    """The message of an OCI error answer, or its beginning."""
    try:
        return str(json.loads(body)["errors"][0]["message"])
    except (ValueError, LookupError, TypeError):
        return repr(body[:200])


_MAX_PARALLEL_BLOBS = 4
_OCI_LAYOUT = json.dumps({"imageLayoutVersion": "1.0.0"})
_REF_NAME = "org.opencontainers.image.ref.name"
_FULL_NAME = "io.containerd.image.name"
"""containerd, docker and podman read the image name from this annotation."""


class ImageContents(Struct, frozen=True, kw_only=True):
    """An image's manifests and the blobs that they name."""

    image: ImageReference
    top: VerifiedManifest
    """The manifest or index that ``index.json`` refers to."""
    manifests: tuple[VerifiedManifest, ...]
    """Image manifests, without indexes."""
    indexes: tuple[VerifiedManifest, ...] = ()
    blobs: tuple[BlobDescriptor, ...] = ()

    @property
    def size(self) -> int:
        """Bytes of the blobs."""
        return sum(blob.size for blob in self.blobs)


async def resolve(fetcher: Fetcher, image: ImageReference, platform: str) -> ImageContents:
    """The manifests of ``image`` for a platform, or for ``all``; empty: for this host.

    A single-platform image is accepted unless ``platform`` names another one.
    """
    wanted = parse_platform(platform)

    async def read(digest: Digest) -> VerifiedManifest:
        return await fetcher.manifest(ImageReference(image.repository, digest))

    async def config(manifest: VerifiedManifest) -> bytes:
        return await _config(fetcher, image, manifest)

    selector = ManifestSelector(image=str(image), read=read, read_config=config)
    top = await fetcher.manifest(image)
    chosen = await selector.select(top, wanted, strict=bool(platform))
    manifests, indexes = chosen.images, chosen.indexes
    if wanted != ALL:
        # Windows images have one manifest per OS version: use the first.
        manifests, indexes = manifests[:1], ()
    blobs = {
        blob.digest: blob
        for each in manifests
        for blob in all_image_blobs(each.body, image=str(image))
    }
    return ImageContents(
        image=image,
        top=next(iter(indexes), manifests[0]),
        manifests=tuple(manifests),
        indexes=tuple(indexes),
        blobs=tuple(blobs.values()),
    )


async def to_layout(
    fetcher: Fetcher, contents: ImageContents, directory: Path, progress: Progress
) -> None:
    """Write an OCI image layout, or add to the one that is there (OCI image-spec, image-layout.md).

    Blobs that are there already are kept; ``index.json``, which names the image, is written last.
    """
    blobs = directory / "blobs" / "sha256"
    try:
        _prepare(directory)
        await _fetch_all(fetcher, contents, blobs, progress)
        for each in (*contents.indexes, *contents.manifests):
            write_atomically(blobs / digest_hex(each.digest), each.body)
        write_atomically(directory / "index.json", _index(directory / "index.json", contents))
    except OSError as error:
        raise EagleError(f"cannot write {directory}: {error.strerror}") from error


async def to_archive(
    fetcher: Fetcher, contents: ImageContents, out: Path | BinaryIO, progress: Progress
) -> None:
    """Write what ``docker load`` reads: a tar of an OCI layout with docker's ``manifest.json``.

    For a file, blobs are kept in ``.NAME.parts`` until it is complete, so that a later call
    resumes.
    """
    if len(contents.manifests) != 1:
        raise EagleError("an archive holds one platform; name it with --platform")
    if not isinstance(out, Path):
        with tempfile.TemporaryDirectory(prefix=".eagle-get-") as name:
            await asyncio.to_thread(
                _pack, await _docker_layout(fetcher, contents, name, progress), out
            )
        return
    parts = out.with_name(f".{out.name}.parts")
    try:
        parts.mkdir(exist_ok=True)
        layout, packed = (
            await _docker_layout(fetcher, contents, parts, progress),
            parts / "image.tar",
        )
        with packed.open("wb") as file:
            await asyncio.to_thread(_pack, layout, file)
        os.replace(packed, out)
        await asyncio.to_thread(shutil.rmtree, parts)
    except OSError as error:
        raise EagleError(f"cannot write {out}: {error.strerror}") from error


async def _docker_layout(
    fetcher: Fetcher, contents: ImageContents, parent: Path | str, progress: Progress
) -> Path:
    """Write or resume the layout in ``parent`` that becomes the archive."""
    layout = Path(parent) / digest_hex(contents.top.digest)
    await to_layout(fetcher, contents, layout, progress)
    (layout / "manifest.json").write_text(json.dumps([_docker_entry(contents)]))
    return layout


async def to_cache(fetcher: Fetcher, contents: ImageContents, progress: Progress) -> None:
    """Read every blob to its end, so that the node has all of them."""
    slots = asyncio.Semaphore(_MAX_PARALLEL_BLOBS)

    async def read(blob: BlobDescriptor) -> None:
        async with slots:
            source = blob_source(contents.image.repository, blob.digest, blob.size)
            with progress.item(blob.digest, blob.size) as advance:
                await fetcher.to_stream(source, None, advance)

    await gather_or_cancel([read(blob) for blob in contents.blobs])


async def _config(fetcher: Fetcher, image: ImageReference, manifest: VerifiedManifest) -> bytes:
    """The manifest's image config; empty if it has none."""
    if (named := image_config(manifest.body)) is None:
        return b""
    content = io.BytesIO()
    source = blob_source(image.repository, named.digest, named.size)
    await fetcher.to_stream(source, content, lambda _: None)
    return content.getvalue()


def _prepare(directory: Path) -> None:
    """Create a layout unless there is one. Refuses other non-empty directories."""
    if directory.exists() and not (directory / "oci-layout").exists():
        empty = directory.is_dir() and not any(directory.iterdir())
        if not empty:
            raise EagleError(f"{directory} exists and is not an OCI layout; choose another -o")
    (directory / "blobs" / "sha256").mkdir(parents=True, exist_ok=True)
    write_atomically(directory / "oci-layout", _OCI_LAYOUT.encode())


async def _fetch_all(
    fetcher: Fetcher, contents: ImageContents, blobs: Path, progress: Progress
) -> None:
    slots = asyncio.Semaphore(_MAX_PARALLEL_BLOBS)

    async def download(blob: BlobDescriptor) -> None:
        async with slots:
            path = blobs / digest_hex(blob.digest)
            with progress.item(blob.digest, blob.size) as advance:
                if await asyncio.to_thread(_is_complete, path, blob):
                    advance(blob.size)
                    return
                source = blob_source(contents.image.repository, blob.digest, blob.size)
                await fetcher.to_file(source, path, advance)

    await gather_or_cancel([download(blob) for blob in contents.blobs])


def _is_complete(path: Path, blob: BlobDescriptor) -> bool:
    """Whether ``path`` has the blob's size and digest."""
    try:
        if path.stat().st_size != blob.size:
            return False
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest() == digest_hex(blob.digest)
    except FileNotFoundError:
        return False


async def gather_or_cancel(work: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
    """Run concurrently; the first error cancels the rest and is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in work]
    except BaseExceptionGroup as failed:
        raise first_error(failed) from None
    return [task.result() for task in tasks]


def _index(path: Path, contents: ImageContents) -> bytes:
    """The layout's index with this image in it; one of the same name is replaced."""
    name = str(contents.image.reference)
    kept: list[Any] = []
    if path.exists():
        try:
            kept = json.loads(path.read_text())["manifests"]
        except (ValueError, LookupError, TypeError) as error:
            raise EagleError(
                f"{path} is not the index of an OCI layout; choose another -o"
            ) from error
    kept = [each for each in kept if _name_of(each) != name]
    named = {
        "mediaType": contents.top.media_type,
        "digest": contents.top.digest,
        "size": len(contents.top.body),
        "annotations": {_REF_NAME: name, _FULL_NAME: str(contents.image)},
    }
    document = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [*kept, named],
    }
    return json.dumps(document, indent=2).encode()


def _name_of(descriptor: Any) -> str:
    annotations = descriptor.get("annotations") if isinstance(descriptor, dict) else None
    return str(annotations.get(_REF_NAME, "")) if isinstance(annotations, dict) else ""


def _docker_entry(contents: ImageContents) -> dict[str, Any]:
    """The image in ``manifest.json`` (docker's image specification v1.2)."""
    document = json.loads(contents.manifests[0].body)
    layers = [f"blobs/sha256/{digest_hex(layer['digest'])}" for layer in document["layers"]]
    tagged = ":" not in contents.image.reference
    return {
        "Config": f"blobs/sha256/{digest_hex(document['config']['digest'])}",
        "RepoTags": [str(contents.image)] if tagged else None,
        "Layers": layers,
    }


def _pack(layout: Path, out: BinaryIO) -> None:
    with tarfile.open(fileobj=out, mode="w|", format=tarfile.PAX_FORMAT) as tar:
        for path in sorted(layout.rglob("*")):
            if path.is_file():
                tar.add(path, arcname=str(path.relative_to(layout)), filter=_anonymous)


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    member.mode = 0o644
    return member
