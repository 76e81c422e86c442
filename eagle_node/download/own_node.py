"""This node's address and roles, and the addresses of the seeders and trackers."""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from typing import TYPE_CHECKING

from yarl import URL

from eagle_node.common.net import Address, address_of, is_host_local, is_loopback, is_of_this_host
from eagle_node.common.values import BoundedDict, NodeId, rendezvous
from eagle_node.config.config import Config
from eagle_node.config.values import Role
from eagle_node.download.zones import Zones
from eagle_node.registry.endpoints import has_client_certificate
from eagle_node.tracker.messages import NodeInfo, TrackerAddress

if TYPE_CHECKING:
    from eagle_node.cluster.cluster import Cluster
    from eagle_node.cluster.roles import RoleHolders

_FALLBACK_SEEDERS = 2
MAX_ORIGINS = 256
"""Origins whose nearest zone a node remembers."""


class OwnNode:
    """This node as other nodes see it, and the current seeders and trackers."""

    def __init__(
        self,
        config: Config,
        *,
        node_id: NodeId,
        host: str,
        ports: dict[str, int],
        cluster: Cluster | None,
    ) -> None:
        """``ports``: as in ``ports.json``; ``cluster``: where roles are elected."""
        self._config = config
        self._is_encrypted = config.cluster_key_file is not None
        self._upload_limit = config.upload_limit
        self.node_id = node_id
        self.host = host
        """IP address at which others reach this node."""
        self.ports = ports
        self.cluster = cluster
        self.nearest_zones = BoundedDict[str, str](MAX_ORIGINS)
        """The zone that reaches each origin best. `NearestZones` writes it."""
        self._zones: tuple[RoleHolders, Zones | None] | None = None
        """The latest `zones`, and the holders from which they were computed."""
        self.own_seeders: set[Address] = set()
        self.own_trackers: set[str] = set()
        self.find_own_entries(is_of_this_host)

    def find_own_entries(self, is_local: Callable[[str], bool]) -> None:
        """Find this node in ``--seeder`` and ``--tracker``. ``is_local`` judges their hosts."""
        config = self._config
        if port := self.ports["seeder"]:
            own = {each for each in config.seeder if each.port == port and is_local(each.host)}
            self.own_seeders = own or {Address(self.host, port)}
        if port := self.ports["tracker"]:
            named = {url: address_of(URL(url)) for url in config.tracker}
            urls = [url for url, at in named.items() if at.port == port and is_local(at.host)]
            self.own_trackers = {
                self._tracker_url(url) for url in urls or [f"http://{Address(self.host, port)}"]
            }

    def move(self, host: str) -> None:
        """Advertise ``host`` for this node, its seeder and its tracker."""
        before, self.host = self.host, host
        self.own_seeders = {
            Address(host, each.port) if each.host == before else each for each in self.own_seeders
        }
        urls = map(URL, self.own_trackers)
        self.own_trackers = {
            str(url.with_host(host) if url.host == before else url).rstrip("/") for url in urls
        }

    def note_upload_limit(self, limit: int) -> None:
        """Let plans and elections follow a new limit in bytes/s; 0: unlimited."""
        self._upload_limit = limit
        if self.cluster is not None:
            self.cluster.note_upload_limit(limit)

    def info(self) -> NodeInfo:
        """The node as its trackers see it."""
        config = self._config
        return NodeInfo(
            node_id=self.node_id,
            host=self.host,
            port=self.ports["peer"],
            zone=config.zone,
            rack=config.rack,
            group=config.isolation_group,
            upload_rate=self._upload_limit,
            seeder=Role.SEEDER in self.roles,
            torrent_port=self.ports["torrent"],
        )

    @property
    def address(self) -> Address:
        """That of its peer port."""
        return Address(self.host, self.ports["peer"])

    def tracker_address(self) -> TrackerAddress | None:
        """Where this node's tracker listens; None while it does not have that role."""
        is_tracker = Role.TRACKER in self.roles
        return TrackerAddress(self.host, self.ports["tracker"]) if is_tracker else None

    @property
    def roles(self) -> frozenset[Role]:
        """Roles that the node holds now."""
        elected = self.cluster.roles if self.cluster is not None else frozenset()
        return self._config.roles | elected

    @property
    def has_elections(self) -> bool:
        """Whether a seeder that has failed gets a successor."""
        return self.cluster is not None

    def other_hosts(self) -> Set[str]:
        """IP addresses of the other members; empty without a cluster."""
        return self.cluster.other_hosts() if self.cluster is not None else frozenset()

    def live_members(self) -> list[NodeInfo] | None:
        """The live nodes of the gossip; None while this node looks for its cluster.

        Gossip does not tell isolation groups, so they have this node's.
        """
        if self.cluster is None:
            return []
        if not self.cluster.has_joined:
            return None
        return [
            NodeInfo(
                node_id=each.node_id,
                host=each.address.host,
                port=each.address.port,
                zone=each.meta.zone,
                group=self._config.isolation_group,
                seeder=Role.SEEDER in each.meta.roles,
            )
            for each in self.cluster.members().values()
        ]

    def shares(self, registry: str) -> bool:
        """Whether other nodes may be asked for the content of ``registry``.

        Its name must mean the same there. It always does if this node advertises loopback: then all
        nodes are on one host. What needs a client certificate is private, so it needs a key.
        """
        if not self._is_encrypted and has_client_certificate(self._config.registry, registry):
            return False
        return is_loopback(self.host) or not is_host_local(registry)

    def is_self(self, seeder: Address) -> bool:
        """Whether a seeder is this node."""
        return seeder in self.own_seeders

    def seeders(self) -> Sequence[Address]:
        """The cluster's seeders; this node among them if it is one."""
        found = {*self._config.seeder}
        if self.cluster is None:
            found |= self.own_seeders
        else:
            found |= self.cluster.holders.addresses[Role.SEEDER]
        return sorted(found, key=str)

    def owners(self, key: str, origin: str) -> list[Address]:
        """The seeders, in the order to ask them for ``key``, a digest or a file's name."""
        if (zones := self.zones()) is None:
            return rendezvous(key, self.seeders())
        return zones.for_blob(key, self._nearest_zone(origin))

    def document_owners(self, key: str, origin: str) -> list[Address]:
        """The same for the manifests and permissions of the repository ``key``."""
        if (zones := self.zones()) is None:
            return self.owners(key, origin)
        return zones.for_document(key, self._nearest_zone(origin))

    def relay_targets(self, key: str, origin: str) -> list[Address]:
        """The seeders of other zones that this node asks for the documents of its own zone."""
        zones = self.zones()
        return [] if zones is None else zones.for_relay(key, self._nearest_zone(origin))

    def fallback_seeders(self, key: str) -> list[Address]:
        """The members that fetch ``key`` for all if no seeder does, in the order to ask them."""
        if self.cluster is None:
            return []
        members = self.cluster.members().values()
        able = {each.address for each in members if Role.SEEDER not in each.meta.excluded_roles}
        return rendezvous(key, able.difference(self.seeders()))[:_FALLBACK_SEEDERS]

    def zones(self) -> Zones | None:
        """The seeders of each zone; None in a cluster with one zone, or without gossip."""
        if (cluster := self.cluster) is None:
            return None
        if self._zones is None or self._zones[0] is not cluster.holders:  # new after each change
            zones = Zones.of(
                self._config.zone,
                cluster.members().values(),
                cluster.holders.addresses[Role.SEEDER],
                dead=cluster.dead_members(),
                cluster=self._config.cluster,
            )
            self._zones = cluster.holders, zones
        return self._zones[1]

    def zone_of(self, node_id: str) -> str | None:
        """The zone of a member; None if it is not known, or there are no `zones`."""
        member = self.cluster.member(NodeId(node_id)) if self.cluster and self.zones() else None
        return None if member is None else member.meta.zone

    def is_in_zone(self, node_id: str) -> bool:
        """Whether a node is in this node's zone, unless the gossip says otherwise."""
        return self.zone_of(node_id) in (None, self._config.zone)

    def is_remote_tracker(self, url: str) -> bool:
        """Whether this is the base URL of an elected tracker in another zone."""
        if self.cluster is None or self.zones() is None:
            return False
        elected = map(self.cluster.member, self.cluster.holders.holders[Role.TRACKER])
        remote = (each for each in elected if each and each.meta.zone != self._config.zone)
        return any(url == self._tracker_url(f"http://{each.address}") for each in remote)

    def needs_nearest_zone(self, origin: str) -> bool:
        """Whether there is a choice between zones for ``origin``."""
        zones = self.zones() if self._config.origin_copies == "cluster" else None
        return zones is not None and len(zones.seeders) > 1 and self.shares(origin)

    def _nearest_zone(self, origin: str) -> str | None:
        if self._config.origin_copies == "zone":
            return self._config.zone
        return self.nearest_zones.get(origin)

    def trackers_for(self, origin: str) -> list[Address]:
        """The elected trackers, in the order to ask them for the nearest zone of ``origin``."""
        elected = self.cluster.holders.addresses[Role.TRACKER] if self.cluster else frozenset()
        return rendezvous(origin, elected)

    def is_member(self, node: Address) -> bool:
        """Whether the gossip has a node at this address as alive. Threads may call it."""
        return self.cluster is not None and node in self.cluster.addresses

    def has_departed(self, node_id: NodeId) -> bool:
        """Whether the gossip says that a node is dead or has left. An unknown node has not."""
        member = self.cluster.member(node_id) if self.cluster is not None else None
        return member is not None and not member.state.live

    def trackers(self) -> Sequence[str]:
        """Base URLs of the cluster's trackers; this node's own among them if it is a tracker."""
        found = {*map(self._tracker_url, self._config.tracker)}
        if self.cluster is None:
            found |= self.own_trackers
        else:
            elected = self.cluster.holders.addresses[Role.TRACKER]
            found |= {self._tracker_url(f"http://{address}") for address in elected}
        return sorted(found)

    def _tracker_url(self, url: str) -> str:
        """A tracker's base URL: nodes with a cluster key speak TLS to each other."""
        scheme = "https" if self._is_encrypted else "http"
        return str(URL(url).with_scheme(scheme)).rstrip("/")

    def announce_urls(self) -> Sequence[str]:
        """The trackers as torrents name them; with a cluster key, libtorrent cannot reach them."""
        if self._is_encrypted:
            return []
        return [f"{url}/announce" for url in self.trackers()]
