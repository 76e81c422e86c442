"""Announces and scrapes as clients send them."""

from __future__ import annotations

from typing import Any

import libtorrent as lt
import pytest
from msgspec.structs import replace

from eagle_node.common.errors import Malformed
from eagle_node.tracker.bittorrent import (
    DEFAULT_PEERS,
    MAX_CLIENTS,
    MAX_PEERS,
    MAX_SCRAPE,
    MAX_TORRENTS,
    Announce,
    AnnounceEvent,
    ExternalClients,
    PeerCounts,
    SwarmPeer,
    parse_announce,
    parse_scrape,
    render_announce,
    render_failure,
    render_scrape,
)
from tests.unit.tracker.builders import info_hash

BASE = "info_hash=%15x%d3%b5%d0%ad%1bG%14o%86%0bod%ba%19%c7%ffg1&peer_id=-qB4520-I6PYoMJ3AA11"


ID = b"p" * 20


def announce(extra: str = "", *, remote: str = "192.0.2.7") -> Announce:
    """An announce with port 6881."""
    return parse_announce(f"{BASE}&port=6881{extra}", remote)


def decoded(reply: bytes) -> Any:
    """A reply as libtorrent reads it."""
    return lt.bdecode(reply)


def test_every_field_of_a_real_announce_is_parsed() -> None:
    query = (
        f"{BASE}&port=46201&uploaded=0&downloaded=0&left=3145728&corrupt=0&key=0C65F3F9"
        "&event=started&numwant=200&compact=1&no_peer_id=1&supportcrypto=1&redundant=0"
    )
    got = parse_announce(query, "192.0.2.7")
    assert got.info_hash.hex() == "1578d3b5d0ad1b47146f860b6f64ba19c7ff6731"
    assert got.peer_id == b"-qB4520-I6PYoMJ3AA11"
    assert (got.host, got.port, got.left, got.event) == (
        "192.0.2.7",
        46201,
        3145728,
        AnnounceEvent.STARTED,
    )
    assert (got.wanted, got.compact, got.no_peer_id, got.key) == (200, True, True, b"0C65F3F9")


def test_an_info_hash_is_bytes() -> None:
    """Plus signs, unescaped bytes and NULs of an info-hash are taken as they are."""
    raw = "+%00%ff" + "a" * 16 + "\udce9"
    got = parse_announce(f"info_hash={raw}&peer_id={'p' * 20}&port=1", "::1")
    assert got.info_hash == b"+\x00\xff" + b"a" * 16 + b"\xe9"


def test_a_whole_v2_hash_is_cut() -> None:
    """32 bytes are shortened to the 20 that announces carry (BEP 52)."""
    got = parse_announce(f"info_hash={'%aa' * 32}&peer_id={'p' * 20}&port=1", "::1")
    assert got.info_hash == b"\xaa" * 20


@pytest.mark.parametrize(
    ("query", "complaint"),
    [
        ("", "info_hash"),
        ("info_hash=abc", "info_hash"),
        (f"{BASE[:-1]}&port=1", "peer_id"),
        (BASE, "port"),
        (f"{BASE}&port=0", "port"),
        (f"{BASE}&port=65536", "port"),
        (f"{BASE}&port=1e3", "port"),
        (f"{BASE}&port=1&left=-1", "left"),
        (f"{BASE}&port=1&numwant=x", "numwant"),
        (f"{BASE}&port={'1' * 5000}", "port"),
    ],
)
def test_a_broken_announce_is_refused(query: str, complaint: str) -> None:
    """The error names the parameter."""
    with pytest.raises(Malformed, match=complaint):
        parse_announce(query, "192.0.2.7")


def test_an_unknown_event_is_a_periodic_announce() -> None:
    assert announce("&event=empty").event is AnnounceEvent.NONE
    assert announce("&event=stopped").event is AnnounceEvent.STOPPED
    assert announce("&event=paused").event is AnnounceEvent.PAUSED


@pytest.mark.parametrize(
    ("given", "wanted"), [("", DEFAULT_PEERS), ("-1", DEFAULT_PEERS), ("0", 0), ("999", MAX_PEERS)]
)
def test_numwant_is_bounded(given: str, wanted: int) -> None:
    assert announce(f"&numwant={given}" if given else "").wanted == wanted


def test_the_ip_parameter_is_accepted_only_from_this_machine() -> None:
    """Otherwise a client could point the swarm at a third party."""
    assert announce("&ip=198.51.100.9").host == "192.0.2.7"
    assert announce("&ip=198.51.100.9", remote="127.0.0.1").host == "198.51.100.9"
    with pytest.raises(Malformed, match="ip"):
        announce("&ip=example.org", remote="127.0.0.1")


def test_a_v4_client_on_a_v6_socket_is_v4() -> None:
    assert announce(remote="::ffff:192.0.2.7").host == "192.0.2.7"


def test_compact_replies_keep_families_apart() -> None:
    """IPv4 peers are 6 bytes each in ``peers``, IPv6 ones 18 in ``peers6`` (BEP 23, BEP 7)."""
    peers = [
        SwarmPeer(host=host, port=port, peer_id=ID)
        for host, port in (("10.0.0.1", 258), ("::1", 1))
    ]
    reply = decoded(render_announce(announce(), peers, PeerCounts(complete=2, incomplete=3), 30.0))
    assert reply[b"peers"] == b"\x0a\x00\x00\x01\x01\x02"
    assert reply[b"peers6"] == bytes(15) + b"\x01\x00\x01"
    assert (reply[b"interval"], reply[b"complete"], reply[b"incomplete"]) == (30, 2, 3)
    assert reply[b"external ip"] == bytes([192, 0, 2, 7])


def test_verbose_replies_on_demand() -> None:
    """``compact=0`` gets dictionaries, with peer ids unless declined."""
    peer = SwarmPeer(host="10.0.0.1", port=1, peer_id=ID)
    reply = decoded(render_announce(announce("&compact=0"), [peer], PeerCounts(), 30.0))
    assert reply[b"peers"] == [{b"ip": b"10.0.0.1", b"port": 1, b"peer id": ID}]
    short = announce("&compact=0&no_peer_id=1")
    reply = decoded(render_announce(short, [peer], PeerCounts(), 30.0))
    assert reply[b"peers"] == [{b"ip": b"10.0.0.1", b"port": 1}]


def test_scrapes() -> None:
    """One or several torrents are scraped, not all of them (BEP 48)."""
    one = f"info_hash={'a' * 20}"
    assert parse_scrape(f"{one}&info_hash={'b' * 20}") == (b"a" * 20, b"b" * 20)
    for query in ("", "&".join([one] * (MAX_SCRAPE + 1))):
        with pytest.raises(Malformed):
            parse_scrape(query)
    reply = decoded(render_scrape([(info_hash(1), PeerCounts(complete=1, downloaded=2))]))
    tally = {b"complete": 1, b"incomplete": 0, b"downloaded": 2}
    assert reply == {b"files": {info_hash(1): tally}}


def test_a_failure_is_a_bencoded_dictionary_with_a_reason() -> None:
    assert decoded(render_failure("no")) == {b"failure reason": b"no"}


def test_the_nearest_clients_come_first() -> None:
    """The requester is left out. A client with a new address is recognized by its key."""
    clients = ExternalClients()
    for host in ("10.9.0.1", "10.0.0.1", "10.0.0.7"):
        clients.announce(announce(f"&key={host}", remote=host), 0.0)
    peers, counts = clients.announce(announce("&key=10.0.0.7", remote="10.9.0.7"), 0.0)
    assert [peer.host for peer in peers] == ["10.9.0.1", "10.0.0.1"]
    assert counts == PeerCounts(incomplete=3)


def test_a_seed_gets_downloaders_only() -> None:
    """The seed itself is listed for others until it stops."""
    clients = ExternalClients()
    clients.announce(announce("&left=0", remote="10.0.0.6"), 0.0)
    clients.announce(announce(remote="10.0.0.7"), 0.0)
    peers, counts = clients.announce(announce("&left=0&event=completed", remote="10.0.0.8"), 0.0)
    assert [peer.host for peer in peers] == ["10.0.0.7"]
    assert counts == PeerCounts(complete=2, incomplete=1, downloaded=1)
    peers, counts = clients.announce(announce("&left=0&event=stopped", remote="10.0.0.8"), 0.0)
    assert (peers, counts.complete) == ([], 1)


def test_silent_clients_and_their_torrents_are_forgotten() -> None:
    clients = ExternalClients()
    asked = announce()
    clients.announce(asked, 0.0)
    clients.expire(before=0.0)
    assert asked.info_hash in clients
    clients.expire(before=1.0)
    assert asked.info_hash not in clients


def test_clients_and_torrents_are_bounded() -> None:
    """A client above the limit gets an answer, but is not stored."""
    clients = ExternalClients()
    for port in range(1, MAX_CLIENTS + 2):
        _, counts = clients.announce(replace(announce(), port=port), 0.0)
    assert counts.incomplete == MAX_CLIENTS
    for number in range(MAX_TORRENTS):
        clients.announce(replace(announce(), info_hash=info_hash(number)), 0.0)
    one_too_many = info_hash(MAX_TORRENTS - 1)
    assert info_hash(0) in clients
    assert one_too_many not in clients
    completed = replace(announce("&event=completed"), info_hash=one_too_many)
    _, counts = clients.announce(completed, 0.0)
    assert counts == PeerCounts()
