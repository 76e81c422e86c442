"""The cluster's CA, and this process's certificate for HTTP, gRPC and BitTorrent.

Every node derives the same CA from the cluster key, byte for byte. SSL torrents have the CA
certificate in their info dictionary, so any difference would change the info-hashes. Therefore the
private scalar and the serial number are derived, the signature is deterministic (RFC 6979), and the
validity is fixed.
"""

from __future__ import annotations

import datetime
import os
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from eagle_node.common.errors import StartError
from eagle_node.common.files import memory_file
from eagle_node.security.cluster_key import KeyRing
from eagle_node.security.connections import MemberConnections, MemberContext

if TYPE_CHECKING:
    import grpc
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.x509 import Certificate, GeneralName, NameConstraints

_VALID = (
    datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC),
    datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC),
)
"""No expiry (RFC 5280 4.1.2.5). Trust ends when the key is removed from the ring."""
_NO_CHECK_TIME = 0x200000
"""OpenSSL's ``X509_V_FLAG_NO_CHECK_TIME``. With it, a host that has started in 1970 connects."""
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""Order of the group of P-256 (NIST SP 800-186, 3.2.1.3)."""
_SCALAR_BYTES = 40
"""64 bits more than the order has, so that the remainder is uniform (FIPS 186-5, A.2.1)."""
_SERIAL_BYTES = 15
"""Within the 20 octets of RFC 5280 4.1.2.2, and positive."""
SERVER_AUTH = "1.3.6.1.5.5.7.3.1"
"""The extended key usage of a TLS server (RFC 5280 4.2.1.12)."""
_CLIENT_AUTH = "1.3.6.1.5.5.7.3.2"


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyPair:
    """A certificate with its private key."""

    certificate: Certificate
    private_key: EllipticCurvePrivateKey = field(repr=False)

    @property
    def pem(self) -> bytes:
        """The certificate in PEM."""
        from cryptography.hazmat.primitives.serialization import Encoding

        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        """The private key as PKCS #8 in PEM, not encrypted."""
        from cryptography.hazmat.primitives import serialization

        encoding = serialization.Encoding.PEM
        layout = serialization.PrivateFormat.PKCS8
        return self.private_key.private_bytes(encoding, layout, serialization.NoEncryption())


def issue(
    subject: str,
    valid: tuple[datetime.datetime, datetime.datetime],
    *,
    issuer: KeyPair | None = None,
    private_key: EllipticCurvePrivateKey | None = None,
    usages: Sequence[str] = (),
    name: GeneralName | None = None,
    constraints: NameConstraints | None = None,
    serial_number: int | None = None,
) -> KeyPair:
    """A certificate for ``private_key``, or for a new key. Without an issuer it is a CA.

    ``subject`` is written as in RFC 4514. With a ``serial_number`` the signature is deterministic.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256

    private_key = private_key or ec.generate_private_key(ec.SECP256R1())
    is_ca = issuer is None
    own_name = x509.Name.from_rfc4514_string(subject)
    key_usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder(issuer.certificate.subject if issuer else own_name, own_name)
        .public_key(private_key.public_key())
        .serial_number(serial_number or x509.random_serial_number())
        .not_valid_before(valid[0])
        .not_valid_after(valid[1])
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(key_usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private_key.public_key()), False)
    )
    if usages:
        extended = x509.ExtendedKeyUsage(map(x509.ObjectIdentifier, usages))
        builder = builder.add_extension(extended, critical=False)
    if issuer is not None:
        found = issuer.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        link = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(found.value)
        builder = builder.add_extension(link, critical=False)
    if name is not None:
        builder = builder.add_extension(x509.SubjectAlternativeName([name]), critical=False)
    if constraints is not None:
        builder = builder.add_extension(constraints, critical=True)
    signer = issuer.private_key if issuer else private_key
    certificate = builder.sign(signer, SHA256(), ecdsa_deterministic=bool(serial_number) or None)
    return KeyPair(certificate=certificate, private_key=private_key)


def authority_of(key: KeyRing) -> KeyPair:
    """The CA of ``key``'s primary. Raises `StartError` if OpenSSL cannot sign deterministically."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec

    scalar = int.from_bytes(key.derive("ca scalar", _SCALAR_BYTES)) % (_ORDER - 1) + 1
    private_key = ec.derive_private_key(scalar, ec.SECP256R1())
    serial_number = int.from_bytes(key.derive("ca serial", _SERIAL_BYTES)) | 1
    # Each CA of a key ring has its own name, because verifiers find CAs by name.
    subject = f"CN=eagle-node cluster {key.derive('ca name', 4).hex()}"
    try:
        return issue(subject, _VALID, private_key=private_key, serial_number=serial_number)
    except UnsupportedAlgorithm as error:
        raise StartError(
            "a cluster key needs deterministic signatures (OpenSSL 3.2 or later within the "
            "cryptography package); install the package from its wheel"
        ) from error


def load_chain(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a key and its chain of certificates into ``context``.

    The ssl module needs a path. A memfd provides one without writing the key to disk.
    """
    descriptor = memory_file("eagle-node-identity")
    with os.fdopen(descriptor, "wb") as file:
        file.write(pem)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")


FFDHE2048 = b"""\
-----BEGIN DH PARAMETERS-----
MIIBCAKCAQEA//////////+t+FRYortKmq/cViAnPTzx2LnFg84tNpWp4TZBFGQz
+8yTnc4kmz75fS/jY2MMddj2gbICrsRhetPfHtXV/WVhJDP1H18GbtCFY2VVPe0a
87VXE15/V8k1mE8McODmi3fipona8+/och3xWKE2rec1MKzKT0g6eXq8CrGCsyT7
YdEIqUuyyOP7uWrat2DX9GgdT0Kj3jlN9K5W7edjcrsZCwenyO4KbXCeAvzhzffi
7MA0BM0oNC9hkXL+nOmFg/+OTxIy7vKBg8P+OxtMb61zO7X8vC7CIAXFjvGDfRaD
ssbzSibBsu/6iGtCOGEoXJf//////////wIBAg==
-----END DH PARAMETERS-----
"""
"""The group ffdhe2048 of RFC 7919, appendix A.1, in PEM (PKCS #3)."""
SERVER_NAME = "eagle-node"
"""The DNS name in every node's certificate. gRPC clients must be told to expect it, by the channel
option ``grpc.ssl_target_name_override``."""
_ANY_TORRENT = "CN=*"
"""The subject that libtorrent takes for any torrent (its manual, "SSL torrents")."""


class NodeIdentity:
    """This process's certificate from the cluster's CA, and the CAs that it accepts; all in PEM.

    `use` changes them while the node runs, and ends the connections of removed keys. Then the
    callbacks of ``on_change`` are called.
    """

    root: bytes
    """The CA of the primary key, the same bytes on every node. SSL torrents carry it."""
    trusted: bytes
    """The CAs of all keys of the ring. A peer's certificate may come from any of them."""
    certificate: bytes
    key: bytes

    def __init__(self, keys: KeyRing) -> None:
        self.on_change: list[Callable[[], None]] = []
        self.connections = MemberConnections()
        self.use(keys)

    def use(self, keys: KeyRing) -> None:
        """Make a new private key and certificate from ``keys``, for new connections."""
        from cryptography.x509 import DNSName

        authorities = [authority_of(each) for each in keys.ring()]
        usages = (SERVER_AUTH, _CLIENT_AUTH)
        name = DNSName(SERVER_NAME)
        own = issue(_ANY_TORRENT, _VALID, issuer=authorities[0], usages=usages, name=name)
        self.root = authorities[0].pem
        self.trusted = b"".join(each.pem for each in authorities)
        self.certificate = own.pem
        self.key = own.key_pem
        self._contexts: dict[tuple[bool, str], ssl.SSLContext] = {}
        issuers = {each.certificate.subject.public_bytes() for each in authorities}
        self.connections.accept_only(issuers)
        for callback in self.on_change:
            callback()

    def ssl_context(self, *, server: bool, alpn: str = "") -> ssl.SSLContext:
        """TLS 1.3 in which both ends must be nodes of this cluster. It follows `use`.

        Names are not checked: every member is trusted alike, at whatever address. It offers
        the protocol ``alpn`` (RFC 7301).
        """
        context = _CurrentContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.current = partial(self.current_context, server=server, alpn=alpn)
        return context

    def join_context(self) -> ssl.SSLContext:
        """Server TLS for a host that has no certificate yet."""
        return self._configured(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), self.certificate)

    def grpc_server_credentials(self) -> grpc.ServerCredentials:
        """For servers that only nodes of this cluster may call. They follow `use`."""
        import grpc

        loaded = b""

        def changed() -> grpc.ServerCertificateConfiguration | None:
            nonlocal loaded
            if loaded == self.certificate:
                return None
            loaded = self.certificate
            pairs = [(self.key, self.certificate)]
            return grpc.ssl_server_certificate_configuration(pairs, self.trusted)

        return grpc.dynamic_ssl_server_credentials(changed(), changed, True)

    def grpc_channel_credentials(self) -> grpc.ChannelCredentials:
        """For a new channel to such a server; to be used with `SERVER_NAME`."""
        import grpc

        return grpc.ssl_channel_credentials(self.trusted, self.key, self.certificate)

    def current_context(self, *, server: bool, alpn: str = "") -> ssl.SSLContext:
        """As `ssl_context`, but with the keys of this moment."""
        if (server, alpn) not in self._contexts:
            protocol = ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT
            context = MemberContext(protocol)
            context.connections = self.connections
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags |= _NO_CHECK_TIME
            context.load_verify_locations(cadata=self.trusted.decode())
            if alpn:
                context.set_alpn_protocols([alpn])
            # OpenSSL would add the CA itself, and verify this chain in each handshake.
            chain = self.certificate + self.root
            self._contexts[server, alpn] = self._configured(context, chain)
        return self._contexts[server, alpn]

    def _configured(self, context: ssl.SSLContext, chain: bytes) -> ssl.SSLContext:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        if context.protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # no node resumes a session; tickets cost 15 % of a handshake
        load_chain(context, self.key + chain)
        return context


class _CurrentContext(ssl.SSLContext):
    """Makes each connection with the context that is current. OpenSSL cannot forget a CA."""

    current: Callable[[], ssl.SSLContext]

    def wrap_bio(self, *arguments: Any, **named: Any) -> ssl.SSLObject:
        return self.current().wrap_bio(*arguments, **named)

    def wrap_socket(self, *arguments: Any, **named: Any) -> ssl.SSLSocket:
        return self.current().wrap_socket(*arguments, **named)
