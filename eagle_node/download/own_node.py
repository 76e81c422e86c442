"""This node's address and roles, and the addresses of the seeders and trackers."""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import TYPE_CHECKING

from yarl import URL

from eagle_node.common.net import (
    Address,
    is_host_local,
    is_local,
    is_loopback,
    parse_address,
)
from eagle_node.common.values import NodeId, rendezvous
from eagle_node.config.config import Config
from eagle_node.config.values import Role
from eagle_node.registry.endpoints import has_client_certificate
from eagle_node.tracker.messages import NodeInfo, TrackerAddress

if TYPE_CHECKING:
    from eagle_node.cluster.cluster import Cluster

_FALLBACK_SEEDERS = 2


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
        self.node_id = node_id
        self.host = host
        """IP address at which others reach this node."""
        self.ports = ports
        self.cluster = cluster
        self.own_seeders: set[Address] = set()
        if port := ports["seeder"]:
            self.own_seeders = own_among(config.seeder, port) or {Address(host, port)}
        self.own_trackers: set[str] = set()
        if port := ports["tracker"]:
            named = {url: parse_address(URL(url).authority) for url in config.tracker}
            own = own_among(list(named.values()), port)
            urls = [url for url, address in named.items() if address in own]
            self.own_trackers = {
                self._tracker_url(url) for url in urls or [f"http://{Address(host, port)}"]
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
            upload_rate=config.upload_limit,
            seeder=Role.SEEDER in self.roles,
            torrent_port=self.ports["torrent"],
        )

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

    def owners(self, key: str) -> list[Address]:
        """All seeders, in the order to ask them for ``key``, a digest or a file's name."""
        return rendezvous(key, self.seeders())

    def fallback_seeders(self, key: str) -> list[Address]:
        """The members that fetch ``key`` for all if no seeder does, in the order to ask them."""
        if self.cluster is None:
            return []
        members = self.cluster.members().values()
        able = {each.address for each in members if Role.SEEDER not in each.meta.excluded_roles}
        return rendezvous(key, able.difference(self.seeders()))[:_FALLBACK_SEEDERS]

    def is_member(self, node: Address) -> bool:
        """Whether the gossip has a node at this address as alive. Threads may call it."""
        return self.cluster is not None and node in self.cluster.addresses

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


def own_among(addresses: Sequence[Address], port: int) -> set[Address]:
    """Those of ``addresses`` that name a listener of this node on ``port``."""
    return {each for each in addresses if each.port == port and is_local(each.host)}
