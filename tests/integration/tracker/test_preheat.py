"""Who may report on preheat jobs, change them, and end them, at a tracker on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import aiohttp
import pytest

from eagle_node.common.values import Digest, NodeId
from eagle_node.tracker.messages import (
    Announcement,
    NodeInfo,
    PreheatTask,
    TaskBlob,
    TaskClaim,
    TaskReport,
    decode,
    encode,
)
from eagle_node.tracker.server import Caller, Callers
from tests.integration.tracker.support import tracker

OWNER, TARGET = NodeId("a" * 32), NodeId("b" * 32)
JOB = PreheatTask(
    id=f"{OWNER}-1",
    registry="r.example",
    repository="team/app",
    blobs=(TaskBlob(digest=Digest("sha256:" + "0" * 64), size=5),),
    targets=(TARGET,),
)
DONE = TaskReport(preheat_task=JOB.id, blobs=1, have_bytes=5, ended=True)
CLAIM = encode(TaskClaim(node_id=TARGET, reports=(DONE,)))


class Host:
    """Calls the tracker from one address."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def post(self, path: str, body: bytes) -> tuple[int, bytes]:
        """Status and body."""
        async with self._session.post(
            path, data=body, headers={"Content-Type": "application/json"}
        ) as answer:
            return answer.status, await answer.read()

    async def external_announce(self, node: NodeId) -> None:
        """Announce a node."""
        info = NodeInfo(node_id=node, host="127.0.0.1", port=7000)
        status, _ = await self.post(
            "/v1/announce", encode(Announcement(node=info, replaces_all=True))
        )
        assert status == 200


@asynccontextmanager
async def host(url: str, address: str) -> AsyncIterator[Host]:
    """A client that calls from ``address``."""
    connector = aiohttp.TCPConnector(local_addr=(address, 0))
    async with aiohttp.ClientSession(url, connector=connector) as session:
        yield Host(session)


async def reports(owner: Host) -> Mapping[NodeId, TaskReport]:
    """The reports that the job's owner receives."""
    status, body = await owner.post("/v1/preheat-tasks", encode(JOB))
    assert status == 200
    return decode(body, dict[NodeId, TaskReport])


async def test_only_a_node_itself_reports_and_ends_its_jobs() -> None:
    """Another host that uses its id is refused while the node is alive."""
    async with (
        tracker() as running,
        host(running.url, "127.0.0.2") as owner,
        host(running.url, "127.0.0.3") as target,
        host(running.url, "127.0.0.4") as other,
    ):
        await owner.external_announce(OWNER)
        await target.external_announce(TARGET)
        assert await reports(owner) == {}
        for node in (OWNER, TARGET):
            await other.external_announce(node)
        for path, body in (
            ("/v1/preheat-tasks/claim", CLAIM),
            ("/v1/preheat-tasks/cancel", encode(JOB.id)),
            ("/v1/preheat-tasks", encode(JOB)),
        ):
            assert (await other.post(path, body))[0] == 403
        assert await reports(owner) == {}
        assert (await target.post("/v1/preheat-tasks/claim", CLAIM))[0] == 200
        assert await reports(owner) == {TARGET: DONE}


@pytest.mark.parametrize(
    ("caller", "counts"),
    [
        (Caller(host="10.0.0.1", certificate="new"), True),
        (Caller(host="10.0.0.9", certificate="old"), True),
        (Caller(host="10.0.0.9", certificate="other"), False),
        (Caller(host="10.0.0.9"), False),
    ],
)
def test_a_node_is_known_by_its_certificate_or_its_address(caller: Caller, *, counts: bool) -> None:
    """A restart changes the certificate, a move the address. An expired id is free again."""
    callers = Callers()
    callers.announced(TARGET, Caller(host="10.0.0.1", certificate="old"), 0.0, until=60.0)
    callers.announced(TARGET, caller, 1.0, until=61.0)
    assert callers.is_caller_of(TARGET, caller, 1.0) is counts
    callers.announced(TARGET, caller, 62.0, until=122.0)
    assert callers.is_caller_of(TARGET, caller, 62.0)
