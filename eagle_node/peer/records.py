"""The frames of a transfer on its connection: in the clear, in TLS, or as large records.

Python's `ssl` moves 16 KiB for each call. So with a cluster key, two nodes of wire version 2 use
mutual TLS only for the handshake, which agrees on `ALPN`. The client then sends a random secret for
each direction, and both ends leave TLS. From there on each frame is one record:

    kind (1)  length (4)  the payload, encrypted with AES-256-GCM  tag (16)

This is the record layer of TLS 1.3 (RFC 8446 section 5) with a larger record. The nonce is the
record's number, so none can be repeated, dropped or moved. The head is associated data. The first
wrong tag ends the connection. A reply ends with an authenticated byte or frame, and never with the
end of the connection, so a cut cannot pass for an end.
"""

from __future__ import annotations

import hmac
import secrets
import socket
import ssl

import msgspec

from eagle_node.common.buffers import Buffer
from eagle_node.common.errors import Malformed
from eagle_node.common.thread_socket import ThreadSocket
from eagle_node.peer.protocol import (
    FRAME_HEAD,
    MAX_REQUEST,
    Frame,
    Request,
    TransferRequest,
    decode_request,
)
from eagle_node.security.certificates import NodeIdentity

ALPN = "eagle-transfer/2"
SECRET_SIZE = 32
TAG_SIZE = 16
MAX_KEY_BYTES = 1 << 34
"""A key is replaced after so many bytes. RFC 8446 section 5.5 allows 2^38.5."""
_MIN_RECORD_BYTES = 16 << 10
"""A shorter record counts as so many bytes, since that limit is one of records of this size."""
_NONCE_SIZE = 12


class BadFrame(ConnectionError):
    """A frame was changed on its way, or is impossible. The connection must be closed."""


class RecordCipher:
    """Seals or opens the records of one direction, in their order. It does no I/O.

    A payload and its body must not share memory: cryptography refuses that from release 51 on.
    """

    def __init__(self, secret: bytes, *, max_key_bytes: int = MAX_KEY_BYTES) -> None:
        from cryptography.exceptions import InvalidTag

        self._invalid_tag = InvalidTag
        self._secret = secret
        self._max_key_bytes = max_key_bytes
        self._has_failed = False
        self._update_key()

    def seal(self, head: bytes, payload: bytes | memoryview, body: memoryview) -> None:
        """Encrypt ``payload`` into ``body``, which is `TAG_SIZE` longer."""
        self._aead.encrypt_into(self._number.to_bytes(_NONCE_SIZE), payload, head, body)
        self._count(len(payload))

    def open(self, head: bytes, body: bytes | memoryview, payload: memoryview) -> None:
        """Decrypt ``body`` into ``payload``. Raises `BadFrame`, and then for all later records."""
        try:
            if not self._has_failed:
                self._aead.decrypt_into(self._number.to_bytes(_NONCE_SIZE), body, head, payload)
        except self._invalid_tag:
            self._has_failed = True
        if self._has_failed:
            raise BadFrame("a record was changed on its way")
        self._count(len(payload))

    def _count(self, size: int) -> None:
        self._number += 1
        self._key_bytes += max(size, _MIN_RECORD_BYTES)
        if self._key_bytes >= self._max_key_bytes:
            self._update_key()

    def _update_key(self) -> None:
        """Both ends count alike, so no message is needed. Compare RFC 8446 section 7.2."""
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aead = AESGCM(hmac.digest(self._secret, b"key", "sha256"))
        self._secret = hmac.digest(self._secret, b"update", "sha256")
        self._number = 0
        self._key_bytes = 0


class FrameCodec:
    """Encodes and decodes the frames of one connection, in their order. It does no I/O.

    Without ciphers they stay as they are: in the clear, or for TLS.
    """

    def __init__(
        self, sealing: RecordCipher | None = None, opening: RecordCipher | None = None
    ) -> None:
        self._sealing = sealing
        self._opening = opening
        self.has_records = sealing is not None
        """Whether both ends have the cluster key, and speak wire version 2."""

    def encode(self, kind: int, payload: bytes | memoryview, buffer: Buffer) -> memoryview:
        """The next frame to write, in ``buffer``."""
        head = FRAME_HEAD.pack(kind, len(payload))
        frame = buffer.take(len(head) + self.body_size(len(payload)))
        frame[: len(head)] = head
        if self._sealing is None:
            frame[len(head) :] = payload
        else:
            self._sealing.seal(head, payload, frame[len(head) :])
        return frame

    def body_size(self, length: int) -> int:
        """Bytes that follow a head which states this ``length``."""
        return length + TAG_SIZE if self.has_records else length

    def decode(self, head: bytes, body: memoryview, buffer: Buffer) -> memoryview:
        """The payload of the next frame: ``body``, or in ``buffer``. Raises `BadFrame`."""
        if self._opening is None:
            return body
        payload = buffer.take(len(body) - TAG_SIZE)
        self._opening.open(head, body, payload)
        return payload

    # Requests. Without records a request is its head alone.

    def encode_request(self, request: Request) -> bytes:
        """The next request to write. A stream needs records."""
        if isinstance(request, TransferRequest):
            if not self.has_records:
                return request.encode()
            return bytes(self.encode(Frame.REQUEST, request.encode(), Buffer()))
        assert self.has_records
        return bytes(self.encode(Frame.STREAM, msgspec.json.encode(request), Buffer()))

    @property
    def request_head_size(self) -> int:
        """Bytes with which each request begins."""
        return FRAME_HEAD.size if self.has_records else TransferRequest.LAYOUT.size

    def request_body_size(self, head: bytes) -> int:
        """Bytes that follow ``head``. Raises `BadFrame`."""
        if not self.has_records:
            return 0
        _, length = FRAME_HEAD.unpack(head)
        if length > MAX_REQUEST:
            raise BadFrame(f"a request cannot have {length} bytes")
        return self.body_size(length)

    def decode_request(self, head: bytes, body: bytes) -> Request:
        """The next request. Raises `BadFrame`."""
        if not self.has_records:
            return TransferRequest.decode(head)
        try:
            return decode_request(head[0], bytes(self.decode(head, memoryview(body), Buffer())))
        except Malformed as error:
            raise BadFrame(f"a request is malformed: {error}") from error


class TransferSocket(ThreadSocket):
    """A connection for transfers. Its user writes and reads the bytes of its ``codec``."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection)
        self.codec = FrameCodec()

    async def secure(self, identity: NodeIdentity, *, server: bool) -> None:
        """Make the TLS handshake, and turn to records if the other end knows them."""
        await self.start_tls(identity.current_context(server=server, alpn=ALPN), server=server)
        assert isinstance(self.socket, ssl.SSLSocket)
        if self.socket.selected_alpn_protocol() != ALPN:
            return
        if server:
            both = await self.read(2 * SECRET_SIZE)
        else:
            both = secrets.token_bytes(2 * SECRET_SIZE)
            await self.send(both)
        self.leave_tls()
        to_server = RecordCipher(both[:SECRET_SIZE])
        to_client = RecordCipher(both[SECRET_SIZE:])
        self.codec = (
            FrameCodec(to_client, to_server) if server else FrameCodec(to_server, to_client)
        )
