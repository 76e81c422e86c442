"""The control API over real HTTP."""

from __future__ import annotations

import gzip
import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace
from yarl import URL

from eagle_node.api import server as forward
from eagle_node.api.client import ApiClient, ApiRefused
from eagle_node.api.events import EventLog
from eagle_node.api.routes import BlobQuery
from eagle_node.api.schema import Event, Readiness, Status
from eagle_node.api.server import ApiError, Forwarder, read_token
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.metrics import Metrics
from eagle_node.common.tracing import request_id
from tests.unit.api.documents import BLOBS, IMAGES, JOB, STATUS, FixedNode, build_api, error


@asynccontextmanager
async def served(app: web.Application) -> AsyncIterator[str]:
    """Serve ``app`` on loopback; its URL."""
    async with TestServer(app) as server:
        yield str(server.make_url("")).rstrip("/")


@asynccontextmanager
async def api(reasons: Sequence[str] = ()) -> AsyncIterator[str]:
    """The API of a node that is not ready for ``reasons``; its URL."""
    node = FixedNode(reasons)
    metrics = Metrics()
    metrics.served("peers", 7)
    async with served(build_api(node, metrics)) as url:
        yield url


async def test_the_client_reads_status_and_blobs() -> None:
    async with api() as url, ApiClient(url + "/") as client:
        assert await client.status() == STATUS
        assert await client.blobs() == BLOBS
        assert await client.ready() == Readiness(ready=True, reasons=())


async def test_a_node_that_is_not_ready_says_why() -> None:
    """``/readyz`` is a 503 problem that lists the reasons; health and status still answer."""
    async with api(["the disk is full", "no seeder"]) as url, aiohttp.ClientSession() as http:
        async with http.get(url + "/readyz") as answer:
            assert answer.status == 503
            assert answer.content_type == "application/problem+json"
            problem = await answer.json(content_type=None)
        assert problem["detail"] == "the disk is full; no seeder"
        assert problem["reasons"] == ["the disk is full", "no seeder"]
        async with http.get(url + "/healthz") as answer:
            assert answer.status == 200
        async with ApiClient(url) as client:
            ready = await client.ready()
            reasons = ("the disk is full", "no seeder")
            problems = tuple(map(error, reasons))
            assert ready == Readiness(ready=False, reasons=reasons, problems=problems)


async def test_metrics_are_prometheus_text() -> None:
    async with api() as url, aiohttp.ClientSession() as http, http.get(url + "/metrics") as answer:
        assert answer.headers["Content-Type"].startswith("text/plain; version=")
        assert 'eagle_served_bytes_total{source="peers"} 7.0' in await answer.text()


async def test_metrics_honour_accept_and_accept_encoding() -> None:
    wanted = {"Accept": "application/openmetrics-text;version=1.0.0,text/plain;q=0.5"}
    async with api() as url, aiohttp.ClientSession(auto_decompress=False) as http:
        headers = {**wanted, "Accept-Encoding": "gzip"}
        async with http.get(url + "/metrics", headers=headers) as answer:
            assert answer.headers["Content-Type"].startswith(
                "application/openmetrics-text; version=1.0.0;"
            )
            assert answer.headers["Content-Encoding"] == "gzip"
            assert answer.headers["Vary"] == "Accept, Accept-Encoding"
            reported = gzip.decompress(await answer.read()).decode()
        assert 'eagle_served_bytes_total{source="peers"} 7.0' in reported
        assert reported.endswith("# EOF\n")
        headers = {**wanted, "Accept-Encoding": "identity"}
        async with http.get(url + "/metrics", headers=headers) as answer:
            assert "Content-Encoding" not in answer.headers
            assert (await answer.text()).endswith("# EOF\n")


@pytest.mark.parametrize(
    ("method", "path", "status", "title"),
    [
        ("GET", "/v1/nothing", 404, "Not Found"),
        ("POST", "/v1/status", 405, "Method Not Allowed"),
    ],
)
async def test_router_errors_are_problem_documents(
    method: str, path: str, status: int, title: str
) -> None:
    async with (
        api() as url,
        aiohttp.ClientSession() as http,
        http.request(method, url + path) as answer,
    ):
        assert answer.status == status
        assert answer.content_type == "application/problem+json"
        problem = await answer.json(content_type=None)
        assert (problem["status"], problem["title"]) == (status, title)
        assert problem["type"] == "about:blank"
        assert problem["instance"] == path
        assert answer.headers.get("Allow", "GET, HEAD") == "GET, HEAD"


async def test_errors_of_the_node_are_problem_documents() -> None:

    class Failing(FixedNode):
        async def status(self) -> Status:
            raise Unavailable("the index is closed")

    async with served(build_api(Failing(), Metrics())) as url, ApiClient(url) as client:
        with pytest.raises(Unavailable, match="answered 503: the index is closed"):
            await client.status()


async def test_the_client_distinguishes_no_server_from_a_foreign_one(unused_tcp_port: int) -> None:
    app = web.Application()

    async def page(_: web.Request) -> web.Response:
        return web.Response(text="<html>", content_type="text/html")

    async def foreign(_: web.Request) -> web.Response:
        return web.json_response({"blobs": "many"})

    app.add_routes([web.get("/v1/status", page), web.get("/v1/blobs", foreign)])
    async with served(app) as url, ApiClient(url) as client:
        with pytest.raises(Unavailable, match="not a node's API"):
            await client.status()
        with pytest.raises(Unavailable, match=r"Blobs: .*\.blobs"):
            await client.blobs()
    async with ApiClient(f"http://127.0.0.1:{unused_tcp_port}") as client:
        with pytest.raises(Unavailable, match="no node answers at"):
            await client.ready()


async def test_an_unknown_request_field_is_refused() -> None:
    """``node`` instead of ``nodes`` would preheat on all nodes."""
    body = {"image": "nginx", "node": "seeders"}
    async with (
        api() as url,
        aiohttp.ClientSession() as http,
        http.post(url + "/v1/preheat", json=body) as answer,
    ):
        problem = await answer.json(content_type=None)
    assert answer.status == 400
    assert "unknown field `node`; the fields are image, nodes, platform" in problem["detail"]


CHANGE = b'{"key": "upload-limit", "value": "1"}'


@asynccontextmanager
async def guarded_api(token: str | None = None) -> AsyncIterator[tuple[str, FixedNode]]:
    """An API, and the node behind it, which has a warning."""
    source = FixedNode()
    source.warnings = [replace(error("image a/b:c"), level="warning")]
    async with TestServer(build_api(source, Metrics(), token=token)) as server:
        yield str(server.make_url("")).rstrip("/"), source


async def ask(
    url: str, *, headers: Mapping[str, str] | None = None, body: bytes | None = None
) -> tuple[int, dict[str, Any]]:
    """Status and document of a GET, or of a POST when there is a body."""
    method = "GET" if body is None else "POST"
    async with (
        aiohttp.ClientSession() as client,
        client.request(method, url, headers=headers, data=body) as answer,
    ):
        return answer.status, json.loads(await answer.read())


async def test_the_token_is_required_except_for_health_and_readiness() -> None:
    async with guarded_api("s3cret") as (url, source):
        async with ApiClient(url) as anonymous:
            with pytest.raises(
                ApiRefused, match="answered 401: this API needs its token"
            ) as caught:
                await anonymous.status()
            assert caught.value.status == 401
            assert await anonymous.ready() == Readiness(ready=True, reasons=())
        async with ApiClient(url, token="s3cret") as client:
            assert await client.status() == STATUS
            assert (await client.ready()).problems == tuple(source.warnings)
            await client.change("upload-limit", "5")
        assert len(source.asked) == 1


@pytest.mark.parametrize(
    "shown", ["", "s3cret", "Bearer", "Bearer s3cre", "Bearer s3cret2", "Basic s3cret", "Bearer ä"]
)
async def test_a_wrong_token_is_refused(shown: str) -> None:
    async with guarded_api("s3cret") as (url, _):
        status, problem = await ask(f"{url}/v1/status", headers={"Authorization": shown})
        assert (status, problem["title"]) == (401, "Unauthorized")


@pytest.mark.parametrize(
    "host",
    ["evil.example", "evil.example:43003", "127.0.0.1.evil.example", "10.0.0.1", "", "[::2]:1"],
)
async def test_without_a_token_only_loopback_names_are_accepted(host: str) -> None:
    """This prevents DNS rebinding."""
    async with guarded_api() as (url, _):
        status, problem = await ask(f"{url}/v1/status", headers={"Host": host})
        assert status == 403
        assert "--api-token-file" in problem["detail"]


@pytest.mark.parametrize("host", ["localhost:43003", "127.0.0.1", "127.0.0.53:1", "[::1]:43003"])
async def test_loopback_has_many_names(host: str) -> None:
    """Tunnels and port forwards arrive by another port, and by either family."""
    async with guarded_api() as (url, _):
        assert (await ask(f"{url}/v1/status", headers={"Host": host}))[0] == 200


async def test_cross_origin_requests_are_refused() -> None:
    async with guarded_api() as (url, source):
        own = {"Origin": url, "Content-Type": "application/json"}
        for origin in ("https://evil.example", "null", url.replace("127.0.0.1", "localhost")):
            status, _ = await ask(f"{url}/v1/settings", headers={**own, "Origin": origin})
            assert status == 403
        assert (await ask(f"{url}/v1/settings", headers=own, body=CHANGE))[0] == 200
        assert len(source.asked) == 1


@pytest.mark.parametrize(
    "content_type", ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data", ""]
)
async def test_form_content_types_are_refused(content_type: str) -> None:
    """A browser sends these types for any page without asking (CSRF)."""
    async with guarded_api() as (url, source):
        headers = {"Content-Type": content_type}
        status, problem = await ask(f"{url}/v1/settings", headers=headers, body=CHANGE)
        assert status == 415
        assert "application/json" in problem["detail"]
        assert source.asked == []


@pytest.mark.parametrize("content", [None, b"", b"\n", b"two words\n", b"\xff\n", b"two\nlines"])
def test_an_empty_token_file_is_an_error(tmp_path: Path, content: bytes | None) -> None:
    path = tmp_path / "token"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(UsageError, match=str(path)):
        read_token(path)


def test_a_token_file_is_one_line(tmp_path: Path) -> None:
    """The final newline is optional."""
    path = tmp_path / "token"
    path.write_text("s3cret\n")
    assert read_token(path) == "s3cret"


HEADER = "X-Request-Id"


class Naming(FixedNode):
    """Notes what the request is called while it is worked on, then fails."""

    def __init__(self) -> None:
        super().__init__()
        self.names: list[str] = []

    async def status(self) -> Status:
        self.names.append(request_id.get())
        raise Unavailable("the index is closed")


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/healthz", 200),
        ("HEAD", "/v1/blobs", 200),
        ("GET", "/metrics", 200),
        ("GET", "/v1/events", 200),
        ("GET", "/v1/nothing", 404),
        ("POST", "/v1/status", 405),
        ("POST", "/v1/settings", 415),
    ],
)
async def test_every_response_has_the_callers_request_id(
    method: str, path: str, status: int
) -> None:
    app = build_api(FixedNode(), Metrics())
    async with (
        TestServer(app) as server,
        aiohttp.ClientSession() as http,
        http.request(method, server.make_url(path), headers={HEADER: "look-31"}) as answer,
    ):
        assert (answer.status, answer.headers[HEADER]) == (status, "look-31")


async def test_problem_header_and_context_share_the_request_id() -> None:
    source = Naming()
    async with (
        TestServer(build_api(source, Metrics())) as server,
        aiohttp.ClientSession() as http,
    ):
        url = server.make_url("/v1/status")
        for headers in ({HEADER: "look-32"}, {}, {HEADER: "no id\t"}):
            async with http.get(url, headers=headers) as answer:
                problem = json.loads(await answer.read())
                assert problem["request_id"] == answer.headers[HEADER] == source.names[-1]
    assert source.names[0] == "look-32"
    assert len(set(source.names)) == 3
    assert "no id" not in source.names[2]


async def test_an_unauthorized_response_has_a_request_id() -> None:
    app = build_api(FixedNode(), Metrics(), token="secret")
    async with (
        TestServer(app) as server,
        aiohttp.ClientSession() as http,
        http.get(server.make_url("/v1/status"), headers={HEADER: "look-33"}) as answer,
    ):
        assert answer.status == 401
        assert (await answer.json(content_type=None))["request_id"] == "look-33"
        assert answer.headers[HEADER] == "look-33"


class OneOther:
    """The only other node is at ``url``."""

    def __init__(self, session: aiohttp.ClientSession, url: URL) -> None:
        self._forwarder = Forwarder(session)
        self._url = url

    async def ask(self, node: str, path: str, request: web.Request) -> web.StreamResponse:
        """Whatever it is called."""
        return await self._forwarder.forward(request, self._url.joinpath(path), to=node)


@asynccontextmanager
async def before(
    app: web.Application, *, kind: type[OneOther] = OneOther, node: FixedNode | None = None
) -> AsyncIterator[ApiClient]:
    """A client of ``node``, which asks ``app`` for all others."""
    async with (
        TestServer(app) as other,
        aiohttp.ClientSession(auto_decompress=False) as session,
        TestServer(
            build_api(
                node or FixedNode(), Metrics(), ask_node=kind(session, other.make_url("")).ask
            )
        ) as first,
        ApiClient(str(first.make_url(""))) as client,
    ):
        yield client


@asynccontextmanager
async def through(app: web.Application) -> AsyncIterator[ApiClient]:
    """A client of ``app``, which is asked through a node."""
    async with before(app) as client:
        yield client.of_node("host-b")


async def test_requests_are_forwarded_to_another_node_unchanged() -> None:
    source = FixedNode()
    async with through(build_api(source, Metrics())) as client:
        assert await client.status() == STATUS
        await client.blobs(text="a b&c", sort="-size", limit=7)
        assert source.asked == [BlobQuery(q="a b&c", sort="-size", limit=7)]
        assert (await client.preheat("a/b:c")).id == JOB.id
        with pytest.raises(ApiRefused, match="there is no preheat job 8") as caught:
            await client.preheat_job(8)
        assert caught.value.status == 404


class SixMembers(FixedNode):
    """They are called host-0 to host-5; the last one is dead."""

    async def status(self) -> Status:
        """With all of them."""
        (one,) = STATUS.cluster.members
        members = [replace(one, id=f"n{n}", name=f"host-{n}") for n in range(5)]
        members.append(replace(one, id="n5", name="host-5", state="dead"))
        return replace(STATUS, cluster=replace(STATUS.cluster, members=tuple(members)))


class OneAgrees(OneOther):
    """Only the first node performs actions; all but the last list their images."""

    async def ask(self, node: str, path: str, request: web.Request) -> web.StreamResponse:
        """As the node ``node`` would answer."""
        if node == "n4":
            raise ApiError("it is not in the cache", status=404)
        if node != "n0" and request.method == "POST":
            raise ApiError("it is pinned", status=409)
        return await super().ask(node, path, request)


async def test_an_image_action_runs_on_all_nodes() -> None:
    """Nodes without the image are skipped. Equal errors are listed once."""
    app = build_api(FixedNode(), Metrics())
    async with before(app, kind=OneAgrees, node=SixMembers()) as client:
        found, missing = await client.images_everywhere("a/b")
        assert (list(found), missing) == (["host-0", "host-1", "host-2", "host-3"], "")
        assert set(found.values()) == {IMAGES}
        with pytest.raises(Unavailable) as caught:
            await client.act_on_image_everywhere("a/b:c", "evict")
    why = "host-1, host-2, host-3: it is pinned"
    assert str(caught.value) == f"evicted on 1 node, failed on 3: {why}"


async def test_forwarded_events_are_not_buffered() -> None:
    events = EventLog()
    async with (
        through(build_api(FixedNode(), Metrics(), events=events)) as client,
        aclosing(client.events(on_connection=lambda: events.publish(NEWS))) as heard,
    ):
        assert (await anext(heard)).text == "it rains"


NEWS = Event(kind="log", subject="", text="it rains")


async def test_a_forwarded_request_needs_the_token_of_its_target() -> None:
    async with through(build_api(FixedNode(), Metrics(), token="secret")) as client:
        with pytest.raises(ApiRefused, match="needs its token") as caught:
            await client.status()
        assert caught.value.status == 401


async def test_an_oversized_forwarded_response_is_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward, "MAX_RESPONSE_BYTES", 100_000)

    async def endless(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        while True:
            await response.write(bytes(10_000))

    app = web.Application()
    app.router.add_get("/v1/status", endless)
    async with through(app) as client:
        with pytest.raises(Unavailable, match="no node answers"):
            await client.status()


async def test_an_unreachable_node_is_named_in_the_error(unused_tcp_port: int) -> None:
    gone = URL(f"http://127.0.0.1:{unused_tcp_port}")
    async with aiohttp.ClientSession() as session:
        app = build_api(FixedNode(), Metrics(), ask_node=OneOther(session, gone).ask)
        async with TestServer(app) as server, ApiClient(str(server.make_url(""))) as client:
            with pytest.raises(ApiRefused, match="host-b does not answer"):
                await client.of_node("host-b").status()
