"""Every option once: its name, type, default and help."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.net import Address
from eagle_node.config import values
from eagle_node.config.values import Role, ValueType

ENVIRONMENT_PREFIX = "EAGLE_NODE_"
PUBLIC_HUB = "https://huggingface.co"
REPLACED_OPTIONS = {
    "gossip-port": "peer-port",
    "raft-port": "peer-port",
    "tracker-port": "peer-port",
    "torrent-tls-port": "torrent-port",
}
"""Former options and their successors: hidden aliases as flags, and errors in a file."""


class Option(Struct, frozen=True):
    """How a field of `Config` is set from outside."""

    name: str
    """The flag without its dashes, and the TOML key."""
    kind: ValueType
    help: str
    """Help text, including the default."""
    default: str
    """In flag syntax; empty if there is no default."""
    example: str
    """A value in TOML, for options without a default."""
    many: bool
    """May be given several times (a list in TOML, separated by blanks in the environment)."""

    @property
    def flag(self) -> str:
        """The option as it is written on the command line: ``--name``."""
        return f"--{self.name}"

    @property
    def variable(self) -> str:
        """Name of the environment variable."""
        return ENVIRONMENT_PREFIX + self.name.upper().replace("-", "_")


def option(
    kind: ValueType,
    help_text: str,
    *,
    default: str = "",
    example: str = "",
    many: bool = False,
    secret: bool = False,
) -> Any:
    """A field of `Config`, named as the option. `repr` leaves out a ``secret`` value."""
    value = kind.parse(default) if default else () if many else kind.unset
    if default and "(default" not in help_text:
        help_text += f" (default: {default})"
    unnamed = Option("", kind, help_text, default, example, many)
    return field(default=value, metadata={"option": unnamed}, repr=not secret)


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """One node's configuration. Sizes are bytes, rates bytes/s, times seconds."""

    role: values.RoleOption | None = option(
        values.ROLES,
        "Roles of this node: auto (proxy and peer, plus seeder and tracker if the cluster "
        "elects it) or a list of proxy, peer, seeder, tracker and auto (default: proxy,peer "
        "with --seeder and --tracker; auto with --join or --vip; else all four)",
        example='"auto"',
    )
    data_dir: Path = option(
        values.PATH,
        "Directory for cache and state, for one node only (default: /var/lib/eagle-node for "
        "root, else eagle-node in $XDG_DATA_HOME or ~/.local/share)",
        default="/var/lib/eagle-node",
    )
    advertise: str = option(
        values.REACHABLE_IP,
        "Address that other nodes use to reach this one (default: --bind, else the source "
        "address of the route to them)",
        example='"10.0.0.1"',
    )
    name: str = option(values.NAME, "Display name (default: hostname)", example='"web-1"')
    zone: str = option(
        values.TEXT,
        "Data centre or availability zone; each layer crosses a zone boundary once",
        example='"eu-1"',
    )
    origin_copies: str = option(
        values.one_of("cluster", "zone"),
        "Who fetches a blob from its origin: the nearest zone for the whole cluster, or each zone "
        "for itself",
        default="cluster",
    )
    rack: str = option(values.TEXT, "Rack within the zone", example='"7"')
    isolation_group: str = option(
        values.TEXT,
        "Trackers pair a node only with nodes of its group; seeders serve all groups, so it is no "
        "security boundary",
        example='"team-a"',
    )
    seeder: tuple[Address, ...] = option(
        values.address(values.PEER_PORT),
        "Seeder to use when roles are static, as HOST[:PORT] (default port 14301); repeatable; "
        "required on nodes that are not seeders",
        many=True,
        example='["10.0.0.1"]',
    )
    tracker: tuple[str, ...] = option(
        values.TRACKER_URL,
        "Tracker to use when roles are static, as http://HOST[:PORT] (default port 14301); "
        "repeatable; required on nodes that are not trackers",
        many=True,
        example='["http://10.0.0.1"]',
    )
    cluster: str = option(
        values.NAME, "Cluster name; nodes only join a cluster with the same name", default="default"
    )
    cluster_key_file: Path | None = option(
        values.PATH,
        "File with the cluster key (see eagle-node init); nodes then use TLS and accept only "
        "nodes with the same key",
        example='"cluster.key"',
    )
    join: tuple[values.JoinTarget, ...] = option(
        values.JOIN,
        "Where to find other nodes: an address (a node or the virtual IP; default port 14301), a "
        "DNS name (SRV, A and AAAA records) or multicast DNS; repeatable (default with --role "
        "auto: mdns)",
        many=True,
        example='["10.0.0.1", "dns:nodes.example", "mdns"]',
    )
    dns_server: Address | None = option(
        values.DNS_SERVER,
        "DNS server for --join (default: those of /etc/resolv.conf)",
        example='"10.0.0.53"',
    )
    vip: values.VipAddress | None = option(
        values.VIP,
        "Virtual IP, held by one node at a time; nodes also look for the cluster there; needs "
        "CAP_NET_ADMIN and CAP_NET_RAW (default: none)",
        example='"10.0.0.9/24@eth0"',
    )
    lease_store: values.EtcdOption | None = option(
        values.LEASE_STORE,
        "etcd cluster that elects seeders, trackers and the holder of the virtual IP: "
        "etcd://HOST:PORT,… or, with TLS, etcds://…; the same on all nodes (default: built-in "
        "raft)",
        example='"etcd://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"',
        secret=True,
    )
    tracker_store: str = option(
        values.TRACKER_STORE,
        "PostgreSQL database that trackers share, as postgresql://USER:PASSWORD@HOST:5432/NAME; "
        "needs the extra eagle-node[postgresql] (default: each tracker has a file of its own)",
        example='"postgresql://eagle@10.0.0.5/eagle"',
        secret=True,
    )
    exclude_role: frozenset[str] = option(
        values.EXCLUDED_ROLES,
        "Roles that this node never takes: a list of seeder, tracker, vip and voter",
        example='"seeder,vip"',
    )
    registry: tuple[values.RegistryConfig, ...] = option(
        values.REGISTRY,
        "Upstream URL of a registry; repeatable; [[registry]] tables in the file also take "
        "ca-file, client-cert-file, client-key-file, proxy, plain-http-storage, include, exclude "
        "and [[registry.mirror]] tables",
        many=True,
    )
    default_registry: str = option(
        values.REGISTRY_NAME, "Registry for requests that name none", default="docker.io"
    )
    hub_url: tuple[values.HubUrl, ...] = option(
        values.HUB_URL,
        "Hugging Face hub that the proxy mirrors at /hf, or with a NAME at /hf/~NAME; repeatable; "
        f"a [[registry]] table with its URL gives it a CA or a proxy (default: {PUBLIC_HUB})",
        many=True,
        example='["https://huggingface.co", "team=https://hub.example"]',
    )
    only_configured_registries: bool = option(
        values.SWITCH, "Refuse registries that are not configured with --registry", default="false"
    )
    docker_config: Path | None = option(
        values.PATH,
        "Docker's config.json with credentials for clients that send none: everyone who can "
        "reach the proxy can then use them (default: none)",
        example='"/etc/eagle-node/docker-config.json"',
    )
    preheat_docker_config: tuple[Path, ...] = option(
        values.PATH,
        "Docker's config.json with credentials for preheat jobs and --keep only: clients cannot "
        "use them; repeatable",
        many=True,
        example='["/etc/eagle-node/pull-secret.json"]',
    )
    https_proxy: str = option(
        values.PROXY_URL,
        "Proxy to use for registries with https:// URLs; none = no proxy (default: HTTPS_PROXY)",
        example='"http://proxy.example:3128"',
        secret=True,
    )
    http_proxy: str = option(
        values.PROXY_URL,
        "Proxy to use for registries with http:// URLs; none = no proxy (default: HTTP_PROXY)",
        example='"http://proxy.example:3128"',
        secret=True,
    )
    no_proxy: str = option(
        values.HOSTS,
        "Hosts, domains and networks to reach without a proxy, separated by commas (default: "
        "NO_PROXY)",
        example='".corp.example,10.0.0.0/8"',
    )
    p2p_url_pattern: tuple[str, ...] = option(
        values.REGEX,
        "Regular expression: the proxy serves GET requests for matching URLs (they must contain "
        "a sha256) through P2P; repeatable",
        many=True,
        example="['^http://files\\.example/blobs/']",
    )
    intercept_host: tuple[values.HostPattern, ...] = option(
        values.HOST_PATTERN,
        "HTTPS host whose connections the proxy decrypts with the local CA (see eagle-node ca); "
        "repeatable; mirror install --https-proxy adds hosts (default: the hosts of --registry)",
        many=True,
        example='["ghcr.io", "registry.example:5000", "*.example.com"]',
    )
    allow_connect: values.TunnelPolicy = option(
        values.one_of(*values.TunnelPolicy),
        "Hosts that HTTPS clients may reach through the proxy (CONNECT): any, intercepted "
        "(those of --intercept-host) or none (decrypted connections only); auto is any if "
        "--proxy-listen is on loopback, else intercepted",
        default="auto",
    )
    proxy_listen: Address = option(
        values.address(values.PROXY_ADDRESS.port),
        "Registry mirror and HTTP proxy; with the default port, a node with CAP_NET_BIND_SERVICE "
        f"also listens on {values.MIRROR_ADDRESS}, which other users cannot take",
        default=str(values.PROXY_ADDRESS),
    )
    api_listen: Address | None = option(
        values.address(values.API_ADDRESS.port),
        "Address that serves the whole control API: to every user of the host, unless "
        "--api-token-file is set (default: api.sock in the data directory serves it, and "
        f"{values.API_ADDRESS} serves health, metrics and a summary)",
        example='"127.0.0.1:14303"',
    )
    api_token_file: Path | None = option(
        values.PATH,
        "File with a token that opens the whole control API on its TCP port; required if that is "
        "not on loopback (default: none)",
        example='"/etc/eagle-node/api-token"',
    )
    metrics_listen: Address | None = option(
        values.address(14305),
        "Address that serves only /metrics, /healthz and /readyz, without a token (default: off)",
        example='"0.0.0.0:14305"',
    )
    models_listen: Address | None = option(
        values.address(14308),
        "Address that serves only the Hugging Face mirror (/hf), for containers with a network "
        "of their own (default: off)",
        example='"10.0.0.1:14308"',
    )
    webhook_listen: Address | None = option(
        values.address(14304),
        "Address for registry webhooks, which preheat pushed images (default: off)",
        example='"127.0.0.1:14304"',
    )
    webhook_token_file: Path | None = option(
        values.PATH,
        "File with the webhook token; required if webhooks do not listen on loopback (default: "
        "none)",
        example='"/etc/eagle-node/webhook-token"',
    )
    webhook_nodes: str = option(
        values.NODE_SELECTION,
        "Nodes that fetch pushed images: all, seeders, zone=NAME or N%",
        default="seeders",
    )
    bind: str = option(
        values.IP, "Bind address of the ports for other nodes (default: all)", example='"10.0.0.1"'
    )
    peer_port: int = option(
        values.PORT, "The port between nodes, TCP and UDP", default=str(values.PEER_PORT)
    )
    torrent_port: int = option(
        values.PORT, "With --transport bittorrent: the port of BitTorrent", default="14307"
    )
    seeder_port: int = option(
        values.PORT, "With --transport bittorrent: a seeder's gRPC service", default="14306"
    )
    cache_size: int = option(
        values.CACHE_SIZE,
        "Maximum cache size, including running downloads; N% of the file system; 0 = unlimited",
        default="20GiB",
    )
    cache_reserve: int = option(
        values.DISK_SIZE,
        "Free space to leave on the file system, or N% of it; the cache shrinks when other "
        "programs need the space",
        default="1GiB",
    )
    keep: tuple[values.KeepEntry, ...] = option(
        values.KEEP,
        "Image or model (hf://ORG/NAME) to download and to keep from eviction; repeatable; "
        "[[keep]] tables in the file take name, selector, docker-config, include and token-file",
        many=True,
        example='["ghcr.io/team/app:1.2"]',
    )
    labels_file: Path | None = option(
        values.PATH,
        "JSON object with this host's labels, for the selectors of [[keep]]; it may change while "
        "the node runs",
        example='"/etc/eagle-node/labels.json"',
    )
    page_cache_ttl: float = option(
        values.SECONDS_OR_ZERO,
        "Drop a layer from the kernel's page cache when it has not been used for this long, "
        "because that memory is charged to a container; 0 = never",
        default="0",
    )
    scrub_rate: int = option(
        values.RATE,
        "Read rate of the background check that finds damage in cached layers; 0 = off",
        default="1MiB",
    )
    containerd_store: Path | Literal["auto"] | None = option(
        values.CONTAINERD_STORE,
        "Share the layers in containerd's content store: its root directory, or auto to read "
        "that from containerd's configuration (default: none)",
        example='"auto"',
    )
    containerd_dedupe: bool = option(
        values.SWITCH,
        "With --containerd-store: delete a cached layer once containerd has it",
        default="false",
    )
    model_cache: tuple[Path, ...] = option(
        values.PATH,
        "Share the files in a cache of huggingface_hub, llama.cpp or ollama, and keep no second "
        "copy of them; repeatable",
        many=True,
        example='["/srv/huggingface/hub", "/usr/share/ollama/.ollama/models"]',
    )
    upload_limit: int = option(
        values.RATE, "Maximum upload rate to other hosts; 0 = unlimited", default="0"
    )
    download_limit: int = option(
        values.RATE, "Maximum download rate from other hosts; 0 = unlimited", default="0"
    )
    blob_store: str = option(
        values.BLOB_STORE_URL,
        "Blob store behind a seeder's cache: file://, s3://, gs:// or az:// (default: none)",
        example='"s3://bucket/prefix"',
    )
    log_format: str = option(
        values.one_of("text", "json"),
        "Format of the log on standard error",
        default="text",
    )
    log_level: str = option(
        values.one_of("debug", "info", "warning", "error"), "Minimum log level", default="info"
    )
    mirror_check_file: Path | None = option(
        values.PATH,
        "Output of eagle-node mirror check --json, for a node in a container, which cannot test "
        "the runtime itself; status and doctor show it",
        example='"/run/eagle-node/mirror-check.json"',
    )
    otlp_endpoint: str = option(
        values.OTLP_URL,
        "OpenTelemetry collector (OTLP over HTTP) for traces; needs the extra eagle-node[otel] "
        "(default: OTEL_EXPORTER_OTLP_ENDPOINT, else none)",
        example='"http://127.0.0.1:4318"',
    )
    authorization_ttl: float = option(
        values.SECONDS,
        'How long a registry\'s "access granted" is cached per client and layer',
        default="300",
    )
    denial_ttl: float = option(
        values.SECONDS, 'How long a registry\'s "access denied" is cached', default="10"
    )
    tag_ttl: float = option(
        values.SECONDS_OR_ZERO,
        "How long a resolved tag is shared between nodes; 0 = every node asks the registry",
        default="5",
    )
    stale_if_error: float = option(
        values.SECONDS,
        "How long cached content is served while its registry is down",
        default="86400",
    )
    transport: str = option(
        values.one_of("http", "bittorrent"),
        "How whole layers move between nodes. With bittorrent, a layer moves only when its seeder "
        "has all of it; without a cluster key, other BitTorrent clients can take part",
        default="http",
    )
    parallel_segments: int = option(
        values.count(minimum=1),
        "Segments of a layer that are requested from one peer at a time: for ranges, and without a "
        "cluster key",
        default="3",
    )
    source_timeout: float = option(
        values.SECONDS, "Time without progress after which a source is replaced", default="3"
    )
    max_torrents: int = option(
        values.count(minimum=1),
        "With --transport bittorrent: active torrents; others start again when they are asked for",
        default="200",
    )
    unchoke_slots: int = option(
        values.count(minimum=1),
        "With --transport bittorrent: peers that may download from this node at the same time",
        default="64",
    )
    measure_bandwidth: bool = option(
        values.SWITCH,
        "Measure bandwidth between idle nodes: at most 2 MiB from each of two nodes every 10 "
        "minutes",
        default="true",
    )
    containerd_verify_rate: int = option(
        values.RATE,
        "Read rate for verifying layers in containerd's content store and in --model-cache; "
        "0 = unlimited",
        default="100MiB",
    )
    registry_timeout: float = option(
        values.SECONDS,
        "Time without data after which a download from a registry reconnects, and a cached answer "
        "replaces a late one; a registry that answers nothing for twice as long is down",
        default="15",
    )
    registry_retries: int = option(
        values.count(minimum=0),
        "Reconnects without progress before a download from a registry fails",
        default="4",
    )
    prefetch: int = option(
        values.SIZE,
        "Prefetch budget: when a client pulls a whole layer, seeders fetch up to this much of "
        "the layers above it ahead, at most a quarter of the cache; 0 = off",
        default="8GiB",
    )
    announce_interval: float = option(
        values.SECONDS, "Minimum announce interval; a node that misses two is dropped", default="15"
    )

    roles: frozenset[Role] = frozenset(Role)
    """Static roles; set by `load`."""
    elected: frozenset[Role] = frozenset()
    """Roles that this process holds while it has their leases; decided by `load`."""
    in_cluster: bool = False
    """Whether the node runs discovery, gossip and elections; set by `load`."""
    other_registries: values.RegistryConfig = values.NO_SETTINGS
    """Mirrors and rules of the registries that are not in ``registry``; set by `load`."""
    otlp_variable: str = ""
    """The standard variable that asks for traces, if no option does; set by `load`.

    ``otlp_endpoint`` is empty if its value is invalid.
    """

    @property
    def uses_bittorrent(self) -> bool:
        """Whether libtorrent and gRPC run."""
        return self.transport == "bittorrent"

    @property
    def api_address(self) -> Address:
        """The TCP address of the control API."""
        return self.api_listen or values.API_ADDRESS

    @property
    def mirror_address(self) -> Address | None:
        """The proxy's second address, for runtimes. A proxy on another port has none."""
        has_default_port = self.proxy_listen.port == values.PROXY_ADDRESS.port
        return values.MIRROR_ADDRESS if has_default_port else None

    def listen_address(self, port: int) -> Address:
        """The bind address of a port for other nodes."""
        return Address(self.bind or "::", port)


OPTIONS: Mapping[str, Option] = {
    name: replace(each.metadata["option"], name=name)
    for each in fields(Config)
    if each.metadata and (name := each.name.replace("_", "-"))
}
"""Options by name. Each is also in one of `COMMON`, `ADVANCED` and `DEPRECATED`."""


def _named(names: str) -> tuple[Option, ...]:
    return tuple(OPTIONS[name] for name in names.split())


COMMON = _named(
    "zone advertise data-dir cache-size upload-limit download-limit keep https-proxy no-proxy "
    "models-listen metrics-listen log-level registry"
)
"""The options that most sites need. ``run --help`` shows only these."""
ADVANCED = {
    "cluster": _named(
        "name rack isolation-group cluster cluster-key-file join dns-server exclude-role "
        "origin-copies source-timeout measure-bandwidth"
    ),
    "registries": _named(
        "default-registry hub-url only-configured-registries docker-config preheat-docker-config "
        "http-proxy authorization-ttl tag-ttl stale-if-error registry-timeout prefetch"
    ),
    "cache": _named(
        "cache-reserve labels-file page-cache-ttl scrub-rate containerd-store containerd-dedupe "
        "model-cache containerd-verify-rate blob-store"
    ),
    "listeners": _named("proxy-listen api-listen api-token-file bind peer-port"),
    "the node as an HTTP proxy": _named("intercept-host allow-connect p2p-url-pattern"),
    "webhooks": _named("webhook-listen webhook-token-file webhook-nodes"),
    "logs and traces": _named("log-format otlp-endpoint mirror-check-file"),
    "static roles": _named("role seeder tracker"),
    "virtual IP": _named("vip"),
    "etcd and PostgreSQL": _named("lease-store tracker-store"),
    "BitTorrent": _named("transport torrent-port seeder-port max-torrents"),
}
"""The other options, under their headings."""
DEPRECATED = _named("announce-interval denial-ttl parallel-segments registry-retries unchoke-slots")
"""They work in 0.3, and may go in the release after it (docs/stability.md)."""


def deprecated_in(config: Config) -> list[Option]:
    """The deprecated options that ``config`` does not have at their defaults."""
    return [
        each
        for each in DEPRECATED
        if getattr(config, each.name.replace("-", "_")) != each.kind.parse(each.default)
    ]
