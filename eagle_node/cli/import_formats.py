"""Finds the images or the model in the files of an archive, and checks that they are whole.

The formats are the OCI image layout (OCI image-spec, image-layout.md), which ``docker save`` also
writes from release 25 on; the ``manifest.json`` of earlier ones (Docker's image spec v1.2);
skopeo's ``dir:`` (containers-transports(5)); and the files of a model. Functions raise `EagleError`
for what is damaged, and `UsageError` for names.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from eagle_node.catalog.contents import (
    collect_image,
    model_content,
    stored_manifest,
    subject_of,
)
from eagle_node.catalog.messages import Content, StoredManifest
from eagle_node.cli.archives import (
    CHUNK,
    GZIP,
    ZSTD,
    Archive,
    ArchivedFile,
    Folder,
    ScannedFile,
    scan,
)
from eagle_node.cli.download_image import FULL_NAME, REF_NAME
from eagle_node.cli.download_model import NOT_OF_MODEL
from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.values import (
    Digest,
    digest_hex,
    digest_of,
    is_of_other_algorithm,
    looks_like_digest,
)
from eagle_node.hub.documents import matches
from eagle_node.hub.names import is_commit, parse_model
from eagle_node.registry.images import index_entries, parse_image
from eagle_node.registry.names import DOCKER_HUB, REFERRERS_TAG, BadName, Reference
from eagle_node.registry.responses import MAX_MANIFEST, OCI_CONFIG, OCI_MANIFEST

_LAYER = "application/vnd.oci.image.layer.v1.tar"
_NAMED_BY_HASH = re.compile(r"(?:.*/)?(?:sha256:)?([0-9a-f]{64})(?:\.[a-z.]+)?")
_COSIGN_KINDS = {"dev.cosignproject.cosign/sigs": ".sig", "dev.cosignproject.cosign/atts": ".att"}
"""``cosign save`` writes these annotations instead of tags."""
_NO_IMAGE_NAME = re.compile(
    r"sha256:.*|ocidir://.*|(?:app|runtime)/[\w-]+(?:\.[\w-]+){2,}/\w+/[\w.-]+"
)
"""Tools write these as names: containerd's CRI the id, regctl a path, flatpak its own ref."""
_TOP_FILES = ("index.json", "manifest.json")
"""Each format of images has one of these."""
_LFS_POINTER = b"version https://git-lfs.github.com/spec/"
_UNFINISHED = re.compile(r"(?P<directory>.*/|)\.(?P<name>[^/]+)\.part")
_MAX_LISTED = 5
_AGAIN = "copy or export it again"


class _Descriptor(Struct, rename="camel"):
    digest: str
    media_type: str = ""
    annotations: dict[str, str] | None = None


class _Index(Struct):
    manifests: list[_Descriptor] | None = None


class _SavedImage(Struct, rename={"repo_tags": "repotags"}):
    """An entry of Docker's ``manifest.json``, with its keys in lower case."""

    config: str
    layers: list[str] | None = None
    repo_tags: list[str] | None = None


class _RootFs(Struct):
    diff_ids: list[str] | None = None


class _Config(Struct):
    rootfs: _RootFs


class _CachedTree(Struct):
    files: dict[str, msgspec.Raw]


class _Image(Struct, frozen=True):
    """An image of an archive."""

    top: StoredManifest
    name: str
    """A whole name, only a tag, or nothing."""

    @property
    def has_whole_name(self) -> bool:
        return "/" in self.name or ":" in self.name


class ImageArchive:
    """The images in the scanned ``files`` of ``archive``. It is their `ManifestSource`.

    Raises `EagleError` unless the archive, or one directory of it, has a format of images.
    """

    def __init__(self, archive: Archive, files: Mapping[str, ScannedFile]) -> None:
        self._archive = archive
        self._files = _image_files(archive, files)
        self._blobs = {each.digest: each for each in self._files.values()}
        self._tags: dict[str, Digest] = {}
        self._referrers = defaultdict[str, list[Digest]](list)

    async def contents(self, names: Sequence[str]) -> dict[str, Content]:
        """The whole images by name: all of them, or those that ``names`` choose or rename."""
        self._check_hashes()
        if "index.json" in self._files:
            images = self._of_layout()
        elif self._file("manifest.json").head.lstrip().startswith(b"{"):
            images = self._of_skopeo()
        else:
            images = self._of_docker()
        if not images:
            raise EagleError(f"{self._archive.name} lists no image")
        contents = {}
        for name, image in self._named(images, names).items():
            contents[name] = await collect_image(self, image.top, name)
            self._check_blobs(name, contents[name])
        return contents

    async def manifest(self, reference: Reference) -> StoredManifest | None:
        """See `ManifestSource.manifest`."""
        digest = Digest(reference) if looks_like_digest(reference) else self._tags.get(reference)
        return self._manifest(digest) if digest in self._blobs else None

    async def referrers(self, subject: Digest) -> Sequence[Digest]:
        """See `ManifestSource.referrers`."""
        return self._referrers.get(subject, ())

    def _check_hashes(self) -> None:
        """All formats name most files by their hash. A layout may have others beside its blobs."""
        directory = "blobs/" if "index.json" in self._files else ""
        for path, file in self._files.items():
            named = _NAMED_BY_HASH.fullmatch(path) if path.startswith(directory) else None
            if named and named[1] != digest_hex(file.digest):
                raise self._damaged(f"the bytes of {path} have another digest")

    def _check_blobs(self, name: str, content: Content) -> None:
        for digest, size in content.blobs.items():
            if digest not in self._blobs:
                raise self._incomplete(f"{digest} of {name}")
            if self._blobs[digest].size != size:
                raise self._damaged(f"{digest} has {self._blobs[digest].size} bytes, not {size}")

    def _manifest(self, digest: str, media_type: str = "") -> StoredManifest:
        if is_of_other_algorithm(digest):
            what = f"{self._archive.name} names a manifest by {digest[:80]}"
            raise EagleError(f"{what}, which nodes do not share; export it with sha256 digests")
        if (file := self._blobs.get(Digest(digest))) is None:
            raise self._incomplete(f"the manifest {digest[:80]}")
        if len(file.head) < file.size:
            raise self._damaged(f"{digest} is no manifest, or is too large for one")
        return stored_manifest(file.head, media_type)

    def _file(self, path: str) -> ScannedFile:
        if (file := self._files.get(posixpath.normpath(path))) is None:
            raise self._incomplete(repr(path[:200]))
        return file

    def _document[T](self, path: str, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(self._file(path).head, type=kind)
        except (ValueError, RecursionError) as error:
            raise self._damaged(f"{path[:200]} is malformed: {error}") from error

    def _damaged(self, why: str) -> EagleError:
        return EagleError(f"{self._archive.name} is damaged: {why}; {_AGAIN}")

    def _incomplete(self, what: str) -> EagleError:
        return EagleError(f"{self._archive.name} is incomplete: it lacks {what}; {_AGAIN}")

    # An OCI layout

    def _of_layout(self) -> list[_Image]:
        """Its index lists images, and beside them their signatures and referrers.

        A referrer with a name of its own is an image too, such as a converted one for lazy pulls.
        """
        self._find_referrers()
        images = []
        by_cosign = {}
        for each in self._document("index.json", _Index).manifests or ():
            top = self._manifest(each.digest, each.media_type)
            annotations = each.annotations or {}
            name = _name_in(annotations)
            named = name.partition("@")[2]
            if named != each.digest and self._is_below(each.digest, named):
                top = self._manifest(named)  # ``get`` lists one platform of this index
            name = _by_tag(name, annotations.get(REF_NAME, ""))
            tag = name.rpartition(":")[2]
            if REFERRERS_TAG.fullmatch(tag):
                self._tags[tag] = Digest(each.digest)
            elif suffix := _COSIGN_KINDS.get(annotations.get("kind", "")):
                by_cosign[suffix] = Digest(each.digest)
            elif name or not subject_of(top):
                images.append(_Image(top, name))
        for image in images[:1]:
            prefix = digest_of(image.top.body).replace(":", "-")
            self._tags |= {prefix + suffix: digest for suffix, digest in by_cosign.items()}
        below = {child.digest for each in images for child in index_entries(each.top.body) or ()}
        covered = below | {digest_of(each.top.body) for each in images if each.name}
        return [each for each in images if each.name or digest_of(each.top.body) not in covered]

    def _is_below(self, digest: str, index: str) -> bool:
        """Whether ``index`` leads to a manifest. Tools that change an image keep its name."""
        found = {index}
        unread = [index]
        while unread:
            if (parent := unread.pop()) in self._blobs:
                children = {
                    each.digest for each in index_entries(self._manifest(parent).body) or ()
                }
                unread += children - found
                found |= children
        return digest in found

    def _find_referrers(self) -> None:
        """``cosign save`` writes them without listing them in ``index.json``."""
        for digest, file in self._blobs.items():
            if b'"schemaVersion"' in file.head and b'"subject"' in file.head:
                with suppress(EagleError):  # another document
                    self._referrers[subject_of(stored_manifest(file.head))].append(digest)

    # A directory of skopeo

    def _of_skopeo(self) -> list[_Image]:
        """Its ``manifest.json`` is that of the registry. It does not record the name."""
        return [_Image(self._manifest(self._file("manifest.json").digest), "")]

    # An archive of Docker before release 25

    def _of_docker(self) -> list[_Image]:
        """It has no manifests, so they are made here. The config, and so the image's id, stays."""
        saved = self._saved_images()
        unpacked = self._unpacked_digests(path for each in saved for path in each.layers or ())
        images = []
        for each in saved:
            diff_ids = self._document(each.config, _Config).rootfs.diff_ids or []
            layers = [self._file(path) for path in each.layers or ()]
            if len(layers) != len(diff_ids):
                raise self._damaged(f"{each.config[:200]} has another number of layers")
            for layer, diff_id in zip(layers, diff_ids, strict=True):
                is_proved = _NAMED_BY_HASH.fullmatch(layer.path) and _compression(layer)
                if not is_proved and unpacked.get(layer.path, layer.digest) != diff_id:
                    raise self._damaged(f"the bytes of {layer.path[:200]} have another digest")
            manifest = {
                "schemaVersion": 2,
                "mediaType": OCI_MANIFEST,
                "config": _descriptor(OCI_CONFIG, self._file(each.config)),
                "layers": [_descriptor(_LAYER + _compression(file), file) for file in layers],
            }
            top = StoredManifest(OCI_MANIFEST, msgspec.json.encode(manifest))
            images += [_Image(top, name) for name in each.repo_tags or [""]]
        return images

    def _saved_images(self) -> list[_SavedImage]:
        """containerd and skopeo ignore the case of the keys, and some tools rely on that."""
        entries = self._document("manifest.json", list[dict[str, object]])
        lowered = [{key.lower(): value for key, value in each.items()} for each in entries]
        try:
            return msgspec.convert(lowered, list[_SavedImage])
        except ValueError as error:
            raise self._damaged(f"manifest.json is malformed: {error}") from error

    def _unpacked_digests(self, paths: Iterable[str]) -> dict[str, Digest]:
        """Those of the layers in gzip whose names do not prove them."""
        layers = [each for each in map(self._file, paths) if each.head.startswith(GZIP)]
        wanted = {each.path for each in layers if not _NAMED_BY_HASH.fullmatch(each.path)}
        digests = {}
        for file in self._archive.files() if wanted else ():
            if isinstance(file, ArchivedFile) and file.path in wanted:
                with suppress(zlib.error):
                    digests[file.path] = _gunzipped_digest(file.chunks)
        return digests

    # Names

    def _named(self, images: Sequence[_Image], names: Sequence[str]) -> dict[str, _Image]:
        if names:
            return {name: self._chosen(images, name) for name in names}
        named: dict[str, _Image] = {}
        for image in images:
            if not image.has_whole_name:
                has = f"only the tag {image.name[:128]!r}" if image.name else "no name"
                remedy = "add a name, like registry.example/team/app:1"
                raise UsageError(f"an image in {self._archive.name} has {has}; {remedy}")
            if named.setdefault(image.name, image).top != image.top:
                raise self._ambiguous(image.name)
        return named

    def _chosen(self, images: Sequence[_Image], name: str) -> _Image:
        """The only image, or the one with this name, tag or digest."""
        wanted = parse_image(name, default_registry=DOCKER_HUB)
        by_name = [each for each in images if _normalized(each.name) == str(wanted)]
        by_reference = [i for i in images if wanted.reference in (i.name, digest_of(i.top.body))]
        found = by_name or by_reference or images
        if len({each.top for each in found}) > 1:
            if by_name or by_reference:
                raise self._ambiguous(name)
            known = ", ".join(
                sorted({each.name[:300] or "no name" for each in images})[:_MAX_LISTED]
            )
            raise UsageError(f"{name} is none of the images in {self._archive.name}: {known}")
        return found[0]

    def _ambiguous(self, name: str) -> UsageError:
        """``crane pull`` adds to a layout, and tools disagree on which entry counts."""
        what = f"{self._archive.name} has several images with the name {name[:300]!r}"
        return UsageError(f"{what}; export the one that you want into an empty directory")


def _image_files(archive: Archive, files: Mapping[str, ScannedFile]) -> Mapping[str, ScannedFile]:
    """``files`` by their paths in the directory that has the images, which a tar may wrap."""
    paths = map(posixpath.split, files)
    directories = sorted({directory for directory, name in paths if name in _TOP_FILES})
    if not directories:
        what = "it has neither the index.json of an OCI layout nor Docker's manifest.json"
        remedy = "for a model, add its name: hf://ORG/NAME"
        raise EagleError(f"{archive.name} has no image: {what}; {remedy}")
    if "" in directories:
        return files
    if len(directories) > 1:
        listed = ", ".join(repr(each[:200]) for each in directories[:_MAX_LISTED])
        what = f"{archive.name} has images in {len(directories)} directories, such as {listed}"
        raise UsageError(f"{what}; import each of them")
    prefix = f"{directories[0]}/"
    return {path[len(prefix) :]: file for path, file in files.items() if path.startswith(prefix)}


def _name_in(annotations: Mapping[str, str]) -> str:
    """Empty if no client can pull by it."""
    name = annotations.get(FULL_NAME) or annotations.get(REF_NAME, "")
    return "" if _NO_IMAGE_NAME.fullmatch(name) else name


def _by_tag(name: str, ref_name: str) -> str:
    """``NAME:TAG`` for ``NAME:TAG@DIGEST``, if the layout lists the image under that tag alone.

    regctl does so for one platform of a tag. containerd lists ``TAG@DIGEST``: the tag may have
    moved since, and an import would move it back for all hosts.
    """
    tagged = name.partition("@")[0]
    return tagged if tagged.endswith(f":{ref_name}") else name


def _normalized(name: str) -> str:
    with suppress(BadName):
        return str(parse_image(name, default_registry=DOCKER_HUB))
    return ""


def _compression(layer: ScannedFile) -> str:
    """The end of its media type."""
    if layer.head.startswith(GZIP):
        return "+gzip"
    return "+zstd" if layer.head.startswith(ZSTD) else ""


def _descriptor(media_type: str, file: ScannedFile) -> dict[str, object]:
    return {"mediaType": media_type, "digest": file.digest, "size": file.size}


def _gunzipped_digest(chunks: Iterable[bytes]) -> Digest:
    """A gzip file may have several members (RFC 1952). Raises `zlib.error`."""
    hashed = hashlib.sha256()
    member = zlib.decompressobj(wbits=31)
    for chunk in chunks:
        rest = chunk
        while rest:
            if member.eof:
                member = zlib.decompressobj(wbits=31)
            hashed.update(member.decompress(rest, CHUNK))
            rest = member.unused_data if member.eof else member.unconsumed_tail
    return Digest(f"sha256:{hashed.hexdigest()}")


# Models


def model_folder(path: Path, patterns: Sequence[str]) -> Folder:
    """The files that match. A snapshot in huggingface_hub's cache has links to that cache."""

    def is_wanted(relative: str) -> bool:
        if unfinished := _UNFINISHED.fullmatch(relative):
            relative = unfinished["directory"] + unfinished["name"]
        return not relative.startswith(NOT_OF_MODEL) and matches(relative, patterns)

    if not _snapshot_commit(path):
        return Folder(path, is_wanted)
    repository, cache = path.resolve().parents[1:3]
    return Folder(path, is_wanted, (repository / "blobs", cache / "blobs"))


def model_contents(
    folder: Folder, files: Mapping[str, ScannedFile], names: Sequence[str], *, is_whole: bool
) -> dict[str, Content]:
    """The model under each name. Its commit is that of a name, or else of a whole snapshot."""
    if not files:
        raise EagleError(f"{folder.name} has no files to import")
    for path, file in files.items():
        if file.head.startswith(_LFS_POINTER) or _UNFINISHED.fullmatch(path):
            what = f"{path!r} is a pointer of Git LFS, or an unfinished download"
            raise EagleError(f"{folder.name} is incomplete: {what}; download it again")
        if path != path.encode(errors="replace").decode():
            raise EagleError(f"{folder.name}: the name {path!r} is not UTF-8; rename the file")
    commits = [each.revision for each in map(parse_model, names) if each.is_commit]
    commit = commits[0] if commits else _snapshot_commit(folder.path) if is_whole else ""
    described = {path: (file.digest, file.size) for path, file in files.items()}
    return dict.fromkeys(names, model_content(described, commit))


def missing_files(folder: Folder, files: Mapping[str, ScannedFile]) -> list[str]:
    """The wanted paths that a model lacks, if huggingface_hub has left a list of its files.

    It keeps one for each commit in ``trees/COMMIT.json``. Of several, the closest counts.
    """
    if commit := _snapshot_commit(folder.path):
        trees = Folder(folder.path.resolve().parents[1] / "trees", lambda path: commit in path)
    else:
        trees = Folder(folder.path / ".cache" / "huggingface" / "trees")
    missing = []
    with suppress(EagleError, ValueError, RecursionError):  # no list, or an unknown format
        for tree in scan(trees, MAX_MANIFEST).values():
            listed = msgspec.json.decode(tree.head, type=_CachedTree).files
            missing.append(
                [path for path in listed if folder.is_wanted(path) and path not in files]
            )
    return min(missing, key=len, default=[])


def _snapshot_commit(path: Path) -> str:
    real = path.resolve()
    is_snapshot = is_commit(real.name) and real.parent.name == "snapshots"
    return real.name if is_snapshot and len(real.parents) > 2 else ""
