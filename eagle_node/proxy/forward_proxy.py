"""The forward proxy: requests that name their server, in plain HTTP or on intercepted connections.

Reads of blobs and manifests are served from the cluster if the server is an intercepted host, or a
plain HTTP registry of ``--registry``. ``--p2p-url-pattern`` (regular expressions over the whole
URL) adds other GETs. Their URL must contain the SHA-256 of the content in hex, so that it can be
verified: in the pattern's group ``digest``, or else as the first 64 hex digits.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from aiohttp import hdrs, web
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import EagleError, Unavailable, UsageError
from eagle_node.common.net import raw_url
from eagle_node.common.values import Digest, looks_like_digest, parse_digest
from eagle_node.config.config import Config
from eagle_node.proxy.blobs import BlobHandler
from eagle_node.proxy.manifests import ManifestHandler
from eagle_node.proxy.reverse_proxy import Forward, ReverseProxy, client_location
from eagle_node.proxy.tls_intercept import InterceptedHost
from eagle_node.registry.endpoints import registries_by_origin
from eagle_node.registry.names import (
    READ_METHODS,
    BadName,
    BlobRef,
    BlobRoute,
    ManifestRoute,
    Repository,
    Route,
    UploadRoute,
    parse_route,
)

_HEX = re.compile(r"(?<![0-9a-f])[0-9a-f]{64}(?![0-9a-f])")

ServedRoute = BlobRoute | ManifestRoute
"""The routes that the node serves itself."""


class UrlRules:
    def __init__(self, config: Config) -> None:
        self._registries = registries_by_origin(config.registry)
        self._base_urls = {each.name: URL(each.url) for each in config.registry}
        self._expressions = compile_rules(config.p2p_url_pattern)

    def registry_at(self, url: URL) -> str | None:
        """The configured registry at ``url``, if there is one."""
        return self._registries.get(url.origin())

    def route_at(
        self, registry: str, method: str, url: URL, named_by: NamedBy = NamedBy.ANOTHER_HOST
    ) -> ServedRoute | None:
        """The blob or manifest that a request reads. None: the request is forwarded."""
        if method not in READ_METHODS:
            return None
        route = _parsed(method, registry, url, named_by)
        if isinstance(route, BlobRoute | ManifestRoute):
            return route
        blob = self._by_rule(registry, url, named_by) if method == "GET" else None
        return None if blob is None else BlobRoute(blob)

    def writes_at(self, registry: str, method: str, url: URL) -> list[Route]:
        """The routes that a write request may change, for each alias of ``registry``."""
        if method in READ_METHODS:
            return []
        base_url = self._base_urls.get(registry)
        names = {registry} | {name for name, at in self._base_urls.items() if at == base_url}
        routes = (_parsed(method, name, url) for name in sorted(names))
        return [route for route in routes if route is not None]

    def _by_rule(self, registry: str, url: URL, named_by: NamedBy) -> BlobRef | None:
        for expression in self._expressions:
            match = expression.search(str(url))
            if match is None:
                continue
            named = match.groupdict().get("digest")
            found = _HEX.search(named if named is not None else str(url))
            if found is not None:
                repository = Repository(registry, url.raw_path.strip("/"), named_by)
                digest = Digest(f"sha256:{found[0]}")
                return BlobRef(repository, digest, url_path=url.raw_path_qs)
        return None


def _parsed(
    method: str, registry: str, url: URL, named_by: NamedBy = NamedBy.ANOTHER_HOST
) -> Route | None:
    try:
        return parse_route(
            method, url.raw_path, {"ns": registry}, default_registry=registry, named_by=named_by
        )
    except EagleError:
        return None


def compile_rules(rules: Sequence[str]) -> list[re.Pattern[str]]:
    """Compile the patterns. Raises `UsageError` for an invalid one."""
    compiled = []
    for rule in rules:
        try:
            compiled.append(re.compile(rule))
        except re.error as error:
            raise UsageError(
                f"--p2p-url-pattern {rule!r} is not a regular expression: {error}"
            ) from error
    return compiled


class WriteObserver:
    """Invalidates cached responses after a push or delete through the mirror or forward proxy."""

    def __init__(self, blobs: BlobHandler, manifests: ManifestHandler) -> None:
        self._blobs = blobs
        self._manifests = manifests

    def forget_after_write(
        self, request: web.BaseRequest, route: Route, query: Mapping[str, str], status: int
    ) -> None:
        """Invalidate what a forwarded request has changed, if it was a successful write.

        ``query`` is that of the URL at the registry.
        """
        if request.method in READ_METHODS or not 200 <= status < 300:
            return
        match route:
            case ManifestRoute():
                self._manifests.invalidate(route)
            case UploadRoute(repository):
                for name in ("digest", "mount"):
                    if looks_like_digest(digest := query.get(name, "")):
                        self._blobs.invalidate(BlobRef(repository, parse_digest(digest)), request)
            case BlobRoute(blob):
                self._blobs.invalidate(blob, request)


class ForwardProxy:
    """Serves blobs and manifests like the mirror, and forwards all other requests unchanged."""

    def __init__(
        self,
        blobs: BlobHandler,
        manifests: ManifestHandler,
        reverse_proxy: ReverseProxy,
        rules: UrlRules,
        write_observer: WriteObserver,
    ) -> None:
        self._blobs = blobs
        self._manifests = manifests
        self._reverse_proxy = reverse_proxy
        self._rules = rules
        self._write_observer = write_observer

    async def plain(self, request: web.BaseRequest) -> web.StreamResponse:
        """A request in absolute form (RFC 9112 section 3.2.2)."""
        url = _absolute(request.raw_path)
        registry = self._rules.registry_at(url)
        return await self._handle(
            request, registry, url, lambda each: self._reverse_proxy.absolute(each, url)
        )

    async def intercepted(
        self, request: web.BaseRequest, intercepted: InterceptedHost
    ) -> web.StreamResponse:
        """A request on an intercepted connection. Its ``Host`` must match the ``CONNECT``."""
        _check_host(request, intercepted)
        url = _parse_target(f"{intercepted.origin}{request.raw_path}")
        return await self._handle(
            request,
            intercepted.registry,
            url,
            lambda each: self._reverse_proxy.intercepted(each, intercepted, url),
        )

    async def _handle(
        self, request: web.BaseRequest, registry: str | None, url: URL, forward: Forward
    ) -> web.StreamResponse:
        """Handle a request for ``url``. ``registry`` is None if the server is not a registry."""
        if registry is None:
            return await forward(request)
        match self._rules.route_at(registry, request.method, url, client_location(request)):
            case BlobRoute(blob) if request.method == hdrs.METH_HEAD:
                try:
                    # A 404 must not be cached: a push sends HEAD first, then uploads the blob.
                    return await forward(request)
                except Unavailable:
                    return await self._blobs.head(request, blob)
            case BlobRoute(blob):
                return await self._blobs.get(request, blob, forward)
            case ManifestRoute() as manifest:
                return await self._manifests.handle(request, manifest, forward)
        response = await forward(request)
        for route in self._rules.writes_at(registry, request.method, url):
            self._write_observer.forget_after_write(request, route, url.query, response.status)
        return response


def _absolute(target: str) -> URL:
    url = _parse_target(target)
    if url.scheme != "http" or not url.host or not url.port:
        raise _invalid_target(target)
    return url


def _parse_target(target: str) -> URL:
    try:
        return raw_url(target)
    except ValueError:
        raise _invalid_target(target) from None


def _invalid_target(target: str) -> BadName:
    return BadName(f"{target[:200]!r} is not a request target that this proxy serves")


def _check_host(request: web.BaseRequest, intercepted: InterceptedHost) -> None:
    """`BadName` unless target and ``Host`` agree with the ``CONNECT`` (RFC 9110 section 15.5.20).

    Only requests of HTTP/1.0 may have no ``Host``.
    """
    if not request.raw_path.startswith("/"):
        raise BadName(f"{request.raw_path[:200]!r} is not a path at {intercepted.target}")
    named = request.headers.getall(hdrs.HOST, [])
    if len(named) > 1 or not (named or request.version < (1, 1)):
        raise BadName(f"a request to {intercepted.target} must have one Host field")
    if named and not intercepted.is_host(named[0]):
        raise BadName(
            f"this connection was made to {intercepted.target}, not to {named[0][:200]}; make "
            "another",
            status=421,
        )
