"""Answers ``WWW-Authenticate`` challenges, and caches bearer tokens.

See RFC 9110 section 11 and docs.docker.com/registry/spec/auth.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlencode

from msgspec import Struct, structs
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, EagleError, NoResponse, Unavailable
from eagle_node.common.net import parse_url
from eagle_node.common.tasks import Clock, SingleFlight, monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    Anonymous,
    ClientCredentials,
    Credentials,
    DockerCredentials,
    NodeCredentials,
    RegistryLogin,
)
from eagle_node.registry.endpoints import RegistryEndpoint
from eagle_node.registry.forwarding import check_redirect
from eagle_node.registry.health import RegistryHealth
from eagle_node.registry.names import READ_METHODS
from eagle_node.registry.responses import MAX_ERROR_BODY, error_for_status
from eagle_node.registry.transport import RegistryRequest, Reply, Transport

_TOKEN = r"[A-Za-z0-9!#$%&'*+.^_`|~-]+"
_SEPARATOR = re.compile(r"[ \t,]*")
_PARAM = re.compile(
    rf'({_TOKEN})[ \t]*=[ \t]*(?:"((?:[^"\\\x00-\x08\x0a-\x1f\x7f]|\\[\t\x20-\x7e\x80-\xff])*)"'
    r"|([^\s,\"\x00-\x1f\x7f]+))(?=[ \t]*(?:,|\Z))"
)
_SCHEME = re.compile(rf"({_TOKEN})(?=[ \t,]|\Z)")
_TOKEN68 = re.compile(r"[ \t]+[A-Za-z0-9._~+/-]+=*(?=[ \t]*(?:,|\Z))")
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)
_TO_ESCAPE = re.compile(r'(["\\])')
_MAX_CHALLENGES = 16
"""Challenges that are parsed per response. Registries send one or two."""
_UNPRINTABLE = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


@dataclass(frozen=True, slots=True, kw_only=True)
class BearerChallenge:
    """The registry requires a token for ``scope`` from the service at the URL ``realm``."""

    realm: str
    service: str = ""
    scope: str = ""
    """Space-separated ``type:name:actions``, as the token service takes them."""
    named_by: NamedBy = field(default=NamedBy.ANOTHER_HOST, compare=False)
    """Where the server runs that sent the challenge. It limits the realm's address."""

    def __post_init__(self) -> None:
        _check(self.realm, self.service, self.scope)

    def render(self) -> str:
        fields = {"realm": self.realm, "service": self.service, "scope": self.scope}
        return "Bearer " + ",".join(f"{k}={_quoted(v)}" for k, v in fields.items() if v)


class BasicChallenge(Struct, frozen=True, kw_only=True):
    realm: str = ""

    def __post_init__(self) -> None:
        _check(self.realm)

    def render(self) -> str:
        return f"Basic realm={_quoted(self.realm)}"


Challenge = BearerChallenge | BasicChallenge


def parse_challenges(header: str) -> tuple[Challenge, ...]:
    """The challenges of a header value, in order (several header lines: joined with commas).

    Unknown schemes and Bearer challenges without a realm are skipped. Parsing stops at a syntax
    error, or after `_MAX_CHALLENGES`.
    """
    found: list[tuple[str, dict[str, str]]] = []
    position = 0
    while position < len(header):
        position = _skip(_SEPARATOR, header, position)
        if (match := _PARAM.match(header, position)) and found:
            key, quoted, plain = match.groups()
            value = plain if quoted is None else _ESCAPED.sub(r"\1", quoted)
            found[-1][1].setdefault(key.lower(), value)
        elif len(found) < _MAX_CHALLENGES and (match := _SCHEME.match(header, position)):
            found.append((match[1].lower(), {}))
        else:
            break
        position = match.end()
        if not found[-1][1] and not _PARAM.match(header, _skip(_SEPARATOR, header, position)):
            position = _skip(_TOKEN68, header, position)
    return tuple(c for scheme, fields in found if (c := _challenge(scheme, fields)) is not None)


def _skip(pattern: re.Pattern[str], text: str, position: int) -> int:
    match = pattern.match(text, position)
    return match.end() if match else position


def _challenge(scheme: str, fields: dict[str, str]) -> Challenge | None:
    if scheme == "basic":
        return BasicChallenge(realm=fields.get("realm", ""))
    if scheme == "bearer" and fields.get("realm"):
        return BearerChallenge(
            realm=fields["realm"],
            service=fields.get("service", ""),
            scope=fields.get("scope", ""),
        )
    return None


def _quoted(value: str) -> str:
    return '"' + _TO_ESCAPE.sub(r"\\\1", value) + '"'


def _check(*values: str) -> None:
    if any(_UNPRINTABLE.search(value) for value in values):
        raise ValueError("a challenge holds control characters")


CLIENT_ID = "eagle-node"
DEFAULT_LIFETIME_S = 60.0
"""Lifetime of a token without ``expires_in`` (the specification's default)."""
_MARGIN_S = 10.0
"""A token is renewed this long before it expires."""
_MARGIN_SHARE = 0.2
"""The margin of short-lived tokens, as a fraction of their lifetime."""
_MAX_LIFETIME_S = 10 * 86400.0
"""A longer lifetime is treated as invalid."""
_MAX_TOKENS = 4096
_MAX_TOKEN_LENGTH = 32 << 10
"""Characters; servers take headers of 8 to 16 KiB."""
_MAX_REPLY = 1 << 20
_TokenKey = tuple[str, str, str, str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class _BearerToken:
    value: str = field(repr=False)
    renew_at: float


class TokenService:
    """Fetches bearer tokens, and caches them in memory until shortly before they expire.

    The key is registry, realm, service, scope and login. Concurrent callers share one request.
    """

    def __init__(self, transport: Transport, *, clock: Clock = monotonic) -> None:
        self._transport = transport
        self._clock = clock
        self._tokens: BoundedDict[_TokenKey, _BearerToken] = BoundedDict(_MAX_TOKENS)
        self._in_flight: SingleFlight[_TokenKey, _BearerToken] = SingleFlight("registry token")

    async def authorization(
        self,
        challenge: BearerChallenge,
        *,
        endpoint: RegistryEndpoint,
        login: RegistryLogin | None,
        rejected: str | None = None,
    ) -> str:
        """The ``Authorization`` value for ``challenge``; an anonymous token without ``login``.

        A cached token that equals ``rejected`` is replaced. Raises `Denied` if the service refuses,
        and `Unavailable` if it fails or the realm is not allowed.
        """
        key = _key(challenge, endpoint, login)
        token = self._tokens.get(key)
        if token is None or token.value == rejected or token.renew_at <= self._clock():
            self._tokens.pop(key, None)
            token = await self._in_flight.run(
                key, lambda: self._renew(key, challenge, endpoint, login)
            )
        return token.value

    async def _renew(
        self,
        key: _TokenKey,
        challenge: BearerChallenge,
        endpoint: RegistryEndpoint,
        login: RegistryLogin | None,
    ) -> _BearerToken:
        requested_at = self._clock()
        request = _request(challenge, endpoint, login)
        async with self._transport.send(request) as reply:
            value, lifetime_s = await _parse(reply, challenge, endpoint)
        margin_s = min(_MARGIN_S, lifetime_s * _MARGIN_SHARE)
        token = _BearerToken(value=f"Bearer {value}", renew_at=requested_at + lifetime_s - margin_s)
        self._tokens[key] = token
        return token


def _key(
    challenge: BearerChallenge, endpoint: RegistryEndpoint, login: RegistryLogin | None
) -> _TokenKey:
    secret = "" if login is None else login.authorization + login.identity_token
    fingerprint = hashlib.sha256(secret.encode()).hexdigest()
    return (endpoint.name, challenge.realm, challenge.service, challenge.scope, fingerprint)


def _request(
    challenge: BearerChallenge, endpoint: RegistryEndpoint, login: RegistryLogin | None
) -> RegistryRequest:
    realm = _realm(challenge, endpoint)
    if login is not None and login.identity_token:
        form = {
            "grant_type": "refresh_token",
            "service": challenge.service,
            "client_id": CLIENT_ID,
            "refresh_token": login.identity_token,
            "scope": challenge.scope,
        }
        return RegistryRequest(
            endpoint=endpoint,
            method="POST",
            url=realm,
            headers=CIMultiDict({"Content-Type": "application/x-www-form-urlencoded"}),
            body=urlencode(form).encode(),
            named_by=challenge.named_by,
        )
    query = [*realm.query.items()]
    query += [("service", challenge.service)] if challenge.service else []
    query += [("scope", scope) for scope in challenge.scope.split()]
    url = realm.with_query(query)
    request = RegistryRequest(endpoint=endpoint, method="GET", url=url, named_by=challenge.named_by)
    return request.authorized(login.authorization if login is not None else None)


def _realm(challenge: BearerChallenge, endpoint: RegistryEndpoint) -> URL:
    try:
        realm = parse_url(challenge.realm)
        check_redirect(endpoint.base, realm)
    except ValueError as error:
        raise Unavailable(
            f"registry {endpoint.name} names a malformed token service: {challenge.realm[:200]!r}"
        ) from error
    return realm


async def _parse(
    reply: Reply, challenge: BearerChallenge, endpoint: RegistryEndpoint
) -> tuple[str, float]:
    """The token and its lifetime in a token service's response."""
    source = f"token service of registry {endpoint.name}"
    if reply.status != 200:
        body = await reply.read(MAX_ERROR_BODY)
        raise _token_error(reply, body, challenge, source)
    return parse_token(await reply.read(_MAX_REPLY), source)


def parse_token(body: bytes, source: str) -> tuple[str, float]:
    """The token and its lifetime in seconds. Raises `Unavailable`, which names ``source``."""
    try:
        tree: Any = json.loads(body)
        value = tree.get("token") or tree.get("access_token")
        lifetime_s = float(tree.get("expires_in") or DEFAULT_LIFETIME_S)
        lifetime_s = lifetime_s if 0 < lifetime_s < _MAX_LIFETIME_S else DEFAULT_LIFETIME_S
    except (ValueError, TypeError, AttributeError, OverflowError, RecursionError):
        raise Unavailable(f"{source} sent no token: the response is malformed") from None
    if not isinstance(value, str) or not value.isascii() or not value.isprintable():
        raise Unavailable(f"{source} sent no usable token")
    if len(value) > _MAX_TOKEN_LENGTH:
        raise Unavailable(
            f"{source} sent a token of {len(value)} characters, too long for a header"
        )
    return value, lifetime_s


def _token_error(reply: Reply, body: bytes, challenge: BearerChallenge, source: str) -> Exception:
    error = error_for_status(
        reply.status,
        reply.headers,
        body,
        source=source,
        subject=f"scope {challenge.scope or '(none)'}",
    )
    if not isinstance(error, Denied) or error.status == 429:
        return error
    if error.status in (401, 403):
        return Denied(str(error), status=401, code="UNAUTHORIZED", challenge=challenge.render())
    return Unavailable(str(error))


_MAX_REMEMBERED_CHALLENGES = 4096
PING_AFTER_S = 2.0
"""The registry is pinged if a response takes longer than this.

The ping's timeout is twice as long, so the sum leaves time to try a second name server (after 5 s,
resolv.conf(5)).
"""
_ChallengeKey = tuple[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class _RequestAuth:
    """How one request authenticates."""

    initial: str | None = field(default=None, repr=False)
    """``Authorization`` to send before any challenge is known."""
    login: RegistryLogin | None = None
    """The login for answering challenges. None: anonymous."""
    answers_challenges: bool


class Authenticator:
    """Sends requests with the right credentials.

    A client's ``Authorization`` is sent unchanged; Basic also goes to the token service if the
    registry requires a token. Without the header, the node's login is used, or else an anonymous
    token. The node's login is never used for writes. Challenges are cached per repository, which
    saves the 401 next time.

    If there is no response after ``ping_after_s``, the registry is pinged with ``GET /v2/``. If the
    ping times out, the request fails with `NoResponse` without waiting for its own timeout.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        tokens: TokenService,
        credentials: DockerCredentials,
        health: RegistryHealth,
        ping_after_s: float = PING_AFTER_S,
    ) -> None:
        self._transport = transport
        self._tokens = tokens
        self._credentials = credentials
        self._health = health
        self._ping_after_s = ping_after_s
        self._pings: SingleFlight[str, None] = SingleFlight("registry ping")
        self._challenges: BoundedDict[_ChallengeKey, Challenge] = BoundedDict(
            _MAX_REMEMBERED_CHALLENGES
        )

    def send(
        self, request: RegistryRequest, *, protection_space: str, credentials: Credentials
    ) -> AbstractAsyncContextManager[Reply]:
        """The registry's response. It is a 401 only if the challenge could not be met.

        Challenges are cached by ``protection_space``, a repository name or a path. Rate-limited
        credentials are refused without a request.
        """
        return self._send_if_healthy(
            request, credentials, lambda each: self._open(each, protection_space, credentials)
        )

    async def effective_credentials(self, registry: str, credentials: Credentials) -> Credentials:
        """The credentials that the registry will see: a node without a login is anonymous."""
        if credentials != NODE_CREDENTIALS:
            return credentials
        try:
            own = await self._credentials.get(registry)
        except Unavailable:
            return credentials  # the error is raised when the login is used
        return ANONYMOUS if own is None else credentials

    def send_as_is(
        self, request: RegistryRequest, *, credentials: Credentials
    ) -> AbstractAsyncContextManager[Reply]:
        """Send a request whose headers already contain ``credentials``."""
        return self._send_if_healthy(request, credentials, self._transport.open)

    @asynccontextmanager
    async def _send_if_healthy(
        self,
        request: RegistryRequest,
        credentials: Credentials,
        send: Callable[[RegistryRequest], Awaitable[Reply]],
    ) -> AsyncIterator[Reply]:
        """Send the request if `RegistryHealth` admits it, and record the result there."""
        registry = request.endpoint.name
        credentials = await self.effective_credentials(registry, credentials)
        if request.method in READ_METHODS:
            permit = self._health.admit(registry, credentials)
        else:
            permit = self._health.begin()
        try:
            if request.method in READ_METHODS and permit.timeout_s is None:
                reply = await self._send_with_ping(request, send)
            else:
                reply = await send(structs.replace(request, timeout_s=permit.timeout_s))
        except EagleError as error:
            self._health.failed(registry, credentials, error, permit)
            raise
        except BaseException:
            self._health.cancelled(registry, permit)
            raise
        try:
            status = 307 if reply.was_redirected else reply.status
            self._health.answered(registry, credentials, status, reply.headers)
            yield reply
        except NoResponse as error:
            self._health.failed(registry, credentials, error, permit)
            raise
        finally:
            reply.close()

    async def _send_with_ping(
        self, request: RegistryRequest, send: Callable[[RegistryRequest], Awaitable[Reply]]
    ) -> Reply:
        """The response. Raises `NoResponse` early if the registry does not answer a ping either."""
        limit = asyncio.timeout(None)
        pinging: asyncio.Task[NoResponse | None] | None = None

        def start_ping() -> None:
            nonlocal pinging
            pinging = asyncio.create_task(self._expire_if_dead(request, limit))

        # A timer is cheaper than a task, and most responses come in time.
        timer = asyncio.get_running_loop().call_later(self._ping_after_s, start_ping)
        try:
            async with limit:
                return await send(request)
        except TimeoutError as error:
            raise (pinging and await pinging) or error from None
        finally:
            timer.cancel()
            if pinging is not None:
                pinging.cancel()

    async def _expire_if_dead(
        self, request: RegistryRequest, limit: asyncio.Timeout
    ) -> NoResponse | None:
        """Ping the registry. If the ping times out, expire ``limit`` and return the error."""
        try:
            await self._pings.run(request.endpoint.name, lambda: self._ping(request))
        except NoResponse as error:
            limit.reschedule(0)
            return error
        except EagleError:
            pass  # not a timeout: the request reports its own error
        return None

    async def _ping(self, request: RegistryRequest) -> None:
        """Send ``GET /v2/`` to the request's registry. Any response is a success."""
        ping = structs.replace(
            request,
            method="GET",
            url=request.endpoint.url("/v2/"),
            headers={},
            follow=False,
            timeout_s=2 * self._ping_after_s,
        )
        async with self._transport.send(ping):
            pass

    async def _open(
        self, request: RegistryRequest, protection_space: str, credentials: Credentials
    ) -> Reply:
        auth = await self._request_auth(request, credentials)
        key = (request.endpoint.name, protection_space)
        header = await self._first_authorization(request, auth, key)
        reply = await self._transport.open(request.authorized(header))
        try:
            retry = await self._retry_authorization(reply, request, auth, key, header)
        except BaseException:
            reply.close()
            raise
        if retry is None:
            return reply
        reply.close()
        return await self._transport.open(request.authorized(retry))

    async def _request_auth(
        self, request: RegistryRequest, credentials: Credentials
    ) -> _RequestAuth:
        match credentials:
            case Anonymous():
                return _RequestAuth(answers_challenges=True)
            case ClientCredentials(authorization):
                if request.body is not None or authorization[:6].lower() != "basic ":
                    return _RequestAuth(initial=authorization, answers_challenges=False)
                login = RegistryLogin(authorization=authorization)
                return _RequestAuth(initial=authorization, login=login, answers_challenges=True)
            case NodeCredentials():
                if request.method not in READ_METHODS:
                    return _RequestAuth(answers_challenges=False)
                own = await self._credentials.get(request.endpoint.name)
                return _RequestAuth(login=own, answers_challenges=True)

    async def _first_authorization(
        self, request: RegistryRequest, auth: _RequestAuth, key: _ChallengeKey
    ) -> str | None:
        """The ``Authorization`` of the first attempt."""
        challenge = self._challenges.get(key)
        if challenge is None or not auth.answers_challenges or request.method not in READ_METHODS:
            return auth.initial
        try:
            answer = await self._answer_challenge(challenge, request.endpoint, auth)
        except EagleError:
            self._challenges.pop(key, None)
            raise
        return answer or auth.initial

    async def _retry_authorization(
        self,
        reply: Reply,
        request: RegistryRequest,
        auth: _RequestAuth,
        key: _ChallengeKey,
        sent: str | None,
    ) -> str | None:
        """The ``Authorization`` for a retry after ``reply``. None: do not retry."""
        if reply.status != 401 or reply.was_redirected or not auth.answers_challenges:
            return None
        challenge = _strongest(parse_challenges(reply.challenge or ""))
        if challenge is None:
            return None
        if isinstance(challenge, BearerChallenge):
            challenge = replace(challenge, named_by=reply.sender)
        header = await self._answer_challenge(challenge, request.endpoint, auth, rejected=sent)
        if header is None or header == sent:
            return None
        if request.method in READ_METHODS:
            self._challenges[key] = challenge
        return header

    async def _answer_challenge(
        self,
        challenge: Challenge,
        endpoint: RegistryEndpoint,
        auth: _RequestAuth,
        *,
        rejected: str | None = None,
    ) -> str | None:
        match challenge:
            case BearerChallenge():
                return await self._tokens.authorization(
                    challenge, endpoint=endpoint, login=auth.login, rejected=rejected
                )
            case BasicChallenge():
                return (auth.login.authorization or None) if auth.login else None


def _strongest(challenges: tuple[Challenge, ...]) -> Challenge | None:
    """Prefer Bearer to Basic, because a token does not reveal the password."""
    bearer = next((c for c in challenges if isinstance(c, BearerChallenge)), None)
    return bearer or next(iter(challenges), None)
