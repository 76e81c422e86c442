"""The forward proxy: requests that name their server, in plain HTTP or on intercepted connections.

Reads of blobs, manifests and lists are served from the cluster if the server is intercepted, or a
plain HTTP registry of ``--registry``. ``--p2p-url-pattern`` (regular expressions over the whole
URL) adds other GETs. Their URL must contain the SHA-256 of the content in hex, so that it can be
verified: in the pattern's group ``digest``, or else as the first 64 hex digits. The reads of an
intercepted hub go to the hub's mirror instead.
"""

from __future__ import annotations

import re
from contextlib import suppress

from aiohttp import hdrs, web
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import EagleError
from eagle_node.common.net import raw_url
from eagle_node.common.values import Digest
from eagle_node.config.config import Config
from eagle_node.proxy.tls_intercept import InterceptedHost
from eagle_node.registry.endpoints import registries_by_origin
from eagle_node.registry.names import (
    READ_METHODS,
    BadName,
    BlobRef,
    ImageReference,
    Repository,
    Route,
    parse_route,
)

_HEX = re.compile(r"(?<![0-9a-f])[0-9a-f]{64}(?![0-9a-f])")


class UrlRules:
    """Maps the URLs of proxy requests to registries and routes."""

    def __init__(self, config: Config) -> None:
        self._registries = registries_by_origin(config.registry)
        self._base_urls = {each.name: URL(each.url) for each in config.registry}
        self._patterns = list(map(re.compile, config.p2p_url_pattern))

    def registry_at(self, url: URL) -> str | None:
        """The configured registry at ``url``, if there is one."""
        return self._registries.get(url.origin())

    def route_at(
        self, registry: str, method: str, url: URL, named_by: NamedBy = NamedBy.ANOTHER_HOST
    ) -> Route | None:
        """The blob, manifest or list that a request reads. None: the request is forwarded."""
        if method not in READ_METHODS:
            return None
        route = _parsed(method, registry, url, named_by)
        if isinstance(route, BlobRef | ImageReference):
            return route
        if method != hdrs.METH_GET:
            return None
        if route is not None and route.kind in ("tags", "referrers"):
            return route
        for pattern in self._patterns:
            if (match := pattern.search(str(url))) is None:
                continue
            named = match.groupdict().get("digest")
            if found := _HEX.search(str(url) if named is None else named):
                repository = Repository(registry, url.raw_path.strip("/"), named_by)
                return BlobRef(repository, Digest(f"sha256:{found[0]}"), url.raw_path_qs)
        return None

    def writes_at(self, registry: str, method: str, url: URL) -> list[Route]:
        """The routes that a write request may change, for each alias of ``registry``."""
        if method in READ_METHODS:
            return []
        base_url = self._base_urls.get(registry)
        names = {registry} | {name for name, at in self._base_urls.items() if at == base_url}
        routes = (_parsed(method, name, url) for name in sorted(names))
        return [route for route in routes if route is not None]


def _parsed(
    method: str, registry: str, url: URL, named_by: NamedBy = NamedBy.ANOTHER_HOST
) -> Route | None:
    try:
        return parse_route(
            method, url.raw_path, {"ns": registry}, default_registry=registry, named_by=named_by
        )
    except EagleError:
        return None


def requested_url(request: web.BaseRequest, intercepted: InterceptedHost | None) -> URL:
    """The URL of a request on an intercepted connection, or else in absolute form.

    Raises `BadName`. The forms are those of RFC 9112 section 3.2.
    """
    target = request.raw_path
    if intercepted is not None:
        _check_host(request, intercepted)
        target = f"{intercepted.origin}{target}"
    with suppress(ValueError):
        url = raw_url(target)
        if intercepted is not None or (url.scheme == "http" and url.host and url.port):
            return url
    raise BadName(f"{target[:200]!r} is not a request target that this proxy serves")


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
