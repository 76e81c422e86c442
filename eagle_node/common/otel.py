"""Exports spans to an OpenTelemetry collector. Needs the extra ``otel``.

A thread sends them from a queue that drops what a slow or dead collector does not accept.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

import requests
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, Resource
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.tracing import Attributes, SpanKind, Tracer

log = logging.getLogger(__name__)
_KINDS = {
    "server": trace.SpanKind.SERVER,
    "client": trace.SpanKind.CLIENT,
    "internal": trace.SpanKind.INTERNAL,
}
_W3C = TraceContextTextMapPropagator()


class OtelTracer:
    """A `Tracer` that passes its spans to ``processor``.

    Sampling, limits and the resource follow OpenTelemetry's own variables (``OTEL_…``).
    """

    def __init__(self, processor: SpanProcessor, about: Mapping[str, str]) -> None:
        described = dict(about)
        if name := os.environ.get("OTEL_SERVICE_NAME"):
            described[SERVICE_NAME] = name
        provider = TracerProvider(resource=Resource.create(described), shutdown_on_exit=False)
        provider.add_span_processor(processor)
        self._tracer = provider.get_tracer("eagle_node")

    def serve(self, name: str, headers: Mapping[str, str], attributes: Attributes) -> OtelSpan:
        """A span for a request with these headers; a malformed ``traceparent`` counts as none."""
        return self.start(name, "server", attributes, _W3C.extract(headers, Context()))

    def start(self, name: str, kind: SpanKind, attributes: Attributes, within: Context) -> OtelSpan:
        """A span below the one of ``within``."""
        made = self._tracer.start_span(
            name, context=within, kind=_KINDS[kind], attributes=dict(attributes)
        )
        return OtelSpan(self, made)


class OtelSpan:
    """A `Span`."""

    def __init__(self, tracer: OtelTracer, recorded: trace.Span) -> None:
        self._tracer = tracer
        self._recorded = recorded
        self._context = trace.set_span_in_context(recorded, Context())

    def child(self, name: str, kind: SpanKind, attributes: Attributes) -> OtelSpan:
        return self._tracer.start(name, kind, attributes, self._context)

    def note(self, attributes: Attributes) -> None:
        self._recorded.set_attributes(dict(attributes))

    def fail(self, error: BaseException) -> None:
        """Only an `EagleError` is recorded with its message, which has no secrets."""
        if isinstance(error, asyncio.CancelledError):
            self._recorded.set_attribute("eagle.cancelled", True)
            return
        self._recorded.set_attribute("error.type", type(error).__name__)
        description = str(error) if isinstance(error, EagleError) else None
        self._recorded.set_status(trace.StatusCode.ERROR, description)

    def headers(self) -> Mapping[str, str]:
        """``traceparent``, and ``tracestate`` if there is one."""
        carrier: dict[str, str] = {}
        _W3C.inject(carrier, self._context)
        return carrier

    def end(self) -> None:
        self._recorded.end()


PATH = "/v1/traces"
"""Relative to the collector's base URL (OTLP specification, OTLP/HTTP Request)."""


class _ExportQueue:
    """A queue of spans and the thread that empties it.

    The queue is bounded (2048 spans, ``OTEL_BSP_MAX_QUEUE_SIZE``); what does not fit is dropped, so
    a collector costs requests no time and little memory, whatever state it is in. Headers,
    certificates, compression and times follow OpenTelemetry's own variables.
    """

    def __init__(self, endpoint: str) -> None:
        self._exporter = _Exporter(endpoint)
        self.processor = BatchSpanProcessor(self._exporter)
        """Takes spans that have ended, from any thread."""

    def close(self) -> None:
        """Flush the queue, unless the collector is failing. Blocks."""
        if self._exporter.is_failing:
            self._exporter.shutdown()
        self.processor.shutdown()  # type: ignore[no-untyped-call]


class _Exporter(SpanExporter):
    """Wraps the OTLP exporter; logs when it starts and stops failing."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._session = _Session()
        self._exporter = OTLPSpanExporter(endpoint + PATH, session=self._session)
        self._closed = False
        self.is_failing = False
        """Whether the latest batch was lost."""

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Send a batch; one that is not taken within some seconds is lost."""
        if self._closed:
            return SpanExportResult.FAILURE
        result = self._exporter.export(spans)
        failed = result is not SpanExportResult.SUCCESS
        if failed and not self.is_failing:
            log.warning(
                "the trace collector at %s takes no spans: %s; they are dropped until it does",
                self._endpoint,
                self._session.outcome,
            )
        elif self.is_failing and not failed:
            log.info("the trace collector at %s takes spans again", self._endpoint)
        self.is_failing = failed
        return result

    def shutdown(self) -> None:
        """Send nothing more."""
        if not self._closed:
            self._closed = True
            self._exporter.shutdown()  # type: ignore[no-untyped-call]


class _Session(requests.Session):
    """Remembers how the latest request went.

    Ignores proxy variables: they usually point at this node.
    """

    def __init__(self) -> None:
        super().__init__()
        self.trust_env = False
        self.outcome = "nothing was sent"

    def request(self, *args: Any, **options: Any) -> requests.Response:
        try:
            response = super().request(*args, **options)
        except requests.RequestException as error:
            self.outcome = _reason(error)
            raise
        self.outcome = f"it answers {response.status_code} {response.reason}"
        return response


def _reason(error: requests.RequestException) -> str:
    match error:
        case requests.exceptions.SSLError():
            return f"TLS fails: {error}"
        case requests.exceptions.Timeout():
            return "it does not answer in time"
        case requests.exceptions.ConnectionError():
            return "it cannot be reached"
    return str(error)


_FLUSH_TIMEOUT_S = 3.0
"""Time to export the remaining spans at shutdown."""


@asynccontextmanager
async def open_tracing(endpoint: str, about: Mapping[str, str]) -> AsyncIterator[Tracer]:
    """Record spans for the collector at the base URL ``endpoint`` while the block lasts.

    ``about`` holds the resource attributes.
    """
    try:
        queue = _ExportQueue(endpoint)
        tracer = OtelTracer(queue.processor, about)
    except ValueError as error:
        raise UsageError(f"OpenTelemetry's variables (OTEL_…) are wrong: {error}") from error
    with _silence_library():
        try:
            yield tracer
        finally:
            await _close_with_timeout(queue.close)


@contextmanager
def _silence_library() -> Iterator[None]:
    """Silence the library, which logs every failure. `_Exporter` logs only changes."""
    library = logging.getLogger("opentelemetry")
    before, library.propagate = library.propagate, False
    handler = logging.NullHandler()
    library.addHandler(handler)
    try:
        yield
    finally:
        library.removeHandler(handler)
        library.propagate = before


async def _close_with_timeout(close: Callable[[], None]) -> None:
    """Run ``close`` in a daemon thread and wait up to `_FLUSH_TIMEOUT_S` for it."""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()

    def end() -> None:
        close()
        with suppress(RuntimeError):  # the loop has ended meanwhile
            loop.call_soon_threadsafe(ended.set)

    threading.Thread(target=end, name="last-spans", daemon=True).start()
    try:
        async with asyncio.timeout(_FLUSH_TIMEOUT_S):
            await ended.wait()
    except TimeoutError:
        log.info("the trace collector did not accept the last spans in time: dropped them")
