"""Request ids, and spans of the trace that a request belongs to.

A server opens the root span with `serving`. Other code finds it in a context variable and opens
child spans. Without a tracer these functions do nothing.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Literal, Protocol

from eagle_node.common.net import Address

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

    def note(self, attributes: Attributes) -> None:
        """Add attributes, or replace those of the same names."""

    def fail(self, error: BaseException) -> None:
        """Record the error or the cancellation that the operation has met."""

    def headers(self) -> Mapping[str, str]:
        """The headers that make another server's span a child of this one."""

    def end(self) -> None:
        """Stop the span's clock, and hand it to the exporter."""


class Tracer(Protocol):
    """Starts root spans. `otel` implements it, so that only that module needs OpenTelemetry."""

    def serve(self, name: str, headers: Mapping[str, str], attributes: Attributes) -> Span:
        """A span for a request with these headers."""


_current: ContextVar[Span | None] = ContextVar("span", default=None)


def serving(
    tracer: Tracer | None, name: str, headers: Mapping[str, str], attributes: Attributes
) -> AbstractContextManager[None]:
    """Run the block in the root span of a request."""
    return _within(tracer.serve(name, headers, attributes)) if tracer else nullcontext()


def span(name: str, kind: SpanKind, attributes: Attributes) -> AbstractContextManager[None]:
    """The block is a span below the current one, if there is one.

    Not for blocks that yield to a caller: an asynchronous generator shares its caller's context.
    """
    parent = _current.get()
    return _within(parent.child(name, kind, attributes)) if parent else nullcontext()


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
    return current.headers() if (current := _current.get()) else {}


@contextmanager
def _within(made: Span) -> Iterator[None]:
    token = _current.set(made)
    try:
        yield
    except BaseException as error:
        made.fail(error)
        raise
    finally:
        _current.reset(token)
        made.end()
