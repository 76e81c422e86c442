"""One raft node as a process: ``python -m tests.integration.raft.member DIRECTORY NUMBER PORT...``.

A client of its Unix socket sends the key of a setting to write, or nothing. The answer is the
node's `LeaseStatus` as JSON; it is empty if the write has failed.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import msgspec

from eagle_node.cluster.lease_store import Candidate
from eagle_node.cluster.raft.service import RaftLeases
from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address
from tests.support.listener import peer_listener
from tests.unit.cluster.raft.builders import node_id


@asynccontextmanager
async def raft_leases(
    directory: Path, number: int, ports: Sequence[int]
) -> AsyncIterator[RaftLeases]:
    """Node ``number`` of a cluster whose members listen at ``ports``."""
    members = tuple(Candidate(node_id(n), Address("127.0.0.1", p)) for n, p in enumerate(ports))
    address = members[number].address
    async with (
        peer_listener(address) as listener,
        RaftLeases(
            node_id(number),
            lambda: members,
            cluster="test",
            listener=listener,
            address=address,
            path=directory / f"{number}.sqlite",
        ) as leases,
    ):
        yield leases


async def _serve(directory: Path, number: int, *ports: int) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(Unavailable):
            if key := (await reader.read()).decode():
                await leases.set_setting(key, "set")
            writer.write(msgspec.json.encode(leases.state))

    async with raft_leases(directory, number, ports) as leases:
        server = await asyncio.start_unix_server(answer, f"\0raft-{ports[number]}")
        await server.serve_forever()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    asyncio.run(_serve(Path(sys.argv[1]), *map(int, sys.argv[2:])))
