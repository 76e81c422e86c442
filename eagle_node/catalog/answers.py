"""Answers for imported names, in the place of their origins. No I/O but the origin's.

`CatalogIndex` finds the content for a request. `CatalogAnswers` is what the lower layers know as
`Imports`: permissions, manifests and documents. `ImportedUpstream` is the last source of a blob.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime
from typing import Any
from urllib.parse import parse_qs

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from eagle_node.catalog.catalog import Catalog, Imported
from eagle_node.catalog.contents import descriptor_of, subject_of
from eagle_node.catalog.messages import Content
from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, EagleError, Unavailable, is_outage
from eagle_node.common.values import IMPORTED, Digest, Origin, digest_hex, digest_of
from eagle_node.hub.documents import FileInfo, HubFile, HubQuery, paths_in
from eagle_node.hub.names import (
    ApiRoute,
    FileRoute,
    Hub,
    HubReference,
    hub_blob,
    is_model,
    parse_model,
    repository_path_of_file,
)
from eagle_node.registry.authorization import Imports, ManifestQuery
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.documents import DocumentQuery, Page
from eagle_node.registry.files import FileRef, FileState, GitBlob
from eagle_node.registry.images import ATTESTATION_PLATFORM, index_entries, parse_image
from eagle_node.registry.names import DOCKER_HUB, REFERRERS_TAG, BlobRef, Repository
from eagle_node.registry.responses import OCI_INDEX, BlobPermission, Manifest, RequestedRange
from eagle_node.upstream.interface import ByteStream, Name
from eagle_node.upstream.upstreams import Upstreams

AskOrigin = Callable[[], Awaitable[Manifest]]
_ByReference = dict[str, Imported]
"""The imports of one repository, by tag, digest or revision."""
_REF_KINDS = {
    "refs/heads/": "branches",
    "refs/tags/": "tags",
    "refs/convert/": "converts",
    "refs/pr/": "pullRequests",
}
"""How a git ref begins, and the list of a hub's ``refs`` that has it."""


class CatalogIndex:
    """The imports by repository. It follows ``catalog``."""

    def __init__(self, catalog: Catalog, hubs: Mapping[str, Hub]) -> None:
        self._catalog = catalog
        self._hubs = hubs
        self._images: Mapping[Repository, _ByReference] = {}
        self._models: Mapping[tuple[str, str], _ByReference] = {}
        self._at_commit: Mapping[tuple[str, str, str], list[Imported]] = {}
        catalog.on_change.append(self._rebuild)

    def _rebuild(self) -> None:
        """Imports on both sides of a partition may contradict each other.

        Of two spellings of a model's name, the later one counts. A commit has the files of all its
        imports: a client would not notice that some are missing.
        """
        images = defaultdict[Repository, _ByReference](dict)
        models = defaultdict[tuple[str, str], _ByReference](dict)
        at_commit = defaultdict[tuple[str, str, str], list[Imported]](list)
        for each in sorted(self._catalog.imported.values(), key=lambda each: each.version):
            if not is_model(each.name):
                image = parse_image(each.name, default_registry=DOCKER_HUB)
                images[image.repository][image.reference] = each
                continue
            model = parse_model(each.name)
            if (hub := self._hubs.get(model.repository.hub)) is not None:
                key = _model_key(hub.registry, hub.prefix, model.repository.path)
                models[key][model.revision] = each
                at_commit[*key, each.content.commit].append(each)
        for (server, path, commit), imports in at_commit.items():
            revisions = models[server, path]
            revisions.setdefault(commit, imports[0])
            if len({each.id for each in imports}) > 1:
                _share_files(revisions, imports)
        self._images = dict(images)
        self._models = dict(models)
        self._at_commit = dict(at_commit)

    def images_in(self, repository: Repository) -> _ByReference:
        """Those of a registry's repository."""
        return self._images.get(repository, {})

    def revisions_for(self, query: HubQuery) -> _ByReference:
        """Those of the repository that ``query`` is about; each also by its commit."""
        path = query.route.reference.repository.path
        return self._models.get(_model_key(query.registry, query.prefix, path), {})

    def imports_with(self, blob: BlobRef) -> list[Imported]:
        """The imports that have ``blob`` under this name.

        A hub's file counts only at an imported commit: its permission may count for all files.
        """
        found: Iterable[Imported] = ()
        if not blob.url_path:
            found = self.images_in(blob.repository).values()
        elif self._models and (path := repository_path_of_file(blob.url_path)):
            commit = blob.url_path.removeprefix(f"/{path}/resolve/").partition("/")[0]
            found = self._at_commit.get((*_model_key(blob.registry, "", path), commit), ())
        return [each for each in found if blob.digest in each.content.blobs]

    def blobs_of(self, imported: Imported) -> list[BlobRef]:
        """The names by which its blobs are fetched. Raises `Unavailable` for an unknown hub."""
        content = imported.content
        if not is_model(imported.name):
            named = parse_image(imported.name, default_registry=DOCKER_HUB).repository
            return [BlobRef(named, digest) for digest in content.blobs]
        repository = parse_model(imported.name).repository
        if (hub := self._hubs.get(repository.hub)) is None:
            raise Unavailable(f"it mirrors no hub {repository.hub} (--hub-url)")
        commit = HubReference(repository, content.commit)
        paths = {digest: path for path, digest in content.files.items()}
        return [
            hub_blob(hub.file(commit, path, NamedBy.ANOTHER_HOST), digest)
            for digest, path in paths.items()
        ]


def _share_files(revisions: _ByReference, imports: Sequence[Imported]) -> None:
    """Give the files of all these imports of one commit to each revision at that commit."""
    files = {path: digest for each in imports for path, digest in each.content.files.items()}
    blobs = {digest: size for each in imports for digest, size in each.content.blobs.items()}
    content = replace(imports[0].content, files=files, blobs=blobs)
    for revision, each in revisions.items():
        if each.content.commit == content.commit:
            revisions[revision] = replace(each, content=content)


def _model_key(server: str, prefix: str, path: str) -> tuple[str, str]:
    """A hub ignores the case of names."""
    return server, f"{prefix}/{path}".lstrip("/").lower()


class CatalogAnswers(Imports):
    """The `Imports` of a member."""

    def __init__(self, index: CatalogIndex) -> None:
        self._index = index

    def size_of(self, blob: BlobRef) -> int | None:
        """See `Imports.size_of`."""
        found = self._index.imports_with(blob)
        return found[0].content.blobs[blob.digest] if found else None

    def has_revision(self, query: DocumentQuery) -> bool:
        """See `Imports.has_revision`."""
        if not isinstance(query, HubQuery):
            return False
        return _import_at(query, self._index.revisions_for(query)) is not None

    async def answer(self, query: ManifestQuery | DocumentQuery, ask_origin: AskOrigin) -> Manifest:
        """See `Imports.answer`."""
        if isinstance(query, HubQuery):
            return await _of_model(query, self._index.revisions_for(query)) or await ask_origin()
        if not (images := self._index.images_in(query.repository)):
            return await ask_origin()
        if isinstance(query, ManifestQuery):
            return await _manifest(query, images, ask_origin)
        return await _list(query, images, ask_origin)


# Registries


async def _manifest(query: ManifestQuery, images: _ByReference, ask_origin: AskOrigin) -> Manifest:
    if (found := _find_manifest(query.reference, images)) is None:
        return await _other_manifest(query, images, ask_origin)
    if not (query.is_digest and query.no_cache):
        return found
    try:
        return await ask_origin()  # a push must learn whether the registry has the digest
    except EagleError as error:
        if not is_outage(error):
            raise
        return found


async def _other_manifest(
    query: ManifestQuery, images: _ByReference, ask_origin: AskOrigin
) -> Manifest:
    """One that no import has.

    The signatures of an imported image are the imported ones: an absent origin is slow. While the
    origin is down, so are its attestations. An export of one platform names those of all.
    """
    why = f"{query} was not imported with its image"
    not_imported = Denied(why, status=404, code="MANIFEST_UNKNOWN")
    attached = REFERRERS_TAG.fullmatch(query.reference)
    if attached and _find_manifest(f"sha256:{attached[1]}", images):
        raise not_imported
    try:
        return await ask_origin()
    except Unavailable as error:
        if query.is_digest and _is_attestation(query.reference, images):
            raise not_imported from error
        raise


def _is_attestation(digest: str, images: _ByReference) -> bool:
    bodies = (found.body for each in images.values() for found in each.content.manifests.values())
    return any(
        entry.digest == digest and entry.platform == ATTESTATION_PLATFORM
        for body in bodies
        if digest.encode() in body
        for entry in index_entries(body) or ()
    )


def _find_manifest(reference: str, images: _ByReference) -> Manifest | None:
    wanted = images[reference].content.digest if reference in images else reference
    for each in images.values():
        digest = each.content.tags.get(wanted, Digest(wanted))
        if (found := each.content.manifests.get(digest)) is not None:
            return _document(found.body, found.media_type)
    return None


def _document(body: bytes, media_type: str = "") -> Manifest:
    digest = digest_of(body)
    return Manifest(digest=digest, media_type=media_type, size=len(body), body=body, source="cache")


async def _list(query: DocumentQuery, images: _ByReference, ask_origin: AskOrigin) -> Manifest:
    path, _, parameters = query.path.partition("?")
    if path.endswith("/tags/list"):
        return await _tags(query, images, ask_origin)
    subject = path.rpartition("/")[2]
    if _find_manifest(subject, images) is None:
        return await ask_origin()
    manifests = {key: m for each in images.values() for key, m in each.content.manifests.items()}
    referrers = [descriptor_of(each) for each in manifests.values() if subject_of(each) == subject]
    headers = {"Content-Type": OCI_INDEX}
    if wanted := parse_qs(parameters).get("artifactType"):
        referrers = [each for each in referrers if each.get("artifactType") in wanted]
        headers["OCI-Filters-Applied"] = "artifactType"
    index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": referrers}
    return await Page(msgspec.json.encode(index), headers).pack()


class _Tags(Struct):
    tags: list[str] | None = None


async def _tags(query: DocumentQuery, images: _ByReference, ask_origin: AskOrigin) -> Manifest:
    """Each page of the registry gets the imported tags that sort into it, also beyond ``n``."""
    tags = {reference for reference in images if ":" not in reference}
    tags.update(tag for each in images.values() for tag in each.content.tags)
    last = parse_qs(query.path.partition("?")[2]).get("last", [""])[0]
    tags = {tag for tag in tags if tag > last}
    next_page = ""
    with suppress(EagleError, ValueError):
        page = await Page.unpack(await ask_origin())
        at_origin = msgspec.json.decode(page.body, type=_Tags).tags or []
        if next_page := page.next:
            page_end = max(at_origin, default="")
            tags = {tag for tag in tags if tag < page_end}
        tags.update(at_origin)
    listed = {"name": query.repository.name, "tags": sorted(tags)}
    return await Page(msgspec.json.encode(listed), next=next_page).pack()


# Hubs. All files are described as being in LFS, so that each is named by its SHA-256.
# An import has no history: its one commit has changed all files.


def _import_at(query: HubQuery, revisions: _ByReference) -> Imported | None:
    """As in git, a branch or tag has a short name and a whole one (gitrevisions(7))."""
    asked = query.route.reference.revision
    names = (asked, f"refs/tags/{asked}", f"refs/heads/{asked}", asked.removeprefix("refs/heads/"))
    return next((revisions[each] for each in names if each in revisions), None)


async def _of_model(query: HubQuery, revisions: _ByReference) -> Manifest | None:
    """None if the revision is not imported, or only the hub can answer."""
    route = query.route
    if (imported := _import_at(query, revisions)) is None:
        return None
    content = imported.content
    parameters = query.path.partition("?")[2]
    document: object
    match route:
        case FileRoute(path=path):
            document = FileInfo(content.commit, _hub_file(content, path))
        case ApiRoute(what="" | "revision"):
            document = _revision(
                route.reference, imported, with_hashes=_is_set(parameters, "blobs")
            )
        case ApiRoute(what="refs"):
            document = _refs(revisions)
        case ApiRoute(what="commits"):
            document = [_commit(imported) | {"message": "", "authors": []}]
        case ApiRoute(what="auth-check"):
            document = {}
        case ApiRoute(what="tree"):
            below = _tree(content, route.path, is_recursive=_is_set(parameters, "recursive"))
            document = _expanded(below, imported) if _is_set(parameters, "expand") else below
        case ApiRoute(what="treesize"):
            below = _tree(content, route.path, is_recursive=True)
            document = {"path": f"/{route.path}", "size": sum(each["size"] for each in below)}
        case ApiRoute(what="paths-info"):
            named = _entries(content, set(paths_in(query.body)).__contains__)
            document = _expanded(named, imported)
        case _:
            return None
    body = msgspec.json.encode(document)
    return await Page(body).pack() if query.is_page else _document(body)


def _is_set(parameters: str, name: str) -> bool:
    return parse_qs(parameters).get(name, [""])[0].lower() in ("true", "1")


def _hub_file(content: Content, path: str) -> HubFile | None:
    if (digest := content.files.get(path)) is None:
        return None
    return HubFile(path=path, size=content.blobs[digest], etag=digest_hex(digest))


def _commit(imported: Imported) -> dict[str, Any]:
    """Its date is the time of the import, which is the same on all nodes."""
    date = datetime.fromtimestamp(imported.version / 1000, UTC).isoformat(timespec="milliseconds")
    return {"id": imported.content.commit, "title": "Import", "date": date.replace("+00:00", "Z")}


def _expanded(entries: Iterable[dict[str, Any]], imported: Imported) -> list[dict[str, Any]]:
    commit = _commit(imported)
    return [entry | {"lastCommit": commit} for entry in entries]


def _revision(model: HubReference, imported: Imported, *, with_hashes: bool) -> dict[str, Any]:
    content = imported.content
    siblings = []
    for path, digest in content.files.items():
        size = content.blobs[digest]
        sibling: dict[str, Any] = {"rfilename": path, "size": size}
        if with_hashes:
            git_id, pointer_size = _lfs_pointer(digest, size)
            lfs = {"sha256": digest_hex(digest), "size": size, "pointerSize": pointer_size}
            sibling |= {"blobId": git_id, "lfs": lfs}
        siblings.append(sibling)
    return {
        "id": model.repository.name,
        "sha": content.commit,
        "lastModified": _commit(imported)["date"],
        "private": False,
        "gated": False,
        "disabled": False,
        "tags": [],
        "siblings": siblings,
    }


def _refs(revisions: _ByReference) -> dict[str, Any]:
    """An import does not know whether a plain name is a tag, so that counts as a branch."""
    refs: dict[str, Any] = {kind: [] for kind in _REF_KINDS.values()}
    for revision, each in revisions.items():
        if revision == each.content.commit:
            continue
        prefix = next((start for start in _REF_KINDS if revision.startswith(start)), "refs/heads/")
        name = revision.removeprefix(prefix)
        described = {"name": name, "ref": prefix + name, "targetCommit": each.content.commit}
        refs[_REF_KINDS[prefix]].append(described)
    return refs


def _tree(content: Content, directory: str, *, is_recursive: bool) -> list[dict[str, Any]]:
    prefix = f"{directory}/" if directory else ""

    def is_below(path: str) -> bool:
        return path.startswith(prefix) and (is_recursive or "/" not in path.removeprefix(prefix))

    if not (below := _entries(content, is_below)):
        why = f"the import has no directory {directory}"
        raise Denied(why, status=404, code="EntryNotFound")
    return below


def _entries(content: Content, is_wanted: Callable[[str], bool]) -> list[dict[str, Any]]:
    """What a tree says about each wanted directory and file."""
    entries: list[dict[str, Any]] = []
    seen = {""}
    for path, digest in content.files.items():
        parent = path
        while (parent := parent.rpartition("/")[0]) not in seen:
            seen.add(parent)
            if is_wanted(parent):
                oid = hashlib.sha256(f"{content.commit}/{parent}".encode()).hexdigest()[:40]
                entries.append({"type": "directory", "oid": oid, "size": 0, "path": parent})
        if is_wanted(path):
            size = content.blobs[digest]
            oid, pointer_size = _lfs_pointer(digest, size)
            lfs = {"oid": digest_hex(digest), "size": size, "pointerSize": pointer_size}
            entries.append({"type": "file", "oid": oid, "size": size, "lfs": lfs, "path": path})
    return entries


def _lfs_pointer(digest: Digest, size: int) -> tuple[str, int]:
    """The id and the size of the pointer that git would have for this file."""
    pointer = f"version https://git-lfs.github.com/spec/v1\noid {digest}\nsize {size}\n"
    git_hash = GitBlob("", len(pointer)).new_hash()
    git_hash.update(pointer.encode())
    return git_hash.hexdigest(), len(pointer)


class ImportedUpstream(Struct, frozen=True):
    """The `Upstream` of imported blobs. A download gets here if no replica has sent the blob."""

    imports: Imports
    origins: Upstreams
    """All other kinds. The origin may still have the blob."""

    def serves(self, name: Name) -> bool:
        """Whether ``name`` is a blob of an import."""
        return isinstance(name, BlobRef) and self.imports.has(name)

    async def resolve(self, file: FileRef, credentials: Credentials) -> FileState:
        """Only the origin knows a URL without a digest."""
        return await self.origins.of(file).resolve(file, credentials)

    async def check(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Every client may read it."""
        return BlobPermission(size=self.imports.size_of(blob))

    @asynccontextmanager
    async def open(
        self, name: Name, credentials: Credentials, wanted: RequestedRange
    ) -> AsyncIterator[ByteStream]:
        """Ask the origin. Its refusal is not final, because a replica may return."""
        async with AsyncExitStack() as stack:
            try:
                opening = self.origins.of(name).open(name, credentials, wanted)
                stream = await stack.enter_async_context(opening)
            except (Denied, Unavailable) as error:
                remedy = "start its hosts (eagle-node images --imported), or import it again"
                text = f"no replica of the imported {name} answers; {remedy}; its origin: {error}"
                raise Unavailable(text, remedy=remedy) from error
            yield stream

    def origin(self, blob: BlobRef, server: str) -> Origin:
        """The catalog. A copy does not outlast the import as one that its origin has sent."""
        return IMPORTED

    def repository_of(self, blob: BlobRef) -> str | None:
        """That of its origin."""
        return self.origins.repository_of(blob)
