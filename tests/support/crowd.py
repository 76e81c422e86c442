"""Hundreds of hosts in one process, for real seeders and trackers.

Each host has a node's own clients and connections, and makes the calls of a pull. It transfers no
large blob: that counts as complete when the seeder has sent its verdict.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_network
from itertools import cycle
from pathlib import Path

from msgspec.structs import replace

from eagle_node.common.errors import EagleError
from eagle_node.common.layout import segment_count
from eagle_node.common.net import Address, new_session
from eagle_node.common.ranges import ByteRange
from eagle_node.common.tasks import TaskSet, background, map_concurrently
from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.download.peers import PAUSE_S
from eagle_node.peer.client import SeederClient
from eagle_node.peer.health import PeerHealth
from eagle_node.peer.protocol import BlobName, FetchCall, Header, Reply
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import BlobRef, Repository, parse_reference
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from eagle_node.security.trust import Trust
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, HeldBlob, NodeInfo, PlanRequest, checksum_of
from tests.support import http
from tests.support.images import MANIFEST_TYPE, Descriptor, Image
from tests.support.netns import Network
from tests.support.node import Node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY
from tests.support.waiting import until

_REPOSITORY = Repository(NAME, REPOSITORY)
_ANNOUNCE_S = 4.0
"""A node announces its progress at this interval, unless a tracker is busy."""
_HOSTS_IN_RACK = 40
_ADDRESSES = ip_network("10.200.0.0/16")


@dataclass(slots=True)
class Tally:
    """What all hosts have seen."""

    header_waits_s: list[float] = field(default_factory=list)
    plan_waits_s: list[float] = field(default_factory=list)
    """Those for the first plan of each blob."""
    failures: Counter[str] = field(default_factory=Counter)
    """Failed calls, by their errors. None is repeated."""

    @contextmanager
    def counting_failure(self) -> Iterator[None]:
        try:
            yield
        except EagleError as error:
            self.failures[str(error)] += 1

    async def until_answered(self, calls: int) -> None:
        """Wait until so many calls have got their headers, or have failed."""
        await until(
            lambda: len(self.header_waits_s) + self.failures.total() >= calls,
            what=f"the headers of {calls} calls",
            timeout=300,
        )


class CrowdHost:
    """One host. `crowd` makes it."""

    def __init__(
        self, number: int, client: SeederClient, tracker: TrackerClient, tally: Tally
    ) -> None:
        self.info = NodeInfo(
            node_id=_node_id(number),
            host=_address(number),
            port=14301,
            rack=f"rack-{number // _HOSTS_IN_RACK}",
        )
        self.tracker = tracker
        self._client = client
        self._tally = tally
        self._held: dict[Digest, HeldBlob] = {}
        self._announced: dict[Digest, HeldBlob] = {}

    async def announce(self) -> None:
        """Tell the tracker of the new blobs."""
        held = dict(self._held)
        announcement = Announcement(
            node=self.info,
            replaces_all=not self._announced,
            blobs=tuple(row for digest, row in held.items() if digest not in self._announced),
            previous=checksum_of(self._announced),
            checksum=checksum_of(held),
        )
        with self._tally.counting_failure():
            await self.tracker.announce(announcement)
            self._announced = held

    async def pull(self, seeders: Sequence[Node], image: Image, *, at_once: int) -> None:
        """Ask for the manifest, then for ``at_once`` blobs at a time. Seeders own them in turns."""
        owners = dict(zip(image.blobs, cycle(seeders)))

        async def fetch(blob: Descriptor) -> None:
            await self.fetch(owners[blob], blob)

        async with background(self._keep_announcing(), name="announcements"):
            await self._resolve(seeders[0], image)
            await map_concurrently(fetch, image.blobs, limit=at_once)
        await self.announce()

    async def _resolve(self, seeder: Node, image: Image) -> None:
        for method, name in (("HEAD", "latest"), ("GET", image.digest)):
            reference = parse_reference(name)
            query = ManifestQuery(_REPOSITORY, reference, method, (MANIFEST_TYPE,), ANONYMOUS)
            with self._tally.counting_failure():
                await self._client.manifest(_peer_port(seeder), query)

    async def _keep_announcing(self) -> None:
        while True:
            await asyncio.sleep(self.tracker.progress_interval_s(_ANNOUNCE_S))
            await self.announce()

    async def fetch(self, seeder: Node, blob: Descriptor, *, has_plan: bool = True) -> None:
        """Make the calls for one blob. Without a plan, no real node gets this host as a parent."""
        digest = Digest(blob.digest)
        call = replace(self._call_for(blob), accepts_stream=True, accepts_body=True)
        with self._tally.counting_failure():
            async with TaskSet() as tasks, aclosing(self._replies(seeder, call)) as replies:
                async for reply in replies:
                    if has_plan and isinstance(reply, Header):
                        await self._request_plan(digest, reply, tasks)
            self._held[digest] = HeldBlob(digest=digest, size=blob.size)

    async def fetch_range(self, seeder: Node, blob: Descriptor, run: ByteRange) -> None:
        """Make the call for one range, which a lazy snapshotter causes."""
        call = replace(self._call_for(blob), start=run.start, stop=run.stop)
        with self._tally.counting_failure():
            async for _ in self._replies(seeder, call):
                pass

    def _call_for(self, blob: Descriptor) -> FetchCall:
        name = BlobName.of(BlobRef(_REPOSITORY, Digest(blob.digest)))
        return FetchCall(blob=name, node=self.info, accepts_referral=True)

    async def _replies(self, seeder: Node, call: FetchCall) -> AsyncGenerator[Reply]:
        began = time.monotonic()
        async with aclosing(self._client.stream(_peer_port(seeder), call, ANONYMOUS)) as replies:
            async for reply in replies:
                if isinstance(reply, Header):
                    self._tally.header_waits_s.append(time.monotonic() - began)
                yield reply

    async def _request_plan(self, digest: Digest, header: Header, tasks: TaskSet) -> None:
        if segment_count(header.size) <= 1:
            return
        seeder = header.node.node_id
        request = PlanRequest(node=self.info, digest=digest, size=header.size, seeder=seeder)
        began = time.monotonic()
        plan = await self.tracker.plan(request)
        self._tally.plan_waits_s.append(time.monotonic() - began)
        tasks.spawn(self._follow_plan(replace(request, known_revision=plan.revision)), name="plan")

    async def _follow_plan(self, request: PlanRequest) -> None:
        with self._tally.counting_failure():
            while True:
                await asyncio.sleep(PAUSE_S)
                plan = await self.tracker.plan(request)
                request = replace(request, known_revision=plan.revision)


@asynccontextmanager
async def crowd(
    count: int, net: Network, trackers: Sequence[Node], tally: Tally
) -> AsyncIterator[list[CrowdHost]]:
    """So many hosts that have the cluster key of ``trackers``, and have announced themselves.

    Their addresses are behind the host ``crowd``. This thread is in its namespace during the block.
    """
    router = net["crowd"]
    await router.ip(f"route add local {_ADDRESSES} dev lo")
    for host in net.hosts:
        if host is not router:
            await host.ip(f"route add {_ADDRESSES} via {router.address}")
    identity = NodeIdentity(ClusterKeyFile(Path(trackers[0].key_flags[1])).keys)
    urls = [each.tracker_url.replace("http:", "https:") for each in trackers]
    hosts = []
    async with AsyncExitStack() as stack:
        stack.enter_context(http.entered(router.namespace))
        for number in range(count):
            health = PeerHealth(is_member=lambda _: True)
            calls = SeederClient(
                _node_id(number), identity=identity, trust=Trust.KEY, health=health
            )
            await stack.enter_async_context(calls)
            source = socket.getaddrinfo(_address(number), 0, type=socket.SOCK_STREAM)
            calls.connector._local_addr_infos = [*source]  # noqa: SLF001 - a node has one address
            session = partial(new_session, calls.connector, connector_owner=False)
            plans = TrackerClient(urls, open_session=session, is_alive=health.is_alive)
            hosts.append(CrowdHost(number, calls, await stack.enter_async_context(plans), tally))
        await map_concurrently(CrowdHost.announce, hosts, limit=16)
        yield hosts


def _peer_port(node: Node) -> Address:
    return Address(node.host, node.port("seeder"))


def _node_id(number: int) -> NodeId:
    return NodeId(digest_of(b"%d" % number)[-32:])


def _address(number: int) -> str:
    return str(_ADDRESSES[number + 1])
