"""The control API and its client, over real HTTP."""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from msgspec.structs import replace

from eagle_node.api.client import ApiClient, ApiRefused
from eagle_node.api.routes import BlobQuery
from eagle_node.api.schema import ClusterSummary, NodeProblem, Readiness, Status
from eagle_node.api.server import MAX_RESPONSE_BYTES, ApiError, read_token
from eagle_node.common.errors import BadDigest, Denied, Unavailable, UsageError
from eagle_node.common.tracing import request_id
from tests.support import write
from tests.support.fake_node import IMAGES, FakeNode, event, problem
from tests.support.http import get, request, web_server
from tests.support.simulated_wave import node_id

CHANGE = b'{"key": "upload-limit", "value": "1"}'
ID, TOKEN = "X-Request-Id", "s3cret"


@pytest.fixture
async def guarded() -> AsyncIterator[FakeNode]:
    async with FakeNode(token=TOKEN) as node:
        yield node


async def test_a_node_that_is_not_ready_says_why(node: FakeNode, client: ApiClient) -> None:
    reasons = ("the disk is full", "no seeder")
    node.found_problems = [problem("error", reason) for reason in reasons]
    answer = await get(f"{node.url}/readyz")
    assert (answer.status, answer.headers["Content-Type"]) == (503, "application/problem+json")
    assert answer.json()["detail"] == "the disk is full; no seeder"
    assert (await get(f"{node.url}/healthz")).status == 200
    problems = tuple(node.found_problems)
    assert await client.ready() == Readiness(ready=False, reasons=reasons, problems=problems)


@pytest.mark.parametrize("encoding", ["gzip", "identity"])
@pytest.mark.parametrize("media_type", ["text/plain", "application/openmetrics-text"])
async def test_metrics_are_negotiated(node: FakeNode, media_type: str, encoding: str) -> None:
    node.metrics.served("peers", 7)
    node.found_problems.append(NodeProblem(level="warning", subject="disk", text="", remedy=""))
    is_open = media_type != "text/plain"
    accept = f"{media_type};version=1.0.0,text/plain;q=0.5" if is_open else "*/*"
    headers = {"Accept": accept, "Accept-Encoding": encoding}
    answer = await get(f"{node.url}/metrics", headers=headers)
    assert answer.headers["Content-Type"].startswith(f"{media_type}; version=")
    assert answer.headers.get("Content-Encoding", "identity") == encoding
    assert answer.headers["Vary"] == "Accept, Accept-Encoding"
    body = gzip.decompress(answer.body) if encoding == "gzip" else answer.body
    assert b'eagle_served_bytes_total{source="peers"} 7.0' in body
    assert b'eagle_problems{subject="disk"} 1.0' in body
    assert body.endswith(b"# EOF\n") == is_open


async def test_a_question_to_all_nodes_names_those_that_only_the_tracker_lists() -> None:
    """They have static roles, as the hosts of a large site."""

    class Server(FakeNode):
        async def cluster(self) -> ClusterSummary:
            own = (await super().cluster()).nodes[0]
            return ClusterSummary(nodes=(own, replace(own, id="f" * 32)))

    async with Server(members=1, transfers=0, at=0) as server, ApiClient(server.url) as client:
        _, missing = await client.images_everywhere()
    assert missing.startswith(f"{'f' * 32}: only nodes with elected roles")


@pytest.mark.parametrize(("state", "is_named"), [("suspect", True), ("dead", False)])
async def test_a_question_to_all_nodes_names_a_suspect_one(state: str, is_named: bool) -> None:
    async with FakeNode(members=2, transfers=0, at=0) as node, ApiClient(node.url) as client:
        silent = node.members[1] = replace(node.members[1], state=state)
        node.others[silent.id] = ApiError("it does not answer", status=502)
        _, missing = await client.images_everywhere()
    assert (silent.name in missing) is is_named


async def test_a_node_gets_more_time_while_it_asks_a_frozen_tracker() -> None:
    class Server(FakeNode):
        async def cluster(self) -> ClusterSummary:
            await asyncio.sleep(1.2)
            return await super().cluster()

    async with (
        Server(members=1, transfers=0, at=0) as server,
        ApiClient(server.url, timeout_s=1) as client,
    ):
        assert (await client.cluster()).nodes


def test_a_client_for_another_node_reaches_a_third_one_through_the_first() -> None:
    assert ApiClient("http://a").of_node("b").of_node("c").url == "http://a/v1/nodes/c"


@pytest.mark.parametrize(
    ("method", "path", "status", "title"),
    [("GET", "/v1/nothing", 404, "Not Found"), ("POST", "/v1/status", 405, "Method Not Allowed")],
)
async def test_router_errors_are_problem_documents(
    node: FakeNode, method: str, path: str, status: int, title: str
) -> None:
    answer = await request(method, node.url + path)
    assert (answer.status, answer.headers["Content-Type"]) == (status, "application/problem+json")
    expected = {"type": "about:blank", "status": status, "title": title, "instance": path}
    assert answer.json().items() >= expected.items()
    assert answer.headers.get("Allow") == ("GET, HEAD" if status == 405 else None)


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (Unavailable("no"), 503),
        (UsageError("no"), 400),
        (BadDigest("no"), 400),
        (Denied("no", status=401, code="UNAUTHORIZED"), 403),
        (Denied("no", status=404, code="NAME_UNKNOWN"), 404),
    ],
)
async def test_errors_of_the_node_get_their_status(
    node: FakeNode, client: ApiClient, error: Exception, status: int
) -> None:
    node.error = error
    with pytest.raises(ApiRefused, match=f"answered {status}: no$"):
        await client.status()


async def test_the_client_distinguishes_no_server_from_a_foreign_one() -> None:
    async def foreign(request: web.Request) -> web.Response:
        return web.Response(text='{"blobs": "many"}' if request.path == "/v1/blobs" else "<html>")

    async with web_server(web.get("/v1/{_}", foreign)) as url, ApiClient(url) as client:
        for ask in (client.status, client.ready):
            with pytest.raises(Unavailable, match="not a node's API"):
                await ask()
        with pytest.raises(Unavailable, match=r"Blobs: .*\.blobs"):
            await client.blobs()
    async with ApiClient(url) as client:
        with pytest.raises(Unavailable, match="no node answers at"):
            await client.ready()


async def test_an_unknown_request_field_is_refused(node: FakeNode) -> None:
    """``node`` instead of ``nodes`` would preheat on all nodes."""
    answer = await request("POST", f"{node.url}/v1/preheat", json={"image": "a", "node": "seeders"})
    assert answer.status == 400
    assert "unknown field `node`; the fields are image, nodes, platform" in answer.json()["detail"]


async def test_only_health_readiness_and_metrics_need_no_token(guarded: FakeNode) -> None:
    guarded.found_problems = [problem("warning", "image a/b:c")]
    async with ApiClient(guarded.url) as anonymous, ApiClient(guarded.url, token=TOKEN) as client:
        with pytest.raises(ApiRefused, match="answered 401: this API needs the token"):
            await anonymous.change("upload-limit", "4")
        assert await anonymous.ready() == Readiness(ready=True, reasons=())
        assert (await get(f"{guarded.url}/healthz")).status == 200
        assert (await get(f"{guarded.url}/metrics")).status == 200
        assert (await client.ready()).problems == tuple(guarded.found_problems)
        await client.change("upload-limit", "5")
    assert guarded.changes == [("upload-limit", "5")]


@pytest.mark.parametrize(
    "shown", ["", "s3cret", "Bearer", "Bearer s3cre", "Bearer s3cret2", "Basic s3cret", "Bearer ä"]
)
async def test_a_wrong_token_is_refused(guarded: FakeNode, shown: str) -> None:
    answer = await get(f"{guarded.url}/v1/status", headers={"Authorization": shown, ID: "look-33"})
    assert (answer.status, answer.headers["WWW-Authenticate"]) == (401, 'Bearer realm="eagle-node"')
    assert answer.json()["request_id"] == answer.headers[ID] == "look-33"


async def test_without_a_token_only_loopback_names_are_accepted(node: FakeNode) -> None:
    """This prevents DNS rebinding. Tunnels arrive by another port, and by either IP version."""
    evil = ("evil.example", "evil.example:14303", "127.0.0.1.evil.example")
    for host in (*evil, "10.0.0.1", "", "[::2]:1"):
        answer = await get(f"{node.url}/v1/status", headers={"Host": host})
        assert (answer.status, "--api-token-file" in answer.text) == (403, True), host
    for host in ("localhost:14303", "127.0.0.1", "127.0.0.53:1", "[::1]:14303"):
        assert (await get(f"{node.url}/v1/status", headers={"Host": host})).status == 200, host


async def test_with_a_token_any_name_is_accepted(guarded: FakeNode) -> None:
    headers = {"Host": "node.example", "Authorization": "Bearer s3cret"}
    assert (await get(f"{guarded.url}/v1/status", headers=headers)).status == 200


async def test_errors_and_events_mask_the_token(node: FakeNode, tmp_path: Path) -> None:
    token = read_token(write(tmp_path / "token", "the-api-token\n"))
    assert token == "the-api-token"
    node.error = Unavailable(token)
    assert token not in (await get(f"{node.url}/v1/status")).text
    with node.events.subscribed() as queue:
        node.events.publish(event("log", token))
        assert token not in repr(queue.get_nowait())


async def test_cross_origin_requests_are_refused(node: FakeNode) -> None:
    url = f"{node.url}/v1/settings"
    for origin in ("https://evil.example", "null", node.url.replace("127.0.0.1", "localhost")):
        assert (await get(url, headers={"Origin": origin})).status == 403
    own = {"Origin": node.url, "Content-Type": "application/json"}
    assert (await request("POST", url, headers=own, data=CHANGE)).status == 200


@pytest.mark.parametrize(
    "media_type", ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data", ""]
)
async def test_form_content_types_are_refused(node: FakeNode, media_type: str) -> None:
    """A browser sends these types for any page without asking (CSRF)."""
    headers = {"Content-Type": media_type}
    answer = await request("POST", f"{node.url}/v1/settings", headers=headers, data=CHANGE)
    assert (answer.status, node.changes) == (415, [])
    assert "application/json" in answer.json()["detail"]


@pytest.mark.parametrize("content", [None, b"", b"\n", b"two words\n", b"\xff\n", b"two\nlines"])
def test_a_token_file_is_one_word(tmp_path: Path, content: bytes | None) -> None:
    path = tmp_path / "token"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(UsageError, match=str(path)):
        read_token(path)


async def test_every_response_has_the_callers_request_id(node: FakeNode) -> None:
    for method, path, status in (
        ("GET", "/healthz", 200),
        ("HEAD", "/v1/blobs", 200),
        ("GET", "/metrics", 200),
        ("GET", "/v1/events", 200),
        ("GET", "/v1/nothing", 404),
        ("POST", "/v1/status", 405),
        ("POST", "/v1/settings", 415),
    ):
        async with aiohttp.request(method, node.url + path, headers={ID: "look-31"}) as answer:
            assert (answer.status, answer.headers[ID]) == (status, "look-31"), path


async def test_problem_header_and_context_share_the_request_id() -> None:
    class Failing(FakeNode):
        async def status(self) -> Status:
            raise Unavailable(request_id.get())

    ids = []
    async with Failing() as node:
        for headers in ({ID: "look-32"}, {}, {ID: "no id\t"}):
            answer = await get(f"{node.url}/v1/status", headers=headers)
            assert answer.json()["request_id"] == answer.json()["detail"] == answer.headers[ID]
            ids.append(answer.headers[ID])
    assert (ids[0], len(set(ids))) == ("look-32", 3)
    assert "no id" not in ids[2]


async def test_requests_are_forwarded_unchanged(node: FakeNode, client: ApiClient) -> None:
    async with FakeNode(at=5) as other:
        node.others["host-b"], client = other.url, client.of_node("host-b")
        assert await client.status() == await other.status()
        await client.blobs(text="a b&c", sort="-size", limit=7)
        assert other.blob_query == BlobQuery(q="a b&c", sort="-size", limit=7)
        assert await client.preheat("a/b:c") == other.jobs[9]
        with pytest.raises(ApiRefused, match=r"^there is no preheat job 1$") as caught:
            await client.preheat_job(1)
        assert caught.value.status == 404


async def test_forwarded_events_are_not_buffered(node: FakeNode, client: ApiClient) -> None:
    async with FakeNode() as other:
        node.others["host-b"], client = other.url, client.of_node("host-b")
        events = client.events(on_connection=lambda: other.events.publish(event("log", "news")))
        async with aclosing(events):
            assert (await anext(events)).text == "news"


async def test_a_forwarded_request_needs_the_token_of_its_target(
    node: FakeNode, client: ApiClient, guarded: FakeNode
) -> None:
    node.others["host-b"] = guarded.url
    with pytest.raises(ApiRefused, match="needs the token") as caught:
        await client.of_node("host-b").status()
    assert caught.value.status == 401


@pytest.mark.parametrize("length", [MAX_RESPONSE_BYTES + 1, 1], ids=["too long", "broken"])
async def test_a_failed_forwarded_body_ends_the_connection(node: FakeNode, length: int) -> None:
    """The caller does not wait for its timeout."""

    async def answer(_: web.Request) -> web.Response:
        headers = {"Content-Length": str(MAX_RESPONSE_BYTES + 1)}
        (response := web.Response(body=bytes(length), headers=headers)).force_close()
        return response

    async with (
        web_server(web.get("/v1/status", answer)) as node.others["host-b"],
        ApiClient(node.url, timeout_s=3600) as client,
    ):
        with pytest.raises(Unavailable, match="no node answers"):
            await client.of_node("host-b").status()


async def test_a_frozen_node_does_not_make_the_forwarding_one_seem_absent(node: FakeNode) -> None:
    thawed = asyncio.Event()

    async def answer(_: web.Request) -> web.Response:
        await thawed.wait()
        return web.Response()

    async with (
        web_server(web.get("/v1/status", answer)) as node.others["host-b"],
        ApiClient(node.url, timeout_s=0.1) as client,
    ):
        with pytest.raises(Unavailable, match=rf"^no answer within 0\.1 s, .* through {node.url}$"):
            await client.of_node("host-b").status()
        thawed.set()


async def test_an_unreachable_node_is_named(node: FakeNode, client: ApiClient) -> None:
    node.others["host-b"] = "http://127.0.0.1:1"
    with pytest.raises(ApiRefused, match="host-b does not answer"):
        await client.of_node("host-b").status()


async def test_an_image_action_runs_on_all_live_nodes(node: FakeNode, client: ApiClient) -> None:
    """Nodes without the image are skipped, and member 9 is dead. Equal errors are listed once."""
    node.others = {node_id(n): ApiError("it is pinned", status=409) for n in (1, 3, 4, 6, 9)}
    node.others[node_id(0)] = node.url
    why = "eu-1-web-0003, eu-1-web-0006, eu-2-web-0001 and 1 more: it is pinned"
    found, missing = await client.images_everywhere("nginx")
    assert (list(found), missing) == (["eu-1-web-0000"], why)
    assert found["eu-1-web-0000"].images == (node.image_rows[IMAGES[0]],)
    with pytest.raises(Unavailable, match=f"^evicted on 1 node, failed on 4: {why}$"):
        await client.act_on_image_everywhere(IMAGES[0], "evict")
    node.others = {node_id(0): node.url}
    done = await client.act_on_image_everywhere(IMAGES[1], "pin")
    own = await client.act_on_image(IMAGES[1], "pin")
    assert done.text == f"pinned on 1 node (eu-1-web-0000: {own.text})"
    node.others.clear()
    with pytest.raises(Unavailable, match="no node has nginx in its cache"):
        await client.act_on_image_everywhere("nginx", "pin")
