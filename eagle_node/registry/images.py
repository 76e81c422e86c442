"""From an image's name to its blobs: reference, index, platform, manifest.

References follow ``docker pull``'s grammar (distribution/reference), platforms are compared as
containerd does. An index may name further indexes, and need not tell the platforms of its manifests
(OCI image-spec, image-index.md): then the image's config does.
"""

from __future__ import annotations

import asyncio
import json
import platform
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    NoResponse,
    Unavailable,
    UsageError,
)
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.values import Digest, digest_of, parse_digest
from eagle_node.registry.authorization import NO_IMPORTS, Imports, ManifestQuery
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import (
    DOCKER_HUB,
    BadName,
    BlobRef,
    ImageReference,
    Reference,
    Repository,
    Tag,
    parse_reference,
    parse_registry,
    parse_repository_name,
)
from eagle_node.registry.responses import DOCKER_LIST, IMAGE_CONFIGS, MANIFESTS, OCI_INDEX, Manifest


def has_registry(name: str) -> bool:
    """Whether an image's name begins with a registry: ``localhost``, or with a dot or a colon."""
    first, slash, _ = name.partition("/")
    return bool(slash) and (first == "localhost" or "." in first or ":" in first)


def parse_image(text: str, *, default_registry: str) -> ImageReference:
    """The image that ``[registry/]repository[:tag][@digest]`` names; a digest wins over a tag.

    Docker Hub's repositories without a slash are in ``library/``. `BadName` says what is wrong.
    """
    name, at, digest = text.strip().partition("@")
    if has_registry(name):
        first, _, rest = name.partition("/")
        registry = parse_registry(first)
    else:
        registry = parse_registry(default_registry)
        rest = name
    path, colon, tag = rest.partition(":")
    if registry == DOCKER_HUB and "/" not in path:
        path = f"library/{path}"
    if ":" in tag:
        raise BadName(f"{text[:140]!r} has two tags")
    reference = parse_reference(tag) if colon else Tag("latest")
    if at:
        try:
            reference = parse_digest(digest)
        except BadDigest as error:
            raise BadName(f"{text[:140]!r}: {error}") from error
    return ImageReference(Repository(registry, parse_repository_name(path)), reference)


_MAX_MANIFEST_SIZE = 512 << 10
"""Larger manifests are not parsed. One with docker's maximum of 127 layers has 30 KiB."""
_MAX_CONFIG_SIZE = 4 << 20
"""Bytes; the same limit that registries have for manifests."""
_MAX_BLOBS = 256
"""Descriptors that are read from one manifest."""
_FOREIGN = ("foreign", "nondistributable")
"""Words in the media types of layers that are at their ``urls``, and mostly not at the registry
(OCI image-spec, layer.md). Without ``urls`` the registry is the only source. For other media types
they only say where else a blob is."""
_BUILD_CACHE = "application/vnd.buildkit.cacheconfig.v0"
"""The media type of a build cache's config. BuildKit reads only the layers that a build needs."""
_FILE_SYSTEM_LAYERS = ("application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs.")
"""How the media types of layers begin that a runtime unpacks."""


class BlobDescriptor(Struct, frozen=True, kw_only=True):
    """A config or a layer, as a manifest names it (OCI image-spec, descriptor.md)."""

    digest: Digest
    size: int
    """Bytes, as the manifest says."""
    is_config: bool = False


class ManifestContent(Struct, frozen=True):
    """The descriptors of a manifest or index; empty for other content."""

    blobs: Sequence[BlobDescriptor] = ()
    """An image's config and layers in pull order, without duplicates.

    Foreign layers and malformed descriptors are skipped.
    """
    manifests: Sequence[Digest] = ()
    """The manifests of an index."""
    layers: Sequence[BlobDescriptor] = ()
    """An image's layers from its base upwards: a runtime that lacks one also lacks the later ones.

    A repeated layer stands only at its last place. Empty for a build cache: it has no such order.
    """
    subject: Digest | None = None
    """The manifest that a signature, an SBOM or another artifact refers to. None for an image."""


def manifest_content(body: bytes) -> ManifestContent:
    """Parse the descriptors of a manifest or index."""
    if len(body) > _MAX_MANIFEST_SIZE:
        return ManifestContent()
    match document := _manifest_document(body):
        case {"layers": list(layers)}:
            config = document.get("config")
            upwards = list(map(_blob, layers))
            blobs = _distinct([_blob(config, is_config=True), *upwards])[:_MAX_BLOBS]
            if _media_type(config) == _BUILD_CACHE:
                return ManifestContent(blobs=blobs)
            downwards = _distinct(reversed(upwards))
            return ManifestContent(
                blobs=blobs,
                layers=downwards[::-1][:_MAX_BLOBS],
                subject=_artifact_subject(document),
            )
        case {"manifests": list(manifests)}:
            digests = [each.digest for each in map(_blob, manifests) if each is not None]
            return ManifestContent(
                manifests=digests[:_MAX_BLOBS], subject=_artifact_subject(document)
            )
    return ManifestContent()


def all_image_blobs(body: bytes, *, image: str) -> Sequence[BlobDescriptor]:
    """Config and layers of an image's manifest, each once, however many there are.

    Raises `Unavailable` for other content, and for malformed descriptors.
    """
    remedy = "name an image, or push this one again"
    match _manifest_document(body):
        case {"layers": list(layers), "config": dict(config)}:
            for each in (config, *layers):
                if _blob(each) is None and not _is_foreign(each):
                    shown = json.dumps(each)[:200]
                    why = f"{image} names a layer that cannot be fetched: {shown}"
                    raise Unavailable(why, remedy=remedy)
            return _distinct([_blob(config, is_config=True), *map(_blob, layers)])
    why = f"{image} is not an image: its manifest names no config and layers"
    raise Unavailable(why, remedy=remedy)


def foreign_layers_notice(manifests: Iterable[bytes], *, image: str) -> str:
    """What a copy of these manifests lacks, for its user; empty if they have no foreign layer."""
    documents = (each for each in map(_manifest_document, manifests) if isinstance(each, dict))
    lists = (each["layers"] for each in documents if isinstance(each.get("layers"), list))
    if not any(_is_foreign(layer) for layers in lists for layer in layers):
        return ""
    return (
        f"{image} has foreign layers, which are left out: each runtime downloads them from the "
        "URLs in its manifest"
    )


def image_config(body: bytes) -> BlobDescriptor | None:
    """The config descriptor of an image manifest. None if it is missing or too large."""
    match _manifest_document(body):
        case {"config": config} if (found := _blob(config)) and found.size <= _MAX_CONFIG_SIZE:
            return found
    return None


def artifact_config_type(body: bytes) -> str:
    """The media type of the config of an artifact, such as a chart; empty for an image.

    Old images have general types, such as ``application/octet-stream`` (moby, issue 22378).
    """
    return _artifact_config_type(_manifest_document(body))


def _artifact_config_type(document: object) -> str:
    match document:
        case {"config": {"mediaType": str(kind)}} if "/vnd." in kind and kind not in IMAGE_CONFIGS:
            return kind
    return ""


def _artifact_subject(document: dict[str, Any]) -> Digest | None:
    """See `ManifestContent.subject`. An image may have a subject too, such as a converted one."""
    is_artifact = document.get("artifactType") or _artifact_config_type(document)
    subject = _blob(document.get("subject"))
    return subject.digest if subject and is_artifact else None


def _document(body: bytes) -> Any:
    """The parsed JSON, or None if it is malformed."""
    try:
        return json.loads(body)
    except (ValueError, RecursionError):
        return None


def _manifest_document(body: bytes) -> Any:
    """As `_document`, but a build cache always has the form of an image manifest.

    With ``image-manifest=false`` BuildKit writes an index whose entries are layers and the config.
    """
    match document := _document(body):
        case {"manifests": list(entries)}:
            for config in entries:
                if _media_type(config) == _BUILD_CACHE:
                    layers = [each for each in entries if each is not config]
                    return {"config": config, "layers": layers}
    return document


def _distinct(blobs: Iterable[BlobDescriptor | None]) -> list[BlobDescriptor]:
    """The first descriptor of each digest."""
    found: dict[Digest, BlobDescriptor] = {}
    for blob in filter(None, blobs):
        found.setdefault(blob.digest, blob)
    return list(found.values())


def _is_foreign(descriptor: object) -> bool:
    match descriptor:
        case {"mediaType": str(media_type), "urls": [_, *_]}:
            return any(word in media_type for word in _FOREIGN)
    return False


def _media_type(descriptor: object) -> str:
    match descriptor:
        case {"mediaType": str(media_type)}:
            return media_type
    return ""


def _blob(descriptor: object, is_config: bool = False) -> BlobDescriptor | None:
    """Parse a descriptor. None if it is foreign or malformed, or its digest is not SHA-256."""
    match descriptor:
        case {"mediaType": str(), "digest": str(text), "size": int(size)} if 0 <= size <= MAX_SIZE:
            with suppress(BadDigest):
                blob = BlobDescriptor(digest=parse_digest(text), size=size, is_config=is_config)
                return None if _is_foreign(descriptor) else blob
    return None


ALL = "all"
_PLATFORM = re.compile(r"[a-z0-9_.-]+/[a-z0-9_.-]+(?:/[a-z0-9_.-]+)?\Z")
_ARCHITECTURES = {
    "x86_64": "amd64",
    "x86-64": "amd64",
    "aarch64": "arm64",
    "armhf": "arm/v7",
    "armv7l": "arm/v7",
    "armel": "arm/v6",
    "i386": "386",
    "i686": "386",
}
"""Maps aliases (containerd/platforms, database.go) and the kernel's names to GOARCH."""
_DEFAULT_VARIANTS = {"amd64": "v1", "arm": "v7", "arm64": "v8"}
"""The default variants (database.go)."""
_VERSION = re.compile(r"v([0-9]{1,3})\Z")
ATTESTATION_PLATFORM = "unknown/unknown"
"""The platform of attestations beside images, as BuildKit writes it."""


class NotRunnable(Unavailable):
    """A name is no image for the wanted platform."""

    def __init__(self, message: str) -> None:
        super().__init__(message, remedy="name an image for this host's platform")


class IndexEntry(Struct, frozen=True):
    """A manifest that an index names."""

    digest: Digest
    platform: str
    """As `normalized`; empty: it has none."""
    is_index: bool = False
    has_features: bool = False
    """Whether it needs ``os.features``, such as ``erofs``, which most runtimes lack."""


def normalized(text: str) -> str:
    """``os/architecture[/variant]``, the same text for the same platform."""
    system, _, architecture = text.lower().partition("/")
    architecture, _, variant = architecture.partition("/")
    architecture, _, implied = _ARCHITECTURES.get(architecture, architecture).partition("/")
    variant = variant.removesuffix(".0") or implied or _DEFAULT_VARIANTS.get(architecture, "")
    if variant[:1].isdecimal():
        variant = f"v{variant}"
    if variant == _DEFAULT_VARIANTS.get(architecture, "") and architecture != "arm":
        variant = ""
    return "/".join(filter(None, (system, architecture, variant)))


def parse_platform(text: str) -> str:
    """``all``, or a platform as `normalized`; empty is this host's. `UsageError` otherwise."""
    if not text:
        return normalized(f"linux/{platform.machine()}")
    if text == ALL:
        return text
    if not _PLATFORM.match(text):
        raise UsageError(f"platform: {text[:80]!r} is not like linux/amd64, linux/arm/v7 or all")
    return normalized(text)


def index_entries(body: bytes) -> list[IndexEntry] | None:
    """The entries of an index, or None for another manifest. Raises `Unavailable` if malformed."""
    if not isinstance(document := _manifest_document(body), dict):
        raise Unavailable("the registry sent a manifest that is not a JSON object")
    manifests = document.get("manifests")
    return [_entry(each) for each in manifests] if isinstance(manifests, list) else None


def best_platform(wanted: str, known: Iterable[str]) -> str | None:
    """The one of ``known`` that a host of platform ``wanted`` runs; None: there is none.

    Where its own variant is missing that is the newest older one, such as arm/v6 for arm/v7.
    """
    base, version = _split(wanted)
    found = [
        (_split(each)[1], each)
        for each in known
        if each == wanted or (version and _split(each)[0] == base and _split(each)[1] <= version)
    ]
    return max(found)[1] if found else None


def no_such_platform(image: str, wanted: str, known: Iterable[str]) -> NotRunnable:
    """An error that lists the available platforms."""
    names = ", ".join(sorted({*known} - {"", ATTESTATION_PLATFORM}))
    if not names:
        remedy = "preheat, get and import take it with --platform all"
        return NotRunnable(f"{image} names no platform, so it is not a runnable image; {remedy}")
    return NotRunnable(f"{image} is not made for {wanted}, but for {names}")


def config_platform(body: bytes) -> str:
    """The platform that an image's config names; empty: none."""
    return _platform(_document(body))


async def require_runnable(
    body: bytes, platform: str, read: Callable[[BlobDescriptor], Awaitable[bytes]], *, image: str
) -> None:
    """Raise `NotRunnable` for the manifest of a build cache, or of another system's or CPU's image.

    ``read`` fetches a config. Variants do not count: runtimes compare them only in an index. Other
    artifacts pass, whatever their config says: that of each ollama model names linux/amd64.
    """
    match _manifest_document(body):
        case {"config": config} if _media_type(config) == _BUILD_CACHE:
            raise NotRunnable(f"{image} is a build cache")
        case {"layers": list(layers)} if any(map(_is_file_system, layers)):
            named = image_config(body)
            found = config_platform(await read(named)) if named else ""
            if found and found.split("/")[:2] != platform.split("/")[:2]:
                raise no_such_platform(image, platform, [found])


def _is_file_system(layer: object) -> bool:
    return _media_type(layer).startswith(_FILE_SYSTEM_LAYERS)


def _split(text: str) -> tuple[str, int]:
    """Platform without variant, and the variant's number; 0: it has none that can be compared."""
    system, _, rest = text.partition("/")
    architecture, _, variant = rest.partition("/")
    match = _VERSION.match(variant or _DEFAULT_VARIANTS.get(architecture, ""))
    return (f"{system}/{architecture}", int(match[1])) if match else (text, 0)


def _entry(descriptor: Any) -> IndexEntry:
    if not isinstance(descriptor, dict) or not isinstance(descriptor.get("digest"), str):
        raise Unavailable("the registry sent a broken index: a manifest without a digest")
    try:
        digest = parse_digest(descriptor["digest"])
    except BadDigest as error:
        raise Unavailable(f"the registry sent a broken index: {error}") from error
    is_index = descriptor.get("mediaType") in (OCI_INDEX, DOCKER_LIST)
    named = descriptor.get("platform")
    has_features = isinstance(named, dict) and bool(named.get("os.features"))
    return IndexEntry(digest, _platform(named), is_index, has_features)


def _platform(value: Any) -> str:
    match value:
        case {"os": str(system), "architecture": str(architecture), **others} if architecture:
            variant = others.get("variant")
            named = f"{system}/{architecture}"
            return normalized(f"{named}/{variant}" if isinstance(variant, str) else named)
    return ""


_MAX_MANIFESTS = 1024
"""Manifests that are read for one image. An index is untrusted input."""
_MAX_INDEXES = 64
"""Nested indexes that are read for one image."""


class HasBody(Protocol):
    """A fetched manifest, of whichever class the caller uses."""

    @property
    def body(self) -> bytes:
        """The manifest's JSON, as the registry sent it."""


class ManifestSelector[M: HasBody](Struct, kw_only=True):
    """Chooses the manifests of one image for a platform; use it once."""

    image: str
    """For messages."""
    read: Callable[[Digest], Awaitable[M]]
    """Fetches a manifest from the image's repository."""
    read_config: Callable[[M], Awaitable[bytes]]
    """Fetches a manifest's config; empty if it has none."""
    indexes: list[M] = []
    """The indexes that `select` has read, starting with the top one."""
    _known: dict[Digest, M] = {}

    async def select(self, top: M, platform: str, *, strict: bool) -> list[M]:
        """The image manifests for ``platform`` or ``all``. Raises `Unavailable` if there are none.

        A platform may have several; one that needs no ``os.features`` comes first. With ``strict``,
        an image without an index must match the platform too.
        """
        entries = index_entries(top.body)
        if entries is None:
            if strict and platform != ALL:
                found = config_platform(await self.read_config(top))
                if best_platform(platform, [found]) is None:
                    raise no_such_platform(self.image, platform, [found])
            return [top]
        self.indexes.append(top)
        if platform == ALL:
            every = await self._flatten(entries, with_platforms=False)
            return await self._selected(digest for digest, _ in every)
        entries.sort(key=lambda each: each.has_features)
        platforms = [(each.digest, each.platform) for each in entries if not each.is_index]
        if platform not in {name for _, name in platforms}:
            runnable = [each for each in entries if each.platform != ATTESTATION_PLATFORM]
            platforms = await self._flatten(runnable)
        best = best_platform(platform, {name for _, name in platforms if name})
        if best is None:
            raise no_such_platform(self.image, platform, [name for _, name in platforms])
        return await self._selected(digest for digest, name in platforms if name == best)

    async def _flatten(
        self, entries: Sequence[IndexEntry], *, with_platforms: bool = True
    ) -> list[tuple[Digest, str]]:
        """The image manifests below ``entries``, optionally with their platforms."""
        found: list[tuple[Digest, str]] = []
        for entry in entries:
            if entry.platform and not entry.is_index:
                found.append((entry.digest, entry.platform))
                continue
            if entry.digest in self._known:
                continue
            manifest = await self._manifest(entry.digest)
            inner = index_entries(manifest.body)
            if inner is not None:
                if len(self.indexes) >= _MAX_INDEXES:
                    raise Unavailable(f"{self.image} has more than {_MAX_INDEXES} indexes")
                self.indexes.append(manifest)
                found += await self._flatten(inner, with_platforms=with_platforms)
            else:
                config = await self.read_config(manifest) if with_platforms else b""
                found.append((entry.digest, config_platform(config)))
        return found

    async def _selected(self, digests: Iterable[Digest]) -> list[M]:
        return [await self._manifest(each) for each in dict.fromkeys(digests)]

    async def _manifest(self, digest: Digest) -> M:
        if digest not in self._known:
            if len(self._known) >= _MAX_MANIFESTS:
                raise Unavailable(f"{self.image} names more than {_MAX_MANIFESTS} manifests")
            self._known[digest] = await self.read(digest)
        return self._known[digest]


_RETRY_PAUSES_S = (0.1, 0.2, 0.4, 0.8, 1.6, 3.2)
"""Pauses between the attempts to read an image that was just pushed. A registry may send its
webhook some seconds before all its replicas have the image. distribution 2.8 answers some requests
for a blob with 500 while the next push uploads that blob again."""


class ResolvedImage(Struct, frozen=True, kw_only=True):
    """The blobs of an image."""

    top: bytes
    """The manifest or index that its name leads to."""
    blobs: tuple[BlobDescriptor, ...]
    manifests: tuple[Digest, ...] = ()
    """From `resolve_as_runtime`: ``top``, and the manifests below it that have these blobs."""

    @property
    def digest(self) -> Digest:
        """The digest of ``top``."""
        return digest_of(self.top)


async def resolve_as_runtime(
    manifests: ManifestCache,
    image: ImageReference,
    credentials: Credentials,
    *,
    platform: str = "",
    no_cache: bool = False,
) -> ResolvedImage:
    """Read the manifests that a pull for ``platform`` reads; empty is this host's.

    Raises as `ManifestCache.get` and `parse_platform` do.
    """

    async def read(reference: Reference) -> Manifest:
        query = ManifestQuery(image.repository, reference, "GET", MANIFESTS, credentials)
        return await manifests.get(replace(query, no_cache=no_cache))

    async def no_config(_: Manifest) -> bytes:
        """Runtimes choose by the platforms in the index, and so does this."""
        return b""

    top = await read(image.reference)
    selector = ManifestSelector(image=str(image), read=read, read_config=no_config)
    selected = await selector.select(top, parse_platform(platform), strict=False)
    blobs = [blob for each in selected for blob in all_image_blobs(each.body, image=str(image))]
    digests = dict.fromkeys(digest_of(each.body) for each in (top, *selected))
    return ResolvedImage(top=top.body, blobs=tuple(blobs), manifests=tuple(digests))


def _retrying[A, R](
    fetch: Callable[[A], Awaitable[R]], pauses: list[float]
) -> Callable[[A], Awaitable[R]]:
    """``fetch`` with retries. Each takes the first of ``pauses`` out of the list."""

    async def retrying(argument: A) -> R:
        while True:
            try:
                return await fetch(argument)
            except Denied as error:
                if error.status != 404 or not pauses:
                    raise
            except Unavailable as error:
                if isinstance(error, NoResponse) or not pauses:
                    raise
            await asyncio.sleep(pauses.pop(0))

    return retrying


async def resolve_image(
    registry_client: RegistryClient,
    image: ImageReference,
    *,
    platform: str,
    credentials: Credentials,
    just_pushed: bool = False,
    strict: bool = False,
    imports: Imports = NO_IMPORTS,
) -> ResolvedImage:
    """The blobs of ``image`` for ``platform``, each once; `Denied` or `Unavailable` otherwise.

    With ``just_pushed`` a 404 or a failed request is retried, unless it has timed out. With
    ``strict``, the config of an image without an index must match ``platform``.
    """
    repository = image.repository
    registry_client.endpoints.require_served(repository)
    pauses = list(_RETRY_PAUSES_S if just_pushed else ())

    async def fetch_manifest(reference: Reference) -> Manifest:
        query = ManifestQuery(repository, reference, "GET", MANIFESTS, credentials)
        return await imports.answer(query, partial(registry_client.manifest, query))

    async def fetch_config(manifest: Manifest) -> bytes:
        if (named := image_config(manifest.body)) is None:
            return b""
        blob = BlobRef(repository, named.digest)
        async with registry_client.open_blob(blob, credentials=credentials) as stream:
            if stream.size > named.size:
                raise Unavailable(
                    f"{blob} has {stream.size} bytes, but its descriptor says {named.size}"
                )
            content = b"".join([chunk async for chunk in stream.chunks()])
        if digest_of(content) != named.digest:
            raise DigestMismatch(f"{repository.registry} sent other bytes than {blob}")
        return content

    read = _retrying(fetch_manifest, pauses)
    read_config = _retrying(fetch_config, pauses)
    top = await read(parse_reference(image.reference))
    if (config := image_config(top.body)) and imports.has(BlobRef(repository, config.digest)):
        strict = False  # the registry may not have the config
    selector = ManifestSelector(image=str(image), read=read, read_config=read_config)
    found = {
        blob.digest: blob
        for each in await selector.select(top, platform, strict=strict)
        for blob in all_image_blobs(each.body, image=str(image))
    }
    return ResolvedImage(top=top.body, blobs=tuple(found.values()))
