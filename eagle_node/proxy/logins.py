"""Lets clients log in while their registry is down, so that they get their cached images.

A client shows its password only after a challenge, and a token is new at each pull. So:

- Challenges name this node as the token service. It relays each request to the real one, and
  learns which login a token stands for. The token's permissions are kept for that login too.
- During an outage the node sends the challenge itself. It answers a request for a token with a
  **substitute**: a random token that stands for the login, and grants nothing by itself.
- Some clients first **check** their login at ``/v2/``, as OpenTofu does. During an outage a check
  passes if the login's last one has. The outcome is kept as a permission that opens nothing.

A password must not cross a network in plain text for this. So only clients of this host, and those
on intercepted connections, are sent here for tokens.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qsl

from aiohttp import hdrs, web
from msgspec import Struct
from multidict import MultiDict
from yarl import URL

from eagle_node.common.budget import DocumentCache
from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Denied, EagleError, Unavailable, is_outage
from eagle_node.common.net import is_loopback, parse_url
from eagle_node.common.values import digest_of
from eagle_node.proxy.blobs import API_VERSION, LOGIN, client_location
from eagle_node.proxy.reverse_proxy import ProxyForward
from eagle_node.registry.authenticator import (
    BasicChallenge,
    BearerChallenge,
    Challenge,
    parse_challenge,
    parse_token,
)
from eagle_node.registry.authorization import AuthorizationCache
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.connections import MAX_FIELD
from eagle_node.registry.credentials import (
    ANONYMOUS,
    NODE_CREDENTIALS,
    ClientCredentials,
    Credentials,
    basic,
    forwarded_credentials,
)
from eagle_node.registry.names import BadName, BlobRef, Repository, oci_error, parse_registry
from eagle_node.registry.redirects import check_redirect
from eagle_node.registry.responses import error_for_status, is_from_registry

TOKEN_PATH = "/eagle/v1/token/"
"""The registry's name and the id of its token service follow."""
_UNKNOWN = "unknown"
"""The id of a token service that this node has not seen since its start."""
_MAX_KNOWN = 256
_MAX_SUBSTITUTES = 1024
_MAX_SCOPES = 16
_MAX_RESPONSE = 1 << 20
_SUBSTITUTE_S = 300
_PLAIN_PARAMETERS = frozenset(
    {"service", "scope", "account", "client_id", "offline_token", "access_type"}
)
_PASSWORD_PARAMETERS = frozenset({"grant_type", "username", "password"})
_PLAIN_HEADERS = frozenset(
    {
        *("accept", "accept-encoding", "authorization", "connection", "content-length"),
        *("content-type", "docker-distribution-api-version", "host", "user-agent"),
        *("baggage", "traceparent", "tracestate"),
    }
)
"""Any other header or parameter of a request for a token may be a credential."""


class Client(Struct, frozen=True):
    """A client of one registry."""

    registry: str
    named_by: NamedBy
    origin: URL | None
    """Where it can send this node a password; None if it cannot, or others could read that."""

    @classmethod
    def of_mirror(cls, request: web.BaseRequest, registry: str) -> Client:
        """Of a mirror's clients, only containerd logs in for each registry."""
        named_by = client_location(request)
        origin = None
        if named_by is NamedBy.THIS_HOST and "containerd" in request.headers.get("User-Agent", ""):
            with suppress(ValueError):
                url = parse_url(f"http://{request.host}")
                origin = url.origin() if is_loopback(url.host or "") else None
        return cls(registry, named_by, origin)

    @classmethod
    def of_proxy(cls, request: web.BaseRequest, registry: str, url: URL) -> Client:
        """A client that requests ``url`` through the forward proxy.

        BuildKit has its caller get the tokens. That process has no proxy, so it cannot ask here.
        """
        named_by = client_location(request)
        is_safe = url.scheme == "https" or named_by is NamedBy.THIS_HOST
        is_buildkit = "buildkit/" in request.headers.get(hdrs.USER_AGENT, "")
        return cls(registry, named_by, url.origin() if is_safe and not is_buildkit else None)


class Logins:
    """Handles challenges, ``/v2/`` and requests for tokens."""

    def __init__(self, registry_client: RegistryClient, authorizations: AuthorizationCache) -> None:
        self._registry_client = registry_client
        self._authorizations = authorizations
        self._challenges = DocumentCache[str, Challenge | None](_MAX_KNOWN)
        """Each registry's last one; None if its ``/v2/`` needs no login."""
        self._realms = DocumentCache[tuple[str, str], str](_MAX_KNOWN)
        """The URLs of token services, by registry and id."""
        self._substitutes = DocumentCache[str, Credentials](_MAX_SUBSTITUTES)

    def recognize(self, request: web.BaseRequest) -> None:
        """If the request has a substitute, `credentials_of` gives its login from now on."""
        login = self._substitutes.get(request.headers.get(hdrs.AUTHORIZATION, ""))
        if login is not None:
            request[LOGIN] = login

    def for_client(self, client: Client, denial: Denied) -> Denied:
        """``denial``, with this node as the token service if the client may use that."""
        changed = denial.copy()
        changed.challenge = denial.challenge and self._redirected(client, denial.challenge)
        return changed

    async def ping(self, request: web.BaseRequest, client: Client) -> web.StreamResponse:
        """Answer an anonymous ``GET /v2/``, from which Docker and podman learn how to log in."""
        url = self._registry_client.endpoints.of(client.registry).url("/v2/")

        async def ask() -> web.Response:
            response = await self._forward(request, client, url, None)
            if response.status == 404 and not is_from_registry(response.headers, b""):
                raise Unavailable(f"registry {client.registry} answers 404 for /v2/")
            if response.status == 200:
                self._challenges[client.registry] = None
            if challenge := ", ".join(response.headers.popall(hdrs.WWW_AUTHENTICATE, [])):
                response.headers[hdrs.WWW_AUTHENTICATE] = self._redirected(client, challenge)
            return response

        async def in_outage() -> web.Response | None:
            if self._challenges.get(client.registry, BasicChallenge()) is None:
                return web.json_response({}, headers=API_VERSION)
            if (denial := self._challenge(client)) is None:
                return None
            status, headers, body = oci_error(denial)
            return web.Response(status=status, headers=headers, body=body)

        return await self._fresh_or(client, ask(), in_outage)

    async def check(
        self, request: web.BaseRequest, client: Client, forward: ProxyForward
    ) -> web.StreamResponse:
        """Answer a ``GET /v2/`` that has credentials. Raises the errors of ``forward``."""
        sent = forwarded_credentials(request.headers[hdrs.AUTHORIZATION])
        issued_for = self._authorizations.login_of(_check_of(client), sent)
        login = request.get(LOGIN) or issued_for or sent
        has_passed = await self._has_passed_check(client, login)
        passed = web.json_response({}, headers=API_VERSION)
        if has_passed and LOGIN in request:  # the registry would refuse a substitute
            return passed

        def on_status(status: int) -> None:
            self._note_check(client, login, status)
            if has_passed and (status >= 500 or status in (404, 429)):  # a 404 is a front end's
                raise Unavailable(f"registry {client.registry} answers {status} for /v2/")

        try:
            return await forward(on_status=on_status)
        except Unavailable:
            if not has_passed:
                raise
            return passed

    async def or_challenge[T](
        self,
        client: Client,
        fresh: Coroutine[Any, Any, T],
        needs_login: Callable[[], Awaitable[bool]],
    ) -> T:
        """The outcome of an anonymous request. In an outage it is a 401, if a login would help."""

        async def in_outage() -> Denied | None:
            return self._challenge(client) if await needs_login() else None

        found = await self._fresh_or(client, fresh, in_outage)
        if isinstance(found, Denied):
            raise found
        return found

    async def token(self, request: web.BaseRequest, url: URL) -> web.StreamResponse:
        """Answer a request for ``url``, below `TOKEN_PATH`. Raises `BadName` or `Unavailable`."""
        name, _, identifier = url.path.removeprefix(TOKEN_PATH).partition("/")
        client = Client(parse_registry(name), client_location(request), None)
        body = await _read_form(request)
        form = parse_qsl((body or b"").decode(errors="replace"))
        parameters = MultiDict([*url.query.items(), *form])
        login = _login_of(request, parameters)
        scopes = " ".join(parameters.getall("scope", [])).split()

        async def ask() -> web.Response:
            if (realm := self._realms.get((client.registry, identifier))) is None:
                raise Unavailable(f"registry {client.registry} has not named its token service")
            target = parse_url(realm).extend_query(url.query)
            response = await self._forward(request, client, target, body)
            if response.status == 404 and request.method == hdrs.METH_GET:
                raise Unavailable(f"token service of registry {client.registry} answers 404")
            if login is not None:
                self._learn(request, client, login, scopes, response)
            return response

        async def in_outage() -> web.Response | None:
            if login is None or not all(each.endswith(":pull") for each in scopes):
                return None
            if not scopes and not await self._has_passed_check(client, login):
                return None
            token = secrets.token_urlsafe()
            self._substitutes[f"Bearer {token}"] = NODE_CREDENTIALS if login == ANONYMOUS else login
            fields = {"token": token, "access_token": token, "expires_in": _SUBSTITUTE_S}
            return web.json_response(fields)

        return await self._fresh_or(client, ask(), in_outage)

    def _learn(
        self,
        request: web.BaseRequest,
        client: Client,
        login: Credentials,
        scopes: Sequence[str],
        response: web.Response,
    ) -> None:
        """Note the login's new token, or its denial. A 401 for a POST only asks for a GET."""
        names = [s.removeprefix("repository:").removesuffix(":pull") for s in scopes[:_MAX_SCOPES]]
        if response.status == 200 and isinstance(response.body, bytes):
            with suppress(Unavailable):
                token, lifetime_s = parse_token(response.body, client.registry)
                credentials = ClientCredentials(f"Bearer {token}")
                self._authorizations.token_issued(
                    client.registry, credentials, login, names, lifetime_s
                )
        elif response.status == 403 or (response.status, request.method) == (401, hdrs.METH_GET):
            if not scopes:
                self._note_check(client, login, response.status)
            denial = Denied("no token", status=response.status, code="DENIED")
            for name in names:
                anything = BlobRef(Repository(client.registry, name), digest_of(b""))
                self._authorizations.revoke(anything, login, denial)

    def _note_check(self, client: Client, login: Credentials, status: int) -> None:
        """An anonymous outcome is not kept, because its permission would count for all logins."""
        if not isinstance(login, ClientCredentials):
            return
        if status == 200:
            self._authorizations.put_allowed(_check_of(client), login)
        elif status in (401, 403):
            denial = Denied("the login is refused", status=status, code="DENIED")
            self._authorizations.revoke(_check_of(client), login, denial)

    async def _has_passed_check(self, client: Client, login: Credentials) -> bool:
        """An anonymous client always passes: it has no password that could be wrong."""
        if not isinstance(login, ClientCredentials):
            return True
        return await self._authorizations.get_stale(_check_of(client), login) is not None

    async def _fresh_or[T, S](
        self,
        client: Client,
        fresh: Coroutine[Any, Any, T],
        in_outage: Callable[[], Awaitable[S | None]],
    ) -> T | S:
        """The result of ``in_outage``, if ``fresh`` fails, is rate-limited or is too late."""
        repository = Repository(client.registry, "", client.named_by)
        try:
            return await self._registry_client.fresh_or_stale(repository, fresh, in_outage)
        except EagleError as error:
            if is_outage(error) and (other := await in_outage()) is not None:
                return other
            raise

    async def _forward(
        self, request: web.BaseRequest, client: Client, url: URL, body: bytes | None
    ) -> web.Response:
        """The whole response of the registry, or of its token service. Raises for 429 and 5xx."""
        async with self._registry_client.forward_login(
            request.method, client.registry, url, request.headers, body, named_by=client.named_by
        ) as reply:
            content = await reply.read(_MAX_RESPONSE)
        if reply.status >= 500 or reply.status == 429:
            raise error_for_status(reply.status, reply.headers, content, reply.name, "a login")
        return web.Response(status=reply.status, headers=reply.headers, body=content)

    def _redirected(self, client: Client, header: str) -> str:
        """Remember a challenge. Returns the header for ``client``."""
        challenge = parse_challenge(header)
        if challenge is None or TOKEN_PATH in header:  # the latter is this node's own
            return header
        self._challenges[client.registry] = challenge
        if not isinstance(challenge, BearerChallenge) or client.origin is None:
            return header
        if not self._may_relay_to(client.registry, challenge.realm):
            return header
        identifier = _id_of(challenge.realm)
        self._realms[client.registry, identifier] = challenge.realm
        own = _own_realm(client.origin, client.registry, identifier)
        return header.replace(f'realm="{challenge.realm}"', f'realm="{own}"')

    def _may_relay_to(self, registry: str, realm: str) -> bool:
        """The rule is that of the node's own login. The client decides about any other realm."""
        try:
            url = parse_url(realm)
            check_redirect(self._registry_client.endpoints.of(registry).base, url)
        except (ValueError, EagleError):
            return False
        return url.user is None

    def _challenge(self, client: Client) -> Denied | None:
        """A 401 in the place of the registry's; None if the client cannot log in safely."""
        known = self._challenges.get(client.registry)
        if isinstance(known, BasicChallenge):
            header = f'Basic realm="{client.registry}"'
        elif client.origin is not None:
            identifier = _id_of(known.realm) if known else _UNKNOWN
            realm = _own_realm(client.origin, client.registry, identifier)
            service = known.service if known else client.registry
            header = BearerChallenge(realm=realm, service=service).render()
        else:
            return None
        message = f"registry {client.registry} is unavailable, and this request needs a login"
        return Denied(message, status=401, code="UNAUTHORIZED", challenge=header)


def _check_of(client: Client) -> BlobRef:
    """The name of the permission for a check. No repository has the empty name."""
    return BlobRef(Repository(client.registry, ""), digest_of(b""))


def _id_of(realm: str) -> str:
    return hashlib.sha256(realm.encode("utf-8", "surrogateescape")).hexdigest()[:32]


def _own_realm(origin: URL, registry: str, identifier: str) -> str:
    return str(origin.with_path(f"{TOKEN_PATH}{registry}/{identifier}"))


async def _read_form(request: web.BaseRequest) -> bytes | None:
    """The body of a POST; None for a GET. Raises `BadName` for other requests."""
    if request.method == hdrs.METH_GET:
        return None
    if request.method != hdrs.METH_POST or (request.content_length or MAX_FIELD) >= MAX_FIELD:
        why = f"a token is requested by a GET, or by a POST of less than {MAX_FIELD} bytes"
        raise BadName(why, code="UNSUPPORTED", status=405)
    return await request.read()


def _login_of(request: web.BaseRequest, parameters: MultiDict[str]) -> Credentials | None:
    """Who requests a token: a password, or nobody. None if anything else may identify it."""
    if not _PLAIN_HEADERS.issuperset(map(str.lower, request.headers)):
        return None
    headers = request.headers.getall(hdrs.AUTHORIZATION, [])
    others = sorted(key for key, _ in parameters.items() if key not in _PLAIN_PARAMETERS)
    if request.method == hdrs.METH_POST:
        if headers or others != sorted(_PASSWORD_PARAMETERS):
            return None
        return ClientCredentials(
            basic(parameters["username"], parameters["password"]).authorization
        )
    if others or len(headers) > 1:
        return None
    if not headers:
        return ANONYMOUS
    return ClientCredentials(headers[0]) if headers[0].startswith("Basic ") else None
