"""Answers ``WWW-Authenticate`` challenges, and caches bearer tokens.

See RFC 9110 section 11 and docs.docker.com/registry/spec/auth.
"""

from __future__ import annotations

import hashlib
import json
import re
from contextlib import ExitStack
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.budget import DocumentCache
from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, EagleError, Unavailable, Unverifiable
from eagle_node.common.expiring import ExpiringDict
from eagle_node.common.net import parse_url
from eagle_node.common.tasks import Clock, SingleFlight
from eagle_node.registry.connections import MAX_FIELD
from eagle_node.registry.credentials import (
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    DockerCredentials,
    RegistryLogin,
)
from eagle_node.registry.endpoints import RegistryEndpoint
from eagle_node.registry.names import READ_METHODS
from eagle_node.registry.redirects import check_redirect
from eagle_node.registry.responses import MAX_ERROR_BODY, error_for_status
from eagle_node.registry.transport import RegistryRequest, Reply, Transport

_TOKEN = r"[A-Za-z0-9!#$%&'*+.^_`|~-]+"
_PARAM = re.compile(
    rf"[ \t,]*+({_TOKEN})[ \t]*=[ \t]*"
    r'(?:"((?:[^"\\\x00-\x08\x0a-\x1f\x7f]|\\[\t\x20-\x7e\x80-\xff])*)"'
    r"|([^\s,\"\x00-\x1f\x7f]+))(?=[ \t]*(?:,|\Z))"
)
_SCHEME = re.compile(rf"[ \t,]*+({_TOKEN})(?=[ \t,]|\Z)")
_TOKEN68 = re.compile(r"[ \t]+[A-Za-z0-9._~+/-]+=*(?=[ \t]*(?:,|\Z))")
_UNPRINTABLE = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_MAX_CHALLENGES = 16
"""Challenges that are parsed per response. Registries send one or two."""
DEFAULT_LIFETIME_S = 60.0
"""Lifetime of a token without ``expires_in`` (the specification's default)."""
_MAX_LIFETIME_S = 10 * 86400.0
"""A longer lifetime is treated as invalid. Real tokens last for minutes or hours."""
_MARGIN_S = 10.0
"""A token is renewed this long before it expires, so that it outlasts a slow request. A short
token is used for 80 % of its lifetime."""
_MAX_TOKEN_LENGTH = MAX_FIELD - len("Authorization: Bearer ")
_MAX_TOKEN_RESPONSE = 1 << 20
_MAX_CACHED = 1024
_REPOSITORY = re.compile(r".*?/v2/(.+)/(?:manifests|blobs|tags|referrers)/[^/]+")


class BasicChallenge(Struct, frozen=True):
    """The registry requires a user name and a password."""


class BearerChallenge(Struct, frozen=True, kw_only=True):
    """The registry requires a token for ``scope`` from the service at the URL ``realm``."""

    realm: str
    service: str = ""
    scope: str = ""
    """Space-separated ``type:name:actions``, as the token service takes them."""
    named_by: NamedBy = NamedBy.ANOTHER_HOST
    """Where the server runs that sent the challenge. It limits the realm's address."""

    def __post_init__(self) -> None:
        if _UNPRINTABLE.search(self.realm + self.service + self.scope):
            raise ValueError("a challenge holds control characters")

    def render(self) -> str:
        """The value of ``WWW-Authenticate``, without empty fields (RFC 6750 section 3)."""
        fields = {"realm": self.realm, "service": self.service, "scope": self.scope}
        escaped = {key: re.sub(r'(["\\])', r"\\\1", value) for key, value in fields.items()}
        return "Bearer " + ",".join(f'{key}="{value}"' for key, value in escaped.items() if value)


Challenge = BearerChallenge | BasicChallenge


def parse_challenge(header: str, sender: NamedBy = NamedBy.ANOTHER_HOST) -> Challenge | None:
    """The challenge to answer in a header value (several header lines: joined with commas).

    Bearer is preferred to Basic, because a token does not reveal the password. Unknown schemes and
    Bearer challenges without a realm are skipped. Parsing stops at a syntax error.
    """
    found: list[tuple[str, dict[str, str]]] = []
    position = 0
    while True:
        if found and (match := _PARAM.match(header, position)):
            key, quoted, plain = match.groups()
            found[-1][1].setdefault(key.lower(), plain or re.sub(r"\\(.)", r"\1", quoted))
        elif len(found) < _MAX_CHALLENGES and (match := _SCHEME.match(header, position)):
            found.append((match[1].lower(), {}))
            if not _PARAM.match(header, match.end()):
                match = _TOKEN68.match(header, match.end()) or match
        else:
            break
        position = match.end()
    for scheme, fields in found:
        if scheme == "bearer" and (realm := fields.get("realm")):
            service = fields.get("service", "")
            scope = fields.get("scope", "")
            return BearerChallenge(realm=realm, service=service, scope=scope, named_by=sender)
    return BasicChallenge() if "basic" in dict(found) else None


def parse_token(body: bytes, source: str) -> tuple[str, float | None]:
    """The token, and its lifetime in seconds if that is stated.

    Raises `Unavailable`, which names ``source``.
    """
    try:
        tree = json.loads(body)
        token = tree.get("token") or tree.get("access_token")
        lifetime_s = float(tree.get("expires_in") or 0)
    except (ValueError, TypeError, AttributeError, OverflowError, RecursionError):
        raise Unavailable(f"{source} sent no token: the response is malformed") from None
    if not isinstance(token, str) or not token.isascii() or not token.isprintable():
        raise Unavailable(f"{source} sent no usable token")
    if len(token) > _MAX_TOKEN_LENGTH:
        raise Unavailable(
            f"{source} sent a token of {len(token)} characters, too long for a header"
        )
    return token, lifetime_s if 0 < lifetime_s < _MAX_LIFETIME_S else None


class Authenticator:
    """Sends requests with the right credentials.

    A client's ``Authorization`` is sent unchanged; Basic also goes to the token service if the
    registry requires a token. Without the header, the node's login is used, or else an anonymous
    token. The node's login is never used for writes.
    """

    def __init__(self, transport: Transport, logins: DockerCredentials, clock: Clock) -> None:
        self._transport = transport
        self._logins = logins
        self._clock = clock
        self._challenges = DocumentCache[tuple[str, str], Challenge](_MAX_CACHED)
        self._tokens = ExpiringDict[tuple[str, ...], str](
            _MAX_CACHED, clock=clock, kind=DocumentCache
        )
        """``Authorization`` until it is due for renewal, by registry, challenge and login."""
        self._in_flight = SingleFlight[tuple[str, ...], str](
            "registry token", repeat_after_s=transport.timeout_s
        )

    async def open(
        self, request: RegistryRequest, credentials: Credentials, protection_space: str
    ) -> Reply:
        """Like `Transport.open`. The response is a 401 only if its challenge could not be met.

        The challenge of a read is cached by ``protection_space``, a repository name or a path. That
        saves the 401 next time.
        """
        if isinstance(credentials, ClientCredentials):
            header = credentials.authorization
            if request.body is not None or header[:6].lower() != "basic ":
                reply = await self._transport.open(request.authorized(header))
                is_moved = reply.status == 401 and reply.was_redirected
                return await self._at_other_registry(reply) if is_moved else reply
            login = RegistryLogin(authorization=header)
            return await self._open(request, protection_space, login, header)
        if credentials != NODE_CREDENTIALS:
            return await self._open(request, protection_space, None)
        if request.method not in READ_METHODS:
            return await self._transport.open(request.authorized(None))
        return await self._open_as_node(request, protection_space)

    async def _open_as_node(self, request: RegistryRequest, protection_space: str) -> Reply:
        """If the node's login is refused and has changed meanwhile, the new one is tried."""
        registry = request.endpoint.name
        login = await self._logins.get(registry)
        try:
            reply = await self._open(request, protection_space, login)
        except Denied as error:
            if error.status != 401 or await self._logins.renew(registry) == login:
                raise
        else:
            with ExitStack() as unless_returned:
                unless_returned.callback(reply.close)
                if reply.status not in (401, 403) or await self._logins.renew(registry) == login:
                    unless_returned.pop_all()
                    return reply
        return await self._open(request, protection_space, await self._logins.get(registry))

    async def _open(
        self,
        request: RegistryRequest,
        protection_space: str,
        login: RegistryLogin | None,
        header: str | None = None,
    ) -> Reply:
        """Send ``header``, or the answer to the known challenge. Then answer a new challenge."""
        endpoint = request.endpoint
        is_read = request.method in READ_METHODS
        key = (endpoint.name, protection_space)
        if is_read and (known := self._challenges.get(key)) is not None:
            try:
                header = await self._answer(known, endpoint, login) or header
            except EagleError:
                self._challenges.pop(key, None)
                raise
        reply = await self._transport.open(request.authorized(header))
        if reply.status != 401:
            return reply
        if reply.was_redirected:
            return await self._at_other_registry(reply)
        try:
            challenge = _answerable(parse_challenge(reply.challenge or "", reply.sender), request)
            answer = await self._answer(challenge, endpoint, login, header) if challenge else None
        except BaseException:
            reply.close()
            raise
        if challenge is None or answer in (None, header):
            return reply
        reply.close()
        if is_read:
            self._challenges[key] = challenge
        return await self._transport.open(request.authorized(answer))

    async def _at_other_registry(self, refusal: Reply) -> Reply:
        """Answer the 401 of a server to which the registry has redirected, as an anonymous client.

        Credentials are for the first server alone, so neither this one nor its token service gets
        any. Raises `Unverifiable` if it gives no such token: the client may have a login there.
        """
        request = refusal.request
        challenge = _answerable(parse_challenge(refusal.challenge or "", refusal.sender), request)
        if not isinstance(challenge, BearerChallenge):
            return refusal
        refusal.close()
        try:
            answer = await self._answer(challenge, request.endpoint, None)
            reply = await self._transport.open(request.authorized(answer))
            if reply.status == 401:  # a cached token may have been revoked
                reply.close()
                answer = await self._answer(challenge, request.endpoint, None, answer)
                reply = await self._transport.open(request.authorized(answer))
        except Denied as error:
            if error.status == 429:
                raise
            raise Unverifiable(f"{refusal.name} wants a login of its own: {error}") from error
        reply.was_redirected = True
        return reply

    async def _answer(
        self,
        challenge: Challenge,
        endpoint: RegistryEndpoint,
        login: RegistryLogin | None,
        rejected: str | None = None,
    ) -> str | None:
        """The ``Authorization`` for ``challenge``; an anonymous token without ``login``.

        A cached token that equals ``rejected`` is replaced. Concurrent callers share one request.
        """
        if isinstance(challenge, BasicChallenge):
            return (login.authorization or None) if login else None
        secret = login.authorization + login.identity_token if login else ""
        fingerprint = hashlib.sha256(secret.encode()).hexdigest()
        key = (endpoint.name, challenge.realm, challenge.service, challenge.scope, fingerprint)
        if (header := self._tokens.get(key)) not in (None, rejected):
            return header
        self._tokens.pop(key, None)

        async def renew() -> str:
            requested_at = self._clock()
            token, lifetime_s = await self._fetch_token(challenge, endpoint, login)
            renew_at = requested_at + lifetime_s - min(_MARGIN_S, lifetime_s / 5)
            self._tokens.set(key, f"Bearer {token}", ttl_s=renew_at - self._clock())
            return f"Bearer {token}"

        return await self._in_flight.run(key, renew)

    async def _fetch_token(
        self, challenge: BearerChallenge, endpoint: RegistryEndpoint, login: RegistryLogin | None
    ) -> tuple[str, float]:
        """Raises `Denied` if the service refuses, and `Unavailable` if it fails."""
        source = f"token service of registry {endpoint.name}"
        async with self._transport.send(_token_request(challenge, endpoint, login)) as reply:
            if 200 <= reply.status < 300:
                token, lifetime_s = parse_token(await reply.read(_MAX_TOKEN_RESPONSE), source)
                return token, lifetime_s or DEFAULT_LIFETIME_S
            body = await reply.read(MAX_ERROR_BODY)
        subject = f"scope {challenge.scope or '(none)'}"
        error = error_for_status(reply.status, reply.headers, body, source=source, subject=subject)
        if reply.status in (401, 403):
            code = "DENIED" if reply.status == 403 else "UNAUTHORIZED"
            raise Denied(str(error), status=401, code=code, challenge=challenge.render())
        raise error if reply.status == 429 else Unavailable(str(error))


def _answerable(challenge: Challenge | None, request: RegistryRequest) -> Challenge | None:
    """``challenge``; if it names no scope, with that of a pull, as containerd asks for it.

    None if its realm is no URL. RFC 6750 allows any text there, and Hugging Face denies with one.
    """
    if not isinstance(challenge, BearerChallenge):
        return challenge
    if "/" not in challenge.realm:
        return None
    if challenge.scope or (found := _REPOSITORY.fullmatch(request.url.raw_path)) is None:
        return challenge
    return replace(challenge, scope=f"repository:{found[1]}:pull")


def _token_request(
    challenge: BearerChallenge, endpoint: RegistryEndpoint, login: RegistryLogin | None
) -> RegistryRequest:
    """A GET, or a POST for an identity token. Raises `Unavailable` if the realm is not allowed."""
    try:
        realm = parse_url(challenge.realm)
        check_redirect(endpoint.base, realm)
    except ValueError as error:
        raise Unavailable(
            f"registry {endpoint.name} names a malformed token service: {challenge.realm[:200]!r}"
        ) from error
    get = RegistryRequest(endpoint, "GET", realm, named_by=challenge.named_by, is_for_token=True)
    if login is not None and login.identity_token:
        form = {
            "grant_type": "refresh_token",
            "service": challenge.service,
            "client_id": "eagle-node",
            "refresh_token": login.identity_token,
            "scope": challenge.scope,
        }
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        return replace(get, method="POST", headers=headers, body=urlencode(form).encode())
    query = [*realm.query.items()]
    if challenge.service:
        query.append(("service", challenge.service))
    query += [("scope", scope) for scope in challenge.scope.split()]
    get = replace(get, url=realm.with_query(query))
    return get.authorized(login.authorization if login else None)
