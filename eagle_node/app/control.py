"""The node's side of the control API: status, settings and actions."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import chain

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from eagle_node import build_version
from eagle_node.api import schema
from eagle_node.api.rollouts import PullExplanations, Rollout, Rollouts
from eagle_node.api.routes import BlobQuery, ImageQuery
from eagle_node.api.schema import Event
from eagle_node.api.server import ApiError
from eagle_node.app.activity import PullReports, TransferRates
from eagle_node.app.clones import CloneWatch
from eagle_node.app.health import NetworkMonitor
from eagle_node.app.images import CachedImages, traffic_status
from eagle_node.app.imports import required
from eagle_node.app.parts import Parts
from eagle_node.app.problems import Problems
from eagle_node.app.reload import Reloader
from eagle_node.app.shared_settings import SettingsSync
from eagle_node.cache.blob_file import BlobFile
from eagle_node.cache.cache import BlobCache
from eagle_node.catalog.service import ImportService
from eagle_node.cluster.lease_store import ROLE_COUNTS
from eagle_node.common.errors import (
    NoSpace,
    Unavailable,
    UsageError,
)
from eagle_node.common.metrics import total
from eagle_node.common.net import Address
from eagle_node.common.tasks import monotonic
from eagle_node.common.text import format_exact_size, format_size
from eagle_node.common.values import Digest, parse_digest
from eagle_node.config.config import OPTIONS
from eagle_node.config.load import disk_bytes
from eagle_node.config.values import did_you_mean, parse_cache_size, parse_rate
from eagle_node.preheat.jobs import PreheatService
from eagle_node.preheat.keeper import Keeper
from eagle_node.rollouts.service import RolloutService
from eagle_node.security.trust import GET_A_KEY
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import MAX_SUMMARY

log = logging.getLogger(__name__)
_LEVELS = ("debug", "info", "warning", "error")
_COUNTS = {f"{role}s": count for role, count in ROLE_COUNTS.items()}
_RATE_SAMPLES = 5
"""A rate in a summary is the average of this many samples."""
_MAX_PROBLEM_LENGTH = 300
_WITHOUT_KEY = "other nodes report this only with a cluster key (eagle-node init)"


class NodeControl:
    """Has one method per route of the control API; `api.routes` describes them."""

    def __init__(
        self,
        parts: Parts,
        preheater: PreheatService,
        reports: PullReports,
        reloader: Reloader,
        clones: CloneWatch,
        network: NetworkMonitor,
        rollouts: RolloutService,
        keeper: Keeper,
        shared: SettingsSync | None,
        imports: ImportService | None,
    ) -> None:
        config = parts.config
        own = parts.own
        cache = parts.cache
        self._parts = parts
        self._cache = cache
        self._preheater = preheater
        self._rollouts = rollouts
        self._keeper = keeper
        self._imports = imports
        self._started_at = monotonic()
        self._cluster = None
        if own.cluster is not None:
            from eagle_node.app.cluster_view import ClusterReport

            self._cluster = ClusterReport(config, own.cluster, parts.events, shared)
        self._problems = Problems(
            data_dir=config.data_dir,
            host=lambda: own.host,
            cache=cache,
            cluster=own.cluster,
            upstream=parts.registry,
            external_files=parts.external_files,
            failed_pulls=reports.failed,
            trust=parts.trust,
            key_file=parts.key_file,
            listeners=parts.listeners.sockets,
            configuration=lambda: chain(reloader.problems(), shared.problems() if shared else ()),
            clones=clones.problems,
            incompatible=(parts.seeder_client.incompatible, parts.tracker.incompatible),
            network=network,
            keeper=keeper,
            services=parts.problem_checks,
            mirror_check_file=config.mirror_check_file,
        )
        self._rates = TransferRates(parts, rollouts.note_upload)
        parts.work["activity"] = self._rates.run
        self._summaries = Summaries(
            node_id=own.node_id,
            address=lambda: parts.own.address,
            tracker=parts.tracker if parts.identity else None,
            cache=cache,
            totals=parts.saved.totals,
            history=self._rates.history,
            problems=self._problems.now,
            departed=own.cluster.departed if own.cluster else tuple,
        )
        count = parts.tracker.count_holders
        self._images = CachedImages(parts.images, cache, count, config.default_registry)
        cache.on_commit.append(self._blob_committed)
        cache.space.on_drop.append(self._blob_dropped)
        cache.on_damage.append(self._blob_damaged)

    def summary(self) -> str:
        """What this node's announcements say about it; nothing without a cluster key."""
        return self._summaries.text() if self._parts.identity else ""

    async def status(self) -> schema.Status:
        """The node's identity, cluster, traffic, cache and problems at this moment."""
        parts = self._parts
        cache = self._cache
        if parts.bittorrent is not None:
            await parts.bittorrent.session.refresh_traffic()
        node = schema.NodeStatus(
            id=parts.own.node_id,
            address=parts.own.host,
            roles=tuple(sorted(parts.own.roles)),
            zone=parts.config.zone,
            version=build_version(),
            uptime_s=round(monotonic() - self._started_at, 3),
            rack=parts.config.rack,
            name=parts.config.name,
            key_id=parts.key_file.keys.key_id() if parts.key_file else "",
            default_registry=parts.config.default_registry,
        )
        stores = parts.external_files.statuses() if parts.external_files else []
        return schema.Status(
            node=node,
            cluster=self._cluster.status(node) if self._cluster else self._static_cluster(node),
            traffic=traffic_status(parts.metrics),
            cache=schema.CacheStatus(
                used_bytes=cache.used,
                limit_bytes=cache.limit,
                blobs=len(cache),
                pinned_bytes=cache.space.pinned_bytes,
            ),
            registries=self._registries(),
            containerd=stores.pop(0) if parts.config.containerd_store else None,
            model_caches=tuple(stores),
            totals=parts.saved.totals(),
            kept=self._keeper.states(),
            problems=self._problems.now(),
        )

    async def problems(self) -> Sequence[schema.NodeProblem]:
        """The problems of `status`, without the cost of the rest."""
        return self._problems.now()

    async def cluster(self) -> schema.ClusterSummary:
        """The summaries of all live nodes; without a tracker only this one's, and the reason."""
        return await self._summaries.all()

    async def transfers(self) -> schema.Transfers:
        """The active transfers, with the rates that were last measured."""
        return schema.Transfers(transfers=self._rates.rows())

    async def rollouts(self) -> Rollouts:
        """The cluster's roll-outs. Raises `Unavailable` if their tracker does not answer."""
        return await self._rollouts.rollouts()

    async def rollout(self, name: str) -> Rollout:
        """One roll-out with its hosts. Raises `Unavailable`, or `ApiError` if it is unknown."""
        return await self._rollouts.rollout(name)

    async def pulls(self) -> PullExplanations:
        """Where the time of the recent pulls went."""
        return self._rollouts.pulls()

    async def history(self) -> schema.History:
        """The rates of the last minutes."""
        return self._rates.history()

    async def blobs(self, query: BlobQuery) -> schema.Blobs:
        """Matching blobs, by default in order of last use, with incomplete ones last."""
        images = self._parts.images
        cached = self._cache.blobs()
        external = self._cache.external_blobs().items()
        files = (each.file for each in self._parts.downloads.running() if each.file is not None)
        incomplete = {file.digest: file for file in files if file.digest not in self._cache}
        sizes = {digest: each.size for digest, each in external if digest not in cached} | cached
        sizes |= {digest: file.size for digest, file in incomplete.items()}
        found = list(sizes)
        if (image := images.by_name.get(query.q)) is not None:  # app:1 is also part of app:10
            found = [x for x in found if x in image.sizes]
        elif text := query.q.lower():
            found = [x for x in found if text in "\n".join((x, *images.names(x))).lower()]
        order = query.sort.removeprefix("-")
        if order != "recency":
            found.sort()
        if order == "size":
            found.sort(key=sizes.__getitem__)
        elif order == "image":
            found.sort(key=images.name)
        if query.sort.startswith("-"):
            found.reverse()
        page = found[query.offset : query.offset + query.limit]
        return schema.Blobs(
            blobs=tuple(self._blob(digest, incomplete.get(digest)) for digest in page),
            total=len(found),
            total_bytes=sum(map(sizes.__getitem__, found)),
            offset=query.offset,
        )

    async def act(self, named: str, action: str) -> schema.BlobAction:
        """Pin, unpin, evict or verify a committed blob.

        Raises `BadDigest`, or `ApiError`: 404 if the blob is not cached, 409 if only containerd has
        it and the action is not ``verify``.
        """
        digest = parse_digest(named)
        if digest not in self._cache:
            raise ApiError(f"{digest} is not in the cache of this node", status=404)
        if action == "verify":
            text = await self._verify(digest)
        elif not self._cache.has_own_copy(digest):
            why = "is only in containerd's store, which containerd manages"
            raise ApiError(f"{digest} {why}", status=409)
        elif action == "evict":
            text = await self._evict(digest)
        else:
            await self._cache.space.pin(digest, pinned=action == "pin")
            text = "stays until it is unpinned" if action == "pin" else "may be evicted"
            self._publish("blob-changed", digest, text)
        return schema.BlobAction(digest=digest, action=action, text=text)

    async def images(self, query: ImageQuery) -> schema.Images:
        """The cached images whose name contains ``query.q``."""
        return await self._images.rows(query.q)

    async def act_on_image(self, action: str, request: schema.ImageRequest) -> schema.ImageAction:
        """Pin, unpin or evict the blobs of an image. Raises `ApiError` or `UsageError`."""
        name = self._images.full_name(request.image)
        if action != "pin" and self._imports and self._imports.is_held_here(name):
            why = f"this node is a replica of the imported {request.image}"
            raise ApiError(f"{why}; to end the import: eagle-node images NAME --remove", status=409)
        return await self._images.act(name, action)

    async def imports(self, query: ImageQuery) -> schema.Imports:
        """The imports whose name contains ``query.q``. Raises `ApiError` without a catalog."""
        return await required(self._parts, self._imports).matching(query.q)

    async def remove_import(self, request: schema.ImageRequest) -> schema.ImageAction:
        """Remove an imported name from all nodes. Raises `ApiError` or `UsageError`."""
        return await required(self._parts, self._imports).remove(request.image)

    async def settings(self) -> schema.Settings:
        """The settings with their current values, including those that cannot be changed."""
        return schema.Settings(settings=tuple(_settings(self._parts).values()))

    async def change(self, change: schema.SettingChange) -> schema.Settings:
        """Change one setting, publish an event, and return all settings.

        Raises `UsageError` for an invalid value, `Unavailable` if a setting of the cluster finds no
        leader, and `ApiError` for a setting that is unknown or cannot be changed.
        """
        await _change_setting(self._parts, change.key, change.value)
        setting = _settings(self._parts)[change.key]
        text = f"{setting.key} is {setting.value or 'the default'}"
        event = Event(kind="setting-changed", subject=setting.key, text=text, setting=setting)
        self._parts.events.publish(event)
        return await self.settings()

    async def preheat(self, request: schema.PreheatRequest) -> schema.PreheatJob:
        """Start a job, or return an equal unfinished one. Raises `UsageError` or `ApiError`."""
        return await self._preheater.start(request)

    async def preheat_jobs(self) -> schema.PreheatJobs:
        """The jobs that were started at this node, the newest first."""
        return schema.PreheatJobs(jobs=tuple(self._preheater.jobs()))

    async def preheat_job(self, number: int) -> schema.PreheatJob:
        """The current state of one job. Raises `ApiError` if there is none."""
        return self._preheater.job(number)

    async def cancel_preheat(self, number: int) -> schema.PreheatJob:
        """Stop a job and return its last state. Raises `ApiError` if it is unknown or has ended."""
        return await self._preheater.cancel(number)

    async def _evict(self, digest: Digest) -> str:
        if self._cache.space.is_pinned(digest):
            raise ApiError(f"{digest} is pinned; unpin it first", status=409)
        size = self._cache.size(digest)
        if not await self._cache.space.drop(digest):
            raise ApiError(f"{digest} is being read; try again later", status=409)
        return f"evicted, {format_size(size)} freed"

    async def _verify(self, digest: Digest) -> str:
        store = self._parts.external_files
        if store is None or self._cache.has_own_copy(digest):
            if not await self._cache.verify(digest):
                why = "is damaged on disk; that part is fetched again when needed"
                if not self._cache.has_own_copy(digest):
                    why = "has left the cache: it was evicted meanwhile, or damaged (see the log)"
                raise ApiError(f"{digest} {why}", status=409)
        elif not await store.verify(digest):
            raise ApiError(f"{digest} is damaged in its external file; it is not used", status=409)
        return "the digest matches"

    def _blob(self, digest: Digest, partial: BlobFile | None = None) -> schema.BlobStatus:
        size = partial.size if partial else self._cache.size(digest)
        return schema.BlobStatus(
            digest=digest,
            size=size,
            have_bytes=partial.pieces.here().total if partial else size,
            image=self._parts.images.name(digest),
            images=self._parts.images.names(digest),
            pinned=self._cache.space.is_pinned(digest),
            complete=partial is None,
            source="cache" if partial or self._cache.has_own_copy(digest) else "containerd",
        )

    def _blob_committed(self, digest: Digest) -> None:
        self._publish("blob-added", digest, f"is cached, {format_size(self._cache.size(digest))}")

    def _blob_dropped(self, digest: Digest) -> None:
        if digest in self._cache:
            self._publish("blob-changed", digest, "is only in containerd's store")
        else:
            self._publish("blob-evicted", digest, "has left the cache")

    def _blob_damaged(self, digest: Digest, text: str) -> None:
        self._publish("blob-damaged", digest, f"is damaged: {text}")

    def _publish(self, kind: str, digest: Digest, what: str) -> None:
        row = self._blob(digest) if digest in self._cache else None
        event = Event(kind=kind, subject=digest, text=f"{digest} {what}", blob=row)
        self._parts.events.publish(event)

    def _static_cluster(self, node: schema.NodeStatus) -> schema.ClusterStatus:
        """With static roles, a node knows only itself."""
        own = msgspec.convert(asdict(node) | {"state": "alive"}, schema.MemberStatus)
        name = self._parts.config.cluster
        return schema.ClusterStatus(name=name, leader=None, term=0, members=(own,))

    def _registries(self) -> schema.RegistriesStatus:
        client = self._parts.registry
        return schema.RegistriesStatus(
            unavailable=tuple(
                schema.UnavailableRegistry(
                    registry=each.registry,
                    reason=each.reason,
                    since_s=round(each.for_s, 3),
                    retry_in_s=round(each.retry_in_s, 3),
                )
                for each in client.health.failures()
            ),
            quotas=tuple(
                schema.PullQuota(
                    registry=each.registry,
                    limit=each.limit,
                    remaining=each.remaining,
                    window_s=each.window_s,
                    age_s=round(each.age_s, 3),
                )
                for each in client.pull_limits.now()
            ),
            stale_responses=total(self._parts.metrics.stale_responses),
            proxies=client.endpoints.proxies(),
        )


def _settings(parts: Parts) -> dict[str, schema.Setting]:
    """Every setting as it is now, by its key."""
    values = {
        "upload-limit": format_exact_size(parts.traffic.limits.upload),
        "download-limit": format_exact_size(parts.traffic.limits.download),
        "cache-size": format_exact_size(parts.cache.limit),
        "log-level": logging.getLevelName(logging.root.level).lower(),
    }
    found = {}
    cluster = parts.own.cluster
    for key, value in values.items():
        text = OPTIONS[key].help.partition(" (default")[0]
        found[key] = schema.Setting(key=key, value=value, scope="node", changeable=True, help=text)
    for key in ("trackers", "seeders"):
        found[key] = schema.Setting(
            key=key,
            value=cluster.state.settings.get(key, "") if cluster and cluster.state else "",
            scope="cluster",
            changeable=cluster is not None and cluster.has_settings,
            help=f"Number of {key} in the cluster",
            default=str(_COUNTS[key]) if cluster else "",
        )
    return found


async def _change_setting(parts: Parts, key: str, value: str) -> None:
    """Raises `UsageError` for an invalid value, `Unavailable` without a leader, else `ApiError`."""
    try:
        match key:
            case "upload-limit" | "download-limit":
                parts.traffic.change(**{key.removesuffix("-limit"): parse_rate(value)})
            case "cache-size":
                size = parse_cache_size(value)
                size_bytes = await asyncio.to_thread(disk_bytes, size, parts.config.data_dir)
                parts.cache.space.resize(size_bytes)
            case "log-level":
                if value not in _LEVELS:
                    raise ValueError(f"{value[:40]!r} is not one of {', '.join(_LEVELS)}")
                logging.root.setLevel(value.upper())
            case "trackers" | "seeders":
                if parts.own.cluster is None:
                    why = "the roles of this cluster are static"
                    raise ApiError(f"{key} cannot be changed: {why}", status=409)
                if not parts.own.cluster.has_settings:
                    why = (
                        f"without a cluster key, settings of the cluster do not count; {GET_A_KEY}"
                    )
                    raise ApiError(f"{key} cannot be changed: {why}", status=409)
                if not re.fullmatch(r"0*[0-9]{0,2}", value):
                    raise ValueError(f"{value[:40]!r} is not a number from 0 to 99")
                await parts.own.cluster.set_setting(key, value)
            case _:
                hint = did_you_mean(key, list(_settings(parts)))
                raise ApiError(f"there is no setting {key[:40]!r}{hint}", status=404)
    except ValueError as invalid:
        raise UsageError(f"{key}: {invalid}") from invalid
    except NoSpace as full:
        raise ApiError(str(full), status=409) from full
    log.info("%s is %s from now on", key, value or "the default")


class Summaries(Struct, frozen=True, kw_only=True):
    """Traffic, cache and health of all nodes, which they send in their announces."""

    node_id: str
    address: Callable[[], Address]
    tracker: TrackerClient | None
    """None without a cluster key: then nodes send no summaries."""
    cache: BlobCache
    totals: Callable[[], schema.Totals]
    history: Callable[[], schema.History]
    problems: Callable[[], Sequence[schema.NodeProblem]]
    departed: Callable[[], Collection[str]]
    """The nodes whose summaries are ignored."""

    def own(self) -> schema.NodeSummary:
        """This node's summary."""
        history = self.history()
        problems = self.problems()
        totals = self.totals()
        errors = sum(each.level == "error" for each in problems)
        return schema.NodeSummary(
            id=self.node_id,
            address=str(self.address()),
            served_from=totals.served_from,
            registry_bytes=totals.registry_bytes,
            peer_download_bytes=totals.peer_download_bytes,
            peer_upload_bytes=totals.peer_upload_bytes,
            in_rate=_rate(history.from_registries, history.from_peers),
            out_rate=_rate(history.served, history.to_peers),
            cache_used_bytes=self.cache.used,
            cache_limit_bytes=self.cache.limit,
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
        """The valid summaries of all live nodes. Their ids come from the tracker."""
        nodes = [self.own()]
        ignored = {self.node_id, *self.departed()}
        if self.tracker is None:
            return schema.ClusterSummary(nodes=tuple(nodes), error=_WITHOUT_KEY)
        try:
            others = await self.tracker.summaries()
        except Unavailable as error:
            return schema.ClusterSummary(nodes=tuple(nodes), error=str(error))
        for each in others:
            if each.node_id not in ignored:
                with suppress(ValueError):
                    found = schema.decode(each.text, schema.NodeSummary)
                    nodes.append(replace(found, id=each.node_id, age_s=each.age_s))
        return schema.ClusterSummary(nodes=tuple(nodes))


def _rate(one: Sequence[int], other: Sequence[int]) -> int:
    newest = [*one[-_RATE_SAMPLES:], *other[-_RATE_SAMPLES:]]
    return sum(newest) * 2 // len(newest) if newest else 0
