"""Deterministic control API documents of an invented cluster."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from msgspec.structs import replace

from eagle_node.api.routes import BlobQuery, ImageQuery
from eagle_node.api.schema import (
    BlobAction,
    Blobs,
    BlobStatus,
    CacheStatus,
    ClusterStatus,
    ClusterSummary,
    Event,
    History,
    ImageAction,
    ImageRequest,
    Images,
    ImageStatus,
    Lease,
    LogLine,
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
    Totals,
    TrafficStatus,
    Transfers,
    TransferStatus,
    VipStatus,
)
from eagle_node.api.server import ApiError

MIB = 1 << 20
IMAGES = (
    "docker.io/library/nginx:1.27",
    "ghcr.io/acme/checkout:2026.11.3",
    "quay.io/prometheus/prometheus:v3.1.0",
    "registry.example:5000/ml/llama-serving:cuda12",
    "docker.io/library/postgres:17",
    "ghcr.io/acme/search-indexer:8f3c2d1",
)


def node_id(n: int) -> str:
    """The id of node ``n``: one that was made, as those of real nodes are."""
    return f"{Random(n).getrandbits(128):032x}"


class Fleet:
    """Answers the control API for a cluster with ``members`` nodes and ``transfers`` transfers.

    What tests change is public; the rest comes from a seed.
    """

    def __init__(self, *, members: int = 12, transfers: int = 5, blobs: int = 40) -> None:
        self._random = Random(20261121)
        self.members = [self._member(n) for n in range(members)]
        self.transfers_now = [self._transfer(n) for n in range(transfers)]
        self.blobs_now = [self._blob(n) for n in range(blobs)]
        self.images_now = [self._image(n, name) for n, name in enumerate(IMAGES)]
        self.settings_now = list(SETTINGS)
        self.jobs = list(JOBS)
        self.reasons: Sequence[str] = ()
        self.warnings: Sequence[NodeProblem] = ()
        self.at = 2
        """Which of the members answers."""
        self.sealed = True
        """Whether the nodes have a cluster key."""
        self.pulled = True
        """Whether any client has been served."""
        self.asked: list[object] = []
        """The changes that were requested."""

    @property
    def here(self) -> MemberStatus:
        """The node that answers."""
        return self.members[min(self.at, len(self.members) - 1)]

    async def status(self) -> Status:
        """From the members as they are."""
        here = self.here
        served = ServedFrom(cache=48 * MIB, peers=310 * MIB, registry=31 * MIB)
        served = served if self.pulled else ServedFrom(cache=0, peers=0, registry=0)
        return Status(
            node=NodeStatus(
                id=here.id,
                address=here.address,
                roles=here.roles,
                zone=here.zone,
                rack=here.rack,
                version=here.version,
                name=here.name,
                uptime_s=93784.5,
            ),
            cluster=self._cluster(),
            traffic=TrafficStatus(
                registry_bytes=31 * MIB,
                peer_download_bytes=310 * MIB,
                peer_upload_bytes=744 * MIB,
                served_bytes=served.cache + served.peers + served.registry,
                served_from=served,
                last_served_s=3.0 if self.pulled else None,
            ),
            cache=CacheStatus(used_bytes=12_700 * MIB, limit_bytes=20_480 * MIB, blobs=231),
            totals=self._totals(),
            problems=tuple(await self.problems()),
        )

    async def problems(self) -> Sequence[NodeProblem]:
        """Each reason is an error."""
        errors = [
            NodeProblem(level="error", subject="node", text=each, remedy="restart it")
            for each in self.reasons
        ]
        return [*errors, *self.warnings]

    async def cluster(self) -> ClusterSummary:
        """Each live node's, if there is a cluster key; every ninth of eu-2 lacks a registry."""
        if not self.sealed:
            return ClusterSummary(nodes=(), error="only with a cluster key")
        alive = [each for each in self.members if each.state == "alive"]
        return ClusterSummary(nodes=tuple(map(_summary, alive, range(len(alive)))))

    async def transfers(self) -> Transfers:
        """As they are."""
        return Transfers(transfers=tuple(self.transfers_now))

    async def history(self) -> History:
        """A burst of pulls that began a minute ago."""
        random = Random(7)
        burst = [0] * 60 + [min(n * 5, 90) for n in range(1, 61)] + [88] * 60
        noise = [random.uniform(0.75, 1.0) for _ in burst]
        peers = [int(v * MIB * f) for v, f in zip(burst, noise, strict=True)]
        origin = [int(9 * MIB * f) if 50 < n < 70 else 0 for n, f in enumerate(noise)]
        return History(
            interval_s=1.0,
            from_registries=tuple(origin),
            from_peers=tuple(peers),
            to_peers=tuple(int(v * 0.6) for v in reversed(peers)),
            served=tuple(int(v * 0.3) for v in peers),
        )

    async def blobs(self, query: BlobQuery) -> Blobs:
        """Those that match, sorted."""
        found = [row for row in self.blobs_now if query.q in row.image + row.digest]
        order = query.sort.removeprefix("-")
        if order != "recency":
            found.sort(key=lambda row: getattr(row, order))
        found = found[::-1] if query.sort.startswith("-") else found
        page = found[query.offset : query.offset + query.limit]
        total = sum(row.size for row in found)
        return Blobs(blobs=tuple(page), total=len(found), total_bytes=total, offset=query.offset)

    async def act(self, digest: str, action: str) -> BlobAction:
        """Do it to the rows."""
        self.asked.append((digest, action))
        at = next((n for n, row in enumerate(self.blobs_now) if row.digest == digest), None)
        if at is None:
            raise ApiError(f"{digest} is not in the cache", status=404)
        if action == "evict":
            if self.blobs_now[at].pinned:
                raise ApiError("it is pinned: unpin it first", status=409)
            del self.blobs_now[at]
        elif action in ("pin", "unpin"):
            self.blobs_now[at] = replace(self.blobs_now[at], pinned=action == "pin")
        return BlobAction(digest=digest, action=action, text=f"{action}: done")

    async def images(self, query: ImageQuery) -> Images:
        """Those that match."""
        return Images(images=tuple(row for row in self.images_now if query.q in row.image))

    async def act_on_image(self, action: str, request: ImageRequest) -> ImageAction:
        """Do it to the rows."""
        image = request.image
        self.asked.append((image, action))
        if action == "evict":
            self.images_now = [row for row in self.images_now if row.image != image]
        else:
            self.images_now = [
                replace(row, pinned=action == "pin") if row.image == image else row
                for row in self.images_now
            ]
        return ImageAction(image=image, action=action, text=f"{action}: done")

    async def settings(self) -> Settings:
        """As they are."""
        return Settings(settings=tuple(self.settings_now))

    async def change(self, change: SettingChange) -> Settings:
        """Take over what can be a value."""
        self.asked.append(change)
        if change.key == "upload-limit" and not change.value[:1].isdigit():
            raise ApiError(f"upload-limit: {change.value!r} is not a size", status=400)
        self.settings_now = [
            replace(row, value=change.value) if row.key == change.key else row
            for row in self.settings_now
        ]
        return await self.settings()

    async def preheat(self, request: PreheatRequest) -> PreheatJob:
        """One more job, which waits."""
        self.asked.append(request)
        made = replace(
            JOBS[0],
            id=max((job.id for job in self.jobs), default=0) + 1,
            image=request.image,
            nodes=request.nodes,
            platform=request.platform,
            state="pending",
            targets=(),
            size_bytes=0,
        )
        self.jobs.insert(0, made)
        return made

    async def preheat_jobs(self) -> PreheatJobs:
        """As they are."""
        return PreheatJobs(jobs=tuple(self.jobs))

    async def preheat_job(self, number: int) -> PreheatJob:
        """One of them."""
        for job in self.jobs:
            if job.id == number:
                return job
        raise ApiError(f"there is no preheat job {number}", status=404)

    async def cancel_preheat(self, number: int) -> PreheatJob:
        """Mark it."""
        self.asked.append(("cancel", number))
        made = replace(await self.preheat_job(number), state="cancelled")
        self.jobs = [made if job.id == number else job for job in self.jobs]
        return made

    def _totals(self) -> Totals:
        """Much more than since the start."""
        times = 40 if self.pulled else 0
        return Totals(
            since="2026-10-02T08:00:00Z",
            served_from=ServedFrom(
                cache=120 * MIB * times, peers=310 * MIB * times, registry=31 * MIB * times
            ),
            registry_bytes=31 * MIB * times,
            peer_download_bytes=310 * MIB * times,
            peer_upload_bytes=744 * MIB * times,
        )

    def _cluster(self) -> ClusterStatus:
        ids = [member.id for member in self.members]
        leases = [
            Lease(name=name, holder=ids[n % len(ids)], epoch=epoch, expires_in_s=left)
            for n, (name, epoch, left) in enumerate(
                (("seeder-0", 3, 8.0), ("seeder-1", 1, 9.5), ("tracker-0", 2, 7.0), ("vip", 5, 6.0))
            )
        ]
        return ClusterStatus(
            name="production",
            leader=ids[0],
            term=7,
            members=tuple(self.members),
            voters=tuple(member.id for member in self.members if member.voter),
            leases=tuple(leases),
            vip=VipStatus(address="10.0.0.250/24", holder=ids[3 % len(ids)]),
        )

    def _member(self, n: int) -> MemberStatus:
        zone = ("eu-1", "eu-2", "us-1")[n % 3]
        roles = ["peer", "proxy"]
        roles += ["seeder"] if n < 2 else []
        roles += ["tracker"] if n == 2 else []
        return MemberStatus(
            id=node_id(n),
            name=f"{zone}-web-{n:04d}",
            address=f"10.{n % 3}.{n // 250}.{n % 250 + 1}",
            state="suspect" if n % 97 == 7 else "dead" if n % 101 == 9 else "alive",
            roles=tuple(sorted(roles)),
            zone=zone,
            rack=f"r{n % 12}",
            version="0.2.0" if n % 50 != 10 else "0.1.0",
            voter=n < 5,
            unchanged_for_s=float(self._random.randrange(5, 400_000)),
        )

    def _digest(self) -> str:
        return f"sha256:{self._random.getrandbits(256):064x}"

    def _peers(self, max_cells: int) -> tuple[PeerRate, ...]:
        chosen = [
            self._random.choice(self.members) for _ in range(self._random.randint(1, max_cells))
        ]
        return tuple(
            PeerRate(
                address=f"{member.address}:61007",
                node=member.id,
                rate=self._random.randrange(MIB, 12 * MIB),
            )
            for member in dict.fromkeys(chosen)
        )

    def _transfer(self, n: int) -> TransferStatus:
        size = self._random.randrange(2 * MIB, 900 * MIB)
        state = ("fetching", "fetching", "fetching", "sending", "waiting", "verifying")[n % 6]
        have = {"sending": size, "verifying": size, "waiting": 0}.get(
            state, int(size * self._random.random())
        )
        sources = self._peers(3) if state == "fetching" else ()
        children = self._peers(6) if state != "waiting" else ()
        rate = sum(peer.rate for peer in sources)
        return TransferStatus(
            digest=self._digest(),
            image=IMAGES[n % len(IMAGES)],
            size=size,
            have_bytes=have,
            state=state,
            source="peers" if sources and n % 7 else "registry" if state == "fetching" else "",
            download_rate=rate,
            upload_rate=sum(peer.rate for peer in children),
            sources=sources,
            receivers=children,
            age_s=float(n),
            eta_s=(size - have) / rate if rate else None,
        )

    def _blob(self, n: int) -> BlobStatus:
        size = self._random.randrange(500, 400 * MIB)
        whole = n % 9 != 4
        return BlobStatus(
            digest=self._digest(),
            size=size,
            have_bytes=size if whole else size // 3,
            image=IMAGES[n % len(IMAGES)],
            images=tuple(IMAGES[(n + m) % len(IMAGES)] for m in range(1 + n % 3)),
            pinned=n % 8 == 1,
            complete=whole,
        )

    def _image(self, n: int, name: str) -> ImageStatus:
        layers, size = 4 + n, (60 + 155 * n) * MIB
        return ImageStatus(
            image=name,
            digest=f"sha256:{n:064x}",
            layers=layers,
            have_layers=layers - n % 4 // 3,
            size=size,
            have_bytes=size - n % 4 // 3 * MIB,
            pinned=n == 1,
            last_pulled_s=None if n == 5 else 40.0 * 9**n,
            nodes=None if n == 4 else max(1, len(self.members) // (n + 1)),
        )


SETTINGS = (
    Setting(
        key="upload-limit",
        value="50MB",
        scope="node",
        changeable=True,
        help="Maximum upload rate to other hosts; 0 = unlimited",
    ),
    Setting(
        key="download-limit",
        value="0",
        scope="node",
        changeable=True,
        help="Maximum download rate from other hosts; 0 = unlimited",
    ),
    Setting(
        key="cache-size", value="20GiB", scope="node", changeable=True, help="Maximum cache size"
    ),
    Setting(key="log-level", value="info", scope="node", changeable=True, help="Minimum log level"),
    Setting(
        key="seeders",
        value="",
        default="2",
        scope="cluster",
        changeable=True,
        help="Number of seeders in the cluster",
    ),
    Setting(
        key="trackers",
        value="1",
        scope="cluster",
        changeable=False,
        help="Number of trackers in the cluster",
    ),
)
JOBS = (
    PreheatJob(
        id=8,
        image="ghcr.io/acme/checkout:2026.11.3",
        nodes="zone=eu-1",
        platform="linux/amd64",
        state="running",
        created_at="2026-11-21T09:30:12.000Z",
        updated_at="2026-11-21T09:30:20.000Z",
        digest="sha256:" + "1" * 64,
        blobs=6,
        size_bytes=240 * MIB,
        targets=tuple(
            PreheatTarget(
                node=node_id(3 * n),
                address=f"10.0.0.{n + 1}",
                state=state,
                blobs=blobs,
                have_bytes=blobs * 40 * MIB,
                error=error,
            )
            for n, (state, blobs, error) in enumerate(
                (
                    ("succeeded", 6, ""),
                    ("running", 4, ""),
                    ("failed", 1, "no space left: 120 MiB free, 240 MiB needed"),
                    ("pending", 0, ""),
                )
            )
        ),
    ),
    PreheatJob(
        id=7,
        image="docker.io/library/nginx:1.27",
        nodes="all",
        platform="",
        state="succeeded",
        created_at="2026-11-21T08:02:00.000Z",
        updated_at="2026-11-21T08:02:09.000Z",
        digest="sha256:" + "2" * 64,
        blobs=7,
        size_bytes=68 * MIB,
        targets=(
            PreheatTarget(
                node=node_id(0),
                address="10.0.0.1",
                state="succeeded",
                blobs=7,
                have_bytes=68 * MIB,
            ),
        ),
    ),
)


def _summary(member: MemberStatus, n: int) -> NodeSummary:
    unhealthy = member.zone == "eu-2" and n % 9 == 5
    return NodeSummary(
        id=member.id,
        served_from=ServedFrom(
            cache=n * 700 * MIB, peers=(40 + n % 13) * 500 * MIB, registry=(n % 5) * 900 * MIB
        ),
        registry_bytes=(n % 5) * 900 * MIB,
        in_rate=n % 7 * 9 * MIB,
        out_rate=n % 5 * 11 * MIB,
        cache_used_bytes=(3 + n % 17) * 1024 * MIB,
        cache_limit_bytes=20 * 1024 * MIB,
        warnings=int(unhealthy),
        subject="registry ghcr.io" if unhealthy else "",
        problem="registry ghcr.io does not answer" if unhealthy else "",
    )


def events(fleet: Fleet) -> list[Event]:
    """Recent events; the event log sets their ids and times."""
    row = fleet.transfers_now[0] if fleet.transfers_now else None
    digest = row.digest if row is not None else ""
    return [
        _event("member-joined", node_id(11), "us-1-web-0011 at 10.2.0.12 has joined"),
        _event("leader-changed", node_id(0), "eu-1-web-0000 leads, term 7"),
        _event("lease-changed", "vip", "vip is held by eu-1-web-0003"),
        _event("download-started", digest, f"fetching {IMAGES[0]}"),
        _event("blob-added", digest, f"{IMAGES[4]} is complete: 48.1 MiB"),
        _event("member-suspect", node_id(7), "eu-2-web-0007 at 10.1.0.8 does not answer"),
        _log(
            "warning", "swarm.session", "parent 10.1.0.5 sends nothing: taking the next one", "r1f3"
        ),
        _log("info", "proxy.mirror", "GET /v2/library/nginx/manifests/1.27 200", "r1f4"),
        _log("error", "registry.upstream", "ghcr.io answered 503 three times", "r1f5"),
        _log("debug", "tracker.service", "announce of 10.2.0.12", ""),
        _event("setting-changed", "upload-limit", "upload-limit is 50MB"),
    ]


def _event(kind: str, subject: str, text: str) -> Event:
    return Event(kind=kind, subject=subject, text=text)


def _log(level: str, logger: str, text: str, request: str) -> Event:
    line = LogLine(level=level, logger=logger, request=request)
    return Event(kind="log", subject=line.logger, text=text, log=line)
