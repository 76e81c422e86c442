"""Rewrites URLs and headers of forwarded requests and responses. No I/O.

A registry's API is found below its base URL:

* ``https://host``: ``/v2/NAME/…``.
* ``https://host/PATH``: ``/PATH/v2/NAME/…``, as of Nexus, Artifactory, distribution's http.prefix.
* ``https://host/v2/PREFIX``: ``/v2/PREFIX/NAME/…``, as of a project of Harbor or ECR that caches
  another registry; containerd's hosts.toml has this with ``override_path``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote

from multidict import CIMultiDict, CIMultiDictProxy, MultiMapping
from yarl import URL

from eagle_node.common.errors import Unavailable
from eagle_node.common.net import parse_url
from eagle_node.config.values import RegistryConfig


def to_registry(base: URL, path: str) -> str:
    """The registry URL for a client's path and query, which starts with ``/``."""
    root, prefix = _split_base(base)
    rest = path.removeprefix("/v2/")
    if prefix and rest != path and _has_name(rest):
        rest, _, query = rest.partition("?")
        query = with_mount_source(query, lambda name: prefix + name)
        path = f"/v2/{prefix}{rest}?{query}" if query else f"/v2/{prefix}{rest}"
    return f"{base.origin()}{root}{path}"


def from_registry(base: URL, path: str) -> str | None:
    """The client's path for ``path`` at the registry, if there is one."""
    root, prefix = _split_base(base)
    rest = path.removeprefix(f"{root}/v2/")
    if rest == path:
        return None
    if _has_name(rest):
        if not rest.startswith(prefix):
            return None
        rest = rest.removeprefix(prefix)
    return f"/v2/{rest}"


def with_mount_source(query: str, rewrite: Callable[[str], str]) -> str:
    """Rewrite ``from``, the source repository of a blob mount, in a raw query string."""
    parts = (part.partition("=") for part in query.split("&"))
    return "&".join(
        f"{key}={quote(rewrite(unquote(value)))}" if key == "from" else f"{key}{equals}{value}"
        for key, equals, value in parts
    )


def registries_by_origin(registries: Iterable[RegistryConfig]) -> dict[URL, str]:
    """The names of the registries whose base URL has no path, by origin.

    Registries with a path may share a server, so the origin does not identify them.
    """
    urls = ((URL(each.url), each.name) for each in registries)
    return {url.origin(): name for url, name in urls if not url.raw_path.strip("/")}


@lru_cache(maxsize=256)
def _split_base(base: URL) -> tuple[str, str]:
    """The path before ``/v2``, and the prefix of repository names."""
    root, _, prefix = f"{base.raw_path.rstrip('/')}/".partition("/v2/")
    return root.rstrip("/"), prefix


def _has_name(rest: str) -> bool:
    """Whether what follows ``/v2/`` begins with the name of a repository."""
    return rest.partition("?")[0] not in ("", "_catalog")


_HOP_BY_HOP = frozenset(
    {
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
_NOT_FORWARDED = frozenset({"host", "expect"})
_LINK_TARGET = re.compile(r"<([^<>]*)>")
"""RFC 8288 section 3. A URI contains neither bracket, so the search takes linear time."""
_MAX_LINKS_LENGTH = 16 << 10
"""Characters of all ``Link`` lines together; registries send one link, to the next page."""
Headers = MultiMapping[str] | CIMultiDictProxy[str] | Mapping[str, str]


def end_to_end(headers: Headers) -> CIMultiDict[str]:
    """``headers`` without the hop-by-hop ones."""
    named = {
        name.strip().lower()
        for key, value in headers.items()
        if key.lower() == "connection"
        for name in value.split(",")
    }
    dropped = _HOP_BY_HOP | named
    return CIMultiDict((k, v) for k, v in headers.items() if k.lower() not in dropped)


def forwarded_headers(headers: Headers) -> CIMultiDict[str]:
    """The headers of a client's request that are forwarded."""
    result = end_to_end(headers)
    for name in _NOT_FORWARDED:
        result.popall(name, None)
    return result


def with_mirror_links(headers: Headers, *, base: URL, registry: str) -> CIMultiDict[str]:
    """A response's end-to-end headers, with links that point to this mirror.

    A ``Location`` or ``Link`` target at the registry becomes ``/v2/…?ns=<registry>``, which the
    client resolves against this node. Other targets (blob storage) are unchanged. An oversized
    ``Link`` is dropped. CORS headers are dropped too, because the response may have been fetched
    with the node's login.
    """
    result = end_to_end(headers)
    for name in {name for name in result if name.lower().startswith("access-control-")}:
        result.popall(name, None)
    _rewrite_links(result, _mirror_rewriter(base, registry))
    return result


def with_moved_links(headers: Headers, *, base: URL, to: URL) -> CIMultiDict[str]:
    """A response's headers, with links to ``base`` rewritten to ``to``.

    Clients may know a registry under another origin than its configured URL.
    """
    result = CIMultiDict(headers)
    origin = str(base.origin())

    def rewrite(target: str) -> str:
        path = target.removeprefix(origin)
        if not path.startswith("/"):
            return target
        path = from_registry(base, path) or path
        return path if target.startswith("/") else f"{to.origin()}{path}"

    _rewrite_links(result, rewrite)
    return result


def _rewrite_links(headers: CIMultiDict[str], rewrite: Callable[[str], str]) -> None:
    """Rewrite the targets of ``Location`` and ``Link``. An oversized ``Link`` is dropped."""
    if "Location" in headers:
        headers["Location"] = rewrite(headers["Location"])
    links = ", ".join(headers.popall("Link", ()))
    if links and len(links) <= _MAX_LINKS_LENGTH:
        headers["Link"] = _LINK_TARGET.sub(lambda m: f"<{rewrite(m[1])}>", links)


def without_ns(query: str) -> str:
    """A raw query string without ``ns``, which is meant only for mirrors."""
    return "&".join(p for p in query.split("&") if p.partition("=")[0] != "ns")


def display_url(url: URL) -> str:
    """``url`` for messages, without query and user, which may contain secrets."""
    return f"{url.scheme}://{url.host_port_subcomponent or ''}{url.raw_path}"


def parse_length(value: Any) -> int | None:
    """Parse a ``Content-Length`` value. Returns None if it is missing or malformed."""
    text = str(value or "").strip()
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 19 else None


def _mirror_rewriter(base: URL, registry: str) -> Callable[[str], str]:
    """A function that rewrites links to the registry into links to this node."""
    origins = str(base.origin()), str(base.with_scheme("http").origin())

    def rewrite(target: str) -> str:
        path = target
        for origin in origins:
            path = path.removeprefix(origin)
        client_path = from_registry(base, path)
        if client_path is None:
            return target
        path, _, query = client_path.partition("?")
        queries = [q for q in (without_ns(query), f"ns={registry}") if q]
        return f"{path}?{'&'.join(queries)}"

    return rewrite


MAX_REDIRECTS = 5
_STORAGE_HINT = "to allow it: plain-http-storage = true in the [[registry]] table"
REDIRECTS = frozenset({301, 302, 303, 307, 308})
"""Redirect statuses (RFC 9110 section 15.4)."""


def same_origin(one: URL, other: URL) -> bool:
    """Whether scheme, host and port are equal, so that both may get the same credentials."""
    return one is other or _origin(one) == _origin(other)


def next_url(seen: Sequence[URL], location: str, *, may_leave_tls: bool = False) -> URL:
    """Resolve ``location`` against the last of ``seen``. Raises `Unavailable` if it is refused.

    ``may_leave_tls`` allows a redirect to plain HTTP. The query is preserved exactly, because
    storage services sign it.
    """
    current = seen[-1]
    try:
        if not location.isascii() or not location.isprintable() or " " in location:
            raise ValueError
        target = current.join(parse_url(location, encoded=True)).with_fragment(None)
        target = target.with_user(None) if target.raw_user is not None else target
        check_redirect(target if may_leave_tls else current, target, _STORAGE_HINT)
    except ValueError:
        raise Unavailable(f"{current.authority} redirects to no usable URL") from None
    trail = " -> ".join(display_url(url) for url in [*seen, target])
    if target in seen:
        raise Unavailable(f"redirect loop: {trail}")
    if len(seen) > MAX_REDIRECTS:
        raise Unavailable(f"more than {MAX_REDIRECTS} redirects: {trail}")
    return target


def check_redirect(source: URL, target: URL, remedy: str = "refused") -> None:
    """Raise `Unavailable` if ``target`` is not HTTP, or is a downgrade from TLS.

    Its address is checked later, when connecting (`common.dial`).
    """
    if target.scheme not in ("http", "https") or not target.host:
        raise Unavailable(f"{source.authority} leads to a URL that is not HTTP; refused")
    if (source.scheme, target.scheme) == ("https", "http"):
        raise Unavailable(
            f"{source.authority} leads from https to plain http at {target.authority}; {remedy}"
        )


def _origin(url: URL) -> tuple[str, str, int | None]:
    return url.scheme, (url.host or "").lower(), url.port
