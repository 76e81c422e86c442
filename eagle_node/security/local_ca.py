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
import re
import secrets
import socket
import ssl
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.files import exists, file_version, sync_directory, write_atomically
from eagle_node.common.net import Address, parse_address, parse_ip
from eagle_node.common.values import BoundedDict
from eagle_node.security.certificates import SERVER_AUTH, KeyPair, issue, load_chain

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.x509 import GeneralName, NameConstraints

log = logging.getLogger(__name__)
FILE_NAME = "local-ca.pem"
"""Within the data directory; holds the key, then the certificate."""
_TRUSTED_NAME = "local-ca.trusted"
"""Beside it; holds the fingerprint of the CA that this host's programs trust.

Each further line is a ``host:port`` that the node intercepts, whatever its configuration says. If
there are lines ``only=host:port``, programs trust the CA for these alone.
"""
_ONLY = "only="
VALID_FOR = datetime.timedelta(days=3650)
CLOCK_SKEW = datetime.timedelta(hours=1)
"""How far behind the clock of a client may be."""
_MAX_FILE_SIZE = 64 << 10
_NO_NAME = "invalid"
"""A reserved top-level domain (RFC 6761 section 6.4). As a constraint it permits no real name."""
_ALL_ADDRESSES = ("0.0.0.0/0", "::/0")
"""Excluding these forbids all IP addresses (CA/Browser Forum Baseline Requirements 7.1.2.10.8)."""


class LocalCa(KeyPair):
    """The CA's certificate and key."""

    @property
    def fingerprint(self) -> str:
        """SHA-256 of the certificate, as browsers and ``openssl x509`` write it."""
        from cryptography.hazmat.primitives.hashes import SHA256

        return self.certificate.fingerprint(SHA256()).hex(":").upper()

    @property
    def valid_from(self) -> datetime.datetime:
        """The start of the certificate's validity, in UTC."""
        return self.certificate.not_valid_before_utc

    @property
    def expires(self) -> datetime.datetime:
        """The end of the certificate's validity, in UTC."""
        return self.certificate.not_valid_after_utc

    def why_not_yet_valid(self, now: datetime.datetime) -> str:
        """Empty, unless the clock is behind, or was ahead when the CA was made."""
        if now >= self.valid_from:
            return ""
        when = f"{self.valid_from:%Y-%m-%d %H:%M} UTC"
        return f"is valid only from {when}, and this host's clock says {now:%Y-%m-%d %H:%M}"

    @property
    def hosts(self) -> Sequence[str] | None:
        """The hosts that it may sign, with all names below them; None: any."""
        from cryptography import x509

        try:
            constraints = self.certificate.extensions.get_extension_for_class(x509.NameConstraints)
        except x509.ExtensionNotFound:
            return None
        permitted = [str(each.value) for each in constraints.value.permitted_subtrees or ()]
        hosts = (name.removesuffix("/32").removesuffix("/128") for name in permitted)
        return [host for host in hosts if host != _NO_NAME]

    def permits(self, host: str) -> bool:
        """Whether the name constraints permit ``host``, a lower-case name or an IP address."""
        hosts = self.hosts
        return hosts is None or any(
            host == each or (host.endswith(f".{each}") and not parse_ip(each)) for each in hosts
        )


def create(hosts: Iterable[str] | None, *, now: datetime.datetime) -> LocalCa:
    """A new CA for ``hosts``, DNS names (with what is below them) and IP addresses; None: any."""
    # The name is unique: programs find CAs by name, and an old one may still be installed.
    host = re.sub(r"[^\w.-]", "-", socket.gethostname()[:32]) or "host"
    made = issue(
        f"CN=eagle-node local CA {host} {secrets.token_hex(4)}",
        (now - CLOCK_SKEW, now + VALID_FOR),
        usages=[SERVER_AUTH],
        constraints=None if hosts is None else _name_constraints(sorted(set(hosts))),
    )
    return LocalCa(certificate=made.certificate, private_key=made.private_key)


def save(ca: LocalCa, path: Path) -> None:
    """Write key and certificate atomically, with mode 0600. Raises `UsageError`.

    The file gets the directory's owner, because root may write it for a node of another user.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        owner = path.parent.stat()
        write_atomically(path, ca.key_pem + ca.pem, mode=0o600, owner=owner, is_durable=True)
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from error


def load(path: Path) -> LocalCa | None:
    """The CA in a file; None without one, `UsageError` if it is not private or not well-formed.

    A symbolic link is refused: the node's user could make root read another private key with it.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(_MAX_FILE_SIZE)
    except FileNotFoundError:
        return None
    except OSError as error:
        reason = "it is a symbolic link; remove it" if os.path.islink(path) else error.strerror
        if isinstance(error, PermissionError):
            reason = f"{reason}; only its owner and root (sudo) may read it"
        raise UsageError(f"cannot read the local CA {path}: {reason}") from error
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


def mark_trusted(
    ca: LocalCa, path: Path, targets: Iterable[Address] = (), *, only: Iterable[Address] = ()
) -> None:
    """Record that this host's programs trust the CA in ``path``. Raises `UsageError`.

    A node intercepts only after this, because TLS handshakes would fail before. It intercepts
    ``targets`` in addition to the hosts of its configuration. With ``only``, programs trust the CA
    for these servers alone, and the node tunnels all others.
    """
    marker = path.with_name(_TRUSTED_NAME)
    lines = [ca.fingerprint, *map(str, targets), *(f"{_ONLY}{each}" for each in only)]
    try:
        write_atomically(marker, "".join(f"{line}\n" for line in lines).encode(), is_durable=True)
    except OSError as error:
        raise UsageError(f"cannot write {marker}: {error.strerror}") from error


def unmark_trusted(path: Path) -> None:
    """The opposite of `mark_trusted`, whatever the CA."""
    path.with_name(_TRUSTED_NAME).unlink(missing_ok=True)
    sync_directory(path.parent)


def is_trusted(ca: LocalCa, path: Path) -> bool:
    """Whether programs trust this CA, and not only the one that it has replaced."""
    return _read_marker(path)[:1] == [ca.fingerprint]


def marked_targets(path: Path) -> list[Address]:
    """The ``targets`` of the last `mark_trusted`, whatever the CA."""
    return _addresses(line for line in _read_marker(path)[1:] if not line.startswith(_ONLY))


def trusted_only_for(path: Path) -> list[Address]:
    """The ``only`` of the last `mark_trusted`, whatever the CA."""
    lines = _read_marker(path)
    return _addresses(line.removeprefix(_ONLY) for line in lines if line.startswith(_ONLY))


def _addresses(lines: Iterable[str]) -> list[Address]:
    addresses = []
    for line in lines:
        with suppress(ValueError):
            addresses.append(parse_address(line))
    return addresses


def _read_marker(path: Path) -> list[str]:
    """Raises `OSError` for an error that may pass while the file stays as it is."""
    try:
        return path.with_name(_TRUSTED_NAME).read_text().split()
    except (FileNotFoundError, NotADirectoryError, PermissionError, UnicodeError):
        return []


def _name_constraints(hosts: Sequence[str]) -> NameConstraints:
    """The name constraints. A name type without hosts must be forbidden explicitly."""
    from cryptography import x509

    networks = [ipaddress.ip_network(host) for host in hosts if parse_ip(host)]
    names = [host for host in hosts if not parse_ip(host)]
    permitted: list[GeneralName] = [x509.DNSName(name) for name in names or [_NO_NAME]]
    permitted += [x509.IPAddress(network) for network in networks]
    forbidden = () if networks else map(ipaddress.ip_network, _ALL_ADDRESSES)
    excluded: list[GeneralName] = [x509.IPAddress(network) for network in forbidden]
    return x509.NameConstraints(permitted_subtrees=permitted, excluded_subtrees=excluded or None)


HOST_VALID_FOR = datetime.timedelta(days=2)
"""Short, so that a leaked certificate expires soon."""
_RENEW_BEFORE = datetime.timedelta(days=1)
"""A certificate is renewed this long before it expires: clocks differ."""
EXPIRES_SOON = datetime.timedelta(days=60)
"""A CA should be replaced this long before it expires."""
_MAX_CONTEXTS = 256


class _HostContext(Struct, frozen=True):
    context: ssl.SSLContext
    issued_at: datetime.datetime
    """It is renewed too if the clock is set back before this time."""
    renew_at: datetime.datetime


class HostCertificates:
    """Server TLS contexts for intercepted hosts, each with a certificate from ``ca``.

    All share one private key, which this process alone knows.
    """

    def __init__(self, ca: LocalCa) -> None:
        self.ca = ca
        self._key: EllipticCurvePrivateKey | None = None
        self._contexts = BoundedDict[str, _HostContext](_MAX_CONTEXTS)

    def context(self, host: str, *, now: datetime.datetime | None = None) -> ssl.SSLContext:
        """The HTTP/1.1 server context for ``host``, a lower-case name or an IP address.

        A client whose SNI is another host gets an alert. A client without SNI is accepted.
        """
        now = now or datetime.datetime.now(datetime.UTC)
        known = self._contexts.get(host)
        if known is None or not known.issued_at <= now < known.renew_at:
            end = min(now + HOST_VALID_FOR, self.ca.expires)
            start = max(now - CLOCK_SKEW, self.ca.valid_from)
            known = _HostContext(self._make(host, (start, end)), now, end - _RENEW_BEFORE)
        self._contexts[host] = known
        return known.context

    def _make(
        self, host: str, valid: tuple[datetime.datetime, datetime.datetime]
    ) -> ssl.SSLContext:
        from cryptography import x509

        def check_sni(_: ssl.SSLObject, named: str | None, __: ssl.SSLContext) -> int | None:
            if named is None or named.lower().removesuffix(".") == host:
                return None
            return ssl.AlertDescription.ALERT_DESCRIPTION_UNRECOGNIZED_NAME

        name = x509.IPAddress(ipaddress.ip_address(host)) if parse_ip(host) else x509.DNSName(host)
        # There is no common name, because verifiers may apply DNS name constraints to it.
        subject = "O=eagle-node proxy"
        usages = [SERVER_AUTH]
        own = issue(subject, valid, issuer=self.ca, private_key=self._key, usages=usages, name=name)
        self._key = own.private_key
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        context.sni_callback = check_sni
        load_chain(context, own.key_pem + own.pem + self.ca.pem)
        return context


class CannotIntercept(EagleError):
    """There is no CA that clients would accept."""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(f"{reason}; {remedy}")
        self.reason = reason
        self.remedy = remedy


class LocalCaFile:
    """The local CA in a file, reloaded when the file changes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files = (path, path.with_name(_TRUSTED_NAME))
        self._version: object = None
        self._certificates: HostCertificates | CannotIntercept = CannotIntercept("", "")
        self._targets: Sequence[Address] = ()
        self._only: Sequence[Address] = ()
        self._reading = asyncio.Lock()

    async def is_marked(self, target: Address) -> bool:
        """Whether `mark_trusted` has named ``target``, whose host is canonical."""
        await self._reload()
        return target in self._targets

    async def certificates(self, host: str, port: int = 443) -> HostCertificates:
        """Certificates that clients accept for ``host``. Raises `CannotIntercept` otherwise."""
        await self._reload()
        certificates = self._certificates
        if isinstance(certificates, CannotIntercept):
            raise CannotIntercept(certificates.reason, certificates.remedy)
        if self._only and (target := Address(host, port)) not in self._only:
            name = str(target).removesuffix(":443")
            raise CannotIntercept(
                "Docker trusts the local CA only for other registries",
                f"to add this one: eagle-node mirror install --https-proxy --registry {name}",
            )
        now = datetime.datetime.now(datetime.UTC)
        if problem := certificates.ca.why_not_yet_valid(now):
            remedy = f"set the clock, or else make a new one: {self._command('init')}"
            raise CannotIntercept(f"the local CA {problem}", remedy)
        if now >= certificates.ca.expires:
            problem = "has expired"
        elif not certificates.ca.permits(host):
            problem = "was made for other hosts"
        else:
            return certificates
        raise CannotIntercept(f"the local CA {problem}", f"make a new one: {self._command('init')}")

    async def _reload(self) -> None:
        async with self._reading:
            version = await asyncio.to_thread(lambda: [*map(file_version, self._files)])
            if version == self._version:
                return
            try:
                self._targets = await asyncio.to_thread(marked_targets, self._path)
                self._only = await asyncio.to_thread(trusted_only_for, self._path)
                self._certificates = await asyncio.to_thread(self._read)
                self._version = version
            except (UsageError, OSError) as error:
                remedy = f"repair that, or make a new CA: {self._command('init')}"
                self._certificates = CannotIntercept(str(error), remedy)
                self._version = None  # the cause may pass while the files stay as they are

    def _read(self) -> HostCertificates | CannotIntercept:
        """Raises `UsageError` and `OSError`."""
        if (ca := load(self._path)) is None:
            return CannotIntercept("there is no local CA", f"make one: {self._command('init')}")
        if not is_trusted(ca, self._path):
            return CannotIntercept(
                "this host's programs do not trust the local CA yet",
                f"run: {self._command('trust')}",
            )
        log.info("intercepting HTTPS with the local CA %s (%s)", self._path, ca.fingerprint)
        if ca.expires - datetime.datetime.now(datetime.UTC) < EXPIRES_SOON:
            day = ca.expires.date()
            remedy = self._command("init")
            log.warning("the local CA expires on %s; make a new one in time: %s", day, remedy)
        return HostCertificates(ca)

    def _command(self, action: str) -> str:
        """The command to suggest. An existing CA needs ``--replace``."""
        command = f"eagle-node ca {action} --data-dir {self._path.parent}"
        return f"{command} --replace" if action == "init" and exists(self._path) else command
