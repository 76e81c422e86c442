"""The download manager opens a blob only for clients whom its origin would serve."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from eagle_node.cache.external import ExternalBlob, FileIdentity
from eagle_node.common.errors import Denied, DigestMismatch, Unavailable
from eagle_node.common.net import Address
from eagle_node.common.ranges import ByteRange
from eagle_node.common.values import NodeId, digest_of
from eagle_node.config.config import Config
from eagle_node.download.download import BlobRequest, Download
from eagle_node.download.manager import OpenBlob
from eagle_node.download.own_node import OwnNode
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import Repository
from eagle_node.registry.responses import BlobPermission
from tests.integration.download.builders import (
    LOOPBACK,
    OTHER_REPOSITORY,
    RIGHT,
    WRONG,
    LocalNode,
    Nodes,
    blob_of,
    refusal,
)
from tests.support import MIB
from tests.support.layers import random_bytes
from tests.support.waiting import until

SIZE = 3 * MIB + 9
DATA = random_bytes(SIZE)
BLOB = blob_of(DATA)
FALSE = bytes(SIZE)


async def test_a_cached_blob_needs_the_permission_of_its_origin(node: LocalNode) -> None:
    source = await node.add(DATA)
    assert await node.read(BLOB) == DATA
    for who in (WRONG, ANONYMOUS):
        for is_whole in (True, False):
            with pytest.raises(Denied):
                await node.open(BLOB, who, is_whole=is_whole)
    assert source.opened == []


async def test_a_download_authorizes_only_the_client_that_started_it(
    nodes: Nodes, node: LocalNode
) -> None:
    """A concurrent check of this client waits for the download: the origin is not asked twice."""
    source = node.origins.add(DATA)
    source.may_answer.clear()
    first = nodes.start_reading(node, BLOB)
    second = asyncio.create_task(node.manager.size(BLOB, RIGHT))
    await source.until(opened=1)
    with pytest.raises(Denied):
        await node.open(BLOB, WRONG)
    source.may_answer.set()
    assert (await first, await second) == (DATA, SIZE)
    assert node.origins.checked == [WRONG]


async def test_a_failed_download_authorizes_no_client(nodes: Nodes, node: LocalNode) -> None:
    node.origins.add(DATA).refusals = {0: refusal()}
    first = nodes.start_reading(node, BLOB)
    second = asyncio.create_task(node.manager.size(BLOB, RIGHT))
    with pytest.raises(Denied):
        await first
    assert await second == SIZE
    assert node.origins.checked == [RIGHT]


async def test_joining_a_download_does_not_renew_a_permission(nodes: Nodes) -> None:
    """Otherwise a client that keeps reading would never be checked again."""
    times = [0.0]
    node = await nodes.start(clock=lambda: times[-1])
    node.origins.add(DATA, hold_at=0)
    for now, checks in ((0.0, 0), (200.0, 0), (400.0, 1)):
        times.append(now)
        with await node.open(BLOB):
            assert len(node.origins.checked) == checks


async def test_a_denial_reaches_only_the_client_that_started_the_download(
    nodes: Nodes, node: LocalNode
) -> None:
    """The credentials of a client that has joined do not serve the first one."""
    source = node.origins.add(DATA)
    source.may_answer.clear()
    denied = nodes.start_reading(node, BLOB, who=WRONG)
    allowed = nodes.start_reading(node, BLOB)
    await until(lambda: node.origins.checked)
    source.may_answer.set()
    with pytest.raises(Denied):
        await denied
    assert await allowed == DATA
    assert node.origins.fetched == [WRONG, RIGHT]


@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_failing_repository_does_not_fail_a_client_of_another(
    nodes: Nodes, node: LocalNode, has_begun: bool
) -> None:
    """A registry may be a proxy for some repositories, and their layers may be in its own too."""
    other = Repository(BLOB.registry, "healthy")
    node.origins.add(DATA, repository=other)
    failing = node.origins.add(DATA, hold_at=0)
    failing.breaks = {0: 1}
    failing.refusals = dict.fromkeys(range(has_begun, 99), Unavailable("it answers 502"))
    if not has_begun:
        failing.may_answer.clear()
    first = nodes.start_reading(node, BLOB)
    await failing.until(opened=1)
    later = nodes.start_reading(node, blob_of(DATA, other))
    await until(lambda: node.origins.checked)
    failing.may_answer.set()
    failing.may_send.set()
    assert await later == DATA
    await asyncio.gather(first, return_exceptions=True)


async def test_no_client_gets_the_refusal_of_another_repository(
    nodes: Nodes, node: LocalNode
) -> None:
    """A host would revoke its client's permission at such an answer of its seeder."""
    other = Repository(BLOB.registry, "refusing")
    node.origins.add(DATA, repository=other).refusals = {0: refusal()}
    failing = node.origins.add(DATA, hold_at=0)
    failing.breaks = {0: 1}
    failing.refusals = dict.fromkeys(range(1, 99), Unavailable("it answers 502"))
    first = nodes.start_reading(node, BLOB)
    await failing.until(opened=1)
    later = nodes.start_reading(node, blob_of(DATA, other))
    await until(lambda: node.origins.checked)
    failing.may_send.set()
    with pytest.raises(Unavailable, match="502"):
        await first
    await asyncio.gather(later, return_exceptions=True)


async def test_clients_that_leave_before_the_size_is_known_do_not_affect_the_others(
    nodes: Nodes, node: LocalNode
) -> None:
    source = node.origins.add(DATA)
    source.may_answer.clear()
    clients = [nodes.start_reading(node, BLOB) for _ in range(5)]
    await source.until(opened=1)
    for task in clients[:3]:
        task.cancel()
    source.may_answer.set()
    assert await asyncio.gather(*clients[3:]) == [DATA, DATA]
    await node.until_idle()
    assert await node.cache.space.drop(BLOB.digest)


async def test_the_size_of_a_verified_copy_corrects_that_of_the_origin(node: LocalNode) -> None:
    await node.add(DATA)
    node.origins.head = BlobPermission(size=1)
    assert await node.manager.size(BLOB, RIGHT) == SIZE


async def test_asking_for_the_size_downloads_nothing(node: LocalNode) -> None:
    source = node.origins.add(DATA)
    assert await node.manager.size(BLOB, RIGHT) == SIZE
    with pytest.raises(Denied):
        await node.manager.size(BLOB, WRONG)
    assert source.opened == []


@pytest.mark.parametrize("is_its_copy", [True, False])
async def test_only_the_origins_own_copy_tells_a_size_that_it_does_not_state(
    node: LocalNode, is_its_copy: bool
) -> None:
    await node.add(DATA, BLOB.repository if is_its_copy else OTHER_REPOSITORY)
    node.origins.head = BlobPermission(size=None)
    assert await node.manager.size(BLOB, RIGHT) == (SIZE if is_its_copy else None)


@pytest.mark.parametrize(
    "head", [BlobPermission(size=None), Denied("no HEAD", status=405, code="UNSUPPORTED")]
)
async def test_a_range_of_a_blob_of_unknown_size_fetches_all_of_it(
    node: LocalNode, head: BlobPermission | Denied
) -> None:
    source = node.origins.add(DATA)
    node.origins.head = head
    assert await node.read(BLOB, ByteRange(MIB, MIB + 5)) == DATA[MIB : MIB + 5]
    await node.until_idle()
    assert source.opened[0] == (0, None)
    assert node.cache.is_whole(BLOB.digest)


async def test_fetching_a_cached_blob_asks_nobody(node: LocalNode) -> None:
    node.origins.add(DATA)
    for _ in range(2):
        await node.manager.fetch(BLOB, RIGHT)
        assert node.cache.is_whole(BLOB.digest)
    assert (node.origins.fetched, node.origins.checked) == ([RIGHT], [])


def test_all_nodes_ask_the_same_seeder_first() -> None:
    """The order depends only on the digest and the set of seeders."""
    seeders = (Address("192.0.2.1", 1), Address("192.0.2.2", 1))
    ports = {"seeder": 0, "tracker": 0}
    firsts = []
    for order in (seeders, seeders[::-1]):
        config = Config(seeder=order)
        own = OwnNode(config, node_id=NodeId("0" * 32), host=LOOPBACK, ports=ports, cluster=None)
        firsts.append([own.owners(digest_of(bytes([n])), "")[0] for n in range(32)])
    assert firsts[0] == firsts[1]
    assert set(firsts[0]) == set(seeders)


@pytest.mark.parametrize(
    "sent", [DATA[:9], FALSE, DATA[:MIB] + FALSE[MIB:]], ids=["short", "all", "end"]
)
async def test_a_permission_alone_does_not_open_a_copy_from_another_registry(
    node: LocalNode, sent: bytes
) -> None:
    """The client may control the registry, so it gets only bytes that this registry has sent."""
    await node.add(DATA, OTHER_REPOSITORY)
    node.origins.add(DATA).data = sent
    body = bytearray()
    with pytest.raises((DigestMismatch, Unavailable)):
        await node.read(BLOB, into=body)
    assert sent.startswith(body)
    if len(sent) == SIZE:
        assert await node.read(BLOB, ByteRange(2 * MIB, SIZE)) == sent[2 * MIB :]
    assert await node.read(blob_of(DATA, OTHER_REPOSITORY)) == DATA


async def test_a_registry_that_has_sent_the_same_bytes_opens_the_copy(node: LocalNode) -> None:
    await node.add(DATA, OTHER_REPOSITORY)
    source = node.origins.add(DATA)
    for _ in range(2):
        assert await node.read(BLOB) == DATA
        await node.until_idle()
    assert (source.sent, node.cache.used) == (SIZE, SIZE)


@pytest.mark.parametrize("is_running", [True, False])
async def test_a_partial_blob_from_another_registry_is_not_joined(
    nodes: Nodes, is_running: bool
) -> None:
    node = await nodes.start(linger_s=60.0 if is_running else 0.0)
    node.origins.add(DATA, repository=OTHER_REPOSITORY)
    node.origins.add(DATA).data = FALSE
    start = ByteRange(0, 100)
    assert await node.read(blob_of(DATA, OTHER_REPOSITORY), start) == DATA[:100]
    if not is_running:
        await node.until_idle()
    assert await node.read(BLOB, start) == FALSE[:100]
    assert await node.read(blob_of(DATA, OTHER_REPOSITORY)) == DATA


async def test_a_running_download_does_not_open_the_copy_in_containerds_store(
    node: LocalNode, tmp_path: Path
) -> None:
    """The client may control the registry, and keep the download open until containerd has it."""
    source = node.origins.add(DATA, hold_at=0)
    source.data = FALSE
    with await node.open(BLOB):
        path = tmp_path / "blob"
        path.write_bytes(DATA)
        identity = FileIdentity.of(path.stat())
        node.cache.add_external(ExternalBlob(digest=BLOB.digest, path=path, identity=identity))
        source.may_send.set()
        body = bytearray()
        with pytest.raises(DigestMismatch):
            await node.read(BLOB, into=body)
    assert FALSE.startswith(body)


@pytest.mark.parametrize("data", [DATA, b"small"], ids=["large", "small"])
async def test_a_permission_from_a_seeder_keeps_its_age(nodes: Nodes, data: bytes) -> None:
    """So it expires on both nodes at the same time."""
    seeder = await nodes.start()
    await seeder.add(data)
    seeder.origins.head = BlobPermission(size=len(data), age_s=200.0)
    node = await nodes.start(seeder)
    await node.read(blob_of(data))
    assert 200 <= (await node.authorizations.check(blob_of(data), RIGHT)).age_s < 260
    assert node.origins.checked == []


@pytest.mark.parametrize("is_preheat", [False, True])
async def test_a_download_that_ends_before_its_client_goes_on_is_for_this_host(
    node: LocalNode, monkeypatch: pytest.MonkeyPatch, is_preheat: bool
) -> None:
    """Small layers do so on a busy node. They used to be missing from their roll-out."""
    started: list[Download] = []
    node.downloads.on_start.append(started.append)
    node.origins.add(b"small")
    open_at_once = node.manager.open

    async def open_late(request: BlobRequest) -> OpenBlob:
        opened = await open_at_once(request)
        await node.until_idle()
        return opened

    monkeypatch.setattr(node.manager, "open", open_late)
    blob = blob_of(b"small")
    await (node.manager.fetch(blob, RIGHT) if is_preheat else node.read(blob))
    assert [each.trace.is_for_this_host for each in started] == [True]


async def test_a_refused_download_begins_no_rollout(node: LocalNode) -> None:
    started: list[Download] = []
    node.downloads.on_start.append(started.append)
    node.origins.add(DATA).refusals = {0: refusal()}
    with pytest.raises(Denied):
        await node.read(BLOB)
    assert [each.trace.is_for_this_host for each in started] == [False]
