"""Request ids, and spans of the trace that a request belongs to.

A server opens the root span with `serving`. Other code finds it in a context variable and opens
child spans. Without a tracer these functions do nothing.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal, Protocol

from eagle_node.common.net import Address

log = logging.getLogger(__name__)
REQUEST_ID_HEADER = "X-Request-Id"
_REQUEST_ID = re.compile(r"[A-Za-z0-9._:@/+=-]{1,64}\Z")
request_id: ContextVar[str] = ContextVar("request_id", default="")
"""Identifier of the client request being served, from proxy to seeder to origin; empty: none."""


def valid_request_id(text: str) -> str:
    """``text`` if it is safe for logs and headers, else a new id."""
    return text if _REQUEST_ID.match(text) else secrets.token_hex(8)


SpanKind = Literal["server", "client", "internal"]
Attributes = Mapping[str, str | int]
"""Span attributes. They must not contain credentials or URL queries."""
TRACE_HEADERS = ("traceparent", "tracestate")
"""W3C Trace Context."""


class Span(Protocol):
    """An operation that is recorded until `end`."""

    def child(self, name: str, kind: SpanKind, attributes: Attributes) -> Span:
        """A span below this one, which may have ended."""
        ...

    def note(self, attributes: Attributes) -> None:
        """Set attributes."""
        ...

    def fail(self, error: BaseException) -> None:
        """Record an error. Cancellation is recorded, but not as an error."""
        ...

    def headers(self) -> Mapping[str, str]:
        """`TRACE_HEADERS` for a request that belongs to it."""
        ...

    def end(self) -> None:
        """The work is done."""
        ...


class Tracer(Protocol):
    """Records spans."""

    def serve(self, name: str, headers: Mapping[str, str], attributes: Attributes) -> Span:
        """A span for a request with these headers, in its sender's trace or in a new one."""
        ...


_current: ContextVar[Span | None] = ContextVar("span", default=None)


@contextmanager
def serving(
    tracer: Tracer | None, name: str, headers: Mapping[str, str], attributes: Attributes
) -> Iterator[None]:
    """Run the block in the root span of a request."""
    with _open(tracer.serve(name, headers, attributes) if tracer is not None else None):
        yield


@contextmanager
def span(name: str, kind: SpanKind, attributes: Attributes) -> Iterator[None]:
    """The block is a span below the current one, if there is one.

    Not for blocks that yield to a caller: an asynchronous generator shares its caller's context.
    """
    parent = _current.get()
    with _open(parent.child(name, kind, attributes) if parent is not None else None):
        yield


def note(attributes: Attributes) -> None:
    """Set attributes on the current span."""
    if (current := _current.get()) is not None:
        current.note(attributes)


def note_failure(error: BaseException) -> None:
    """Record a handled error on the current span."""
    if (current := _current.get()) is not None:
        current.fail(error)


def peer_attributes(address: Address) -> Attributes:
    """The server attributes of a client span."""
    return {"server.address": address.host, "server.port": address.port}


def trace_headers() -> Mapping[str, str]:
    """Headers that propagate the current span, if there is one."""
    current = _current.get()
    return current.headers() if current is not None else {}


@contextmanager
def _open(made: Span | None) -> Iterator[None]:
    if made is None:
        yield
        return
    token = _current.set(made)
    try:
        yield
    except BaseException as error:
        made.fail(error)
        raise
    finally:
        _current.reset(token)
        made.end()
