"""The cache of a hub's documents: revisions, trees and refs. The hub decides who may read them.

A branch is shared like a tag, for ``--tag-ttl``. A document of a commit never changes. It is served
from the store to every client that the hub has recently shown any document of that repository.
"""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from msgspec.structs import replace

from eagle_node.common.budget import DocumentCache, current_budget
from eagle_node.common.errors import Denied, EagleError, Unavailable, Unverifiable
from eagle_node.common.tasks import Clock, SingleFlight, monotonic
from eagle_node.common.values import digest_of
from eagle_node.hub.names import HubQuery, parse_revision, parse_tree
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.manifests import ManifestStore, TagResponse
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest

STALE_AFTER_S = 2.0
"""A stale answer replaces one that takes longer. Clients wait 10 s for three of them."""
_MAX_RECENT = 256
_TOO_LARGE_S = 600.0
"""A document that is too large to be kept is not asked for again for so long."""
_WITHIN_REPOSITORY = ("RevisionNotFound", "EntryNotFound")
"""Codes of a 404 that says nothing about the client's access."""


class HubDocuments:
    """Asks the source of ``authorizations``. Equal concurrent queries share one request."""

    def __init__(
        self,
        client: RegistryClient,
        authorizations: AuthorizationCache,
        store: ManifestStore,
        *,
        tag_ttl_s: float,
        clock: Clock = monotonic,
    ) -> None:
        self._client = client
        self._authorizations = authorizations
        self._store = store
        self._tag_ttl_s = tag_ttl_s
        self._clock = clock
        self._recent = DocumentCache[HubQuery, tuple[float, Manifest | EagleError]](_MAX_RECENT)
        """The last outcomes, and until when they are used."""
        self._in_flight = SingleFlight[HubQuery, Manifest]("hub document")

    async def get(self, query: HubQuery) -> Manifest:
        """The document. It is stale while the hub is down, late or limits requests.

        Raises `Denied`, `Unavailable`, or `Unverifiable` if it is too large.
        """
        if (found := self._get_recent(query)) is not None:
            return found
        fresh = self._in_flight.run(query, partial(self._fetch, query))
        stale = partial(self._stale, query)
        found = await self._client.fresh_or_stale(query.repository, fresh, stale, STALE_AFTER_S)
        if found.stale:  # or each file of a download would wait for the hub again
            self._put_recent(query, found, self._tag_ttl_s)
        return found

    def invalidate(self, query: HubQuery) -> None:
        """Ask the hub itself again, after a client of this node has changed the repository."""
        self._authorizations.source.repository_changed(query.repository)
        self.forget_recent()

    async def discard(self, query: HubQuery) -> None:
        """Delete the documents of a repository, because the hub has contradicted one."""
        await self._store.untag(query.repository)
        self.invalidate(query)

    def forget_recent(self) -> None:
        """Drop the answers that are in memory."""
        self._recent.clear()

    async def _fetch(self, query: HubQuery) -> Manifest:
        if (found := self._get_recent(query)) is not None:
            return found  # an equal request has ended since the caller looked
        if query.route.reference.is_commit:
            permission = self._authorizations.get(_access(query), query.credentials)
            if (found := await self._stored(query, permission)) is not None:
                return found
        found = await self._ask(query, self._authorizations.source.hub_document(query))
        self._put_recent(query, found, self._tag_ttl_s - found.age_s)
        return found

    async def _ask(self, query: HubQuery, asking: Awaitable[Manifest]) -> Manifest:
        try:
            found = await asking
            async with current_budget().documents.charged(query.registry, len(found.body)):
                await self._save(query, found)
        except Unverifiable as error:
            self._put_recent(query, error, _TOO_LARGE_S)
            raise
        except (Denied, Unavailable) as error:
            if isinstance(error, Denied) and error.status != 429:
                self._put_recent(query, error.copy(), self._tag_ttl_s)
                if error.code not in _WITHIN_REPOSITORY:
                    self._authorizations.revoke(_access(query), query.credentials, error)
                raise
            if (stale := await self._stale(query)) is None:
                raise
            return replace(stale, rate_limited=isinstance(error, Denied))
        return found

    async def _save(self, query: HubQuery, found: Manifest) -> None:
        """Raises `Unavailable` if it is malformed."""
        route = query.route
        paths = [query.path]
        if query.path == route.reference.revision_path:
            commit = parse_revision(found.body).sha
            paths.append(replace(route.reference, revision=commit).revision_path)
        if not found.stale:
            self._authorizations.put_allowed(_access(query), query.credentials, age_s=found.age_s)
        if route.what == "tree" and not parse_tree(found.body).is_complete:
            return  # another client may get more
        digest = digest_of(found.body)
        await self._store.put(replace(found, digest=digest), query.registry)
        for path in dict.fromkeys(paths):
            await self._store.tag(query.repository, path, TagResponse(digest, "", frozenset()))

    async def _stale(self, query: HubQuery) -> Manifest | None:
        permission = await self._authorizations.get_stale(_access(query), query.credentials)
        return await self._stored(query, permission)

    async def _stored(self, query: HubQuery, permission: BlobPermission | None) -> Manifest | None:
        if permission is None or not (
            known := await self._store.tagged(query.repository, query.path)
        ):
            return None
        found = await self._store.get(known[0].digest, query.registry)
        return found and replace(found, age_s=permission.age_s, stale=permission.stale)

    def _get_recent(self, query: HubQuery) -> Manifest | None:
        until, outcome = self._recent.get(query, (0.0, None))
        if outcome is None or (left_s := until - self._clock()) <= 0:
            return None
        if isinstance(outcome, EagleError):
            raise outcome.copy() if isinstance(outcome, Denied) else Unverifiable(str(outcome))
        return replace(outcome, age_s=max(outcome.age_s, self._tag_ttl_s - left_s))

    def _put_recent(self, query: HubQuery, outcome: Manifest | EagleError, ttl_s: float) -> None:
        now = self._clock()
        self._recent[query] = now + ttl_s, outcome
        for expired in [key for key, (until, _) in self._recent.items() if until <= now]:
            del self._recent[expired]


def _access(query: HubQuery) -> BlobRef:
    """The name under which the permission for all documents of a repository is cached."""
    repository = Repository(query.registry, query.repository_path, query.named_by)
    return BlobRef(repository, digest_of(b""), is_manifest=True)
