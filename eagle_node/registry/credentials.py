"""Credentials of clients, this node's logins in docker's ``config.json``, and their forwarding."""

from __future__ import annotations

import asyncio
import base64
import fnmatch
import hashlib
import logging
import math
import os
import re
import secrets
import shutil
import signal
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

import msgspec
from msgspec import Struct

from eagle_node.common import clock
from eagle_node.common.errors import Overloaded, Unavailable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.files import file_version
from eagle_node.common.net import Address, error_text, is_loopback
from eagle_node.common.tasks import Clock, SingleFlight, monotonic
from eagle_node.common.text import is_signed
from eagle_node.common.threads import FileAccess
from eagle_node.registry.files import FileRef
from eagle_node.registry.names import DOCKER_HUB, BadName, BlobRef, Repository, parse_registry

log = logging.getLogger(__name__)


class Anonymous(Struct, frozen=True):
    """No credentials."""


class NodeCredentials(Struct, frozen=True):
    """A client of this node sent no credentials, so the node's login is used (--docker-config)."""


@dataclass(frozen=True, slots=True)
class ClientCredentials:
    """The credentials that a client has sent with its request. ``repr`` hides them."""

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


class _Claims(Struct):
    exp: float = math.inf


def token_expiry(credentials: Credentials) -> float:
    """The Unix time at which a client's token says that it expires; infinite if it says nothing.

    Most registries issue JWTs (RFC 7519 section 4.1.4). The signature is not verified.
    """
    match authorization_of(credentials).split("."):
        case [header, claims, _] if header.lower().startswith("bearer "):
            with suppress(ValueError, RecursionError):
                text = base64.urlsafe_b64decode(f"{claims}==")
                return msgspec.json.decode(text, type=_Claims).exp
    return math.inf


def identity_of(credentials: Credentials) -> str:
    """A string that is unique for these credentials. It contains the client's secret."""
    return f"{type(credentials).__name__} {authorization_of(credentials)}"


_SALT = secrets.token_bytes(16)


def salted_hash(*parts: str, credentials: Credentials) -> bytes:
    """A key for ``parts`` and ``credentials`` that reveals no secret. Each process has its salt."""
    text = "\0".join((*parts, identity_of(credentials)))
    return hashlib.blake2b(text.encode("utf-8", "surrogateescape"), key=_SALT).digest()


HELPER_TTL_S = 60.0
"""A helper's result is cached this long, because a process per blob is too expensive."""
_MAX_HELPER_RESULTS = 1024
_MIN_HELPER_AGE_S = 1.0
"""Denials and failures run a helper at most once in this time: all layers fail together."""
_HUB_SERVER = "https://index.docker.io/v1/"
"""The name that credential helpers know Docker Hub by, from the days of the v1 protocol."""
_HELPER = re.compile(r"(?:[A-Za-z0-9][A-Za-z0-9._-]*)?\Z")
"""The name of a credential helper. An empty one means the logins in the file."""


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


def basic(user: str, password: str) -> RegistryLogin:
    """The credential of a user name and password (RFC 7617, UTF-8)."""
    encoded = base64.b64encode(f"{user}:{password}".encode(errors="surrogateescape")).decode()
    return RegistryLogin(authorization=f"Basic {encoded}")


class DockerConfig(Struct):
    """The relevant content of ``config.json``, by normalized registry name."""

    logins: dict[str, RegistryLogin] = {}
    patterns: dict[str, RegistryLogin] = {}
    """For all registries that match ``*.example[:port]``, as kubelet reads pull secrets."""
    unused_keys: list[str] = []
    """Keys with a repository path, which podman supports. They are ignored here."""
    helpers: dict[str, str] = {}
    default_helper: str = ""

    def login(self, registry: str) -> RegistryLogin | None:
        """The login stored under exactly this name, else that of the first matching pattern."""
        matching = (each for key, each in self.patterns.items() if _matches(registry, key))
        return self.logins.get(registry) or next(matching, None)


class _ConfigJson(Struct, rename="camel"):
    auths: dict[str, Any] | None = None
    cred_helpers: dict[str, Any] | None = None
    creds_store: str | None = None


class _AuthEntry(Struct):
    auth: str | None = None
    username: str | None = None
    password: str | None = None
    identitytoken: str | None = None


class _HelperReply(Struct, rename="pascal"):
    username: str
    secret: str


def parse_docker_config(text: str) -> DockerConfig:
    """Parse ``config.json``. Raises ValueError, whose message contains no secret."""
    try:
        file = msgspec.json.decode(text, type=_ConfigJson)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None
    config = DockerConfig(default_helper=_helper_name(file.creds_store or ""))
    for key, entry in sorted((file.auths or {}).items(), reverse=True):
        if entry is None or (login := _login(key, entry)) is None:
            continue
        if (registry := _registry_of(key)) is not None:
            config.logins[registry] = login
        elif "*" in key and "/" not in key:
            config.patterns[key.lower()] = login
        else:
            config.unused_keys.append(key)
    for key, name in (file.cred_helpers or {}).items():
        if (registry := _registry_of(key)) is not None:
            config.helpers[registry] = _helper_name(name)
    return config


def parse_helper_reply(text: str) -> RegistryLogin | None:
    """The login in the answer to ``get`` (docker-credential-helpers). Raises `ValueError`."""
    try:
        reply = msgspec.json.decode(text, type=_HelperReply)
    except (msgspec.DecodeError, RecursionError):
        raise ValueError("its output is not a credential") from None
    if not reply.secret:  # older versions of docker-credential-pass report "not found" so
        return None
    if reply.username == "<token>":
        return RegistryLogin(identity_token=reply.secret)
    return basic(reply.username, reply.secret)


def _matches(registry: str, pattern: str) -> bool:
    """Whether each label of the host matches; ports are equal (kubelet's credentialprovider)."""
    labels = registry.split(".")
    wanted = pattern.split(".")
    return len(labels) == len(wanted) and all(map(fnmatch.fnmatchcase, labels, wanted))


def _registry_of(key: str) -> str | None:
    """The registry of a key (``host`` or a URL). None if the key is not a whole registry."""
    host, _, path = key.removeprefix("https://").removeprefix("http://").partition("/")
    try:
        return parse_registry(host) if path.strip("/") in ("", "v1", "v2") else None
    except BadName:
        return None


def _login(key: str, value: object) -> RegistryLogin | None:
    try:
        entry = msgspec.convert(value, _AuthEntry)
    except msgspec.ValidationError as error:
        raise ValueError(f"auths[{key!r}]: {error}") from None
    if entry.identitytoken:
        return RegistryLogin(identity_token=entry.identitytoken)
    if not entry.auth:
        return basic(entry.username, entry.password or "") if entry.username else None
    try:
        decoded = base64.b64decode(entry.auth, validate=True)
        user, password = decoded.decode(errors="surrogateescape").split(":", 1)
    except ValueError:
        raise ValueError(f"auths[{key!r}].auth is not user:password in base64") from None
    return basic(user, password.rstrip("\0")) if user else None


def _helper_name(name: object) -> str:
    if not isinstance(name, str) or not _HELPER.match(name):
        raise ValueError("a credential helper's name is not a plain word")
    return name


def _program_of(helper: str) -> str:
    return f"docker-credential-{helper}"


class DockerCredentials:
    """Finds a registry's login in the ``config.json`` at ``path``.

    The file is reloaded when it changes. A missing file means no logins. A malformed file, and a
    helper that fails or exceeds ``helper_timeout_s``, raise `Unavailable`, because an anonymous
    request would hide the problem. While the file's file system hangs, its last content counts.
    """

    def __init__(
        self, path: Path | None, *, helper_timeout_s: float = 10.0, clock: Clock = monotonic
    ) -> None:
        self._path = path
        self._helper_timeout_s = helper_timeout_s
        self._version: object = None
        self._config = DockerConfig()
        self._is_missing = False
        self._read = FileAccess(self._read_if_changed)
        self._helper_results = ExpiringDict[str, RegistryLogin | Unavailable | None](
            _MAX_HELPER_RESULTS, HELPER_TTL_S, clock=clock
        )
        """Each registry's login from its helper, or the failure of that."""
        self._in_flight = SingleFlight[str, RegistryLogin | None]("credential helper")

    async def check_config(self) -> None:
        """Log problems with the file and its helpers at start-up."""
        try:
            config = await self._current()
        except Unavailable as error:
            log.warning("%s (--docker-config)", error)
            return
        for helper in sorted({config.default_helper, *config.helpers.values()} - {""}):
            if shutil.which(program := _program_of(helper)) is None:
                text = "%s (--docker-config): %s is not in PATH, so pulls that need it fail"
                log.warning(text, self._path, program)

    async def get(self, registry: str) -> RegistryLogin | None:
        """The node's login for ``registry``, used for clients without credentials."""
        config = await self._current()
        login = None
        if helper := config.helpers.get(registry, config.default_helper):
            try:
                login = self._helper_results[registry]
            except KeyError:
                login = await self._in_flight.run(registry, lambda: self._ask(helper, registry))
        if isinstance(login, Unavailable):
            raise Unavailable(str(login))
        return login or config.login(registry)

    async def renew(self, registry: str) -> RegistryLogin | None:
        """As `get`, after the registry has refused the login. A helper may have a new password."""
        if HELPER_TTL_S - self._helper_results.left_s(registry) >= _MIN_HELPER_AGE_S:
            self._helper_results.pop(registry, None)
        return await self.get(registry)

    async def effective(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see: a node without a login is anonymous."""
        try:
            is_anonymous = credentials == NODE_CREDENTIALS and await self.get(registry) is None
        except Unavailable:
            return credentials  # the error is raised when the login is used
        return ANONYMOUS if is_anonymous else credentials

    async def _current(self) -> DockerConfig:
        if (path := self._path) is None:
            return self._config
        try:
            version, text = await self._read.run()
            if text is None or (version is not None and version == self._version):
                return self._config
            self._config = parse_docker_config(text)
        except (TimeoutError, Overloaded) as error:
            if self._version is None:
                raise Unavailable(f"cannot read credentials {path}: {error}") from None
            return self._config
        except FileNotFoundError:
            if not self._is_missing:
                result = "clients without credentials pull anonymously"
                log.warning("there is no %s (--docker-config): %s", path, result)
            self._config = DockerConfig()
            self._version = None
            self._is_missing = True
            return self._config
        except OSError as error:
            raise Unavailable(f"cannot read credentials {path}: {error.strerror}") from error
        except ValueError as error:
            raise Unavailable(f"malformed credentials file {path}: {error}") from None
        for key in self._config.unused_keys:
            remedy = "write credentials for the whole registry, under its host name"
            log.warning("%s (--docker-config): %s is not used: %s", path, key, remedy)
        if self._is_missing:
            log.info("%s (--docker-config) exists now", path)
        self._version = version
        self._is_missing = False
        self._helper_results.clear()
        return self._config

    def _read_if_changed(self) -> tuple[object, str | None]:
        """The file's version, and its text unless that version is known; blocks."""
        version = file_version(self._path)
        if self._path is None or (version is not None and version == self._version):
            return version, None
        return version, self._path.read_text("utf-8")

    async def _ask(self, helper: str, registry: str) -> RegistryLogin | None:
        """Run a helper, and cache the outcome; a failure for as long as it has taken.

        Otherwise each request of a pull would wait for a slow failure, also for a cached image.
        """
        began_at = monotonic()
        try:
            login = await self._run(helper, registry)
        except Unavailable as error:
            ttl_s = min(max(monotonic() - began_at, _MIN_HELPER_AGE_S), self._helper_timeout_s)
            self._helper_results.set(registry, error, ttl_s=ttl_s)
            raise
        self._helper_results[registry] = login
        return login

    async def _run(self, helper: str, registry: str) -> RegistryLogin | None:
        program = _program_of(helper)
        server = _HUB_SERVER if registry == DOCKER_HUB else registry
        has_own_session = not os.isatty(0)  # at a terminal, it may ask for a passphrase
        kill = os.killpg if has_own_session else os.kill  # a child would keep the pipe open
        try:
            process = await asyncio.create_subprocess_exec(
                program,
                "get",
                stdin=PIPE,
                stdout=PIPE,
                stderr=DEVNULL,
                start_new_session=has_own_session,
            )
        except OSError as error:
            raise Unavailable(f"cannot run {program}: {error.strerror}") from error
        try:
            async with clock.timeout(self._helper_timeout_s):
                output, _ = await process.communicate(server.encode())
        except TimeoutError:
            within = f"within {self._helper_timeout_s:g} s"
            raise Unavailable(f"{program} gave no answer for {registry} {within}") from None
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    kill(process.pid, signal.SIGKILL)
                with suppress(TimeoutError):  # a surviving child keeps the pipe open
                    await asyncio.wait_for(process.wait(), _MIN_HELPER_AGE_S)
        if process.returncode != 0:
            if b"credentials not found" in output:  # docker-credential-helpers, error.go
                return None
            raise Unavailable(f"{program} failed for {registry} (status {process.returncode})")
        try:
            return parse_helper_reply(output.decode())
        except ValueError:
            raise Unavailable(f"{program} gave no credential for {registry}") from None


def credentials_in(paths: Iterable[Path], registry: str) -> Credentials:
    """The first user and password for ``registry`` in these ``config.json``, else the node's.

    It blocks. A file that is missing or malformed is logged and skipped.
    """
    for path in paths:
        try:
            login = parse_docker_config(path.read_text("utf-8")).login(registry)
        except (OSError, ValueError) as error:
            log.warning("credentials %s are not used: %s", path, error_text(error))
            continue
        if login is not None and login.authorization:
            return ClientCredentials(login.authorization)
    return NODE_CREDENTIALS


def docker_login_files(environment: Mapping[str, str]) -> list[Path]:
    """Where ``docker login`` of this user writes, then that of the user who has called sudo."""
    own, *others = (home / ".docker" for home in _homes(environment))
    return [
        Path(each, "config.json") for each in (environment.get("DOCKER_CONFIG") or own, *others)
    ]


def podman_login_files(environment: Mapping[str, str]) -> list[Path]:
    """The same for podman and skopeo, in their order (containers-auth.json(5))."""
    paths = []
    if file := environment.get("REGISTRY_AUTH_FILE"):
        paths.append(Path(file))
    if directory := environment.get("XDG_RUNTIME_DIR"):
        paths.append(Path(directory, "containers/auth.json"))
    paths.append(Path(f"/run/containers/{os.geteuid()}/auth.json"))
    if uid := environment.get("SUDO_UID"):  # sudo removes that user's XDG_RUNTIME_DIR
        paths.append(Path("/run/user", uid, "containers/auth.json"))
    return paths + [home / ".config/containers/auth.json" for home in _homes(environment)]


def _homes(environment: Mapping[str, str]) -> list[Path]:
    users = dict.fromkeys(["", environment.get("SUDO_USER", "")])
    return [Path(os.path.expanduser(f"~{user}")) for user in users]


async def login_of_caller(registry: str, environment: Mapping[str, str]) -> str:
    """The ``Authorization`` of the login that this process's user has; empty if there is none.

    A broken file or credential helper is logged and skipped: the image may be public.
    """
    for path in (*docker_login_files(environment), *podman_login_files(environment)):
        if not os.access(path, os.R_OK):
            continue
        try:
            login = await DockerCredentials(path).get(registry)
        except Unavailable as error:
            log.warning("the logins of %s are not used: %s", path, error)
            continue
        if login is not None and login.authorization:
            return login.authorization
    return ""


async def _has_no_mirror(_: str) -> bool:
    return False


class CredentialForwarding(Struct, kw_only=True):
    """Which credentials and private names go to which node: with a cluster key all, else none.

    The whole rule is in this class. Its coroutines raise as ``own_login`` does.
    """

    own_login: Callable[[str], Awaitable[RegistryLogin | None]]
    """Returns this node's login for a registry. Raises like `DockerCredentials.get`."""
    is_encrypted: bool
    """Whether there is a cluster key, so that all connections between nodes use mutual TLS."""
    is_public: Callable[[BlobRef, Credentials], Awaitable[bool]]
    """Whether the origin serves anybody the blob that a client with these credentials wants."""
    has_private_mirror: Callable[[str], Awaitable[bool]] = _has_no_mirror
    """Whether a mirror of a registry gets a login that is only for this node's clients."""
    is_own: Callable[[Address], bool] = lambda _: False
    """Whether a seeder is this process."""
    named: Collection[Address] = ()
    """The addresses of ``--seeder``."""
    _has_warned: bool = False

    def may_see_credentials(self, seeder: Address) -> bool:
        """Whether credentials can be sent to ``seeder`` without exposing them."""
        named = seeder in self.named and is_loopback(seeder.host)
        return self.is_encrypted or named or self.is_own(seeder)

    def may_see_name(self, seeder: Address, name: BlobRef | FileRef) -> bool:
        """Whether ``name`` may be sent to ``seeder``. A signed URL is a credential."""
        return self.may_see_credentials(seeder) or not is_signed(name.url_path)

    async def credentials_for(
        self, node: Address, name: Repository | BlobRef | FileRef, credentials: Credentials
    ) -> Credentials | None:
        """What ``node`` gets for a client's ``credentials``; None if they stay on this node.

        `NODE_CREDENTIALS` become the node's login, because a seeder does not use its own. That
        stays here for a `FileRef`, whose server may never ask for it. An identity token always
        stays, because it allows more than reading. Without a cluster key, only calls for blobs
        carry credentials, and only within this host.
        """
        if not isinstance(name, Repository) and not self.may_see_name(node, name):
            return None
        if credentials == NODE_CREDENTIALS:
            if (login := await self.own_login(name.registry)) is None:
                return None if await self.has_private_mirror(name.registry) else ANONYMOUS
            if isinstance(name, FileRef) or not login.authorization:
                return None
            credentials = ClientCredentials(login.authorization)
        may_see = self.may_see_credentials(node) if isinstance(name, BlobRef) else self.is_encrypted
        if credentials == ANONYMOUS or may_see:
            return credentials
        self._warn_once()
        return None

    async def credentials_for_blob(
        self, node: Address, blob: BlobRef, credentials: Credentials
    ) -> Credentials | None:
        """As `credentials_for`, but a blob that may be public is asked for anonymously.

        None if ``node`` must not learn the blob's name. For an anonymous client, a seeder of
        ``--seeder`` is asked in the place of the origin.
        """
        if not self.may_see_name(node, blob):
            return None
        forwarded = await self.credentials_for(node, blob, credentials)
        if self.may_see_credentials(node) or (forwarded == ANONYMOUS and node in self.named):
            return forwarded or ANONYMOUS
        return ANONYMOUS if await self.is_public(blob, forwarded or credentials) else None

    async def is_anonymous(self, registry: str, credentials: Credentials) -> bool:
        """Whether the origin would see no credentials at all."""
        if credentials == NODE_CREDENTIALS:
            has_login = await self.own_login(registry) is not None
            return not has_login and not await self.has_private_mirror(registry)
        return credentials == ANONYMOUS

    def _warn_once(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "credentials stay on this node, because traffic between nodes is not encrypted: "
                "private images come straight from their registry; with a cluster key, "
                "seeders fetch them once for all nodes"
            )
