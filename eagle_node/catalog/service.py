"""Imports, lists and removes names, for the control API.

An import changes the catalog only after all its blobs are verified and in this node's cache. It
answers only when the replicas are made, and all live members know the name.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence

import msgspec
from aiohttp import ClientPayloadError, StreamReader
from aiohttp.http_exceptions import HttpProcessingError
from msgspec import Struct

from eagle_node.api import schema
from eagle_node.api.server import ApiError
from eagle_node.cache.cache import BlobCache
from eagle_node.cache.put import put_replica, put_stream, repair_from_stream
from eagle_node.catalog.catalog import Catalog, Imported
from eagle_node.catalog.contents import (
    check_content,
    collect_image,
    omitted_platforms,
    stored_manifest,
)
from eagle_node.catalog.exchange import Exchange, Node
from eagle_node.catalog.messages import MAX_CONTENT, Content, StoredManifest, Upload
from eagle_node.catalog.replicas import Replicas, missing_blobs
from eagle_node.common.errors import NoSpace, UsageError
from eagle_node.common.text import format_names
from eagle_node.common.values import IMPORTED, Digest, Origin, looks_like_digest
from eagle_node.download.own_node import OwnNode
from eagle_node.hub.names import Hub, full_name, is_model, is_same_model, parse_model, split_image
from eagle_node.registry.endpoints import Endpoints
from eagle_node.registry.images import manifest_content, parse_image
from eagle_node.registry.manifests import ManifestStore
from eagle_node.registry.names import DOCKER_HUB, BadName, Reference, Repository

log = logging.getLogger(__name__)
DEFAULT_REPLICAS = 3
_MAX_UPLOAD_LINE = 4 * MAX_CONTENT
_SKIPPED = 1 << 20
"""Bytes that are read at a time of a blob that is here already."""
_MAX_LISTED = 3


class ImportService(Struct, frozen=True, kw_only=True):
    """Its methods raise `UsageError` for a malformed request, and else `EagleError`."""

    catalog: Catalog
    exchange: Exchange
    replicas: Replicas
    cache: BlobCache
    manifests: ManifestStore
    own: OwnNode
    endpoints: Endpoints
    hubs: Mapping[str, Hub]
    default_registry: str
    outdated_nodes: Callable[[], Sequence[str]]
    """The names of the members of release 0.2.0. They have no catalog."""
    _one_upload: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)

    async def matching(self, text: str) -> schema.Imports:
        """The imports whose name contains ``text``, with the nodes that hold them now."""
        imports = self.catalog.imported.values()
        found = [each for each in imports if text.lower() in each.name.lower()]
        holders = await self.replicas.count(found)
        rows = (self._status(each, holders[each.id]) for each in found)
        return schema.Imports(imports=tuple(rows))

    def is_idle(self) -> bool:
        """Whether no import is being uploaded."""
        return not self._one_upload.locked()

    def is_held_here(self, name: str) -> bool:
        """Whether this node is a replica of an import of this name."""
        imported = self.catalog.imported.get(self._full_name(name))
        return imported is not None and imported.id in self.catalog.held

    async def remove(self, name: str) -> schema.ImageAction:
        """Leave a name to its origin again, on all nodes. Raises `ApiError` if it is unknown."""
        name = self._full_name(name)
        if name not in self.catalog.imported:
            raise ApiError(f"{name} is not imported; see eagle-node images --imported", status=404)
        for each in self._spellings(name):
            await self.catalog.remove(each)
        log.info("import %s: it is removed", name)
        text = "removed"
        if failed := await self._publish(f"the removal of {name}"):
            text += f"; not stored yet by {format_names([each.name for each in failed])}"
        return schema.ImageAction(image=name, action="remove", text=text)

    async def upload(self, body: StreamReader) -> schema.Imports:
        """Import what the body of a PUT to `UPLOAD_PATH` has."""
        try:
            upload = await _read_upload(body)
            count = self._checked_count(upload.replicas)
            if not upload.names:
                return schema.Imports(imports=())
            contents = {}
            for each in upload.names:
                name = self._checked_name(each.name)
                contents[name] = each.content or await self._from_cache(name)
                check_content(name, contents[name])
            async with self._one_upload:
                self._check_commits(contents)
                imports = await self._add(contents, count, body)
        except (asyncio.IncompleteReadError, ClientPayloadError, ConnectionError) as error:
            raise UsageError("the upload has ended early; nothing was imported") from error
        unaware = [each.name for each in await self._publish("the import")]
        unaware += [f"{name} (after its upgrade)" for name in self.outdated_nodes()]
        rows = [await self._replicated(each) for each in imports]
        return schema.Imports(imports=tuple(rows), unaware=tuple(unaware))

    async def _publish(self, change: str) -> list[Node]:
        """Tell all members of a change. Returns those that do not know it yet.

        Raises `ApiError` if it is neither on this node's disk nor on another node.
        """
        unaware = await self.exchange.tell_all()
        if self.catalog.problem and set(self.replicas.finder.members.others()) <= set(unaware):
            text = f"{change} is not stored, and ends with a restart: {self.catalog.problem}"
            remedy = "make room on the disk, or repair it; the node keeps trying"
            raise ApiError(f"{text}; {remedy}", status=409)
        return unaware

    async def _add(
        self, contents: Mapping[str, Content], count: int, body: StreamReader
    ) -> Sequence[Imported]:
        """After a failure, the blobs that it has brought leave the cache again."""
        blobs = {digest: size for each in contents.values() for digest, size in each.blobs.items()}
        added: list[Digest] = []
        with self.replicas.staging(blobs):
            try:
                self._check_room(blobs)
                await self._receive(body, blobs, added)
                await self._require_all(blobs)
                await self.cache.space.sync(blobs)
                await self.catalog.add(contents, count)
            finally:  # a caller may also go away just after the catalog has changed
                contents_now = (each.content for each in self.catalog.imported.values())
                unused = set(added).difference(*(each.blobs for each in contents_now))
                await self.cache.space.drop_all(unused)
            imports = [self.catalog.imported[name] for name in contents]
            for each in imports:
                log.info("import %s: it is %s from now on", each.name, each.content.digest)
        return imports

    def _check_commits(self, contents: Mapping[str, Content]) -> None:
        """Clients ask for a model's files by commit, so all names of one must have the same."""
        staying = [each for each in self.catalog.imported.values() if each.name not in contents]
        for name, content in contents.items():
            for other in staying:
                if other.content.digest != content.digest or other.content.files == content.files:
                    continue
                if is_same_model(split_image(other.name)[0], split_image(name)[0]):
                    text = f"{name}: the import {other.name} has other files for the same commit"
                    raise ApiError(f"{text}; give both names, or remove that one", status=409)

    def _check_room(self, blobs: Mapping[Digest, int]) -> None:
        try:
            self.cache.space.check_room(blobs)
        except NoSpace as error:
            remedy = "raise --cache-size, make room on the disk, or import on another host"
            text = f"this node cannot take the import: {error}; {remedy}"
            raise ApiError(text, status=409) from error

    async def _receive(
        self, body: StreamReader, blobs: Mapping[Digest, int], added: list[Digest]
    ) -> None:
        while line := await body.readline():
            digest = Digest(line.decode(errors="replace").strip())
            if (size := blobs.get(digest)) is None:
                raise UsageError(f"the upload has {digest[:80]!r}, which no name needs")
            is_right = self.cache.has_own_copy(digest) and await self.cache.verify(digest)
            await self.cache.space.drop_unreadable([digest])
            if is_right:
                for start in range(0, size, _SKIPPED):
                    await body.readexactly(min(_SKIPPED, size - start))
            elif self.cache.has_own_copy(digest):  # `verify` removes a copy with wrong hashes
                await repair_from_stream(self.cache, digest, body.readexactly)
            else:
                added.append(digest)
                await put_stream(self.cache, digest, size, IMPORTED, body.readexactly)

    async def _require_all(self, blobs: Mapping[Digest, int]) -> None:
        for digest, size in blobs.items():
            await put_replica(self.cache, digest, size)
            if missing_blobs(self.cache, [digest]):
                raise ApiError(f"the cache of this node lacks {digest}", status=404)
            if self.cache.size(digest) != size:
                raise UsageError(f"{digest} has {self.cache.size(digest)} bytes, not {size}")

    async def _replicated(self, imported: Imported) -> schema.ImportStatus:
        progress = await self.replicas.replicate(imported)
        current = self.catalog.imported.get(imported.name)
        if current is None or current.content.digest != imported.content.digest:
            text = f"{imported.name} was removed or replaced by another command meanwhile"
            raise ApiError(f"{text}; eagle-node images --imported shows what it is now", status=409)
        if progress.failures and len(progress.held) < imported.replicas:
            has = f"{len(progress.held)} of {imported.replicas} replicas"
            reasons = "; ".join(progress.failures[:_MAX_LISTED])
            text = f"{imported.name} is imported, but has only {has}: {reasons}"
            raise ApiError(f"{text}; the cluster keeps trying", status=503)
        return self._status(imported, progress.held)

    def _status(self, imported: Imported, holders: Sequence[Node]) -> schema.ImportStatus:
        return schema.ImportStatus(
            image=imported.name,
            digest=imported.content.digest,
            size=imported.content.size,
            replicas=imported.replicas,
            holders=tuple(sorted(each.name for each in holders)),
            omitted_platforms=tuple(omitted_platforms(imported.content)),
            is_held_here=imported.id in self.catalog.held,
        )

    async def _from_cache(self, name: str) -> Content:
        """An image that was pulled through this node, whatever its registry says now."""
        absent = ApiError(f"the cache of this node does not have all of {name}", status=404)
        if is_model(name):
            raise absent
        image = parse_image(name, default_registry=DOCKER_HUB)
        source = _CachedManifests(self.manifests, self.cache, image.repository, self.endpoints)
        if (top := await source.manifest(image.reference)) is None:
            raise absent
        return await collect_image(source, top, name)

    def _checked_count(self, replicas: int) -> int:
        if replicas > (nodes := len(self.replicas.finder.able_nodes())):
            text = f"{replicas} replicas need as many nodes, but the cluster has {nodes} now"
            raise ApiError(f"{text}; lower --replicas, or leave it out", status=409)
        return replicas or DEFAULT_REPLICAS

    def _checked_name(self, text: str) -> str:
        """The full name, if the nodes would serve it."""
        name = self._full_name(text)
        if is_model(name):
            if (hub := parse_model(name).repository.hub) not in self.hubs:
                raise UsageError(f"{name}: this node mirrors no hub {hub} (--hub-url {hub}=URL)")
            return name
        repository = parse_image(name, default_registry=DOCKER_HUB).repository
        self.endpoints.of(repository.registry)
        if not self.own.shares(repository.registry):
            why = f"{repository.registry} is another registry on each host"
            raise UsageError(f"{name}: {why}; give it a name like registry.example/team/app:1")
        if not self.endpoints.serves(repository):
            why = "the nodes leave it to the runtime (include and exclude in [[registry]])"
            raise UsageError(f"{name}: {why}")
        return name

    def _full_name(self, text: str) -> str:
        try:
            name = full_name(text, default_registry=self.default_registry)
        except BadName as error:
            raise UsageError(str(error)) from error
        return name if name in self.catalog.imported else next(iter(self._spellings(name)), name)

    def _spellings(self, name: str) -> list[str]:
        """The imported names that mean ``name``. Each side of a partition may have added one."""
        if not is_model(name):
            return [name] if name in self.catalog.imported else []
        return [each for each in self.catalog.imported if is_same_model(each, name)]


class _CachedManifests(Struct, frozen=True):
    """The `ManifestSource` of the manifests whose blobs this node has from their registry."""

    store: ManifestStore
    cache: BlobCache
    repository: Repository
    endpoints: Endpoints

    async def manifest(self, reference: Reference) -> StoredManifest | None:
        digests = [Digest(reference)]
        if not looks_like_digest(reference):
            digests = [each.digest for each in await self.store.tagged(self.repository, reference)]
        registry = self.repository.registry
        origins = [Origin(each) for each in self.endpoints.aliases(registry)]
        if not digests or (found := await self.store.get(digests[0], registry)) is None:
            return None
        blobs = [each.digest for each in manifest_content(found.body).blobs]
        cache = self.cache
        if not all(each in cache and cache.origins.came_from(each, origins) for each in blobs):
            return None
        return stored_manifest(found.body, found.media_type)

    async def referrers(self, subject: Digest) -> Sequence[Digest]:
        return ()


async def _read_upload(body: StreamReader) -> Upload:
    try:
        line = await body.readline(max_line_length=_MAX_UPLOAD_LINE)
        return msgspec.json.decode(line, type=Upload)
    except (ValueError, RecursionError, HttpProcessingError) as error:
        raise UsageError(f"the upload is malformed, or has too many names: {error}") from error
