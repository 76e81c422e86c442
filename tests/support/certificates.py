"""Test certificate authorities, for servers on IP addresses and for nodes."""

from __future__ import annotations

import datetime
import ipaddress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from eagle_node.security import certificates
from tests.support.node import EAGLE_NODE
from tests.support.process import run
from tests.support.registry import TlsFiles

VALIDITY = datetime.timedelta(days=2)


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
    now, key = datetime.datetime.now(datetime.UTC), ec.generate_private_key(ec.SECP256R1())
    root = certificates.issue("CN=test authority", (now - VALIDITY, now + VALIDITY))
    subject, signer = x509.Name.from_rfc4514_string(f"CN={address}"), root.private_key.public_key()
    start = now + VALIDITY / 2 if early else now - VALIDITY
    end = now - VALIDITY / 2 if expired else now + VALIDITY
    hosts = [x509.IPAddress(ipaddress.ip_address(address)), *map(x509.DNSName, names)]
    certificate = (
        x509.CertificateBuilder(root.certificate.subject, subject, key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.SubjectAlternativeName(hosts), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer), critical=False)
        .sign(root.private_key, hashes.SHA256())
    )
    files = TlsFiles(
        certificate=directory / "server.pem",
        key=directory / "server.key",
        authority=directory / "ca.pem",
    )
    server = certificates.KeyPair(certificate=certificate, private_key=key)
    files.authority.write_bytes(root.pem)
    files.certificate.write_bytes(server.pem)
    files.key.write_bytes(server.key_pem)
    return files


async def trusted_ca(config: Path, data: Path) -> Path:
    """Create a node's local CA before the node starts. Return its certificate."""
    ca = [*EAGLE_NODE, "ca"]
    at = ("--config", str(config), "--data-dir", str(data))
    await run([*ca, "init", *at])
    certificate = data.parent / "ca.pem"
    certificate.write_text((await run([*ca, "show", *at])).stdout)
    await run([*ca, "trust", "--manual", *at])
    return certificate
