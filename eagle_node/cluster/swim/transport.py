"""Datagrams and push-pulls on the peer port, and the encryption of both.

Packets belong to one cluster: AES-256-GCM under the cluster key, or the cluster's name alone.

::

    versions (2) │ mode (1) │ cluster (4) │ content                                      clear
    versions (2) │ mode (1) │ cluster (4) │ key id (4) │ salt (12) │ counter (6) │
                                              encrypted content, tag (16)                sealed

``versions`` are the lowest and the highest that the sender speaks (`common.wire`).
``cluster`` is a digest of the cluster's name, to tell other clusters from damage. The full name is
associated data, with the header and what the bytes are for. Each process draws a salt and derives
its own encryption key from the key ring's and the salt, so its nonces are a plain counter: random
nonces under one key for a whole cluster would run into the limit of 2^32 (NIST SP 800-38D, 8.3)
within weeks. The primary key encrypts, every key of the ring decrypts.

In a push-pull over TCP each side sends its members.

::

    dialling ─► preface (1)
    dialled ──► challenge (16)
    dialling ─► length (4) │ sealed: dialling side's challenge (16), push-pull
    dialled ──► length (4) │ sealed: push-pull

Both are bound to the other side's challenge, so a recorded push-pull cannot be replayed. A
rejected node gets an empty message, whose header shows how the two clusters differ.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import socket
from asyncio import StreamReader, StreamWriter
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import lru_cache
from typing import TYPE_CHECKING, Literal

from eagle_node.cluster.swim.messages import MAX_PUSH_PULL, PushPull, decode, encode
from eagle_node.common import clock
from eagle_node.common.budget import UNKNOWN_PACE, Claim
from eagle_node.common.errors import EagleError, Malformed, Unavailable
from eagle_node.common.http_server import SocketHandler
from eagle_node.common.listener import PeerListener, Preface
from eagle_node.common.net import Address, error_text
from eagle_node.common.wire import SPOKEN, Versions
from eagle_node.security.cluster_key import KeyRing

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

OVERHEAD = 2 + 1 + 4 + 4 + 12 + 6 + 16
"""The maximum number of bytes that `PacketCipher.seal` adds."""
_CLEAR = 0
_SEALED = 1
_CLEAR_HEAD = 7
"""Bytes of versions, mode and cluster."""
_SEALED_HEAD = 29
"""Bytes of the clear head, key id, salt and counter."""
_TAG = 16
_CIPHERS = 4096
"""Cached derived keys of other processes. A larger cluster derives some of them again."""
RejectReason = Literal[
    "garbage", "version", "cluster", "key", "clear", "sealed", "forged", "malformed"
]
"""Why a packet is rejected, as the metric's label. `service` explains each to the operator."""


class RejectedPacket(EagleError):
    """Bytes that are not from this cluster."""

    def __init__(self, reason: RejectReason) -> None:
        super().__init__(f"not of this cluster ({reason})")
        self.reason = reason


class OtherVersions(RejectedPacket):
    """The sender and this node have no wire version in common."""

    def __init__(self, versions: Versions) -> None:
        super().__init__("version")
        self.versions = versions


class PacketCipher:
    """AEAD seal and open for one process. Without keys only the cluster name is checked."""

    def __init__(self, cluster: str, keys: KeyRing | None, versions: Versions = SPOKEN) -> None:
        self._versions = versions
        self._name = cluster.encode()
        self._tag = hashlib.sha256(self._name).digest()[:4]
        self._salt = secrets.token_bytes(12)
        self._counter = 0
        self.use(keys)

    def use(self, keys: KeyRing | None) -> None:
        """Encrypt with the primary key from now on, and decrypt with any key."""
        ring = keys.ring() if keys else ()
        self._keys = {each.derive("gossip id", 4): each.derive("gossip") for each in ring}
        self._primary = next(iter(self._keys), b"")

    def seal(self, content: bytes, use: bytes) -> bytes:
        """Encrypt ``content``. ``use`` is associated data, which `open` needs as well."""
        mode = _SEALED if self._keys else _CLEAR
        head = bytes((self._versions.lowest, self._versions.highest, mode)) + self._tag
        if not self._keys:
            return head + content
        self._counter += 1
        counter = self._counter.to_bytes(6)
        head += self._primary + self._salt + counter
        cipher = _cipher(self._keys[self._primary], self._salt)
        return head + cipher.encrypt(_nonce(head), content, self._associated(head, use))

    def open(self, data: bytes, use: bytes) -> bytes:
        """Decrypt a packet of this cluster; raises `RejectedPacket`."""
        if len(data) < _CLEAR_HEAD or data[0] > data[1] or data[2] not in (_CLEAR, _SEALED):
            raise RejectedPacket("garbage")
        if data[3:_CLEAR_HEAD] != self._tag:
            raise RejectedPacket("cluster")
        theirs = Versions(data[0], data[1])
        if self._versions.highest_common(theirs) is None:
            raise OtherVersions(theirs)
        if data[2] == _CLEAR:
            if self._keys:
                raise RejectedPacket("clear")
            return data[_CLEAR_HEAD:]
        if not self._keys:
            raise RejectedPacket("sealed")
        return self._unsealed(data, use)

    def _unsealed(self, data: bytes, use: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag

        if len(data) < _SEALED_HEAD + _TAG:
            raise RejectedPacket("garbage")
        key = self._keys.get(data[7:11])
        if key is None:
            raise RejectedPacket("key")
        head = data[:_SEALED_HEAD]
        content = data[_SEALED_HEAD:]
        try:
            return _cipher(key, data[11:23]).decrypt(
                _nonce(head), content, self._associated(head, use)
            )
        except InvalidTag as error:
            raise RejectedPacket("forged") from error

    def _associated(self, head: bytes, use: bytes) -> bytes:
        return head + len(self._name).to_bytes(2) + self._name + use


def _nonce(head: bytes) -> bytes:
    """The 12 bytes that AES-GCM takes: the counter, with zeros before it."""
    return head[23:].rjust(12, b"\0")


@lru_cache(_CIPHERS)
def _cipher(key: bytes, salt: bytes) -> AESGCM:
    """The cipher of one process under one key of the ring."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

    return AESGCM(HKDFExpand(algorithm=SHA256(), length=32, info=b"process " + salt).derive(key))


_MAX_UDP_BYTES = 65_536
_BATCH = 256
"""Datagrams that are read before timers run. After a stall, acks must come before timeouts."""
_RECEIVE_BUFFER = 1 << 20
"""The requested socket buffer. It holds the datagrams that arrive during a stall."""
_MAPPED = "::ffff:"


class Endpoint:
    """Gossip's part of the peer port: all datagrams, and the connections of push-pulls."""

    def __init__(
        self,
        listener: PeerListener,
        on_datagram: Callable[[bytes, Address], None],
        on_connection: SocketHandler,
    ) -> None:
        self._listener = listener
        self._datagrams = listener.udp
        self._on_datagram = on_datagram
        self._on_connection = on_connection

    def start(self) -> None:
        """Accept connections, and read datagrams."""
        self._datagrams.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        self._listener.add_handler(Preface.SWIM, self._on_connection, counts_as_idle=True)
        asyncio.get_running_loop().add_reader(self._datagrams, self.drain)

    def drain(self) -> None:
        """Read the waiting datagrams, up to one batch."""
        for _ in range(_BATCH):
            try:
                data, source = self._datagrams.recvfrom(_MAX_UDP_BYTES)
            except (BlockingIOError, InterruptedError):
                return
            except OSError:
                continue  # This is an ICMP error for an earlier datagram.
            host = source[0].removeprefix(_MAPPED) if "." in source[0] else source[0]
            self._on_datagram(data, Address(host, source[1]))

    def send(self, to: Address, data: bytes) -> bool:
        """Send a datagram; returns False if the kernel rejects it. SWIM tolerates the loss."""
        host = to.host
        if self._datagrams.family == socket.AF_INET6 and ":" not in host:
            host = _MAPPED + host
        try:
            self._datagrams.sendto(data, (host, to.port))
        except OSError:
            return False
        return True

    def stop(self) -> None:
        """Stop accepting and reading. The port stays bound."""
        asyncio.get_running_loop().remove_reader(self._datagrams)
        self._listener.remove_handler(Preface.SWIM)


_CHALLENGE = 16
_ASK = b"push-pull ask"
_ANSWER = b"push-pull answer"
_REFUSAL = b"push-pull refusal"
_TIMEOUT_S = 10.0
"""Timeout of a push-pull. It normally takes a fraction of a second."""
_MAX_INLINE_BYTES = 16 << 10
"""A message of this size is decoded in about a millisecond."""
Count = Callable[[str, int], None]
"""A callback with the direction (``sent`` or ``received``) and the number of bytes."""


async def dial(address: Address, request: PushPull, cipher: PacketCipher, count: Count) -> PushPull:
    """Send a push-pull and return the reply; raises `Unavailable` or `RejectedPacket`."""
    try:
        async with clock.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address.host, address.port)
            with closing(writer):
                writer.write(Preface.SWIM.value)
                theirs = await reader.readexactly(_CHALLENGE)
                ours = secrets.token_bytes(_CHALLENGE)
                await _write(writer, cipher.seal(ours + encode(request), _ASK + theirs), count)
                return await _decoded(cipher.open(await _read(reader, count), _ANSWER + ours))
    except (EOFError, ConnectionResetError) as error:
        reason = "it closes the connection: is it an eagle-node that elects roles?"
        raise Unavailable(reason) from error
    except (OSError, UnicodeError) as error:
        reason = error_text(error) if str(error) else f"no reply for {_TIMEOUT_S:g} s"
        raise Unavailable(reason) from error


async def answer(
    reader: StreamReader,
    writer: StreamWriter,
    cipher: PacketCipher,
    count: Count,
    on_push_pull: Callable[[PushPull], Awaitable[PushPull]],
    claim: Claim,
) -> None:
    """Serve an incoming push-pull; raises `Unavailable` or `RejectedPacket`.

    ``claim`` grows by the length of the request.
    """
    try:
        ours = secrets.token_bytes(_CHALLENGE)
        async with clock.timeout(_TIMEOUT_S):
            writer.write(ours)
            received = await _read(reader, count, claim)
            try:
                asked = cipher.open(received, _ASK + ours)
            except RejectedPacket:
                await _write(writer, cipher.seal(b"", _REFUSAL), count)
                raise
        claim.pace = UNKNOWN_PACE
        reply = encode(await on_push_pull(await _decoded(asked[_CHALLENGE:])))
        async with clock.timeout(_TIMEOUT_S):
            await _write(writer, cipher.seal(reply, _ANSWER + asked[:_CHALLENGE]), count)
    except (OSError, EOFError) as error:
        raise Unavailable(f"a push-pull was interrupted: {error}") from error


async def _decoded(content: bytes) -> PushPull:
    """Decode a push-pull. A long one would stall the event loop, so it is decoded in a thread."""
    try:
        if len(content) <= _MAX_INLINE_BYTES:
            return decode(content, PushPull)
        return await asyncio.to_thread(decode, content, PushPull)
    except Malformed as error:
        raise RejectedPacket("malformed") from error


async def _read(reader: StreamReader, count: Count, claim: Claim | None = None) -> bytes:
    length = int.from_bytes(await reader.readexactly(4))
    if not 0 < length <= MAX_PUSH_PULL + OVERHEAD + _CHALLENGE:
        raise RejectedPacket("garbage")
    if claim is not None:
        claim.resize(claim.size + 2 * length)  # in the stream's buffer, then as bytes
    data = await reader.readexactly(length)
    count("received", 4 + length)
    return data


async def _write(writer: StreamWriter, data: bytes, count: Count) -> None:
    writer.write(len(data).to_bytes(4) + data)
    await writer.drain()
    count("sent", 4 + len(data))
