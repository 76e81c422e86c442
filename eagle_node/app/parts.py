"""The lower layers of a node: ports, cache, registry clients and downloads."""

from __future__ import annotations

import logging
import socket
import ssl
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from aiohttp import ClientSession, DummyCookieJar, TCPConnector
from msgspec import Struct

from eagle_node import __version__
from eagle_node.api.events import EventLog, log_events
from eagle_node.app.activity import TrafficCounter
from eagle_node.app.identity import NodePorts, advertised_host, node_id
from eagle_node.app.images import KnownImages, SavedState
from eagle_node.cache.cache import BlobCache
from eagle_node.common.dial import DialPolicy
from eagle_node.common.errors import StartError, UsageError
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.tasks import RateLimit
from eagle_node.common.tracing import Tracer
from eagle_node.common.values import Digest, NodeId, rendezvous
from eagle_node.config.config import Config
from eagle_node.config.values import Role
from eagle_node.download.announcer import Announcer
from eagle_node.download.blob_store import BlobStore
from eagle_node.download.context import DownloadContext
from eagle_node.download.download import Downloads
from eagle_node.download.manager import DownloadManager
from eagle_node.download.origin_source import OriginSource
from eagle_node.download.own_node import OwnNode, is_local
from eagle_node.download.segment_client import HttpTraffic, SegmentClient
from eagle_node.registry.authorization import (
    AuthorizationCache,
    AuthorizationMemory,
    AuthorizationStore,
)
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import CredentialForwarding, SeederTrust
from eagle_node.registry.files import FileStore
from eagle_node.registry.manifests import ManifestStore, manifest_bytes
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.remote_registry import RegistryViaSeeder, RemoteSeeder
from eagle_node.security.certificates import SERVER_NAME, NodeIdentity, node_identity
from eagle_node.security.cluster_key import ClusterKeyFile
from eagle_node.seeder.gateway import FileResolver, RegistryGateway
from eagle_node.torrent.bandwidth import ADJUST_INTERVAL_S, BandwidthLimiter, Limits
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import TorrentSession
from eagle_node.tracker.client import TrackerClient

if TYPE_CHECKING:
    import grpc.aio

    from eagle_node.runtimes.containerd_store import ContainerdStore

log = logging.getLogger(__name__)
T = TypeVar("T")


class Listeners(Struct, frozen=True, kw_only=True):
    """Bound ports; connections queue until they are served. None if the service is off."""

    proxy: socket.socket | None
    api: socket.socket
    webhook: socket.socket | None
    http: socket.socket
    """For other nodes: segments, and the tracker's if the node may be one."""
    seeder: grpc.aio.Server | None


class Base(Struct, frozen=True, kw_only=True):
    """Shared by all parts."""

    config: Config
    stack: AsyncExitStack
    """Closes the parts, the last one first."""
    work: dict[str, Callable[[], Coroutine[Any, Any, None]]]
    """Tasks that run as long as the node, by name."""
    metrics: Metrics
    events: EventLog
    tracer: Tracer | None
    """None if tracing is off."""
    identity: NodeIdentity | None
    """Certificates derived from the cluster key; None without a key."""
    listeners: Listeners
    own: OwnNode

    async def open(self, part: AbstractAsyncContextManager[T]) -> T:
        """Start a part; it is closed when the node stops."""
        return await self.stack.enter_async_context(part)

    def runs(self, role: Role) -> bool:
        """Whether the node holds ``role``, or may be given it."""
        return role in self.config.roles | self.config.elected

    def node_session(self) -> ClientSession:
        """An HTTP session to other nodes."""
        context: ssl.SSLContext | bool = True
        if self.identity is not None:
            context = self.identity.ssl_context(server=False)
        elif any(url.startswith("https:") for url in self.config.tracker):
            context = ssl.create_default_context()
        return ClientSession(connector=TCPConnector(ssl=context), cookie_jar=DummyCookieJar())


async def open_base(config: Config, stack: AsyncExitStack) -> Base:
    """Open all ports but those of BitTorrent, gossip and raft."""
    metrics, events = Metrics(), EventLog()
    stack.enter_context(log_events(events))
    identifier, host = node_id(config.data_dir), advertised_host(config)
    name, roles = f"{config.name} ({identifier[:8]})", ", ".join(sorted(config.roles))
    log.info("eagle-node %s starts on %s; roles: %s", __version__, name, roles)
    keys = ClusterKeyFile(config.cluster_key_file) if config.cluster_key_file is not None else None
    identity = node_identity(keys.keys) if keys is not None else None
    listeners, ports = _listen(config, stack, identity)
    cluster = None
    if config.in_cluster:
        from eagle_node.cluster.cluster import Cluster

        cluster = Cluster(
            config,
            node_id=identifier,
            host=host,
            trust=identity,
            keys=keys,
            metrics=metrics,
            ports=ports,
        )
    return Base(
        config=config,
        stack=stack,
        work={},
        metrics=metrics,
        events=events,
        tracer=await _open_tracing(config, stack, identifier),
        identity=identity,
        listeners=listeners,
        own=OwnNode(config, node_id=identifier, host=host, ports=ports, cluster=cluster),
    )


def _listen(
    config: Config, stack: AsyncExitStack, identity: NodeIdentity | None
) -> tuple[Listeners, dict[str, int]]:
    """The listeners, and every port by its name (`NodePorts`); 0: it is not open yet."""
    runs = config.roles | config.elected
    ports = dict.fromkeys(NodePorts.__struct_fields__, 0)

    def listen(name: str, address: Address, flag: str) -> socket.socket:
        listener = listen_tcp(address, flag=flag)
        stack.callback(listener.close)
        ports[name] = bound_address(listener).port
        return listener

    nodes = config.listen_address(config.tracker_port)
    try:
        http = listen("http", nodes, "--tracker-port")
    except StartError as error:
        if Role.TRACKER in runs:
            raise
        log.info("%s; serving segments on a free port instead", error)
        http = listen("http", Address(nodes.host, 0), "--tracker-port")
    if Role.TRACKER in runs:
        ports["tracker"] = ports["http"]
    seeder = None
    if Role.SEEDER in runs:
        from eagle_node.rpc.server import open_server

        address = config.listen_address(config.seeder_port)
        certificates = identity.grpc_server_credentials() if identity is not None else None
        seeder, ports["seeder"] = open_server(address, certificates, flag="--seeder-port")
        stack.push_async_callback(seeder.stop, 1.0)
    api = listen("api", config.api_listen, "--api-listen")
    proxy, webhook = None, None
    if Role.PROXY in runs:
        proxy = listen("proxy", config.proxy_listen, "--proxy-listen")
    if config.webhook_listen is not None:
        webhook = listen("webhook", config.webhook_listen, "--webhook-listen")
    return Listeners(http=http, seeder=seeder, api=api, proxy=proxy, webhook=webhook), ports


async def _open_tracing(config: Config, stack: AsyncExitStack, identifier: NodeId) -> Tracer | None:
    if not config.otlp_endpoint:
        return None
    try:
        from eagle_node.common.otel import open_tracing
    except ImportError as error:
        raise UsageError(
            "traces need OpenTelemetry, which is not installed here: pip install "
            "'eagle-node[otel]' (the packaged executables hold it), or leave out "
            f"--otlp-endpoint (OTEL_EXPORTER_OTLP_ENDPOINT); {error}"
        ) from error
    about = {
        "service.name": "eagle-node",
        "service.version": __version__,
        "service.instance.id": identifier,
        "eagle.cluster": config.cluster,
        "eagle.zone": config.zone,
    }
    return await stack.enter_async_context(open_tracing(config.otlp_endpoint, about))


class Content(Struct, frozen=True, kw_only=True):
    """The blobs of this host, the BitTorrent session that offers them, and their names."""

    session: TorrentSession
    limiter: BandwidthLimiter
    cache: BlobCache
    images: KnownImages
    saved: SavedState

    def held(self, digest: Digest) -> int:
        """The cached bytes of a blob."""
        if digest in self.cache:
            return self.cache.size(digest)
        partial_blob = self.cache.partial_blobs().get(digest)
        if partial_blob is None:
            return 0
        return sum(partial_blob.layout.segments[index].length for index in partial_blob.have)

    def watch_traffic(self) -> None:
        """Poll the session's traffic, more often while a rate limit is set."""
        self.session.watch_traffic(ADJUST_INTERVAL_S if self.limiter.active else 1.0)


async def open_content(base: Base) -> Content:
    """Open the cache and the BitTorrent session."""
    config, metrics = base.config, base.metrics
    images = KnownImages()
    saved = await base.open(SavedState(config.data_dir / "saved.sqlite", images, metrics))
    base.work["saved state"] = saved.run
    cache = await base.open(BlobCache(config, config.data_dir / "cache", metrics))
    session = await base.open(
        TorrentSession(
            replace(config, bind=torrent_host(config, base.own.host)),
            identity=base.identity.torrent_identity() if base.identity else None,
            own_host=base.own.host,
        )
    )
    base.own.ports["torrent"] = session.port
    limiter = BandwidthLimiter(
        Limits(upload=config.upload_limit, download=config.download_limit),
        lambda upload, download: session.limit(upload=upload, download=download),
    )
    session.on_traffic += [limiter.on_traffic, TrafficCounter(metrics).update]
    content = Content(session=session, limiter=limiter, cache=cache, images=images, saved=saved)
    content.watch_traffic()
    limiter.start()
    return content


def torrent_host(config: Config, host: str) -> str:
    """The BitTorrent bind address: ``--bind``, else ``host`` if it is local, else "" for all."""
    return config.bind or (host if is_local(host) else "")


class Seeders(Struct, frozen=True, kw_only=True):
    """The seeders of the cluster, of which this node may be one."""

    own: OwnNode
    client: SeederClient
    trust: SeederTrust

    def owners(self, repository: str) -> Sequence[Address]:
        """The seeders for ``registry/repository`` in rendezvous order, unreachable ones last."""
        if not self.own.shares(repository.partition("/")[0]):
            return ()
        return self.client.live_first(rendezvous(repository, self.own.seeders()))

    def at(self, own: T, seeder: Address) -> T | RemoteSeeder:
        """A client for ``seeder``, or ``own`` if that is this node."""
        if self.own.is_self(seeder):
            return own
        authorizes = self.trust.may_authorize(seeder)
        return RemoteSeeder(client=self.client, address=seeder, authorizes=authorizes)


class Registries(Struct, frozen=True, kw_only=True):
    """Registry clients and their caches."""

    client: RegistryClient
    targets: DialPolicy
    seeders: Seeders
    forwarding: CredentialForwarding
    manifests: ManifestStore
    files: FileStore
    gateway: RegistryGateway
    """Sends registry requests for other nodes."""
    via_seeder: RegistryViaSeeder
    """Sends registry requests for this node's clients."""
    memory: AuthorizationMemory
    authorizations: AuthorizationCache
    origins: OriginSource
    """The registries and the blob store, as sources of downloads."""


async def open_registries(base: Base, content: Content) -> Registries:
    """Open the direct registry clients, then those that go through seeders."""
    config, own = base.config, base.own
    targets = DialPolicy(own.ports.values)
    client = await base.open(
        RegistryClient(
            config,
            metrics=base.metrics,
            download=content.limiter.download,
            timeout_s=config.registry_timeout,
            user_agent=f"eagle-node/{__version__}",
            targets=targets,
        )
    )
    permissions = await base.open(AuthorizationStore(config.data_dir, config.stale_if_error))
    manifests, files = await _open_stores(base, content)
    gateway = RegistryGateway(
        client, manifests, config, permissions, on_image=content.images.record_manifest
    )
    seeders = await _open_seeders(base)
    via_seeder = RegistryViaSeeder(
        client,
        order=seeders.owners,
        gateway_at=partial(seeders.at, gateway),
        trust=seeders.trust,
        tags=config.tag_ttl > 0,
        metrics=base.metrics,
    )
    memory = AuthorizationMemory(
        config.authorization_ttl, config.denial_ttl, config.stale_if_error, store=permissions
    )
    authorizations = AuthorizationCache(
        via_seeder, memory, base.metrics, aliases=client.endpoints.aliases
    )
    return Registries(
        client=client,
        targets=targets,
        manifests=manifests,
        files=files,
        gateway=gateway,
        seeders=seeders,
        forwarding=CredentialForwarding(client.own_login, seeders.trust),
        via_seeder=via_seeder,
        memory=memory,
        authorizations=authorizations,
        origins=await _open_origins(base, content, client, authorizations),
    )


async def _open_stores(base: Base, content: Content) -> tuple[ManifestStore, FileStore]:
    """The manifest and file stores; only proxies and seeders open them."""
    directory = base.config.data_dir
    manifests = ManifestStore(
        directory / "manifests.sqlite", max_bytes=manifest_bytes(base.config.cache_size)
    )
    manifests.on_size.append(content.cache.set_manifest_bytes)
    files = FileStore(directory / "files.sqlite")
    if base.runs(Role.PROXY) or base.runs(Role.SEEDER):
        await base.open(manifests)
        await base.open(files)
    return manifests, files


async def _open_seeders(base: Base) -> Seeders:
    own, identity = base.own, base.identity
    client = await base.open(
        SeederClient(
            own.node_id,
            credentials=identity.grpc_channel_credentials() if identity else None,
            server_name=SERVER_NAME if identity else None,
        )
    )
    base.work["prepare-metainfo"] = client.prepare
    trust = SeederTrust(
        is_encrypted=identity is not None, is_own=own.is_self, named=frozenset(base.config.seeder)
    )
    return Seeders(own=own, client=client, trust=trust)


async def _open_origins(
    base: Base, content: Content, client: RegistryClient, authorizations: AuthorizationCache
) -> OriginSource:
    """The blob store, if there is one, and the registries."""
    blob_store, url = None, base.config.blob_store
    if url:
        from eagle_node.storage.interface import open_storage

        is_local = url.startswith(("file:", "memory:"))
        blob_store = BlobStore(
            await base.open(open_storage(url)),
            content.cache,
            base.metrics,
            upload=RateLimit(0) if is_local else content.limiter.upload,
            download=RateLimit(0) if is_local else content.limiter.download,
        )
        base.stack.push_async_callback(blob_store.aclose)
        content.cache.on_commit.append(blob_store.upload)
    return OriginSource(client, authorizations, base.config, blob_store)


class Sharing(Struct, frozen=True, kw_only=True):
    """The parts that download, upload and announce blobs."""

    downloads: Downloads
    containerd_store: ContainerdStore | None
    """containerd's content store, if blobs are offered from there."""
    files: FileResolver
    announcer: Announcer
    context: DownloadContext
    """The clients of trackers, seeders and other nodes."""
    manager: DownloadManager
    """Opens blobs for this node's clients: from other nodes, else from the registry."""


async def open_sharing(base: Base, content: Content, registries: Registries) -> Sharing:
    config, own, cache = base.config, base.own, content.cache
    downloads = await base.open(
        Downloads(cache, content.session, base.metrics, max_torrents=config.max_torrents)
    )
    downloads.seeding.http_port = own.ports["http"]
    base.work["seed-cache"] = downloads.seeding.seed_cache
    tracker = await base.open(TrackerClient(own.trackers(), open_session=base.node_session))
    announcer = Announcer(own.info, tracker, downloads, config.announce_interval)
    base.work["announcer"] = announcer.run
    context = await _open_context(base, content, registries, tracker, announcer)
    manager = DownloadManager(downloads, registries.authorizations, registries.origins, context)
    files = FileResolver(
        registry_client=registries.client,
        downloads=downloads,
        authorizations=registries.authorizations,
        store=registries.files,
        config=config,
    )
    return Sharing(
        downloads=downloads,
        containerd_store=await _open_containerd_store(base, content, downloads),
        files=files,
        announcer=announcer,
        context=context,
        manager=manager,
    )


async def _open_context(
    base: Base,
    content: Content,
    registries: Registries,
    tracker: TrackerClient,
    announcer: Announcer,
) -> DownloadContext:
    config, own, session = base.config, base.own, content.session
    segments = SegmentClient(
        await base.open(base.node_session()),
        own_node=own,
        tls=base.identity.ssl_context(server=False) if base.identity is not None else None,
        download=content.limiter.download,
        silence_s=config.source_timeout,
        traffic=HttpTraffic(base.metrics),
    )
    return DownloadContext(
        own_node=own,
        session=session,
        seeder_client=registries.seeders.client,
        tracker=tracker,
        local_tracker=await base.open(LocalTracker(session.host)),
        segments=segments,
        config=config,
        metrics=base.metrics,
        credential_forwarding=registries.forwarding,
        announcer=announcer,
    )


async def _open_containerd_store(
    base: Base, content: Content, downloads: Downloads
) -> ContainerdStore | None:
    if base.config.containerd_store is None:
        return None
    from eagle_node.runtimes.containerd_store import ContainerdStore

    store = await base.open(
        ContainerdStore(
            base.config,
            cache=content.cache,
            downloads=downloads,
            metrics=base.metrics,
            index=base.config.data_dir / "containerd-store.sqlite",
            root_certificate=content.session.root_certificate,
        )
    )
    base.work["containerd store"] = store.run
    return store
