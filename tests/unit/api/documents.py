"""A node with fixed documents."""

from __future__ import annotations

from collections.abc import Sequence

from eagle_node.api import server
from eagle_node.api.events import EventLog
from eagle_node.api.routes import BlobQuery, ImageQuery
from eagle_node.api.schema import (
    BlobAction,
    Blobs,
    BlobStatus,
    CacheStatus,
    ClusterStatus,
    ClusterSummary,
    History,
    ImageAction,
    ImageRequest,
    Images,
    ImageStatus,
    MemberStatus,
    NodeProblem,
    NodeStatus,
    NodeSummary,
    PeerRate,
    PreheatJob,
    PreheatJobs,
    PreheatRequest,
    PreheatTarget,
    ServedFrom,
    Setting,
    SettingChange,
    Settings,
    Status,
    TrafficStatus,
    Transfers,
    TransferStatus,
)
from eagle_node.api.server import ApiError

STATUS = Status(
    node=NodeStatus(
        id="n1",
        address="192.0.2.1",
        roles=("peer", "proxy"),
        zone="eu-1",
        version="0.1.0",
        uptime_s=93784.5,
    ),
    cluster=ClusterStatus(
        name="default",
        leader=None,
        term=0,
        members=(
            MemberStatus(
                id="n1", address="192.0.2.1", state="alive", roles=("peer", "proxy"), zone="eu-1"
            ),
        ),
    ),
    traffic=TrafficStatus(
        registry_bytes=1,
        peer_download_bytes=2048,
        peer_upload_bytes=3,
        served_bytes=6,
        served_from=ServedFrom(cache=1, peers=2, registry=3),
    ),
    cache=CacheStatus(used_bytes=10, limit_bytes=0, blobs=1),
)
BLOBS = Blobs(
    blobs=(
        BlobStatus(
            digest="sha256:" + "0" * 64, size=10, have_bytes=4, image="a/b:c", complete=False
        ),
    ),
    total=1,
    total_bytes=10,
)
IMAGES = Images(
    images=(
        ImageStatus(
            image="r.example/a/b:c",
            digest="sha256:" + "1" * 64,
            layers=2,
            have_layers=1,
            size=20,
            have_bytes=10,
            pinned=False,
            last_pulled_s=7.5,
            nodes=3,
        ),
    )
)
CLUSTER = ClusterSummary(
    nodes=(
        NodeSummary(
            id="n1",
            served_from=ServedFrom(cache=1, peers=2, registry=3),
            registry_bytes=7,
            in_rate=4,
            out_rate=5,
            cache_used_bytes=6,
            cache_limit_bytes=0,
        ),
    ),
    error="no tracker answers",
)
TRANSFERS = Transfers(
    transfers=(
        TransferStatus(
            digest="sha256:" + "0" * 64,
            image="a/b:c",
            size=10,
            have_bytes=4,
            state="fetching",
            source="peers",
            download_rate=3,
            upload_rate=2,
            sources=(PeerRate(address="192.0.2.2:61007", node="n2", rate=3),),
            receivers=(PeerRate(address="192.0.2.3:61007", node="", rate=2),),
            age_s=1.5,
            eta_s=2.0,
        ),
    )
)
HISTORY = History(
    interval_s=1.0, from_registries=(1, 2), from_peers=(3, 4), to_peers=(5, 6), served=(7, 8)
)
SETTINGS = Settings(
    settings=(
        Setting(key="upload-limit", value="5", scope="node", changeable=True, help="bytes/s"),
    )
)
JOB = PreheatJob(
    id=7,
    image="a/b:c",
    nodes="all",
    platform="linux/amd64",
    state="running",
    created_at="2026-01-02T03:04:05.678Z",
    updated_at="2026-01-02T03:04:06.678Z",
    digest="sha256:" + "1" * 64,
    blobs=2,
    size_bytes=20,
    targets=(
        PreheatTarget(node="n1", address="192.0.2.1", state="running", blobs=1, have_bytes=12),
    ),
)


def error(text: str) -> NodeProblem:
    return NodeProblem(level="error", subject="node", text=text, remedy="restart it")


class FixedNode:
    """Its answers are constants, and it notes what it is asked for."""

    def __init__(self, reasons: Sequence[str] = ()) -> None:
        self._reasons = reasons
        self.warnings: Sequence[NodeProblem] = ()
        self.asked: list[object] = []

    async def status(self) -> Status:
        """Always the same."""
        return STATUS

    async def problems(self) -> Sequence[NodeProblem]:
        """The configured problems."""
        return [*map(error, self._reasons), *self.warnings]

    async def cluster(self) -> ClusterSummary:
        """Always the same."""
        return CLUSTER

    async def transfers(self) -> Transfers:
        """Always the same."""
        return TRANSFERS

    async def history(self) -> History:
        """Always the same."""
        return HISTORY

    async def blobs(self, query: BlobQuery) -> Blobs:
        """Always the same."""
        self.asked.append(query)
        return BLOBS

    async def act(self, digest: str, action: str) -> BlobAction:
        """Says that it is done."""
        self.asked.append((digest, action))
        return BlobAction(digest=digest, action=action, text="done")

    async def images(self, query: ImageQuery) -> Images:
        """Always the same."""
        self.asked.append(query.q)
        return IMAGES

    async def act_on_image(self, action: str, request: ImageRequest) -> ImageAction:
        """Says that it is done."""
        self.asked.append((request.image, action))
        return ImageAction(image=request.image, action=action, text="done")

    async def settings(self) -> Settings:
        """Always the same."""
        return SETTINGS

    async def change(self, change: SettingChange) -> Settings:
        """Takes every change for done."""
        self.asked.append(change)
        return SETTINGS

    async def preheat(self, request: PreheatRequest) -> PreheatJob:
        """Always the same job."""
        self.asked.append(request)
        return JOB

    async def preheat_jobs(self) -> PreheatJobs:
        """One job."""
        return PreheatJobs(jobs=(JOB,))

    async def preheat_job(self, number: int) -> PreheatJob:
        """The only one."""
        if number != JOB.id:
            raise ApiError(f"there is no preheat job {number}", status=404)
        return JOB

    async def cancel_preheat(self, number: int) -> PreheatJob:
        """Leaves it as it is."""
        self.asked.append(number)
        return await self.preheat_job(number)


def build_api(node, metrics, events=None, token=None, ask_node=None):  # type: ignore[no-untyped-def]
    async def ask(request):  # type: ignore[no-untyped-def]
        return await ask_node(*request.match_info.values(), request)

    return server.build_api(node, metrics, events or EventLog(), token=token, ask_node=ask)
