"""Credentials of clients, this node's logins in docker's ``config.json``, and their forwarding."""

from __future__ import annotations

import asyncio
import base64
import binascii
import fnmatch
import json
import logging
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec import Struct

from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address, is_loopback
from eagle_node.common.tasks import Clock, SingleFlight, monotonic
from eagle_node.common.text import is_signed
from eagle_node.registry.names import DOCKER_HUB, BadName, parse_registry

log = logging.getLogger(__name__)


class Anonymous(Struct, frozen=True):
    """No credentials."""


class NodeCredentials(Struct, frozen=True):
    """A client of this node sent no credentials, so the node's login is used (--docker-config)."""


@dataclass(frozen=True, slots=True)
class ClientCredentials:
    authorization: str = field(repr=False)
    """The client's ``Authorization`` header; not empty."""


Credentials = Anonymous | NodeCredentials | ClientCredentials
"""The credentials of a request to a registry."""
ANONYMOUS = Anonymous()
NODE_CREDENTIALS = NodeCredentials()


def client_credentials(authorization: str | None) -> Credentials:
    """The credentials of a client of this node, from its ``Authorization`` header."""
    return NODE_CREDENTIALS if authorization is None else forwarded_credentials(authorization)


def forwarded_credentials(authorization: str) -> Anonymous | ClientCredentials:
    """The credentials that another node has forwarded. They are never this node's login."""
    return ClientCredentials(authorization) if authorization else ANONYMOUS


def authorization_of(credentials: Credentials) -> str:
    """The header to forward to another node; empty for anonymous access."""
    return credentials.authorization if isinstance(credentials, ClientCredentials) else ""


def identity_of(credentials: Credentials) -> str:
    """A string that is unique for these credentials. It contains the client's secret."""
    match credentials:
        case Anonymous():
            return "anonymous"
        case NodeCredentials():
            return "this node"
        case ClientCredentials(authorization):
            return f"client {authorization}"


HUB_SERVER = "https://index.docker.io/v1/"
"""docker's own key for Docker Hub, from the days of the v1 protocol."""
TOKEN_USER = "<token>"
"""User name by which a credential helper says that its secret is an identity token."""
_HELPER = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*\Z")
_OWN_PATHS = ("", "v1", "v2")


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryLogin:
    """A user's login. Exactly one of the fields is set."""

    authorization: str = field(default="", repr=False)
    """``Authorization`` value of scheme Basic."""
    identity_token: str = field(default="", repr=False)
    """OAuth 2 refresh token, to be traded for access tokens."""

    def __post_init__(self) -> None:
        if bool(self.authorization) == bool(self.identity_token):
            raise ValueError("a credential is either Basic or an identity token")


class DockerConfig(Struct, frozen=True, kw_only=True):
    """The relevant content of ``config.json``, by normalized registry name."""

    logins: Mapping[str, RegistryLogin] = {}
    patterns: Mapping[str, RegistryLogin] = {}
    """For all registries that match ``*.example[:port]``, as kubelet reads pull secrets."""
    unused_keys: Sequence[str] = ()
    """Keys with a repository path, which podman supports. They are ignored here."""
    helpers: Mapping[str, str] = {}
    """Helper by registry."""
    default_helper: str = ""
    """Helper of the registries that have none of their own."""

    def login(self, registry: str) -> RegistryLogin | None:
        found = self.logins.get(registry)
        matching = (each for key, each in self.patterns.items() if _matches(registry, key))
        return found if found is not None else next(matching, None)

    def helper(self, registry: str) -> str:
        return self.helpers.get(registry, self.default_helper)


def basic(user: str, password: str) -> RegistryLogin:
    """The credential of a user name and password (RFC 7617, UTF-8)."""
    encoded = base64.b64encode(f"{user}:{password}".encode()).decode()
    return RegistryLogin(authorization=f"Basic {encoded}")


def helper_server(registry: str) -> str:
    """The server name that credential helpers know ``registry`` by."""
    return HUB_SERVER if registry == DOCKER_HUB else registry


def parse_docker_config(text: str) -> DockerConfig:
    """Parse ``config.json``. Raises ValueError, whose message contains no secret."""
    try:
        tree = json.loads(text)
    except (ValueError, RecursionError):
        raise ValueError("it is not JSON") from None
    tree = _table(tree, "it")
    logins, patterns, unused = {}, {}, []
    for key, entry in sorted(_table(tree.get("auths"), "auths").items(), reverse=True):
        registry = _registry_of(key)
        login = _login(key, _table(entry, f"auths[{key!r}]"))
        if login is None:
            continue
        if registry is not None:
            logins[registry] = login
        elif "*" in key and "/" not in key:
            patterns[key.lower()] = login
        else:
            unused.append(key)
    helpers = {}
    for key, name in _table(tree.get("credHelpers"), "credHelpers").items():
        registry = _registry_of(key)
        if registry is not None:
            helpers[registry] = _helper_name(name)
    store = tree.get("credsStore") or ""
    return DockerConfig(
        logins=logins,
        patterns=patterns,
        unused_keys=unused,
        helpers=helpers,
        default_helper=_helper_name(store) if store else "",
    )


def parse_helper_reply(text: str) -> RegistryLogin:
    """The credential in a helper's answer to ``get`` (docker/docker-credential-helpers)."""
    try:
        tree = _table(json.loads(text), "it")
        user, secret = tree["Username"], tree["Secret"]
    except (ValueError, KeyError, RecursionError):
        raise ValueError("its output is not a credential") from None
    if not isinstance(user, str) or not isinstance(secret, str) or not secret:
        raise ValueError("its output is not a credential")
    return RegistryLogin(identity_token=secret) if user == TOKEN_USER else basic(user, secret)


def _matches(registry: str, pattern: str) -> bool:
    """Whether each label of the host matches; ports are equal (kubelet's credentialprovider)."""
    labels, wanted = registry.split("."), pattern.split(".")
    return len(labels) == len(wanted) and all(map(fnmatch.fnmatchcase, labels, wanted))


def _registry_of(key: str) -> str | None:
    """The registry of a key (``host`` or a URL). None if the key is not a whole registry."""
    host, _, path = key.removeprefix("https://").removeprefix("http://").partition("/")
    if path.strip("/") not in _OWN_PATHS:
        return None
    try:
        return parse_registry(host)
    except BadName:
        return None


def _login(key: str, entry: Mapping[str, Any]) -> RegistryLogin | None:
    identity_token = entry.get("identitytoken") or ""
    if isinstance(identity_token, str) and identity_token:
        return RegistryLogin(identity_token=identity_token)
    user, password = entry.get("username") or "", entry.get("password") or ""
    encoded = entry.get("auth") or ""
    if encoded:
        user, password = _decoded(key, encoded)
    if not isinstance(user, str) or not isinstance(password, str):
        raise ValueError(f"auths[{key!r}] has a user name or password that is not a string")
    return basic(user, password) if user else None


def _decoded(key: str, encoded: object) -> tuple[str, str]:
    try:
        text = base64.b64decode(str(encoded), validate=True).decode()
    except (binascii.Error, UnicodeDecodeError):
        raise ValueError(f"auths[{key!r}].auth is not base64") from None
    user, colon, password = text.partition(":")
    if not colon:
        raise ValueError(f"auths[{key!r}].auth holds no user:password")
    return user, password.rstrip("\0")


def _helper_name(name: object) -> str:
    if not isinstance(name, str) or not _HELPER.match(name):
        raise ValueError("a credential helper's name is not a plain word")
    return name


def _table(value: object, name: str) -> Mapping[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise ValueError(f"{name} is not an object")
    return value


HELPER_TTL_S = 60.0
"""A helper's result is cached this long, because a process per blob is too expensive."""
_NOT_FOUND = b"credentials not found"
"""How a helper says that it has none (docker-credential-helpers, credentials/error.go)."""
_Version = tuple[int, int, int]


class _CachedLogin(Struct, frozen=True):
    login: RegistryLogin | None
    until: float


class DockerCredentials:
    """Finds a registry's login in the ``config.json`` at ``path``.

    The file is reloaded when it changes. A missing file means no logins. A malformed file, and a
    helper that fails or exceeds ``helper_timeout_s``, raise `Unavailable`, because an anonymous
    request would hide the problem.
    """

    def __init__(
        self,
        path: Path | None,
        *,
        helper_timeout_s: float = 10.0,
        clock: Clock = monotonic,
    ) -> None:
        self._path = path
        self._helper_timeout_s = helper_timeout_s
        self._clock = clock
        self._version: _Version | None = None
        self._config = DockerConfig()
        self._is_missing = False
        self._helper_results: dict[str, _CachedLogin] = {}
        self._in_flight: SingleFlight[str, RegistryLogin | None] = SingleFlight("credential helper")

    def check_config(self) -> None:
        """Log problems with the file at start-up."""
        try:
            self._current()
        except Unavailable as error:
            log.warning("%s (--docker-config)", error)

    async def get(self, registry: str) -> RegistryLogin | None:
        """The node's credential for ``registry``; None: it has none."""
        config = self._current()
        helper = config.helper(registry)
        if helper:
            login = await self._from_helper(helper, registry)
            if login is not None:
                return login
        return config.login(registry)

    def _current(self) -> DockerConfig:
        if self._path is None:
            return self._config
        try:
            status = self._path.stat()
            version = (status.st_mtime_ns, status.st_ino, status.st_size)
            if version != self._version:
                self._config = parse_docker_config(self._path.read_text("utf-8"))
                self._helper_results.clear()
                self._version = version
                for key in self._config.unused_keys:
                    log.warning(
                        "%s (--docker-config): %s is not used: write credentials for the whole "
                        "registry, under its host name",
                        self._path,
                        key,
                    )
            self._log_missing(False)
        except FileNotFoundError:
            self._config, self._version = DockerConfig(), None
            self._log_missing(True)
        except OSError as error:
            raise Unavailable(f"cannot read credentials {self._path}: {error.strerror}") from error
        except ValueError as error:
            raise Unavailable(f"malformed credentials file {self._path}: {error}") from None
        return self._config

    def _log_missing(self, missing: bool) -> None:
        if missing and not self._is_missing:
            log.warning(
                "there is no %s (--docker-config): clients without credentials pull anonymously",
                self._path,
            )
        elif self._is_missing and not missing:
            log.info("%s (--docker-config) exists now", self._path)
        self._is_missing = missing

    async def _from_helper(self, helper: str, registry: str) -> RegistryLogin | None:
        known = self._helper_results.get(registry)
        if known is not None and self._clock() < known.until:
            return known.login
        login = await self._in_flight.run(registry, lambda: self._run_helper(helper, registry))
        self._helper_results[registry] = _CachedLogin(login, self._clock() + HELPER_TTL_S)
        return login

    async def _run_helper(self, helper: str, registry: str) -> RegistryLogin | None:
        program = f"docker-credential-{helper}"
        try:
            process = await asyncio.create_subprocess_exec(
                program,
                "get",
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.DEVNULL,
            )
        except OSError as error:
            raise Unavailable(f"cannot run {program}: {error.strerror}") from error
        try:
            async with asyncio.timeout(self._helper_timeout_s):
                output, _ = await process.communicate(helper_server(registry).encode())
        except TimeoutError:
            raise Unavailable(
                f"{program} gave no answer for {registry} within {self._helper_timeout_s:g} s"
            ) from None
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode != 0:
            if _NOT_FOUND in output:
                return None
            raise Unavailable(f"{program} failed for {registry} (status {process.returncode})")
        try:
            return parse_helper_reply(output.decode())
        except ValueError:
            raise Unavailable(f"{program} gave no credential for {registry}") from None


OwnLogin = Callable[[str], Awaitable[RegistryLogin | None]]
"""Returns this node's login for a registry."""


async def forwardable(own: OwnLogin, registry: str, credentials: Credentials) -> Credentials:
    """Replace `NODE_CREDENTIALS` with the node's login, so that they can be sent to a seeder.

    An identity token is not replaced, because it allows more than reading. Raises like
    `DockerCredentials.get`.
    """
    if credentials != NODE_CREDENTIALS:
        return credentials
    if (login := await own(registry)) is None:
        return ANONYMOUS
    return ClientCredentials(login.authorization) if login.authorization else credentials


class SeederTrust(Struct, frozen=True, kw_only=True):
    """Which seeders are trusted, and with what.

    With a cluster key all seeders are trusted. Without one any host can claim the role in the
    gossip, so only this process and the seeders of ``--seeder`` are trusted.
    """

    is_encrypted: bool
    """Whether there is a cluster key, so that all connections between nodes use mutual TLS."""
    is_own: Callable[[Address], bool] = lambda _: False
    """Whether a seeder is this process."""
    named: Collection[Address] = ()
    """The addresses of ``--seeder``."""

    def may_see_credentials(self, seeder: Address) -> bool:
        """Whether credentials can be sent to ``seeder`` without exposing them."""
        named = seeder in self.named and is_loopback(seeder.host)
        return self.is_encrypted or named or self.is_own(seeder)

    def may_see_url(self, seeder: Address, url_path: str) -> bool:
        """Whether ``url_path`` may be sent to ``seeder``. A signed URL is a credential."""
        return self.may_see_credentials(seeder) or not is_signed(url_path)

    def may_authorize(self, seeder: Address) -> bool:
        """Whether this node serves cached content on a permission that ``seeder`` reports."""
        return self.is_encrypted or seeder in self.named or self.is_own(seeder)


class CredentialForwarding:
    """Forwards credentials only to trusted seeders.

    For a client without credentials, this node's login is forwarded. A seeder uses its own login
    only for its own clients.
    """

    def __init__(self, own: OwnLogin, trust: SeederTrust) -> None:
        self._own = own
        self.trust = trust
        self._is_logged = False

    async def forwardable(self, registry: str, credentials: Credentials) -> Credentials:
        """As the function `forwardable`, with this node's login."""
        return await forwardable(self._own, registry, credentials)

    def for_node(self, credentials: Credentials, node: Address) -> Credentials:
        """The credentials to send to ``node``."""
        if self.trust.may_see_credentials(node):
            return forwarded_credentials(authorization_of(credentials))
        if credentials != ANONYMOUS and not self._is_logged:
            self._is_logged = True
            log.warning(
                "credentials stay on this node, because traffic between nodes is not encrypted: "
                "private images come straight from their registry; with --cluster-key-file, "
                "seeders fetch them once for all nodes"
            )
        return ANONYMOUS

    def would_hide(self, credentials: Credentials, node: Address) -> bool:
        """Whether there are credentials that are not sent to ``node``."""
        return credentials != ANONYMOUS and self.for_node(credentials, node) == ANONYMOUS
