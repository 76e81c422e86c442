"""A node skips what only newer nodes know, and says when it shares no version with one."""

from __future__ import annotations

import socket
import subprocess
from pathlib import Path

import pytest
from msgspec.msgpack import decode, encode

from eagle_node import __version__, build_version
from eagle_node.cluster.raft import messages as raft
from eagle_node.cluster.swim.messages import Ack, Dead, Packet, RawId, decode_packet
from eagle_node.cluster.swim.transport import PacketCipher
from eagle_node.common.errors import Malformed, Unavailable
from eagle_node.common.wire import (
    SPOKEN,
    SPOKEN_HEADERS,
    VERSIONS_HEADER,
    IncompatibleNodes,
    Versions,
    versions_in,
)
from tests.support import http, write
from tests.support.node import ELECTED, eagle_node, problems

ID = RawId(bytes(16))
DEAD = Dead(ID, 1)


@pytest.mark.parametrize(
    ("one", "other", "used"),
    [((1, 1), (1, 2), 1), ((1, 2), (1, 2), 2), ((1, 2), (2, 3), 2), ((1, 1), (2, 3), None)],
)
def test_two_nodes_use_their_highest_common_version(
    one: tuple[int, int], other: tuple[int, int], used: int | None
) -> None:
    assert Versions(*one).highest_common(Versions(*other)) == used
    assert Versions(*other).highest_common(Versions(*one)) == used


def test_unknown_parts_of_a_datagram_are_skipped_and_broken_ones_are_not() -> None:
    assert decode_packet(encode([ID, Ack(1), [[99, "new"], DEAD]])) == Packet(ID, Ack(1), (DEAD,))
    assert decode_packet(encode([ID, [99], [DEAD], "new"])) == Packet(ID, None, (DEAD,))
    with pytest.raises(Malformed):
        decode_packet(encode([ID, None, [[99], [3, "no id"]]]))


def test_unknown_raft_messages_are_skipped_and_unknown_commands_are_not() -> None:
    member = raft.MemberId("ab-1")
    envelope = raft.Envelope(raft.ClusterId("a", 0), member, member, raft.TimeoutNow(1))
    head = decode(encode(envelope))[:4]
    assert raft.parse_message(encode(envelope)) == envelope
    assert raft.parse_message(encode(["New", 1])) is None
    assert raft.parse_message(encode([*head, ["New", 1]])) is None
    with pytest.raises(Malformed):
        raft.parse_message(encode([*head, ["Append", 1, 0, 0, [[1, 1, ["New"]]], 0, 0]]))


async def test_status_names_a_node_without_a_common_version(tmp_path: Path) -> None:
    packet = PacketCipher("default", None, Versions(200, 201)).seal(b"", b"datagram")
    async with eagle_node(tmp_path, *ELECTED) as node:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.sendto(packet, (node.host, node.port("peer")))
        status = await node.until_status(lambda status: "wire versions" in str(problems(status)))
    (problem,) = (each for each in problems(status) if each["subject"] == "version")
    assert "127.0.0.1 cannot be a member: it speaks wire versions 200 to 201" in problem["text"]
    assert problem["remedy"].startswith("upgrade this node")


async def test_a_tracker_refuses_only_callers_that_name_other_versions(tmp_path: Path) -> None:
    async with eagle_node(tmp_path) as node:
        url = f"http://{node.host}:{node.port('peer')}/v1/nodes"
        for sent, status in (("200-201", 503), ("1-201", 200), ("new", 200)):
            response = await http.get(url, headers={VERSIONS_HEADER: sent})
            assert response.status == status
            assert versions_in(response.headers) == SPOKEN


def test_a_node_is_reported_until_it_is_compatible_or_silent() -> None:
    now = 0.0
    nodes = IncompatibleNodes("{} is not used", lambda: now)
    for name in ("upgraded", "silent"):
        with pytest.raises(Unavailable, match=f"{name} is not used: it speaks wire version 200"):
            nodes.check(name, {VERSIONS_HEADER: "200-200"})
    nodes.check("upgraded", SPOKEN_HEADERS)
    assert [each.text.split()[0] for each in nodes.problems()] == ["silent"]
    now = 3600.0
    assert not list(nodes.problems())


def test_only_the_tagged_commit_has_the_version_of_the_release(tmp_path: Path) -> None:
    def git(*arguments: str) -> None:
        identity = ("-c", "user.name=test", "-c", "user.email=test@example")
        subprocess.run(["git", "-C", tmp_path, *identity, *arguments], check=True)

    version = build_version.__wrapped__
    write(tmp_path / "pyproject.toml", "")
    git("init", "--quiet")
    found = []
    for message in ("one", "two"):
        git("commit", "--quiet", "--allow-empty", "--message", message)
        found.append(version(tmp_path))
    assert found[0] != found[1]
    assert all(each.startswith(f"{__version__}+") for each in found)
    git("tag", f"v{__version__}")
    assert version(tmp_path) == __version__
    metadata = tmp_path / "site" / f"eagle_node-{found[0]}.dist-info" / "METADATA"
    write(metadata, f"Name: eagle-node\nVersion: {found[0]}\n")
    assert version(tmp_path / "site") == found[0]
