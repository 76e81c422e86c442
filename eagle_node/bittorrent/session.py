"""libtorrent behind asyncio: its settings with their reasons, and the events of torrents."""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import libtorrent as lt
from msgspec import Struct

from eagle_node.common.dial import peer_filter
from eagle_node.common.errors import EagleError, NoSpace, StartError, Unavailable
from eagle_node.common.http_server import file_limit_share
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.tasks import TaskSet, monotonic, run_in_thread, run_to_end
from eagle_node.common.values import BoundedDict, InfoHash
from eagle_node.config.config import Config
from eagle_node.security.certificates import FFDHE2048, NodeIdentity
from eagle_node.torrent.metainfo import SegmentTorrent
from eagle_node.torrent.peers import PeerConnections

log = logging.getLogger(__name__)


class TorrentFinished(Struct, frozen=True):
    """Every piece of a torrent is here and verified."""

    info_hash: InfoHash


class TorrentProgressed(Struct, frozen=True):
    """State of a downloading torrent, about twice a second while it changes."""

    info_hash: InfoHash
    done: int
    """Bytes that are here; fewer again when a piece turns out wrong."""


class TorrentFailed(Struct, frozen=True):
    """A torrent stopped: disk full, file taken away, metainfo refused."""

    info_hash: InfoHash
    error: EagleError


class PieceRejected(Struct, frozen=True):
    """A peer sent a piece whose hash is wrong; libtorrent bans peers that keep doing so."""

    info_hash: InfoHash
    piece: int


class PeerDisconnected(Struct, frozen=True):
    """A connection of a downloading torrent has ended, or was refused."""

    info_hash: InfoHash
    host: str
    port: int


TorrentEvent = (
    PeerDisconnected | TorrentFinished | TorrentProgressed | TorrentFailed | PieceRejected
)
Observer = Callable[[TorrentEvent], None]


class Traffic(Struct, frozen=True, kw_only=True):
    """Totals of the session since its start, bytes."""

    sent_payload: int
    received_payload: int
    sent: int
    """Everything on the wire, with protocol and estimated IP overhead."""
    received: int


_MAX_RATE = 2**31 - 1
"""The highest rate that libtorrent can hold, bytes/s."""

_ALWAYS: dict[str, int | bool | str] = {
    "user_agent": "eagle-node",
    # Peers come from the tracker's plan only.
    "enable_dht": False,
    "enable_lsd": False,
    "enable_upnp": False,
    "enable_natpmp": False,
    "enable_ip_notifier": False,
    "dht_bootstrap_nodes": "",
    "webtorrent_stun_server": "",
    "listen_system_port_fallback": False,
    "max_retry_port_bind": 0,
    # TCP only: uTP yields to other traffic, which is the last thing that a cold wave needs.
    "enable_outgoing_utp": False,
    "enable_incoming_utp": False,
    "mixed_mode_algorithm": 0,
    # Containers wait for it: libtorrent's own mark is "lower effort" (RFC 8622), which networks
    # that heed it serve last.
    "peer_dscp": 0,
    # Several nodes may share an address (tests, NAT); a plan names peers, so dial them at once.
    "allow_multiple_connections_per_ip": True,
    "torrent_connect_boost": 50,
    "connection_speed": 200,
    "smooth_connects": False,
    # A parent that did not know a torrent yet may know it some milliseconds later.
    "min_reconnect_time": 0,
    "max_failcount": 30,
    "peer_connect_timeout": 4,
    "handshake_timeout": 6,
    "seeding_outgoing_connections": False,
    # A node that becomes a seed must keep the child that still wants its last piece.
    "close_redundant_connections": False,
    "inactivity_timeout": 30,
    "peer_turnover": 0,
    "listen_queue_size": 128,
    # Requests in flight: enough for fast links, few enough that a slow one can change its parent.
    "request_queue_time": 3,
    "max_out_request_queue": 1500,
    "max_allowed_in_request_queue": 3000,
    "whole_pieces_threshold": 5,
    "send_buffer_watermark": 3 << 20,
    "send_buffer_low_watermark": 128 << 10,
    "send_buffer_watermark_factor": 150,
    "request_timeout": 8,
    "piece_timeout": 5,
    "peer_timeout": 20,
    # A child asks for a piece while the last blocks of it come to its parent: a round trip less at
    # every hop, milliseconds ahead.
    "predictive_piece_announce": 500,
    # Obfuscation costs each end two exponentiations and a round trip for every segment, and hides
    # nothing: SSL torrents are what protects a cluster.
    "out_enc_policy": 2,
    # The node's own announce endpoint may be where no peer can be.
    "apply_ip_filter_to_trackers": False,
    # The announce endpoint is on loopback and answers from memory.
    "tracker_completion_timeout": 5,
    "tracker_receive_timeout": 5,
    "stop_tracker_timeout": 1,
    "min_announce_interval": 1,
    "max_concurrent_http_announces": 200,
    "tracker_backoff": 50,
    # Plain reads and writes: mapped files would count as this process's memory.
    "mmap_file_size_cutoff": 1 << 30,
    "max_queued_disk_bytes": 16 << 20,
    "aio_threads": 2,
    "hashing_threads": 0,  # the disk threads hash too: a download takes 14 % less CPU time
    "file_pool_size": 256,
    # Limits apply to the bytes on the wire.
    "rate_limit_ip_overhead": True,
    "active_limit": -1,
    "alert_queue_size": 20_000,
}
_DISK_IO = "mmap_disk_io_constructor"
"""The disk back end of libtorrent 2.0. The default one of 2.1.1 (pread) can crash the process."""
_FREE_PORT_ATTEMPTS = 3
"""Another socket may take a free port before libtorrent does."""
_FILES = 4
"""One in so many of the files that the process may open are for peers."""
_LISTEN_TIMEOUT_S = 5.0
_STATUS_INTERVAL_S = 0.5
_REFRESH_S = 1.0
_PIECE_LAYER_S = 10.0
"""The wait for piece hashes, which take a millisecond unless the torrent is removed."""
_ABORT_TIMEOUT_S = 10.0
"""The wait for the last writes of a removed torrent, which take up to 0.1 s."""
_ANNOUNCE_S = 10.0
_ANNOUNCE_RETRY_S = 0.2
_KEPT_OPEN = 600
"""Torrents that keep idle connections while transfers run: the segments of a few large blobs."""
_IN_USE_S = 60.0
"""For so long after a peer has connected, new segments are seeded at once."""
_QUIET_S = 10.0
"""All idle connections are closed when there has been no new one for so long."""
_STEPS = 3
"""Statistics to wait for while a session closes; two were the most ever needed."""
_ANSWER_MS = 1000
"""How long one may take."""
_LOGGED_ALERTS = int(
    lt.alert_category.connect | lt.alert_category.tracker | lt.alert_category.error
)
"""Alerts that are logged as they are, at level debug."""
_MAX_ALIASES = 65_536
_BLOCKED = 1
"""``ip_filter::blocked`` (libtorrent/ip_filter.hpp)."""


class TorrentSession:
    """Torrents of segments; an async context manager.

    Events of a torrent go to the observer that it was added with, on the event loop; traffic totals
    go to ``on_traffic``. ``own_host`` is where other nodes reach this one.
    """

    def __init__(
        self,
        config: Config,
        *,
        identity: NodeIdentity | None = None,
        own_host: str = "127.0.0.1",
    ) -> None:
        self._own_host = own_host
        self._config = config
        self._identity = identity
        self._root = self.root_certificate
        self._session: Any = None
        self._handles: dict[InfoHash, Any] = {}
        self._deferred: dict[InfoHash, tuple[SegmentTorrent, Path]] = {}
        """Seeded segments that libtorrent gets once a peer connects."""
        self._added: dict[InfoHash, tuple[SegmentTorrent, Path, bytes]] = {}
        """The segments in libtorrent, each with the CA that it carries."""
        self._plain: BoundedDict[InfoHash, InfoHash] = BoundedDict(_MAX_ALIASES)
        """The plain info-hash for that of each SSL torrent. Alerts may follow its removal."""
        self._dialled_at = -math.inf
        self._adding: asyncio.Task[None] | None = None
        self._whole: set[InfoHash] = set()
        """Torrents of whole blobs, which are announced for others."""
        self._observers: dict[InfoHash, Observer] = {}
        self._downloading: set[InfoHash] = set()
        self._flushing: set[InfoHash] = set()
        """Complete, but for the last blocks on their way into the file."""
        self._layers: dict[InfoHash, asyncio.Future[bytes]] = {}
        """The piece hashes that libtorrent has been asked for."""
        self._aborted: dict[InfoHash, asyncio.Future[None]] = {}
        """Done once libtorrent has removed the torrent."""
        self.connections = PeerConnections(self._handles)
        self._connected_at = 0.0
        self._reader = self._writer = -1
        self._tasks = TaskSet()
        self._traffic_wanted_s = 2.0
        self._torrent_added = asyncio.Event()
        self._refreshed: asyncio.Future[None] | None = None
        self.on_traffic: list[Callable[[Traffic], None]] = []
        self.host = config.bind or "127.0.0.1"
        """An address of this machine that the session's own sockets can dial."""
        self.port = 0
        """The port on which libtorrent listens."""

    async def __aenter__(self) -> Self:
        config = self._config
        port = config.torrent_tls_port if self._identity else config.torrent_port
        # With port 0 libtorrent would take another port for each interface.
        for _ in range(1 if port else _FREE_PORT_ATTEMPTS):
            self.port = port or _free_port(config.bind)
            try:
                async with asyncio.timeout(_LISTEN_TIMEOUT_S):
                    await self._open()
            except (TimeoutError, StartError) as error:
                reason = str(error) or "no answer"
                await self.__aexit__()
            else:
                self._tasks.spawn(self._tick(), name="torrent statistics", essential=True)
                if self._identity is not None:
                    self._identity.on_change.append(self._keys_changed)
                return self
        raise StartError(
            f"BitTorrent cannot listen on port {self.port}: {reason}; stop what uses it or choose "
            f"another with {'--torrent-tls-port' if self._identity else '--torrent-port'}"
        )

    async def _open(self) -> None:
        """Start libtorrent, and wait until it listens."""
        loop = asyncio.get_running_loop()
        kinds = lt.alert_category
        mask = kinds.status | kinds.error | kinds.storage | kinds.connect | kinds.peer
        if log.isEnabledFor(logging.DEBUG):
            mask |= kinds.tracker
        parameters: Any = lt.session_params()
        parameters.disk_io_constructor = _DISK_IO
        parameters.settings = _ALWAYS | {
            "listen_interfaces": self._listen_interfaces(),
            "unchoke_slots_limit": self._config.unchoke_slots,
            "connections_limit": file_limit_share(_FILES, maximum=4000),
            "alert_mask": int(mask),
        }
        self._listening: asyncio.Future[None] = loop.create_future()
        self._session = lt.session(parameters)
        self._limit_local_peers_too()
        self._filter_addresses()
        self._add_placeholder()
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._session.set_alert_fd(self._writer)
        loop.add_reader(self._reader, self._on_alerts)
        self._on_alerts()
        await self._listening

    def move(self, own_host: str, *, listen_host: str) -> None:
        """Listen at ``listen_host`` (empty: at every address): others reach this node elsewhere.

        Connections that are open stay so.
        """
        self._own_host = own_host
        self._config = replace(self._config, bind=listen_host)
        self.host = listen_host or "127.0.0.1"
        self._filter_addresses()
        self._session.apply_settings({"listen_interfaces": self._listen_interfaces()})

    def replace_tracker(self, url: str) -> None:
        """Announce the started downloads at ``url`` from now on."""
        for info_hash in self._downloading:
            if self._handles[info_hash].trackers():
                self._handles[info_hash].replace_trackers([{"url": url, "tier": 0}])

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()
        last, self._session = [self._session], None
        if last[0] is None:
            return
        asyncio.get_running_loop().remove_reader(self._reader)
        for info_hash in list(self._handles):
            self.remove(info_hash)
        self._deferred.clear()
        await run_in_thread(_destroy, last)
        os.close(self._reader)
        os.close(self._writer)

    @property
    def root_certificate(self) -> bytes:
        """PEM that SSL torrents carry; empty when torrents are plain."""
        return self._identity.root if self._identity else b""

    def plain_info_hash(self, info_hash: InfoHash) -> InfoHash:
        """`SegmentTorrent.info_hash` for the info-hash that libtorrent uses."""
        return self._plain.get(info_hash, info_hash)

    def __contains__(self, info_hash: InfoHash) -> bool:
        return info_hash in self._handles or info_hash in self._deferred

    def __len__(self) -> int:
        return len(self._handles) + len(self._deferred)

    def seed(self, torrent: SegmentTorrent, directory: Path) -> None:
        """Offer a segment whose file is whole.

        While all peers use HTTP, libtorrent does not get it: a torrent costs CPU time and memory.
        The first peer that connects is refused then, and dials again.
        """
        if torrent.info_hash in self:
            return
        if self._config.transport == "http" and monotonic() - self._dialled_at > _IN_USE_S:
            self._deferred[torrent.info_hash] = torrent, directory
        else:
            self._add_seed(torrent, directory)

    def _peer_connected(self) -> None:
        self._dialled_at = monotonic()
        if self._deferred and (self._adding is None or self._adding.done()):
            self._adding = self._tasks.spawn(self._add_deferred(), name="add torrents")

    async def _add_deferred(self) -> None:
        """The latest first."""
        while self._deferred:
            self._add_seed(*self._deferred.popitem()[1])
            await asyncio.sleep(0)

    def _add_seed(self, torrent: SegmentTorrent, directory: Path) -> None:
        """Unless this process has hashed it, pieces are verified as they are first read."""
        parameters = self._segment_parameters(torrent, directory)
        parameters.flags |= lt.torrent_flags.seed_mode
        if torrent.hashed_here:
            parameters.verified_pieces = [True] * parameters.ti.num_pieces()
        parameters.flags &= ~lt.torrent_flags.update_subscribe
        self._add(torrent.info_hash, parameters)

    def seed_whole(self, info_hash: InfoHash, metainfo: bytes, directory: Path) -> None:
        """Offer a torrent of whole files in ``directory``; it announces to its own trackers."""
        parameters, handle = self._parameters(metainfo, directory), self._handles.get(info_hash)
        if handle is None or {each["url"] for each in handle.trackers()} != {*parameters.trackers}:
            self.remove(info_hash)
            parameters.flags |= lt.torrent_flags.seed_mode
            self._add(info_hash, parameters)
            self._whole.add(info_hash)

    async def wait_announced(self, info_hash: InfoHash) -> None:
        """Wait until one of a torrent's trackers has accepted it, for `_ANNOUNCE_S` at most."""
        deadline = monotonic() + _ANNOUNCE_S
        while (handle := self._handles.get(info_hash)) is not None and monotonic() < deadline:
            if not handle.trackers() or handle.status().current_tracker:
                return
            handle.force_reannounce(0, -1, lt.reannounce_flags_t.ignore_min_interval)
            await asyncio.sleep(_ANNOUNCE_RETRY_S)

    def prepare(self, torrent: SegmentTorrent, directory: Path, *, observer: Observer) -> None:
        """Be ready to fetch a segment into its file: peers may connect, nobody is dialled yet."""
        parameters = self._segment_parameters(torrent, directory)
        parameters.flags |= lt.torrent_flags.sequential_download
        self._observers[torrent.info_hash] = observer
        self._downloading.add(torrent.info_hash)
        self._add(torrent.info_hash, parameters)

    def start(self, info_hash: InfoHash, url: str) -> None:
        """Announce a prepared segment to the tracker at ``url``."""
        if (handle := self._handles.get(info_hash)) is not None:
            handle.replace_trackers([{"url": url, "tier": 0}])
            handle.force_reannounce(0, -1, lt.reannounce_flags_t.ignore_min_interval)

    def announce(self, info_hash: InfoHash) -> None:
        """Announce a started segment again. libtorrent dials the peers in its reply at once.

        A peer that is handed over (``connect_peer()``) would wait for libtorrent's next one-second
        tick. ``torrent_connect_boost`` bounds how often a torrent can do this.
        """
        if (handle := self._handles.get(info_hash)) is not None:
            handle.force_reannounce(0, 0, lt.reannounce_flags_t.ignore_min_interval)

    def remove(self, info_hash: InfoHash) -> None:
        """Remove a torrent; its file stays. For a torrent that downloads, see `abort`."""
        handle = self._handles.pop(info_hash, None)
        self._deferred.pop(info_hash, None)
        self._added.pop(info_hash, None)
        self._observers.pop(info_hash, None)
        self.connections.forget(info_hash)
        for each in (self._downloading, self._flushing, self._whole):
            each.discard(info_hash)
        if handle is not None and self._session is not None:
            self._session.remove_torrent(handle)

    async def abort(self, info_hashes: Sequence[InfoHash]) -> None:
        """Remove downloading torrents, and wait until libtorrent writes their files no more.

        It may write queued blocks after `remove`, and opens the file by name. They are not
        verified, so they must not reach a file that another source has filled since.
        """
        loop = asyncio.get_running_loop()
        removed = {each: loop.create_future() for each in info_hashes if each in self._handles}
        self._aborted |= removed
        for info_hash in info_hashes:
            self.remove(info_hash)
        if removed:
            waiting = asyncio.wait(removed.values(), timeout=_ABORT_TIMEOUT_S)
            if (await run_to_end(waiting, name="abort torrents"))[1]:
                log.warning("libtorrent has not removed a torrent within %g s", _ABORT_TIMEOUT_S)

    async def piece_layer(self, info_hash: InfoHash) -> bytes:
        """The piece hashes of a torrent; empty unless all are known."""
        if (handle := self._handles.get(info_hash)) is None:
            return b""
        if (asked := self._layers.get(info_hash)) is None:
            handle.save_resume_data(lt.save_resume_flags_t.save_info_dict)
            asked = self._layers[info_hash] = asyncio.get_running_loop().create_future()
        try:
            await asyncio.wait([asked], timeout=_PIECE_LAYER_S)
        finally:
            if self._layers.get(info_hash) is asked:
                del self._layers[info_hash]
        return asked.result() if asked.done() else b""

    def limit(self, *, upload: int, download: int) -> None:
        """Bound the session's rates, bytes/s; 0 is no limit."""
        # libtorrent keeps 32 bits of a rate: 5 GB/s (40 Gbit/s) would become 0.7 GB/s.
        upload, download = (0 if rate > _MAX_RATE else rate for rate in (upload, download))
        self._session.apply_settings({"upload_rate_limit": upload, "download_rate_limit": download})

    def watch_traffic(self, interval_s: float) -> None:
        """Report traffic this often while there are torrents."""
        self._traffic_wanted_s = interval_s

    async def refresh_traffic(self) -> None:
        """Return once listeners have totals that are newer than this call."""
        if self._refreshed is None:
            self._refreshed = asyncio.get_running_loop().create_future()
        self._session.post_session_stats()
        await asyncio.wait([self._refreshed], timeout=_REFRESH_S)

    def _is_needed(self, info_hash: InfoHash) -> bool:
        """Whether idle connections stay open: the torrent downloads, or is a whole blob's."""
        return any(info_hash in each for each in (self._whole, self._downloading, self._flushing))

    def _listen_interfaces(self) -> str:
        """libtorrent's setting of that name. The suffix ``s`` admits SSL torrents only."""
        hosts = [self._config.bind.strip("[]")] if self._config.bind else ["0.0.0.0", "::"]
        return ",".join(
            f"{Address(host, self.port)}{'s' if self._identity else ''}" for host in hosts
        )

    def _segment_parameters(self, torrent: SegmentTorrent, directory: Path) -> Any:
        parameters = self._parameters(torrent.metainfo(self.root_certificate), directory)
        if self._identity is not None:
            self._plain[_info_hash(parameters.ti.info_hashes())] = torrent.info_hash
            self._added[torrent.info_hash] = torrent, directory, self.root_certificate
        return parameters

    async def _follow_key(self) -> None:
        """Seed under the new CA what is seeded under an old one, or once its download ends."""
        root = self.root_certificate
        for info_hash in list(self._whole):  # their clients need other metainfo
            self.remove(info_hash)
        while old := [each for each, added in self._added.items() if added[2] != root]:
            for info_hash in old:
                if info_hash in self._added and not self._is_needed(info_hash):
                    await self._seed_again(info_hash)
            await asyncio.sleep(_STATUS_INTERVAL_S)
            root = self.root_certificate

    async def _seed_again(self, info_hash: InfoHash) -> None:
        layer = self._added[info_hash][0].layer or await self.piece_layer(info_hash)
        await asyncio.sleep(0)
        if info_hash in self._added:
            torrent, directory, _ = self._added[info_hash]
            self.remove(info_hash)
            if layer:
                self.seed(replace(torrent, layer=layer), directory)

    def _keys_changed(self) -> None:
        if self._session is not None and self._root != self.root_certificate:
            self._root = self.root_certificate
            self._tasks.spawn(self._follow_key(), name="torrents of a new key")

    def _parameters(self, metainfo: bytes, directory: Path) -> Any:
        parameters = lt.load_torrent_buffer(metainfo)
        parameters.save_path = str(directory)
        flags = lt.torrent_flags
        parameters.flags |= flags.disable_dht | flags.disable_lsd | flags.disable_pex
        parameters.flags |= flags.duplicate_is_error
        parameters.flags &= ~(flags.auto_managed | flags.paused)
        return parameters

    def _add(self, info_hash: InfoHash, parameters: Any) -> None:
        if self._identity is not None:
            parameters.flags |= lt.torrent_flags.paused
        handle = self._session.add_torrent(parameters)
        self._handles[info_hash] = handle
        self._torrent_added.set()
        if (identity := self._identity) is not None:
            handle.set_ssl_certificate_buffer(identity.certificate, identity.key, FFDHE2048)
            handle.resume()

    def _add_placeholder(self) -> None:
        """Add a torrent that nobody knows. Without any, libtorrent reports no connection."""
        parameters = lt.parse_magnet_uri(f"magnet:?xt=urn:btih:{os.urandom(20).hex()}")
        parameters.save_path, parameters.flags = os.devnull, 0
        self._session.add_torrent(parameters)

    def _limit_local_peers_too(self) -> None:
        """Put every address into the global class: peers on the LAN are not exempt from limits."""
        everybody, classes = lt.ip_filter(), 1 << lt.session.global_peer_class_id
        everybody.add_rule("0.0.0.0", "255.255.255.255", classes)
        everybody.add_rule("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", classes)
        self._session.set_peer_class_filter(everybody)

    def _filter_addresses(self) -> None:
        """Block the addresses at which no peer can be."""
        peers = lt.ip_filter()
        for first, last, allowed in peer_filter(self._own_host):
            peers.add_rule(first, last, 0 if allowed else _BLOCKED)
        self._session.set_ip_filter(peers)

    async def _tick(self) -> None:
        """Ask for statistics while anything moves; libtorrent answers with alerts."""
        loop = asyncio.get_running_loop()
        traffic_due = 0.0
        while True:
            if not self._handles:
                self._torrent_added.clear()
                await self._torrent_added.wait()
            await asyncio.sleep(min(_STATUS_INTERVAL_S, self._traffic_wanted_s))
            if self._downloading:
                self._session.post_torrent_updates()
            is_quiet = monotonic() - self._connected_at > _QUIET_S
            self.connections.close_idle(0 if is_quiet else _KEPT_OPEN, self._is_needed)
            if loop.time() >= traffic_due and self._handles:
                traffic_due = loop.time() + self._traffic_wanted_s
                self._session.post_session_stats()

    def _on_alerts(self) -> None:
        with suppress(BlockingIOError):
            while os.read(self._reader, 4096):
                pass
        for alert in self._session.pop_alerts():
            self._translate(alert)

    def _translate(self, alert: Any) -> None:
        """Turn an alert into an event of ours at once: it is invalid after the next pop."""
        if log.isEnabledFor(logging.DEBUG) and alert.category() & _LOGGED_ALERTS:
            log.debug("%s: %s", alert.what(), alert.message())
        match alert:
            case lt.torrent_finished_alert():
                self._flush(self._torrent_of(alert))
            case lt.cache_flushed_alert() if (
                info_hash := self._torrent_of(alert)
            ) in self._flushing:
                self._flushing.discard(info_hash)
                self._report(TorrentFinished(info_hash))
            case lt.torrent_removed_alert():
                info_hash = self.plain_info_hash(_info_hash(alert.info_hashes))
                if (removed := self._aborted.pop(info_hash, None)) is not None:
                    removed.set_result(None)
            case lt.incoming_connection_alert() | lt.peer_error_alert():
                # With TLS, a peer that names an unknown torrent fails in the handshake.
                self._peer_connected()
            case lt.peer_connect_alert():
                self._connected_at = monotonic()
                self.connections.began(self._torrent_of(alert))
            case lt.peer_disconnected_alert() if self._torrent_of(alert) in self._downloading:
                self._report(PeerDisconnected(self._torrent_of(alert), *alert.ip))
            case lt.save_resume_data_alert() | lt.save_resume_data_failed_alert():
                if (asked := self._layers.pop(self._torrent_of(alert), None)) is not None:
                    asked.set_result(_piece_layer_in(alert))
            case lt.state_update_alert():
                for status in alert.status:
                    self._status_changed(status)
            case lt.session_stats_alert():
                self._traffic(alert.values)
            case lt.file_error_alert() | lt.torrent_error_alert():
                self._report(TorrentFailed(self._torrent_of(alert), _error_in(alert)))
            case lt.hash_failed_alert():
                self._report(PieceRejected(self._torrent_of(alert), int(alert.piece_index)))
            case lt.listen_succeeded_alert() if not self._listening.done():
                self._listening.set_result(None)
            case lt.listen_failed_alert():
                self._listen_failed(alert)
            case lt.alerts_dropped_alert():
                log.warning("libtorrent dropped alerts; progress is read from status instead")

    def _torrent_of(self, alert: Any) -> InfoHash:
        return self.plain_info_hash(_info_hash(alert.handle.info_hashes()))

    def _status_changed(self, status: Any) -> None:
        info_hash = self.plain_info_hash(_info_hash(status.info_hashes))
        if status.is_seeding:
            self._flush(info_hash)
        elif info_hash in self._downloading:
            self._report(TorrentProgressed(info_hash, status.total_done))

    def _flush(self, info_hash: InfoHash) -> None:
        """Every piece is verified. The observer hears of it once the file has them."""
        if info_hash in self._downloading:
            self._downloading.discard(info_hash)
            self._flushing.add(info_hash)
            self._handles[info_hash].unset_flags(lt.torrent_flags.update_subscribe)
            self._handles[info_hash].flush_cache()

    def _report(self, event: TorrentEvent) -> None:
        if (observer := self._observers.get(event.info_hash)) is not None:
            observer(event)
        elif isinstance(event, TorrentFailed):
            log.warning("torrent %s: %s", event.info_hash.hex(), event.error)

    def _traffic(self, values: dict[str, int]) -> None:
        overhead = ("ip_overhead_bytes", "bytes")
        traffic = Traffic(
            sent_payload=values["net.sent_payload_bytes"],
            received_payload=values["net.recv_payload_bytes"],
            sent=sum(values[f"net.sent_{kind}"] for kind in overhead),
            received=sum(values[f"net.recv_{kind}"] for kind in overhead),
        )
        for listener in self.on_traffic:
            listener(traffic)
        if self._refreshed is not None:
            self._refreshed.set_result(None)
            self._refreshed = None

    def _listen_failed(self, alert: Any) -> None:
        """IPv6 may be missing on this machine; the first address may not."""
        message = alert.error.message()
        if self._listening.done():
            log.error("BitTorrent cannot listen on %s: %s", alert.address, message)
        elif self._config.bind or ":" not in str(alert.address):
            self._listening.set_exception(StartError(message))


def _free_port(host: str) -> int:
    with listen_tcp(Address(host or "0.0.0.0", 0), flag="--bind") as probe:
        return bound_address(probe).port


def _info_hash(info_hashes: Any) -> InfoHash:
    """The name of a torrent in the swarm: v2's, cut to 20 bytes (BEP 52)."""
    return InfoHash(info_hashes.get_best().to_bytes()[:20])


def _error_in(alert: Any) -> EagleError:
    if alert.error.value() == errno.ENOSPC:
        return NoSpace(f"the disk is full: {alert.message()}")
    return Unavailable(alert.message())


def _piece_layer_in(alert: Any) -> bytes:
    """The piece hashes in a torrent's resume data; empty if some are missing."""
    if isinstance(alert, lt.save_resume_data_alert):
        with suppress(RuntimeError):
            content: Any = lt.write_torrent_file(alert.params)
            return b"".join(content.get(b"piece layers", {}).values())
    return b""


def close_connections(session: Any) -> None:
    """Pause a session, and wait until its connections are gone.

    Without it libtorrent 2.1.1 may crash the process when a session ends in the middle of a TLS
    handshake. An answer shows that what was due before it is done; handshakes end in two steps.
    """
    session.pause()
    for _ in range(_STEPS):
        session.post_session_stats()
        while not any(isinstance(each, lt.session_stats_alert) for each in session.pop_alerts()):
            if session.wait_for_alert(_ANSWER_MS) is None:
                return


def _destroy(last: list[Any]) -> None:
    """Drop the last reference to a session: the destructor waits for libtorrent's threads."""
    close_connections(last[0])
    last.clear()
