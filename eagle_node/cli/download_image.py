"""Verified, resumable downloads of images and files from the node's proxy, with progress bars."""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import io
import json
import os
import shutil
import sys
import tarfile
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import aiohttp
from msgspec import Struct
from rich import progress
from rich.markup import escape
from rich.text import Text
from yarl import URL

from eagle_node.catalog.contents import collect_image, descriptor_of, stored_manifest, subject_of
from eagle_node.catalog.messages import Content, StoredManifest
from eagle_node.cli.output import new_console, print_notice
from eagle_node.common.errors import Denied, DigestMismatch, EagleError, Unavailable
from eagle_node.common.files import (
    exists,
    is_regular_file,
    locked_directory,
    partial_file,
    write_atomically,
)
from eagle_node.common.net import error_text, new_session
from eagle_node.common.tasks import map_concurrently, monotonic
from eagle_node.common.text import format_size, printable
from eagle_node.common.values import (
    Digest,
    digest_hex,
    digest_of,
    parse_digest,
    short_digest,
)
from eagle_node.config.load import run_command
from eagle_node.hub.quota import retry_at_quota_reset
from eagle_node.registry import images
from eagle_node.registry.endpoints import next_link
from eagle_node.registry.files import GitBlob
from eagle_node.registry.health import parse_retry_after
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.names import ImageReference, Reference, Repository
from eagle_node.registry.responses import MANIFESTS, OCI_INDEX
from eagle_node.registry.transport import USER_AGENT

Destination = Path | BinaryIO | None
"""None discards the bytes: they are only in the node's cache."""
Advance = Callable[[int], None]
"""Called with the size of each chunk."""
_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=5.0, sock_read=120.0)
"""Within two minutes the node has tried all its sources."""
_CHUNK = 1 << 20
_WRONG_ORIGIN = (
    "its origin, or a proxy on the way, has sent wrong bytes; try again, and if they stay wrong, "
    "have that server repaired"
)
_WRONG_PART = (
    "the partial file of an earlier run may have been wrong, and is deleted; run the same command "
    "again"
)
_ATTEMPTS = 3
"""Each attempt resumes the previous one."""
MAX_PARALLEL_BLOBS = 4
_MAX_LABEL = 32
_MAX_PAGES = 64
REF_NAME = "org.opencontainers.image.ref.name"
FULL_NAME = "io.containerd.image.name"
"""containerd, docker and podman read the image name from this annotation."""


class _Speed(progress.ProgressColumn):
    """``12.3 MiB/s``, in the units of the sizes beside it."""

    def render(self, task: progress.Task) -> Text:
        speed = task.finished_speed or task.speed
        return Text(f"{format_size(speed)}/s" if speed else "–", style="progress.data.speed")


class ProgressBars(progress.Progress):
    """Bars on standard error, if that is a terminal. ``all`` is the bar of the total."""

    def __init__(self, total: int | None, *, quiet: bool) -> None:
        console = new_console(stderr=True)
        super().__init__(
            progress.TextColumn("{task.description}"),
            progress.BarColumn(),
            progress.DownloadColumn(binary_units=True),
            _Speed(),
            progress.TimeRemainingColumn(compact=True),
            progress.TextColumn("{task.fields[sources]}"),
            console=console,
            transient=True,
            disable=quiet or not console.is_terminal,
        )
        self.all = self.add_task("all", total=total, sources="")

    @contextmanager
    def bar(self, name: str, size: int | None) -> Iterator[Advance]:
        """A bar for one blob, while the block lasts."""
        label = short_digest(Digest(name)) if name.startswith("sha256:") else name[-_MAX_LABEL:]
        task = self.add_task(escape(printable(label)), total=size, sources="")

        def advance(count: int) -> None:
            self.advance(task, count)
            self.advance(self.all, count)

        try:
            yield advance
        finally:
            self.remove_task(task)


class VerifiedManifest(Struct, frozen=True):
    """A manifest or index, with the digest that was computed from its body."""

    digest: Digest
    media_type: str
    body: bytes


class Source(Struct, frozen=True):
    """The path of a blob or file at the proxy, its expected digest, and its size if known."""

    path: str
    query: Mapping[str, str]
    digest: Digest
    size: int | None
    git_blob: GitBlob | None = None
    """If there is one, `digest` is its hash function and its id."""

    def new_hash(self) -> hashlib._Hash:
        """The hash function of `digest`."""
        return self.git_blob.new_hash() if self.git_blob else hashlib.sha256()

    def hash_of(self, file: io.BufferedIOBase) -> hashlib._Hash:
        """The hash of the rest of ``file``; blocks."""
        return hashlib.file_digest(file, self.new_hash)


def blob_source(repository: Repository, digest: Digest, size: int | None = None) -> Source:
    """A blob at the proxy's registry API. ``?ns=`` names the registry, as containerd does."""
    path = f"/v2/{repository.name}/blobs/{digest}"
    return Source(path, {"ns": repository.registry}, digest, size)


def file_source(url: str, digest: Digest, size: int | None = None) -> Source:
    """A file of a web server, which the proxy fetches from ``url``."""
    return Source("/eagle/v1/file", {"url": url, "digest": digest}, digest, size)


class Fetcher:
    """A client of the node's proxy. The node passes ``authorization`` on to the origin.

    Calls wait for a hub's quota. They raise `Unavailable`, `DigestMismatch`, or `Denied` for a 4xx.
    """

    def __init__(self, proxy: str, authorization: str | None = None) -> None:
        self._proxy = proxy
        self._quota_reset_at = 0.0
        headers = {"X-Eagle-Node": "get", "User-Agent": USER_AGENT, "Accept-Encoding": "identity"}
        if authorization:
            headers["Authorization"] = authorization
        self._session = new_session(
            timeout=_TIMEOUT, headers=headers, read_bufsize=_CHUNK, auto_decompress=False
        )

    async def aclose(self) -> None:
        """Close the connections to the proxy."""
        await self._session.close()

    async def manifest(self, image: ImageReference) -> VerifiedManifest:
        """Fetch a manifest or index. Raises `DigestMismatch` unless it has the requested digest."""
        path = f"/v2/{image.repository.name}/manifests/{image.reference}"
        query = {"ns": image.repository.registry}
        headers = {"Accept": ", ".join(MANIFESTS)}
        async with self._request("GET", path, query, headers) as response:
            body = await response.read()
        digest = digest_of(body)
        if ":" in image.reference and digest != image.reference:
            raise DigestMismatch(f"asked for {image} and got {digest}")
        return VerifiedManifest(digest, response.content_type, body)

    async def document(self, path: str) -> tuple[bytes, list[str]]:
        """The body at a percent-encoded path and query, and the values of ``Link``."""
        async with self._request("GET", path, {}, {}) as response:
            return await response.read(), response.headers.getall("Link", [])

    async def resolve(self, url: str, advance: Advance, *, trust_new: bool) -> tuple[Source, str]:
        """The file at ``url``, and whether its digest is the ``first``, ``recorded`` or ``new``.

        The node may have to download the file. It refuses one that differs from the recorded one.
        Raises `EagleError` with the node's reason, or `Unavailable` if the connection ends early.
        """
        query = {"url": url} | ({"accept": "new"} if trust_new else {})
        seen = 0
        async with self._request("POST", "/eagle/v1/resolve", query, {}) as response:
            async for line in response.content:
                match json.loads(line):
                    case {"received": int(received)} if received > seen:
                        advance(received - seen)
                        seen = received
                    case {"digest": str(digest), "size": int(size), "trust": str(trust)}:
                        return file_source(url, parse_digest(digest), size), trust
                    case {"error": str(reason)}:
                        raise EagleError(reason)
        raise Unavailable(f"{self._proxy} closed the connection before it sent the digest")

    async def download(
        self, source: Source, out: Destination, advance: Advance = lambda _: None
    ) -> int:
        """Write ``source`` and return its size. `DigestMismatch` comes after the last byte."""
        if isinstance(out, Path):
            return await self._to_file(source, out, advance)
        digest = source.new_hash()
        size = 0
        async with self._request("GET", source.path, source.query, {}) as response:
            async for chunk in response.content.iter_chunked(_CHUNK):
                digest.update(chunk)
                size += len(chunk)
                if out is not None:
                    await asyncio.to_thread(out.write, chunk)
                advance(len(chunk))
        advice = "" if out is None else "discard the output: "
        _verify(source, digest.hexdigest(), advice + _WRONG_ORIGIN)
        return size

    async def download_mutable(self, source: Source, out: Destination, advance: Advance) -> int:
        """As `download`, but it starts again if the partial file is of an earlier version.

        Raises `DigestMismatch` only for bytes that have all come now.
        """
        if isinstance(out, Path) and await asyncio.to_thread(os.path.exists, partial_file(out)):
            try:
                return await self.download(source, out, advance)
            except DigestMismatch:
                advance(-(source.size or 0))
        return await self.download(source, out, advance)

    async def _to_file(self, source: Source, path: Path, advance: Advance) -> int:
        """The file is ``.NAME.part`` until it is verified. A later call resumes that."""
        part = partial_file(path)
        with writing(part), part.open("a+b") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise EagleError(f"another eagle-node get is writing {path}") from error
            cause = _WRONG_PART if os.fstat(file.fileno()).st_size else _WRONG_ORIGIN
            try:
                _verify(source, await self._resume(source, file, advance), cause)
                file.flush()
                await asyncio.to_thread(os.fsync, file.fileno())
                os.replace(part, path)
            except DigestMismatch:
                file.truncate(0)
                raise
            finally:
                if not os.fstat(file.fileno()).st_size:
                    part.unlink(missing_ok=True)
            return file.tell()

    async def _resume(self, source: Source, file: io.BufferedRandom, advance: Advance) -> str:
        """Append what ``file`` lacks. Returns the hex digest of all its bytes."""
        file.seek(0)
        digest = await asyncio.to_thread(source.hash_of, file)
        advance(file.tell())
        for attempt in range(1, _ATTEMPTS + 1):
            size = file.tell()
            if source.size is not None and size >= source.size:
                break
            headers = {"Range": f"bytes={size}-"} if size else {}
            try:
                async with self._request("GET", source.path, source.query, headers) as response:
                    if response.status == 416:  # the file is complete
                        break
                    if response.status == 200:  # the body starts at the first byte
                        file.truncate(file.seek(0))
                        advance(-size)
                        digest = source.new_hash()
                    async for chunk in response.content.iter_chunked(_CHUNK):
                        file.write(chunk)
                        digest.update(chunk)
                        advance(len(chunk))
                break
            except Unavailable:
                if attempt == _ATTEMPTS:
                    raise
        return digest.hexdigest()

    @asynccontextmanager
    async def _request(
        self, method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str]
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """A successful response. Errors while the block reads it are translated too."""
        url = URL(self._proxy + path, encoded=True)
        accepted = (200, 206, 416) if "Range" in headers else (200,)

        async def send() -> aiohttp.ClientResponse:
            reply = await self._session.request(method, url, params=query, headers=headers)
            if reply.status not in accepted:
                async with reply:
                    raise await _error_of(reply, registry=query.get("ns"))
            return reply

        try:
            async with await retry_at_quota_reset(send, self._report_wait) as reply:
                yield reply
        except aiohttp.ClientConnectorError as error:
            text = f"no node answers at {self._proxy}: {error_text(error)}"
            remedy = f"start one with {run_command()}, or name another with --proxy"
            raise Unavailable(f"{text}; {remedy}") from error
        except aiohttp.ClientPayloadError as error:
            text = f"the node at {self._proxy} has broken off the download"
            raise Unavailable(f"{text}; its log says why") from error
        except (aiohttp.ClientError, TimeoutError) as error:
            raise Unavailable(f"{self._proxy}: {error_text(error)}") from error

    def _report_wait(self, wait_s: float) -> None:
        """Parallel requests wait for the same reset, so only the first is reported."""
        if monotonic() >= self._quota_reset_at:
            self._quota_reset_at = monotonic() + wait_s
            print(f"the hub's quota is used up; waiting {wait_s:.0f} s", file=sys.stderr)


async def _error_of(reply: aiohttp.ClientResponse, registry: str | None) -> Denied | Unavailable:
    """Only a hub's mirror sends ``RateLimit``. A registry's quota is not waited for."""
    text = f"{reply.status} {reply.reason}: {_message(await reply.read())}"
    if reply.status == 401 and registry is not None:
        text += f"; check the name, and log in: docker login {registry}"
    if (wait_s := parse_retry_after(reply.headers.get("Retry-After", ""))) is not None:
        text += f"; try again in {wait_s} s"
    if reply.status >= 500:
        return Unavailable(text)
    retry_after_s = wait_s if "RateLimit" in reply.headers else None
    return Denied(text, status=reply.status, code="UNKNOWN", retry_after_s=retry_after_s)


def _verify(source: Source, found: str, cause: str) -> None:
    algorithm, _, expected = source.digest.partition(":")
    if found != expected:
        raise DigestMismatch(f"asked for {source.digest} and got {algorithm}:{found}: {cause}")


def _message(body: bytes) -> str:
    """The message of an error of a registry or a hub, or its beginning."""
    try:
        document = json.loads(body)
        return str(document.get("error") or document["errors"][0]["message"])
    except (ValueError, LookupError, TypeError, AttributeError):
        return repr(body[:200])


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Translate an `OSError` to an `EagleError` that names ``path``."""
    try:
        yield
    except OSError as error:
        raise EagleError(f"cannot write {path}: {error.strerror}") from error


class RemoteImage(Struct, frozen=True):
    """An image whose manifests are here, and whose blobs can be downloaded."""

    fetcher: Fetcher
    name: ImageReference
    indexes: list[VerifiedManifest]
    manifests: list[VerifiedManifest]
    blobs: list[BlobDescriptor]
    attached: Sequence[Mapping[str, Any]] = ()
    """The descriptors of signatures and referrers, for ``index.json``."""
    unlisted: Sequence[VerifiedManifest] = ()
    """Indexes that are only blobs, for ``import``. Other tools fail at their missing platforms."""

    @property
    def top(self) -> VerifiedManifest:
        """The index or manifest that ``index.json`` refers to."""
        return (self.indexes or self.manifests)[0]

    @property
    def foreign_layers_notice(self) -> str:
        """See `images.foreign_layers_notice`."""
        bodies = (each.body for each in (*self.indexes, *self.manifests))
        return images.foreign_layers_notice(bodies, image=str(self.name))

    async def download_blobs(self, directory: Path | None, bars: ProgressBars) -> None:
        """Write the blobs that ``directory`` lacks. Without one, only the node keeps them."""

        async def download(blob: BlobDescriptor) -> None:
            source = blob_source(self.name.repository, blob.digest, blob.size)
            path = directory / digest_hex(blob.digest) if directory else None
            with bars.bar(blob.digest, blob.size) as advance:
                if path is not None and await asyncio.to_thread(_is_complete, path, blob):
                    advance(blob.size)
                else:
                    await self.fetcher.download(source, path, advance)

        await map_concurrently(download, self.blobs, limit=MAX_PARALLEL_BLOBS)

    async def to_layout(self, directory: Path, bars: ProgressBars) -> None:
        """Write an OCI image layout, or add to one (OCI image-spec, image-layout.md).

        ``index.json``, which names the image, is written last. Raises `EagleError` if the directory
        cannot be written.
        """
        blobs = directory / "blobs" / "sha256"
        index = directory / "index.json"
        with writing(directory):
            _create_layout(directory)
            await self.download_blobs(blobs, bars)
            with locked_directory(directory):
                for each in (*self.indexes, *self.unlisted, *self.manifests):
                    write_atomically(blobs / digest_hex(each.digest), each.body)
                write_atomically(index, self._index(index))

    async def to_archive(
        self, out: Path | BinaryIO, bars: ProgressBars, *, is_for_docker: bool = True
    ) -> None:
        """Write a tar of an OCI layout; for ``docker load`` with a ``manifest.json``.

        For a file, blobs stay in ``.NAME.parts`` until it is complete, so a later call resumes.
        Raises `EagleError` for what Docker cannot load, or if ``out`` cannot be written.
        """
        if is_for_docker:
            self._require_loadable()
        write = self._for_docker if is_for_docker else self._layout_in
        if not isinstance(out, Path):
            with tempfile.TemporaryDirectory(prefix=".eagle-get-") as temporary:
                await asyncio.to_thread(_pack, await write(Path(temporary), bars), out)
            return
        parts = out.with_name(f".{out.name}.parts")
        with writing(out), ExitStack() as stack:
            parts.mkdir(exist_ok=True)
            try:
                stack.enter_context(locked_directory(parts, may_wait=False))
            except BlockingIOError as error:
                raise EagleError(f"another eagle-node get is writing {out}") from error
            layout = await write(parts, bars)
            packed = parts / "image.tar"
            with packed.open("wb") as file:
                await asyncio.to_thread(_pack, layout, file)
            os.replace(packed, out)
            await asyncio.to_thread(shutil.rmtree, parts)

    def _require_loadable(self) -> None:
        if len(self.manifests) != 1:
            raise EagleError("an archive holds one platform; name it with --platform")
        if kind := images.artifact_config_type(self.manifests[0].body):
            what = f"{self.name} is no image: its config has the type {kind[:200]!r}"
            raise EagleError(f"{what}; use --format oci or oci-archive")
        if notice := self.foreign_layers_notice:
            raise EagleError(f"{notice}; Docker cannot load that, so use --format oci-archive")

    async def _layout_in(self, parent: Path, bars: ProgressBars) -> Path:
        layout = parent / digest_hex(self.top.digest)
        await self.to_layout(layout, bars)
        return layout

    async def _for_docker(self, parent: Path, bars: ProgressBars) -> Path:
        """A layout in ``parent``, with the ``manifest.json`` of docker's image spec v1.2."""
        layout = await self._layout_in(parent, bars)
        manifest = json.loads(self.manifests[0].body)
        descriptors = (manifest["config"], *manifest["layers"])
        config, *layers = (f"blobs/sha256/{digest_hex(each['digest'])}" for each in descriptors)
        tags = None if ":" in self.name.reference else [str(self.name)]
        entry = {"Config": config, "RepoTags": tags, "Layers": layers}
        (layout / "manifest.json").write_text(json.dumps([entry]))
        return layout

    def _index(self, path: Path) -> bytes:
        """The index at ``path`` with this image in it; one of the same name is replaced.

        If another repository's image has its tag there, it is listed under its whole name.
        """
        top = self.top
        name = str(self.name.reference)
        try:
            others = json.loads(path.read_text())["manifests"] if exists(path) else []
        except (ValueError, LookupError, TypeError) as error:
            text = f"{path} is not the index of an OCI layout; choose another -o"
            raise EagleError(text) from error
        new_tags = {_annotation(each, REF_NAME) for each in self.attached} - {None}
        kept = [
            each
            for each in others
            if _annotation(each, FULL_NAME, REF_NAME) not in (name, str(self.name), *new_tags)
            and each not in self.attached
        ]
        if any(_annotation(each, REF_NAME) == name for each in kept):
            name = str(self.name)
        descriptor = {"mediaType": top.media_type, "digest": top.digest, "size": len(top.body)}
        descriptor["annotations"] = {REF_NAME: name, FULL_NAME: str(self.name)}
        listed = [*kept, descriptor, *self.attached]
        index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed}
        return json.dumps(index, indent=2).encode()


def _selector(fetcher: Fetcher, name: ImageReference) -> images.ManifestSelector[VerifiedManifest]:
    async def read(digest: Digest) -> VerifiedManifest:
        return await fetcher.manifest(ImageReference(name.repository, digest))

    async def read_config(manifest: VerifiedManifest) -> bytes:
        content = io.BytesIO()
        if config := images.image_config(manifest.body):
            await fetcher.download(blob_source(name.repository, config.digest), content)
        return content.getvalue()

    return images.ManifestSelector(image=str(name), read=read, read_config=read_config)


async def resolve_image(fetcher: Fetcher, name: ImageReference, platform: str = "") -> RemoteImage:
    """Fetch the manifests for a platform, or for ``all``; empty: for this host.

    A single-platform image is accepted unless ``platform`` names another one. For one platform,
    an index is kept, unlisted, only if ``name`` has its digest.
    """
    wanted = images.parse_platform(platform)
    selector = _selector(fetcher, name)
    manifests = await selector.select(await fetcher.manifest(name), wanted, strict=bool(platform))
    indexes = selector.indexes
    unlisted = []
    if wanted != images.ALL:
        if ":" in name.reference:
            unlisted = indexes
        indexes = []
        manifests = manifests[:1]  # others are for further OS versions, or need OS features
    blobs = {
        blob.digest: blob
        for manifest in manifests
        for blob in images.all_image_blobs(manifest.body, image=str(name))
    }
    return RemoteImage(fetcher, name, indexes, manifests, list(blobs.values()), unlisted=unlisted)


async def resolve_with_referrers(
    fetcher: Fetcher, name: ImageReference, platform: str = ""
) -> tuple[RemoteImage, Content]:
    """As `resolve_image`, with signatures, attestations and other referrers.

    The index stays as it is, also for one platform, because its digest is what is signed. So
    all images of that platform come along: a runtime may choose any of them.
    """
    top = await fetcher.manifest(name)
    selector = _selector(fetcher, name)
    chosen = await selector.select(top, images.parse_platform(platform), strict=bool(platform))
    wanted = {each.digest for each in chosen}
    return await resolve_platforms(
        fetcher, name, top, lambda entry: platform == images.ALL or entry.digest in wanted
    )


async def resolve_platforms(
    fetcher: Fetcher,
    name: ImageReference,
    top: VerifiedManifest,
    is_wanted: Callable[[images.IndexEntry], bool],
) -> tuple[RemoteImage, Content]:
    """As `resolve_with_referrers`, for the images below ``top`` that ``is_wanted`` chooses."""
    source = _ProxyManifests(fetcher, name.repository, is_wanted)
    source.note_children(top.body)
    content = await collect_image(source, stored_manifest(top.body, top.media_type), str(name))
    below = (each for digest, each in content.manifests.items() if digest != top.digest)
    attached = [descriptor_of(each) for each in below if subject_of(each)]
    for tag, digest in content.tags.items():
        attached.append(descriptor_of(content.manifests[digest]) | {"annotations": {REF_NAME: tag}})
    first, *others = (
        VerifiedManifest(digest, each.media_type, each.body)
        for digest, each in content.manifests.items()
    )
    blobs = [BlobDescriptor(digest=digest, size=size) for digest, size in content.blobs.items()]
    return RemoteImage(fetcher, name, [first], others, blobs, attached), content


class _ProxyManifests(Struct, frozen=True):
    """The `ManifestSource` of a repository, without the images of other platforms."""

    fetcher: Fetcher
    repository: Repository
    is_wanted: Callable[[images.IndexEntry], bool]
    _skipped: set[str] = set()
    _refusals: set[int] = set()
    """The statuses that the user has been told of."""

    def note_children(self, body: bytes) -> None:
        """Skip what an index names for other platforms. Attestations are small, and stay."""
        for each in images.index_entries(body) or ():
            is_image = each.platform not in ("", images.ATTESTATION_PLATFORM) and not each.is_index
            if is_image and not self.is_wanted(each):
                self._skipped.add(each.digest)

    async def manifest(self, reference: Reference) -> StoredManifest | None:
        if reference in self._skipped:
            return None
        try:
            found = await self.fetcher.manifest(ImageReference(self.repository, reference))
        except Denied as error:
            if error.status != 404 and ":" in reference:  # a list or an index has named it
                raise
            self._note_absence(error)
            return None
        self.note_children(found.body)
        return stored_manifest(found.body, found.media_type)

    async def referrers(self, subject: Digest) -> Sequence[Digest]:
        found: list[Digest] = []
        page = f"/v2/{self.repository.name}/referrers/{subject}"
        for number in range(_MAX_PAGES):
            url = URL(page, encoded=True).update_query(ns=self.repository.registry)
            try:
                body, links = await self.fetcher.document(url.raw_path_qs)
            except Denied as error:  # the registry lacks this API; its clients use a tag
                if number > 0:
                    raise
                self._note_absence(error)
                return found
            found += [each.digest for each in images.index_entries(body) or ()]
            if not (page := next_link(links) or ""):
                return found
        raise EagleError(f"{subject} has more than {_MAX_PAGES} pages of referrers")

    def _note_absence(self, denial: Denied) -> None:
        """Raises ``denial`` if it is a rate limit. Some registries refuse what they do not have."""
        if denial.status == 429:
            raise denial
        if denial.status in (401, 403) and denial.status not in self._refusals:
            self._refusals.add(denial.status)
            print_notice(f"signatures and other referrers may be missing: {denial}")


def _annotation(descriptor: object, *keys: str) -> object:
    """The first of these annotations that it has."""
    annotations = descriptor.get("annotations") if isinstance(descriptor, dict) else None
    known = annotations if isinstance(annotations, dict) else {}
    return next((known[key] for key in keys if key in known), None)


def _create_layout(directory: Path) -> None:
    """Create a layout unless there is one. Refuses other non-empty directories."""
    marker = directory / "oci-layout"
    refusal = f"{directory} exists and is not an OCI layout; choose another -o"
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except FileExistsError:
        raise EagleError(refusal) from None
    with locked_directory(directory):
        if any(directory.iterdir()) and not exists(marker):
            raise EagleError(refusal)
        (directory / "blobs" / "sha256").mkdir(parents=True, exist_ok=True)
        write_atomically(marker, b'{"imageLayoutVersion": "1.0.0"}')


def _is_complete(path: Path, blob: BlobDescriptor) -> bool:
    if not exists(path) or path.stat().st_size != blob.size:
        return False
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == digest_hex(blob.digest)


def _pack(layout: Path, out: BinaryIO) -> None:
    """Write a tar without owners and times."""
    with tarfile.open(fileobj=out, mode="w|", format=tarfile.PAX_FORMAT) as tar:
        for path in sorted(filter(is_regular_file, layout.rglob("*"))):
            member = tarfile.TarInfo(str(path.relative_to(layout)))
            member.size = path.stat().st_size
            with path.open("rb") as file:
                tar.addfile(member, file)
