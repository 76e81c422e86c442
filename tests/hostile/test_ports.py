"""Malformed input on every port and route of a node.

Ports, routes and messages are read from the program, so new ones are covered automatically. All
input is harmless.
"""

from __future__ import annotations

import asyncio
import json
import random
import socket
import ssl
from base64 import b64encode
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from itertools import islice, product
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from eagle_node.cluster.raft.messages import HEADER, Hello, frame
from eagle_node.cluster.swim.messages import Member, NodeMetadata, PushPull, RawId, decode, encode
from eagle_node.cluster.swim.transport import PacketCipher
from eagle_node.common.listener import Preface
from eagle_node.common.net import Address
from eagle_node.common.values import NodeId
from eagle_node.common.wire import SPOKEN
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing
from tests.bench.usage import cpu_seconds, resident_mib
from tests.fuzz import gossip, leases
from tests.fuzz.examples import changed
from tests.fuzz.parsers import PARSERS
from tests.hostile.routes import LISTENERS, HttpRoute, routes
from tests.support import MIB, http
from tests.support.listener import open_stream
from tests.support.node import ELECTED, Node, eagle_node
from tests.support.pulls import pull_blob, traffic
from tests.support.site import pair

FLAGS = (*ELECTED, *LISTENERS)
KEY = KeyRing(primary=b"k" * 32)
SILENCE_S = 0.3
"""A response counts as complete after this time without data."""
MAX_PARALLEL = 32
MAX_MIB = 96
"""Allowed memory growth: the buffers of `MAX_PARALLEL` requests, and caches."""
MAX_CPU_S = 0.03
"""Average CPU time per request."""
VALUES: tuple[object, ...] = (
    *("9" * 100_000, -1, 2**70, 1e300, None, True, "", [], {}),
    *([[[]]] * 9999, ["x"] * 9999),
)


def garbage() -> list[bytes]:
    """Random bytes, silence, and beginnings of the protocols that a node speaks."""
    rng, host = random.Random(7), b" HTTP/1.1\r\nHost: localhost\r\n"
    return [
        *(b"", bytes(70_000), rng.randbytes(100_000), b"\r\n" * 10_000),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + rng.randbytes(300),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + rng.randbytes(5_000),
        b"\x13BitTorrent protocol" + rng.randbytes(48) + b"\xff" * 5_000,
        b"GET /announce?info_hash=%ff&port=-1&compact=x" + host + b"\r\n",
        b"POST /v1/announce" + host + b"Content-Length: 5\r\n\r\n{{{{{",
        b"GET /" + b"a" * 200_000 + b" HTTP/1.1\r\n\r\n",
    ]


def noise() -> list[bytes]:
    """Valid messages of every protocol, mostly at the wrong port, and garbage."""
    head = b"GET / HTTP/1.1\r\nHost: localhost\r\n"
    found = [seed for parser in PARSERS.values() for seed in parser.seeds]
    found += [*garbage(), head, head + b"X: " + b"a" * MIB, head + b"X: a\r\n" * 50_000]
    found += [b"POST / HTTP/1.1\r\nContent-Length: 99999999999999999999\r\n\r\n"]
    found += [unit * (MIB // len(unit)) for unit in (b"\0", b"\xff", b"A", b"[", b"\r\n", b"d1:a")]
    return found


async def say(
    port: int, data: bytes, preface: Preface | None = None, tls: ssl.SSLContext | None = None
) -> None:
    """Send ``data`` on a new connection, and read the response."""
    if preface is None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
    else:
        reader, writer = await open_stream(port, preface, tls)
    try:
        writer.write(data)
        async with asyncio.timeout(5):
            await writer.drain()
        while await asyncio.wait_for(reader.read(MIB), SILENCE_S):
            pass
    except (ConnectionError, TimeoutError):
        pass
    finally:
        writer.transport.abort()


async def run_within_limits(node: Node, work: list[Any]) -> None:
    """Do the ``work``, some of it at a time; the node stays ready, and it costs little."""
    cpu_before_s, before_mib = cpu_seconds(node.process.pid), resident_mib(node.process.pid)
    permits = asyncio.Semaphore(MAX_PARALLEL)

    async def one(each: Any) -> None:
        async with permits:
            await each

    await asyncio.gather(*map(one, work))
    assert await http.answers(f"{node.api_url}/readyz")
    assert "Traceback" not in node.log()
    assert cpu_seconds(node.process.pid) - cpu_before_s < MAX_CPU_S * len(work) + 2
    assert resident_mib(node.process.pid) - before_mib < MAX_MIB


def flags(directory: Path, *, has_key: bool) -> tuple[str, ...]:
    """`FLAGS`, and the cluster key `KEY` if the node has one."""
    path = directory / "cluster.key"
    path.write_bytes(b64encode(KEY.primary))
    path.chmod(0o600)
    return (*FLAGS, "--cluster-key-file", str(path)) if has_key else FLAGS


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_node_survives_any_bytes_on_any_tcp_or_udp_port(
    tmp_path: Path, has_key: bool
) -> None:
    async with eagle_node(tmp_path, *flags(tmp_path, has_key=has_key)) as node:
        ports = json.loads((tmp_path / "data" / "ports.json").read_text())
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
            for data in noise():
                datagrams.sendto(data[:60_000], ("127.0.0.1", ports["gossip"]))
        open_ports = {port for port in ports.values() if port}
        await run_within_limits(node, [say(port, data) for port in open_ports for data in noise()])


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.slow
async def test_a_node_is_joined_after_garbage_behind_each_preface_and_beside_silent_connections(
    tmp_path: Path, has_key: bool
) -> None:
    shared = flags(tmp_path, has_key=has_key)
    async with eagle_node(tmp_path / "first", *shared) as node:
        port = node.port("peer")
        await run_within_limits(node, [say(port, *each) for each in product(garbage(), Preface)])
        with ExitStack() as stack:
            for _ in range(200):
                stack.enter_context(socket.create_connection((node.host, port)))
            async with eagle_node(tmp_path / "second", *shared, f"--join={node.host}:{port}"):
                await node.until_status(lambda status: len(status["cluster"]["members"]) == 2)


async def test_nodes_pull_after_garbage_and_beside_unfinished_requests(tmp_path: Path) -> None:
    async with pair(tmp_path) as here:
        node, digest = here.seeder, here.origin.add_random(3 * MIB)
        ports = map(node.port, ("proxy", "api", "peer"))
        await run_within_limits(node, [say(port, data) for port in ports for data in garbage()])
        with ExitStack() as stack:
            for _ in range(200):
                held = socket.create_connection((node.host, node.port("proxy")))
                stack.enter_context(held).sendall(b"GET /v2/ HTTP/1.1\r\nX: unfinished")
            await pull_blob(here.child, digest)
            await pull_blob(node, digest)
        assert (await traffic(here.child))["registry_bytes"] == 0
        assert len(node.log().splitlines()) < 200


def documents() -> list[Any]:
    """The JSON documents among the messages that are known."""
    seeds = (seed for parser in PARSERS.values() for seed in parser.seeds)
    return [json.loads(seed) for seed in seeds if seed.startswith(b"{")]


def odd_messages(seeds: Iterable[bytes]) -> Iterator[bytes]:
    """Some hundred MessagePack messages, each a valid one with one value replaced."""
    found = (each for seed in seeds for each in changed(msgspec.msgpack.decode(seed), VALUES))
    for document in islice(found, 0, None, 15):
        with suppress(OverflowError):
            yield msgspec.msgpack.encode(document)


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.slow
async def test_a_node_survives_any_gossip_or_raft_message_from_a_member(
    tmp_path: Path, has_key: bool
) -> None:
    tls = NodeIdentity(KEY).ssl_context(server=False) if has_key else None
    cipher = PacketCipher("default", KEY if has_key else None)
    hello = frame(Hello(versions=SPOKEN, name="default", node=NodeId("9" * 32)))
    async with eagle_node(tmp_path, *flags(tmp_path, has_key=has_key)) as node:
        work = []
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
            for data in (*gossip.SEEDS, *odd_messages(gossip.SEEDS)):
                if len(data) < 60_000:
                    sealed = cipher.seal(data, b"datagram")
                    datagrams.sendto(sealed, ("127.0.0.1", node.port("gossip")))
        for data in (*leases.SEEDS, *odd_messages(leases.SEEDS)):
            framed = hello + len(data).to_bytes(HEADER) + data
            work.append(say(node.port("raft"), framed, Preface.RAFT, tls))
        await run_within_limits(node, work)


@pytest.mark.slow
async def test_no_json_value_causes_an_internal_error(tmp_path: Path) -> None:
    failed: list[str] = []
    async with (
        eagle_node(tmp_path, *FLAGS) as node,
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=10)) as session,
    ):

        async def post(route: HttpRoute, document: Any) -> int:
            try:
                async with session.post(route.url(node), json=document) as answer:
                    body = await answer.read()
            except TimeoutError:  # a plan is held until it changes
                return 200
            if answer.status >= 500 and answer.status != 503:
                failed.append(f"{route}: {str(document)[:300]}: {answer.status}")
            is_refused_call = b"call is malformed" in body or b"speaks version" in body
            return 400 if is_refused_call else answer.status

        work = []
        for route, document in product(routes(), documents()):
            if route.method == "POST" and await post(route, document) < 400:
                work += [post(route, each) for each in changed(document, VALUES)]
        assert len(work) > 500
        await run_within_limits(node, work)
    assert failed == []


async def push_pull_cost_s(directory: Path, count: int) -> float:
    """CPU seconds that a new node needs to merge ``count`` members, at which nobody listens."""
    members = tuple(
        Member(
            id=RawId(number.to_bytes(16)),
            address=Address(f"127.1.{number // 250}.{1 + number % 250}", 9),
            meta=NodeMetadata(roles=("peer",), name=f"node-{number}"),
        )
        for number in range(count)
    )
    async with eagle_node(directory, *FLAGS) as node:
        cipher, before = PacketCipher("default", None), cpu_seconds(node.process.pid)
        reader, writer = await open_stream(node.port("gossip"), Preface.SWIM)
        request = bytes(16) + encode(PushPull(RawId(b"\xab" * 16), 1, members))
        sealed = cipher.seal(request, b"push-pull ask" + await reader.readexactly(16))
        writer.write(len(sealed).to_bytes(4) + sealed)
        answer = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        writer.close()
        reply = decode(cipher.open(answer, b"push-pull answer" + bytes(16)), PushPull)
        assert len(reply.members) == count + 1
        return cpu_seconds(node.process.pid) - before


@pytest.mark.slow
async def test_the_cost_of_joining_is_linear_in_the_cluster_size(tmp_path: Path) -> None:
    small_s = await push_pull_cost_s(tmp_path / "small", 750)
    assert await push_pull_cost_s(tmp_path / "large", 3000) < 8 * small_s + 0.5
