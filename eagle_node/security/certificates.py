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
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from eagle_node.common.errors import StartError
from eagle_node.security.cluster_key import KeyRing

if TYPE_CHECKING:
    import grpc
    from cryptography.hazmat.primitives.asymmetric.ec import (
        EllipticCurvePrivateKey,
        EllipticCurvePublicKey,
    )
    from cryptography.x509 import (
        Certificate,
        CertificateBuilder,
        KeyUsage,
        Name,
        ObjectIdentifier,
    )

VALID_FROM = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
VALID_TO = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)
"""No expiry (RFC 5280 4.1.2.5), so a node with a wrong clock can still connect.

Trust ends when the key is removed from the ring.
"""
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""Order of the group of P-256 (NIST SP 800-186, 3.2.1.3)."""
_SCALAR_BYTES = 40
"""64 bits more than the order has, so that the remainder is uniform (FIPS 186-5, A.2.1)."""
_SERIAL_BYTES = 15
"""Within the 20 octets of RFC 5280 4.1.2.2, and positive."""


class Authority(Struct, frozen=True, kw_only=True):
    """A CA: signs certificates of nodes."""

    certificate: Certificate
    private_key: EllipticCurvePrivateKey

    @property
    def pem(self) -> bytes:
        """The certificate in PEM."""
        from cryptography.hazmat.primitives.serialization import Encoding

        return self.certificate.public_bytes(Encoding.PEM)


def authority_of(key: KeyRing) -> Authority:
    """The CA of ``key``'s primary."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256

    private_key = ec.derive_private_key(_scalar(key), ec.SECP256R1())
    try:
        certificate = _builder(key, private_key).sign(
            private_key, SHA256(), ecdsa_deterministic=True
        )
    except UnsupportedAlgorithm as error:
        raise StartError(
            "a cluster key needs deterministic signatures (OpenSSL 3.2 or later within the "
            "cryptography package); install the package from its wheel"
        ) from error
    return Authority(certificate=certificate, private_key=private_key)


def _scalar(key: KeyRing) -> int:
    """A number in ``[1, order - 1]``."""
    return int.from_bytes(key.derive("ca scalar", _SCALAR_BYTES)) % (_ORDER - 1) + 1


def _builder(key: KeyRing, private_key: EllipticCurvePrivateKey) -> CertificateBuilder:
    # Each CA of a key ring has its own name, because verifiers find CAs by name.
    return certificate_builder(
        distinguished_name(f"eagle-node cluster {key.derive('ca name', 4).hex()}"),
        private_key.public_key(),
        valid=(VALID_FROM, VALID_TO),
        serial_number=int.from_bytes(key.derive("ca serial", _SERIAL_BYTES)) | 1,
    )


def distinguished_name(common_name: str) -> Name:
    """A name with nothing but a common name."""
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def certificate_builder(
    subject: Name,
    public_key: EllipticCurvePublicKey,
    *,
    valid: tuple[datetime.datetime, datetime.datetime],
    issuer: Certificate | None = None,
    usages: Sequence[ObjectIdentifier] = (),
    serial_number: int | None = None,
) -> CertificateBuilder:
    """An unsigned certificate of ``issuer``. Without an issuer it is a self-signed CA."""
    from cryptography import x509

    is_ca = issuer is None
    builder = (
        x509.CertificateBuilder(subject if issuer is None else issuer.subject, subject)
        .public_key(public_key)
        .serial_number(serial_number or x509.random_serial_number())
        .not_valid_before(valid[0])
        .not_valid_after(valid[1])
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(_key_usage(signs_certificates=is_ca), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    if issuer is not None:
        identifier = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        link = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)
        builder = builder.add_extension(link, critical=False)
    return builder


def _key_usage(*, signs_certificates: bool) -> KeyUsage:
    """The extension for a CA, or for a server or client."""
    from cryptography import x509

    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def load_chain(context: ssl.SSLContext, *, key: bytes, chain: bytes) -> None:
    """Load ``key`` and ``chain``, both PEM, into ``context``.

    The ssl module needs a path. A memfd provides one without writing the key to disk.
    """
    descriptor = os.memfd_create("eagle-node-identity", os.MFD_CLOEXEC)
    with os.fdopen(descriptor, "wb") as file:
        file.write(key + chain)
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
_ANY_TORRENT = "*"
"""Common name that libtorrent takes for any torrent (its manual, "SSL torrents")."""


class TorrentFiles(NamedTuple):
    """What SSL torrents need, in PEM."""

    root: bytes
    """The CA that torrents carry."""
    certificate: bytes
    key: bytes
    dh_params: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeIdentity:
    """A certificate of the cluster's CA, with its key; all in PEM."""

    root: bytes
    """The CA of the primary key, the same bytes on every node."""
    trusted: bytes
    """The CAs of all keys of the ring. A peer's certificate may come from any of them."""
    certificate: bytes
    key: bytes = field(repr=False)

    def ssl_context(self, *, server: bool) -> ssl.SSLContext:
        """TLS 1.3 in which both ends must be nodes of this cluster.

        Names are not checked: every member is trusted alike, at whatever address.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        if server:
            context.num_tickets = 0  # no node resumes a session; tickets cost 15 % of a handshake
        context.load_verify_locations(cadata=self.trusted.decode())
        load_chain(context, key=self.key, chain=self.certificate)
        return context

    def grpc_server_credentials(self) -> grpc.ServerCredentials:
        """For servers that only nodes of this cluster may call."""
        import grpc

        return grpc.ssl_server_credentials(
            [(self.key, self.certificate)],
            root_certificates=self.trusted,
            require_client_auth=True,
        )

    def grpc_channel_credentials(self) -> grpc.ChannelCredentials:
        """For channels to such servers; to be used with `SERVER_NAME`."""
        import grpc

        return grpc.ssl_channel_credentials(
            root_certificates=self.trusted,
            private_key=self.key,
            certificate_chain=self.certificate,
        )

    def torrent_identity(self) -> TorrentFiles:
        """For SSL torrents, whose only CA is the primary key's: it is part of their info-hash."""
        return TorrentFiles(self.root, self.certificate, self.key, FFDHE2048)


def node_identity(key: KeyRing) -> NodeIdentity:
    """A new private key with a certificate from the cluster's CA."""
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    authorities = [authority_of(each) for each in key.ring()]
    private_key = ec.generate_private_key(ec.SECP256R1())
    certificate = _certificate(authorities[0], private_key.public_key())
    return NodeIdentity(
        root=authorities[0].pem,
        trusted=b"".join(authority.pem for authority in authorities),
        certificate=certificate.public_bytes(Encoding.PEM),
        key=private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )


def _certificate(authority: Authority, public_key: EllipticCurvePublicKey) -> Certificate:
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.x509.oid import ExtendedKeyUsageOID

    builder = certificate_builder(
        distinguished_name(_ANY_TORRENT),
        public_key,
        valid=(VALID_FROM, VALID_TO),
        issuer=authority.certificate,
        usages=[ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH],
    ).add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
    return builder.sign(authority.private_key, SHA256())
