"""libtorrent behind asyncio: its settings with their reasons, and the state of torrents."""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Self

import libtorrent as lt

from eagle_node.bittorrent.bandwidth import ADJUST_INTERVAL_S, BandwidthLimiter
from eagle_node.bittorrent.metainfo import Metainfo
from eagle_node.cache.files import DATA
from eagle_node.common.dial import peer_filter
from eagle_node.common.errors import StartError, Unavailable
from eagle_node.common.http_server import file_limit_share
from eagle_node.common.net import Address, bound_address, listen_tcp, receive_buffer_size
from eagle_node.common.tasks import TaskSet, run_to_end, wait_for_event
from eagle_node.common.threads import Signal
from eagle_node.common.values import InfoHash
from eagle_node.config.config import Config
from eagle_node.peer.traffic import PeerBytes, PeerTraffic
from eagle_node.security.certificates import FFDHE2048, NodeIdentity

log = logging.getLogger(__name__)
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
    # Obfuscation costs each end two exponentiations and a round trip for each peer, and hides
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
"""Time for libtorrent to open its port. It needs milliseconds, unless the host is short of CPU."""
_STATISTICS_S = 1.0
"""libtorrent's counters are read so often, and waited for so long: it updates its rates each
second."""
_REMOVE_S = 10.0
"""The wait for the last writes of a removed torrent, which take up to 0.1 s."""
_STEPS = 3
"""Statistics to wait for while a session closes; two were the most ever needed."""
_ANSWER_MS = 1000
"""How long one may take."""
_LOGGED_ALERTS = int(
    lt.alert_category.connect | lt.alert_category.tracker | lt.alert_category.error
)
"""Alerts that are logged as they are, at level debug."""
_BLOCKED = 1
"""``ip_filter::blocked`` (libtorrent/ip_filter.hpp)."""


_PENDING = lt.peer_info.connecting | lt.peer_info.handshake


class Torrent:
    """One blob in libtorrent. ``changed`` follows its fields."""

    def __init__(self, handle: Any, metainfo: Metainfo) -> None:
        self._handle = handle
        self.metainfo = metainfo
        self.info_hash = _info_hash(handle.info_hashes())
        self.changed = Signal()
        self.finished_pieces: set[int] = set()
        """Downloaded pieces that were not read yet."""
        self.read_pieces: dict[int, bytes] = {}
        """The answers to `read`. The reader removes them."""
        self.lost: set[tuple[str, int]] = set()
        """Peers whose connection has ended or was refused. The reader removes them."""
        self.error = ""
        """Why it cannot go on."""
        self.has_wrong_piece = False
        self.removed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def read(self, piece: int) -> None:
        """Ask for the bytes of a finished piece. They may not be in the file yet."""
        self.finished_pieces.discard(piece)
        self._handle.read_piece(piece)

    def announce(self, urls: Sequence[str]) -> None:
        """Announce at these trackers now. libtorrent dials the peers in their replies at once."""
        if [each["url"] for each in self._handle.trackers()] != list(urls):
            self._handle.replace_trackers([{"url": u, "tier": n} for n, u in enumerate(urls)])
        self._handle.force_reannounce(0, -1, lt.reannounce_flags_t.ignore_min_interval)

    @property
    def is_announced(self) -> bool:
        """Whether a tracker has accepted it."""
        return bool(self._handle.status().current_tracker)

    def disconnect_all(self) -> None:
        """End all connections, so that their requests go to others. libtorrent cannot end one."""
        self._handle.pause()
        self._handle.resume()

    def received(self) -> int:
        """Payload bytes that have arrived."""
        return int(self._handle.status(0).total_payload_download)

    def has_offer(self) -> bool:
        """Whether a connected peer has a piece that is missing here."""
        return any(peer.flags & lt.peer_info.interesting for peer in self._peers())

    def is_connected(self, host: str, port: int) -> bool:
        """Whether a connection to this listener exists, or is being made."""
        return any(tuple(peer.ip) == (host, port) for peer in self._handle.get_peer_info())

    @property
    def is_uploading(self) -> bool:
        """Whether a peer wants pieces."""
        return any(peer.flags & lt.peer_info.remote_interested for peer in self._peers())

    def add_rates(self, rates: PeerBytes) -> None:
        """Add bytes/s by peer. libtorrent's averages fall for half a minute after the end."""
        for peer in self._peers():
            key = self.metainfo.digest, Address(*peer.ip)
            if peer.flags & lt.peer_info.interesting:
                rates.received[key] += peer.payload_down_speed
            if peer.flags & lt.peer_info.remote_interested:
                rates.sent[key] += peer.payload_up_speed

    def _peers(self) -> list[Any]:
        return [peer for peer in self._handle.get_peer_info() if not peer.flags & _PENDING]


class TorrentSession:
    """libtorrent's session; an async context manager that raises `StartError`.

    It listens at ``listen_host`` (``::``: everywhere). Other nodes reach this one at ``own_host``.
    """

    def __init__(
        self,
        config: Config,
        traffic: PeerTraffic,
        identity: NodeIdentity | None = None,
        *,
        own_host: str = "127.0.0.1",
        listen_host: str = "127.0.0.1",
    ) -> None:
        self._config = config
        self._traffic = traffic
        self._identity = identity
        self._own_host = own_host
        self._listen_host = listen_host
        self._session: Any = None
        self._torrents: dict[InfoHash, tuple[Torrent, Any]] = {}
        self._removing: dict[InfoHash, Torrent] = {}
        self._limiter = BandwidthLimiter(traffic.upload, traffic.download)
        self._shares = (-1, -1)
        self._counted: Counter[str] = Counter()
        self._alert_pipe = (-1, -1)
        self._tasks = TaskSet()
        self._has_statistics = asyncio.Event()
        self.port = 0
        """The port on which libtorrent listens."""

    async def __aenter__(self) -> Self:
        port = self._config.torrent_port
        # With port 0 libtorrent would take another port for each interface.
        for _ in range(1 if port else _FREE_PORT_ATTEMPTS):
            self.port = port or _free_port(self._listen_host)
            try:
                async with asyncio.timeout(_LISTEN_TIMEOUT_S):
                    await self._open()
            except (TimeoutError, StartError) as error:
                reason = str(error) or "no answer"
                await self.__aexit__()
            else:
                self._tasks.spawn(self._tick(), name="torrent statistics", essential=True)
                self._traffic.on_change.append(lambda: self._limit(self._limiter.reset()))
                return self
        raise StartError(
            f"BitTorrent cannot listen on port {self.port}: {reason}; stop what uses it or choose "
            "another with --torrent-port"
        )

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.cancel()
        if self._session is None:
            return
        asyncio.get_running_loop().remove_reader(self._alert_pipe[0])
        for torrent, _handle in list(self._torrents.values()):
            self.remove(torrent)
        last = [self._session]
        self._session = None
        await run_to_end(asyncio.to_thread(_destroy, last), name="libtorrent's end")
        for end in self._alert_pipe:
            os.close(end)

    @property
    def host(self) -> str:
        """An address of this machine that the session's own sockets can dial."""
        return "127.0.0.1" if ip_address(self._listen_host).is_unspecified else self._listen_host

    @property
    def root_certificate(self) -> bytes:
        """PEM that SSL torrents carry; empty when torrents are plain."""
        return self._identity.root if self._identity else b""

    def move(self, own_host: str, *, listen_host: str) -> None:
        """Follow a new address of this node. Connections that are open stay so."""
        self._own_host = own_host
        self._listen_host = listen_host
        self._filter_addresses()
        self._session.apply_settings({"listen_interfaces": self._listen_interfaces()})

    def add(self, metainfo: Metainfo, directory: Path, *, is_whole: bool) -> Torrent:
        """Seed or download the file `DATA` in ``directory``. Raises `Unavailable`.

        A whole file is never written. Each of its pieces is verified when it is first read.
        """
        flags = lt.torrent_flags
        parameters = lt.load_torrent_buffer(metainfo.encode(self.root_certificate))
        parameters.save_path = str(directory)
        parameters.renamed_files = {0: DATA}
        parameters.flags |= flags.disable_dht | flags.disable_lsd | flags.disable_pex
        parameters.flags |= flags.duplicate_is_error | flags.paused
        parameters.flags &= ~(flags.auto_managed | flags.update_subscribe)
        if is_whole:
            parameters.flags |= flags.seed_mode | flags.upload_mode
        else:
            parameters.flags |= flags.sequential_download | flags.no_verify_files
        try:
            handle = self._session.add_torrent(parameters)
        except RuntimeError as error:
            raise Unavailable(f"libtorrent refuses {metainfo.digest}: {error}") from error
        if (identity := self._identity) is not None:
            handle.set_ssl_certificate_buffer(identity.certificate, identity.key, FFDHE2048)
        handle.resume()
        torrent = Torrent(handle, metainfo)
        self._torrents[torrent.info_hash] = torrent, handle
        return torrent

    def remove(self, torrent: Torrent) -> None:
        """Remove a torrent; its file stays. libtorrent may write there until `wait_removed`."""
        if self._torrents.get(torrent.info_hash, (None,))[0] is torrent:
            _, handle = self._torrents.pop(torrent.info_hash)
            self._removing[torrent.info_hash] = torrent
            self._session.remove_torrent(handle)
            torrent.error = torrent.error or "its torrent was removed"
            torrent.changed.notify()

    async def wait_removed(self, torrent: Torrent) -> None:
        """Wait until libtorrent writes the file of a removed torrent no more."""
        if not (await asyncio.wait([torrent.removed], timeout=_REMOVE_S))[0]:
            log.warning("libtorrent has not removed a torrent within %g s", _REMOVE_S)

    async def refresh_traffic(self) -> None:
        """Return once the metrics have totals that are newer than this call."""
        self._has_statistics.clear()
        self._session.post_session_stats()
        await wait_for_event(self._has_statistics, _STATISTICS_S)

    async def _open(self) -> None:
        """Start libtorrent, and wait until it listens."""
        loop = asyncio.get_running_loop()
        kinds = lt.alert_category
        mask = kinds.status | kinds.error | kinds.storage | kinds.connect | kinds.piece_progress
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
        self._limit(self._limiter.reset())
        self._alert_pipe = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._session.set_alert_fd(self._alert_pipe[1])
        loop.add_reader(self._alert_pipe[0], self._on_alerts)
        self._on_alerts()
        await self._listening

    def _listen_interfaces(self) -> str:
        """libtorrent's setting of that name. The suffix ``s`` admits SSL torrents only."""
        hosts = ["0.0.0.0", "::"] if self._listen_host == "::" else [self._listen_host]
        suffix = "s" if self._identity else ""
        return ",".join(f"{Address(host, self.port)}{suffix}" for host in hosts)

    def _limit(self, shares: tuple[int, int]) -> None:
        self._shares = shares
        # libtorrent keeps 32 bits of a rate: 5 GB/s (40 Gbit/s) would become 0.7 GB/s.
        upload, download = (0 if rate > _MAX_RATE else rate for rate in shares)
        self._session.apply_settings(
            {
                "upload_rate_limit": upload,
                "download_rate_limit": download,
                "recv_socket_buffer_size": receive_buffer_size(self._traffic.download.rate),
            }
        )

    def _limit_local_peers_too(self) -> None:
        """Put every address into the global class: peers on the LAN are not exempt from limits."""
        everybody = lt.ip_filter()
        classes = 1 << lt.session.global_peer_class_id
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
        """Ask for statistics; libtorrent answers with an alert."""
        while True:
            await asyncio.sleep(ADJUST_INTERVAL_S if self._limiter.is_active else _STATISTICS_S)
            if self._torrents:
                self._session.post_session_stats()

    def _on_alerts(self) -> None:
        with suppress(BlockingIOError):
            while os.read(self._alert_pipe[0], 4096):
                pass
        for alert in self._session.pop_alerts():
            self._translate(alert)

    def _translate(self, alert: Any) -> None:
        """Use an alert at once: it is invalid after the next pop."""
        if log.isEnabledFor(logging.DEBUG) and alert.category() & _LOGGED_ALERTS:
            log.debug("%s: %s", alert.what(), alert.message())
        match alert:
            case lt.torrent_removed_alert():
                if (removed := self._removing.pop(_info_hash(alert.info_hashes), None)) is not None:
                    removed.removed.set_result(None)
            case lt.session_stats_alert():
                self._count_traffic(alert.values)
            case lt.listen_succeeded_alert() if not self._listening.done():
                self._listening.set_result(None)
            case lt.listen_failed_alert():
                self._listen_failed(alert)
            case lt.alerts_dropped_alert():
                log.warning("libtorrent has dropped alerts; stalled downloads continue without it")
            case lt.torrent_alert():
                torrent, handle = self._torrents.get(
                    _info_hash(alert.handle.info_hashes()), (None, None)
                )
                if torrent is not None and handle == alert.handle:
                    _apply(alert, torrent)

    def _count_traffic(self, values: dict[str, int]) -> None:
        metrics = self._traffic.metrics
        payloads = {
            "net.sent_payload_bytes": metrics.peer_upload_bytes,
            "net.recv_payload_bytes": metrics.peer_download_bytes,
        }
        for name, counter in payloads.items():
            counter.inc(max(0, values[name] - self._counted[name]))
            self._counted[name] = values[name]
        shares = self._limiter.shares(
            sent=values["net.sent_bytes"] + values["net.sent_ip_overhead_bytes"],
            received=values["net.recv_bytes"] + values["net.recv_ip_overhead_bytes"],
        )
        if shares != self._shares:
            self._limit(shares)
        self._has_statistics.set()

    def _listen_failed(self, alert: Any) -> None:
        """IPv6 may be missing on this machine; the first address may not."""
        message = alert.error.message()
        if self._listening.done():
            log.error("BitTorrent cannot listen on %s: %s", alert.address, message)
        elif self._listen_host != "::" or ":" not in str(alert.address):
            self._listening.set_exception(StartError(message))


def _apply(alert: Any, torrent: Torrent) -> None:
    match alert:
        case lt.piece_finished_alert():
            torrent.finished_pieces.add(int(alert.piece_index))
        case lt.read_piece_alert() if not alert.error.value():
            torrent.read_pieces[int(alert.piece)] = alert.buffer
        case lt.peer_disconnected_alert():
            torrent.lost.add(alert.ip[:2])
        case lt.hash_failed_alert():
            torrent.has_wrong_piece = True
        case lt.state_changed_alert() if _has_stopped_seeding(alert):
            torrent.error = "its file is damaged"
        case lt.read_piece_alert() | lt.file_error_alert() | lt.torrent_error_alert():
            torrent.error = alert.message()
        case _:
            return
    torrent.changed.notify()


def _has_stopped_seeding(alert: Any) -> bool:
    """A seed that reads a wrong piece checks its file again. No other alert tells of that piece."""
    states = lt.torrent_status.states
    return bool(alert.prev_state == states.seeding and alert.state != states.finished)


def _free_port(host: str) -> int:
    with listen_tcp(Address(host, 0), flag="--bind") as probe:
        return bound_address(probe).port


def _info_hash(info_hashes: Any) -> InfoHash:
    return InfoHash(info_hashes.v1.to_bytes())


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
