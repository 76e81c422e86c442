"""A node's report to the tracker, and the reply. All fields have defaults and bounds.

Without a cluster key a report has no image names and no error texts, and any host can read or
forge one. That changes only what people see.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from eagle_node.api.rollouts import Bottleneck, Count, Seconds, Text
from eagle_node.security.trust import from_anybody

REPORT_PATH = "/v1/rollout-reports"
ROLLOUTS_PATH = "/v1/rollouts"
MAX_REPORT_BYTES = 256 << 10
MAX_ROWS = 64
"""Of each list in a report."""
MAX_WAITS = 8
Id = Annotated[str, Meta(max_length=32)]
BlobDigest = Annotated[str, Meta(max_length=71)]
ShortDigest = Annotated[str, Meta(max_length=12)]


class SenderReport(Struct, frozen=True, kw_only=True, gc=False):
    """Bytes that have come from one node."""

    node: Id = ""
    bytes: Count = 0


class ImageReport(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """How far a node is with an image that it wants."""

    digest: BlobDigest = ""
    """Of the manifest; of the blob, if no manifest is known."""
    image: Text = ""
    blobs: Annotated[tuple[ShortDigest, ...], Meta(max_length=MAX_ROWS)] = ()
    """Those that it has lately downloaded."""
    size: Count = 0
    have_bytes: Count = 0
    rate: Count = 0
    seconds: Seconds = 0.0
    ended_s: Seconds | None = None
    """Seconds since its end; None: it runs."""
    has_failed: bool = False
    error: Text = ""
    parent: Id = ""
    wait: Bottleneck | None = None
    """What it has waited for most: in the last seconds, or in all once it has ended."""
    senders: Annotated[tuple[SenderReport, ...], Meta(max_length=MAX_ROWS)] = ()
    """Only a node with a zone names them."""


class OriginReport(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One download from an origin, for this node or for others."""

    blob: ShortDigest = ""
    number: Count = 0
    """It tells two downloads of one blob apart."""
    size: Count = 0
    bytes: Count = 0
    rate: Count = 0
    age_s: Seconds = 0.0
    """Seconds since its start."""


class UploadReport(Struct, frozen=True, kw_only=True, gc=False):
    """What has held up the uploads to one child in the last seconds."""

    child: Id = ""
    cause: Id = ""
    """A `Cause`; ``peer``: the pieces were still on their way to the sender."""


class NodeReport(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What moves on one node."""

    node_id: Id = ""
    name: Text = ""
    zone: Text = ""
    is_seeder: bool = False
    rate: Count = 0
    """Bytes/s of all its downloads."""
    upload_rate: Count = 0
    upload_limit: Count = 0
    waits: Annotated[tuple[Bottleneck, ...], Meta(max_length=MAX_WAITS)] = ()
    """What its downloads have waited for in the last seconds, the longest first."""
    images: Annotated[tuple[ImageReport, ...], Meta(max_length=MAX_ROWS)] = ()
    origins: Annotated[tuple[OriginReport, ...], Meta(max_length=MAX_ROWS)] = ()
    uploads: Annotated[tuple[UploadReport, ...], Meta(max_length=MAX_ROWS)] = ()


@from_anybody("id", "name")
class NodeName(Struct, frozen=True, kw_only=True):
    """The name of a node. Without gossip a node knows no other's."""

    id: Id = ""
    name: Text = ""


@from_anybody("interval_s", "bottlenecks", "names")
class ReportReply(Struct, frozen=True, kw_only=True):
    """The tracker's answer to a report."""

    interval_s: Annotated[float, Meta(ge=1, le=3600)] = 4.0
    """When the next report is due."""
    bottlenecks: Annotated[tuple[Bottleneck, ...], Meta(max_length=MAX_WAITS)] = ()
    """The cause of each of the report's ``waits``."""
    names: Annotated[tuple[NodeName, ...], Meta(max_length=MAX_WAITS + MAX_ROWS)] = ()
    """Of the nodes that the report names as sources."""
