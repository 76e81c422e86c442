"""Spans, as the SDK records them."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

from eagle_node.common.errors import Unavailable
from eagle_node.common.otel import Tracer
from eagle_node.common.tracing import serving, trace_headers

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
CALLER = "00f067aa0ba902b7"


def serve(parent: str, error: BaseException | None = None) -> tuple[str, tuple[ReadableSpan, ...]]:
    """A request with this ``traceparent``: the one that it sends on, and the recorded spans."""
    kept = InMemorySpanExporter()
    tracer = Tracer(SimpleSpanProcessor(kept), {})
    with suppress(type(error or Exception())), serving(tracer, "a", {"traceparent": parent}, {}):
        sent = trace_headers()["traceparent"]
        if error:
            raise error
    return sent, kept.get_finished_spans()


@pytest.mark.parametrize(
    "parent",
    [
        *("", f"00-{'0' * 32}-{CALLER}-01", f"00-{TRACE}-{CALLER}", f"ff-{TRACE}-{CALLER}-01"),
        f"00-{TRACE.upper()}-{CALLER}-01-more",
    ],
)
def test_a_malformed_traceparent_starts_a_trace(parent: str) -> None:
    """W3C Trace Context, section 3.2.2."""
    _, (recorded,) = serve(parent)
    assert recorded.parent is None


def test_an_unsampled_trace_is_propagated_but_not_recorded() -> None:
    sent, recorded = serve(f"00-{TRACE}-{CALLER}-00")
    assert (sent[3:35], sent[-3:], recorded) == (TRACE, "-00", ())


@pytest.mark.parametrize(
    ("error", "status", "text", "attributes"),
    [
        (Unavailable("silent"), StatusCode.ERROR, "silent", {"error.type": "Unavailable"}),
        (OSError("/secret/place"), StatusCode.ERROR, None, {"error.type": "OSError"}),
        (asyncio.CancelledError(), StatusCode.UNSET, None, {"eagle.cancelled": True}),
    ],
)
def test_only_expected_errors_are_recorded_with_their_message(
    error: BaseException, status: StatusCode, text: str | None, attributes: object
) -> None:
    _, (recorded,) = serve("", error)
    assert (recorded.status.status_code, recorded.status.description) == (status, text)
    assert dict(recorded.attributes or {}) == attributes
