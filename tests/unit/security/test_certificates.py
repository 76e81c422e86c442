"""The cluster's CA and TLS between nodes, over real sockets on loopback."""

from __future__ import annotations

import base64
import hashlib
import itertools
import math
import ssl
import time
from collections.abc import Callable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import aiohttp
import grpc.aio
import libtorrent as lt
import pytest

from eagle_node.bittorrent.session import close_connections
from eagle_node.security.certificates import FFDHE2048, SERVER_NAME, NodeIdentity, authority_of
from eagle_node.security.cluster_key import KeyRing
from tests.support import http

KEY = KeyRing(primary=bytes(range(32)))
FOREIGN = KeyRing(primary=bytes(range(1, 33)))
ADDED = KeyRing(primary=KEY.primary, others=(FOREIGN.primary,))
SWAPPED = KeyRing(primary=FOREIGN.primary, others=(KEY.primary,))
CONTENT = bytes(range(256)) * 4096


def test_the_authority_is_a_wire_constant() -> None:
    """Torrents carry it, so every node and every release must make the same bytes of a key."""
    digest = hashlib.sha256(authority_of(KEY).pem).hexdigest()
    assert digest == "9cc5cb122b6b21864b2184160ea07a45a4db4d3b9952526d3b2ad995aa04fd75"


def test_clusters_have_authorities_of_their_own() -> None:
    one, two = authority_of(KEY).certificate, authority_of(FOREIGN).certificate
    assert one.public_key() != two.public_key()
    assert one.subject != two.subject
    assert one.serial_number != two.serial_number


def test_each_process_has_a_certificate_of_its_own() -> None:
    one, two = NodeIdentity(KEY), NodeIdentity(KEY)
    assert one.root == two.root == one.trusted
    assert one.key != two.key
    assert "PRIVATE" not in repr(one)


def client_context(key: KeyRing = KEY) -> ssl.SSLContext:
    return NodeIdentity(key).current_context(server=False)


async def is_accepted(client: ssl.SSLContext, server: KeyRing = KEY) -> bool:
    async with http.web_server(tls=NodeIdentity(server).ssl_context(server=True)) as url:
        try:
            return (await http.get(url, ssl=client)).status == 404
        except (aiohttp.ClientError, ssl.SSLError, ConnectionError):
            return False


async def test_nodes_of_a_cluster_pass_strict_verification() -> None:
    """Certificates are what RFC 5280 wants, as newer Pythons check by default."""
    context = client_context()
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    assert await is_accepted(context)


async def test_both_ends_refuse_a_node_of_another_cluster() -> None:
    lenient = client_context(FOREIGN)
    lenient.verify_mode = ssl.CERT_NONE
    assert not await is_accepted(lenient)
    assert not await is_accepted(client_context(), SWAPPED)


async def test_a_client_without_a_certificate_is_refused() -> None:
    """Knowing the authority is not enough: it is public to whoever sees a torrent."""
    context = ssl.create_default_context(cadata=NodeIdentity(KEY).root.decode())
    context.check_hostname = False
    assert not await is_accepted(context)


async def test_tls_before_1_3_is_refused() -> None:
    context = client_context()
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    assert not await is_accepted(context)


async def test_nodes_at_neighbouring_steps_of_a_key_rotation_accept_each_other() -> None:
    for before, after in itertools.pairwise((KEY, ADDED, SWAPPED, FOREIGN)):
        assert await is_accepted(client_context(before), after)
        assert await is_accepted(client_context(after), before)


async def test_only_nodes_of_the_cluster_are_served_over_grpc() -> None:
    async def is_served(identity: NodeIdentity | None) -> bool:
        """The server has no methods, and says so only to whom it has accepted."""
        options = [("grpc.ssl_target_name_override", SERVER_NAME)]
        channel = grpc.aio.insecure_channel(target)
        if identity is not None:
            channel = grpc.aio.secure_channel(target, identity.grpc_channel_credentials(), options)
        async with channel:
            code = await channel.unary_unary("/a/b")(b"").code()
        return bool(code == grpc.StatusCode.UNIMPLEMENTED)

    server = grpc.aio.server()
    port = server.add_secure_port("127.0.0.1:0", NodeIdentity(KEY).grpc_server_credentials())
    target = f"127.0.0.1:{port}"
    await server.start()
    try:
        identities = (NodeIdentity(SWAPPED), None, NodeIdentity(KEY))
        assert [await is_served(each) for each in identities] == [False, False, True]
    finally:
        await server.stop(None)


class TorrentNode:
    """A libtorrent session that listens for SSL torrents only."""

    def __init__(self, directory: Path) -> None:
        services = ("dht", "lsd", "upnp", "natpmp", "outgoing_utp", "incoming_utp")
        kinds = lt.alert_category
        settings: Any = {f"enable_{name}": False for name in services} | {
            "listen_interfaces": "127.0.0.1:0s",
            "allow_multiple_connections_per_ip": True,
            "alert_mask": int(kinds.status | kinds.storage | kinds.error | kinds.connect),
        }
        directory.mkdir()
        self.file = directory / "segment"
        self.session: Any = lt.session(settings)
        self.address = "127.0.0.1", self.wait(lt.listen_succeeded_alert).port

    def add(self, torrent: bytes, key: KeyRing) -> None:
        parameters, identity = lt.load_torrent_buffer(torrent), NodeIdentity(key)
        parameters.save_path = str(self.file.parent)
        parameters.flags &= ~lt.torrent_flags.auto_managed
        if self.file.exists():
            parameters.flags |= lt.torrent_flags.seed_mode
        self.torrent = self.session.add_torrent(parameters)
        self.torrent.set_ssl_certificate_buffer(identity.certificate, identity.key, FFDHE2048)
        self.torrent.resume()
        self.wait(lt.torrent_checked_alert)  # until then libtorrent refuses connections

    def wait(self, kind: Any, is_wanted: Callable[[Any], bool] = lambda _: True) -> Any:
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            self.session.wait_for_alert(500)
            for alert in self.session.pop_alerts():
                if isinstance(alert, kind) and is_wanted(alert):
                    return alert
        raise AssertionError("the alert did not come")


Swarm = tuple[bytes, TorrentNode, TorrentNode]


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    """A v2-only, private SSL torrent, a node that seeds it, and an empty one."""
    seeder, other = TorrentNode(tmp_path / "seeder"), TorrentNode(tmp_path / "other")
    seeder.file.write_bytes(CONTENT)
    entry = lt.create_file_entry(seeder.file.name, len(CONTENT))
    creator = lt.create_torrent([entry], 32 << 10, lt.create_torrent.v2_only)
    creator.set_priv(True)
    creator.set_root_cert(NodeIdentity(KEY).root.decode())
    lt.set_piece_hashes(creator, str(seeder.file.parent))
    torrent = bytes(lt.bencode(creator.generate()))
    seeder.add(torrent, KEY)
    yield torrent, seeder, other
    close_connections(other.session)
    close_connections(seeder.session)


def test_nodes_of_a_cluster_exchange_a_torrent(swarm: Swarm) -> None:
    torrent, seeder, other = swarm
    other.add(torrent, KEY)
    other.torrent.connect_peer(seeder.address)
    other.wait(lt.torrent_finished_alert)
    other.torrent.flush_cache()
    other.wait(lt.cache_flushed_alert)
    assert other.file.read_bytes() == CONTENT


@pytest.mark.parametrize("is_outgoing", [True, False])
def test_a_node_of_another_cluster_gets_no_piece(swarm: Swarm, is_outgoing: bool) -> None:
    torrent, seeder, other = swarm
    other.add(torrent, FOREIGN)
    caller, callee = (other, seeder) if is_outgoing else (seeder, other)
    caller.torrent.connect_peer(callee.address)
    failures = lt.peer_error_alert | lt.peer_disconnected_alert
    caller.wait(failures, lambda alert: "ssl" in alert.error.category().name().lower())
    assert other.torrent.status().total_payload_download == 0
    assert seeder.torrent.status().total_payload_upload == 0


def test_the_group_is_ffdhe2048() -> None:
    """The prime is the one that RFC 7919 A.1 defines by a formula over e."""
    e = sum(Fraction(1, math.factorial(n)) for n in range(400))
    prime = 2**2048 - 2**1984 + (int(e * 2**1918) + 560316) * 2**64 - 1
    der = base64.b64decode(b"".join(FFDHE2048.splitlines()[1:-1]))
    assert der.hex() == f"3082010802820101{prime:0514x}020102"
