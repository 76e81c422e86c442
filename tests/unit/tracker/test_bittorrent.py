"""Announces and scrapes as clients send them."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any

import libtorrent as lt
import pytest

from eagle_node.tracker.bittorrent import (
    DEFAULT_NUMWANT,
    MAX_CLIENTS,
    MAX_NUMWANT,
    MAX_SCRAPE,
    MAX_TORRENTS,
    ExternalClient,
    ExternalClients,
    parse_announce,
)

NODE, PEER_ID, TORRENT = "10.0.0.1", b"p" * 20, "a" * 20
BASE = f"info_hash={TORRENT}&peer_id={PEER_ID.decode()}"


def announce(clients: ExternalClients, remote: str = NODE, extra: str = "") -> Any:
    """The reply to an announce. Parameters in ``extra`` override the usual ones."""
    return lt.bdecode(clients.announce(f"{BASE}&port=258{extra}", remote, 0.0))


def scrape(clients: ExternalClients, *torrents: str) -> Any:
    return lt.bdecode(clients.scrape("&".join(f"info_hash={each}" for each in torrents)))


def hosts(reply: Any) -> list[str]:
    return [
        str(ip_address(reply[b"peers"][at : at + 4])) for at in range(0, len(reply[b"peers"]), 6)
    ]


@pytest.fixture
def clients() -> ExternalClients:
    """A tracker at which a node has announced the torrent."""
    clients = ExternalClients({(NODE, 258)}, 30.0)
    announce(clients)
    return clients


def test_every_field_of_a_real_announce_is_parsed() -> None:
    parsed = parse_announce(
        "info_hash=%15x%d3%b5%d0%ad%1bG%14o%86%0bod%ba%19%c7%ffg1&peer_id=-qB4520-I6PYoMJ3AA11"
        "&port=46201&uploaded=0&downloaded=0&left=3145728&corrupt=0&key=0C65F3F9"
        "&event=started&numwant=200&compact=1&no_peer_id=1&supportcrypto=1&redundant=0",
        "192.0.2.7",
    )
    assert parsed.info_hash.hex() == "1578d3b5d0ad1b47146f860b6f64ba19c7ff6731"
    assert (parsed.event, parsed.numwant) == (b"started", 200)
    assert parsed.compact is parsed.no_peer_id is True
    peer_id, key = b"-qB4520-I6PYoMJ3AA11", b"0C65F3F9"
    assert parsed.client == ExternalClient(
        host="192.0.2.7", port=46201, peer_id=peer_id, key=key, is_complete=False
    )


@pytest.mark.parametrize(
    ("given", "info_hash"),
    [(f"+%00%ff{'a' * 16}\udce9", b"+\x00\xff" + b"a" * 16 + b"\xe9"), ("%aa" * 32, b"\xaa" * 20)],
    ids=["raw", "v2"],
)
def test_an_info_hash_is_twenty_bytes_as_they_are(given: str, info_hash: bytes) -> None:
    assert parse_announce(f"{BASE}&port=1&info_hash={given}", "::1").info_hash == info_hash


@pytest.mark.parametrize(
    ("query", "reason"),
    [
        ("", "info_hash"),
        ("info_hash=abc", "info_hash"),
        (f"{BASE[:-1]}&port=1", "peer_id"),
        (BASE, "port"),
        *((f"{BASE}&port={port}", "port") for port in ("0", "65536", "1e3", "1" * 5000)),
        (f"{BASE}&port=1&left=-1", "left"),
        (f"{BASE}&port=1&numwant=x", "numwant"),
        (f"{BASE}&port=1&ip=example.org", "ip"),
        (f"{BASE}&port=1&info_hash={'b' * 20}", "unknown torrent"),
    ],
    ids=lambda text: text[-16:],
)
def test_a_refusal_names_the_parameter(clients: ExternalClients, query: str, reason: str) -> None:
    reply: Any = lt.bdecode(clients.announce(query, "127.0.0.1", 0.0))
    assert list(reply) == [b"failure reason", b"interval"]
    assert reply[b"failure reason"].decode().startswith(reason)


@pytest.mark.parametrize(
    ("extra", "numwant"),
    [("", DEFAULT_NUMWANT), ("=-1", DEFAULT_NUMWANT), ("=0", 0), ("=999", MAX_NUMWANT)],
)
def test_numwant_is_bounded(extra: str, numwant: int) -> None:
    query = f"{BASE}&port=1{extra and '&numwant'}{extra}"
    assert parse_announce(query, "::1").numwant == numwant


@pytest.mark.parametrize(
    ("remote", "host"),
    [("192.0.2.7", "192.0.2.7"), ("::ffff:192.0.2.7", "192.0.2.7"), ("127.0.0.1", "198.51.100.9")],
)
def test_the_ip_parameter_is_accepted_only_from_this_machine(remote: str, host: str) -> None:
    """Otherwise a client could point the swarm at a third party."""
    assert parse_announce(f"{BASE}&port=1&ip=198.51.100.9", remote).client.host == host


@pytest.mark.parametrize("event", ["", "empty", "paused", "started"])
def test_compact_replies_keep_families_apart(clients: ExternalClients, event: str) -> None:
    """IPv4 peers are 6 bytes each in ``peers``, IPv6 ones 18 in ``peers6`` (BEP 23, BEP 7)."""
    announce(clients, "::1", "&port=1&left=0")
    assert announce(clients, "192.0.2.7", f"&event={event}") == {
        b"peers": b"\x0a\x00\x00\x01\x01\x02",
        b"peers6": bytes(15) + b"\x01\x00\x01",
        b"interval": 30,
        b"min interval": 15,
        b"complete": 1,
        b"incomplete": 2,
        b"external ip": bytes([192, 0, 2, 7]),
    }


def test_verbose_replies_have_peer_ids_unless_declined(clients: ExternalClients) -> None:
    peer = {b"ip": NODE.encode(), b"port": 258}
    assert announce(clients, "::1", "&compact=0")[b"peers"] == [peer | {b"peer id": PEER_ID}]
    assert announce(clients, "::1", "&compact=0&no_peer_id=1")[b"peers"] == [peer]


def test_the_nearest_clients_come_first(clients: ExternalClients) -> None:
    """The requester is left out. A client with a new address is recognized by its key."""
    for host in ("10.9.0.1", "10.0.0.7"):
        announce(clients, host, f"&key={host}")
    assert hosts(announce(clients, "10.9.0.7", "&key=10.0.0.7")) == ["10.9.0.1", NODE]


def test_a_seed_gets_downloaders_only_and_is_counted_until_it_stops(
    clients: ExternalClients,
) -> None:
    announce(clients, "10.0.0.6", "&left=0")
    assert hosts(announce(clients, "10.0.0.8", "&left=0&event=completed")) == [NODE]
    counts = {b"complete": 2, b"incomplete": 1, b"downloaded": 1}
    assert scrape(clients, TORRENT, "b" * 20) == {b"files": {TORRENT.encode(): counts}}
    reply = announce(clients, "10.0.0.8", "&left=0&event=stopped")
    assert (hosts(reply), reply[b"complete"]) == ([], 1)


@pytest.mark.parametrize("count", [0, MAX_SCRAPE + 1])
def test_full_and_long_scrapes_are_refused(clients: ExternalClients, count: int) -> None:
    reason = b"info_hash: from 1 to 74 are scraped at a time"
    assert scrape(clients, *[TORRENT] * count)[b"failure reason"] == reason


def test_silent_clients_and_their_torrents_are_forgotten(clients: ExternalClients) -> None:
    for before, torrents in ((0.0, 1), (1.0, 0)):
        clients.expire(before)
        assert len(scrape(clients, TORRENT)[b"files"]) == torrents


def test_clients_and_torrents_above_the_limits_are_answered_but_not_stored(
    clients: ExternalClients,
) -> None:
    replies = [announce(clients, "::1", f"&port={n + 1}&numwant=0") for n in range(MAX_CLIENTS)]
    assert replies[-2][b"incomplete"] == replies[-1][b"incomplete"] == MAX_CLIENTS
    assert announce(clients, NODE, "&left=0")[b"complete"] == 1
    replies = [announce(clients, NODE, f"&info_hash={n:020}") for n in range(MAX_TORRENTS)]
    assert [reply[b"incomplete"] for reply in replies[-2:]] == [1, 0]
    assert scrape(clients, f"{MAX_TORRENTS - 1:020}") == {b"files": {}}
