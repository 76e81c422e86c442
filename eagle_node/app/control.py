"""The node's side of the control API: status, problems and actions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from eagle_node import __version__
from eagle_node.api import schema
from eagle_node.api.routes import BlobQuery, ImageQuery
from eagle_node.api.server import ApiError
from eagle_node.app.activity import TransferRates
from eagle_node.app.identity import missing_family
from eagle_node.app.images import CachedImages
from eagle_node.app.parts import Base, Content, Registries, Sharing
from eagle_node.app.settings import NodeSettings
from eagle_node.cache.cache import BlobCache
from eagle_node.common.errors import Finding, Level, NoSpace, Unavailable, error, warning
from eagle_node.common.metrics import by_label, total
from eagle_node.common.net import interface_addresses, is_loopback, is_of_this_host
from eagle_node.common.tasks import failed_tasks, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, parse_digest
from eagle_node.preheat.jobs import PreheatService
from eagle_node.registry.client import RegistryClient
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import MAX_SUMMARY, Summary

if TYPE_CHECKING:
    from eagle_node.app.cluster_view import ClusterReport
    from eagle_node.cluster.cluster import Cluster
    from eagle_node.runtimes.containerd_store import ContainerdStore


class Problems:
    """Finds the node's current problems.

    An error makes pulls fail or hang: a full disk, a failed task, no cluster yet. Everything else
    is a warning, and the node stays ready. Create it in the node's context: it reads
    `failed_tasks`.
    """

    def __init__(
        self,
        *,
        data_dir: Path,
        host: Callable[[], str],
        cache: BlobCache,
        cluster: Cluster | None,
        upstream: RegistryClient,
        containerd_store: ContainerdStore | None,
        failed_pulls: Callable[[], Mapping[str, str]],
    ) -> None:
        self._data_dir = data_dir
        self._host = host
        self._cache = cache
        self._cluster = cluster
        self._upstream = upstream
        self._containerd_store = containerd_store
        self._failed_pulls = failed_pulls
        self._failed = failed_tasks.get({})

    def now(self) -> Sequence[schema.NodeProblem]:
        """The current problems, errors first."""
        found = sorted(self._check(), key=lambda each: each.level is not Level.ERROR)
        return [
            schema.NodeProblem(
                level=each.level, subject=each.subject, text=each.text, remedy=each.remedy
            )
            for each in found
        ]

    def _check(self) -> Iterator[Finding]:
        for name, why in self._failed.items():
            yield error("node", f"a background task failed: {name}: {why}", "restart the node")
        try:
            self._cache.check_space()
        except NoSpace as full:
            remedy = f"make room on the disk of {self._data_dir}, or lower --cache-reserve"
            yield error("disk", str(full), remedy)
        if self._cluster is not None:
            yield from self._cluster.problems()
            yield from self._check_address(self._cluster)
        for failure in self._upstream.health.failures():
            remedy = (
                "correct the configuration, or check that this host reaches it (curl -v); cached "
                "images are served meanwhile"
            )
            yield warning(f"registry {failure.registry}", failure.reason, remedy)
        for quota in self._upstream.pull_limits.now():
            if quota.is_low:
                yield warning(
                    f"registry {quota.registry}",
                    f"it allows only {quota.remaining} more pulls, of {quota.limit} in "
                    f"{quota.window_s / 3600:g} hours",
                    "give the node an account with a higher limit (--docker-config); images that "
                    "are cached cost no pull",
                )
        if self._containerd_store is not None and (
            store_error := self._containerd_store.state.error
        ):
            reason, _, advice = store_error.partition(": ")
            yield warning("content store", f"no blobs are offered: {reason}", advice)
        for image, why in self._failed_pulls().items():
            remedy = (
                "correct the image's name or tag, or give the node the credentials for it "
                "(--docker-config)"
            )
            text = f"image {image} cannot be pulled: {why}"
            yield warning(f"image {image}", text, remedy)

    def _check_address(self, cluster: Cluster) -> Iterator[Finding]:
        """Check that this node and the others can reach each other's advertised addresses."""
        host = self._host()
        members = [each.address.host for each in cluster.members().values()]
        if family := missing_family([host, *interface_addresses()], members):
            yield warning(
                "address",
                f"this host has no {family} address, but other nodes advertise {family} addresses",
                "in --join on all hosts, use an IP version that every host has",
            )
        advertised = f"this node advertises {host}, "
        if not is_of_this_host(host):
            yield warning(
                "address",
                f"{advertised}which is not an address of this host",
                "correct --advertise, unless NAT forwards that address; without --advertise the "
                "node detects its address",
            )
        elif is_loopback(host) and not all(map(is_loopback, cluster.known_hosts())):
            yield warning(
                "address",
                f"{advertised}which is a loopback address",
                "set --advertise to an address that other nodes can reach",
            )
        elif cluster.is_unreachable:
            yield warning(
                "address",
                f"{advertised}but other nodes get no answer there",
                "correct --advertise, or open the gossip port in the firewall (UDP and TCP)",
            )


_RATE_SAMPLES = 5
"""A rate is the average of this many samples."""
_MAX_PROBLEM_LENGTH = 300
WITHOUT_KEY = "other nodes report this only with a cluster key (--cluster-key-file)"


class Summaries:
    """Traffic, cache and health of all nodes.

    Nodes send their summaries in announces, but only with a cluster key. Without one, ``tracker``
    is None.
    """

    def __init__(
        self,
        *,
        node_id: str,
        tracker: TrackerClient | None,
        cache: BlobCache,
        totals: Callable[[], schema.Totals],
        history: Callable[[], schema.History],
        problems: Callable[[], Sequence[schema.NodeProblem]],
        departed: Callable[[], Collection[str]],
    ) -> None:
        """The summaries of ``departed`` nodes are ignored."""
        self._node_id = node_id
        self._tracker = tracker
        self._cache = cache
        self._totals = totals
        self._history = history
        self._problems = problems
        self._departed = departed

    def own(self) -> schema.NodeSummary:
        """This node's summary."""
        history, problems, totals = self._history(), self._problems(), self._totals()
        errors = sum(each.level == "error" for each in problems)
        return schema.NodeSummary(
            id=self._node_id,
            served_from=totals.served_from,
            registry_bytes=totals.registry_bytes,
            in_rate=_rate(history.from_registries, history.from_peers),
            out_rate=_rate(history.served, history.to_peers),
            cache_used_bytes=self._cache.used,
            cache_limit_bytes=self._cache.limit,
            errors=errors,
            warnings=len(problems) - errors,
            subject=problems[0].subject[:_MAX_PROBLEM_LENGTH] if problems else "",
            problem=problems[0].text[:_MAX_PROBLEM_LENGTH] if problems else "",
        )

    def text(self) -> str:
        """This node's summary as JSON for an announce; a problem that is too long is omitted."""
        own = self.own()
        text = msgspec.json.encode(own).decode()
        if len(text) > MAX_SUMMARY:
            text = msgspec.json.encode(replace(own, subject="", problem="")).decode()
        return text

    async def all(self) -> schema.ClusterSummary:
        """The summaries of all live nodes."""
        if self._tracker is None:
            return schema.ClusterSummary(nodes=(self.own(),), error=WITHOUT_KEY)
        try:
            others, problem = await self._tracker.summaries(), ""
        except Unavailable as error:
            others, problem = [], str(error)
        departed = {self._node_id, *self._departed()}
        nodes = [each for each in _parsed(others) if each.id not in departed]
        return schema.ClusterSummary(nodes=(self.own(), *nodes), error=problem)


def _rate(one: Sequence[int], other: Sequence[int]) -> int:
    newest = [*one[-_RATE_SAMPLES:], *other[-_RATE_SAMPLES:]]
    return sum(newest) * 2 // len(newest) if newest else 0


def _parsed(summaries: Iterable[Summary]) -> Iterator[schema.NodeSummary]:
    """Decode the valid summaries. Node ids come from the tracker."""
    for each in summaries:
        try:
            found = schema.decode(each.text, schema.NodeSummary)
        except ValueError:
            continue
        yield replace(found, id=each.node_id, age_s=each.age_s)


class NodeControl:
    """Has one method per route of the control API; `api.routes` describes them."""

    def __init__(
        self,
        base: Base,
        content: Content,
        registries: Registries,
        transfers: Sharing,
        *,
        view: ClusterReport | None,
        problems: Problems,
        activity: TransferRates,
        summaries: Summaries,
        settings: NodeSettings,
        preheater: PreheatService,
    ) -> None:
        self._base = base
        self._content = content
        self._registries = registries.client
        self._containerd_store = transfers.containerd_store
        self._view = view
        self._problems = problems
        self._activity = activity
        self._summaries = summaries
        self._settings = settings
        self._preheater = preheater
        self._cache = content.cache
        self._images = content.images
        self._cached_images = CachedImages(
            content.images,
            content.cache,
            count_holders=transfers.context.tracker.count_holders,
            default_registry=base.config.default_registry,
        )
        self._started = monotonic()
        self._present: set[Digest] = set(content.cache.blobs())
        content.cache.on_commit.append(self._committed)
        content.cache.on_drop.append(self._dropped)

    async def status(self) -> schema.Status:
        await self._content.session.refresh_traffic()
        config, own = self._base.config, self._base.own
        node = schema.NodeStatus(
            id=own.node_id,
            address=own.host,
            roles=tuple(sorted(own.roles)),
            zone=config.zone,
            version=__version__,
            uptime_s=round(monotonic() - self._started, 3),
            rack=config.rack,
            name=config.name,
        )
        return schema.Status(
            node=node,
            cluster=self._cluster_status(node),
            traffic=self._traffic(),
            cache=schema.CacheStatus(
                used_bytes=self._cache.used,
                limit_bytes=self._cache.limit,
                blobs=len(self._cache),
            ),
            registries=self._registries_status(),
            containerd=self._containerd(),
            totals=self._content.saved.totals(),
            problems=tuple(self._problems.now()),
        )

    def _registries_status(self) -> schema.RegistriesStatus:
        return schema.RegistriesStatus(
            unavailable=tuple(
                schema.UnavailableRegistry(
                    registry=each.registry,
                    reason=each.reason,
                    since_s=round(each.for_s, 3),
                    retry_in_s=round(each.retry_in_s, 3),
                )
                for each in self._registries.health.failures()
            ),
            quotas=tuple(
                schema.PullQuota(
                    registry=each.registry,
                    limit=each.limit,
                    remaining=each.remaining,
                    window_s=each.window_s,
                    age_s=round(each.age_s, 3),
                )
                for each in self._registries.pull_limits.now()
            ),
            stale_responses=total(self._base.metrics.stale_responses),
            proxies=self._registries.endpoints.proxies(),
        )

    async def problems(self) -> Sequence[schema.NodeProblem]:
        return self._problems.now()

    async def cluster(self) -> schema.ClusterSummary:
        return await self._summaries.all()

    async def transfers(self) -> schema.Transfers:
        return schema.Transfers(transfers=self._activity.rows())

    async def history(self) -> schema.History:
        return self._activity.history()

    async def blobs(self, query: BlobQuery) -> schema.Blobs:
        """Matching blobs, by default in order of last use, with incomplete ones last."""
        text, order = query.q.lower(), query.sort.removeprefix("-")
        rows = [
            row
            for row in self._rows()
            if text in row.digest or any(text in image.lower() for image in row.images)
        ]
        match order:
            case "size":
                rows.sort(key=lambda row: (row.size, row.digest))
            case "image":
                rows.sort(key=lambda row: (row.image, row.digest))
            case "digest":
                rows.sort(key=lambda row: row.digest)
        if query.sort.startswith("-"):
            rows.reverse()
        page = rows[query.offset : query.offset + query.limit]
        return schema.Blobs(
            blobs=tuple(page),
            total=len(rows),
            total_bytes=sum(row.size for row in rows),
            offset=query.offset,
        )

    async def act(self, named: str, action: str) -> schema.BlobAction:
        """Pin, unpin, evict or verify a committed blob."""
        digest = parse_digest(named)
        if digest not in self._cache:
            raise ApiError(f"{digest} is not in the cache of this node", status=404)
        if not self._cache.has_own_copy(digest):
            text = await self._act_on_external(digest, action)
            return schema.BlobAction(digest=digest, action=action, text=text)
        match action:
            case "pin" | "unpin":
                text = await self._pin(digest, pinned=action == "pin")
            case "evict":
                text = await self._evict(digest)
            case _:
                text = await self._verify(digest)
        return schema.BlobAction(digest=digest, action=action, text=text)

    async def images(self, query: ImageQuery) -> schema.Images:
        return await self._cached_images.rows(query.q)

    async def act_on_image(self, action: str, request: schema.ImageRequest) -> schema.ImageAction:
        return await self._cached_images.act(request.image, action)

    async def settings(self) -> schema.Settings:
        return schema.Settings(settings=self._settings.all())

    async def change(self, change: schema.SettingChange) -> schema.Settings:
        setting = await self._settings.change(change.key, change.value)
        text = f"{setting.key} is {setting.value or 'the default'}"
        self._publish("setting-changed", setting.key, text, setting=setting)
        return await self.settings()

    async def preheat(self, request: schema.PreheatRequest) -> schema.PreheatJob:
        return await self._preheater.start(request)

    async def preheat_jobs(self) -> schema.PreheatJobs:
        return schema.PreheatJobs(jobs=tuple(self._preheater.jobs()))

    async def preheat_job(self, number: int) -> schema.PreheatJob:
        return self._preheater.job(number)

    async def cancel_preheat(self, number: int) -> schema.PreheatJob:
        return await self._preheater.cancel(number)

    async def _pin(self, digest: Digest, *, pinned: bool) -> str:
        await self._cache.pin(digest, pinned=pinned)
        text = "stays until it is unpinned" if pinned else "may be evicted"
        self._publish("blob-changed", digest, f"{digest} {text}", blob=self._row(digest))
        return text

    async def _evict(self, digest: Digest) -> str:
        if self._cache.is_pinned(digest):
            raise ApiError(f"{digest} is pinned; unpin it first", status=409)
        size = self._cache.size(digest)
        if not await self._cache.drop(digest):
            raise ApiError(f"{digest} is being read; try again later", status=409)
        return f"evicted, {format_size(size)} freed"

    async def _verify(self, digest: Digest) -> str:
        if await self._cache.verify(digest):
            return "the digest matches"
        raise ApiError(f"{digest} was damaged on disk; it is dropped", status=409)

    async def _act_on_external(self, digest: Digest, action: str) -> str:
        if action != "verify" or self._containerd_store is None:
            raise ApiError(
                f"{digest} is only in containerd's store, which containerd manages",
                status=409,
            )
        if await self._containerd_store.verify(digest):
            return "the digest matches"
        raise ApiError(f"{digest} is damaged in containerd's store; it is not used", status=409)

    def _rows(self) -> list[schema.BlobStatus]:
        cached = self._cache.blobs()
        rows = [
            self._row(digest) for digest in self._cache.external_blobs() if digest not in cached
        ]
        rows += [self._row(digest) for digest in cached]
        for digest, partial_blob in self._cache.partial_blobs().items():
            segments = partial_blob.layout.segments
            rows.append(
                schema.BlobStatus(
                    digest=digest,
                    size=partial_blob.layout.size,
                    have_bytes=sum(segments[index].length for index in partial_blob.have),
                    image=self._images.name(digest),
                    images=tuple(self._images.names(digest)),
                    complete=False,
                )
            )
        return rows

    def _row(self, digest: Digest) -> schema.BlobStatus:
        size = self._cache.size(digest)
        return schema.BlobStatus(
            digest=digest,
            size=size,
            have_bytes=size,
            image=self._images.name(digest),
            images=tuple(self._images.names(digest)),
            pinned=self._cache.is_pinned(digest),
            source="cache" if self._cache.has_own_copy(digest) else "containerd",
        )

    def _committed(self, digest: Digest) -> None:
        self._present.add(digest)
        row = self._row(digest)
        self._publish(
            "blob-added", digest, f"{digest} is cached, {format_size(row.size)}", blob=row
        )

    def _dropped(self, digest: Digest) -> None:
        if digest in self._present:
            self._present.discard(digest)
            if digest in self._cache:
                text = f"{digest} is only in containerd's store"
                self._publish("blob-changed", digest, text, blob=self._row(digest))
                return
            self._publish("blob-evicted", digest, f"{digest} was evicted")

    def _publish(
        self,
        kind: str,
        subject: str,
        text: str,
        *,
        blob: schema.BlobStatus | None = None,
        setting: schema.Setting | None = None,
    ) -> None:
        self._base.events.publish(
            schema.Event(kind=kind, subject=subject, text=text, blob=blob, setting=setting)
        )

    def _cluster_status(self, node: schema.NodeStatus) -> schema.ClusterStatus:
        own = schema.MemberStatus(
            id=node.id,
            address=node.address,
            state="alive",
            roles=node.roles,
            zone=node.zone,
            rack=node.rack,
            version=node.version,
            name=node.name,
        )
        if self._view is not None:
            return self._view.status(own)
        name = self._base.config.cluster
        return schema.ClusterStatus(name=name, leader=None, term=0, members=(own,))

    def _containerd(self) -> schema.ContainerdStatus | None:
        if self._containerd_store is None:
            return None
        state = self._containerd_store.state
        return schema.ContainerdStatus(
            path=str(state.path),
            error=state.error,
            blobs=state.blobs,
            bytes=state.size,
            unverified=state.unverified,
            corrupt=state.corrupt,
        )

    def _traffic(self) -> schema.TrafficStatus:
        metrics = self._base.metrics
        served = by_label(metrics.served_bytes)
        served_at = metrics.served_at
        return schema.TrafficStatus(
            registry_bytes=total(metrics.registry_bytes),
            peer_download_bytes=total(metrics.peer_download_bytes),
            peer_upload_bytes=total(metrics.peer_upload_bytes),
            served_bytes=sum(served.values()),
            served_from=schema.ServedFrom(
                cache=served.get("cache", 0),
                peers=served.get("peers", 0),
                registry=served.get("registry", 0),
            ),
            last_served_s=None if served_at is None else round(monotonic() - served_at, 3),
        )
