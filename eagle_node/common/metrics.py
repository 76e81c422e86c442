"""All metrics of a node; ``examples/monitoring/README.md`` lists them.

There is one `Metrics` per node, so that several nodes can live in one process.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import product
from typing import Literal, cast, get_args

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.openmetrics import exposition as openmetrics

from eagle_node.common.errors import EagleError
from eagle_node.common.tasks import monotonic

disable_created_metrics()  # type: ignore[no-untyped-call]
Source = Literal["cache", "peers", "registry"]
"""Where bytes served to a client came from: the cache, other nodes, or the registry."""
_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)


_FAILURE_CAUSES = (
    *("Denied", "Unavailable", "Unreachable", "NoResponse", "NoProgress", "SizeMismatch"),
    *("DigestMismatch", "DiskFailure", "NoSpace", "EagleError"),
)
_REQUEST_KINDS = ("blob", "manifest", "file", "hub", "forward", "intercepted", "other")
_STATUSES = ("200", "206", "401", "403", "404", "429", "499", "500", "502")
"""Rarer kinds and statuses appear with their first request."""
_NAMED_SUBJECTS = ("image", "registry", "HTTPS proxy")
"""A name follows these in a problem's subject. It may be private, and metrics are for everybody."""
_REJECTIONS = ("garbage", "version", "cluster", "key", "clear", "sealed", "forged", "malformed")


def failure_cause(error: EagleError) -> str:
    """The label of a failed fetch: the nearest class of ``error`` that starts at zero."""
    return next(each.__name__ for each in type(error).__mro__ if each.__name__ in _FAILURE_CAUSES)


def _counter(name: str, what: str, **labels: Sequence[str]) -> Counter:
    """``labels`` has the values that start at zero. Prometheus misses an increase from nothing."""

    def make(registry: CollectorRegistry) -> Counter:
        counter = Counter(name, what, tuple(labels), registry=registry)
        if labels:
            for values in product(*labels.values()):
                counter.labels(*values)
        return counter

    return cast(Counter, partial(make))


def _gauge(name: str, what: str, *labels: str) -> Gauge:
    return cast(Gauge, partial(Gauge, name, what, labels))


def _histogram(name: str, what: str) -> Histogram:
    return cast(Histogram, partial(Histogram, name, what, buckets=_SECONDS))


class Format(enum.Enum):
    """An exposition format; the value is its Content-Type."""

    TEXT = "text/plain; version=0.0.4; charset=utf-8"
    OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"


class Metrics:
    """The instruments of one node, which `__init__` creates from the rows of this table."""

    registry_bytes = _counter("eagle_registry_bytes", "Bytes fetched from origin registries")
    registry_requests = _counter(
        "eagle_registry_requests", "Requests to origin registries", method=("GET", "HEAD", "POST")
    )
    blob_store_bytes = _counter(
        "eagle_blob_store_bytes", "Bytes fetched from the seeder's blob store"
    )
    peer_download_bytes = _counter(
        "eagle_peer_download_bytes", "Payload bytes received from other nodes"
    )
    peer_upload_bytes = _counter("eagle_peer_upload_bytes", "Payload bytes sent to other nodes")
    served_bytes = _counter(
        "eagle_served_bytes", "Blob and manifest bytes sent to clients", source=get_args(Source)
    )
    requests = _counter(
        "eagle_proxy_requests",
        "Client requests by kind and status (499: the client closed the connection)",
        kind=_REQUEST_KINDS,
        status=_STATUSES,
    )
    connects = _counter(
        "eagle_proxy_connect_requests",
        "HTTPS connections through the proxy: intercepted, tunnelled, refused or failed",
        outcome=("intercepted", "tunnelled", "refused", "failed"),
    )
    tunnel_bytes = _counter(
        "eagle_proxy_tunnel_bytes",
        "Bytes passed on through tunnels",
        direction=("from_client", "from_server"),
    )
    first_byte_seconds = _histogram(
        "eagle_proxy_first_byte_seconds", "From a blob request to its first body byte"
    )
    blob_seconds = _histogram("eagle_blob_fetch_seconds", "From a cache miss to the committed blob")
    blob_failures = _counter(
        "eagle_blob_fetch_failures", "Blob fetches that failed, by cause", cause=_FAILURE_CAUSES
    )
    fallbacks = _counter(
        "eagle_source_fallbacks",
        "Fallbacks to another source, by target",
        to=("parent", "registry", "uncached"),
    )
    stale_responses = _counter(
        "eagle_stale_responses",
        "Responses served from stale data because the registry was unreachable",
        kind=("tag", "digest", "blob"),
    )
    pulls_remaining = _gauge(
        "eagle_registry_pulls_remaining",
        "Pulls that a registry still allows, as it reports",
        "registry",
    )
    relays = _counter(
        "eagle_registry_requests_via_seeder",
        "Registry requests relayed through the responsible seeder",
        outcome=("answered", "stale", "refused", "silent", "unreachable", "failed"),
    )
    problems = _gauge(
        "eagle_problems", "Problems that status shows, by their subject without names", "subject"
    )
    link_bytes_per_second = _gauge(
        "eagle_link_bytes_per_second", "Measured bandwidth of this node's link, bytes/s"
    )
    cache_used_bytes = _gauge("eagle_cache_used_bytes", "Bytes held and reserved in the cache")
    cache_limit_bytes = _gauge("eagle_cache_limit_bytes", "The cache limit; 0 is none")
    cache_blobs = _gauge("eagle_cache_blobs", "Committed blobs in the cache")
    cache_evictions = _counter("eagle_cache_evictions", "Blobs evicted")
    digest_mismatches = _counter(
        "eagle_digest_mismatches",
        "Blobs discarded for a wrong digest",
        source=(*get_args(Source), "external"),
    )
    cache_damaged_pieces = _counter(
        "eagle_cache_damaged_pieces", "Pieces in the cache that were wrong or lost, and are dropped"
    )
    piece_hash_failures = _counter(
        "eagle_piece_hash_failures", "Pieces of blobs from other nodes, discarded for a wrong hash"
    )
    prefetches = _counter(
        "eagle_seeder_prefetches",
        "Layers prefetched above one that a client asked for, by outcome",
        outcome=("started", "no_space"),
    )
    tracker_announces = _counter(
        "eagle_tracker_external_announces", "BitTorrent announces answered"
    )
    tracker_plans = _counter("eagle_tracker_plans", "Plans handed out")
    tracker_queued = _gauge(
        "eagle_tracker_queued_holdings", "Announced blobs that the tracker has yet to write"
    )
    members = _gauge("eagle_members", "Nodes in this node's view of the cluster, by state", "state")
    member_deaths = _counter("eagle_member_deaths", "Nodes declared failed")
    gossip_health = _gauge(
        "eagle_gossip_health_score",
        "Lifeguard's local health: 0 is healthy, more means that this process is slow",
    )
    gossip_bytes = _counter(
        "eagle_gossip_bytes",
        "Gossip sent and received",
        transport=("udp", "tcp"),
        direction=("sent", "received"),
    )
    gossip_rejected = _counter(
        "eagle_gossip_rejected",
        "Datagrams and connections that are not of this cluster, by reason",
        reason=_REJECTIONS,
    )

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        for attribute, make in vars(Metrics).items():
            if isinstance(make, partial):
                setattr(self, attribute, make(registry=self.registry))
        self.served_at: float | None = None
        """When a client was last sent something; seconds of the monotonic clock."""

    def served(self, source: Source, count: int) -> None:
        """Count ``count`` body bytes sent to a client."""
        self.served_at = monotonic()
        self.served_bytes.labels(source).inc(count)

    def set_problems(self, subjects: Iterable[str]) -> None:
        """Replace the counts of problems, given the subject of each."""
        self.problems.clear()
        for subject in subjects:
            self.problems.labels(next(filter(subject.startswith, _NAMED_SUBJECTS), subject)).inc()

    def exposition(self, form: Format = Format.TEXT) -> bytes:
        """Every instrument's value, as Prometheus text or OpenMetrics."""
        if form is Format.OPENMETRICS:
            encoded: bytes = openmetrics.generate_latest(self.registry)  # type: ignore[no-untyped-call]
            return encoded
        return generate_latest(self.registry)


def total(counter: Counter | Gauge) -> int:
    """The current value of an instrument, summed over its labels."""
    return int(sum(sample.value for family in counter.collect() for sample in family.samples))


def by_label(counter: Counter | Gauge) -> dict[str, int]:
    """The current values of an instrument that has one label, by the label's value; no zeros."""
    return {
        next(iter(sample.labels.values())): int(sample.value)
        for family in counter.collect()
        for sample in family.samples
        if sample.value
    }


_MAX_OFFERS = 32
"""Elements of a header, and parameters of an element, that are read; scrapers send four."""


def choose_format(accept: str) -> Format:
    """The format that ``accept`` prefers, by default text."""
    text = 0.0
    openmetrics = 0.0
    for name, weight, version in _offers(accept):
        if name == "application/openmetrics-text" and version in (None, "1.0.0"):
            openmetrics = max(openmetrics, weight)
        elif name in ("text/plain", "text/*", "*/*"):
            text = max(text, weight)
    return Format.OPENMETRICS if openmetrics > text else Format.TEXT


def accepts_gzip(accept_encoding: str) -> bool:
    """Whether the answer may be compressed with gzip; an explicit word beats the wildcard."""
    weights = {name: weight for name, weight, _ in _offers(accept_encoding)}
    return weights.get("gzip", weights.get("*", 0.0)) > 0


def _offers(header: str) -> Iterator[tuple[str, float, str | None]]:
    """Name, weight (0 if malformed) and version of each element (RFC 9110 12.4.2 and 12.5)."""
    for element in header.lower().split(",", _MAX_OFFERS)[:_MAX_OFFERS]:
        name, *rest = element.split(";", _MAX_OFFERS)[:_MAX_OFFERS]
        pairs = (part.partition("=") for part in rest)
        parameters = {key.strip(): value.strip().strip('"') for key, _, value in pairs}
        weight = re.fullmatch(r"0(\.[0-9]{0,3})?|1(\.0{0,3})?", parameters.get("q", "1"))
        yield name.strip(), float(weight[0]) if weight else 0.0, parameters.get("version")
