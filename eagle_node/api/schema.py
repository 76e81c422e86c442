"""The documents of the control API. Keys of the JSON are the field names.

A field with a default was added later: an older node leaves it out.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from eagle_node.common import json
from eagle_node.common.text import format_size, printable_lines


def decode[T](body: bytes | str, kind: type[T]) -> T:
    """The document in ``body``; `ValueError` names the field that is wrong."""
    return json.decode(body.encode() if isinstance(body, str) else body, kind, printable_lines)


def about(text: str) -> Meta:
    """Describes a field to readers of the code and of the OpenAPI document."""
    return Meta(description=text)


SHARED_SETTINGS = "config"
"""The key of the cluster's setting whose value is the revision of ``config set --cluster``."""


class Setting(Struct, frozen=True, kw_only=True):
    """A setting. Node settings have the names of their options."""

    key: str
    value: Annotated[str, about("In option syntax: `50MB`, `info`, `3`; empty: the default.")]
    scope: Annotated[
        str, about("`node`: this node, until it restarts; `cluster`: all nodes, persistent.")
    ]
    changeable: bool
    help: str
    default: Annotated[str, about("Applies while `value` is empty.")] = ""


class Settings(Struct, frozen=True, kw_only=True):
    """The settings that can be changed at run time."""

    settings: tuple[Setting, ...]


class SettingChange(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A new value for one setting."""

    key: str
    value: str


class BlobStatus(Struct, frozen=True, kw_only=True):
    """A blob that is cached, being downloaded, or in containerd's store."""

    digest: str
    size: int
    have_bytes: Annotated[int, about("Verified bytes; `size` once it is complete.")]
    image: Annotated[str, about("The image of its latest request; empty: unknown.")] = ""
    pinned: Annotated[bool, about("Whether it stays until it is unpinned.")] = False
    complete: Annotated[bool, about("False while it is being downloaded.")] = True
    source: Annotated[
        str, about("`cache`, or `containerd` when only containerd's store has it.")
    ] = "cache"
    images: Annotated[
        tuple[str, ...],
        about("All images that it is known to belong to, the latest first; at most 8."),
    ] = ()


class Blobs(Struct, frozen=True, kw_only=True):
    """One page of the blobs in the cache."""

    blobs: tuple[BlobStatus, ...]
    total: Annotated[int, about("Blobs that match, on all pages.")] = 0
    total_bytes: Annotated[int, about("Total size of the matching blobs.")] = 0
    offset: Annotated[int, about("Matching blobs before this page.")] = 0


class BlobAction(Struct, frozen=True, kw_only=True):
    """The result of an action on a blob."""

    digest: str
    action: Annotated[str, about("`pin`, `unpin`, `evict` or `verify`.")]
    text: Annotated[str, about("Human-readable result.")]


class NodeStatus(Struct, frozen=True, kw_only=True):
    """The node that answers."""

    id: str
    address: Annotated[str, about("Advertised IP address.")]
    roles: Annotated[tuple[str, ...], about("Sorted.")]
    zone: str
    version: str
    uptime_s: float
    rack: str = ""
    name: Annotated[str, about("Display name; by default the hostname.")] = ""
    key_id: Annotated[str, about("Id of the cluster key in use; empty: there is none.")] = ""
    default_registry: Annotated[
        str, about("Registry for names that have none; empty: unknown.")
    ] = ""


class MemberStatus(Struct, frozen=True, kw_only=True):
    """A node of the cluster, as the answering one sees it."""

    id: str
    address: Annotated[str, about("IP address.")]
    state: Annotated[str, about("`alive`, `suspect`, `dead` or `left`.")]
    roles: tuple[str, ...]
    zone: str
    rack: str = ""
    version: Annotated[str, about("eagle-node version; empty: unknown.")] = ""
    voter: Annotated[bool, about("Whether it votes in elections.")] = False
    unchanged_for_s: Annotated[
        float | None, about("Seconds since its state or its roles changed last; None: not known.")
    ] = None
    name: Annotated[str, about("Display name; not necessarily unique.")] = ""


class Members(Struct, frozen=True, kw_only=True):
    """The nodes of the cluster as this one sees them."""

    members: tuple[MemberStatus, ...]


class Lease(Struct, frozen=True, kw_only=True):
    """A role that one node holds for a time."""

    name: Annotated[str, about("`seeder-0`, `tracker-1`, `vip`.")]
    holder: Annotated[str | None, about("Node id; None: nobody has it.")]
    epoch: Annotated[int, about("Grows with each new holder.")]
    expires_in_s: Annotated[
        float | None,
        about("Seconds until expiry; only the holder and the leader report it."),
    ] = None


class VipStatus(Struct, frozen=True, kw_only=True):
    """The virtual IP."""

    address: Annotated[str, about("With its prefix length.")]
    holder: Annotated[str | None, about("Id of the node that carries it.")]


class ClusterStatus(Struct, frozen=True, kw_only=True):
    """The cluster that the node belongs to."""

    name: str
    leader: Annotated[str | None, about("Node id; None without a leader, or with static roles.")]
    term: Annotated[int, about("Raft term; 0 without raft.")]
    members: tuple[MemberStatus, ...]
    voters: Annotated[tuple[str, ...], about("Ids of the nodes that vote.")] = ()
    leases: Annotated[tuple[Lease, ...], about("Sorted by name; empty with static roles.")] = ()
    settings: Annotated[tuple[Setting, ...], about("Cluster-wide settings.")] = ()
    vip: Annotated[VipStatus | None, about("None: not configured.")] = None
    has_elections: Annotated[bool, about("False with static roles.")] = False

    def count_alive(self) -> int:
        """The members that are alive and not suspected, this node among them."""
        return sum(each.state == "alive" for each in self.members)


class ServedFrom(Struct, frozen=True, kw_only=True):
    """Bytes sent to clients, by where they came from."""

    cache: Annotated[int, about("This node's cache.")]
    peers: Annotated[int, about("Other nodes.")]
    registry: Annotated[int, about("The registry, or the seeder's blob store.")]

    @property
    def total(self) -> int:
        """The bytes from all three sources."""
        return self.cache + self.peers + self.registry

    def __str__(self) -> str:
        return (
            f"{format_size(self.cache)} from the cache, {format_size(self.peers)} from peers, "
            f"{format_size(self.registry)} from the registry"
        )


class TrafficStatus(Struct, frozen=True, kw_only=True):
    """Bytes moved since the node started."""

    registry_bytes: Annotated[int, about("Received from registries.")]
    peer_download_bytes: int
    peer_upload_bytes: int
    served_bytes: Annotated[int, about("Sent to clients.")]
    served_from: ServedFrom
    last_served_s: Annotated[
        float | None,
        about("Seconds since a client was last sent something; None: not since the start."),
    ] = None


class Totals(Struct, frozen=True, kw_only=True):
    """Bytes moved since the node was first started, restarts included."""

    since: Annotated[str, about("Time of that first start; RFC 3339, UTC.")]
    served_from: Annotated[ServedFrom, about("Bytes sent to clients.")]
    registry_bytes: Annotated[int, about("Received from registries.")]
    peer_download_bytes: int
    peer_upload_bytes: int


class CacheStatus(Struct, frozen=True, kw_only=True):
    """The node's cache."""

    used_bytes: int
    limit_bytes: Annotated[int, about("0: no limit.")]
    blobs: int
    pinned_bytes: Annotated[int, about("Of pinned blobs, and of the replicas of imports.")] = 0


class StoreStatus(Struct, frozen=True, kw_only=True):
    """A directory in which another program keeps blobs."""

    path: Annotated[str, about("containerd's root or content store, or a cache of models.")]
    error: Annotated[str, about("Why it cannot be read, and the remedy; empty when it can.")]
    blobs: Annotated[int, about("Verified blobs; they use no cache space.")]
    bytes: int
    unverified: Annotated[int, about("Files that are to be verified.")]
    corrupt: Annotated[int, about("Files that do not match their digest; never served.")]


class UnavailableRegistry(Struct, frozen=True, kw_only=True):
    """A registry that is unavailable. Cached responses are served meanwhile."""

    registry: str
    reason: Annotated[str, about("Human-readable cause.")]
    since_s: Annotated[float, about("Seconds since its last successful response.")]
    retry_in_s: Annotated[
        float, about("Seconds until it is asked again; 0: it is asked each time.")
    ]


class PullQuota(Struct, frozen=True, kw_only=True):
    """A registry's pull rate limit, as last reported."""

    registry: str
    limit: Annotated[int, about("Pulls in `window_s`.")]
    remaining: int
    window_s: float
    age_s: Annotated[float, about("Seconds since the registry said so.")]


class RegistriesStatus(Struct, frozen=True, kw_only=True):
    """The registries that this node asks."""

    unavailable: tuple[UnavailableRegistry, ...] = ()
    stale_responses: Annotated[
        int, about("Responses since the start from stale data, as no registry answered.")
    ] = 0
    quotas: tuple[PullQuota, ...] = ()
    proxies: Annotated[
        tuple[str, ...],
        about("URLs of the HTTP proxies through which they are asked, without credentials."),
    ] = ()


class NodeProblem(Struct, frozen=True, kw_only=True):
    """Something that is wrong with the node or around it."""

    level: Annotated[
        str,
        about(
            "`error`: the node is not ready, pulls through it fail or hang; `warning`: it is ready."
        ),
    ]
    subject: Annotated[
        str,
        about("What it is about: `cluster`, `address`, `disk`, `registry NAME`, `image NAME` …"),
    ]
    text: Annotated[str, about("What is wrong.")]
    remedy: Annotated[str, about("What to do.")]


class KeptImage(Struct, frozen=True, kw_only=True):
    """An entry of `keep` whose selector matches this host."""

    name: str
    state: Annotated[str, about("`downloading`, `kept` or `failed`; a failure is retried.")]
    size: Annotated[int, about("Bytes; 0 while the name is not resolved.")] = 0
    error: str = ""


class Status(Struct, frozen=True, kw_only=True):
    """The node, its cluster, traffic and cache."""

    node: NodeStatus
    cluster: ClusterStatus
    traffic: TrafficStatus
    cache: CacheStatus
    registries: RegistriesStatus = RegistriesStatus()
    containerd: Annotated[StoreStatus | None, about("None: no blobs are offered from there.")] = (
        None
    )
    model_caches: Annotated[tuple[StoreStatus, ...], about("One for each `--model-cache`.")] = ()
    totals: Annotated[
        Totals | None, about("None: not kept, since the data directory cannot be written.")
    ] = None
    kept: tuple[KeptImage, ...] = ()
    problems: Annotated[tuple[NodeProblem, ...], about("Errors first; none when all is well.")] = ()
    restricted: Annotated[
        bool, about("Whether private names are left out, because the caller may not see them.")
    ] = False


class Health(Struct, frozen=True, kw_only=True):
    """Whether the process serves requests at all."""

    healthy: bool


class Readiness(Struct, frozen=True, kw_only=True):
    """Whether clients can be served; a 503 lists the reasons why not."""

    ready: bool
    reasons: Annotated[tuple[str, ...], about("Why the node is not ready.")]
    problems: Annotated[
        tuple[NodeProblem, ...], about("Errors and warnings, with their remedies.")
    ] = ()


class NodeSummary(Struct, frozen=True, kw_only=True):
    """A node's traffic, cache and health, as shared with the cluster."""

    id: str
    served_from: Annotated[
        ServedFrom,
        about("Bytes sent to clients since the node was first started, by where they came from."),
    ]
    registry_bytes: Annotated[
        int, about("Received from registries since then, also for other nodes.")
    ]
    in_rate: Annotated[int, about("Bytes/s received, from registries and nodes.")]
    out_rate: Annotated[int, about("Bytes/s sent, to clients and nodes.")]
    cache_used_bytes: int
    cache_limit_bytes: Annotated[int, about("0: no limit.")]
    errors: Annotated[int, about("Problems that make the node not ready.")] = 0
    warnings: Annotated[int, about("Other problems.")] = 0
    subject: Annotated[
        str,
        about("What the first problem is about: `disk`, `registry NAME` …; empty: there is none."),
    ] = ""
    problem: Annotated[str, about("What is wrong, the first problem only.")] = ""
    age_s: Annotated[float, about("Age of this summary in seconds.")] = 0.0
    peer_download_bytes: Annotated[int, about("Received from other nodes, in all.")] = 0
    peer_upload_bytes: Annotated[int, about("Sent to other nodes, in all.")] = 0
    address: Annotated[str, about("`host:port` of its peer port; empty: not known.")] = ""


class ClusterSummary(Struct, frozen=True, kw_only=True):
    """Traffic, cache and health of each node; those of others need a cluster key."""

    nodes: tuple[NodeSummary, ...]
    error: Annotated[str, about("Why other nodes are missing; empty: no error.")] = ""

    @property
    def served(self) -> int:
        """Bytes that clients got from all these nodes."""
        return sum(each.served_from.total for each in self.nodes)

    @property
    def saved(self) -> int | None:
        """Bytes that clients got minus those that origins sent; None if other nodes are missing.

        What these nodes got from nodes that are not listed, such as a seeder that has left, counts
        as sent by an origin. It is negative while more is preheated than pulled.
        """
        if self.error:
            return None
        unlisted = sum(each.peer_download_bytes - each.peer_upload_bytes for each in self.nodes)
        return self.served - sum(each.registry_bytes for each in self.nodes) - max(0, unlisted)


class PeerRate(Struct, frozen=True, kw_only=True):
    """The transfer rate to or from one peer."""

    address: Annotated[str, about("`host:port` of the connection's other end.")]
    node: Annotated[str, about("Node id; empty: not known.")]
    rate: Annotated[int, about("Bytes/s, to this node or from it.")]


class TransferStatus(Struct, frozen=True, kw_only=True):
    """A blob that is being downloaded or uploaded."""

    digest: str
    image: Annotated[str, about("An image that it belongs to; empty: not known.")]
    size: Annotated[int | None, about("Bytes; None: not known yet.")]
    have_bytes: Annotated[int, about("Bytes received.")]
    state: Annotated[
        str,
        about("`waiting` for a source, `fetching`, `verifying` or `sending` (upload only)."),
    ]
    source: Annotated[str, about("`peers` or `registry`; empty: neither yet, or it is complete.")]
    download_rate: Annotated[int, about("Bytes/s that arrive, over the last seconds.")]
    upload_rate: Annotated[int, about("Bytes/s that go to other nodes.")]
    sources: Annotated[tuple[PeerRate, ...], about("Nodes that it comes from.")]
    receivers: Annotated[tuple[PeerRate, ...], about("Nodes that it is sent to.")]
    age_s: Annotated[float, about("Seconds since it was asked for.")]
    eta_s: Annotated[
        float | None, about("Seconds until it is complete at this rate; None: not known.")
    ]


class Transfers(Struct, frozen=True, kw_only=True):
    """Running downloads and uploads, oldest first."""

    transfers: tuple[TransferStatus, ...]


class PreheatRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The image and the nodes of a new preheat job."""

    image: Annotated[
        str, about("As `docker pull` takes it, or a model: `hf://ORG/NAME[@REVISION]`.")
    ]
    nodes: Annotated[
        str, about("`all`, `seeders`, `zone=NAME`, `node=ID` (or IP address) or `N%` of all.")
    ] = "all"
    platform: Annotated[
        str, about("`os/arch[/variant]`, or `all`; default: that of the answering node.")
    ] = ""
    include: Annotated[
        tuple[str, ...], about("Of a model: only the files that match one of these patterns.")
    ] = ()
    token: Annotated[str, about("Of a model: the hub's token. It is never stored.")] = ""
    login: Annotated[
        str, about("Of an image: `Authorization` for its registry. It is never stored.")
    ] = ""


class PreheatTarget(Struct, frozen=True, kw_only=True):
    """One node's progress in a job."""

    node: Annotated[str, about("Node id.")]
    address: str
    state: Annotated[
        str, about("`pending`, `running`, `succeeded` (it has verified every blob) or `failed`.")
    ]
    blobs: Annotated[int, about("Blobs that it has verified.")]
    have_bytes: Annotated[int, about("Bytes of the image that it holds.")]
    error: str = ""


class PreheatJob(Struct, frozen=True, kw_only=True):
    """One preheat job."""

    id: int
    image: str
    nodes: str
    platform: str
    state: Annotated[
        str, about("`pending`, `running`, `succeeded` (on all targets), `failed` or `cancelled`.")
    ]
    created_at: Annotated[str, about("RFC 3339, UTC.")]
    updated_at: str
    digest: Annotated[str, about("Of the image's manifest or index; empty: not resolved yet.")]
    blobs: Annotated[int, about("Number of blobs in the image.")]
    size_bytes: Annotated[int, about("Total size of the blobs.")]
    targets: tuple[PreheatTarget, ...]
    error: str = ""
    include: Annotated[tuple[str, ...], about("The patterns that select a model's files.")] = ()
    waiting: Annotated[str, about("What it or its nodes wait for, as a sentence; else empty.")] = ""
    platform_requested: Annotated[
        bool, about("Whether the request named `platform`, so that the image must match it.")
    ] = False
    from_notification: Annotated[
        bool, about("Whether a push started it. It is cancelled if the image cannot run here.")
    ] = False


class PreheatJobs(Struct, frozen=True, kw_only=True):
    """Preheat jobs of this node, newest first."""

    jobs: tuple[PreheatJob, ...]


class ImageStatus(Struct, frozen=True, kw_only=True):
    """An image of which the node has blobs."""

    image: Annotated[
        str,
        about(
            "`registry/repository:tag`, `registry/repository@digest`, or `hf://ORG/NAME[@REVISION]`."
        ),
    ]
    digest: Annotated[str, about("Of its manifest or index; of a model, `ALGORITHM:COMMIT`.")]
    layers: Annotated[int, about("Layers of the requested platforms.")]
    have_layers: Annotated[int, about("Completely cached layers.")]
    size: Annotated[int, about("Bytes of its layers and configs.")]
    have_bytes: int
    pinned: Annotated[bool, about("Whether all its cached blobs are pinned.")]
    last_pulled_s: Annotated[
        float | None,
        about("Seconds since a client of this node last asked for it; None: none has."),
    ] = None
    nodes: Annotated[
        int | None,
        about(
            "Nodes that offer the whole image; None: no tracker answers, or its blobs are too "
            "small to be announced."
        ),
    ] = None


class Images(Struct, frozen=True, kw_only=True):
    """The images with cached blobs, the latest first."""

    images: tuple[ImageStatus, ...]


class ImportStatus(Struct, frozen=True, kw_only=True):
    """A name whose content the cluster holds itself."""

    image: Annotated[str, about("The full name of the image or the model.")]
    digest: Annotated[str, about("Of its manifest or index; of a model, `ALGORITHM:COMMIT`.")]
    size: Annotated[int, about("Bytes of one replica.")]
    replicas: Annotated[int, about("The stated number.")]
    holders: Annotated[tuple[str, ...], about("The live nodes that have a whole replica.")]
    omitted_platforms: Annotated[
        tuple[str, ...], about("Those that its index names, and that were not imported.")
    ] = ()
    is_held_here: Annotated[
        bool, about("Whether this node has a replica, even one that is damaged or unreadable.")
    ] = False


class Imports(Struct, frozen=True, kw_only=True):
    """The cluster's imported images and models, by name."""

    imports: tuple[ImportStatus, ...]
    unaware: Annotated[
        tuple[str, ...], about("After an import: the members that have not learnt of it yet.")
    ] = ()


class ImageRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The image that an action applies to."""

    image: Annotated[str, about("As `docker pull` takes it.")]


class ImageAction(Struct, frozen=True, kw_only=True):
    """The result of an action on an image."""

    image: str
    action: Annotated[str, about("`pin`, `unpin`, `evict` or `remove`.")]
    text: Annotated[str, about("Human-readable result.")]


class History(Struct, frozen=True, kw_only=True):
    """Rates of the last minutes: bytes/s in equal intervals, oldest first; equally many of each."""

    interval_s: float
    from_registries: Annotated[tuple[int, ...], about("Received from registries.")]
    from_peers: Annotated[tuple[int, ...], about("Received from other nodes.")]
    to_peers: Annotated[tuple[int, ...], about("Sent to other nodes.")]
    served: Annotated[tuple[int, ...], about("Sent to clients.")]


class Problem(Struct, frozen=True, kw_only=True):
    """An error (RFC 9457)."""

    type: Annotated[str, about("A URI; `about:blank` when the status says all.")]
    title: str
    status: int
    detail: str
    instance: Annotated[str, about("Path of the request.")]
    request_id: Annotated[str, about("The `X-Request-Id`, as in the log.")] = ""


EVENT_KINDS = (
    "events-missed",
    "log",
    "download-started",
    "download-progress",
    "download-finished",
    "download-failed",
    "image-pulled",
    "image-failed",
    "blob-added",
    "blob-evicted",
    "blob-changed",
    "blob-damaged",
    "member-joined",
    "member-suspect",
    "member-changed",
    "member-dead",
    "member-left",
    "leader-changed",
    "lease-changed",
    "preheat-changed",
    "setting-changed",
)
"""Newer nodes may add kinds. After ``events-missed`` a client should reload its state.
``download-progress`` comes at most once a second per blob and is not replayed, nor is a
``preheat-changed`` that only reports more bytes.
"""


class LogLine(Struct, frozen=True, kw_only=True):
    """A line of the node's log."""

    level: Annotated[str, about("`debug`, `info`, `warning`, `error` or `critical`.")]
    logger: str
    request: Annotated[str, about("Id of the client's request that it belongs to; empty: none.")]


class ImagePull(Struct, frozen=True, kw_only=True):
    """An image that a client has pulled, or tried to pull, through this node."""

    image: Annotated[str, about("`registry/repository:tag`, or `registry/repository@digest`.")]
    client: Annotated[str, about("IP address.")]
    agent: Annotated[str, about("First product of the `User-Agent`; may be empty.")]
    seconds: Annotated[float, about("From the first request to the last byte.")]
    served_from: Annotated[ServedFrom, about("Bytes that the client was sent.")]
    error: Annotated[str, about("Why it failed; empty on success.")] = ""


class Event(Struct, frozen=True, kw_only=True):
    """An event. Depending on ``kind``, at most one of the fields after ``text`` is set."""

    id: Annotated[str, about("For `Last-Event-ID`; empty: it is not kept.")] = ""
    time: Annotated[str, about("RFC 3339, UTC.")] = ""
    kind: Annotated[str, about("See `EVENT_KINDS`.")]
    subject: Annotated[str, about("Digest, node id, lease, job, key or logger.")]
    text: Annotated[str, about("Human-readable description.")]
    log: LogLine | None = None
    transfer: TransferStatus | None = None
    blob: BlobStatus | None = None
    member: MemberStatus | None = None
    lease: Lease | None = None
    job: PreheatJob | None = None
    setting: Setting | None = None
    pull: ImagePull | None = None
