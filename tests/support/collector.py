"""A small trace collector that receives and records spans over OTLP/HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.support.http import web_server

TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """One span, and the node that it is from."""

    name: str
    node: str
    trace: str
    """32 hex digits."""
    span: str
    """16 hex digits."""
    parent: str
    """16 hex digits; empty for a root span."""
    kind: int
    failed: bool
    attributes: dict[str, str]


class Collector:
    """All received spans and their raw bytes."""

    def __init__(self) -> None:
        self.url = ""
        """Base URL, as ``--otlp-endpoint`` takes it."""
        self.spans: list[Span] = []
        self.raw: list[bytes] = []
        self.headers: list[dict[str, str]] = []
        """The headers of each request."""
        self._changed = asyncio.Condition()

    async def wait(
        self, name: str, *, trace: str = "", node: str = "", count: int = 1
    ) -> list[Span]:
        """The spans of this name (and trace, and node), once there are ``count``."""

        def found() -> list[Span]:
            named = (each for each in self.spans if each.name == name)
            return [each for each in named if trace in ("", each.trace) and node in ("", each.node)]

        async with self._changed, asyncio.timeout(TIMEOUT_S):
            await self._changed.wait_for(lambda: len(found()) >= count)
        return found()

    async def take(self, request: web.Request) -> web.Response:
        """``POST /v1/traces``."""
        body = await request.read()
        message = ExportTraceServiceRequest.FromString(body)
        async with self._changed:
            self.raw.append(body)
            self.headers.append(dict(request.headers))
            for resource in message.resource_spans:
                about = _attributes(resource.resource.attributes)
                for scope in resource.scope_spans:
                    self.spans += [
                        Span(
                            name=each.name,
                            node=about["service.instance.id"],
                            trace=each.trace_id.hex(),
                            span=each.span_id.hex(),
                            parent=each.parent_span_id.hex(),
                            kind=each.kind,
                            failed=each.status.code == each.status.STATUS_CODE_ERROR,
                            attributes=_attributes(each.attributes),
                        )
                        for each in scope.spans
                    ]
            self._changed.notify_all()
        return web.Response(content_type="application/x-protobuf")


@asynccontextmanager
async def collector(port: int = 0) -> AsyncIterator[Collector]:
    """A collector on loopback while the block lasts."""
    made = Collector()
    async with web_server(web.post("/v1/traces", made.take), port=port) as made.url:
        yield made


def _attributes(pairs: object) -> dict[str, str]:
    """Values as text."""
    values: dict[str, str] = {}
    for pair in pairs:  # type: ignore[attr-defined]
        kind = pair.value.WhichOneof("value")
        values[pair.key] = str(getattr(pair.value, kind)) if kind else ""
    return values
