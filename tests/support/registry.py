"""Debian's docker-registry (distribution 2.8) as the origin, with its access log."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ctypes
import itertools
import json
import random
import re
import secrets
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from eagle_node.common.net import Address
from tests.support import http, write
from tests.support.netns import Host
from tests.support.origin import NAME
from tests.support.process import Process, running

CONFIG = """\
version: 0.1
log: {{accesslog: {{disabled: false}}, level: warn}}
storage:
  filesystem: {{rootdirectory: {root}}}
  delete: {{enabled: true}}
  redirect: {{disable: true}}
http:
  addr: "{address}"
  secret: tests
{tls}{auth}{notify}"""

_ACCESS = re.compile(
    r'(?m)^\S+ \S+ \S+ \[[^]]*\] "(\S+) ([^ ?]*)\S* HTTP/[\d.]+" (\d{3}) (\d+) "[^"]*" "([^"]*)"'
)
"""A line of Apache's combined log, as distribution writes them: after the answer is complete."""

_QUIET_S = 0.1
"""Seconds within which a registry logs an answered request."""

FIXED_PORTS = range(15_000, 32_768)
"""Above a node's default ports, and below Linux's ``net.ipv4.ip_local_port_range``."""

BCRYPT_SALT = b"$2b$04$abcdefghijklmnopqrstuu"
"""bcrypt's lowest cost and a fixed salt. The passwords are only for tests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """Name and password of a registry's only user."""

    user: str
    password: str

    @property
    def login(self) -> str:
        """``user:password``, as clients take it."""
        return f"{self.user}:{self.password}"

    @property
    def header(self) -> str:
        """The value of an ``Authorization`` header (RFC 7617)."""
        return "Basic " + base64.b64encode(self.login.encode()).decode()


USER = Credentials(user="alice", password="marked-secret-of-alice-6021")


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """PEM files of a server, and of the authority that its clients trust."""

    certificate: Path
    key: Path
    authority: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class Notify:
    """The endpoint that a registry notifies of pushes and pulls."""

    url: str
    authorization: str
    """The header to send; empty: none."""


@dataclass(frozen=True, slots=True)
class Access:
    """One answered request."""

    method: str
    path: str
    status: int
    bytes: int
    """Bytes of the body that were sent."""
    agent: str
    """The ``User-Agent``."""


@dataclass(frozen=True, slots=True)
class Registry:
    """A running registry."""

    process: Process
    address: str
    """``host:port``: also the registry's name in image references."""
    namespace: str | None
    auth: Credentials | None
    tls: TlsFiles | None

    @property
    def url(self) -> str:
        """Base URL, without a trailing slash."""
        return f"{'https' if self.tls else 'http'}://{self.address}"

    @property
    def flags(self) -> tuple[str, str]:
        """Node flags that configure this registry as `NAME`."""
        return "--registry", f"{NAME}={self.url}"

    def table(self, name: str = NAME) -> str:
        """The table of a node's configuration file for this registry and its CA."""
        ca = f'ca-file = "{self.tls.authority}"\n' if self.tls else ""
        return f'[[registry]]\nname = "{name}"\nurl = "{self.url}"\n{ca}'

    async def accesses(self) -> list[Access]:
        """Every request that was answered before this call.

        The registry logs a request after its last byte. This method therefore sends a marker
        request and waits for its line. It then waits for a quiet period, because another
        connection's line may follow.
        """
        marker = f"/v2/marker-{secrets.token_hex(8)}"
        await _responds(self.url + marker, self.namespace)
        await self.process.until_logged(marker)
        before, log = "", self.process.log()
        while log != before:
            await asyncio.sleep(_QUIET_S)
            before, log = log, self.process.log()
        return [
            Access(method, path, int(status), int(size), agent)
            for method, path, status, size, agent in _ACCESS.findall(log)
            if not path.startswith("/v2/marker-")
        ]

    async def blob_requests(self) -> Mapping[str, int]:
        """GETs of blobs that were answered with content, by digest."""
        return Counter(digest for digest, _ in await self._blobs_sent())

    async def blob_bytes(self) -> Mapping[str, int]:
        """Bytes of blobs that were sent, by digest."""
        counts: Counter[str] = Counter()
        for digest, size in await self._blobs_sent():
            counts[digest] += size
        return counts

    async def response_sizes(self, digest: str) -> list[int]:
        """Bytes of each response that had content of this blob."""
        return [size for each, size in await self._blobs_sent() if each == digest]

    async def _blobs_sent(self) -> list[tuple[str, int]]:
        return [
            (access.path.rpartition("/")[2], access.bytes)
            for access in await self.accesses()
            if access.method == "GET" and "/blobs/sha256:" in access.path and access.status < 300
        ]


@asynccontextmanager
async def docker_registry(
    directory: Path,
    *,
    on: Host | None = None,
    host: str = "127.0.0.1",
    port: int = 0,
    auth: Credentials | None = None,
    tokens: Mapping[str, str] | None = None,
    tls: TlsFiles | None = None,
    is_mutual: bool = False,
    notify: Notify | None = None,
    namespace: str | None = None,
) -> AsyncIterator[Registry]:
    """Run a registry whose blobs live in ``directory``; port 0 picks a free one.

    The same ``directory`` and ``port`` restart the same registry and continue its access log.
    ``auth`` enables basic authentication on every request, ``tokens`` are the settings of a token
    service. ``on`` selects a test network host's address and namespace. If TLS ``is_mutual``,
    clients need a certificate of the registry's own CA.
    """
    if on is not None:
        host, namespace = on.address, on.namespace
    address = str(Address(host, port or free_port(host, namespace)))
    text = CONFIG.format(
        root=directory / "blobs",
        address=address,
        tls=_tls(tls, is_mutual=is_mutual) if tls else "",
        auth=_htpasswd(directory, auth) if auth else "",
        notify=_notifications(notify) if notify else "",
    )
    if tokens:
        text += f"auth: {json.dumps({'token': tokens})}\n"
    async with running(
        ["docker-registry", "serve", str(write(directory / "config.yml", text))],
        log=directory / "registry.log",
        namespace=namespace,
        ready=lambda: _responds(f"{'https' if tls else 'http'}://{address}/v2/", namespace),
        grace=1.0,
    ) as process:
        yield Registry(process, address, namespace, auth, tls)


_ports = itertools.cycle(random.sample(FIXED_PORTS, len(FIXED_PORTS)))


def free_port(host: str = "127.0.0.1", namespace: str | None = None) -> int:
    """A TCP port that nobody listens on at this moment, for servers that cannot report theirs.

    The port is outside the kernel's ephemeral range. Each call gives another one.
    """
    while True:
        with http.entered(namespace):
            probe = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        with probe, contextlib.suppress(OSError):
            port = next(_ports)
            probe.bind((host, port))
            return port


async def _responds(url: str, namespace: str | None) -> bool:
    try:
        async with http.client(namespace=namespace) as session, session.get(url, ssl=False):
            return True
    except aiohttp.ClientError as error:
        return isinstance(error.__cause__, ssl.SSLError)  # it wants a client certificate


def _tls(tls: TlsFiles, *, is_mutual: bool) -> str:
    client_cas = f", clientcas: [{tls.authority}]" if is_mutual else ""
    return f"  tls: {{certificate: {tls.certificate}, key: {tls.key}{client_cas}}}\n"


def _htpasswd(directory: Path, auth: Credentials) -> str:
    """The configuration of basic authentication; distribution takes bcrypt hashes only."""
    crypt = ctypes.CDLL("libcrypt.so.1").crypt
    crypt.restype = ctypes.c_char_p
    hashed = crypt(auth.password.encode(), BCRYPT_SALT).decode()
    path = write(directory / "htpasswd", f"{auth.user}:{hashed}\n")
    return f"auth: {{htpasswd: {{realm: tests, path: {path}}}}}\n"


def _notifications(notify: Notify) -> str:
    """The configuration of one endpoint."""
    headers = f", headers: {{Authorization: ['{notify.authorization}']}}"
    return (
        f"notifications: {{endpoints: [{{name: node, url: '{notify.url}', timeout: 3s, "
        f"threshold: 3, backoff: 1s{headers if notify.authorization else ''}}}]}}\n"
    )
