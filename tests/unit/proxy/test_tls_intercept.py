"""Parsing CONNECT, the intercept policy, and intercepted connections."""

from __future__ import annotations

import asyncio
import datetime
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st
from yarl import URL

from eagle_node.common.dial import DialPolicy
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.common.net import Address
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig, TunnelPolicy, parse_pattern, parse_target
from eagle_node.proxy.tls_intercept import ConnectHandler, InterceptPolicy, parse_head
from eagle_node.registry.endpoints import LOOP_HEADER, loop_token
from eagle_node.registry.names import BadName
from eagle_node.security.local_ca import LocalCa, create, mark_trusted, save
from tests.support.http import Response
from tests.support.layers import random_bytes
from tests.support.origin import NAME
from tests.support.waiting import until
from tests.unit.proxy.builders import (
    RunningProxy,
    Start,
    Streams,
    echo_line,
    greet,
    head,
    listening,
    oci_error,
    read_response,
    reset,
    socket_pair,
)

HTTPS = RegistryConfig(name="one.test", url="https://10.0.0.5:5000/harbor/")
PLAIN = RegistryConfig(name="two.test:8443", url="http://127.0.0.1:5000")
BLOB = random_bytes(600_000)
BLOB_PATH = f"/v2/team/app/blobs/{digest_of(BLOB)}"
TARGET = f"{NAME}:443"
PING, GET_BLOB = head("GET", "/v2/", host=NAME), head("GET", BLOB_PATH, host=NAME)
HELLO = b"\x16\x03\x01\x02\x00\x01\x00"
labels = st.from_regex(r"[a-z0-9]([a-z0-9-]{0,8}[a-z0-9])?", fullmatch=True)
names = st.lists(labels).map(lambda each: ".".join([*each, "test"]))
targets = st.builds(Address, names | st.ip_addresses().map(str), st.integers(1, 65535))


@pytest.mark.parametrize(
    ("sent", "target"),
    [
        (b"CONNECT ghcr.io:443 HTTP/1.1\r\nHost: ghcr.io:443\r\n\r\n", ("ghcr.io", 443)),
        (b"CONNECT GHCR.io.:5000 HTTP/1.0\r\n\r\n", ("ghcr.io", 5000)),
        (b"CONNECT [2001:DB8:0::7]:443 HTTP/1.1\r\nX-Y:\r\n\r\n", ("2001:db8::7", 443)),
        (b"CONNECT 10.0.0.5:65535 HTTP/1.1\r\na: b\r\nc: \xe9\r\n\r\n", ("10.0.0.5", 65535)),
    ],
)
def test_a_target_is_host_and_port(sent: bytes, target: tuple[str, int]) -> None:
    """Names in lower case without the root's dot, addresses in their usual form."""
    assert parse_head(sent) == Address(*target)


@pytest.mark.parametrize(
    "sent",
    [
        *(head("CONNECT", f"ghcr.io{port}") for port in ("", ":", ":0", ":65536")),
        *(head("CONNECT", f"{host}:443") for host in ("", "ghcr..io", "1.2.3", "[::1", "::1")),
        *(head("CONNECT", f"{odd}ghcr.io:443") for odd in ("https://", "user@", "\0", " ")),
        head("CONNECT", "ghcr.io:443", "no colon"),
        head("CONNECT", "ghcr.io:443", " folded: x"),
        head("CONNECT", "a" * 400 + ":443"),
        b"CONNECT ghcr.io:443 HTTP/2\r\n\r\n",
        b"CONNECT ghcr.io:443 HTTP/1.1\nHost: x\n\n",
    ],
)
def test_an_invalid_head_is_a_400(sent: bytes) -> None:
    with pytest.raises(BadName) as caught:
        parse_head(sent)
    assert caught.value.status == 400


@given(
    st.sampled_from([b"", b"CONNECT ", b"CONNECT a.test:1 HTTP/1.1\r\n"]), st.binary(max_size=200)
)
def test_any_bytes_are_parsed_or_refused(prefix: bytes, data: bytes) -> None:
    with suppress(BadName):
        target = parse_head(prefix + data)
        assert parse_target(str(target)) == target


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("ghcr.io", "ghcr.io:443", "ghcr.io:5000 x.ghcr.io:443"),
        ("GHCR.IO:443", "ghcr.io:443", ""),
        ("*.a.com", "x.a.com:443 x.y.a.com:443", "a.com:443 bada.com:443 10.0.0.5:443"),
        ("*.a.com:5000", "x.a.com:5000", "x.a.com:443"),
        ("[2001:db8:0::7]:5000", "[2001:db8::7]:5000", ""),
        ("10.0.0.5:5000", "10.0.0.5:5000", ""),
        ("localhost:5000", "localhost:5000", ""),
    ],
)
def test_a_pattern_is_a_host_at_a_port(pattern: str, matching: str, others: str) -> None:
    """Without a port, HTTPS's; a wildcard is every name below the domain, and not itself."""
    parsed, hosts = parse_pattern(pattern), f"{matching} {others}".split()
    assert [each for each in hosts if parsed.matches(parse_target(each))] == matching.split()
    assert parse_pattern(str(parsed)) == parsed


@pytest.mark.parametrize(
    "text", ["", "*", "*.com", "*.10.0.0.5", "a.*.b", "https://a.test", "a.test/x", "a:0", "a b"]
)
def test_a_pattern_cannot_match_all_hosts_or_a_top_level_domain(text: str) -> None:
    with pytest.raises(ValueError, match="is not a host pattern"):
        parse_pattern(text)


@given(targets, targets)
def test_every_host_and_port_is_a_target_and_its_own_pattern(one: Address, other: Address) -> None:
    pattern = parse_pattern(str(one))
    assert parse_head(head("CONNECT", str(one))) == one
    assert pattern.matches(one)
    assert pattern.matches(other) == (one == other)
    assert parse_pattern(str(pattern)) == pattern


def policy_of(*patterns: str, **options: Any) -> InterceptPolicy:
    listed = tuple(map(parse_pattern, patterns))
    return InterceptPolicy(Config(registry=(HTTPS, PLAIN), intercept_host=listed, **options))


def test_configured_registries_are_intercepted_by_name_and_https_url_without_a_list() -> None:
    assert list(map(str, policy_of().patterns)) == ["one.test", "10.0.0.5:5000", "two.test:8443"]
    assert list(map(str, policy_of("ghcr.io").patterns)) == ["ghcr.io"]


@pytest.mark.parametrize(
    ("listen", "tunnels", "is_open"),
    [
        ("127.0.0.1", TunnelPolicy.AUTO, True),
        ("::1", TunnelPolicy.AUTO, True),
        ("0.0.0.0", TunnelPolicy.AUTO, False),
        ("0.0.0.0", TunnelPolicy.ANY, True),
        ("127.0.0.1", TunnelPolicy.INTERCEPTED, False),
        ("127.0.0.1", TunnelPolicy.NONE, False),
    ],
)
def test_a_proxy_on_a_public_address_is_not_an_open_proxy_by_default(
    listen: str, tunnels: TunnelPolicy, is_open: bool
) -> None:
    policy = policy_of(proxy_listen=Address(listen, 43002), allow_connect=tunnels)
    assert policy.may_tunnel_others is is_open
    assert policy.may_tunnel_listed is (tunnels is not TunnelPolicy.NONE)


@pytest.mark.parametrize(
    ("target", "registry", "base"),
    [
        (("one.test", 443), "one.test", HTTPS.url),
        (("10.0.0.5", 5000), "10.0.0.5:5000", "https://10.0.0.5:5000"),
        (("two.test", 8443), "two.test:8443", PLAIN.url),
        (("two.test", 443), "two.test", "https://two.test"),
        (("registry-1.docker.io", 443), "docker.io", "https://registry-1.docker.io"),
        (("2001:db8::7", 5000), "[2001:db8::7]:5000", "https://[2001:db8::7]:5000"),
        (("under_score.test", 443), None, "https://under_score.test"),
    ],
)
def test_an_intercepted_host_maps_to_its_configured_registry(
    target: tuple[str, int], registry: str | None, base: str
) -> None:
    opened = policy_of().intercepted_host(Address(*target))
    assert (opened.registry, opened.base) == (registry, URL(base))


def test_a_wildcard_lifts_the_address_check_for_no_host() -> None:
    policy = policy_of("exact.test", "*.corp.test")
    hosts = ("exact.test", "corp.test", "a.corp.test")
    assert [policy.is_configured(Address(host, 443)) for host in hosts] == [True, False, False]


def test_an_unconfigured_intercepted_host_can_be_excluded_from_caching() -> None:
    policy = policy_of("ghcr.io", only_configured_registries=True)
    opened = policy.intercepted_host(Address("ghcr.io", 443))
    assert (opened.registry, opened.base) == (None, URL("https://ghcr.io"))


def test_the_host_header_must_match_the_intercepted_host() -> None:
    is_host = policy_of().intercepted_host(Address("one.test", 443)).is_host
    assert all(map(is_host, ("one.test", "ONE.test:443", "one.test.")))
    assert not any(map(is_host, ("one.test:80", "two.test", "", "one.test:443:1")))


@pytest.mark.parametrize(
    ("sent", "status", "reason"),
    [
        (head("CONNECT", "nowhere.invalid:443"), 504, "cannot be looked up"),
        (head("CONNECT", "127.0.0.1:1"), 502, "connect to 127.0.0.1:1: Connection refused\n"),
        (head("CONNECT", "http://x/"), 400, "invalid CONNECT target"),
        (head("CONNECT", "evil\xff.test:443"), 400, "expected CONNECT"),
        pytest.param(b"CONNECT " + b"x" * 20_000, 400, "expected CONNECT", id="long"),
    ],
)
async def test_a_failed_connect_has_its_reason(
    proxy: RunningProxy, sent: bytes, status: int, reason: str
) -> None:
    found, text = await proxy.refusal(sent)
    assert (found, reason in text) == (status, True)
    assert (await proxy.get("/v2/")).status == 200


@pytest.mark.parametrize(
    ("tunnels", "target", "reason"),
    [
        (TunnelPolicy.INTERCEPTED, "other.test:443", "--intercept-host other.test:443"),
        (TunnelPolicy.NONE, TARGET, "no local CA"),
    ],
)
async def test_tunnels_may_be_forbidden(
    start: Start, tunnels: TunnelPolicy, target: str, reason: str
) -> None:
    status, text = await (await start(allow_connect=tunnels)).refusal(head("CONNECT", target))
    assert (status, reason in text) == (403, True)


def new_ca(host: str = NAME, path: Path | None = None) -> LocalCa:
    """A CA for ``host``. With a ``path``, the proxy intercepts with it."""
    ca = create([host], now=datetime.datetime.now(datetime.UTC))
    if path is not None:
        save(ca, path)
        mark_trusted(ca, path)
    return ca


def trusting(ca: LocalCa) -> ssl.SSLContext:
    return ssl.create_default_context(cadata=ca.pem.decode())


class Client:
    """Trusts the proxy's CA for ``host``, which is made while the proxy runs."""

    def __init__(self, proxy: RunningProxy, host: str = NAME) -> None:
        self.proxy, self.tls = proxy, trusting(new_ca(host, proxy.ca_file))

    async def connect(self, target: str = TARGET, server_name: str = NAME) -> Streams:
        reader, writer = await self.proxy.tunnel(target)
        self.tls.check_hostname = bool(server_name)
        await writer.start_tls(self.tls, server_hostname=server_name)
        return reader, writer

    async def send(self, request: bytes) -> Response:
        reader, writer = await self.connect()
        writer.write(request)
        return await read_response(reader)

    async def request(self, method: str, path: str, **options: Any) -> Response:
        url = URL(f"https://{NAME}{path}", encoded=True)
        return await self.proxy.request(method, url, ssl=self.tls, **options)


@pytest.fixture
async def client(proxy: RunningProxy) -> Client:
    await proxy.node.add(BLOB)
    return Client(proxy)


@pytest.mark.parametrize(
    ("ca_host", "first", "remedy"),
    [("", b"\x16", "ca init"), ("other.test", b"\x16", "--replace"), ("127.0.0.1", b"GET", "")],
    ids=["no CA", "a CA for other hosts", "not TLS"],
)
async def test_what_cannot_be_intercepted_is_tunnelled_and_reported(
    start: Start, ca_host: str, first: bytes, remedy: str
) -> None:
    async with listening(echo_line) as target:
        proxy = await start(intercept_host=(parse_pattern(target),))
        if ca_host:
            new_ca(ca_host, proxy.ca_file)
        for _ in range(2):
            reader, writer = await proxy.tunnel(target)
            writer.write(first + b"\n")
            assert await reader.read() == first + b"\n"
    assert by_label(proxy.metrics.connects) == {"tunnelled": 2}
    is_right = [target in each.text and remedy in each.remedy for each in proxy.problems()]
    assert is_right == ([True] if remedy else [])


async def test_the_tunnel_of_a_node_of_this_cluster_is_not_reported(start: Start) -> None:
    """That node shares what it gets."""
    async with listening(echo_line) as target:
        proxy = await start(intercept_host=(parse_pattern(target),))
        reader, writer = await proxy.send(
            head("CONNECT", target, f"{LOOP_HEADER}: {loop_token(Config())}")
        )
        writer.write(b"a\n")
        assert (await reader.read()).endswith(b"established\r\n\r\na\n")
    assert not proxy.problems()


async def test_without_tunnels_a_client_that_speaks_no_tls_is_disconnected(start: Start) -> None:
    proxy = await start(allow_connect=TunnelPolicy.NONE)
    new_ca(NAME, proxy.ca_file)
    reader, _ = await proxy.tunnel(TARGET, early=b"GET")
    with suppress(ConnectionResetError):
        assert await reader.read() == b""
    assert by_label(proxy.metrics.connects) == {"refused": 1}


async def test_a_client_that_sends_nothing_is_tunnelled_after_a_timeout(tmp_path: Path) -> None:
    new_ca("127.0.0.1", tmp_path / "local-ca.pem")
    async with listening(greet) as target:
        config = Config(intercept_host=(parse_pattern(target),), data_dir=tmp_path)
        options: Any = {"targets": DialPolicy(), "proxy_to": lambda _: None, "hello_s": 0.05}
        handler = ConnectHandler(config, Metrics(), lambda _: asyncio.Protocol(), **options)
        client, transport = await socket_pair()
        handler.begin(transport, head("CONNECT", target))
        reader, writer = await asyncio.open_connection(sock=client)
        assert (await reader.read()).endswith(b"established\r\n\r\n220 hello\r\n")
        writer.close()
        await handler.aclose()


@pytest.mark.parametrize("tunnels", [TunnelPolicy.ANY, TunnelPolicy.NONE])
@pytest.mark.parametrize("listed", [["a.test"], []])
async def test_only_an_intercept_list_without_a_ca_is_logged_at_the_start(
    start: Start, caplog: pytest.LogCaptureFixture, listed: list[str], tunnels: TunnelPolicy
) -> None:
    patterns = tuple(map(parse_pattern, listed))
    await start(intercept_host=patterns, registry=(HTTPS,), allow_connect=tunnels)
    assert caplog.text.count("ca init") == len(listed)


async def test_a_ca_is_used_once_it_is_trusted(proxy: RunningProxy) -> None:
    """Until it is installed, clients would fail. They are tunnelled, here to no address."""
    save(ca := new_ca(), proxy.ca_file)
    assert (await proxy.refusal(head("CONNECT", TARGET)))[0] == 504
    (problem,) = proxy.problems()
    assert "ca trust" in problem.remedy
    mark_trusted(ca, proxy.ca_file)
    assert (await proxy.request("GET", f"https://{NAME}/v2/", ssl=trusting(ca))).status == 200
    assert not proxy.problems()
    save(new_ca(), proxy.ca_file)
    assert (await proxy.refusal(head("CONNECT", TARGET)))[0] == 504


async def test_a_marked_host_is_intercepted_on_its_port_only(proxy: RunningProxy) -> None:
    """No option names it, and it is marked while the proxy runs. It serves the check image."""
    ca = new_ca("other.test", proxy.ca_file)
    assert (await proxy.refusal(head("CONNECT", "other.test:5000")))[0] == 504
    mark_trusted(ca, proxy.ca_file, [Address("other.test", 5000)])
    url = f"https://other.test:5000/v2/eagle-node/mirror-check/manifests/check-{'0' * 16}"
    assert (await proxy.request("GET", url, ssl=trusting(ca))).status == 200
    assert (await proxy.refusal(head("CONNECT", "other.test:443")))[0] == 504


async def test_blobs_and_ranges_come_from_the_cache(proxy: RunningProxy, client: Client) -> None:
    assert (await client.request("GET", BLOB_PATH)).body == BLOB
    ranges = await client.request("GET", BLOB_PATH, headers={"Range": "bytes=5-9,-3"})
    assert BLOB[5:10] in ranges.body
    assert (proxy.origin.requests, by_label(proxy.metrics.connects)) == ([], {"intercepted": 1})


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", "/v2/", b""),
        ("GET", "/v2/team/app/tags/list?n=1&last=a%2Fb", b""),
        ("GET", "/token?service=x", b""),
        pytest.param("POST", "/v2/team/app/blobs/uploads/", BLOB, id="upload"),
    ],
)
async def test_other_requests_are_forwarded_with_their_credentials(
    client: Client, method: str, path: str, body: bytes
) -> None:
    token = {"Authorization": "Bearer secret"}
    assert (await client.request(method, path, headers=token, data=body or None)).text == path
    (seen,) = client.proxy.origin.requests
    assert (seen.method, seen.body) == (method, body)
    assert seen.headers["Authorization"] == token["Authorization"]


async def test_links_lead_back_to_the_name_that_the_client_knows(start: Start) -> None:
    """An upload goes on where it began, though the registry is reached elsewhere."""

    def links(base: str) -> dict[str, str]:
        link = f'<{base}/v2/_catalog?last=b>; rel="next", <https://else.test/>; rel=x'
        return {"Location": f"{base}/v2/app/blobs/uploads/1?state=x", "Link": link}

    async def registry(request: web.Request) -> web.StreamResponse:
        return web.Response(status=202, headers=links(f"http://{request.host}"))

    answer = await Client(await start(registry)).request("POST", "/v2/app/blobs/uploads/")
    assert {name: answer.headers[name] for name in ("Location", "Link")} == links(f"https://{NAME}")


async def test_requests_may_be_pipelined(client: Client) -> None:
    reader, writer = await client.connect()
    writer.write(GET_BLOB + PING + GET_BLOB)
    assert [(await read_response(reader)).body for _ in range(3)] == [BLOB, b"/v2/", BLOB]


async def test_expect_100_continue_is_answered(client: Client) -> None:
    """curl sends it before large uploads."""
    reader, writer = await client.connect()
    writer.write(head("PUT", "/v2/a/b", "Content-Length: 4", "Expect: 100-continue", host=NAME))
    assert (await read_response(reader)).status == 100
    writer.write(b"body")
    assert (await read_response(reader)).status == 200
    assert client.proxy.origin.requests[0].body == b"body"


@pytest.mark.parametrize(
    ("sent", "status", "code"),
    [
        (head("GET", "/v2/", host="other.test"), 421, "NAME_INVALID"),
        (head("GET", "/v2/", host=f"{NAME}:8443"), 421, "NAME_INVALID"),
        (head("GET", f"https://{NAME}/v2/", host=NAME), 400, "NAME_INVALID"),
        (head("CONNECT", TARGET, host=NAME), 501, "UNSUPPORTED"),
    ],
)
async def test_a_request_for_another_host_is_refused(
    client: Client, sent: bytes, status: int, code: str
) -> None:
    assert oci_error(await client.send(sent)) == (status, code)
    assert not client.proxy.origin.requests


async def test_sni_of_another_host_gets_an_alert(client: Client) -> None:
    with pytest.raises(ssl.SSLError, match=r"(?i)unrecognized.name"):
        await client.connect(server_name="other.test")


async def test_without_sni_the_certificate_is_that_of_the_target(client: Client) -> None:
    reader, writer = await client.connect(server_name="")
    assert writer.get_extra_info("peercert")["subjectAltName"] == (("DNS", NAME),)
    writer.write(f"GET /v2/ HTTP/1.0\r\nHost: {NAME}\r\n\r\n".encode())
    assert (await read_response(reader)).status == 200


async def test_ip_addresses_can_be_intercepted(start: Start) -> None:
    client = Client(await start(intercept_host=(parse_pattern("[::1]:5000"),)), "::1")
    _, writer = await client.connect("[0::1]:5000", "::1")
    (name,) = writer.get_extra_info("peercert")["subjectAltName"]
    assert name == ("IP Address", "0:0:0:0:0:0:0:1")


@pytest.mark.parametrize(("offered", "chosen"), [(["h2"], None), (["h2", "http/1.1"], "http/1.1")])
async def test_http2_is_never_chosen_and_its_preface_is_a_400(
    client: Client, offered: list[str], chosen: str | None
) -> None:
    client.tls.set_alpn_protocols(offered)
    reader, writer = await client.connect()
    assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == chosen
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
    assert (await read_response(reader)).status == 400
    assert (await client.send(PING)).status == 200


async def test_clients_that_do_not_trust_the_ca_cause_one_warning(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        _, writer = await client.proxy.tunnel(TARGET)
        with pytest.raises(ssl.SSLError):
            await writer.start_tls(trusting(new_ca()), server_hostname=NAME)
    await until(lambda: ["ca trust" in each.remedy for each in client.proxy.problems()] == [True])
    assert (await client.send(PING)).status == 200  # after the alerts of the others
    assert not client.proxy.problems()
    assert [NAME in each for each in caplog.messages if "ca trust" in each] == [True]


async def test_an_invalid_tls_record_gets_a_fatal_alert(client: Client) -> None:
    reader, _ = await client.proxy.tunnel(TARGET, early=b"\x16\x03\x01\x00\x05hello")
    record = await reader.read()
    assert (record[0], record[5]) == (0x15, 2)


@pytest.mark.parametrize(
    "garbage",
    [b"\x16" + bytes(5000), b"\x16\x03\x01\xff\xff" + b"x" * 70_000],
    ids=["zeros", "long"],
)
async def test_garbage_in_place_of_tls_ends_only_its_connection(
    client: Client, garbage: bytes
) -> None:
    reader, writer = await client.proxy.tunnel(TARGET, early=garbage)
    writer.write_eof()
    with suppress(ConnectionResetError):
        assert (await reader.read())[:1] in (b"", b"\x15")
    assert (await client.send(PING)).status == 200


@pytest.mark.parametrize("sent", [HELLO, GET_BLOB[:-2], GET_BLOB], ids=["hello", "head", "body"])
async def test_the_proxy_survives_a_reset(client: Client, sent: bytes) -> None:
    reader, writer = await (client.proxy.tunnel(TARGET) if sent == HELLO else client.connect())
    writer.write(sent)
    await reader.readexactly(1000 if sent == GET_BLOB else 0)
    reset(writer)
    assert (await client.send(PING)).status == 200


async def test_a_hello_may_come_in_pieces(client: Client) -> None:
    """A ClientHello with post-quantum keys spans several packets."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = client.tls.wrap_bio(to_client, to_server, server_hostname=NAME)
    reader, writer = await client.proxy.tunnel(TARGET)
    is_sent, answer = False, b""
    while not answer:
        with suppress(ssl.SSLWantReadError):
            is_sent = is_sent or tls.write(PING) > 0
            answer = tls.read(65536)
        while piece := to_server.read(100):
            writer.write(piece)
            await asyncio.sleep(0)
        if not answer:
            to_client.write(await reader.read(65536))
    assert answer.startswith(b"HTTP/1.1 200 OK")
