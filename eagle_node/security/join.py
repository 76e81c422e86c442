"""Join tokens, and the exchange in which a new host gets the cluster key.

A token is derived from the key in use. So no node stores it, every node can check it, and a
rotation ends it::

    expiry (4) │ public key of the cluster's CA (33) │ HMAC of both (16) │ CRC-32 (4)

The new host connects to the peer port of any member::

    new host ──► preface, then TLS 1.3 without a client certificate
                 it checks the member's certificate against the token's public key
    new host ──► the token, as one line
    member ────► `Welcome` or `Refusal`, as one line of JSON

The token is sent only to a proven member. TLS has forward secrecy, so recorded traffic stays
unreadable for somebody who finds the token later.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import logging
import socket
import ssl
import time
import zlib
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import msgspec
from msgspec import Struct

from eagle_node.common import json
from eagle_node.common.accepted import unproven
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.listener import Preface
from eagle_node.common.net import Address, detached, error_text, peer_address
from eagle_node.security.certificates import NodeIdentity, authority_of
from eagle_node.security.cluster_key import KeyRing

log = logging.getLogger(__name__)
NEW_TOKEN = "eagle-node token on a host of the cluster prints a new one"
_PREFIX = "eagle1-"
_EXPIRY_BYTES = 4
_SIGNED_BYTES = _EXPIRY_BYTES + 33
_MAC_BYTES = 16
_CRC_BYTES = 4
_JOIN_BYTES = 1 << 20
"""What a join costs until its token is read: a TLS context, and the buffers of asyncio."""
_MIN_TIME = datetime(2025, 1, 1, tzinfo=UTC).timestamp()
"""No release is older, so a clock that says less was never set."""
_TIMEOUT_S = 10.0
_RETRY_PAUSES_S = (0.5, 1.0, 2.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinToken:
    """Admits any number of hosts until it expires."""

    expires_at: int
    """Unix time, judged by the clock of the member that is asked."""
    authority: bytes
    """The public key of the cluster's CA, as a compressed point (SEC 1 section 2.3.3)."""
    mac: bytes = field(repr=False)

    @classmethod
    def issue(cls, keys: KeyRing, expires_at: int) -> JoinToken:
        """A token of the key in use."""
        from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

        public_key = authority_of(keys).private_key.public_key()
        authority = public_key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
        signed = expires_at.to_bytes(_EXPIRY_BYTES) + authority
        mac = hmac.digest(keys.derive("join token"), signed, "sha256")[:_MAC_BYTES]
        return cls(expires_at=expires_at, authority=authority, mac=mac)

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """The opposite of `text`. Raises `UsageError`, which does not repeat the token."""
        if not text.startswith(_PREFIX):
            raise UsageError(f"this is no join token: it must begin with {_PREFIX}; {NEW_TOKEN}")
        raw = b""
        with suppress(ValueError):
            raw = base64.b64decode(text.removeprefix(_PREFIX), altchars="-_", validate=True)
        if raw != _with_crc(raw[: _SIGNED_BYTES + _MAC_BYTES]) or len(raw) <= _SIGNED_BYTES:
            raise UsageError("the join token is cut or mistyped; copy the whole line again")
        return cls(
            expires_at=int.from_bytes(raw[:_EXPIRY_BYTES]),
            authority=raw[_EXPIRY_BYTES:_SIGNED_BYTES],
            mac=raw[_SIGNED_BYTES:-_CRC_BYTES],
        )

    @property
    def text(self) -> str:
        """The token as users copy it: 83 characters that need no quotes."""
        raw = self.expires_at.to_bytes(_EXPIRY_BYTES) + self.authority + self.mac
        return _PREFIX + base64.urlsafe_b64encode(_with_crc(raw)).decode()

    @property
    def expiry(self) -> str:
        """`expires_at` for people."""
        return _format_time(self.expires_at)

    def check(self, keys: KeyRing, now: float) -> None:
        """Raise `UsageError` unless the token admits a host to the cluster of ``keys``."""
        if not hmac.compare_digest(JoinToken.issue(keys, self.expires_at).text, self.text):
            raise UsageError(f"the join token is wrong; {NEW_TOKEN}")
        clock = f"the member's clock says {_format_time(now)}"
        if now < _MIN_TIME:
            raise UsageError(f"{clock}, so no token would expire; set it, or ask another host")
        if now >= self.expires_at:
            raise UsageError(f"the join token expired at {self.expiry}, and {clock}; {NEW_TOKEN}")

    def is_issuer_of(self, certificate: bytes) -> bool:
        """Whether the token's CA has signed ``certificate`` (DER)."""
        from cryptography.exceptions import InvalidSignature
        from cryptography.hazmat.primitives.asymmetric import ec
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.x509 import InvalidVersion, load_der_x509_certificate

        try:
            shown = load_der_x509_certificate(certificate)
            authority = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), self.authority)
            authority.verify(shown.signature, shown.tbs_certificate_bytes, ec.ECDSA(SHA256()))
        except (InvalidSignature, InvalidVersion, ValueError):
            return False
        return True


def _format_time(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _with_crc(raw: bytes) -> bytes:
    return raw + zlib.crc32(raw).to_bytes(_CRC_BYTES)


class Welcome(Struct, frozen=True, kw_only=True, tag=True):
    """What a new host needs to be a member. The fields are options of its configuration."""

    keys: bytes
    """The content of its key file."""
    cluster: str
    join: tuple[str, ...] = ()
    seeder: tuple[str, ...] = ()
    """With ``tracker``: for a cluster with static roles, instead of ``join``."""
    tracker: tuple[str, ...] = ()
    settings: str = ""
    """The cluster's settings (`config.shared`)."""

    def __repr__(self) -> str:
        return f"Welcome(cluster={self.cluster!r})"


class Refusal(Struct, frozen=True, tag=True):
    """Why a host is not admitted, and the way out."""

    reason: str


_REPLY: Any = Welcome | Refusal


async def request_join(address: Address, token: JoinToken) -> Welcome:
    """Ask the member at ``address`` for the key. Raises `Unavailable` with the way out.

    A member's port closes for a moment when it applies new settings, so it is asked again.
    """
    for pause_s in _RETRY_PAUSES_S:
        try:
            return await _request_join(address, token)
        except Unavailable as error:
            if not isinstance(error.__cause__, ConnectionError):
                raise
        await asyncio.sleep(pause_s)
    return await _request_join(address, token)


async def _request_join(address: Address, token: JoinToken) -> Welcome:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address.host, address.port)
    except (OSError, UnicodeError) as error:
        raise Unavailable(
            f"cannot reach {address}: {error_text(error)}; check the address, that eagle-node runs "
            f"there, and that firewalls let TCP port {address.port} through"
        ) from error
    try:
        with closing(writer):
            async with asyncio.timeout(_TIMEOUT_S):
                writer.write(Preface.JOIN.value)
                await writer.start_tls(_unverified_context())
                if not token.is_issuer_of(writer.get_extra_info("ssl_object").getpeercert(True)):
                    raise Unavailable(
                        f"{address} is not a host of this token's cluster, or the key has been "
                        f"rotated since; check the address and the token: {NEW_TOKEN}"
                    )
                writer.write(f"{token.text}\n".encode())
                if not (line := await reader.readline()).endswith(b"\n"):
                    raise ConnectionResetError("it closed the connection")
                reply: Welcome | Refusal = json.decode(line, _REPLY)
    except TimeoutError as error:
        raise Unavailable(
            f"{address} accepts the connection, but does not answer; check that its node runs, and "
            "that the network passes packets of the hosts' MTU (ping -M do -s SIZE)"
        ) from error
    except (OSError, ValueError) as error:
        raise Unavailable(
            f"no node with a cluster key answers at {address} ({error_text(error)}); use the "
            "address that eagle-node token prints, and start the node there"
        ) from error
    if isinstance(reply, Refusal):
        raise Unavailable(f"{address} refuses: {reply.reason}")
    return reply


def _unverified_context() -> ssl.SSLContext:
    """The token has no certificate for OpenSSL to trust, so the caller verifies the peer."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def answer_join(
    connection: socket.socket,
    identity: NodeIdentity,
    admit: Callable[[JoinToken, float, str], Welcome],
) -> None:
    """Serve and close a connection whose preface has been read.

    ``admit`` gets the token, the Unix time and the new host's IP address. It refuses by raising
    `UsageError`.
    """
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    with closing(connection), suppress(OSError, ValueError):
        async with unproven(connection, _JOIN_BYTES), asyncio.timeout(_TIMEOUT_S):
            transport, _ = await loop.connect_accepted_socket(
                lambda: asyncio.StreamReaderProtocol(reader),
                detached(connection),
                ssl=identity.join_context(),
            )
            with closing(transport):
                source = peer_address(transport.get_extra_info("peername"))
                if not (line := await reader.readline()):
                    return
                reply: Welcome | Refusal
                try:
                    token = JoinToken.parse(line.decode().strip())
                    reply = admit(token, time.time(), source.host if source else "")
                    log.info("host at %s has shown a join token: it gets the cluster key", source)
                except UsageError as error:
                    reply = Refusal(str(error))
                    log.warning("host at %s may not join: %s", source, error)
                transport.write(msgspec.json.encode(reply) + b"\n")
