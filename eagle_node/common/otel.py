"""Exports spans to an OpenTelemetry collector. Needs the extra ``otel``.

A thread sends them from a bounded queue (2048 spans) that drops what a slow or dead collector does
not accept. Sampling, limits, headers and certificates follow the usual variables (``OTEL_…``).
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import requests
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.threads import start_thread
from eagle_node.common.tracing import Attributes, SpanKind

log = logging.getLogger(__name__)
_W3C = TraceContextTextMapPropagator()
_FLUSH_TIMEOUT_S = 3.0
"""Time to export the remaining spans at shutdown."""


@asynccontextmanager
async def open_tracing(endpoint: str, about: Mapping[str, str]) -> AsyncIterator[Tracer]:
    """Record spans for the collector at the base URL ``endpoint`` while the block lasts.

    ``about`` holds the resource attributes. Raises `UsageError` if a variable ``OTEL_…`` is
    invalid.
    """
    logging.getLogger("opentelemetry.util.re").addFilter(_without_header)
    queue = None
    try:
        exporter = _Exporter(endpoint)
        queue = BatchSpanProcessor(exporter)
        tracer = Tracer(queue, about)
    except (ValueError, StopIteration) as error:  # the latter for a provider that is not installed
        if queue is not None:
            queue.shutdown()  # type: ignore[no-untyped-call]
        names = ", ".join(sorted(name for name in os.environ if name.startswith("OTEL_")))
        raise UsageError(
            f"OpenTelemetry refuses a variable ({str(error) or 'unknown provider'}); correct or "
            f"unset it, among {names}"
        ) from error
    library = logging.getLogger("opentelemetry")  # it logs every failure; `_Exporter` only changes
    library.propagate = False
    library.handlers = [logging.NullHandler()]
    try:
        yield tracer
    finally:
        if exporter.is_failing:
            exporter.shutdown()
        flushed = start_thread(queue.shutdown)
        await asyncio.wait([flushed], timeout=_FLUSH_TIMEOUT_S)
        if not flushed.done():
            log.info("the trace collector did not accept the last spans in time: dropped them")


def _without_header(record: logging.LogRecord) -> bool:
    """The library logs a malformed header with its value, which is often a secret."""
    record.msg = "an entry of OTEL_EXPORTER_OTLP_HEADERS is ignored: write NAME=VALUE"
    record.args = ()
    return True


class Tracer:
    """Records spans, and passes them to ``processor``."""

    def __init__(self, processor: SpanProcessor, about: Mapping[str, str]) -> None:
        if name := OTELResourceDetector().detect().attributes.get(SERVICE_NAME):
            about = {**about, SERVICE_NAME: str(name)}
        provider = TracerProvider(resource=Resource.create(about), shutdown_on_exit=False)
        provider.add_span_processor(processor)
        self._tracer = provider.get_tracer("eagle_node")

    def serve(self, name: str, headers: Mapping[str, str], attributes: Attributes) -> Span:
        """A span for a request with these headers; a malformed ``traceparent`` counts as none."""
        sender = _W3C.extract(headers, Context())
        made = self._tracer.start_span(name, sender, trace.SpanKind.SERVER, attributes)
        return Span(self._tracer, made)


class Span:
    """A `tracing.Span` that OpenTelemetry's SDK records."""

    def __init__(self, tracer: trace.Tracer, recorded: trace.Span) -> None:
        self._tracer = tracer
        self._context = trace.set_span_in_context(recorded, Context())
        self._recorded = recorded

    def child(self, name: str, kind: SpanKind, attributes: Attributes) -> Span:
        """A span below this one, which may have ended."""
        otel_kind = trace.SpanKind[kind.upper()]
        made = self._tracer.start_span(name, self._context, otel_kind, attributes)
        return Span(self._tracer, made)

    def note(self, attributes: Attributes) -> None:
        """Add attributes, or replace those of the same names."""
        self._recorded.set_attributes(attributes)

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
        """Stop the span's clock, and hand it to the exporter."""
        self._recorded.end()


class _Exporter(SpanExporter):
    """Wraps the OTLP exporter; logs when it starts and stops failing."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._session = _Session()
        self._exporter = OTLPSpanExporter(f"{endpoint}/v1/traces", session=self._session)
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
        if options.get("verify", self.verify) is True:  # requests would use certifi's CAs
            options["verify"] = ssl.get_default_verify_paths().cafile or True
        try:
            response = super().request(*args, **options)
        except OSError as error:
            self.outcome = _reason(error)
            raise
        self.outcome = f"it answers {response.status_code} {response.reason}"
        return response


def _reason(error: OSError) -> str:
    match error:
        case requests.exceptions.SSLError():
            return f"TLS fails: {error}"
        case requests.exceptions.Timeout():
            return "it does not answer in time"
        case requests.exceptions.ConnectionError():
            return "it cannot be reached by OTLP/HTTP, whose usual port is 4318"
        case requests.exceptions.InvalidHeader():  # its text has the value, often a secret
            return "a value in OTEL_EXPORTER_OTLP_HEADERS is invalid"
    return str(error)
