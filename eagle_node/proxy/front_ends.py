"""The URL by which a client has come, also through a front end such as an ingress.

A front end tells it in ``Forwarded`` (RFC 7239), or in the older ``X-Forwarded-*``. A client may
send these itself. That changes only the links in its own response, which therefore has `NO_STORE`.
"""

from __future__ import annotations

import re

from aiohttp import hdrs, web

from eagle_node.common.net import Address
from eagle_node.registry.names import BadName

NO_STORE = {hdrs.CACHE_CONTROL: "no-store"}
"""Forbids a front end to cache a response (RFC 9111 section 5.2.2.5)."""
_HOST = re.compile(r"(?:\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9._-]{1,253})(?P<port>:[0-9]{1,5})?")
_PREFIX = re.compile(r"(?:/[A-Za-z0-9._~%+@:=-]+){0,16}")
_DEFAULT_PORTS = {"http": "80", "https": "443"}
_SIGNS = (hdrs.FORWARDED, hdrs.VIA, hdrs.X_FORWARDED_FOR, hdrs.X_FORWARDED_HOST)


def base_url(request: web.BaseRequest) -> str:
    """What the client has written before the request's path. Raises `BadName` for a bad host."""
    first = request.forwarded[0] if request.forwarded else {}
    scheme = first.get("proto") or _first(request, hdrs.X_FORWARDED_PROTO)
    scheme = "https" if scheme.lower() == "https" else "http"
    host = first.get("host") or _first(request, hdrs.X_FORWARDED_HOST) or request.host
    if (found := _HOST.fullmatch(host)) is None or int((found["port"] or ":0")[1:]) > 65535:
        raise BadName(f"{host[:100]!r} is not a host")
    port = _first(request, "X-Forwarded-Port")
    is_port = re.fullmatch(r"[0-9]{1,5}", port) and int(port) <= 65535
    if is_port and not found["port"] and port not in _DEFAULT_PORTS.values():
        host = f"{host}:{port}"
    prefix = _first(request, "X-Forwarded-Prefix").rstrip("/")
    return f"{scheme}://{host}{prefix if _PREFIX.fullmatch(prefix) else ''}"


def is_direct(request: web.BaseRequest) -> bool:
    """Whether the client has named this very socket, so that `base_url` is certainly right."""
    has_sign = any(name in request.headers for name in (*_SIGNS, hdrs.X_FORWARDED_PROTO))
    own = request.get_extra_info("sockname")
    if has_sign or not own or request.version < (1, 1):  # nginx speaks HTTP/1.0 by default
        return False
    return request.host in (str(Address(own[0], own[1])), f"localhost:{own[1]}")


def _first(request: web.BaseRequest, name: str) -> str:
    """Each front end may add its own value; the first is the client's."""
    return request.headers.get(name, "").partition(",")[0].strip()
