"""The local CA: what it may sign, its file, and the certificates that it makes."""

from __future__ import annotations

import asyncio
import datetime
import os
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from eagle_node.common.errors import UsageError
from eagle_node.security import local_ca
from eagle_node.security.local_ca import CannotIntercept, HostCertificates, LocalCa, LocalCaFile
from tests.support.limits import without_descriptors

NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def new_ca(host: str = "ghcr.io") -> LocalCa:
    return local_ca.create([host], now=NOW)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "local-ca.pem"


def shake_hands(
    certificates: HostCertificates, host: str, *, ca: LocalCa | None = None, named: str = ""
) -> bytes | None:
    """The certificate that a client of ``host`` has verified; or `ssl.SSLError`."""
    client_context = ssl.create_default_context(cadata=(ca or certificates.ca).pem.decode())
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certificates.context(host).wrap_bio(to_server, to_client, server_side=True)
    client = client_context.wrap_bio(to_client, to_server, server_hostname=named or host)
    done: set[ssl.SSLObject] = set()
    while len(done) < 2:
        for end in (client, server):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
                done.add(end)
    return client.getpeercert(binary_form=True)


@pytest.mark.parametrize(
    "host", ["ghcr.io", "a.example.com", "a.b.example.com", "10.0.0.5", "2001:db8::7", "localhost"]
)
def test_clients_accept_its_certificates(host: str) -> None:
    """A CA without constraints signs any host."""
    hosts = ["10.0.0.5", "2001:db8::7", "example.com", "ghcr.io", "localhost"]
    for named in (hosts, None):
        ca = local_ca.create(named, now=NOW)
        assert (ca.permits(host), ca.hosts and sorted(ca.hosts)) == (True, named)
        assert shake_hands(HostCertificates(ca), host)


@pytest.mark.parametrize(
    ("permitted", "host"),
    [
        *[("ghcr.io", host) for host in ("evil.test", "notghcr.io", "10.0.0.5", "2001:db8::7")],
        *[("10.0.0.5", host) for host in ("10.0.0.6", "2001:db8::7", "ghcr.io")],
        ("2001:db8::7", "10.0.0.5"),
    ],
)
def test_clients_enforce_its_name_constraints(permitted: str, host: str) -> None:
    ca = new_ca(permitted)
    assert not ca.permits(host)
    with pytest.raises(ssl.SSLCertVerificationError, match=r"permitted subtree|excluded subtree"):
        shake_hands(HostCertificates(ca), host)


def test_it_signs_nothing_but_servers() -> None:
    """No further CAs, no clients, no code."""
    extensions = new_ca().certificate.extensions
    basic = extensions.get_extension_for_class(x509.BasicConstraints)
    assert (basic.critical, basic.value) == (True, x509.BasicConstraints(ca=True, path_length=0))
    assert extensions.get_extension_for_class(x509.NameConstraints).critical
    usages = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usages) == [ExtendedKeyUsageOID.SERVER_AUTH]


def test_two_cas_have_names_of_their_own() -> None:
    """Programs look a CA up by its name; an old one may still be installed."""
    one, two = new_ca(), new_ca()
    assert one.certificate.subject != two.certificate.subject
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(HostCertificates(one), "ghcr.io", ca=two)


def test_a_hello_that_names_another_host_is_refused() -> None:
    with pytest.raises(ssl.SSLError):
        shake_hands(HostCertificates(new_ca()), "ghcr.io", named="x.ghcr.io")


def test_certificates_are_cached_and_renewed_before_they_expire() -> None:
    earlier = NOW - local_ca.HOST_VALID_FOR / 2
    certificates = HostCertificates(local_ca.create(["ghcr.io"], now=earlier))
    first = certificates.context("ghcr.io", now=earlier)
    assert certificates.context("ghcr.io", now=NOW - datetime.timedelta(seconds=1)) is first
    assert certificates.context("ghcr.io", now=NOW) is not first
    assert shake_hands(certificates, "ghcr.io")


def test_a_certificate_is_renewed_after_the_clock_was_set_back() -> None:
    certificates = HostCertificates(new_ca("ghcr.io"))
    certificates.context("ghcr.io", now=NOW + datetime.timedelta(days=365))
    assert shake_hands(certificates, "ghcr.io")


async def test_a_ca_from_the_future_is_not_used(path: Path) -> None:
    local_ca.save(made := local_ca.create(["ghcr.io"], now=NOW + datetime.timedelta(days=9)), path)
    local_ca.mark_trusted(made, path)
    assert "and this host's clock says" in await why_unusable(LocalCaFile(path))


def test_the_certificate_cache_is_bounded() -> None:
    """A wildcard matches an unlimited number of names."""
    certificates = HostCertificates(new_ca("example.com"))
    first = certificates.context("a.example.com")
    for number in range(256):
        certificates.context(f"n{number}.example.com")
    assert certificates.context("a.example.com") is not first


def test_the_file_is_private_and_reads_back(tmp_path: Path) -> None:
    path, ca = tmp_path / "data" / "local-ca.pem", new_ca()
    local_ca.save(ca, path)
    loaded = local_ca.load(path)
    assert loaded is not None
    assert (loaded.pem, loaded.key_pem, path.stat().st_mode & 0o777) == (ca.pem, ca.key_pem, 0o600)
    assert [each.name for each in path.parent.iterdir()] == [path.name]


def test_the_file_has_the_owner_of_its_directory(path: Path) -> None:
    """A node that is not root reads the CA that root has made for it."""
    os.chown(path.parent, 12345, 23456)
    local_ca.save(new_ca(), path)
    assert (path.stat().st_uid, path.stat().st_gid) == (12345, 23456)


def test_a_link_to_another_key_is_not_read(path: Path) -> None:
    """Root would copy that key to the node's user when it takes a failed install back."""
    other = path.with_name("of-root.pem")
    local_ca.save(new_ca(), other)
    path.symlink_to(other)
    with pytest.raises(UsageError, match="symbolic link"):
        local_ca.load(path)


def test_a_malformed_file_is_named_without_its_content(path: Path) -> None:
    assert local_ca.load(path) is None
    one, two = new_ca(), new_ca()
    local_ca.save(LocalCa(certificate=one.certificate, private_key=two.private_key), path)
    with pytest.raises(UsageError, match="does not match its certificate"):
        local_ca.load(path)
    path.chmod(0o640)
    with pytest.raises(UsageError, match=f"chmod 600 {path}"):
        local_ca.load(path)
    path.chmod(0o600)
    path.write_bytes(b"secret")
    with pytest.raises(UsageError, match="holds no key and certificate") as caught:
        local_ca.load(path)
    assert "secret" not in str(caught.value)


async def why_unusable(file: LocalCaFile, host: str = "ghcr.io") -> str:
    """Why a host cannot be intercepted; empty if it can."""
    try:
        await file.certificates(host)
    except CannotIntercept as error:
        return str(error)
    return ""


async def test_a_failed_read_is_not_remembered(path: Path) -> None:
    local_ca.save(made := new_ca(), path)
    local_ca.mark_trusted(made, path)
    file = LocalCaFile(path)
    with without_descriptors():
        assert "Too many open files" in await why_unusable(file)
    assert await why_unusable(file) == ""


async def test_a_running_node_reloads_the_file(path: Path) -> None:
    """The CA is created, trusted, damaged, replaced and removed. Each error names the remedy."""
    file = LocalCaFile(path)
    assert f"ca init --data-dir {path.parent}" in await why_unusable(file)
    local_ca.save(one := new_ca(), path)
    assert f"ca trust --data-dir {path.parent}" in await why_unusable(file)
    local_ca.mark_trusted(one, path)
    first = await file.certificates("ghcr.io")
    assert await file.certificates("ghcr.io") is first
    assert "--replace" in await why_unusable(file, "quay.io")
    os.chmod(path, 0o644)
    assert "chmod 600" in await why_unusable(file)
    local_ca.save(other := new_ca(), path)
    assert "ca trust" in await why_unusable(file)
    local_ca.mark_trusted(other, path)
    both = await asyncio.gather(file.certificates("ghcr.io"), file.certificates("ghcr.io"))
    assert both[0] is both[1]
    assert both[0].ca.pem == other.pem
    local_ca.unmark_trusted(path)
    assert "ca trust" in await why_unusable(file)
    os.remove(path)
    assert "--replace" not in await why_unusable(file)


@pytest.mark.parametrize("days_left", [3650, 30, 0])
async def test_an_expired_ca_is_not_used_and_the_log_warns_in_advance(
    path: Path, days_left: int, caplog: pytest.LogCaptureFixture
) -> None:
    expires = NOW + datetime.timedelta(days=days_left)
    local_ca.save(made := local_ca.create(["ghcr.io"], now=expires - local_ca.VALID_FOR), path)
    local_ca.mark_trusted(made, path)
    why = await why_unusable(LocalCaFile(path))
    assert why == "" if days_left else "has expired" in why
    assert (f"expires on {expires:%Y-%m-%d}" in caplog.text) is (days_left <= 30)
