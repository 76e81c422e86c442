"""Test certificate authorities, for servers on IP addresses and for nodes."""

from __future__ import annotations

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from tests.support.node import EAGLE_NODE
from tests.support.process import run
from tests.support.registry import TlsFiles

VALIDITY = datetime.timedelta(days=2)

_AUTHORITY = "test authority"
_SIGNS = x509.KeyUsage(
    key_cert_sign=True,
    crl_sign=True,
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    encipher_only=False,
    decipher_only=False,
)


def issue(
    directory: Path,
    address: str = "127.0.0.1",
    *names: str,
    expired: bool = False,
    early: bool = False,
) -> TlsFiles:
    """Create a CA in ``directory`` and issue a certificate for an address and host names.

    The certificate is valid for days. ``expired`` makes it expired, and ``early`` not yet valid.
    """
    directory.mkdir(parents=True, exist_ok=True)
    root_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    now, signer = datetime.datetime.now(datetime.UTC), root_key.public_key()
    root = (
        _builder(_AUTHORITY, root_key, now - VALIDITY, now + VALIDITY)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_SIGNS, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(signer), critical=False)
        .sign(root_key, hashes.SHA256())
    )
    start = now + VALIDITY / 2 if early else now - VALIDITY
    end = now - VALIDITY / 2 if expired else now + VALIDITY
    hosts = [x509.IPAddress(ipaddress.ip_address(address)), *map(x509.DNSName, names)]
    certificate = (
        _builder(address, key, start, end)
        .add_extension(x509.SubjectAlternativeName(hosts), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer), critical=False)
        .sign(root_key, hashes.SHA256())
    )
    files = TlsFiles(
        certificate=directory / "server.pem",
        key=directory / "server.key",
        authority=directory / "ca.pem",
    )
    files.authority.write_bytes(root.public_bytes(Encoding.PEM))
    files.certificate.write_bytes(certificate.public_bytes(Encoding.PEM))
    files.key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return files


def _builder(
    subject: str, key: ec.EllipticCurvePrivateKey, start: datetime.datetime, end: datetime.datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)]))
        .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _AUTHORITY)]))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
    )


async def trusted_ca(config: Path, data: Path) -> Path:
    """Create a node's local CA before the node starts. Return its certificate."""
    ca = [*EAGLE_NODE, "ca"]
    at = ("--config", str(config), "--data-dir", str(data))
    await run([*ca, "init", *at])
    certificate = data.parent / "ca.pem"
    certificate.write_text((await run([*ca, "show", *at])).stdout)
    await run([*ca, "trust", "--manual", *at])
    return certificate
