"""One raft node, controlled through standard input and output. `consensus` starts it.

It imports little, because tests start many.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from eagle_node.cluster.lease_store import Candidate, LeaseStatus
from eagle_node.cluster.raft.service import RaftLeases
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.errors import EagleError
from eagle_node.common.net import Address, listen_tcp
from eagle_node.common.values import NodeId

GRACE_S = 3.0
"""The dead voter timeout in these tests."""
STARTED = 0
"""The id of the first output line, which reports the start."""


def node_id(number: int) -> NodeId:
    """The id of the node of that number."""
    return NodeId(f"{number:032x}")


def _line(state: LeaseStatus) -> str:
    return json.dumps(
        {
            "leader": state.leader,
            "term": state.term,
            "voters": state.voters,
            "held": dict(state.held),
            "cluster": state.cluster_id.cluster if state.cluster_id else None,
        }
    )


async def _serve(number: int, directory: Path, ports: Sequence[int]) -> None:
    candidates = tuple(
        Candidate(node_id=node_id(n), address=Address("127.0.0.1", port), host=f"h{n}")
        for n, port in enumerate(ports, 1)
    )
    address = candidates[number - 1].address
    async with RaftLeases(
        node_id=node_id(number),
        cluster="test",
        listener=listen_tcp(address, flag="test"),
        address=address,
        path=directory / f"{number}.sqlite",
        members=lambda: candidates,
        timing=RaftTiming(dead_voter_timeout_s=GRACE_S),
    ) as consensus:
        print(json.dumps({"id": STARTED}), flush=True)
        consensus.subscribe(lambda state: print(_line(state), flush=True))
        reader = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
        )
        pending: set[asyncio.Task[None]] = set()
        async for line in reader:
            task = asyncio.create_task(_answer(consensus, json.loads(line)), name="answer")
            pending.add(task)
            task.add_done_callback(pending.discard)


async def _answer(consensus: RaftLeases, request: dict[str, Any]) -> None:
    answer: dict[str, Any] = {"id": request["id"], "ok": True, "error": "", "settings": {}}
    try:
        if request["key"]:
            await consensus.set_setting(request["key"], request["value"])
        else:
            view = await consensus.current()
            answer["settings"] = {each.key: each.value for each in view.settings}
    except EagleError as error:
        answer |= {"ok": False, "error": str(error)}
    print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    asyncio.run(_serve(int(sys.argv[1]), Path(sys.argv[2]), [int(p) for p in sys.argv[3:]]))
