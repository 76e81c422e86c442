"""The documents about roll-outs and pulls.

Trackers send `Rollouts` and `Rollout` to nodes, which pass them on. So all their fields have
defaults and bounds. Without a cluster key the figures count, because they are only shown; image
names and free texts do not.
"""

from __future__ import annotations

import enum
from typing import Annotated

from msgspec import Meta, Struct

from eagle_node.api.schema import ServedFrom, about
from eagle_node.common.text import format_size
from eagle_node.security.trust import from_anybody

MAX_HOSTS = 10_000
"""Of one roll-out. More do not fit into a tracker's answer."""
MAX_ROLLOUTS = 256
MAX_SAMPLES = 240
MAX_BORDERS = 256
MAX_TEXT = 300
Text = Annotated[str, Meta(max_length=MAX_TEXT)]
Count = Annotated[int, Meta(ge=0, le=1 << 62)]
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class Cause(enum.StrEnum):
    """What a download or a pull waits for."""

    PERMISSION = "permission"
    ORIGIN = "origin"
    CLUSTER = "cluster"
    PEER = "peer"
    LINK = "link"
    UPLOAD_LIMIT = "upload-limit"
    DOWNLOAD_LIMIT = "download-limit"
    CPU = "cpu"
    DISK = "disk"
    CLIENT = "client"


@from_anybody("cause", "node", "name", "sender", "limit")
class Bottleneck(Struct, frozen=True, kw_only=True):
    """What holds up a host."""

    cause: Annotated[
        Text,
        about(
            "`origin`, `link`, `upload-limit`, `download-limit`, `cpu`, `disk`, `client`, "
            "`permission` (the first answer of origin or seeder), `cluster` (a seeder or "
            "tracker), or `peer` (a node that has not said why)."
        ),
    ] = ""
    node: Annotated[Text, about("Id of the node where it is; empty: at none.")] = ""
    name: Annotated[Text, about("Name of that node.")] = ""
    sender: Annotated[Text, about("For a link: the name of its other end, if it may be there.")] = (
        ""
    )
    limit: Annotated[Count, about("For a limit: its bytes/s.")] = 0

    def __str__(self) -> str:
        """A noun phrase, such as ``the disk of host-3``."""
        name = self.name or self.node[:8] or "another node"
        limit = f"({format_size(self.limit)}/s)"
        link = f"from {self.sender} to {name}" if self.sender else f"of {name}"
        phrases: dict[str, str] = {
            Cause.PERMISSION: "the manifest and permission",
            Cause.ORIGIN: "the registry",
            Cause.CLUSTER: "a seeder or tracker",
            Cause.PEER: f"bytes from {name}",
            Cause.LINK: f"the link {link}",
            Cause.UPLOAD_LIMIT: f"the upload limit of {name} {limit}",
            Cause.DOWNLOAD_LIMIT: f"the download limit of {name} {limit}",
            Cause.CPU: f"the CPU of {name}",
            Cause.DISK: f"the disk of {name}",
            Cause.CLIENT: f"the client on {name}",
        }
        return phrases.get(self.cause, self.cause)


@from_anybody(
    *("id", "name", "zone", "is_seeder", "state", "parent", "size", "have_bytes", "origin_bytes"),
    *("rate", "upload_rate", "seconds", "eta_s", "age_s", "bottleneck"),
)
class RolloutHost(Struct, frozen=True, kw_only=True):
    """One node in a roll-out."""

    id: Text = ""
    name: Text = ""
    zone: Text = ""
    is_seeder: bool = False
    state: Annotated[
        Text,
        about(
            "`running`, `done`, `failed`, `stale` (it has stopped reporting), or `source` (it only "
            "sends: a seeder, or a holder)."
        ),
    ] = ""
    parent: Annotated[
        Text, about("Id of the node that sends it the largest blob; empty: the origin, or none.")
    ] = ""
    size: Annotated[Count, about("Bytes that it is to have.")] = 0
    have_bytes: Count = 0
    origin_bytes: Annotated[Count, about("Bytes that it has got from the origin.")] = 0
    rate: Annotated[Count, about("Bytes/s that arrive; once it has ended, their average.")] = 0
    upload_rate: Annotated[Count, about("Bytes/s to other nodes, of all images.")] = 0
    seconds: Annotated[Seconds, about("How long it has run.")] = 0.0
    eta_s: Annotated[Seconds | None, about("Seconds left at this rate; None: not known.")] = None
    age_s: Annotated[Seconds, about("Age of its latest report.")] = 0.0
    bottleneck: Annotated[
        Bottleneck | None, about("What holds it up now, or has done so most of the time.")
    ] = None
    error: Text = ""


@from_anybody("from_zone", "to_zone", "bytes")
class Border(Struct, frozen=True, kw_only=True):
    """What the hosts of one zone have got from the nodes of another."""

    from_zone: Text = ""
    to_zone: Text = ""
    bytes: Count = 0


@from_anybody(
    *("id", "digest", "state", "size", "done", "running", "failed", "stale", "have_bytes"),
    *("origin_bytes", "rate", "origin_rate", "seconds", "eta_s", "ended_s", "bottleneck"),
    *("hosts", "interval_s", "rates", "origin_rates", "borders"),
)
class Rollout(Struct, frozen=True, kw_only=True):
    """An image or a model on its way to hosts."""

    id: Annotated[str, Meta(pattern=r"^[0-9]{0,12}$")] = ""
    digest: Annotated[Text, about("Of its manifest; of the blob, if no manifest is known.")] = ""
    image: Annotated[
        Text, about("Without a cluster key it is empty, unless the answering node knows it.")
    ] = ""
    state: Annotated[Text, about("`running`, `done`, `failed` or `stale`, as its hosts.")] = ""
    size: Annotated[Count, about("Bytes of one copy.")] = 0
    done: Annotated[Count, about("Hosts in this state.")] = 0
    running: Count = 0
    failed: Count = 0
    stale: Count = 0
    have_bytes: Annotated[Count, about("Of all hosts together.")] = 0
    origin_bytes: Annotated[Count, about("Bytes that the origin has sent for it.")] = 0
    rate: Annotated[Count, about("Bytes/s that all hosts receive.")] = 0
    origin_rate: Annotated[Count, about("Bytes/s that the origin sends.")] = 0
    seconds: Annotated[Seconds, about("From its start until now, or until its end.")] = 0.0
    eta_s: Annotated[Seconds | None, about("Seconds left for the last host.")] = None
    ended_s: Annotated[Seconds | None, about("Seconds since its end; None: it runs.")] = None
    bottleneck: Annotated[Bottleneck | None, about("That of the last host.")] = None
    hosts: Annotated[
        tuple[RolloutHost, ...], Meta(max_length=2 * MAX_HOSTS, description="Empty in a list.")
    ] = ()
    interval_s: Annotated[Seconds, about("Between two of `rates`.")] = 1.0
    rates: Annotated[
        tuple[Count, ...],
        Meta(max_length=MAX_SAMPLES, description="`rate` since the start; empty in a list."),
    ] = ()
    origin_rates: Annotated[tuple[Count, ...], Meta(max_length=MAX_SAMPLES)] = ()
    borders: Annotated[
        tuple[Border, ...],
        Meta(max_length=MAX_BORDERS, description="The most bytes first; empty in a list."),
    ] = ()

    @property
    def host_count(self) -> int:
        """The hosts that want it."""
        return self.done + self.running + self.failed + self.stale

    @property
    def origin_copies(self) -> float:
        """How many times the origin has sent it."""
        return self.origin_bytes / self.size if self.size else 0.0


@from_anybody("rollouts")
class Rollouts(Struct, frozen=True, kw_only=True):
    """The roll-outs of the cluster: the running ones, then those of the last half hour."""

    rollouts: Annotated[tuple[Rollout, ...], Meta(max_length=MAX_ROLLOUTS)] = ()


class PullWait(Struct, frozen=True, kw_only=True):
    """The time that a pull has spent on one thing."""

    bottleneck: Bottleneck
    seconds: float
    shares: Annotated[
        tuple[float, ...], about("Its share of each of the pull's equal intervals, from 0 to 1.")
    ]


class PullSource(Struct, frozen=True, kw_only=True):
    """Where bytes of a pull came from."""

    name: Annotated[str, about("A node's name or address, or the origin's name.")]
    is_origin: bool
    bytes: int
    rate: Annotated[int, about("Bytes/s between `start_s` and `stop_s`.")]
    start_s: Annotated[float, about("Seconds after the pull's start.")]
    stop_s: float


class SourceChange(Struct, frozen=True, kw_only=True):
    """A download has left a source."""

    at_s: Annotated[float, about("Seconds after the pull's start.")]
    digest: str
    reason: str


class PullExplanation(Struct, frozen=True, kw_only=True):
    """Where the time of one pull went."""

    id: Annotated[int, about("It counts the pulls since the node's start.")]
    image: str
    client: Annotated[str, about("First product of the `User-Agent`, or else the IP address.")]
    state: Annotated[str, about("`running`, `done` or `failed`.")]
    age_s: Annotated[float, about("Seconds since its start.")]
    seconds: float
    served_from: ServedFrom
    conclusion: Annotated[str, about("One sentence.")]
    waits: Annotated[tuple[PullWait, ...], about("The longest first.")]
    sources: Annotated[tuple[PullSource, ...], about("The earliest first.")]
    changes: tuple[SourceChange, ...]


class PullExplanations(Struct, frozen=True, kw_only=True):
    """The recent pulls through this node, the latest first."""

    pulls: tuple[PullExplanation, ...]
