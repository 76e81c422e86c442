"""From a hub's revision and path to a blob that the client may read.

The tree of a commit has name, size and hash of each file. So the node **lists** a repository: it
asks for the revision, for the tree, and for one permission; and through the seeders, once for all
nodes. Only a gated repository needs a permission for each file.

The client has asked for none of that, so the listing is only a shortcut. If it fails, takes long or
lacks a file, the hub gets the client's own question, which is shared too.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Self

from msgspec import Struct, structs
from yarl import URL

from eagle_node.common import clock
from eagle_node.common.budget import DocumentCache
from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    EagleError,
    SizeMismatch,
    Unavailable,
    Unverifiable,
    is_outage,
)
from eagle_node.common.tasks import TaskSet, background, map_concurrently, monotonic
from eagle_node.common.values import BoundedDict, Digest, digest_of
from eagle_node.hub.documents import (
    JOINED,
    SHARE_BY_IMPORT,
    STALE_AFTER_S,
    HubFile,
    HubQuery,
    OnlyInXet,
    Tree,
    parse_file_info,
    parse_revision,
    parse_tree,
)
from eagle_node.hub.names import ANY_DIGEST, ApiRoute, Hub, HubReference, HubRepository, hub_blob
from eagle_node.peer.remote_registry import FileResolverApi
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.documents import DocumentQuery, Page
from eagle_node.registry.files import FetchedFile, FileDigest, FileRef, FileStore, SmallFile
from eagle_node.registry.images import BlobDescriptor
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission

log = logging.getLogger(__name__)
MAX_FILES = 4096
"""A repository with more files is not listed. Its pages would use up the quota of the API."""
_HEAD_START_S = 1.0
"""Requests wait so long for a new listing, which takes three round trips, before they ask too."""
_LISTING_S = 60.0
"""A listing may take this time, and one that has failed is not tried again for the same. So a
refusing hub gets one such request a minute from each host."""
_COMMIT_S = 60.0
"""Files are found in the listing of a commit for this time longer. Only whether the repository is
gated can change, and a load of many files does not wait for that again and again."""
STALE_LISTING_S = 4 * STALE_AFTER_S
"""In an outage a listing is made of three stale answers. Clients wait 10 s."""
_PARALLEL_FILES = 8
"""Files of a model that are checked or downloaded at a time, as huggingface_hub does."""
_MAX_LISTINGS = 64
_MAX_TREES = 8
_MAX_NAMES = 1024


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
    is_complete: bool
    """Whether nothing suggests that the hub has files that the tree lacks."""


class ModelFile(Struct, frozen=True):
    """A file that its client may read."""

    commit: HubReference
    file: HubFile
    url: FileRef
    client: HubClient
    permission: BlobPermission


class SelectedFile(Struct, frozen=True):
    """A file to preheat or keep. Its download has a permission check of its own."""

    commit: HubReference
    file: HubFile
    blob: BlobRef


Selected = dict[tuple[HubReference, str], SelectedFile | None]
"""Files by commit and path. An empty one is None."""


class EntryNotFound(Denied):
    """A commit has no such file. Clients remember that for good."""

    def __init__(self, commit: HubReference, path: str) -> None:
        super().__init__(f"{commit} has no file {path}", status=404, code="EntryNotFound")
        self.commit = commit.revision


class _UnknownHash(Unverifiable):
    """The HEAD of a file does not tell what its ETag is. The tree may."""


class _Listed(Struct, frozen=True):
    """A `Snapshot` without its tree, which all clients and revisions share."""

    commit: HubReference
    tree: Digest
    sample: HubFile | None
    is_complete: bool
    ttl_s: float
    """What a seeder has left of ``--tag-ttl``."""


class _Listing(Struct):
    """One attempt to list a revision for a client."""

    head_start_s: float
    """0 if the attempt before it has taken too long."""
    stopwatch: clock.Stopwatch
    task: asyncio.Task[None] | None = None
    result: _Listed | None = None
    error: str = ""
    is_slow: bool = False
    expires_at: float = math.inf

    @property
    def is_running(self) -> bool:
        return self.task is not None and not self.task.done()

    async def wait(self, limit_s: float) -> None:
        """Until it has ended, or has run for ``limit_s`` without the stalls of this process."""
        while self.task and self.is_running and (left_s := limit_s - self.stopwatch.elapsed_s) > 0:
            await asyncio.wait([self.task], timeout=left_s)


class Models:
    """The repositories of the node's hubs; an async context manager.

    Its methods raise `Denied`, `Unavailable`, or `Unverifiable` if the hub must answer the client.
    """

    def __init__(
        self,
        hubs: Mapping[str, Hub],
        documents: ManifestCache,
        authorizations: AuthorizationCache,
        resolver: FileResolverApi,
        store: FileStore,
        *,
        tag_ttl_s: float,
    ) -> None:
        self._hubs = hubs
        self._documents = documents
        self._authorizations = authorizations
        self._resolver = resolver
        self._store = store
        self._tag_ttl_s = tag_ttl_s
        self._tasks = TaskSet()
        self._listings = DocumentCache[tuple[HubReference, HubClient], _Listing](_MAX_NAMES)
        self._trees = DocumentCache[Digest, Tree](_MAX_TREES)
        self._commits = BoundedDict[HubReference, HubReference](_MAX_NAMES)
        """The commit of each branch or tag; the one that was resolved last is last."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()

    def hub(self, name: str) -> Hub:
        """The hub of this name."""
        if name not in self._hubs:
            why = f"this node mirrors no hub {name} (--hub-url {name}=URL)"
            raise Denied(why, status=404, code="NAME_UNKNOWN")
        return self._hubs[name]

    def hub_at(self, url: URL) -> Hub | None:
        """The hub that has this URL. Of several on one server, the one with the longest path."""
        hubs = (hub for hub in self._hubs.values() if hub.contains(url))
        return max(hubs, key=lambda hub: len(hub.prefix), default=None)

    def name_of(self, commit: HubReference) -> HubReference:
        """What people call a commit: a branch or tag that still leads to it, if there is one."""
        names = (name for name, target in reversed(self._commits.items()) if target == commit)
        return next(names, commit)

    def is_imported(self, reference: HubReference, client: HubClient) -> bool:
        """Whether an import has this revision. The hub may have other files under its name."""
        with suppress(Unverifiable):
            query = self._query(
                reference.repository, reference.revision_path, client, is_page=False
            )
            return self._authorizations.imports.has_revision(query)
        return False

    def has_moved(self, reference: HubReference, commit: HubReference) -> bool:
        """Whether this node has last resolved a branch or tag to another commit. It asks nobody."""
        return self._commits.get(reference, commit) != commit

    def changed(self, repository: HubRepository, client: HubClient) -> None:
        """A client of this node has written to ``repository``."""
        self._authorizations.source.repository_changed(self._stored_as(repository, client))
        self.forget()

    async def require_size(self, found: ModelFile, size: int, *, is_verified: bool) -> None:
        """Raise unless the hub has stated ``size``, the size of the file's blob.

        Before the blob ``is_verified``, either may be wrong: `DigestMismatch`, and the hub is asked
        anew. Afterwards the hub's answers are discarded, even for an outage: `SizeMismatch`, so
        the client's request may be forwarded.
        """
        if size == found.file.size:
            return
        text = f"{found.file.path} has {size} bytes, but the hub has stated {found.file.size}"
        repository = self._stored_as(found.commit.repository, found.client)
        if not is_verified:
            self._documents.invalidate(repository, found.commit.revision)
            self.forget()
            raise DigestMismatch(f"{text}; try again")
        await self._documents.discard(repository)
        self.forget()
        raise SizeMismatch(text)

    def forget(self) -> None:
        """Drop the listings, which other nodes may have sent."""
        self._listings.clear()

    async def read(self, route: ApiRoute, path: str, client: HubClient, body: bytes = b"") -> Page:
        """The answer to a read of the API. ``path`` has the query; with a ``body`` it is a POST."""
        reference = route.reference
        query = partial(self._query, reference.repository, path, client, body=body)
        page = None
        if route.what in JOINED and route.what != "tree":
            try:
                page = Page((await self._documents.get(query(is_page=False))).body)
            except Unverifiable as error:
                log.debug("%s; asking for it as a compressed page", error)
        page = page or await Page.unpack(await self._documents.get(query(is_page=True)))
        if path in (reference.revision_path, reference.repository.api_path):
            with suppress(Unavailable):  # the client may need no commit
                self._note_name(reference, parse_revision(page.body).sha)
        return page

    async def snapshot(
        self, reference: HubReference, client: HubClient, limit_s: float = _LISTING_S
    ) -> Snapshot | None:
        """The listing. None if it fails, or has not ended ``limit_s`` after its start."""
        listing = self._listing(reference, client)
        await listing.wait(limit_s)
        return self._snapshot_of(listing)

    def listing_error(self, reference: HubReference, client: HubClient) -> str:
        """Why the latest listing has failed; empty if it has not. This starts none."""
        last = self._listings.get((reference, client))
        return "" if last is None else last.error

    async def from_listing[T](
        self,
        reference: HubReference,
        client: HubClient,
        answer: Callable[[Snapshot], Awaitable[T | None]],
        ask: Callable[[], Coroutine[Any, Any, T]],
    ) -> T:
        """The ``answer`` from the listing, if that comes soon and has one; else that of ``ask``."""
        listing = self._listing(reference, client)
        await listing.wait(listing.head_start_s)

        async def listed(limit_s: float) -> T | None:
            await listing.wait(limit_s)
            snapshot = self._snapshot_of(listing)
            return None if snapshot is None else await answer(snapshot)

        if not listing.is_running:
            found = await listed(0.0)
            return await ask() if found is None else found
        async with (
            background(ask(), name="client's question") as asking,
            background(listing.wait(_LISTING_S), name="listing") as waiting,
        ):
            await asyncio.wait([asking, waiting], return_when=asyncio.FIRST_COMPLETED)
            if asking.done() and not _may_listing_answer(asking.exception()):
                return asking.result()
            found = await listed(STALE_LISTING_S)
            return await asking if found is None else found

    async def find(self, reference: HubReference, path: str, client: HubClient) -> ModelFile:
        """A file at any revision. Nothing is downloaded."""
        if (snapshot := self._recent_snapshot(reference, client)) is not None:
            found = await self._find_listed(snapshot, path, client)
            return found or await self._ask_hub(reference, path, client)
        listed = partial(self._find_listed, path=path, client=client)
        ask = partial(self._ask_hub, reference, path, client)
        return await self.from_listing(reference, client, listed, ask)

    async def blob(self, found: ModelFile) -> BlobRef:
        """The file as a blob. One that is not in LFS may have to be downloaded for its digest."""
        return (await self.resolve(found))[0]

    async def resolve(self, found: ModelFile) -> tuple[BlobRef, FetchedFile | None]:
        """As `blob`, with the file if this node has downloaded it for its digest."""
        file = found.file
        credentials = found.client.credentials
        try:
            known = await self._digest_of(found)
        except Denied as error:
            self._authorizations.revoke(found.url.blob(ANY_DIGEST), credentials, error)
            raise
        blob = hub_blob(found.url, known.digest)
        self._authorizations.put_allowed(blob, credentials, file.size, found.permission.age_s)
        return blob, known if isinstance(known, FetchedFile) else None

    async def in_commit(
        self, found: ModelFile, blobs: Sequence[BlobDescriptor]
    ) -> list[BlobDescriptor]:
        """Those of ``blobs`` that are files of its commit; none if that is not listed."""
        if not blobs:
            return []
        listing = self._listing(found.commit, found.client)
        await listing.wait(listing.head_start_s)
        if (snapshot := self._snapshot_of(listing)) is None:
            return []
        sizes = {each.size for each in blobs}
        files = [each for each in snapshot.tree.files.values() if each and each.size in sizes]
        in_git = (replace(found.url, git_blob=each.git_blob) for each in files if each.git_blob)
        digests = {each.digest for each in files} | await self._store.git_blob_digests(in_git)
        return [each for each in blobs if each.digest in digests]

    async def select(
        self,
        reference: HubReference,
        patterns: Sequence[str],
        client: HubClient,
        done: Selected,
        *,
        no_cache: bool = False,
    ) -> list[SelectedFile]:
        """The files that match, as `Tree.matching` says, but for empty ones. There is one.

        Each is added to ``done``, and one that is there costs no request. So a call after a 429
        gets further, though the permissions of the call before have expired. With ``no_cache``
        the hub is asked where a branch leads; in an outage its last answer counts.
        """
        listed, tree = await self._list(reference, client, no_cache=no_cache)

        async def select_file(path: str) -> SelectedFile | None:
            key = (listed.commit, path)
            if key not in done:
                found = await self.find(listed.commit, path, client)
                blob = await self.blob(found) if found.file.size else None
                done[key] = None if blob is None else SelectedFile(found.commit, found.file, blob)
            return done[key]

        files = await map_concurrently(select_file, tree.matching(patterns), limit=_PARALLEL_FILES)
        if not (selected := [each for each in files if each is not None]):
            why = f"no file of {reference} matches {' '.join(patterns) or '*'}"
            if files:
                why += ", but for empty ones, which need no cache"
            raise Unavailable(why, remedy="correct the model's name, or the patterns of include")
        return selected

    async def cache_refs(
        self, repository: HubRepository, paths: Iterable[str], client: HubClient
    ) -> None:
        """Fetch the list of branches for an outage, if the client of ``paths`` needs it.

        llama.cpp and the library kernels take the commit from this list. A failure is only logged.
        """
        if repository.kind == "kernels" or any(path.lower().endswith(".gguf") for path in paths):
            query = self._query(repository, f"{repository.api_path}/refs", client, is_page=False)
            try:
                await self._documents.get(query)
            except EagleError as error:
                log.info("%s: its clients may fail in an outage: %s", repository, error)

    def _recent_snapshot(self, reference: HubReference, client: HubClient) -> Snapshot | None:
        """That of a commit, also after ``--tag-ttl``. The caller checks the client's permission."""
        last = self._listings.get((reference, client)) if reference.is_commit else None
        if last is None or monotonic() > last.expires_at + _COMMIT_S:
            return None
        return self._snapshot_of(last)

    def _listing(self, reference: HubReference, client: HubClient) -> _Listing:
        """The current listing. It is started if there is none, or if its tree was evicted."""
        last = self._listings.get((reference, client))
        if last is not None and monotonic() < last.expires_at:
            is_evicted = last.result is not None and last.result.tree not in self._trees
            if not is_evicted:
                return last
        listing = _Listing(0.0 if last and last.is_slow else _HEAD_START_S, clock.Stopwatch())
        if len(self._tasks) < _MAX_LISTINGS:
            listing.task = self._tasks.spawn(self._run(listing, reference, client), name="listing")
            self._listings[reference, client] = listing
        return listing

    async def _run(self, listing: _Listing, reference: HubReference, client: HubClient) -> None:
        ttl_s = _LISTING_S
        try:
            async with asyncio.timeout(_LISTING_S):
                listed, _ = await self._list(reference, client)
                if listed.sample is not None:
                    await self._check(listed.commit, listed.sample, client)
            listing.result = listed
            ttl_s = listed.ttl_s
        except (EagleError, TimeoutError) as error:
            listing.error = str(error) or f"it takes over {_LISTING_S:g} s"
            log.debug("%s: not listed: %s; the hub is asked about each file", reference, error)
        finally:
            listing.is_slow = listing.stopwatch.elapsed_s > _HEAD_START_S
            listing.expires_at = monotonic() + ttl_s

    async def _list(
        self, reference: HubReference, client: HubClient, *, no_cache: bool = False
    ) -> tuple[_Listed, Tree]:
        query = partial(self._query, reference.repository, client=client, is_page=False)
        asked = query(reference.revision_path)
        if no_cache and not reference.is_commit:
            asked = structs.replace(asked, no_cache=True)
        about = await self._documents.get(asked)
        revision = parse_revision(about.body)
        commit = self._note_name(reference, revision.sha)
        count = revision.file_count
        if (count or 0) > MAX_FILES:
            why = f"{reference} has more than {MAX_FILES} files"
            raise Unavailable(why, remedy=SHARE_BY_IMPORT)
        found = await self._documents.get(query(commit.tree_path))
        digest = found.digest or digest_of(found.body)
        if (tree := self._trees.get(digest)) is None:
            tree = self._trees[digest] = parse_tree(found.body, commit.revision)
        files = filter(None, tree.files.values()) if revision.gated is False else ()
        sample = max(files, key=lambda each: each.size, default=None)
        is_complete = tree.is_understood and count in (None, len(tree.files))
        age_s = 0.0 if about.stale or reference.is_commit else about.age_s
        return _Listed(commit, digest, sample, is_complete, self._tag_ttl_s - age_s), tree

    def _snapshot_of(self, listing: _Listing) -> Snapshot | None:
        if (listed := listing.result) is None or (tree := self._trees.get(listed.tree)) is None:
            return None
        return Snapshot(listed.commit, tree, listed.sample, listed.is_complete)

    async def _find_listed(
        self, snapshot: Snapshot, path: str, client: HubClient
    ) -> ModelFile | None:
        commit = snapshot.commit
        if path in snapshot.tree.only_in_xet:
            raise OnlyInXet(commit, path)
        if path not in snapshot.tree.files and snapshot.is_complete:
            return await self._find_unlisted(commit, path, client)
        if (file := snapshot.tree.files.get(path)) is None or file.is_wrongly_empty:
            return None
        try:
            permission = await self._check(commit, snapshot.sample or file, client)
        except EagleError as error:
            log.debug("%s: %s; the hub is asked about %s", commit, error, path)
            return None
        return self._model_file(commit, file, client, permission)

    async def _find_unlisted(self, commit: HubReference, path: str, client: HubClient) -> ModelFile:
        """Only the hub knows that a file is absent. In an outage the listing answers for it."""

        async def absent() -> EntryNotFound:
            return EntryNotFound(commit, path)

        repository = self._stored_as(commit.repository, client)
        fresh = self._ask_hub(commit, path, client)
        try:
            found: ModelFile | EntryNotFound = await self._authorizations.wait(
                repository, fresh, absent, STALE_AFTER_S
            )
        except EagleError as error:
            if not is_outage(error):
                raise
            found = await absent()
        if isinstance(found, EntryNotFound):
            raise found
        return found

    async def _ask_hub(self, reference: HubReference, path: str, client: HubClient) -> ModelFile:
        query = self._query(reference.repository, reference.file_path(path), client, is_page=True)
        found = await self._documents.get(query)
        info = parse_file_info((await Page.unpack(found)).body)
        commit = self._note_name(reference, info.commit)
        if info.file is None:
            raise EntryNotFound(commit, path)
        if not info.is_verifiable:
            raise _UnknownHash(f"the hub does not tell which kind of hash {path} has")
        return self._model_file(commit, info.file, client, BlobPermission(age_s=found.age_s))

    async def _check(
        self, commit: HubReference, file: HubFile, client: HubClient
    ) -> BlobPermission:
        """The permission for a listed file. Raises `DigestMismatch` if the hub has another hash."""
        url = self.hub(commit.repository.hub).file(commit, file.path, client.named_by)
        blob = replace(url.blob(file.digest or ANY_DIGEST), hub_etag=file.etag)
        try:
            return await self._authorizations.check(blob, client.credentials, STALE_AFTER_S)
        except DigestMismatch as error:
            log.warning("%s; asking the hub itself for the files of %s", error, commit)
            await self._documents.discard(self._stored_as(commit.repository, client))
            raise

    async def _digest_of(self, found: ModelFile) -> FileDigest:
        if (digest := found.file.digest) is not None:
            return FileDigest(digest=digest, size=found.file.size)
        file = found.url
        if (known := await self._store.git_blob(file)) is not None:
            return known
        async with aclosing(self._resolver.resolve(file, found.client.credentials)) as replies:
            async for reply in replies:
                if isinstance(reply, FileDigest):
                    if not isinstance(reply, SmallFile) or reply.source == "peers":
                        self._store.record_git_blob(file, reply)
                    return reply
        raise Unavailable(f"file {file} has no digest")

    def _query(
        self,
        repository: HubRepository,
        path: str,
        client: HubClient,
        *,
        is_page: bool,
        body: bytes = b"",
    ) -> HubQuery:
        hub = self.hub(repository.hub)
        asked = DocumentQuery(
            hub.registry, hub.prefix, path, client.credentials, client.named_by, is_page, body
        )
        if (query := HubQuery.of(asked)) is None:
            raise Unverifiable(f"{path[:200]!r} is not a read that nodes share")
        return query

    def _stored_as(self, repository: HubRepository, client: HubClient) -> Repository:
        return self._query(repository, repository.api_path, client, is_page=False).repository

    def _note_name(self, reference: HubReference, sha: str) -> HubReference:
        """Returns the commit."""
        commit = HubReference(reference.repository, sha)
        if not reference.is_commit:
            self._commits[reference] = commit
        return commit

    def _model_file(
        self, commit: HubReference, file: HubFile, client: HubClient, permission: BlobPermission
    ) -> ModelFile:
        url = self.hub(commit.repository.hub).file(commit, file.path, client.named_by)
        return ModelFile(commit, file, replace(url, git_blob=file.git_blob), client, permission)


def _may_listing_answer(error: BaseException | None) -> bool:
    """Whether it is worth waiting for the listing after this error of the client's own question."""
    return is_outage(error) or isinstance(error, _UnknownHash)
