"""Collects the `Content` of an image or a model, and checks one that came from elsewhere."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import msgspec
from msgspec import Struct

from eagle_node.catalog.messages import Content, StoredManifest
from eagle_node.common.errors import EagleError
from eagle_node.common.values import Digest, digest_hex, digest_of, looks_like_digest
from eagle_node.hub.names import full_name, is_model, is_relative_path, model_digest, parse_model
from eagle_node.registry.images import (
    ATTESTATION_PLATFORM,
    all_image_blobs,
    index_entries,
    parse_image,
)
from eagle_node.registry.names import DOCKER_HUB, REFERRERS_TAG, Reference, Tag
from eagle_node.registry.responses import OCI_INDEX, OCI_MANIFEST

MAX_FILES = 32768
"""Files of a model. Their list must fit into one page."""
_MAX_MANIFESTS = 1024
_SUFFIXES = ("", ".sig", ".att", ".sbom")


class ManifestSource(Protocol):
    """The manifests of one repository. Its methods may raise `EagleError`."""

    async def manifest(self, reference: Reference) -> StoredManifest | None:
        """A manifest that has the digest, if that was asked for; None if there is none."""

    async def referrers(self, subject: Digest) -> Sequence[Digest]:
        """The manifests that name ``subject`` as theirs."""


class _Descriptor(Struct, rename="camel"):
    digest: str = ""
    media_type: str = ""


class _Document(Struct, rename="camel"):
    media_type: str = ""
    artifact_type: str = ""
    config: _Descriptor | None = None
    subject: _Descriptor | None = None
    annotations: dict[str, Any] | None = None
    manifests: list[msgspec.Raw] | None = None


def _parsed(body: bytes) -> _Document:
    try:
        return msgspec.json.decode(body, type=_Document)
    except (ValueError, RecursionError) as error:
        raise EagleError(f"manifest {digest_of(body)} is malformed: {error}") from error


def stored_manifest(body: bytes, media_type: str = "") -> StoredManifest:
    """A manifest with its own media type, or else ``media_type``. Raises `EagleError`."""
    document = _parsed(body)
    usual = OCI_MANIFEST if document.manifests is None else OCI_INDEX
    return StoredManifest(document.media_type or media_type or usual, body)


def subject_of(manifest: StoredManifest) -> str:
    """The digest that a referrer refers to; empty for other manifests. Raises `EagleError`."""
    subject = _parsed(manifest.body).subject
    return subject.digest if subject else ""


def descriptor_of(manifest: StoredManifest) -> dict[str, Any]:
    """What a list of referrers says about one (OCI distribution-spec, "Listing referrers")."""
    document = _parsed(manifest.body)
    config_type = document.config.media_type if document.config else ""
    described = {
        "mediaType": manifest.media_type,
        "digest": digest_of(manifest.body),
        "size": len(manifest.body),
        "artifactType": document.artifact_type or config_type,
        "annotations": document.annotations,
    }
    return {key: value for key, value in described.items() if value}


async def collect_image(source: ManifestSource, top: StoredManifest, name: str) -> Content:
    """``top``, the manifests below it, and the signatures and referrers of each.

    An index may name manifests that ``source`` lacks: most tools export one platform, and the whole
    index. Raises `EagleError` if no platform is left, or a manifest is malformed.
    """
    manifests = {digest_of(top.body): top}
    tags: dict[str, Digest] = {}
    blobs: dict[Digest, int] = {}
    unread = deque(manifests)

    async def add(reference: Reference) -> Digest | None:
        if (found := await source.manifest(reference)) is None:
            return None
        if (digest := digest_of(found.body)) not in manifests:
            if len(manifests) >= _MAX_MANIFESTS:
                raise EagleError(f"{name} has more than {_MAX_MANIFESTS} manifests")
            manifests[digest] = found
            unread.append(digest)
        return digest

    while unread:
        digest = unread.popleft()
        body = manifests[digest].body
        if (children := index_entries(body)) is None:
            _add_blobs(blobs, body, name)
        elif not any([await add(each.digest) for each in children]) and manifests[digest] is top:
            raise EagleError(f"{name} is incomplete: all manifests of its index are missing")
        for referrer in await source.referrers(digest):
            await add(referrer)
        for suffix in _SUFFIXES:
            tag = Tag(f"sha256-{digest_hex(digest)}{suffix}")
            if (tagged := await add(tag)) is not None:
                tags[tag] = tagged
    return Content(digest=digest_of(top.body), blobs=blobs, manifests=manifests, tags=tags)


def _add_blobs(blobs: dict[Digest, int], manifest: bytes, name: str) -> None:
    for blob in all_image_blobs(manifest, image=name):
        if blobs.setdefault(blob.digest, blob.size) != blob.size:
            raise EagleError(f"{name} states two sizes for {blob.digest}")


def omitted_platforms(content: Content) -> list[str]:
    """The platforms that an image's index names, and the content lacks."""
    indexes = (index_entries(each.body) or () for each in content.manifests.values())
    named = {
        each.platform for index in indexes for each in index if each.digest not in content.manifests
    }
    return sorted(named - {"", ATTESTATION_PLATFORM})


def model_content(files: Mapping[str, tuple[Digest, int]], commit: str = "") -> Content:
    """A model with these digests and sizes by path.

    Without a ``commit`` it gets one that follows from the files, so that no client takes them for
    those of another commit that it has cached.
    """
    digests = {path: files[path][0] for path in sorted(files)}
    if not commit:
        commit = hashlib.sha256(msgspec.json.encode(digests)).hexdigest()[:40]
    blobs = dict(sorted(files.values()))
    return Content(digest=model_digest(commit), blobs=blobs, files=digests)


def check_content(name: str, content: Content) -> None:
    """Raise `EagleError` unless the full ``name`` can mean ``content``."""
    if full_name(name, default_registry=DOCKER_HUB) != name:  # a removal would not find it
        raise EagleError(f"{name} is not a full name")
    if is_model(name):
        _check_model(name, content)
        return
    reference = parse_image(name, default_registry=DOCKER_HUB).reference
    if looks_like_digest(reference) and reference != content.digest:
        what = f"{name} cannot be the name of an image with digest {content.digest}"
        raise EagleError(f"{what}; name it by that digest, or by a tag")
    if not {content.digest, *content.tags.values()} <= content.manifests.keys():
        raise EagleError(f"{name} lacks a manifest")
    for tag in content.tags:  # any other would be served, but not listed
        attached = REFERRERS_TAG.fullmatch(tag)
        if not attached or f"sha256:{attached[1]}" not in content.manifests:
            raise EagleError(f"{name} cannot bring the tag {tag[:200]!r}")
    for digest, manifest in content.manifests.items():
        if digest_of(manifest.body) != digest:
            raise EagleError(f"manifest {digest} of {name} has another digest")
        _parsed(manifest.body)


def _check_model(name: str, content: Content) -> None:
    model = parse_model(name)
    if not content.files or content.manifests:
        raise EagleError(f"{name} is the name of a model, but the content is an image")
    if model.is_commit and model.revision != content.commit:
        raise EagleError(f"{name} cannot be the name of commit {content.commit}")
    if len(content.files) > MAX_FILES:
        raise EagleError(f"{name} has more than {MAX_FILES} files; choose some with --include")
    for path, digest in content.files.items():
        if not is_relative_path(path) or digest not in content.blobs:
            raise EagleError(f"{name} cannot have the file {path[:200]!r}")
