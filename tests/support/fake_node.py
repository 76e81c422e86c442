"""The real control API over the invented, deterministic state of a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from itertools import count
from random import Random
from typing import Self

from aiohttp import ClientSession, web
from msgspec.structs import replace

from eagle_node.api import schema
from eagle_node.api.access import Access, AccessPolicy
from eagle_node.api.events import EventLog
from eagle_node.api.rollouts import (
    Bottleneck,
    PullExplanation,
    PullExplanations,
    PullSource,
    PullWait,
    Rollout,
    Rollouts,
    SourceChange,
)
from eagle_node.api.routes import BlobQuery, ImageQuery, Route
from eagle_node.api.schema import Event, PreheatJob, PreheatTarget, ServedFrom, Setting
from eagle_node.api.server import ApiError, Forwarder, build_api
from eagle_node.common.metrics import Metrics
from eagle_node.rollouts.board import Board
from tests.support import MIB
from tests.support.simulated_wave import SimulatedWave, node_id

IMAGES = (
    "docker.io/library/nginx:1.27",
    "ghcr.io/acme/checkout:2026.11.3",
    "quay.io/prometheus/prometheus:v3.1.0",
    "registry.example:5000/ml/llama-serving:cuda12",
    "docker.io/library/postgres:17",
    "ghcr.io/acme/search-indexer:8f3c2d1",
)


def problem(level: str, text: str) -> schema.NodeProblem:
    return schema.NodeProblem(level=level, subject="node", text=text, remedy="restart it")


class FakeNode:
    """Member ``at`` of a cluster. Within ``async with`` its control API listens at `url`."""

    anonymous = Access.FULL
    """What a caller may do while there is no token."""

    def __init__(
        self, members: int = 12, transfers: int = 5, blobs: int = 40, at: int = 2, token: str = ""
    ) -> None:
        self._random, self._token, self._port = Random(20261121), token or None, 0
        self.members = [self._member(n) for n in range(members)]
        self.here = self.members[at]
        self.transfer_rows = [self._transfer(n) for n in range(transfers)]
        self.blob_rows = {row.digest: row for row in map(self._blob, range(blobs))}
        self.image_rows = {name: self._image(n) for n, name in enumerate(IMAGES)}
        self.setting_rows = {row.key: row for row in SETTINGS}
        self.jobs = {job.id: job for job in JOBS}
        self.found_problems: list[schema.NodeProblem] = []
        self.has_key = self.has_served = True
        self.error: Exception | None = None
        """What `status` raises."""
        self.tracker_error: Exception | None = None
        """What `rollouts` raises."""
        self.now = 22
        self.wave_bytes = 800 * MIB
        self.others: dict[str, str | ApiError] = {}
        """The API's URL of other nodes, or the error of a request for them."""
        self.past_events: Sequence[Event] = EVENTS
        """What a test may publish before it starts."""
        self.changes: list[object] = []
        """The changes that were requested."""
        self.metrics, ticks = Metrics(), count(1)
        self.events = EventLog(clock=lambda: f"2026-11-21T09:00:{next(ticks) % 60:02d}.000Z")

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._port}"

    async def __aenter__(self) -> Self:
        """Listen; after `stop`, at the same port."""
        self._session = ClientSession(auto_decompress=False)
        anonymous = Access.HEALTH if self._token else self.anonymous
        policy = AccessPolicy(anonymous=anonymous, token=lambda: self._token)
        app = build_api(self, self.metrics, self.events, policy=policy, ask_node=self._forward)
        self.runner = web.AppRunner(app, shutdown_timeout=0.1)
        await self.runner.setup()
        await web.TCPSite(self.runner, "127.0.0.1", self._port).start()
        self._port = self.runner.addresses[0][1]
        return self

    async def stop(self, *_: object) -> None:
        await self.runner.cleanup()
        await self._session.close()

    start, __aexit__ = __aenter__, stop

    async def _forward(self, route: Route, request: web.Request) -> web.StreamResponse:
        node = request.match_info["node"]
        other = self.others.get(node, ApiError("the cluster has no such node", status=404))
        if isinstance(other, ApiError):
            raise other
        return await Forwarder(self._session).forward(route, request, other, to=node)

    async def status(self) -> schema.Status:
        if self.error:
            raise self.error
        ids, mib = [member.id for member in self.members], MIB * self.has_served
        same = ("id", "address", "roles", "zone", "rack", "version", "name")
        moved = {"registry_bytes": 31, "peer_download_bytes": 310, "peer_upload_bytes": 744}
        leases = [
            schema.Lease(name=name, holder=ids[n % len(ids)], epoch=1)
            for n, name in enumerate(("seeder-0", "seeder-1", "tracker-0", "vip"))
        ]
        return schema.Status(
            node=schema.NodeStatus(uptime_s=93784.5, **{n: getattr(self.here, n) for n in same}),
            cluster=schema.ClusterStatus(
                name="production",
                leader=ids[0],
                term=7,
                members=tuple(self.members),
                voters=tuple(ids[:5]),
                leases=tuple(leases),
                vip=schema.VipStatus(address="10.0.0.250/24", holder=leases[3].holder),
            ),
            traffic=schema.TrafficStatus(
                served_bytes=389 * mib,
                served_from=ServedFrom(cache=48 * mib, peers=310 * mib, registry=31 * mib),
                last_served_s=3.0 if mib else None,
                **{name: amount * MIB for name, amount in moved.items()},
            ),
            cache=schema.CacheStatus(used_bytes=12_700 * MIB, limit_bytes=20_480 * MIB, blobs=231),
            totals=schema.Totals(
                since="2026-10-02T08:00:00Z",
                served_from=ServedFrom(cache=4800 * mib, peers=12_400 * mib, registry=1240 * mib),
                **{name: 40 * amount * mib for name, amount in moved.items()},
            ),
            problems=tuple(self.found_problems),
        )

    async def problems(self) -> list[schema.NodeProblem]:
        return self.found_problems

    async def cluster(self) -> schema.ClusterSummary:
        if not self.has_key:
            return schema.ClusterSummary(nodes=(), error="only with a cluster key")
        alive = [each for each in self.members if each.state == "alive"]
        return schema.ClusterSummary(nodes=tuple(map(_summary, alive, count())))

    async def transfers(self) -> schema.Transfers:
        return schema.Transfers(transfers=tuple(self.transfer_rows))

    @cached_property
    def board(self) -> Board:
        """One roll-out has ended, and `wave` has run for 22 seconds."""
        board = Board()
        earlier = SimulatedWave(board, IMAGES[0], min(4, len(self.members)), 68 * MIB, start=-300)
        self.wave = SimulatedWave(board, IMAGES[3], len(self.members), self.wave_bytes)
        for now in range(-300, -280):
            earlier.report(now)
        for now in range(2, self.now + 1, 1 if len(self.members) < 100 else 10):
            self.wave.report(now)
        return board

    async def rollouts(self) -> Rollouts:
        if self.tracker_error:
            raise self.tracker_error
        return self.board.rollouts(self.now)

    async def rollout(self, name: str) -> Rollout:
        if (found := self.board.rollout(name, self.now)) is None:
            raise ApiError(f"there is no roll-out {name}", status=404)
        return found

    async def pulls(self) -> PullExplanations:
        return PullExplanations(pulls=(replace(PULL, id=2, image=IMAGES[1]), PULL))

    async def history(self) -> schema.History:
        """A burst of pulls that began two minutes ago."""
        random = Random(7)
        noise = [random.uniform(0.75, 1.0) for _ in range(180)]
        burst = [0] * 60 + [min(n * 5, 90) for n in range(1, 61)] + [88] * 60
        peers = [int(rate * MIB * factor) for rate, factor in zip(burst, noise, strict=True)]
        return schema.History(
            interval_s=1.0,
            from_registries=tuple(int(9 * MIB * f) * (50 < n < 70) for n, f in enumerate(noise)),
            from_peers=tuple(peers),
            to_peers=tuple(int(rate * 0.6) for rate in reversed(peers)),
            served=tuple(int(rate * 0.3) for rate in peers),
        )

    async def blobs(self, query: BlobQuery) -> schema.Blobs:
        """Those that match, the last one first."""
        self.blob_query = query
        found = [row for row in reversed(self.blob_rows.values()) if query.q in row.image]
        total_bytes, page = sum(row.size for row in found), tuple(found[: query.limit])
        return schema.Blobs(blobs=page, total=len(found), total_bytes=total_bytes)

    async def act(self, digest: str, action: str) -> schema.BlobAction:
        self.changes.append((digest, action))
        if action != "evict":
            self.blob_rows[digest] = replace(self.blob_rows[digest], pinned=action == "pin")
        elif self.blob_rows[digest].pinned:
            raise ApiError("it is pinned: unpin it first", status=409)
        else:
            del self.blob_rows[digest]
        return schema.BlobAction(digest=digest, action=action, text=f"{action}: done")

    async def images(self, query: ImageQuery) -> schema.Images:
        return schema.Images(
            images=tuple(r for r in self.image_rows.values() if query.q in r.image)
        )

    async def act_on_image(self, action: str, request: schema.ImageRequest) -> schema.ImageAction:
        self.changes.append((image := request.image, action))
        self.image_rows[image] = replace(self.image_rows[image], pinned=action == "pin")
        if action == "evict":
            del self.image_rows[image]
        return schema.ImageAction(image=image, action=action, text=f"{action}: done")

    async def imports(self, query: ImageQuery) -> schema.Imports:
        return schema.Imports(imports=())

    async def remove_import(self, request: schema.ImageRequest) -> schema.ImageAction:
        return schema.ImageAction(image=request.image, action="remove", text="removed")

    async def settings(self) -> schema.Settings:
        return schema.Settings(settings=tuple(self.setting_rows.values()))

    async def change(self, change: schema.SettingChange) -> schema.Settings:
        if not change.value[:1].isdigit():
            raise ApiError(f"{change.key}: {change.value!r} is not a size", status=400)
        self.changes.append((change.key, change.value))
        self.setting_rows[change.key] = replace(self.setting_rows[change.key], value=change.value)
        return await self.settings()

    async def preheat(self, request: schema.PreheatRequest) -> PreheatJob:
        self.changes.append((request.image, request.nodes, request.platform))
        number = max(self.jobs) + 1
        self.jobs[number] = replace(JOBS[0], id=number, image=request.image, state="pending")
        return self.jobs[number]

    async def preheat_jobs(self) -> schema.PreheatJobs:
        return schema.PreheatJobs(jobs=tuple(self.jobs.values()))

    async def preheat_job(self, number: int) -> PreheatJob:
        if number not in self.jobs:
            raise ApiError(f"there is no preheat job {number}", status=404)
        return self.jobs[number]

    async def cancel_preheat(self, number: int) -> PreheatJob:
        self.jobs[number] = replace(self.jobs[number], state="cancelled")
        return self.jobs[number]

    def _member(self, n: int) -> schema.MemberStatus:
        zone = ("eu-1", "eu-2", "us-1")[n % 3]
        return schema.MemberStatus(
            id=node_id(n),
            name=f"{zone}-web-{n:04d}",
            address=f"10.{n % 3}.{n // 250}.{n % 250 + 1}",
            state="suspect" if n % 97 == 7 else "dead" if n % 101 == 9 else "alive",
            roles=("peer", "proxy", *("seeder", "seeder", "tracker")[n : n + 1]),
            zone=zone,
            rack=f"r{n % 12}",
            version="0.2.0" if n % 50 != 10 else "0.1.0",
            voter=n < 5,
            unchanged_for_s=float(self._random.randrange(5, 400_000)),
        )

    def _peers(self, most: int) -> tuple[schema.PeerRate, ...]:
        chosen = [self._random.choice(self.members) for _ in range(self._random.randint(1, most))]
        rates = {each: self._random.randrange(MIB, 12 * MIB) for each in dict.fromkeys(chosen)}
        return tuple(schema.PeerRate(address=m.address, node=m.id, rate=rates[m]) for m in rates)

    def _transfer(self, n: int) -> schema.TransferStatus:
        size, share = self._random.randrange(2 * MIB, 900 * MIB), self._random.random()
        state = ("fetching", "fetching", "fetching", "sending", "waiting", "verifying")[n % 6]
        have = {"fetching": int(size * share), "waiting": 0}.get(state, size)
        sources = self._peers(3) if state == "fetching" else ()
        receivers = self._peers(6) if state != "waiting" else ()
        rate = sum(peer.rate for peer in sources)
        return schema.TransferStatus(
            digest=f"sha256:{self._random.getrandbits(256):064x}",
            image=IMAGES[n % 6],
            size=size,
            have_bytes=have,
            state=state,
            source="" if not sources else "peers" if n % 7 else "registry",
            download_rate=rate,
            upload_rate=sum(peer.rate for peer in receivers),
            sources=sources,
            receivers=receivers,
            age_s=float(n),
            eta_s=(size - have) / rate if rate else None,
        )

    def _blob(self, n: int) -> schema.BlobStatus:
        size, is_complete = self._random.randrange(500, 400 * MIB), n % 9 != 4
        return schema.BlobStatus(
            digest=f"sha256:{self._random.getrandbits(256):064x}",
            size=size,
            have_bytes=size if is_complete else size // 3,
            image=IMAGES[n % 6],
            images=tuple(IMAGES[(n + more) % 6] for more in range(1 + n % 3)),
            pinned=n % 8 == 1,
            complete=is_complete,
        )

    def _image(self, n: int) -> schema.ImageStatus:
        return schema.ImageStatus(
            image=IMAGES[n],
            digest=f"sha256:{n:064x}",
            layers=4 + n,
            have_layers=4 + n - (n == 3),
            size=(60 + 155 * n) * MIB,
            have_bytes=(60 + 155 * n - (n == 3)) * MIB,
            pinned=n == 1,
            last_pulled_s=None if n == 5 else 40.0 * 9**n,
            nodes=None if n == 4 else max(1, len(self.members) // (n + 1)),
        )


class IdleNode(FakeNode):
    """Of a new cluster of three healthy nodes, through which nothing has been pulled."""

    def __init__(self) -> None:
        super().__init__(members=3, transfers=0, blobs=0)
        self.has_served = False
        self.image_rows = {}
        self.jobs = {}
        self.board = Board()
        self.past_events = EVENTS[1:3]

    async def cluster(self) -> schema.ClusterSummary:
        unused = {"served_from": ServedFrom(cache=0, peers=0, registry=0), "registry_bytes": 0}
        unused |= {"in_rate": 0, "out_rate": 0, "cache_used_bytes": 0}
        nodes = (await super().cluster()).nodes
        return schema.ClusterSummary(nodes=tuple(replace(each, **unused) for each in nodes))

    async def history(self) -> schema.History:
        """It has measured its bandwidth once."""
        rates = (0,) * 170 + (2 * MIB,) + (0,) * 9
        none = (0,) * len(rates)
        return schema.History(
            interval_s=1.0, from_registries=none, from_peers=rates, to_peers=rates, served=none
        )


def _summary(member: schema.MemberStatus, n: int) -> schema.NodeSummary:
    """Every third node of eu-2 has a warning."""
    has_warning, registry = member.zone == "eu-2" and n % 9 == 5, n % 5 * 900 * MIB
    peers = (40 + n % 13) * 500 * MIB
    return schema.NodeSummary(
        id=member.id,
        served_from=ServedFrom(cache=n * 700 * MIB, peers=peers, registry=registry),
        registry_bytes=registry,
        peer_download_bytes=peers,
        peer_upload_bytes=peers,
        in_rate=n % 7 * 9 * MIB,
        out_rate=n % 5 * 11 * MIB,
        cache_used_bytes=(3 + n % 17) << 30,
        cache_limit_bytes=20 << 30,
        warnings=int(has_warning),
        subject="registry ghcr.io" if has_warning else "",
        problem="registry ghcr.io does not answer" if has_warning else "",
    )


SETTINGS = [
    Setting(key=key, value=value, scope=scope, changeable=key != "trackers", help=text, default="2")
    for key, value, scope, text in (
        ("upload-limit", "10066328", "node", "Maximum upload rate to other hosts; 0 = unlimited"),
        ("download-limit", "0", "node", "Maximum download rate from other hosts; 0 = unlimited"),
        ("cache-size", "20GiB", "node", "Maximum cache size"),
        ("log-level", "info", "node", "Minimum log level"),
        ("seeders", "", "cluster", "Number of seeders in the cluster"),
        ("trackers", "1", "cluster", "Number of trackers in the cluster"),
    )
]


def _target(n: int, state: str, blobs: int, error: str = "") -> PreheatTarget:
    node, host, have = node_id(3 * n), f"10.0.0.{n + 1}", blobs * 40 * MIB
    return PreheatTarget(
        node=node, address=host, state=state, blobs=blobs, have_bytes=have, error=error
    )


_RUNNING = PreheatJob(
    id=8,
    image=IMAGES[1],
    nodes="zone=eu-1",
    platform="linux/amd64",
    state="running",
    created_at="2026-11-21T09:30:12.000Z",
    updated_at="2026-11-21T09:30:20.000Z",
    digest="sha256:" + "1" * 64,
    blobs=6,
    size_bytes=240 * MIB,
    targets=(
        _target(0, "succeeded", 6),
        _target(1, "running", 4),
        _target(2, "failed", 1, "no space left: 120 MiB free, 240 MiB needed"),
        _target(3, "pending", 0),
    ),
)
_DONE = replace(_RUNNING, id=7, image=IMAGES[0], nodes="all", state="succeeded")
JOBS = (_RUNNING, replace(_DONE, size_bytes=68 * MIB, targets=_DONE.targets[:1]))


def _wait(cause: str, shares: Sequence[float], name: str = "") -> PullWait:
    bottleneck = Bottleneck(cause=cause, name=name)
    return PullWait(bottleneck=bottleneck, seconds=sum(shares) / 2, shares=tuple(shares))


def _source(name: str, mib: int, start_s: float, stop_s: float) -> PullSource:
    rate, is_origin = int(mib * MIB / (stop_s - start_s)), "." in name
    return PullSource(
        name=name, is_origin=is_origin, bytes=mib * MIB, rate=rate, start_s=start_s, stop_s=stop_s
    )


PULL = PullExplanation(
    id=1,
    image=IMAGES[3],
    client="containerd/v2.1.0",
    state="done",
    age_s=95.0,
    seconds=20.0,
    served_from=ServedFrom(cache=12 * MIB, peers=310 * MIB, registry=31 * MIB),
    conclusion="Of 20.0 s for 353.0 MiB, it waited 59 % for the link of eu-1-web-0000.",
    waits=(
        _wait("link", [0] * 2 + [0.9] * 26 + [0] * 12, name="eu-1-web-0000"),
        _wait("origin", [0] * 28 + [1] * 9 + [0] * 3),
        _wait("client", [0] * 2 + [0.1] * 26 + [0] * 9 + [1] * 3, name="us-1-web-0002"),
        _wait("permission", [1] * 2 + [0] * 38),
    ),
    sources=(_source("eu-1-web-0000", 310, 1.0, 14.0), _source("registry.example", 31, 14.0, 18.5)),
    changes=(
        SourceChange(
            at_s=14.0,
            digest="sha256:" + "5e" * 32,
            reason="node 10.0.0.1:14301 does not answer; falling back to the registry",
        ),
    ),
)


def event(kind: str, text: str = "", subject: str = "s") -> Event:
    return Event(kind=kind, subject=subject, text=text)


def log_event(level: str, logger: str, text: str, request: str = "") -> Event:
    line = schema.LogLine(level=level, logger=logger, request=request)
    return Event(kind="log", subject=logger, text=text, log=line)


EVENTS = (
    event("member-joined", "us-1-web-0011 at 10.2.0.12 has joined"),
    event("leader-changed", "eu-1-web-0000 leads, term 7"),
    event("lease-changed", "vip is held by eu-1-web-0003"),
    event("download-started", f"fetching {IMAGES[0]}"),
    event("blob-added", f"{IMAGES[4]} is complete: 48.1 MiB"),
    event("member-suspect", "eu-2-web-0007 at 10.1.0.8 does not answer"),
    log_event(
        "warning", "swarm.session", "parent 10.1.0.5 sends nothing: taking the next one", "r1f3"
    ),
    log_event("info", "proxy.mirror", "GET /v2/library/nginx/manifests/1.27 200", "r1f4"),
    log_event("error", "registry.upstream", "ghcr.io answered 503 three times", "r1f5"),
    log_event("debug", "tracker.service", "announce of 10.2.0.12"),
    event("setting-changed", "upload-limit is 50MB"),
)
