"""What is wrong with this node at this moment, each with its remedy."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field
from msgspec.structs import asdict

from eagle_node.api import schema
from eagle_node.app.health import NetworkMonitor
from eagle_node.app.identity import LATE_LISTENERS, check_late_address, missing_family
from eagle_node.cache.cache import BlobCache
from eagle_node.common.budget import current_budget
from eagle_node.common.errors import (
    Finding,
    Level,
    error,
    warning,
)
from eagle_node.common.files import read_findings
from eagle_node.common.net import bound_address, interface_addresses, is_loopback, is_of_this_host
from eagle_node.common.tasks import failed_tasks
from eagle_node.common.wire import IncompatibleNodes
from eagle_node.config.values import Role
from eagle_node.download.own_node import OwnNode
from eagle_node.preheat.keeper import Keeper
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.health import CHECK_REGISTRY, remedy_for
from eagle_node.security.cluster_key import JOINED_OTHER, ClusterKeyFile
from eagle_node.security.trust import Trust

if TYPE_CHECKING:
    from eagle_node.cluster.cluster import Cluster
    from eagle_node.runtimes.external_files import ExternalFiles


class Problems(Struct, frozen=True, kw_only=True):
    """Finds the node's current problems.

    An error makes pulls fail or hang: a failed task, no cluster yet. Everything else
    is a warning, and the node stays ready.
    """

    data_dir: Path
    host: Callable[[], str]
    cache: BlobCache
    cluster: Cluster | None
    upstream: RegistryClient
    external_files: ExternalFiles | None
    failed_pulls: Callable[[], Iterable[Finding]]
    trust: Trust
    key_file: ClusterKeyFile | None
    configuration: Callable[[], Iterator[Finding]]
    clones: Callable[[], Iterator[Finding]]
    incompatible: Sequence[IncompatibleNodes] = ()
    listeners: Mapping[str, socket.socket] = {}
    """By the name of their port."""
    network: NetworkMonitor | None = None
    keeper: Keeper | None = None
    services: Sequence[Callable[[], Iterable[Finding]]] = ()
    """See `Parts.problem_checks`."""
    mirror_check_file: Path | None = None
    failed: Mapping[str, str] = field(default_factory=lambda: failed_tasks.get({}))
    """The failed tasks of the context in which it is created."""

    def now(self) -> tuple[schema.NodeProblem, ...]:
        """The current problems, errors first."""
        found = sorted(self._check(), key=lambda each: each.level is not Level.ERROR)
        return tuple(schema.NodeProblem(**asdict(each)) for each in found)

    def _check(self) -> Iterator[Finding]:
        for name, why in self.failed.items():
            yield error("node", f"a background task failed: {name}: {why}", "restart the node")
        yield from self.clones()
        yield from self._check_disk()
        for pool in current_budget().pools:
            if shortage := pool.shortage:
                remedy = "find the program there that asks for too much at once, or does not read"
                yield warning("memory", shortage, remedy)
        if self.cluster is not None:
            yield from self.cluster.problems()
            yield from self._check_address(self.cluster)
        for nodes in self.incompatible:
            yield from nodes.problems()
        if self.network is not None:
            yield from self.network.problems()
        yield from self._check_registries()
        if self.external_files is not None:
            yield from self.external_files.problems()
        yield from self.failed_pulls()
        if self.keeper is not None:
            yield from self.keeper.problems()
        for problems in self.services:
            yield from problems()
        if self.mirror_check_file is not None:
            for each in read_findings(self.mirror_check_file):
                if each.level is not Level.OK:
                    yield warning(each.subject, each.text, each.remedy)
        yield from self._check_listeners()
        yield from self.configuration()
        if self.key_file is not None and self.key_file.error:
            remedy = "restore the file from another host before this node restarts"
            yield warning("key file", self.key_file.error, remedy)
        if self.key_file is not None and self.key_file.is_of_other_cluster:
            text = f"{JOINED_OTHER}, but its node is still in the former one"
            yield warning("key file", text, "restart the node")
        if no_key := self.trust.finding():
            yield no_key

    def _check_disk(self) -> Iterator[Finding]:
        if problem := self.cache.problem:
            remedy = (
                f"make room on the disk of {self.data_dir}, lower --cache-reserve, or repair the "
                "disk"
            )
            if problem.endswith(os.strerror(errno.EACCES)):
                remedy = f"run: chown -R {os.geteuid()}:{os.getegid()} {self.data_dir}"
            meanwhile = "pulls pass through meanwhile, and this node shares no new layers"
            yield warning("disk", problem, f"{remedy}; {meanwhile}")
        if self.cache.space.needs_restart:
            text = f"files in {self.data_dir} were deleted, moved or hidden while the node runs"
            yield warning("disk", text, "restart the node: until then, its state may not be saved")

    def _check_registries(self) -> Iterator[Finding]:
        unusable = {each.registry: each for each in self.upstream.health.unusable()}
        for registry, failure in unusable.items():
            remedy = remedy_for(failure.reason) or (
                "check this host's route, firewall and proxy (curl -v), or ask the registry's "
                "owner whether its address is banned or limited"
            )
            text = f"it serves other nodes, but not this one: {failure.reason}"
            yield warning(f"registry {registry}", text, remedy)
        for failure in self.upstream.health.failures():
            if failure.registry in unusable:
                continue
            remedy = remedy_for(failure.reason) or CHECK_REGISTRY
            remedy += "; cached images are served meanwhile"
            yield warning(f"registry {failure.registry}", failure.reason, remedy)
        for quota in self.upstream.pull_limits.now():
            if quota.is_low:
                yield warning(
                    f"registry {quota.registry}",
                    f"it allows only {quota.remaining} more pulls, of {quota.limit} in "
                    f"{quota.window_s / 3600:g} hours",
                    "give the node an account with a higher limit (--docker-config); images that "
                    "are cached cost no pull",
                )

    def _check_listeners(self) -> Iterator[Finding]:
        for name in LATE_LISTENERS:
            if name in self.listeners:
                yield from check_late_address(name, bound_address(self.listeners[name]).host)

    def _check_address(self, cluster: Cluster) -> Iterator[Finding]:
        """Check that this node and the others can reach each other's advertised addresses."""
        host = self.host()
        members = [each.address.host for each in cluster.members().values()]
        if family := missing_family([host], members):
            with suppress(OSError):  # such as too many open files
                family = missing_family([host, *interface_addresses()], members)
        if family:
            yield warning(
                "address",
                f"this host has no {family} address, but other nodes advertise {family} addresses",
                "in --join on all hosts, use an IP version that every host has",
            )
        advertised = f"this node advertises {host}, "
        if not is_of_this_host(host):
            yield warning(
                "address",
                f"{advertised}which is not an address of this host",
                "correct --advertise, unless NAT forwards that address, also for this host's own "
                "connections; without --advertise the node detects its address",
            )
        elif is_loopback(host) and not all(map(is_loopback, cluster.known_hosts())):
            yield warning(
                "address",
                f"{advertised}which is a loopback address",
                "set --advertise to an address that other nodes can reach",
            )
        elif self.network is not None and self.network.is_unreachable:
            remedy = "correct --advertise, or open the peer port in the firewall (TCP and UDP)"
            if other := self.network.other_address:
                remedy = f"they reach it at {other}: set --advertise {other}"
            yield warning("address", f"{advertised}but other nodes get no answer there", remedy)


def check_roles(own: OwnNode) -> Iterator[Finding]:
    """For elected roles. Each has holders even without a leader, unless all members exclude it."""
    if own.cluster is None or own.cluster.state is None:
        return
    for role, holders in ((Role.SEEDER, own.seeders()), (Role.TRACKER, own.trackers())):
        if not holders:
            text = f"no live node may be a {role}, so hosts share fewer layers, or none"
            remedy = f"start one that may, or take {role} out of exclude-role on a few hosts"
            yield warning("cluster", text, remedy)
