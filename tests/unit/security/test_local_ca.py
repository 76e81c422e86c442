"""The local CA: what it may sign, its file, and the certificates that it makes."""

from __future__ import annotations

import asyncio
import datetime
import os
import ssl
import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from eagle_node.common.errors import UsageError
from eagle_node.security.local_ca import (
    HOST_VALID_FOR,
    CannotIntercept,
    HostCertificates,
    LocalCa,
    LocalCaFile,
    create,
    load,
    mark_trusted,
    save,
    unmark_trusted,
)

NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def shake_hands(
    certificates: HostCertificates, host: str, *, ca: LocalCa, named: str | None = None
) -> str:
    """The serial number that a client of ``host`` sees once it has verified; or `ssl.SSLError`."""
    client_context = ssl.create_default_context(cadata=ca.pem.decode())
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certificates.context(host).wrap_bio(to_server, to_client, server_side=True)
    client = client_context.wrap_bio(to_client, to_server, server_hostname=named or host)
    done: set[ssl.SSLObject] = set()
    while len(done) < 2:
        for end in (client, server):
            try:
                end.do_handshake()
                done.add(end)
            except ssl.SSLWantReadError:
                continue
    certificate = client.getpeercert()
    assert certificate is not None
    return str(certificate["serialNumber"])


@pytest.mark.parametrize(
    "host",
    ["ghcr.io", "a.example.com", "a.b.example.com", "10.0.0.5", "2001:db8::7", "localhost"],
)
def test_clients_accept_its_certificates(host: str) -> None:
    """Names, names below them, and addresses, each in a certificate of its own kind."""
    ca = create(["ghcr.io", "example.com", "10.0.0.5", "2001:db8::7", "localhost"], now=NOW)
    assert ca.permits(host)
    shake_hands(HostCertificates(ca), host, ca=ca)


@pytest.mark.parametrize(
    ("hosts", "host"),
    [
        (["ghcr.io"], "evil.test"),
        (["ghcr.io"], "notghcr.io"),
        (["ghcr.io"], "10.0.0.5"),
        (["ghcr.io"], "2001:db8::7"),
        (["10.0.0.5"], "10.0.0.6"),
        (["10.0.0.5"], "2001:db8::7"),
        (["10.0.0.5"], "ghcr.io"),
        (["2001:db8::7"], "10.0.0.5"),
    ],
)
def test_clients_enforce_its_name_constraints(hosts: list[str], host: str) -> None:
    ca = create(hosts, now=NOW)
    assert not ca.permits(host)
    with pytest.raises(ssl.SSLCertVerificationError, match=r"permitted subtree|excluded subtree"):
        shake_hands(HostCertificates(ca), host, ca=ca)


def test_an_unconstrained_ca_signs_any_host() -> None:
    ca = create(None, now=NOW)
    assert ca.hosts is None
    for host in ("ghcr.io", "10.0.0.5"):
        assert ca.permits(host)
        shake_hands(HostCertificates(ca), host, ca=ca)


def test_it_signs_nothing_but_servers() -> None:
    """No further CAs, no clients, no code."""
    certificate = create(["ghcr.io"], now=NOW).certificate
    extensions = certificate.extensions
    basic = extensions.get_extension_for_class(x509.BasicConstraints)
    assert (basic.critical, basic.value) == (True, x509.BasicConstraints(ca=True, path_length=0))
    assert extensions.get_extension_for_class(x509.NameConstraints).critical
    usages = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usages) == [ExtendedKeyUsageOID.SERVER_AUTH]


def test_two_cas_have_names_of_their_own() -> None:
    """Programs look a CA up by its name; an old one may still be installed."""
    one, two = create(["ghcr.io"], now=NOW), create(["ghcr.io"], now=NOW)
    assert one.certificate.subject != two.certificate.subject
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(HostCertificates(one), "ghcr.io", ca=two)


def test_a_hello_that_names_another_host_is_refused() -> None:
    ca = create(["ghcr.io"], now=NOW)
    with pytest.raises(ssl.SSLError):
        shake_hands(HostCertificates(ca), "ghcr.io", ca=ca, named="x.ghcr.io")


def test_certificates_are_cached_and_renewed_before_they_expire() -> None:
    now = NOW - HOST_VALID_FOR / 2
    ca = create(["ghcr.io"], now=now)
    certificates = HostCertificates(ca, clock=lambda: now)
    first = shake_hands(certificates, "ghcr.io", ca=ca)
    assert shake_hands(certificates, "ghcr.io", ca=ca) == first
    now += HOST_VALID_FOR / 2
    assert shake_hands(certificates, "ghcr.io", ca=ca) != first


def test_the_certificate_cache_is_bounded() -> None:
    """A wildcard matches an unlimited number of names."""
    ca = create(["example.com"], now=NOW)
    certificates = HostCertificates(ca)
    first = certificates.context("a.example.com")
    for number in range(256):
        certificates.context(f"n{number}.example.com")
    assert certificates.context("a.example.com") is not first


def test_the_file_is_private_and_reads_back(tmp_path: Path) -> None:
    """Key and certificate, for their owner only."""
    path = tmp_path / "data" / "local-ca.pem"
    ca = create(["ghcr.io"], now=NOW)
    save(ca, path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    loaded = load(path)
    assert loaded is not None
    assert loaded.pem == ca.pem
    assert loaded.private_key.private_numbers() == ca.private_key.private_numbers()
    assert [each.name for each in path.parent.iterdir()] == [path.name]


def test_the_file_has_the_owner_of_its_directory(tmp_path: Path) -> None:
    """A node that is not root reads the CA that root has made for it."""
    os.chown(tmp_path, 12345, 23456)
    path = tmp_path / "local-ca.pem"
    save(create(["ghcr.io"], now=NOW), path)
    assert (path.stat().st_uid, path.stat().st_gid) == (12345, 23456)


def test_a_malformed_file_is_named_without_its_content(tmp_path: Path) -> None:
    path = tmp_path / "local-ca.pem"
    assert load(path) is None
    one, two = create(["ghcr.io"], now=NOW), create(["ghcr.io"], now=NOW)
    save(LocalCa(certificate=one.certificate, private_key=two.private_key), path)
    with pytest.raises(UsageError, match="does not match its certificate"):
        load(path)
    path.chmod(0o640)
    with pytest.raises(UsageError, match=f"chmod 600 {path}"):
        load(path)
    path.chmod(0o600)
    path.write_bytes(b"secret")
    with pytest.raises(UsageError, match="holds no key and certificate") as caught:
        load(path)
    assert "secret" not in str(caught.value)


async def why_unusable(file: LocalCaFile, host: str = "ghcr.io") -> str:
    """Why a host cannot be intercepted; empty if it can."""
    try:
        await file.certificates(host)
    except CannotIntercept as error:
        return str(error)
    return ""


async def test_a_running_node_reloads_the_file(tmp_path: Path) -> None:
    """The CA is created, trusted, damaged, replaced and removed. Each error names the remedy."""
    path = tmp_path / "local-ca.pem"
    file = LocalCaFile(path)
    assert f"ca init --data-dir {tmp_path}" in await why_unusable(file)
    one = create(["ghcr.io"], now=NOW)
    save(one, path)
    assert f"ca trust --data-dir {tmp_path}" in await why_unusable(file)
    mark_trusted(one, path)
    first = await file.certificates("ghcr.io")
    assert await file.certificates("ghcr.io") is first
    assert "--replace" in await why_unusable(file, "quay.io")
    path.chmod(0o644)
    assert "chmod 600" in await why_unusable(file)
    other = create(["ghcr.io"], now=NOW)
    save(other, path)
    assert "ca trust" in await why_unusable(file)
    mark_trusted(other, path)
    both = await asyncio.gather(file.certificates("ghcr.io"), file.certificates("ghcr.io"))
    assert both[0] is both[1]
    assert both[0].ca.pem == other.pem
    unmark_trusted(path)
    assert "ca trust" in await why_unusable(file)
    path.unlink()
    assert "--replace" not in await why_unusable(file)


async def test_an_expired_ca_is_not_used_and_the_log_warns_in_advance(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    now = NOW
    path = tmp_path / "local-ca.pem"
    made = create(["ghcr.io"], now=NOW)
    save(made, path)
    mark_trusted(made, path)
    assert await why_unusable(LocalCaFile(path, clock=lambda: now)) == ""
    assert "expires on" not in caplog.text
    now = made.expires - datetime.timedelta(days=30)
    assert await why_unusable(LocalCaFile(path, clock=lambda: now)) == ""
    assert f"expires on {made.expires:%Y-%m-%d}" in caplog.text
    now = made.expires
    assert "has expired" in await why_unusable(LocalCaFile(path, clock=lambda: now))
