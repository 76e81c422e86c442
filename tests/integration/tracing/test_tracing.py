"""Pulls as a collector sees them; a failing collector; a node without OpenTelemetry."""

from __future__ import annotations

import base64
import socket
import ssl
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from tests.support import MIB, http
from tests.support.certificates import issue
from tests.support.collector import Collector, Span, collector
from tests.support.node import ANY_PORT, EAGLE_NODE, Node
from tests.support.origin import Behaviour, Origin, scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import blob_url, pull_blob
from tests.support.registry import free_port
from tests.support.site import Site, scripted_site
from tests.support.waiting import until

SERVER, CLIENT = 2, 3
"""Kinds of spans (opentelemetry-proto, ``SpanKind``)."""
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
CALLER = "00f067aa0ba902b7"
PARENT = f"00-{TRACE}-{CALLER}-01"
SOON = {"OTEL_BSP_SCHEDULE_DELAY": "50", "OTEL_EXPORTER_OTLP_HEADERS": "x-tenant=blue"}
QUICK = SOON | {"OTEL_EXPORTER_OTLP_TIMEOUT": "0.5"}
NOWHERE = "http://127.0.0.1:1"
MAIN = "from eagle_node.cli.main import main; sys.exit(main(sys.argv[1:]))"
WITHOUT_EXTRA = (sys.executable, "-c", f"import sys; sys.modules['opentelemetry'] = None; {MAIN}")


@pytest.fixture
async def traces() -> AsyncIterator[Collector]:
    async with collector() as made:
        yield made


@pytest.fixture
async def here(tmp_path: Path, traces: Collector) -> AsyncIterator[Site[Origin]]:
    """A site whose nodes stop before the collector does."""
    async with scripted_site(tmp_path) as made:
        yield made


@pytest.fixture
async def node(here: Site[Origin], traces: Collector) -> Node:
    return await here.node("first", "--otlp-endpoint", traces.url, env=SOON)


def below(child: Span, parent: Span) -> bool:
    """Whether ``child`` is part of ``parent``."""
    return (child.trace, child.parent) == (parent.trace, parent.span)


async def request_until_logged(node: Node, text: str) -> None:
    """Make spans until the log has ``text``: with `QUICK` a busy machine may lose a batch."""

    async def is_logged() -> bool:
        await http.get(f"{node.proxy_url}/v2/")
        return text in node.log()

    await until(is_logged, what=repr(text))


async def test_a_pull_is_one_trace_over_two_nodes_and_the_registry(
    here: Site[Origin], node: Node, traces: Collector
) -> None:
    """Neither the trace context nor credentials are sent to the target of a redirect."""
    flags = (*node.pins, "--otlp-endpoint", f"{traces.url}/v1/traces")
    peer, storage = await here.node("peer", *flags, env=SOON), await here.enter(scripted_origin())
    digest = here.registry.add_random(MIB)
    storage.add(here.registry.content(digest))
    here.registry.always(digest, Behaviour(redirect=storage.url))
    headers = {"traceparent": PARENT, "tracestate": "rojo=1", "X-Request-Id": "pull-88"}
    await pull_blob(peer, digest, headers=headers | {"Authorization": "Basic YTpi"})
    peer_id, seeder_id = [(await each.status())["node"]["id"] for each in (peer, node)]
    (request,) = await traces.wait("client request", trace=TRACE, node=peer_id)
    (stream,) = await traces.wait("seeder stream", trace=TRACE, node=peer_id)
    (answer,) = await traces.wait("seeder fetch", trace=TRACE, node=seeder_id)
    (fetch,) = await traces.wait("origin fetch", trace=TRACE, node=seeder_id)
    asked = await traces.wait("registry request", trace=TRACE, node=seeder_id, count=2)
    assert (request.parent, request.kind) == (CALLER, SERVER)
    assert request.attributes["oci.digest"] == digest
    assert {each.attributes["eagle.request_id"] for each in (request, answer)} == {"pull-88"}
    assert answer.attributes["eagle.node"] == peer_id
    assert all(map(below, (stream, answer, fetch), (request, stream, answer)))
    assert all(below(each, fetch) and each.kind == CLIENT for each in asked)
    (at_origin,), (at_storage,) = here.registry.gets(digest), storage.gets(digest)
    assert at_origin.headers["traceparent"] in {f"00-{TRACE}-{each.span}-01" for each in asked}
    assert at_origin.headers["tracestate"] == "rojo=1"
    assert (here.registry.authorizations[-1], storage.authorizations) == ("Basic YTpi", [None])
    assert not any(name in at_storage.headers for name in ("traceparent", "tracestate"))


async def test_a_cache_hit_has_only_request_and_authorization_spans(
    here: Site[Origin], node: Node, traces: Collector
) -> None:
    digest = here.registry.add_random(MIB)
    await pull_blob(node, digest)
    await traces.wait("client request")
    await node.until_status(lambda status: status["cache"]["blobs"])
    await pull_blob(node, digest, headers={"traceparent": "nonsense"})
    first, second = await traces.wait("client request", count=2)
    assert first.trace != second.trace
    assert first.parent == second.parent == ""
    (check,) = await traces.wait("authorization check", trace=second.trace)
    assert below(check, second)
    names = {each.name for each in traces.spans if each.trace == second.trace}
    assert names == {second.name, check.name}


async def test_spans_have_the_status_but_no_credentials(
    here: Site[Origin], node: Node, traces: Collector
) -> None:
    """Only a 5xx is an error."""
    secret, signature = "s3cr3t-of-a-client", "s1gnature-in-a-query"
    login = base64.b64encode(f"user:{secret}".encode()).decode()
    for status in (200, 403, 404, 500):
        digest = here.registry.add_random(MIB, seed=status)
        if status != 200:
            here.registry.always(digest, Behaviour(status=status))
        url = f"{blob_url(node, digest)}&sig={signature}"
        await http.get(url, headers={"Authorization": f"Basic {login}"})
    spans = await traces.wait("client request", count=4)
    found = sorted((each.attributes["http.response.status_code"], each.failed) for each in spans)
    assert found[:3] == [("200", False), ("403", False), ("404", False)]
    assert found[3][1]
    assert not any(word.encode() in b"".join(traces.raw) for word in (secret, signature, login))


async def test_a_node_that_stops_sends_its_last_spans(
    here: Site[Origin], traces: Collector
) -> None:
    node = await here.node("a", "--otlp-endpoint", traces.url)
    await http.get(f"{node.proxy_url}/v2/")
    await node.terminate()
    assert traces.spans


async def test_collector_failure_and_recovery_are_logged_once(here: Site[Origin]) -> None:
    port = free_port()
    node = await here.node("a", "--otlp-endpoint", f"http://127.0.0.1:{port}", env=QUICK)
    for seed in range(4):
        await pull_blob(node, here.registry.add_random(MIB, seed=seed))
        await request_until_logged(node, f":{port} takes no spans: it cannot be reached")
    async with collector(port) as traces:
        await request_until_logged(node, "takes spans again")
        assert traces.headers[0]["x-tenant"] == "blue"
    assert node.log().partition("takes spans again")[0].count("takes no spans") == 1
    assert "Traceback" not in node.log()
    assert await node.terminate() == 0


async def test_a_hanging_collector_blocks_neither_pulls_nor_shutdown(here: Site[Origin]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        node = await here.node("a", "--otlp-endpoint", endpoint, env=QUICK)
        await request_until_logged(node, "it does not answer in time")
        await pull_blob(node, here.registry.add_random(MIB))
        assert await node.terminate() == 0


@pytest.mark.parametrize(
    ("program", "url", "env", "said"),
    [
        (WITHOUT_EXTRA, NOWHERE, {}, "pip install 'eagle-node[otel]'"),
        (EAGLE_NODE, NOWHERE, {"OTEL_BSP_MAX_QUEUE_SIZE": "256"}, "OTEL_BSP_MAX_QUEUE_SIZE"),
        (EAGLE_NODE, NOWHERE, {"OTEL_SPAN_LINK_COUNT_LIMIT": "x"}, "OTEL_SPAN_LINK_COUNT_LIMIT"),
        (EAGLE_NODE, "collector:4317", {}, "is not a base URL"),
        (EAGLE_NODE, "http://user:s3cr3t@collector", {}, "is not a base URL"),
    ],
)
async def test_traces_that_cannot_start_stop_a_node_only_if_its_own_option_asks_for_them(
    here: Site[Origin],
    tmp_path: Path,
    program: tuple[str, ...],
    url: str,
    env: dict[str, str],
    said: str,
) -> None:
    argv = [*program, "run", "--data-dir", str(tmp_path / "data"), *ANY_PORT]
    with pytest.raises(CommandFailed, match="status 2") as caught:
        await run([*argv, "--otlp-endpoint", url], env=env)
    assert said in str(caught.value)
    node = await here.node("a", program=program, env=env | {"OTEL_EXPORTER_OTLP_ENDPOINT": url})
    await pull_blob(node, here.registry.add_random(MIB))
    assert "OTEL_EXPORTER_OTLP_ENDPOINT is ignored" in node.log()
    assert said in node.log()
    assert "s3cr3t" not in node.log()


async def test_a_node_without_tracing_needs_no_opentelemetry(here: Site[Origin]) -> None:
    await pull_blob(await here.node("a", program=WITHOUT_EXTRA), here.registry.add_random(MIB))


@pytest.mark.parametrize(
    ("name", "value", "logged"),
    [
        ("HEADERS", "x-team: s3cr3t", "HEADERS is ignored"),
        ("HEADERS", "x-team=s3cr3t%0Ax", "HEADERS is invalid"),
        ("CERTIFICATE", "/missing.pem", "/missing.pem"),
    ],
)
async def test_a_wrong_variable_is_logged_without_secrets(
    here: Site[Origin], name: str, value: str, logged: str
) -> None:
    env = QUICK | {f"OTEL_EXPORTER_OTLP_{name}": value}
    node = await here.node("a", "--otlp-endpoint", "https://127.0.0.1:1", env=env)
    await request_until_logged(node, "takes no spans")
    assert "s3cr3t" not in node.log()
    assert logged in node.log()


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "OTEL_EXPORTER_OTLP_CERTIFICATE"])
async def test_a_collector_is_verified_by_the_given_authority_or_those_of_the_system(
    here: Site[Origin], traces: Collector, variable: str
) -> None:
    files = issue(here.directory / "tls")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    url = await here.enter(http.web_server(web.post("/v1/traces", traces.take), tls=tls))
    node = await here.node("a", "--otlp-endpoint", url, env=SOON | {variable: str(files.authority)})
    await http.get(f"{node.proxy_url}/v2/")
    await traces.wait("client request")
