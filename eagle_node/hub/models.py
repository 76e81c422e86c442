"""From a hub's revision and path to a blob that the client may read.

The tree of a commit has name, size and hash of each file. So the hub is asked for the revision, for
the tree, and for one permission; and through the seeders, once for all nodes. Only a gated
repository needs a permission for each file. The hub's answer to that has the file's hash too. If
the tree has another, it is fetched again from the hub itself.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import replace
from functools import partial

import msgspec
from msgspec import Struct

from eagle_node.common.budget import DocumentCache
from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, DigestMismatch, Unavailable, Unverifiable
from eagle_node.common.values import BoundedDict, Digest, digest_of
from eagle_node.hub.documents import STALE_AFTER_S, HubDocuments
from eagle_node.hub.names import (
    ANY_DIGEST,
    MAX_FILES,
    HubFile,
    HubReference,
    HubRepository,
    Tree,
    hub_blob,
    parse_revision,
    parse_tree,
)
from eagle_node.hub.upstream import HubUpstream
from eagle_node.peer.remote_registry import FileResolverApi
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileDigest, FileRef, FileStore
from eagle_node.registry.names import BlobRef
from eagle_node.registry.responses import BlobPermission

log = logging.getLogger(__name__)
_MAX_TREES = 8
_MAX_NAMES = 1024
_NO_COMMIT = "0" * 40
"""The null id of git."""


class HubClient(Struct, frozen=True):
    """Who asks. A client without a token is anonymous: the node has no login at a hub."""

    credentials: Credentials
    named_by: NamedBy


class Snapshot(Struct, frozen=True):
    """A repository at one commit."""

    commit: HubReference
    tree: Tree
    sample: HubFile | None
    """The file whose permission counts for all. None if the repository may be gated."""


class ModelFile(Struct, frozen=True):
    """A file that its client may read."""

    commit: HubReference
    file: HubFile
    url: FileRef
    client: HubClient
    permission: BlobPermission


class EntryNotFound(Denied):
    """A commit has no such file. Clients remember that for good."""

    def __init__(self, commit: HubReference, path: str) -> None:
        super().__init__(f"{commit} has no file {path}", status=404, code="EntryNotFound")
        self.commit = commit.revision


class Models:
    """The repositories of the node's hub. All methods raise `Denied` or `Unavailable`."""

    def __init__(
        self,
        registry_client: RegistryClient,
        documents: HubDocuments,
        authorizations: AuthorizationCache,
        resolver: FileResolverApi,
        store: FileStore,
    ) -> None:
        self.hub = registry_client.endpoints.hub
        self._documents = documents
        self._registry_client = registry_client
        self._authorizations = authorizations
        self._resolver = resolver
        self._store = store
        self._trees = DocumentCache[Digest, Tree](_MAX_TREES)
        self._names = BoundedDict[HubReference, HubReference](_MAX_NAMES)
        """The branch or tag that has last led to each commit."""
        self._inconsistent = BoundedDict[HubReference, None](_MAX_NAMES)
        """Commits whose tree differs from the answers about its files, though the hub sent both."""

    async def document(self, path: str, client: HubClient) -> bytes:
        """A document of the hub's API. Also raises `Unverifiable` if it is too large."""
        query = self.hub.query(path, client.credentials, client.named_by)
        body = (await self._documents.get(query)).body
        reference = query.route.reference
        if path == reference.revision_path and not reference.is_commit:
            self._names[HubReference(reference.repository, parse_revision(body).sha)] = reference
        return body

    def changed(self, repository: HubRepository, client: HubClient) -> None:
        """A client of this node has written to ``repository``."""
        query = self.hub.query(repository.api_path, client.credentials, client.named_by)
        self._documents.invalidate(query)

    def name_of(self, commit: HubReference) -> HubReference:
        """What people call a commit."""
        return self._names.get(commit, commit)

    async def snapshot(self, reference: HubReference, client: HubClient) -> Snapshot | None:
        """None if the repository is too large, or if the hub has no such API."""
        try:
            revision = parse_revision(await self.document(reference.revision_path, client))
            if len(revision.siblings or ()) > MAX_FILES:
                return None
            commit = HubReference(reference.repository, revision.sha)
            body = await self.document(commit.tree_path, client)
        except Unverifiable:
            return None
        except Denied as error:
            if error.status != 404 or not error.code.isupper():  # the hub's own are in CamelCase
                raise
            return None
        if (tree := self._trees.get(digest_of(body))) is None:
            tree = self._trees[digest_of(body)] = parse_tree(body)
        files = filter(None, tree.files.values()) if revision.gated is False else ()
        return Snapshot(commit, tree, max(files, key=lambda each: each.size, default=None))

    async def find(self, reference: HubReference, path: str, client: HubClient) -> ModelFile:
        """A file at any revision. Nothing is downloaded."""
        try:
            return await self._find(reference, path, client)
        except DigestMismatch as error:
            log.warning("%s; asking the hub itself for the files of %s", error, reference)
        api_path = reference.repository.api_path
        await self._documents.discard(self.hub.query(api_path, client.credentials, client.named_by))
        try:
            return await self._find(reference, path, client)
        except DigestMismatch:
            if (snapshot := await self.snapshot(reference, client)) is not None:
                self._inconsistent[snapshot.commit] = None
        return await self._find(reference, path, client)

    async def _find(self, reference: HubReference, path: str, client: HubClient) -> ModelFile:
        """Raises `DigestMismatch` if the hub contradicts the tree."""
        snapshot = await self.snapshot(reference, client)
        if snapshot is None:
            return await self._ask_hub(reference, path, client)
        if path not in snapshot.tree.files:
            raise EntryNotFound(snapshot.commit, path)
        if (file := snapshot.tree.files[path]) is None:
            return await self._ask_hub(snapshot.commit, path, client)
        try:
            permission = await self._check(snapshot.commit, snapshot.sample or file, client)
        except Denied as error:
            if error.status != 404:  # else the hub has lost the sample, which spoils no other file
                raise
            permission = await self._check(snapshot.commit, file, client)
        return self._model_file(snapshot.commit, file, client, permission)

    async def blob(self, found: ModelFile) -> BlobRef:
        """The file as a blob. One that is not in LFS may have to be downloaded for its digest."""
        file = found.file
        credentials = found.client.credentials
        with self._noting_refusal(found.commit, file.path, found.client):
            digest = file.digest or await self._digest_of(found.url, credentials)
        blob = hub_blob(found.url, digest)
        self._authorizations.put_allowed(blob, credentials, file.size, found.permission.age_s)
        return blob

    async def select(
        self, reference: HubReference, patterns: Sequence[str], client: HubClient
    ) -> list[ModelFile]:
        """The files that match, as `Tree.matching` says, but for empty ones. There is one."""
        if (snapshot := await self.snapshot(reference, client)) is None:
            raise Unavailable(f"the hub has no list of at most {MAX_FILES} files for {reference}")
        paths = snapshot.tree.matching(patterns)
        found = [await self.find(snapshot.commit, path, client) for path in paths]
        if not (found := [each for each in found if each.file.size]):
            raise Unavailable(f"no file of {reference} matches {' '.join(patterns) or '*'}")
        return found

    async def _ask_hub(self, reference: HubReference, path: str, client: HubClient) -> ModelFile:
        url = self.hub.file(reference, path, client.named_by)
        with self._noting_refusal(reference, path, client):
            commit, file = await HubUpstream(self._registry_client).head(url, client.credentials)
        pinned = HubReference(reference.repository, commit)
        if not reference.is_commit:
            self._names[pinned] = reference
        file = msgspec.structs.replace(file, path=path)
        return self._model_file(pinned, file, client, BlobPermission())

    @contextmanager
    def _noting_refusal(
        self, reference: HubReference, path: str, client: HubClient
    ) -> Iterator[None]:
        """A refusal in the block ends the client's permissions, as that of a check does."""
        try:
            yield
        except Denied as error:
            commit = reference.revision if reference.is_commit else _NO_COMMIT
            url = self.hub.file(HubReference(reference.repository, commit), path, client.named_by)
            self._authorizations.revoke(url.blob(ANY_DIGEST), client.credentials, error)
            raise

    def _model_file(
        self, commit: HubReference, file: HubFile, client: HubClient, permission: BlobPermission
    ) -> ModelFile:
        url = replace(self.hub.file(commit, file.path, client.named_by), git_blob=file.git_blob)
        return ModelFile(commit, file, url, client, permission)

    async def _check(
        self, commit: HubReference, file: HubFile, client: HubClient
    ) -> BlobPermission:
        """The permission for a file's URL. Raises `DigestMismatch` if the hub has another hash."""
        url = self.hub.file(commit, file.path, client.named_by)
        blob = url.blob(ANY_DIGEST)
        if commit not in self._inconsistent:
            blob = replace(url.blob(file.digest or ANY_DIGEST), hub_etag=file.etag)
        return await self._registry_client.fresh_or_stale(
            blob.repository,
            self._authorizations.check(blob, client.credentials),
            partial(self._authorizations.get_stale, blob, client.credentials),
            STALE_AFTER_S,
        )

    async def _digest_of(self, file: FileRef, credentials: Credentials) -> Digest:
        if (known := await self._store.git_blob(file)) is not None:
            return known.digest
        async with aclosing(self._resolver.resolve(file, credentials)) as replies:
            async for reply in replies:
                if isinstance(reply, FileDigest):
                    await self._store.record_git_blob(file, reply)
                    return reply.digest
        raise Unavailable(f"file {file} has no digest")
