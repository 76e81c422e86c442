"""This host's own certificate authority, with which the proxy intercepts HTTPS.

Its key could impersonate web sites to every program that trusts it. So critical name constraints
(RFC 5280 section 4.2.1.10) limit it to the hosts that it was created for.

While a node runs, the CA may be made, replaced, trusted or removed at any time.
"""

from __future__ import annotations

import asyncio
import datetime
import ipaddress
import logging
import os
import secrets
import socket
import ssl
import stat
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.files import write_atomically
from eagle_node.common.values import BoundedDict
from eagle_node.security.certificates import certificate_builder, distinguished_name, load_chain

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import (
        EllipticCurvePrivateKey,
        EllipticCurvePublicKey,
    )
    from cryptography.x509 import Certificate, GeneralName, NameConstraints

log = logging.getLogger(__name__)
FILE_NAME = "local-ca.pem"
"""Within the data directory; holds the key, then the certificate."""
_TRUSTED_NAME = "local-ca.trusted"
"""Beside it; holds the fingerprint of the CA that this host's programs trust."""
VALID_FOR = datetime.timedelta(days=3650)
CLOCK_SKEW = datetime.timedelta(hours=1)
"""How far behind the clock of a client may be."""
_MAX_FILE_SIZE = 64 << 10
_NO_NAME = "invalid"
"""A reserved top-level domain (RFC 6761 section 6.4). As a constraint it permits no real name."""
_ALL_ADDRESSES = ("0.0.0.0/0", "::/0")
"""Excluding these forbids all IP addresses (CA/Browser Forum Baseline Requirements 7.1.2.10.8)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalCa:
    """The CA's certificate and key."""

    certificate: Certificate
    private_key: EllipticCurvePrivateKey = field(repr=False)

    @property
    def pem(self) -> bytes:
        """The certificate in PEM."""
        from cryptography.hazmat.primitives.serialization import Encoding

        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the certificate, as browsers and ``openssl x509`` write it."""
        from cryptography.hazmat.primitives.hashes import SHA256

        return self.certificate.fingerprint(SHA256()).hex(":").upper()

    @property
    def expires(self) -> datetime.datetime:
        """The end of its validity, in UTC."""
        return self.certificate.not_valid_after_utc

    @property
    def hosts(self) -> Sequence[str] | None:
        """The hosts that it may sign, with all names below them; None: any."""
        constraints = _constraints(self.certificate)
        if constraints is None:
            return None
        permitted = [str(each.value) for each in constraints.permitted_subtrees or ()]
        hosts = (name.removesuffix("/32").removesuffix("/128") for name in permitted)
        return [host for host in hosts if host != _NO_NAME]

    def permits(self, host: str) -> bool:
        """Whether the name constraints permit ``host``, a lower-case name or an IP address."""
        hosts = self.hosts
        return hosts is None or any(
            host == each or (host.endswith(f".{each}") and not _address(each)) for each in hosts
        )


def create(hosts: Iterable[str] | None, *, now: datetime.datetime) -> LocalCa:
    """A new CA for ``hosts``, DNS names (with what is below them) and IP addresses; None: any."""
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.x509.oid import ExtendedKeyUsageOID

    private_key = ec.generate_private_key(ec.SECP256R1())
    # The name is unique: programs find CAs by name, and an old one may still be installed.
    host = socket.gethostname()[:32] or "host"
    builder = certificate_builder(
        distinguished_name(f"eagle-node local CA {host} {secrets.token_hex(4)}"),
        private_key.public_key(),
        valid=(now - CLOCK_SKEW, now + VALID_FOR),
        usages=[ExtendedKeyUsageOID.SERVER_AUTH],
    )
    if hosts is not None:
        builder = builder.add_extension(_name_constraints(sorted(set(hosts))), critical=True)
    return LocalCa(certificate=builder.sign(private_key, SHA256()), private_key=private_key)


def save(ca: LocalCa, path: Path) -> None:
    """Write key and certificate atomically, with mode 0600. Raises `UsageError`.

    The file gets the directory's owner, because root may write it for a node of another user.
    """
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ca.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        owner = path.parent.stat()
        write_atomically(path, key + ca.pem, mode=0o600, owner=owner, is_durable=True)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from error


def load(path: Path) -> LocalCa | None:
    """The CA in a file; None without one, `UsageError` if it is not private or not well-formed."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(_MAX_FILE_SIZE)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"cannot read the local CA {path}: {error.strerror}") from error
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise UsageError(f"{path} holds a private key and is open to others; run: chmod 600 {path}")
    try:
        private_key = load_pem_private_key(content, password=None)
        certificate = x509.load_pem_x509_certificate(content)
    except (ValueError, TypeError) as error:
        raise UsageError(f"{path} holds no key and certificate in PEM: {error}") from error
    if (
        not isinstance(private_key, ec.EllipticCurvePrivateKey)
        or private_key.public_key() != certificate.public_key()
    ):
        raise UsageError(f"the key in {path} does not match its certificate")
    return LocalCa(certificate=certificate, private_key=private_key)


def mark_trusted(ca: LocalCa, path: Path) -> None:
    """Record that this host's programs trust the CA in ``path``.

    A node intercepts only after this, because TLS handshakes would fail before.
    """
    marker = trust_marker(path)
    try:
        write_atomically(marker, f"{ca.fingerprint}\n".encode())
    except OSError as error:
        raise UsageError(f"cannot write {marker}: {error.strerror}") from error


def unmark_trusted(path: Path) -> None:
    """The opposite of `mark_trusted`, whatever the CA."""
    trust_marker(path).unlink(missing_ok=True)


def is_trusted(ca: LocalCa, path: Path) -> bool:
    """Whether programs trust this CA, and not only the one that it has replaced."""
    try:
        return trust_marker(path).read_text().strip() == ca.fingerprint
    except (OSError, UnicodeError):
        return False


def trust_marker(path: Path) -> Path:
    """The file that `mark_trusted` writes for the CA in the file ``path``."""
    return path.with_name(_TRUSTED_NAME)


def _name_constraints(hosts: Sequence[str]) -> NameConstraints:
    """The name constraints. A name type without hosts must be forbidden explicitly."""
    from cryptography import x509

    addresses = [_address(host) for host in hosts]
    networks = [ipaddress.ip_network(each) for each in addresses if each is not None]
    names = [host for host, each in zip(hosts, addresses, strict=True) if each is None]
    permitted: list[GeneralName] = [x509.DNSName(name) for name in names or [_NO_NAME]]
    permitted += [x509.IPAddress(network) for network in networks]
    forbidden = () if networks else map(ipaddress.ip_network, _ALL_ADDRESSES)
    excluded: list[GeneralName] = [x509.IPAddress(network) for network in forbidden]
    return x509.NameConstraints(permitted_subtrees=permitted, excluded_subtrees=excluded or None)


def _constraints(certificate: Certificate) -> NameConstraints | None:
    from cryptography import x509

    try:
        return certificate.extensions.get_extension_for_class(x509.NameConstraints).value
    except x509.ExtensionNotFound:
        return None


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


HOST_VALID_FOR = datetime.timedelta(days=2)
"""Short, so that a leaked certificate expires soon."""
_RENEW_BEFORE = datetime.timedelta(days=1)
"""A certificate is renewed this long before it expires: clocks differ."""
_MAX_CONTEXTS = 256
Clock = Callable[[], datetime.datetime]


def utc_now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


class _CachedContext(Struct, frozen=True):
    context: ssl.SSLContext
    until: datetime.datetime


class HostCertificates:
    """Server TLS contexts for intercepted hosts, each with a certificate from ``ca``.

    All share one private key, which this process alone knows.
    """

    def __init__(self, ca: LocalCa, *, clock: Clock = utc_now) -> None:
        from cryptography.hazmat.primitives.asymmetric import ec

        self.ca = ca
        self._clock = clock
        self._private_key = ec.generate_private_key(ec.SECP256R1())
        self._contexts: BoundedDict[str, _CachedContext] = BoundedDict(_MAX_CONTEXTS)

    def context(self, host: str) -> ssl.SSLContext:
        """The HTTP/1.1 server context for ``host``, a lower-case name or an IP address.

        A client whose SNI is another host gets an alert. A client without SNI is accepted.
        """
        now = self._clock()
        cached = self._contexts.get(host)
        if cached is None or now >= cached.until:
            cached = self._make(host, now)
            self._contexts[host] = cached
        self._contexts.move_to_end(host)
        return cached.context

    def _make(self, host: str, now: datetime.datetime) -> _CachedContext:
        from cryptography.hazmat.primitives.serialization import (
            Encoding,
            NoEncryption,
            PrivateFormat,
        )

        end = min(now + HOST_VALID_FOR, self.ca.expires)
        certificate = _sign(self.ca, self._private_key.public_key(), host, now - CLOCK_SKEW, end)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        load_chain(
            context,
            key=self._private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
            chain=certificate.public_bytes(Encoding.PEM) + self.ca.pem,
        )
        context.sni_callback = _sni_check(host)
        return _CachedContext(context, max(now, end - _RENEW_BEFORE))


def _sni_check(host: str) -> Callable[[ssl.SSLObject, str | None, ssl.SSLContext], int | None]:
    def check(_: ssl.SSLObject, named: str | None, __: ssl.SSLContext) -> int | None:
        if named is None or named.lower().removesuffix(".") == host:
            return None
        return ssl.AlertDescription.ALERT_DESCRIPTION_UNRECOGNIZED_NAME

    return check


def _sign(
    ca: LocalCa,
    public_key: EllipticCurvePublicKey,
    host: str,
    start: datetime.datetime,
    end: datetime.datetime,
) -> Certificate:
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    # There is no common name, because verifiers may apply DNS name constraints to it.
    subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "eagle-node proxy")])
    builder = certificate_builder(
        subject,
        public_key,
        valid=(max(start, ca.certificate.not_valid_before_utc), end),
        issuer=ca.certificate,
        usages=[ExtendedKeyUsageOID.SERVER_AUTH],
    ).add_extension(x509.SubjectAlternativeName([_general_name(host)]), critical=False)
    return builder.sign(ca.private_key, SHA256())


def _general_name(host: str) -> GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


_EXPIRES_SOON = datetime.timedelta(days=60)
_Version = tuple[tuple[int, int, int] | None, ...]
"""Inode, ctime and size of each file; None for a missing one."""


class CannotIntercept(EagleError):
    """There is no CA that clients would accept. The message says what to do."""


class LocalCaFile:
    """The local CA in a file, reloaded when the file changes."""

    def __init__(self, path: Path, *, clock: Clock = utc_now) -> None:
        self._path = path
        self._clock = clock
        self._files = (path, trust_marker(path))
        self._version: _Version | None = None
        self._certificates: HostCertificates | CannotIntercept = CannotIntercept()
        self._reading = asyncio.Lock()

    async def certificates(self, host: str) -> HostCertificates:
        """Certificates that clients accept for ``host``. Raises `CannotIntercept` otherwise."""
        async with self._reading:
            version = await asyncio.to_thread(_version, self._files)
            if version != self._version:
                self._certificates = await asyncio.to_thread(self._read)
                self._version = version
        certificates = self._certificates
        if isinstance(certificates, CannotIntercept):
            raise CannotIntercept(str(certificates))
        if self._clock() >= certificates.ca.expires:
            raise CannotIntercept(
                f"the local CA has expired; make a new one: {self._command('init')}"
            )
        if not certificates.ca.permits(host):
            raise CannotIntercept(
                f"the local CA was made for other hosts; make a new one: {self._command('init')}"
            )
        return certificates

    def _read(self) -> HostCertificates | CannotIntercept:
        try:
            ca = load(self._path)
        except UsageError as error:
            return CannotIntercept(str(error))
        if ca is None:
            return CannotIntercept(f"there is no local CA; make one: {self._command('init')}")
        if not is_trusted(ca, self._path):
            return CannotIntercept(
                f"this host's programs do not trust the local CA yet; run: {self._command('trust')}"
            )
        log.info("intercepting HTTPS with the local CA %s (%s)", self._path, ca.fingerprint)
        if ca.expires - self._clock() < _EXPIRES_SOON:
            log.warning(
                "the local CA expires on %s; make a new one in time: %s",
                f"{ca.expires:%Y-%m-%d}",
                self._command("init"),
            )
        return HostCertificates(ca, clock=self._clock)

    def _command(self, action: str) -> str:
        """The command to suggest. An existing CA needs ``--replace``."""
        command = f"eagle-node ca {action} --data-dir {self._path.parent}"
        return f"{command} --replace" if action == "init" and self._path.exists() else command


def _version(files: tuple[Path, ...]) -> _Version:
    return tuple(map(_stat, files))


def _stat(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_ctime_ns, found.st_size
