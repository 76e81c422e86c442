"""All metrics of a node. ``python -m eagle_node.common.metrics`` prints the documentation's table.

There is one `Metrics` per node, so that several nodes can live in one process.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator
from functools import partial
from typing import Any, Literal

from msgspec import Struct
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.openmetrics import exposition as openmetrics

from eagle_node.common.tasks import monotonic

disable_created_metrics()  # type: ignore[no-untyped-call]
Source = Literal["cache", "peers", "registry"]
"""Where bytes served to a client came from: the cache, other nodes, or the registry."""
_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)


def _counter(name: str, what: str, *labels: str) -> Any:
    return partial(Counter, name, what, labels)


def _gauge(name: str, what: str, *labels: str) -> Any:
    return partial(Gauge, name, what, labels)


def _histogram(name: str, what: str) -> Any:
    return partial(Histogram, name, what, buckets=_SECONDS)


OPENMETRICS_VERSION = "1.0.0"


class Format(enum.Enum):
    """An exposition format; the value is its Content-Type."""

    TEXT = "text/plain; version=0.0.4; charset=utf-8"
    OPENMETRICS = f"application/openmetrics-text; version={OPENMETRICS_VERSION}; charset=utf-8"


class Metrics:
    """The instruments of one node, each made from its row of this table."""

    registry_bytes: Counter = _counter(
        "eagle_registry_bytes", "Bytes fetched from origin registries"
    )
    registry_requests: Counter = _counter(
        "eagle_registry_requests", "Requests to origin registries", "method"
    )
    blob_store_bytes: Counter = _counter(
        "eagle_blob_store_bytes", "Bytes fetched from the seeder's blob store"
    )
    peer_download_bytes: Counter = _counter(
        "eagle_peer_download_bytes", "Payload bytes received from other nodes"
    )
    peer_upload_bytes: Counter = _counter(
        "eagle_peer_upload_bytes", "Payload bytes sent to other nodes"
    )
    served_bytes: Counter = _counter(
        "eagle_served_bytes", "Blob and manifest bytes sent to clients", "source"
    )
    requests: Counter = _counter(
        "eagle_proxy_requests",
        "Client requests by kind and status (499: the client closed the connection)",
        "kind",
        "status",
    )
    connects: Counter = _counter(
        "eagle_proxy_connect_requests",
        "HTTPS connections through the proxy: intercepted, tunnelled, refused or failed",
        "outcome",
    )
    tunnel_bytes: Counter = _counter(
        "eagle_proxy_tunnel_bytes", "Bytes passed on through tunnels", "direction"
    )
    first_byte_seconds: Histogram = _histogram(
        "eagle_proxy_first_byte_seconds", "From a blob request to its first body byte"
    )
    blob_seconds: Histogram = _histogram(
        "eagle_blob_fetch_seconds", "From a cache miss to the committed blob"
    )
    blob_failures: Counter = _counter(
        "eagle_blob_fetch_failures", "Blob fetches that failed, by cause", "cause"
    )
    fallbacks: Counter = _counter(
        "eagle_source_fallbacks", "Fallbacks to another source, by target", "to"
    )
    stale_responses: Counter = _counter(
        "eagle_stale_responses",
        "Responses served from stale data because the registry was unreachable",
        "kind",
    )
    pulls_remaining: Gauge = _gauge(
        "eagle_registry_pulls_remaining",
        "Pulls that a registry still allows, as it reports",
        "registry",
    )
    relays: Counter = _counter(
        "eagle_registry_requests_via_seeder",
        "Registry requests relayed through the responsible seeder",
        "outcome",
    )
    link_bytes_per_second: Gauge = _gauge(
        "eagle_link_bytes_per_second",
        "Measured bandwidth of this node's link, bytes/s",
    )
    cache_used_bytes: Gauge = _gauge(
        "eagle_cache_used_bytes", "Bytes held and reserved in the cache"
    )
    cache_limit_bytes: Gauge = _gauge("eagle_cache_limit_bytes", "The cache limit; 0 is none")
    cache_blobs: Gauge = _gauge("eagle_cache_blobs", "Committed blobs in the cache")
    cache_evictions: Counter = _counter("eagle_cache_evictions", "Blobs evicted")
    digest_mismatches: Counter = _counter(
        "eagle_digest_mismatches", "Blobs discarded for a wrong digest", "source"
    )
    piece_hash_failures: Counter = _counter(
        "eagle_piece_hash_failures", "Pieces of blobs from other nodes, discarded for a wrong hash"
    )
    prefetches: Counter = _counter(
        "eagle_seeder_prefetches",
        "Layers prefetched after a manifest was pulled, by outcome",
        "outcome",
    )
    tracker_announces: Counter = _counter(
        "eagle_tracker_external_announces", "BitTorrent announces answered"
    )
    tracker_plans: Counter = _counter("eagle_tracker_plans", "Plans handed out")
    tracker_queued: Gauge = _gauge(
        "eagle_tracker_queued_holdings", "Announced blobs that the tracker has yet to write"
    )
    members: Gauge = _gauge(
        "eagle_members", "Nodes in this node's view of the cluster, by state", "state"
    )
    member_deaths: Counter = _counter("eagle_member_deaths", "Nodes declared failed")
    gossip_health: Gauge = _gauge(
        "eagle_gossip_health_score",
        "Lifeguard's local health: 0 is healthy, more means that this process is slow",
    )
    gossip_bytes: Counter = _counter(
        "eagle_gossip_bytes", "Gossip sent and received", "transport", "direction"
    )
    gossip_rejected: Counter = _counter(
        "eagle_gossip_rejected",
        "Datagrams and connections that are not of this cluster, by reason",
        "reason",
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
    """The current values of an instrument that has one label, by the label's value."""
    return {
        next(iter(sample.labels.values())): int(sample.value)
        for family in counter.collect()
        for sample in family.samples
    }


_MAX_OFFERS = 32
"""Elements of a header, and parameters of an element, that are read; scrapers send four."""


class _Offer(Struct, frozen=True):
    """One element of an Accept or Accept-Encoding header (RFC 9110 section 12.5)."""

    name: str
    quality: float
    parameters: dict[str, str] = {}


def choose_format(accept: str) -> Format:
    """The format that ``accept`` prefers, by default text. Other OpenMetrics versions are
    ignored.
    """
    quality = {Format.TEXT: 0.0, Format.OPENMETRICS: 0.0}
    for offer in _offers(accept):
        version = offer.parameters.get("version", OPENMETRICS_VERSION)
        if offer.name == "application/openmetrics-text" and version == OPENMETRICS_VERSION:
            quality[Format.OPENMETRICS] = max(quality[Format.OPENMETRICS], offer.quality)
        elif offer.name in ("text/plain", "text/*", "*/*"):
            quality[Format.TEXT] = max(quality[Format.TEXT], offer.quality)
    return max(Format, key=lambda each: (quality[each], each is Format.TEXT))


def accepts_gzip(accept_encoding: str) -> bool:
    """Whether the answer may be compressed with gzip; an explicit word beats the wildcard."""
    quality = {offer.name: offer.quality for offer in _offers(accept_encoding)}
    return quality.get("gzip", quality.get("*", 0.0)) > 0


def _offers(header: str) -> Iterator[_Offer]:
    for element in header.lower().split(",", _MAX_OFFERS)[:_MAX_OFFERS]:
        name, *rest = (part.strip() for part in element.split(";", _MAX_OFFERS)[:_MAX_OFFERS])
        pairs = (part.partition("=") for part in rest)
        parameters = {key.strip(): value.strip().strip('"') for key, _, value in pairs}
        yield _Offer(name, _quality(parameters.pop("q", "1")), parameters)


def _quality(text: str) -> float:
    """A weight (RFC 9110 section 12.4.2); 0 when it is none."""
    return float(text) if re.fullmatch(r"0(\.[0-9]{0,3})?|1(\.0{0,3})?", text) else 0.0


_KINDS: dict[type, str] = {Counter: "counter", Gauge: "gauge", Histogram: "histogram"}


def rows() -> Iterator[str]:
    """A row of Markdown for each instrument, in the order of the source."""
    for instrument in vars(Metrics()).values():
        kind = _KINDS.get(type(instrument))
        if kind is None:
            continue
        described = instrument.describe()[0]
        name = f"{described.name}_total" if kind == "counter" else described.name
        labels = ", ".join(f"`{label}`" for label in instrument._labelnames)  # noqa: SLF001
        yield f"| `{name}` | {kind} | {labels} | {described.documentation} |"


if __name__ == "__main__":
    print("\n".join(rows()))
