"""The parameters and results of a wave. Contradictory parameters are rejected."""

from __future__ import annotations

from dataclasses import dataclass

from tests.bench.usage import Cpu
from tests.support import MIB
from tests.support.layers import SMALLEST_LAYER
from tests.support.netns import CONGESTION_CONTROL
from tests.support.node import EAGLE_NODE

MBIT = 1_000_000
TAR_BLOCK = 512
"""Layers are tar archives: whole blocks of this many bytes (POSIX ustar)."""
SLOWNESS = 4
"""How many times slower a slow node's link is."""


class Contradiction(ValueError):
    """Conflicting parameters. The message names them and the fix."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """One wave. Rates are Mbit/s, times seconds, shares 0 to 1."""

    nodes: int = 20
    rate: float = 20.0
    origin_rate: float = 0.0
    """The origin's link rate; 0 uses the nodes' rate."""
    rtt: float = 0.0
    """Milliseconds of round trip between any two hosts, including the origin."""
    sizes: tuple[int, ...] = (64 * MIB,)
    """Bytes of each layer; all are pulled at once."""
    images: int = 1
    """Images with layers of these sizes. All are pulled at once; several with their manifests."""
    cores: float = 0.0
    """A cgroup holds each node to so many cores during the wave; 0: no limit."""
    zones: int = 1
    border: float = 0.0
    """Each zone's uplink rate; 0 disables shaping."""
    spread: float = 0.0
    """Nodes start within this time, evenly."""
    late: float = 0.0
    """Share of nodes that start after half of the wave."""
    slow: float = 0.0
    """Share of nodes whose links are `SLOWNESS` times slower."""
    sudden: bool = False
    """The links slow down when the wave begins, so no node has measured them."""
    killed: float = 0.0
    """Share of nodes killed during the wave, besides seeder and tracker."""
    kill_seeder: bool = False
    kill_tracker: bool = False
    freeze: bool = False
    """Stop one node (SIGSTOP) during the wave."""
    elected: bool = True
    """Seeders and trackers are elected; else the first node is both, and no other is."""
    key: bool = True
    """The nodes have a cluster key."""
    warm: bool = False
    """The first node holds the image already."""
    watched: bool = False
    """The last node is asked for the roll-out each second, as by a dashboard."""
    runtime: str = "http"
    """The nodes' clients: ``http``, ``containerd``, or ``discard``, which does not hash."""
    congestion_control: str = CONGESTION_CONTROL
    """The kernel's name of the algorithm for all hosts, including the origin."""
    flags: tuple[str, ...] = ()
    """Further flags for every node."""
    program: tuple[str, ...] = EAGLE_NODE
    """The command that starts a node."""

    def __post_init__(self) -> None:
        for wrong, why in self._contradictions():
            if wrong:
                raise Contradiction(why)

    @property
    def size(self) -> int:
        """Bytes of all layers of all images."""
        return sum(self.sizes) * self.images

    @property
    def slow_from(self) -> int:
        """Index of the first slow node; slow nodes are the last ones."""
        return self.nodes - round(self.slow * self.nodes)

    @property
    def late_from(self) -> int:
        """Index of the first late node; late nodes are the last ones."""
        return self.nodes - round(self.late * self.nodes)

    @property
    def killed_nodes(self) -> int:
        """Nodes killed during the wave, besides seeder and tracker."""
        return round(self.killed * self.nodes)

    @property
    def counts_elections(self) -> bool:
        """Whether roles are elected, and no fault gives a reason to elect again."""
        has_faults = self.killed or self.kill_seeder or self.kill_tracker or self.freeze
        return self.elected and not has_faults

    def rate_of(self, index: int) -> float:
        """Mbit/s of a node's link."""
        return self.rate / SLOWNESS if index >= self.slow_from else self.rate

    def delay_s(self, index: int, direct_s: float) -> float:
        """When a node starts its pull."""
        if index >= self.late_from:
            return direct_s * (0.5 + 0.3 * (index - self.late_from) / (self.nodes - self.late_from))
        return self.spread * index / max(1, self.nodes - 1)

    def zone_of(self, index: int) -> int:
        """The zone of a node. Zones are equal ranges of consecutive nodes."""
        return index * self.zones // self.nodes

    def _contradictions(self) -> list[tuple[bool, str]]:
        shares = (self.late, self.slow, self.killed)
        rates = (self.rate, self.origin_rate or 1.0, self.border or 1.0)
        lost = self.killed_nodes + self.freeze
        ordinary = max(0, self.nodes - 2)
        spent = (self.kill_seeder or self.warm) + self.kill_tracker
        small = [size for size in self.sizes if size < SMALLEST_LAYER or size % TAR_BLOCK]
        return [
            (self.nodes < 1, "a wave needs at least one node: raise --nodes"),
            (min(rates) <= 0, "a link's rate must be above 0 Mbit/s"),
            (not self.sizes, "an image needs at least one layer: raise --layers"),
            (self.images < 1, "a wave needs at least one image: raise --images"),
            (0 < self.cores < 0.01 or self.cores < 0, "--cores is 0, or at least 0.01"),
            (bool(small), f"layers are whole blocks of 512 bytes, at least four, not {small}"),
            (not all(0 <= share <= 1 for share in shares), "a share is between 0 and 1"),
            (self.sudden and not self.slow, "--sudden needs nodes that become slow: give --slow"),
            (self.rtt < 0, "--rtt is a time: it cannot be negative"),
            (self.spread < 0, "--spread is a time: it cannot be negative"),
            (
                not 1 <= self.zones <= self.nodes,
                f"{self.zones} zones for {self.nodes} node(s): every zone needs at least one node",
            ),
            (
                self.spread > 0 and self.late_from < self.nodes,
                "--spread and --late both say when the last nodes arrive: give one of them",
            ),
            (self.warm and self.nodes < 2, "--warm needs a node beside the holder: raise --nodes"),
            (
                lost > ordinary,
                f"only {ordinary} node(s) beside seeder and tracker can be killed or frozen, "
                f"not {lost}: lower --killed or raise --nodes",
            ),
            (
                self.nodes <= lost + spent,
                "nobody is left to finish the wave: kill fewer nodes or raise --nodes",
            ),
        ]


@dataclass(slots=True, kw_only=True)
class Pull:
    """What one node's client saw."""

    node: str
    started: float = 0.0
    """Seconds after the wave's start."""
    first_byte: float | None = None
    """Seconds from its start to the first byte, if the client reports it."""
    finished: float | None = None
    """Seconds after the wave's start."""
    error: str = ""
    excluded: str = ""
    """Why the pull is excluded: the injected fault, or ``warm``. Empty if it counts."""

    @property
    def took(self) -> float | None:
        """Seconds from its start to its end."""
        return None if self.finished is None else self.finished - self.started


@dataclass(slots=True, kw_only=True)
class Outcome:
    """The results of a wave."""

    direct_s: float
    """One direct download on the idle network by the same client, all layers at once."""
    direct_first_byte_s: float | None
    pulls: list[Pull]
    origin_copies: float
    origin_requests: int
    seeder_copies: float | None
    """The uploads of the busiest seeder; None if no seeder has survived."""
    zone_copies: dict[str, float]
    """TCP payload (image, metainfo, plans, gossip) into each zone, divided by the image size."""
    cpu: list[Cpu]
    """CPU time of each node."""
    busy_share: float
    """`MachineMeter.busy_share` during the pulls. It includes the clients and the origin."""
    peak_rss_mib: float
    elections: int | None = None
    """Terms of raft that began during the wave; None unless `Scenario.counts_elections`."""
    moved_leases: int | None = None
    """Leases of roles that were granted during the wave."""

    @property
    def survivors(self) -> list[Pull]:
        """Pulls that have to finish and did."""
        return [pull for pull in self.pulls if not pull.excluded and pull.finished is not None]

    @property
    def finished(self) -> list[float]:
        """Seconds that each surviving pull took, ascending."""
        return sorted(pull.took for pull in self.survivors if pull.took is not None)

    @property
    def last_s(self) -> float:
        """When the last survivor was done, from the wave's start."""
        return max((pull.finished or 0.0 for pull in self.survivors), default=0.0)

    @property
    def failed(self) -> int:
        """Nodes that should have finished with the right bytes and did not."""
        return sum(1 for pull in self.pulls if not pull.excluded and pull.finished is None)

    @property
    def ratio(self) -> float:
        """The last survivor's time, divided by the direct download's."""
        return self.last_s / self.direct_s
