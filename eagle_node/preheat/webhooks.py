"""The webhook listener for push notifications and for Harbor's preheat requests.

It supports docker/distribution notifications
(``application/vnd.docker.distribution.events.v1+json`` and v2), Harbor's webhook (default format
and CloudEvents), and Harbor's preheat providers "Kraken" and "Dragonfly". Harbor stops polling at
``SUCCESS``, so this is reported only when every target has verified every blob.

A request starts a job and is answered at once. A host name in a message only selects a configured
registry; the node never connects to it.
"""

from __future__ import annotations

import hmac
import json
import logging
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from aiohttp import hdrs, web
from msgspec import Struct

from eagle_node.api.schema import PreheatJob, PreheatRequest
from eagle_node.api.server import ApiError, json_app
from eagle_node.common.errors import BadDigest, Unavailable, UsageError
from eagle_node.common.http_server import csrf_error, is_json
from eagle_node.common.net import parse_url, raw_url
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.text import format_size
from eagle_node.common.values import parse_digest
from eagle_node.config.values import RegistryConfig
from eagle_node.preheat.jobs import PreheatService
from eagle_node.registry.credentials import Credentials, client_credentials
from eagle_node.registry.endpoints import registries_by_origin
from eagle_node.registry.names import (
    BadName,
    ImageReference,
    Repository,
    authority_of,
    parse_reference,
    parse_repository_name,
    parse_route,
)
from eagle_node.registry.responses import MANIFESTS

log = logging.getLogger(__name__)
MAX_EVENTS = 256
"""Events that are read per notification. distribution sends one or a few."""
_MAX_BODY = 1 << 20
_RATE = 10.0
"""Requests per second."""
_BURST = 100.0
_HEALTH = ("/health", "/healthy")
_SCOPES = {"single_seed_peer": "seeders", "all_seed_peers": "seeders", "all_peers": "all"}
_STATES = {"succeeded": "SUCCESS", "failed": "FAILURE", "cancelled": "FAILURE"}


class PushEvent(Struct, frozen=True):
    """A pushed image. Its names are not validated yet."""

    hosts: tuple[str, ...]
    """Possible names of the registry, the most likely first."""
    repository: str
    reference: str
    """The tag, or the digest if the event has no tag."""
    digest: str = ""
    """Empty if the event has none."""


def parse_distribution(body: bytes) -> list[PushEvent]:
    """The pushed manifests in a distribution notification. Raises `UsageError`."""
    events = _events(_decoded(body))
    return _pushes(each for each in events if _text(each, "target", "mediaType") in MANIFESTS)


def parse_kraken(body: bytes) -> list[PushEvent]:
    """The images in a request of Harbor's "Kraken" provider, whose media types are unreliable.

    Raises `UsageError` if ``body`` is not such a request.
    """

    def lowered(document: dict[str, Any]) -> dict[str, Any]:
        return {key[:1].lower() + key[1:]: value for key, value in document.items()}

    return _pushes(_events(_decoded(body, object_hook=lowered)))


def _events(document: Mapping[str, Any]) -> list[object]:
    if not isinstance(events := document.get("events"), list):
        raise UsageError("not a notification: it has no list of events")
    return events[:MAX_EVENTS]


def _pushes(events: Iterable[object]) -> list[PushEvent]:
    pushes = []
    for event in events:
        hosts = [_text(event, "request", "host")]
        with suppress(ValueError):
            hosts.append(authority_of(parse_url(_text(event, "target", "url"))))
        repository = _text(event, "target", "repository")
        digest = _text(event, "target", "digest")
        reference = _text(event, "target", "tag") or digest
        if _text(event, "action") == "push" and repository and reference:
            names = tuple(dict.fromkeys(filter(None, hosts)))
            pushes.append(PushEvent(names, repository, reference, digest))
    return pushes


def parse_harbor(body: bytes) -> list[PushEvent]:
    """The pushed artifacts in a Harbor webhook. Other events are ignored.

    Raises `UsageError` if ``body`` is not such a webhook.
    """
    document = _decoded(body)
    data = document.get("event_data", document.get("data"))
    if not isinstance(data, dict) or not isinstance(document.get("type"), str):
        raise UsageError("not a Harbor webhook: it has no type, or no event_data or data")
    if document["type"] not in ("PUSH_ARTIFACT", "harbor.artifact.pushed"):
        return []
    if not isinstance(data.get("repository"), dict) or not isinstance(data.get("resources"), list):
        raise UsageError("this Harbor webhook has no repository or no resources")
    name = _text(data, "repository", "repo_full_name")
    pushes = []
    for resource in data["resources"][:MAX_EVENTS]:
        host = _text(resource, "resource_url").partition("/")[0]
        digest = _text(resource, "digest")
        reference = _text(resource, "tag") or digest
        if name and host and reference:
            pushes.append(PushEvent((host,), name, reference, digest))
    return pushes


def parse_dragonfly(body: bytes) -> tuple[PushEvent, str, Credentials]:
    """Image, nodes and credentials of ``POST /oapi/v1/jobs``. Raises `UsageError`."""
    match _decoded(body):
        case {"type": "preheat", "args": {"type": "image", "url": str(url), **args}}:
            scope = args.get("scope", "")
            headers = args.get("headers")
        case _:
            raise UsageError("only jobs of type preheat for an image with a url are supported")
    try:
        parsed = raw_url(url)
        route = parse_route("GET", parsed.raw_path, {}, default_registry="localhost")
    except (ValueError, BadName, BadDigest) as error:
        raise UsageError(f"args.url: {url[:200]!r} is not a manifest URL: {error}") from error
    if not isinstance(route, ImageReference) or not parsed.host:
        raise UsageError(f"args.url: {url[:200]!r} is not a manifest URL")
    if scope not in ("", *_SCOPES):
        raise UsageError(f"args.scope: {str(scope)[:40]!r} is none of {', '.join(_SCOPES)}")
    fields = headers.items() if isinstance(headers, dict) else ()
    login = next((value for name, value in fields if name.lower() == "authorization"), None)
    return (
        PushEvent((authority_of(parsed),), route.repository.name, str(route.reference)),
        _SCOPES.get(scope, "seeders"),
        client_credentials(login if isinstance(login, str) and login.isprintable() else None),
    )


def render_dragonfly(job: PreheatJob) -> dict[str, Any]:
    """A job as Harbor reads it."""

    def tasks(state: str) -> list[dict[str, str]]:
        return [
            {"url": job.image, "hostname": each.node, "ip": each.address, "description": each.error}
            for each in job.targets
            if each.state == state
        ]

    results = [{"success_tasks": tasks("succeeded"), "failure_tasks": tasks("failed")}]
    return {
        "id": job.id,
        "created_at": job.created_at,
        "updated_at": job.updated_at,
        "state": _STATES.get(job.state, "PENDING"),
        "result": {"job_states": [{"error": job.error, "results": results}]},
    }


def _decoded(body: bytes, **options: Any) -> dict[str, Any]:
    try:
        document = json.loads(body, **options)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"the body is not JSON: {error}") from error
    if not isinstance(document, dict):
        raise UsageError("the body is not a JSON object")
    return document


def _text(value: object, *keys: str) -> str:
    """The string below ``keys``; empty if there is none, or it is too long."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, str) and len(value) <= 1024 else ""


class RateLimiter:
    """A token bucket. Unauthenticated requests have their own, so they cannot block senders."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._left = _BURST
        self._updated = clock()

    def take(self) -> None:
        """Count a request; `ApiError` when there have been too many."""
        now = self._clock()
        self._left = min(_BURST, self._left + (now - self._updated) * _RATE)
        self._updated = now
        if self._left < 1:
            raise ApiError("too many requests", status=429, headers={"Retry-After": "1"})
        self._left -= 1


class Webhooks:
    """Answers webhooks by starting jobs of ``jobs`` for ``nodes``.

    If ``token`` is set, a request must have it as a bearer token, as a Basic password, as the bare
    ``Authorization``, in the path (``/t/TOKEN/…``, for senders without credentials), or as the key
    of an HMAC of the body (``X-Hub-Signature-256``). ``names`` are as for `csrf_error`.
    ``next_registries`` returns those that apply once the node has started again.
    """

    def __init__(
        self,
        jobs: PreheatService,
        registries: Sequence[RegistryConfig],
        *,
        next_registries: Callable[[], Sequence[RegistryConfig]],
        token: str | None,
        nodes: str,
        names: tuple[str, ...] | None = None,
    ) -> None:
        self._jobs = jobs
        self._next_registries = next_registries
        self._names = _names_by_host(registries)
        self._token = token
        self._own_names = names
        self._nodes = nodes
        self._senders = RateLimiter(monotonic)
        self._unauthenticated = RateLimiter(monotonic)
        self._has_warned = False
        """Whether a wrong token was logged, and no right one has come since."""

    def app(self) -> web.Application:
        """The routes of all webhooks. Each also exists below ``/t/TOKEN``."""
        app = json_app(self._authorize, _MAX_BODY)
        for prefix in ("", "/t/{token}"):
            for path in _HEALTH:
                app.router.add_get(prefix + path, self._healthy)
            for path, parse in (
                ("/v1/notifications", parse_distribution),
                ("/v1/harbor", parse_harbor),
                ("/registry/notifications", parse_kraken),
            ):
                app.router.add_post(prefix + path, partial(self._notified, parse))
            app.router.add_post(f"{prefix}/oapi/v1/jobs", self._dragonfly)
            app.router.add_get(prefix + "/oapi/v1/jobs/{job:[0-9]{1,12}}", self._dragonfly_job)
        return app

    async def _authorize(self, request: web.Request) -> None:
        """Raise `ApiError` if the request is unauthorized."""
        if request.match_info.http_exception is not None or request.path in _HEALTH:
            return
        if why := csrf_error(request, names=self._own_names):
            raise ApiError(why, status=403)
        if self._token is None and request.method == "POST" and not is_json(request.content_type):
            raise ApiError("without a token the body must be a JSON type", status=415)
        if self._token is None or await _has_token(request, self._token):
            self._has_warned = False
            return
        self._unauthenticated.take()
        if not self._has_warned:
            self._has_warned = True
            why = "it lacks the token of --webhook-token-file"
            log.warning("webhook from %s: nothing is preheated: %s", request.remote, why)
        raise ApiError(
            "this listener needs the token in the node's --webhook-token-file",
            status=401,
            headers={"WWW-Authenticate": 'Bearer realm="eagle-node webhooks"'},
        )

    async def _healthy(self, _: web.Request) -> web.Response:
        return web.json_response({"healthy": True})

    async def _dragonfly(self, request: web.Request) -> web.Response:
        self._senders.take()
        event, nodes, credentials = parse_dragonfly(await request.read())
        wanted = PreheatRequest(image=self._image_of(event), nodes=nodes)
        job = await self._jobs.start(wanted, credentials=credentials, just_pushed=True)
        return web.json_response(render_dragonfly(job))

    async def _dragonfly_job(self, request: web.Request) -> web.Response:
        return web.json_response(render_dragonfly(self._jobs.job(int(request.match_info["job"]))))

    async def _notified(
        self, parse: Callable[[bytes], list[PushEvent]], request: web.Request
    ) -> web.Response:
        """Start a job for each image of a configured registry.

        A registry repeats a refused event, and all later ones wait meanwhile. So an event is
        refused only if it is a push that a later attempt can preheat.
        """
        jobs: list[int] = []
        try:
            pushes = parse(await request.read())
        except web.HTTPRequestEntityTooLarge:
            text = "webhook from %s: it has over %s, and is ignored; preheat a missed image by hand"
            log.warning(text, request.remote, format_size(_MAX_BODY))
            pushes = []
        if pushes:
            self._senders.take()
        for each in pushes:
            try:
                job = await self._jobs.start(
                    PreheatRequest(image=self._image_of(each), nodes=self._nodes),
                    just_pushed=True,
                    is_notification=True,
                    pushed_digest=parse_digest(each.digest) if each.digest else None,
                )
                jobs.append(job.id)
            except (UsageError, BadDigest) as error:
                log.info("a push is not preheated: %s", error)
        return web.json_response({"jobs": jobs}, status=202)

    def _image_of(self, event: PushEvent) -> str:
        """Raises `UsageError`, or `Unavailable` if the node has yet to apply the registry."""
        registry = next((self._names[host] for host in event.hosts if host in self._names), None)
        if registry is None:
            named = ", ".join(host[:100] for host in event.hosts) or "(no host)"
            if not _names_by_host(self._next_registries()).keys().isdisjoint(event.hosts):
                raise Unavailable(f"this node has not yet applied the registry at {named}")
            raise UsageError(
                f"{named} is not a configured registry of this node; add it with --registry "
                "NAME=URL"
            )
        try:
            repository = Repository(registry, parse_repository_name(event.repository))
            return str(ImageReference(repository, parse_reference(event.reference)))
        except BadName as error:
            raise UsageError(str(error)) from error


def _names_by_host(registries: Sequence[RegistryConfig]) -> dict[str, str]:
    """The name of each registry, by that name and by the host of its URL."""
    by_origin = registries_by_origin(registries)
    names = {each.name: each.name for each in registries}
    return names | {authority_of(origin): name for origin, name in by_origin.items()}


async def _has_token(request: web.Request, token: str) -> bool:
    """Whether the request has the token. Comparisons take constant time."""
    expected = token.encode()
    presented = [_as_sent(request.match_info.get("token", ""))]
    authorization = request.headers.get(hdrs.AUTHORIZATION, "")
    scheme, _, value = authorization.partition(" ")
    if scheme.lower() == "basic":
        with suppress(ValueError):
            presented.append(b64decode(value, validate=True).partition(b":")[2])
    else:
        presented.append(_as_sent(value.strip() if scheme.lower() == "bearer" else authorization))
    matches = [hmac.compare_digest(each, expected) for each in presented]
    if not any(matches) and (signature := request.headers.get("X-Hub-Signature-256")):
        computed = hmac.new(expected, await request.read(), "sha256").hexdigest()
        matches.append(hmac.compare_digest(_as_sent(signature), f"sha256={computed}".encode()))
    return any(matches)


def _as_sent(text: str) -> bytes:
    """The bytes of a header or path; aiohttp keeps what is not UTF-8 as surrogates."""
    return text.encode(errors="surrogateescape")
