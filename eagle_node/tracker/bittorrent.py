"""Torrents of whole blobs, for other BitTorrent clients: HTTP announce and scrape. No I/O.

BEP 3 (announce), 7 (IPv6), 23 (compact peers), 24 (external ip), 48 (scrape), 52 (v2 info-hashes,
cut to 20 bytes). Queries are taken raw: info-hashes are percent-encoded bytes, not text.
"""

from __future__ import annotations

import enum
import heapq
import ipaddress
from collections.abc import Iterable, Sequence
from typing import Any
from urllib.parse import unquote_to_bytes

import libtorrent as lt
from msgspec import Struct

from eagle_node.common.errors import Malformed
from eagle_node.common.net import is_loopback
from eagle_node.common.values import InfoHash
from eagle_node.tracker.messages import canonical_ip
from eagle_node.tracker.nodes import common_prefix

DEFAULT_PEERS = 50
MAX_PEERS = 200
MAX_SCRAPE = 74
"""Torrents in one scrape: the bound of UDP trackers (BEP 15) serves for HTTP, too."""
_MAX_PARAMETERS = 128


class AnnounceEvent(enum.Enum):
    """Why a client announces; `NONE` is the periodic announce."""

    NONE = ""
    STARTED = "started"
    COMPLETED = "completed"
    STOPPED = "stopped"
    PAUSED = "paused"
    """A partial seed (BEP 21)."""


class Announce(Struct, frozen=True, kw_only=True):
    """One announce, checked."""

    info_hash: InfoHash
    peer_id: bytes
    host: str
    """Canonical IP address that the client is reached at."""
    port: int
    left: int
    """Bytes that it still lacks."""
    event: AnnounceEvent = AnnounceEvent.NONE
    wanted: int = DEFAULT_PEERS
    compact: bool = True
    no_peer_id: bool = False
    key: bytes = b""
    """Proves, across a change of address, that it is the same client."""


class SwarmPeer(Struct, frozen=True, kw_only=True):
    """A peer in a reply."""

    host: str
    port: int
    peer_id: bytes


class PeerCounts(Struct, frozen=True, kw_only=True):
    """How many have a torrent, and how many are getting it."""

    complete: int = 0
    incomplete: int = 0
    downloaded: int = 0
    """Completions that were announced."""


def parse_announce(query: str, remote: str) -> Announce:
    """The announce in a raw ``query`` from ``remote``; `Malformed` names the parameter.

    ``ip`` is honoured only from this machine: else anybody could point the swarm at a third party.
    """
    given = dict(_pairs(query))
    host = remote
    if "ip" in given and is_loopback(remote):
        host = given["ip"].decode("ascii", "replace")
    try:
        host = canonical_ip(host)
    except ValueError as error:
        raise Malformed("ip: not an IP address") from error
    wanted = _integer(given, "numwant", DEFAULT_PEERS, low=-1)
    return Announce(
        info_hash=_info_hash(given.get("info_hash", b"")),
        peer_id=_peer_id(given.get("peer_id", b"")),
        host=host,
        port=_integer(given, "port", None, low=1, high=65535),
        left=_integer(given, "left", 1),
        event=_event(given.get("event", b"")),
        wanted=DEFAULT_PEERS if wanted < 0 else min(wanted, MAX_PEERS),
        compact=given.get("compact") != b"0",
        no_peer_id=given.get("no_peer_id") == b"1",
        key=given.get("key", b"")[:64],
    )


def parse_scrape(query: str) -> tuple[InfoHash, ...]:
    """The info-hashes of a scrape; `Malformed` if none, as full scrapes are refused."""
    hashes = tuple(_info_hash(value) for name, value in _pairs(query) if name == "info_hash")
    if not 0 < len(hashes) <= MAX_SCRAPE:
        raise Malformed(f"info_hash: from 1 to {MAX_SCRAPE} are scraped at a time")
    return hashes


def render_announce(
    announce: Announce, peers: Iterable[SwarmPeer], tally: PeerCounts, interval_s: float
) -> bytes:
    """The reply to ``announce``, in the form that it asked for."""
    peers = list(peers)
    reply: dict[bytes, Any] = {
        b"interval": round(interval_s),
        b"min interval": max(1, round(interval_s / 2)),
        b"complete": tally.complete,
        b"incomplete": tally.incomplete,
        b"external ip": ipaddress.ip_address(announce.host).packed,
    }
    if announce.compact:
        packed = [_compact(peer) for peer in peers]
        reply[b"peers"] = b"".join(peer for peer in packed if len(peer) == 6)
        if six := b"".join(peer for peer in packed if len(peer) == 18):
            reply[b"peers6"] = six
    else:
        reply[b"peers"] = [_verbose(peer, announce.no_peer_id) for peer in peers]
    return bytes(lt.bencode(reply))


def render_scrape(tallies: Sequence[tuple[InfoHash, PeerCounts]]) -> bytes:
    """The reply to a scrape (BEP 48)."""
    files: Any = {
        info_hash: {
            b"complete": tally.complete,
            b"incomplete": tally.incomplete,
            b"downloaded": tally.downloaded,
        }
        for info_hash, tally in tallies
    }
    return bytes(lt.bencode({b"files": files}))


def render_failure(reason: str) -> bytes:
    """The refusal of an announce or scrape."""
    reply: dict[bytes, Any] = {b"failure reason": reason.encode()}
    return bytes(lt.bencode(reply))


def _pairs(query: str) -> Iterable[tuple[str, bytes]]:
    parts = query.encode("utf-8", "surrogateescape").split(b"&", _MAX_PARAMETERS)
    for part in parts[:_MAX_PARAMETERS]:
        name, _, value = part.partition(b"=")
        yield unquote_to_bytes(name).decode("ascii", "replace"), unquote_to_bytes(value)


def _info_hash(value: bytes) -> InfoHash:
    if len(value) not in (20, 32):
        raise Malformed("info_hash: expected 20 percent-encoded bytes")
    return InfoHash(value[:20])


def _peer_id(value: bytes) -> bytes:
    if len(value) != 20:
        raise Malformed("peer_id: expected 20 percent-encoded bytes")
    return value


def _event(value: bytes) -> AnnounceEvent:
    try:
        return AnnounceEvent(value.decode("ascii", "replace"))
    except ValueError:
        return AnnounceEvent.NONE


def _integer(
    given: dict[str, bytes], name: str, default: int | None, *, low: int = 0, high: int = 1 << 63
) -> int:
    text = given.get(name)
    if text is None and default is not None:
        return default
    digits = (text or b"").removeprefix(b"-")
    if not digits.isdigit() or len(digits) > 19 or not low <= int(text or b"") <= high:
        raise Malformed(f"{name}: expected an integer from {low} to {high}")
    return int(text or b"")


def _compact(peer: SwarmPeer) -> bytes:
    return ipaddress.ip_address(peer.host).packed + peer.port.to_bytes(2, "big")


def _verbose(peer: SwarmPeer, no_peer_id: bool) -> dict[bytes, Any]:
    entry: dict[bytes, Any] = {b"ip": peer.host.encode(), b"port": peer.port}
    if not no_peer_id:
        entry[b"peer id"] = peer.peer_id
    return entry


MAX_TORRENTS = 8192
MAX_CLIENTS = 1000
"""Clients of a torrent; more of both are answered, not remembered."""


class ExternalClient(Struct, frozen=True, kw_only=True):
    """A client that has announced a torrent."""

    peer: SwarmPeer
    key: bytes
    """Secret by which the client is known again at another address; may be empty."""
    complete: bool
    seen: float


class ExternalClients:
    """Who has announced which torrent, by address."""

    def __init__(self) -> None:
        self._by_torrent: dict[InfoHash, dict[tuple[str, int], ExternalClient]] = {}
        self._downloads: dict[InfoHash, int] = {}

    def __contains__(self, info_hash: InfoHash) -> bool:
        return info_hash in self._by_torrent

    def announce(self, announce: Announce, now: float) -> tuple[list[SwarmPeer], PeerCounts]:
        """Take note of ``announce``; peers for its client, nearest first, and how many there are.

        Who lacks nothing gets only those who do.
        """
        clients = self._by_torrent.get(announce.info_hash, {})
        if len(self._by_torrent) < MAX_TORRENTS:
            self._by_torrent[announce.info_hash] = clients
        at = announce.host, announce.port
        if at not in clients and announce.key:
            _forget_moved(clients, announce)
        if announce.event is AnnounceEvent.STOPPED:
            clients.pop(at, None)
        elif at in clients or len(clients) < MAX_CLIENTS:
            clients[at] = ExternalClient(
                peer=SwarmPeer(host=announce.host, port=announce.port, peer_id=announce.peer_id),
                key=announce.key,
                complete=announce.left == 0,
                seen=now,
            )
        if announce.event is AnnounceEvent.COMPLETED and announce.info_hash in self:
            self._downloads[announce.info_hash] = self._downloads.get(announce.info_hash, 0) + 1
        peers = [
            client.peer
            for other, client in clients.items()
            if other != at and (announce.left or not client.complete)
        ]
        wanted = 0 if announce.event is AnnounceEvent.STOPPED else announce.wanted
        nearest = heapq.nsmallest(
            wanted, peers, key=lambda peer: -common_prefix(peer.host, announce.host)
        )
        return nearest, self.count(announce.info_hash)

    def count(self, info_hash: InfoHash) -> PeerCounts:
        """How many have a torrent, and how many are getting it."""
        complete = [client.complete for client in self._by_torrent.get(info_hash, {}).values()]
        return PeerCounts(
            complete=sum(complete),
            incomplete=len(complete) - sum(complete),
            downloaded=self._downloads.get(info_hash, 0),
        )

    def expire(self, before: float) -> None:
        """Forget who has not announced since ``before``, and torrents without any client."""
        for info_hash, clients in list(self._by_torrent.items()):
            for at, client in list(clients.items()):
                if client.seen < before:
                    del clients[at]
            if not clients:
                del self._by_torrent[info_hash]
                self._downloads.pop(info_hash, None)


def _forget_moved(clients: dict[tuple[str, int], ExternalClient], announce: Announce) -> None:
    """Remove the old address of a client that has changed it (BEP 3, ``key``)."""
    for at, client in list(clients.items()):
        if (client.peer.peer_id, client.key) == (announce.peer_id, announce.key):
            del clients[at]
