"""Torrents of whole blobs, for other BitTorrent clients: HTTP announce and scrape. No I/O.

BEP 3 (announce), 7 (IPv6), 23 (compact peers), 24 (external ip), 48 (scrape), 52 (v2 info-hashes,
cut to 20 bytes). Queries are taken raw: info-hashes are percent-encoded bytes, not text.
"""

from __future__ import annotations

import heapq
from collections.abc import Container, Iterator
from ipaddress import ip_address
from urllib.parse import unquote_to_bytes

from msgspec import Struct

from eagle_node.common.bencode import Value, bencode
from eagle_node.common.errors import Malformed
from eagle_node.common.net import is_loopback
from eagle_node.common.values import InfoHash
from eagle_node.tracker.messages import canonical_ip
from eagle_node.tracker.nodes import common_prefix

DEFAULT_NUMWANT = 50
MAX_NUMWANT = 200
MAX_SCRAPE = 74
"""Torrents in one scrape: the bound of UDP trackers (BEP 15) serves for HTTP, too."""
MAX_TORRENTS = 8192
MAX_CLIENTS = 1000
"""Clients of a torrent; more of both are answered, not remembered."""
_MAX_PARAMETERS = 128


class ExternalClient(Struct, frozen=True, kw_only=True):
    """A client as it describes itself."""

    host: str
    """Canonical IP address that the client is reached at."""
    port: int
    peer_id: bytes
    key: bytes
    """Proves, across a change of address, that it is the same client; may be empty."""
    is_complete: bool


class Announce(Struct, frozen=True, kw_only=True):
    """One announce, checked."""

    info_hash: InfoHash
    client: ExternalClient
    event: bytes
    """Only ``completed`` and ``stopped`` differ from a periodic announce."""
    numwant: int
    compact: bool
    no_peer_id: bool


class _ClientSwarm(Struct):
    clients: dict[tuple[str, int], tuple[ExternalClient, float]] = {}
    """By address, with the time of the last announce."""
    downloaded: int = 0
    """Completions that were announced."""

    def counts(self) -> dict[bytes, Value]:
        complete = sum(client.is_complete for client, _ in self.clients.values())
        return {b"complete": complete, b"incomplete": len(self.clients) - complete}


class ExternalClients:
    """Who has announced which torrent. Only one of the nodes' ``listeners`` can add a torrent.

    Replies are bencoded, and so are failures.
    """

    def __init__(self, listeners: Container[tuple[str, int]], interval_s: float) -> None:
        self._listeners = listeners
        self._interval_s = interval_s
        self._swarms: dict[InfoHash, _ClientSwarm] = {}

    def announce(self, query: str, remote: str, now: float) -> bytes:
        """The reply to an announce: the nearest peers first. A seed gets only downloaders."""
        try:
            announce = parse_announce(query, remote)
        except Malformed as error:
            return self._failure(str(error))
        client = announce.client
        swarm = self._swarms.get(announce.info_hash)
        if swarm is None:
            if (client.host, client.port) not in self._listeners:
                return self._failure("unknown torrent")
            if len(self._swarms) >= MAX_TORRENTS:
                return self._reply(announce, [], _ClientSwarm())
            swarm = _ClientSwarm()
            self._swarms[announce.info_hash] = swarm
        _record(swarm, announce, now)
        peers = [
            other
            for other, _ in swarm.clients.values()
            if other is not client and not (client.is_complete and other.is_complete)
        ]
        count = 0 if announce.event == b"stopped" else announce.numwant
        nearest = heapq.nlargest(count, peers, key=lambda p: common_prefix(p.host, client.host))
        return self._reply(announce, nearest, swarm)

    def scrape(self, query: str) -> bytes:
        """The reply to a scrape."""
        try:
            hashes = parse_scrape(query)
        except Malformed as error:
            return self._failure(str(error))
        known = {each: self._swarms[each] for each in hashes if each in self._swarms}
        files: Value = {
            each: s.counts() | {b"downloaded": s.downloaded} for each, s in known.items()
        }
        return bencode({b"files": files})

    def expire(self, before: float) -> None:
        """Forget who has not announced since ``before``, and torrents without any client."""
        for info_hash, swarm in list(self._swarms.items()):
            swarm.clients = {at: each for at, each in swarm.clients.items() if each[1] >= before}
            if not swarm.clients:
                del self._swarms[info_hash]

    def _failure(self, reason: str) -> bytes:
        """Without an interval, libtorrent 2.1.1 waits for 30 minutes before it tries again."""
        return bencode({b"failure reason": reason.encode(), b"interval": round(self._interval_s)})

    def _reply(self, announce: Announce, peers: list[ExternalClient], swarm: _ClientSwarm) -> bytes:
        reply: dict[bytes, Value] = swarm.counts() | {
            b"interval": round(self._interval_s),
            b"min interval": max(1, round(self._interval_s / 2)),
            b"external ip": ip_address(announce.client.host).packed,
        }
        if announce.compact:
            packed = [ip_address(peer.host).packed + peer.port.to_bytes(2) for peer in peers]
            reply[b"peers"] = b"".join(peer for peer in packed if len(peer) == 6)
            if six := b"".join(peer for peer in packed if len(peer) == 18):
                reply[b"peers6"] = six
        else:
            reply[b"peers"] = [_entry_of(peer, has_id=not announce.no_peer_id) for peer in peers]
        return bencode(reply)


def _entry_of(peer: ExternalClient, *, has_id: bool) -> Value:
    """A peer in a list that is not compact (BEP 3)."""
    entry: dict[bytes, Value] = {b"ip": peer.host.encode(), b"port": peer.port}
    if has_id:
        entry[b"peer id"] = peer.peer_id
    return entry


def _record(swarm: _ClientSwarm, announce: Announce, now: float) -> None:
    client = announce.client
    clients = swarm.clients
    address = client.host, client.port
    if address not in clients and client.key:  # It may have changed its address.
        for old, (other, _) in list(clients.items()):
            if (other.peer_id, other.key) == (client.peer_id, client.key):
                del clients[old]
    if announce.event == b"stopped":
        clients.pop(address, None)
    elif address in clients or len(clients) < MAX_CLIENTS:
        clients[address] = client, now
    if announce.event == b"completed":
        swarm.downloaded += 1


def parse_announce(query: str, remote: str) -> Announce:
    """The announce in a raw ``query`` from ``remote``; `Malformed` names the parameter.

    ``ip`` is honoured only from this machine: else anybody could point the swarm at a third party.
    """
    given = dict(_parameters(query))
    if b"ip" in given and is_loopback(remote):
        remote = given[b"ip"].decode("ascii", "replace")
    try:
        host = canonical_ip(remote)
    except ValueError as error:
        raise Malformed("ip: not an IP address") from error
    numwant = _integer("numwant", given.get(b"numwant", b"-1"), low=-1)
    info_hash = _info_hash(given.get(b"info_hash", b""))
    peer_id = given.get(b"peer_id", b"")
    if len(peer_id) != 20:
        raise Malformed("peer_id: expected 20 percent-encoded bytes")
    client = ExternalClient(
        host=host,
        port=_integer("port", given.get(b"port", b""), low=1, high=65535),
        peer_id=peer_id,
        key=given.get(b"key", b"")[:64],
        is_complete=_integer("left", given.get(b"left", b"1")) == 0,
    )
    return Announce(
        info_hash=info_hash,
        client=client,
        event=given.get(b"event", b""),
        numwant=DEFAULT_NUMWANT if numwant < 0 else min(numwant, MAX_NUMWANT),
        compact=given.get(b"compact") != b"0",
        no_peer_id=given.get(b"no_peer_id") == b"1",
    )


def parse_scrape(query: str) -> list[InfoHash]:
    """The info-hashes of a scrape; `Malformed` if none, as full scrapes are refused."""
    hashes = [_info_hash(value) for name, value in _parameters(query) if name == b"info_hash"]
    if not 0 < len(hashes) <= MAX_SCRAPE:
        raise Malformed(f"info_hash: from 1 to {MAX_SCRAPE} are scraped at a time")
    return hashes


def _parameters(query: str) -> Iterator[tuple[bytes, bytes]]:
    parts = query.encode("utf-8", "surrogateescape").split(b"&", _MAX_PARAMETERS)
    for part in parts[:_MAX_PARAMETERS]:
        name, _, value = part.partition(b"=")
        yield unquote_to_bytes(name), unquote_to_bytes(value)


def _info_hash(value: bytes) -> InfoHash:
    if len(value) not in (20, 32):
        raise Malformed("info_hash: expected 20 percent-encoded bytes")
    return InfoHash(value[:20])


def _integer(name: str, text: bytes, *, low: int = 0, high: int = 1 << 63) -> int:
    digits = text.removeprefix(b"-")
    if not digits.isdigit() or len(digits) > 19 or not low <= int(text) <= high:
        raise Malformed(f"{name}: expected an integer from {low} to {high}")
    return int(text)
