"""Which URLs a server may lead this node to: by a redirect, a link or the realm of a challenge."""

from __future__ import annotations

import string
from collections.abc import Sequence
from urllib.parse import quote

from yarl import URL

from eagle_node.common.errors import Unavailable
from eagle_node.common.net import parse_url
from eagle_node.registry.names import authority_of

MAX_REDIRECTS = 10
"""As in containerd."""
ALLOW_PLAIN_STORAGE = "set plain-http-storage = true in its [[registry]] table"


class Downgrade(Unavailable):
    """A server with TLS leads to plain HTTP. A client may follow that itself."""


def next_url(seen: Sequence[URL], location: str, may_leave_tls: bool = False) -> URL:
    """Resolve ``location`` against the last of ``seen``. Raises `Unavailable` if it is refused.

    ``may_leave_tls`` allows a redirect to plain HTTP. The query is preserved exactly, because
    storage services sign it.
    """
    current = seen[-1]
    try:
        if not location.isprintable():
            raise ValueError
        location = quote(location, safe=string.punctuation)  # spaces and non-ASCII, as Go does
        target = current.join(parse_url(location, encoded=True)).with_fragment(None)
        if "%" in (target.raw_host or "") and ":" not in (target.raw_host or ""):
            raise ValueError
        target = target.with_user(None) if target.raw_user is not None else target
        check_redirect(
            target if may_leave_tls else current, target, f"to allow it, {ALLOW_PLAIN_STORAGE}"
        )
    except ValueError:
        raise Unavailable(f"{authority_of(current)} redirects to no usable URL") from None
    # Query and user are left out: they may contain secrets.
    trail = " -> ".join(f"{u.scheme}://{authority_of(u)}{u.raw_path}" for u in [*seen, target])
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
        raise Unavailable(f"{authority_of(source)} leads to a URL that is not HTTP; refused")
    if (source.scheme, target.scheme) == ("https", "http"):
        raise Downgrade(
            f"{authority_of(source)} leads from https to plain http at {authority_of(target)}; "
            f"{remedy}"
        )
