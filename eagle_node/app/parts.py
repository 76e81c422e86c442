"""The lower layers of a node: cache, registry clients and downloads."""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence, Set
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from aiohttp import ClientSession

from eagle_node import build_version
from eagle_node.api.events import EventLog, log_events
from eagle_node.app.identity import RoleNames, advertised_host, node_id
from eagle_node.app.images import KnownImages, SavedState
from eagle_node.app.listeners import Listeners
from eagle_node.cache.cache import BlobCache
from eagle_node.catalog.answers import CatalogAnswers, CatalogIndex, ImportedUpstream
from eagle_node.catalog.catalog import Catalog
from eagle_node.catalog.exchange import Members, Node
from eagle_node.catalog.replicas import ReplicaFinder, tell_cache
from eagle_node.common.dial import DialPolicy
from eagle_node.common.errors import Denied, EagleError, Finding, UsageError
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, new_session
from eagle_node.common.tasks import RateLimit
from eagle_node.common.values import Digest, NodeId
from eagle_node.common.wire import FIRST
from eagle_node.config.config import Config
from eagle_node.config.shared import note_former_key
from eagle_node.config.values import Role
from eagle_node.download.announcer import Announcer
from eagle_node.download.blob_store import BlobStore
from eagle_node.download.downloads import Downloads
from eagle_node.download.from_origin import OriginSource
from eagle_node.download.holders import HolderFinder
from eagle_node.download.manager import DownloadManager
from eagle_node.download.nearest_zones import NearestZones
from eagle_node.download.origin_scheduler import OriginScheduler
from eagle_node.download.own_node import OwnNode
from eagle_node.download.peers import Peers
from eagle_node.download.sources import Timeouts
from eagle_node.hub.models import Models
from eagle_node.hub.names import hubs_of
from eagle_node.hub.upstream import HubUpstream
from eagle_node.peer.bandwidth_probe import BandwidthProbe
from eagle_node.peer.client import SeederClient
from eagle_node.peer.health import PeerHealth
from eagle_node.peer.receiver import Receiver
from eagle_node.peer.remote_registry import FilesViaSeeder, RegistryViaSeeder
from eagle_node.peer.seeder_calls import SeederCalls
from eagle_node.peer.traffic import Limits, PeerTraffic
from eagle_node.registry.authorization import AuthorizationCache, RegistryApi, RepositoryDenials
from eagle_node.registry.authorization_store import AuthorizationStore
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import ANONYMOUS, CredentialForwarding, Credentials
from eagle_node.registry.files import FileStore
from eagle_node.registry.manifests import ManifestCache, ManifestStore, manifest_bytes
from eagle_node.registry.names import BlobRef
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from eagle_node.security.connections import MemberConnector
from eagle_node.security.removal import KeyRemoval, key_ids
from eagle_node.security.trust import Trust
from eagle_node.seeder.gateway import FileResolver, RegistryGateway, ZoneGateway
from eagle_node.tracker.client import TrackerClient
from eagle_node.upstream.upstreams import Upstreams

if TYPE_CHECKING:
    from eagle_node.bittorrent.transport import BitTorrent
    from eagle_node.cluster.cluster import Cluster
    from eagle_node.common.otel import Tracer
    from eagle_node.runtimes.external_files import ExternalFiles

log = logging.getLogger(__name__)
_LONGEST_PAUSE_S = 10.0
"""Between two attempts at an origin."""
_TIMEOUTS = 20
"""A download's deadline lasts for so many of ``--source-timeout``, and for all those attempts."""


class Parts:
    """The parts that the node's services use. `open_all` builds each from earlier ones."""

    def __init__(
        self, config: Config, stack: AsyncExitStack, inherited: Mapping[str, socket.socket]
    ) -> None:
        """``inherited`` are open listeners by the name of their port. The parts close them."""
        self.config = config
        self.stack = stack
        """Closes the parts, the last one first."""
        self.work: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {}
        """Tasks that run as long as the node, by name."""
        self.metrics = Metrics()
        self.events = EventLog()
        self.listeners = Listeners(config, stack, inherited)
        self.ports = self.listeners.ports
        self.trust = Trust.of(has_key=bool(config.cluster_key_file), uses_gossip=config.in_cluster)
        limits = Limits(upload=config.upload_limit, download=config.download_limit)
        self.traffic = PeerTraffic(self.metrics, limits)
        self.idle_checks: list[Callable[[], bool]] = []
        """Each says whether a service could stop now without harm."""
        self.on_rebuild: list[Callable[[], None]] = []
        """Called when the idle node is about to be built again, so that it stays idle."""
        self._denials = RepositoryDenials()
        self.problem_checks: list[Callable[[], Iterable[Finding]]] = [self.listeners.problems]
        """Each gives the current problems of a part that only some nodes have."""
        self.blob_store: BlobStore | None = None
        self.api_token: str | None = None
        self.own_api_token = secrets.token_urlsafe()
        """For the requests that this node passes to its own control API. It stays in memory."""

    async def open[T](self, part: AbstractAsyncContextManager[T]) -> T:
        """Start a part; it is closed when the node stops."""
        return await self.stack.enter_async_context(part)

    def runs(self, role: Role) -> bool:
        """Whether the node holds ``role``, or may be given it."""
        return role in self.config.roles | self.config.elected

    def is_idle(self) -> bool:
        """Whether no client and no other node waits for this one."""
        is_moving = self.downloads.running() or self.traffic.uploads
        return not is_moving and all(is_idle() for is_idle in self.idle_checks)

    def begin_rebuild(self) -> None:
        """Take no new clients. They wait for the node that is built next."""
        for listener in self.on_rebuild:
            listener()

    @property
    def has_catalog(self) -> bool:
        """Whether the node takes part in imports: it is a member of a cluster with a key."""
        return self.config.in_cluster and self.config.cluster_key_file is not None

    async def open_all(self) -> None:
        """Raises `StartError` or `UsageError`."""
        self.stack.enter_context(log_events(self.events))
        await self._build_node()
        await self._build_origins()
        await self._build_clients()
        await self._build_downloads()
        await self._build_models()
        await self._follow_key_removals()

    async def _build_node(self) -> None:
        """This node's id, keys, ports and cache; and its cluster, which it has not joined yet."""
        config = self.config
        self.role_names = RoleNames(config)
        join_hosts, _ = await asyncio.gather(self._join_hosts(), self.role_names.look_up())
        host = advertised_host(config, join_hosts or self.role_names.seeder_hosts())
        identifier = node_id(config.data_dir, host)
        name = f"{config.name} ({identifier[:8]})"
        roles = ", ".join(sorted(config.roles))
        log.info("eagle-node %s starts on %s; roles: %s", build_version(), name, roles)
        key_path = config.cluster_key_file
        id_file = config.data_dir / "node-id"
        self.key_file = ClusterKeyFile(key_path, id_file=id_file) if key_path else None
        self.identity = self._open_identity(self.key_file) if self.key_file else None
        """Certificates derived from the cluster key."""
        self.key_removal = self._new_key_removal()
        """Each part that keeps what other nodes have said subscribes to it."""
        self.peer_listener = self.listeners.open_all()
        cluster = self._new_cluster(identifier, host) if config.in_cluster else None
        self.own = OwnNode(config, node_id=identifier, host=host, ports=self.ports, cluster=cluster)
        self.own.find_own_entries(self.role_names.is_local)
        self.health = PeerHealth(self.own.is_member)
        self.tracer = await self._open_wanted_tracer()
        self.cache = BlobCache(config, config.data_dir / "cache", self.metrics)
        self.images = KnownImages(self.cache.space.has_pin)
        saved = SavedState(config.data_dir / "saved.sqlite", self.images, self.metrics, identifier)
        self.saved = await self.open(saved)
        self.work["saved state"] = self.saved.run
        await self._load_catalog()
        await self.open(self.cache)
        has_store = config.containerd_store is not None or config.model_cache
        self.external_files = await self._open_external_files() if has_store else None

    async def _load_catalog(self) -> None:
        """It stays empty unless the node `has_catalog`. The cache must know it before it evicts."""
        self.catalog = Catalog(self.config.data_dir / "catalog")
        self._catalog_index = CatalogIndex(self.catalog, hubs_of(self.config))
        self.imports = CatalogAnswers(self._catalog_index)
        if self.key_file is not None and self.has_catalog:
            await self.catalog.load(key_ids(self.key_file.keys))
            tell_cache(self.cache, self.catalog)

    async def _build_origins(self) -> None:
        """The clients that ask origins directly, and the stores of their answers."""
        config = self.config
        self.targets = DialPolicy(self.ports.values)
        self.registry = await self.open(
            RegistryClient(config, self.metrics, self.traffic.download, self.targets)
        )
        hub = HubUpstream(self.registry)
        imported = ImportedUpstream(self.imports, Upstreams(self.registry, hub))
        self.upstreams = Upstreams(self.registry, imported, hub)
        permissions = AuthorizationStore(
            config.data_dir, config.stale_if_error, repository_of=self.upstreams.repository_of
        )
        self._permissions = await self.open(permissions)
        self.manifests = ManifestStore(
            config.data_dir / "manifests.sqlite",
            max_bytes=lambda: manifest_bytes(self.cache.limit),
        )
        self.manifests.on_size.append(self.cache.space.set_manifest_bytes)
        self.files = FileStore(config.data_dir / "files.sqlite")
        await self.open(self.manifests)
        await self.open(self.files)
        self.gateway = self._new_gateway(self.upstreams, config.tag_ttl)
        """Sends registry requests for other nodes."""

    async def _build_clients(self) -> None:
        """The clients of seeders and trackers."""
        config = self.config
        self.seeder_client = await self.open(
            SeederClient(
                self.own.node_id,
                identity=self.identity,
                trust=self.trust,
                health=self.health,
                url_checksum=self.registry.endpoints.url_checksum,
            )
        )
        self.forwarding = CredentialForwarding(
            own_login=self.registry.own_login,
            is_encrypted=bool(self.identity),
            is_public=self.is_public,
            has_private_mirror=self.registry.has_private_mirror,
            is_own=self.own.is_self,
            named=frozenset(config.seeder),
        )
        self._calls = SeederCalls(self.forwarding, self.seeder_client.refusals, self.metrics)
        relay_order = partial(self._seeders_for, self.own.relay_targets)
        self._zone_gateway = ZoneGateway(
            direct=self.gateway,
            relay=self._new_gateway(self._via_seeder(self.gateway, relay_order), tag_ttl_s=0.0),
            is_relayed=lambda repository: bool(relay_order(str(repository))),
        )
        order = partial(self._seeders_for, self.own.document_owners)
        via_seeder = self._via_seeder(self._zone_gateway, order)
        self.authorizations = self._new_authorizations(via_seeder, self.metrics)
        self.nearest_zones = await self.open(
            NearestZones(
                self.own,
                self.seeder_client,
                self.forwarding,
                self.upstreams,
                self._known_size,
                lambda: self.downloads.running(),
            )
        )
        self.tracker = await self.open(
            TrackerClient(
                self.own.trackers(),
                open_session=self._member_session,
                trust=self.trust,
                is_alive=self.health.is_alive,
            )
        )
        self.holder_finder = HolderFinder(self.tracker, self.own)

    async def _build_downloads(self) -> None:
        """The parts that download and announce blobs."""
        config = self.config
        self.probe = BandwidthProbe(
            await self.open(self._http()),
            self.traffic,
            is_encrypted=bool(self.identity),
            is_idle=lambda: not self.downloads.running(),
        )
        members = Members(
            own_id=self.own.node_id,
            own_port=self.ports["peer"],
            live=self._catalog_nodes,
            is_alive=self.health.is_alive,
            session=await self.open(self._member_session()),
        )
        self.replica_finder = ReplicaFinder(self._catalog_index, members)
        self.scheduler = OriginScheduler(
            link_rate=lambda: self.probe.rate, from_peers=lambda: self.traffic.received
        )
        self.bittorrent = await self._open_bittorrent() if config.uses_bittorrent else None
        attempts_s = (config.registry_retries + 1) * (config.registry_timeout + _LONGEST_PAUSE_S)
        self.downloads: Downloads = await self.open(
            Downloads(
                self.cache,
                await self._open_origin_source(),
                await self._open_peers(),
                self.metrics,
                revoke=self.authorizations.revoke,
                deadline_s=max(attempts_s, _TIMEOUTS * config.source_timeout),
            )
        )
        self.manager = DownloadManager(
            self.cache, self.downloads, self.authorizations, self.upstreams, self.trust
        )
        self.announcer = Announcer(
            self.own.info,
            self.tracker,
            self.cache,
            self.downloads,
            interval_s=config.announce_interval,
            measured=lambda: self.probe.results,
            received=lambda: self.traffic.download.taken,
        )

    async def _build_models(self) -> None:
        """The parts that resolve models and files to blobs."""
        config = self.config
        self.file_resolver = FileResolver(
            self.upstreams,
            self.cache,
            self.authorizations,
            self.files,
            retries=config.registry_retries,
        )
        self.downloads.on_start.append(self.file_resolver.watch)
        self.files_via_seeder = FilesViaSeeder(
            self.file_resolver,
            self.seeder_client,
            partial(self._seeders_for, self.own.owners),
            self._calls,
            self.traffic,
            self.nearest_zones.prepare,
        )
        self.models = await self.open(
            Models(
                hubs_of(config),
                ManifestCache(self.authorizations, self.manifests),
                self.authorizations,
                self.files_via_seeder,
                self.files,
                tag_ttl_s=config.tag_ttl,
            )
        )

    async def _follow_key_removals(self) -> None:
        """These parts keep what other nodes have said. The gateway reads the same stores."""
        for forget in (
            self._permissions.forget,
            self.manifests.forget,
            self.files.forget,
            self.cache.drop_partial_blobs,
            self.cache.revoke_verdicts,
            self.authorizations.forget_all,
            self.models.forget,
            self.seeder_client.refusals.forget,
            self.registry.forget_sizes,
        ):
            self.key_removal.subscribe(forget)
        if former := await self.key_removal.former_key():
            with suppress(OSError):  # a node also starts on a full disk
                await asyncio.to_thread(note_former_key, self.config.data_dir, former)
        await self.key_removal.start()

    async def _join_hosts(self) -> Set[str]:
        """The IP addresses behind the names of ``--join``, if they choose this node's address."""
        config = self.config
        if config.advertise or not config.in_cluster:
            return frozenset()
        from eagle_node.cluster.discovery import resolve_names

        return await resolve_names(config.join, config.dns_server)

    def _open_identity(self, key_file: ClusterKeyFile) -> NodeIdentity:
        identity = NodeIdentity(key_file.keys)
        key_file.on_change.append(identity.use)
        self.work["cluster key file"] = key_file.watch
        return identity

    def _new_key_removal(self) -> KeyRemoval:
        key_file = self.key_file
        removal = KeyRemoval(
            self.config.data_dir / "key-ids.txt", key_file.keys if key_file else None
        )
        if key_file is not None:
            key_file.on_change.append(removal.use)
        self.work["key removal"] = removal.run
        return removal

    def _new_cluster(self, identifier: NodeId, host: str) -> Cluster:
        from eagle_node.cluster.cluster import Cluster

        return Cluster(
            self.config,
            node_id=identifier,
            host=host,
            identity=self.identity,
            keys=self.key_file,
            metrics=self.metrics,
            listener=self.peer_listener,
        )

    async def _open_wanted_tracer(self) -> Tracer | None:
        """None without traces. Raises `UsageError` only if the node's own option asks for them.

        A standard variable may be inherited, and meant for other programs.
        """
        variable = self.config.otlp_variable
        if self.config.otlp_endpoint:
            try:
                return await self._open_tracer()
            except UsageError as error:
                if not variable:
                    raise
                reason = str(error)
        elif variable:  # its value may hold a password
            reason = "it is not a base URL; write http://host:4318 or https://host:4318"
        else:
            return None
        remedy = "OTEL_TRACES_EXPORTER=none ends this warning"
        log.warning("%s is ignored, so the node sends no traces: %s; %s", variable, reason, remedy)
        return None

    async def _open_tracer(self) -> Tracer:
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
            "service.version": build_version(),
            "service.instance.id": self.own.node_id,
            "eagle.cluster": self.config.cluster,
            "eagle.zone": self.config.zone,
        }
        return await self.open(open_tracing(self.config.otlp_endpoint, about))

    def _via_seeder(
        self, gateway: RegistryApi, order: Callable[[str], Sequence[Address]]
    ) -> RegistryViaSeeder:
        return RegistryViaSeeder(
            self.registry,
            self.upstreams,
            self.seeder_client,
            gateway,
            order=order,
            calls=self._calls,
            tags=self.config.tag_ttl > 0,
        )

    def _new_gateway(self, source: RegistryApi, tag_ttl_s: float) -> RegistryGateway:
        for_others = self._new_authorizations(source)
        manifests = ManifestCache(for_others, self.manifests, tag_ttl_s=tag_ttl_s)
        return RegistryGateway(
            self.registry.endpoints,
            for_others,
            manifests,
            self.upstreams,
            self.images.record_manifest,
        )

    def _new_authorizations(
        self, source: RegistryApi, metrics: Metrics | None = None
    ) -> AuthorizationCache:
        return AuthorizationCache(
            source,
            self.config,
            self._permissions,
            metrics,
            wait=self.registry.fresh_or_stale,
            repository_of=self.upstreams.repository_of,
            imports=self.imports,
            denials=self._denials,
        )

    def _catalog_nodes(self) -> list[Node]:
        """The live members, without those of release 0.2.0."""
        members = self.own.cluster.members().values() if self.own.cluster else ()
        return [
            Node(
                id=each.node_id,
                name=each.meta.name or each.address.host,
                address=each.address,
                zone=each.meta.zone,
                incarnation=each.incarnation,
                stores_blobs=Role.PEER in each.meta.roles or Role.SEEDER in each.meta.fixed_roles,
            )
            for each in members
            if each.meta.wire_versions != FIRST
        ]

    async def _open_bittorrent(self) -> BitTorrent:
        try:
            from eagle_node.bittorrent.transport import BitTorrent
        except ImportError as error:
            raise UsageError(
                f"--transport bittorrent needs the package {error.name}, which is not installed "
                "(libtorrent has builds up to Python 3.13): install it, or use --transport http"
            ) from error
        bittorrent = await self.open(
            BitTorrent(
                self.config, self.cache, self.own, self.seeder_client, self.traffic, self.identity
            )
        )
        self.ports["torrent"] = bittorrent.session.port
        return bittorrent

    async def _open_origin_source(self) -> OriginSource:
        config = self.config
        if config.blob_store:
            self.blob_store = await self._open_blob_store(config.blob_store)
        return OriginSource(
            self.upstreams,
            self.authorizations,
            self.scheduler,
            self.blob_store,
            retries=config.registry_retries,
            known_size=self.registry.known_size,
        )

    async def _open_peers(self) -> Peers:
        receiver = Receiver(
            self.traffic, self.identity, timeout_s=self.config.source_timeout, health=self.health
        )
        return Peers(
            own_node=self.own,
            client=self.seeder_client,
            receiver=await self.open(receiver),
            tracker=self.tracker,
            holders=self.holder_finder,
            forwarding=self.forwarding,
            authorizations=self.authorizations,
            metrics=self.metrics,
            timeouts=Timeouts(self.config.source_timeout),
            parallel_segments=self.config.parallel_segments,
            torrents=self.bittorrent,
            replicas_of=self.replica_finder.holders_of,
            nearest_zones=self.nearest_zones,
            known_size=self.registry.known_size,
        )

    async def _open_blob_store(self, url: str) -> BlobStore:
        from eagle_node.storage.interface import open_storage

        is_on_host = url.startswith(("file:", "memory:"))
        store = BlobStore(
            await self.open(open_storage(url)),
            self.cache,
            self.metrics,
            upload=RateLimit(0) if is_on_host else self.traffic.upload,
            download=RateLimit(0) if is_on_host else self.traffic.download,
        )
        self.stack.push_async_callback(store.aclose)

        def upload_as_seeder(digest: Digest) -> None:
            if Role.SEEDER in self.own.roles:  # with elections, every node has the store
                store.upload(digest)

        self.cache.on_commit.append(upload_as_seeder)
        self.problem_checks.append(
            lambda: store.problems() if Role.SEEDER in self.own.roles else ()
        )
        return store

    async def _open_external_files(self) -> ExternalFiles:
        from eagle_node.runtimes.external_files import ExternalFiles
        from eagle_node.runtimes.model_caches import configured_stores

        files = ExternalFiles(
            configured_stores(self.config),
            cache=self.cache,
            metrics=self.metrics,
            index=self.config.data_dir / "containerd-store.sqlite",
            verify_rate=self.config.containerd_verify_rate,
        )
        self.work["external files"] = files.run
        return await self.open(files)

    async def is_public(self, blob: BlobRef, credentials: Credentials) -> bool:
        """Whether the origin serves ``blob`` to anybody. A client with ``credentials`` wants it.

        If it has any, only the origin is asked: a seeder would learn the name.
        """
        is_anonymous = credentials == ANONYMOUS
        authorizations = self.authorizations if is_anonymous else self.gateway.authorizations
        try:
            await authorizations.check(blob, ANONYMOUS)
        except EagleError:
            return False
        return True

    def cached_bytes(self, digest: Digest) -> int:
        """Bytes of a blob that are here."""
        if digest in self.cache:
            return self.cache.size(digest)
        files = (each.file for each in self.downloads.running() if each.file is not None)
        return max((file.pieces.here().total for file in files if file.digest == digest), default=0)

    def gateway_for(self, node_id: str) -> RegistryApi:
        """What sends the registry requests of another node."""
        return self._zone_gateway if self.own.is_in_zone(node_id) else self.gateway

    def _seeders_for(
        self, order: Callable[[str, str], Sequence[Address]], name: str
    ) -> Sequence[Address]:
        """The seeders for a repository or a `FileRef.name` in ``order``, unreachable ones last."""
        origin = name.partition("/")[0].partition("@")[0]
        return self.health.live_first(order(name, origin)) if self.own.shares(origin) else ()

    def _known_size(self, blob: BlobRef, credentials: Credentials) -> int | None:
        """What a manifest or a permission has said."""
        with suppress(Denied):
            if (permission := self.authorizations.get(blob, credentials)) and permission.size:
                return permission.size
        return self.registry.known_size(blob.digest)

    def _member_session(self) -> ClientSession:
        """With a cluster key, one connection to a node carries the calls to all its roles."""
        if self.identity is None:
            return self._http()
        return new_session(self.seeder_client.connector, connector_owner=False)

    def _http(self) -> ClientSession:
        """A new HTTP session to other nodes, with connections of its own."""
        context: ssl.SSLContext | bool = True
        if self.identity is not None:
            context = self.identity.ssl_context(server=False)
        elif any(url.startswith("https:") for url in self.config.tracker):
            context = ssl.create_default_context()
        return new_session(MemberConnector(ssl=context, limit=0))
