"""The lower layers of a node: ports, cache, registry clients and downloads."""

from __future__ import annotations

import logging
import socket
import ssl
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from aiohttp import ClientSession, TCPConnector

from eagle_node import __version__
from eagle_node.api.events import EventLog, log_events
from eagle_node.app.identity import PORT_NAMES, advertised_host, node_id
from eagle_node.app.images import KnownImages, SavedState
from eagle_node.cache.cache import BlobCache
from eagle_node.common.dial import DialPolicy
from eagle_node.common.errors import UsageError
from eagle_node.common.listener import PeerListener
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, bound_address, listen_tcp, new_session
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest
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
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationStore
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import CredentialForwarding
from eagle_node.registry.files import FileStore
from eagle_node.registry.manifests import ManifestCache, ManifestStore, manifest_bytes
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.remote_registry import RegistryViaSeeder
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from eagle_node.security.trust import Trust
from eagle_node.seeder.gateway import FileResolver, RegistryGateway
from eagle_node.torrent.bandwidth import ADJUST_INTERVAL_S, BandwidthLimiter, Limits
from eagle_node.torrent.peers import LocalTracker
from eagle_node.torrent.session import TorrentSession, Traffic
from eagle_node.tracker.client import TrackerClient

if TYPE_CHECKING:
    from eagle_node.common.otel import Tracer
    from eagle_node.runtimes.containerd_store import ContainerdStore

log = logging.getLogger(__name__)
T = TypeVar("T")


class Parts:
    """The parts that the node's services use. `open_all` builds each from earlier ones."""

    def __init__(self, config: Config, stack: AsyncExitStack) -> None:
        self.config = config
        self.stack = stack
        """Closes the parts, the last one first."""
        self.work: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {}
        """Tasks that run as long as the node, by name."""
        self.metrics = Metrics()
        self.events = EventLog()
        self.ports = dict.fromkeys(PORT_NAMES, 0)
        """0: not listening."""
        self.listeners: dict[str, socket.socket] = {}
        """Bound sockets by the name of their port; connections queue until they are served."""
        self.trust = Trust.of(has_key=bool(config.cluster_key_file), uses_gossip=config.in_cluster)
        self.key_file: ClusterKeyFile | None = None
        self.identity: NodeIdentity | None = None
        """Certificates derived from the cluster key; None without a key."""
        self.api_token: str | None = None
        self.tracer: Tracer | None = None
        self.containerd_store: ContainerdStore | None = None

    async def open(self, part: AbstractAsyncContextManager[T]) -> T:
        """Start a part; it is closed when the node stops."""
        return await self.stack.enter_async_context(part)

    def runs(self, role: Role) -> bool:
        """Whether the node holds ``role``, or may be given it."""
        return role in self.config.roles | self.config.elected

    async def open_all(self) -> None:
        self.stack.enter_context(log_events(self.events))
        self._open_node()
        if self.config.otlp_endpoint:
            await self._open_tracing()
        await self._open_cache()
        await self._open_registries()
        await self._open_seeders()
        await self._open_downloads()
        if self.config.containerd_store is not None:
            await self._open_containerd_store()

    def _open_node(self) -> None:
        """This node's id, keys and ports, and its cluster, which it has not joined yet."""
        config = self.config
        identifier, host = node_id(config.data_dir), advertised_host(config)
        name, roles = f"{config.name} ({identifier[:8]})", ", ".join(sorted(config.roles))
        log.info("eagle-node %s starts on %s; roles: %s", __version__, name, roles)
        if config.cluster_key_file is not None:
            self.key_file = ClusterKeyFile(config.cluster_key_file)
            self.identity = NodeIdentity(self.key_file.keys)
            self.key_file.on_change.append(self.identity.use)
            self.work["cluster key file"] = self.key_file.watch
        self._open_ports()
        cluster = None
        if config.in_cluster:
            from eagle_node.cluster.cluster import Cluster

            cluster = Cluster(
                config,
                node_id=identifier,
                host=host,
                identity=self.identity,
                keys=self.key_file,
                metrics=self.metrics,
                listener=self.peer_listener,
                seeder_port=self.ports["seeder"],
            )
        self.own = OwnNode(config, node_id=identifier, host=host, ports=self.ports, cluster=cluster)

    def _open_ports(self) -> None:
        """All but that of BitTorrent."""
        config = self.config
        self.peer_listener = PeerListener(config.listen_address(config.peer_port))
        self.stack.enter_context(self.peer_listener)
        self.ports["peer"] = self.peer_listener.address.port
        if self.runs(Role.TRACKER):
            self.ports["tracker"] = self.ports["peer"]
        if config.in_cluster:
            self.ports["gossip"] = self.ports["peer"]
        if config.in_cluster and config.lease_store is None:
            self.ports["raft"] = self.ports["peer"]
        if self.runs(Role.SEEDER):
            from eagle_node.rpc.server import open_server

            address = config.listen_address(config.seeder_port)
            tls = self.identity.grpc_server_credentials() if self.identity else None
            self.grpc_server, self.ports["seeder"] = open_server(address, tls, flag="--seeder-port")
            self.stack.push_async_callback(self.grpc_server.stop, 1.0)
        self._listen("api", config.api_listen, "--api-listen")
        if self.runs(Role.PROXY):
            self._listen("proxy", config.proxy_listen, "--proxy-listen")
        if config.metrics_listen is not None:
            self._listen("metrics", config.metrics_listen, "--metrics-listen")
        if config.webhook_listen is not None:
            self._listen("webhook", config.webhook_listen, "--webhook-listen")

    def _listen(self, name: str, address: Address, flag: str) -> None:
        self.listeners[name] = self.stack.enter_context(listen_tcp(address, flag=flag))
        self.ports[name] = bound_address(self.listeners[name]).port

    async def _open_tracing(self) -> None:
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
            "service.instance.id": self.own.node_id,
            "eagle.cluster": self.config.cluster,
            "eagle.zone": self.config.zone,
        }
        self.tracer = await self.open(open_tracing(self.config.otlp_endpoint, about))

    async def _open_cache(self) -> None:
        """The blobs of this host, their image names, and the BitTorrent session."""
        config, metrics, directory = self.config, self.metrics, self.config.data_dir
        self.images = KnownImages()
        self.saved = await self.open(SavedState(directory / "saved.sqlite", self.images, metrics))
        self.work["saved state"] = self.saved.run
        self.cache = await self.open(BlobCache(config, directory / "cache", metrics))
        self.session = await self.open(
            TorrentSession(
                replace(config, bind=self.torrent_host()),
                identity=self.identity,
                own_host=self.own.host,
            )
        )
        self.ports["torrent"] = self.session.port
        self.limiter = BandwidthLimiter(
            Limits(upload=config.upload_limit, download=config.download_limit),
            lambda upload, download: self.session.limit(upload=upload, download=download),
        )
        self._counted = Traffic(sent_payload=0, received_payload=0, sent=0, received=0)
        self.session.on_traffic += [self.limiter.on_traffic, self._count_traffic]
        self.watch_traffic()
        self.limiter.start()

    async def _open_registries(self) -> None:
        """The client that asks registries directly, and the stores of their answers."""
        config, directory = self.config, self.config.data_dir
        self.targets = DialPolicy(self.ports.values)
        self.registry = await self.open(
            RegistryClient(config, self.metrics, self.limiter.download, self.targets)
        )
        self._permissions = await self.open(AuthorizationStore(directory, config.stale_if_error))
        max_bytes = manifest_bytes(config.cache_size)
        self.manifests = ManifestStore(directory / "manifests.sqlite", max_bytes=max_bytes)
        self.manifests.on_size.append(self.cache.set_manifest_bytes)
        self.files = FileStore(directory / "files.sqlite")
        if self.runs(Role.PROXY) or self.runs(Role.SEEDER):
            await self.open(self.manifests)
            await self.open(self.files)
        for_others = AuthorizationCache(self.registry, config, self._permissions)
        manifests = ManifestCache(for_others, self.manifests, tag_ttl_s=config.tag_ttl)
        self.gateway = RegistryGateway(
            self.registry.endpoints, for_others, manifests, self.images.record_manifest
        )
        """Sends registry requests for other nodes."""

    async def _open_seeders(self) -> None:
        """The clients that ask registries through seeders."""
        config, identity = self.config, self.identity
        self.seeder_client = await self.open(
            SeederClient(self.own.node_id, identity=identity, trust=self.trust)
        )
        self.work["load gRPC"] = self.seeder_client.prepare
        self.forwarding = CredentialForwarding(
            own_login=self.registry.own_login,
            is_encrypted=bool(identity),
            is_own=self.own.is_self,
            named=frozenset(config.seeder),
        )
        self.via_seeder = RegistryViaSeeder(
            self.registry,
            self.seeder_client,
            self.gateway,
            order=self.seeders_for,
            forwarding=self.forwarding,
            tags=config.tag_ttl > 0,
            metrics=self.metrics,
        )
        aliases = self.registry.endpoints.aliases
        self.authorizations = AuthorizationCache(
            self.via_seeder, config, self._permissions, self.metrics, aliases=aliases
        )

    async def _open_downloads(self) -> None:
        """The parts that download, upload and announce blobs."""
        config, own, metrics = self.config, self.own, self.metrics
        blob_store = await self._open_blob_store(config.blob_store) if config.blob_store else None
        self.origins = OriginSource(self.registry, self.authorizations, config, blob_store)
        self.downloads = await self.open(
            Downloads(self.cache, self.session, metrics, max_torrents=config.max_torrents)
        )
        self.downloads.seeding.http_port = self.ports["peer"]
        self.work["seed-cache"] = self.downloads.seeding.seed_cache
        self.tracker = await self.open(
            TrackerClient(own.trackers(), open_session=self._http, trust=self.trust)
        )
        self.announcer = Announcer(own.info, self.tracker, self.downloads, config.announce_interval)
        self.work["announcer"] = self.announcer.run
        self.segments = SegmentClient(
            await self.open(self._http()),
            own_node=own,
            tls=self.identity.ssl_context(server=False) if self.identity else None,
            download=self.limiter.download,
            silence_s=config.source_timeout,
            traffic=HttpTraffic(metrics),
        )
        self.local_tracker = await self.open(
            LocalTracker(self.session.host, self.session.plain_info_hash)
        )
        context = DownloadContext(
            own_node=own,
            session=self.session,
            seeder_client=self.seeder_client,
            tracker=self.tracker,
            local_tracker=self.local_tracker,
            segments=self.segments,
            config=config,
            metrics=metrics,
            trust=self.trust,
            forwarding=self.forwarding,
            announcer=self.announcer,
        )
        self.manager = DownloadManager(self.downloads, self.authorizations, self.origins, context)
        """Opens blobs for this node's clients: from other nodes, else from the registry."""
        self.file_resolver = FileResolver(
            self.registry, self.downloads, self.authorizations, self.files, config
        )

    async def _open_blob_store(self, url: str) -> BlobStore:
        from eagle_node.storage.interface import open_storage

        is_on_host = url.startswith(("file:", "memory:"))
        store = BlobStore(
            await self.open(open_storage(url)),
            self.cache,
            self.metrics,
            upload=RateLimit(0) if is_on_host else self.limiter.upload,
            download=RateLimit(0) if is_on_host else self.limiter.download,
        )
        self.stack.push_async_callback(store.aclose)
        self.cache.on_commit.append(store.upload)
        return store

    async def _open_containerd_store(self) -> None:
        from eagle_node.runtimes.containerd_store import ContainerdStore

        self.containerd_store = await self.open(
            ContainerdStore(
                self.config,
                cache=self.cache,
                downloads=self.downloads,
                metrics=self.metrics,
                index=self.config.data_dir / "containerd-store.sqlite",
            )
        )
        self.work["containerd store"] = self.containerd_store.run

    def torrent_host(self) -> str:
        """Where BitTorrent listens: ``--bind``, else the advertised host if local, else ""."""
        return self.config.bind or (self.own.host if is_local(self.own.host) else "")

    def watch_traffic(self) -> None:
        """Poll the session's traffic, more often while a rate limit is set."""
        self.session.watch_traffic(ADJUST_INTERVAL_S if self.limiter.active else 1.0)

    def cached_bytes(self, digest: Digest) -> int:
        if digest in self.cache:
            return self.cache.size(digest)
        partial_blob = self.cache.partial_blobs().get(digest)
        return 0 if partial_blob is None else partial_blob.have_bytes

    def seeders_for(self, repository: str) -> Sequence[Address]:
        """The seeders for ``registry/repository`` in rendezvous order, unreachable ones last."""
        if not self.own.shares(repository.partition("/")[0]):
            return ()
        return self.seeder_client.live_first(self.own.owners(repository))

    def _http(self) -> ClientSession:
        """A new HTTP session to other nodes."""
        context: ssl.SSLContext | bool = True
        if self.identity is not None:
            context = self.identity.ssl_context(server=False)
        elif any(url.startswith("https:") for url in self.config.tracker):
            context = ssl.create_default_context()
        return new_session(TCPConnector(ssl=context))

    def _count_traffic(self, now: Traffic) -> None:
        """Add what the BitTorrent session has moved to the metrics."""
        before, self._counted = self._counted, now
        self.metrics.peer_download_bytes.inc(max(0, now.received_payload - before.received_payload))
        self.metrics.peer_upload_bytes.inc(max(0, now.sent_payload - before.sent_payload))
