"""Parsing CONNECT, the intercept policy, and intercepted connections."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path

import pytest
from aiohttp import web
from yarl import URL

from eagle_node.common.dial import DialPolicy
from eagle_node.common.http_server import Connections
from eagle_node.common.metrics import Metrics, by_label
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.values import HostPattern, RegistryConfig, TunnelPolicy, parse_pattern
from eagle_node.proxy.connections import ProtocolDetector
from eagle_node.proxy.tls_intercept import (
    ConnectHandler,
    InterceptPolicy,
    parse_head,
)
from eagle_node.registry.names import BadName
from eagle_node.security.local_ca import LocalCa, mark_trusted, save
from tests.integration.registry.origin import NAME, at, serving
from tests.unit.cache.builders import ingest
from tests.unit.proxy.https import (
    BLOB,
    DIGEST,
    ESTABLISHED,
    Streams,
    connect,
    connecting,
    listening,
    new_ca,
    origin,
    put,
    refusal,
    trusting,
)
from tests.unit.proxy.rig import Rig, oci_code, proxying

HTTPS = RegistryConfig(name="one.test", url="https://10.0.0.5:5000/harbor/")
PLAIN = RegistryConfig(name="two.test:8443", url="http://127.0.0.1:5000")
ANYWHERE = Address("0.0.0.0", 43002)


def policy_of(*patterns: str, **fields: object) -> InterceptPolicy:
    """The policy of a node with the two registries."""
    config = Config(
        registry=(HTTPS, PLAIN),
        intercept_host=tuple(map(parse_pattern, patterns)),
        **fields,  # type: ignore[arg-type]
    )
    return InterceptPolicy(config)


@pytest.mark.parametrize(
    ("head", "target"),
    [
        (b"CONNECT ghcr.io:443 HTTP/1.1\r\nHost: ghcr.io:443\r\n\r\n", ("ghcr.io", 443)),
        (b"CONNECT GHCR.io.:5000 HTTP/1.0\r\n\r\n", ("ghcr.io", 5000)),
        (b"CONNECT [2001:DB8:0::7]:443 HTTP/1.1\r\nX-Y:\r\n\r\n", ("2001:db8::7", 443)),
        (b"CONNECT 10.0.0.5:65535 HTTP/1.1\r\na: b\r\nc: \xe9\r\n\r\n", ("10.0.0.5", 65535)),
    ],
)
def test_a_target_is_host_and_port(head: bytes, target: tuple[str, int]) -> None:
    """Names in lower case without the root's dot, addresses in their usual form."""
    assert parse_head(head) == Address(*target)


@pytest.mark.parametrize(
    "head",
    [
        b"CONNECT ghcr.io HTTP/1.1\r\n\r\n",
        b"CONNECT ghcr.io: HTTP/1.1\r\n\r\n",
        b"CONNECT :443 HTTP/1.1\r\n\r\n",
        b"CONNECT ghcr.io:0 HTTP/1.1\r\n\r\n",
        b"CONNECT ghcr.io:65536 HTTP/1.1\r\n\r\n",
        b"CONNECT https://ghcr.io:443 HTTP/1.1\r\n\r\n",
        b"CONNECT user@ghcr.io:443 HTTP/1.1\r\n\r\n",
        b"CONNECT ghcr..io:443 HTTP/1.1\r\n\r\n",
        b"CONNECT 1.2.3:443 HTTP/1.1\r\n\r\n",
        b"CONNECT [::1:443 HTTP/1.1\r\n\r\n",
        b"CONNECT ::1:443 HTTP/1.1\r\n\r\n",
        b"CONNECT gh\x00cr:443 HTTP/1.1\r\n\r\n",
        b"CONNECT ghcr.io:443 HTTP/2\r\n\r\n",
        b"CONNECT  ghcr.io:443 HTTP/1.1\r\n\r\n",
        b"CONNECT ghcr.io:443 HTTP/1.1\r\nno colon\r\n\r\n",
        b"CONNECT ghcr.io:443 HTTP/1.1\r\n folded: x\r\n\r\n",
        b"CONNECT ghcr.io:443 HTTP/1.1\nHost: x\n\n",
        b"CONNECT " + b"a" * 400 + b":443 HTTP/1.1\r\n\r\n",
        b"CONNECT " + b"y" * 20000,
    ],
)
def test_an_invalid_target_is_a_400(head: bytes) -> None:
    with pytest.raises(BadName) as caught:
        parse_head(head)
    assert caught.value.status == 400


@pytest.mark.parametrize(
    ("pattern", "target", "matches"),
    [
        ("ghcr.io", ("ghcr.io", 443), True),
        ("GHCR.IO:443", ("ghcr.io", 443), True),
        ("ghcr.io", ("ghcr.io", 5000), False),
        ("ghcr.io", ("x.ghcr.io", 443), False),
        ("*.example.com", ("a.example.com", 443), True),
        ("*.example.com", ("a.b.example.com", 443), True),
        ("*.example.com", ("example.com", 443), False),
        ("*.example.com", ("badexample.com", 443), False),
        ("*.example.com:5000", ("a.example.com", 5000), True),
        ("[2001:db8:0::7]:5000", ("2001:db8::7", 5000), True),
        ("10.0.0.5:5000", ("10.0.0.5", 5000), True),
        ("localhost:5000", ("localhost", 5000), True),
    ],
)
def test_a_pattern_is_a_host_at_a_port(
    pattern: str, target: tuple[str, int], matches: bool
) -> None:
    """Without a port, HTTPS's; a wildcard is every name below the domain, and not itself."""
    assert parse_pattern(pattern).matches(Address(*target)) is matches
    assert parse_pattern(str(parse_pattern(pattern))) == parse_pattern(pattern)


@pytest.mark.parametrize(
    "text", ["", "*", "*.com", "*.10.0.0.5", "a.*.b", "https://a.test", "a.test/x", "a:0", "a b"]
)
def test_a_pattern_cannot_match_all_hosts_or_a_top_level_domain(text: str) -> None:
    with pytest.raises(ValueError, match="is not a host pattern"):
        parse_pattern(text)


def test_configured_registries_are_intercepted_by_name_and_https_url() -> None:
    policy = policy_of()
    assert list(map(str, policy.patterns)) == ["one.test", "10.0.0.5:5000", "two.test:8443"]
    assert policy.is_listed(Address("one.test", 443))
    assert not policy.is_listed(Address("ghcr.io", 443))


def test_an_intercept_list_replaces_the_default() -> None:
    policy = policy_of("ghcr.io")
    assert policy.is_listed(Address("ghcr.io", 443))
    assert not policy.is_listed(Address("one.test", 443))


@pytest.mark.parametrize(
    ("listen", "tunnel", "way"),
    [
        (Address("127.0.0.1", 43002), TunnelPolicy.AUTO, True),
        (Address("::1", 43002), TunnelPolicy.AUTO, True),
        (ANYWHERE, TunnelPolicy.AUTO, False),
        (ANYWHERE, TunnelPolicy.ANY, True),
        (Address("127.0.0.1", 43002), TunnelPolicy.INTERCEPTED, False),
        (Address("127.0.0.1", 43002), TunnelPolicy.NONE, False),
    ],
)
def test_a_proxy_on_a_public_address_is_not_an_open_proxy_by_default(
    listen: Address, tunnel: TunnelPolicy, way: bool
) -> None:
    policy = policy_of(proxy_listen=listen, allow_connect=tunnel)
    assert policy.may_tunnel_others is way
    assert policy.is_listed(Address("one.test", 443))
    assert policy.may_tunnel_listed is (tunnel is not TunnelPolicy.NONE)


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


def test_an_unconfigured_intercepted_host_can_be_excluded_from_caching() -> None:
    opened = policy_of("ghcr.io", only_configured_registries=True).intercepted_host(
        Address("ghcr.io", 443)
    )
    assert (opened.registry, opened.base) == (None, URL("https://ghcr.io"))


@pytest.mark.parametrize(
    ("named", "agrees"),
    [
        ("one.test", True),
        ("ONE.test:443", True),
        ("one.test.", True),
        ("one.test:80", False),
        ("two.test", False),
        ("", False),
        ("one.test:443:1", False),
    ],
)
def test_the_host_header_must_match_the_intercepted_host(named: str, agrees: bool) -> None:
    assert policy_of().intercepted_host(Address("one.test", 443)).is_host(named) is agrees


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[Rig]:
    """A proxy without a CA."""
    async with proxying(tmp_path, origin) as rig:
        yield rig


@pytest.fixture
def ca(proxy: Rig) -> LocalCa:
    """The proxy's CA, made while it runs, for the scripted origin's name."""
    made = new_ca(NAME)
    put(made, proxy.ca_file)
    return made


async def test_without_a_ca_a_listed_host_is_tunnelled(
    proxy: Rig, caplog: pytest.LogCaptureFixture
) -> None:
    """The log says once how to make one."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(4))
        writer.close()

    async with listening(serve) as target:
        config = Config(intercept_host=(parse_pattern(target),))
        async with proxying(proxy.ca_file.parent / "other", origin, config=config) as rig:
            for _ in range(2):
                async with connecting(rig, target) as (reader, writer):
                    writer.write(b"\x16abc")
                    assert await reader.read() == b"\x16abc"
    said = [each.message for each in caplog.records if "ca init" in each.message]
    assert len(said) == 1
    assert target in said[0]


async def test_a_ca_is_used_once_it_is_trusted(proxy: Rig) -> None:
    """Between its making and its installation clients would fail: they are tunnelled meanwhile."""
    made = new_ca(NAME)
    save(made, proxy.ca_file)
    status, text = await refusal(proxy, connect(f"{NAME}:443"))
    assert status == 504
    assert f"host name {NAME} cannot be looked up" in text
    mark_trusted(made, proxy.ca_file)
    async with intercepted(proxy, made):
        pass
    save(new_ca(NAME), proxy.ca_file)  # another one, which nobody trusts yet
    assert (await refusal(proxy, connect(f"{NAME}:443")))[0] == 504


async def test_without_a_ca_and_without_tunnels_a_listed_host_is_refused(tmp_path: Path) -> None:
    config = Config(intercept_host=(HostPattern("a.test"),), allow_connect=TunnelPolicy.NONE)
    async with proxying(tmp_path, origin, config=config) as rig:
        status, text = await refusal(rig, connect("a.test:443"))
    assert status == 403
    assert "no local CA" in text


async def test_blobs_come_from_the_cache(proxy: Rig, ca: LocalCa) -> None:
    """A client that trusts the CA sees the registry; its bytes are ours."""
    await ingest(proxy.cache, BLOB)
    url = f"https://{NAME}/v2/team/app/blobs/{DIGEST}"
    async with proxy.client.get(url, proxy=proxy.url, ssl=trusting(ca)) as answer:
        assert answer.status == 200
        assert await answer.read() == BLOB
    async with proxy.client.get(
        url, proxy=proxy.url, ssl=trusting(ca), headers={"Range": "bytes=5-9,-3"}
    ) as answer:
        assert answer.status == 206
        body = await answer.read()
        assert BLOB[5:10] in body
    assert proxy.origin.seen == []
    assert by_label(proxy.metrics.connects)["intercepted"] >= 1


async def test_other_requests_are_forwarded_with_their_credentials(proxy: Rig, ca: LocalCa) -> None:
    headers = {"Authorization": "Bearer secret"}
    for method, path, body in (
        ("GET", "/v2/", b""),
        ("GET", "/v2/team/app/tags/list?n=1&last=a%2Fb", b""),
        ("GET", "/token?service=x", b""),
        ("POST", "/v2/team/app/blobs/uploads/", BLOB),
    ):
        async with proxy.client.request(
            method,
            URL(f"https://{NAME}{path}", encoded=True),
            proxy=proxy.url,
            ssl=trusting(ca),
            headers=headers,
            data=body or None,
        ) as answer:
            assert await answer.json() == {
                "method": method,
                "path": path,
                "sent": len(body),
                "authorization": "Bearer secret",
            }


async def test_links_lead_back_to_the_name_that_the_client_knows(tmp_path: Path) -> None:
    """An upload goes on where it began, though the registry is reached elsewhere."""

    async def redirecting(request: web.Request) -> web.StreamResponse:
        base = f"http://{request.host}"
        return web.Response(
            status=202,
            headers={
                "Location": f"{base}/v2/app/blobs/uploads/1?state=x",
                "Link": f'<{base}/v2/_catalog?last=b>; rel="next", <https://else.test/>; rel=x',
            },
        )

    async with proxying(tmp_path, redirecting) as rig:
        made = new_ca(NAME)
        put(made, rig.ca_file)
        url = f"https://{NAME}/v2/app/blobs/uploads/"
        async with rig.client.post(url, proxy=rig.url, ssl=trusting(made)) as answer:
            assert answer.headers["Location"] == f"https://{NAME}/v2/app/blobs/uploads/1?state=x"
            assert answer.headers["Link"] == (
                f'<https://{NAME}/v2/_catalog?last=b>; rel="next", <https://else.test/>; rel=x'
            )


@asynccontextmanager
async def intercepted(
    rig: Rig, ca: LocalCa, target: str = f"{NAME}:443", *, server_name: str | None = NAME
) -> AsyncIterator[Streams]:
    """A raw intercepted connection."""
    context = trusting(ca)
    context.check_hostname = server_name is not None
    async with connecting(rig, target) as (reader, writer):
        await writer.start_tls(context, server_hostname=server_name or "")
        yield reader, writer


async def answered(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Status and body of the next answer."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    length = int(head.partition("content-length: ")[2].partition("\r\n")[0])
    return int(head.split()[1]), await reader.readexactly(length)


async def test_requests_may_be_pipelined(proxy: Rig, ca: LocalCa) -> None:
    """Each is answered, in order, on the one connection."""
    await ingest(proxy.cache, BLOB)
    get = f"GET /v2/team/app/blobs/{DIGEST} HTTP/1.1\r\nHost: {NAME}\r\n\r\n".encode()
    ping = f"GET /v2/ HTTP/1.1\r\nHost: {NAME}\r\n\r\n".encode()
    async with intercepted(proxy, ca) as (reader, writer):
        writer.write(get + ping + get)
        assert await answered(reader) == (200, BLOB)
        assert (await answered(reader))[0] == 200
        assert await answered(reader) == (200, BLOB)


@pytest.mark.parametrize(
    ("request_text", "status", "code"),
    [
        ("GET /v2/ HTTP/1.1\r\nHost: other.test", 421, "NAME_INVALID"),
        (f"GET /v2/ HTTP/1.1\r\nHost: {NAME}:8443", 421, "NAME_INVALID"),
        (f"GET https://{NAME}/v2/ HTTP/1.1\r\nHost: {NAME}", 400, "NAME_INVALID"),
        (f"CONNECT {NAME}:443 HTTP/1.1\r\nHost: {NAME}", 501, "UNSUPPORTED"),
    ],
)
async def test_a_request_for_another_host_is_refused(
    proxy: Rig, ca: LocalCa, request_text: str, status: int, code: str
) -> None:
    async with intercepted(proxy, ca) as (reader, writer):
        writer.write(f"{request_text}\r\n\r\n".encode())
        answer, body = await answered(reader)
        assert (answer, oci_code(body)) == (status, code)
    assert proxy.origin.seen == []


async def test_sni_of_another_host_gets_an_alert(proxy: Rig, ca: LocalCa) -> None:
    with pytest.raises(ssl.SSLError, match=r"(?i)unrecognized.name"):
        async with intercepted(proxy, ca, server_name="other.test"):
            pass


async def test_a_client_need_not_name_the_host_in_its_hello(proxy: Rig, ca: LocalCa) -> None:
    """Without SNI it gets the certificate of the host that it has asked for."""
    async with intercepted(proxy, ca, server_name=None) as (reader, writer):
        tls = writer.get_extra_info("ssl_object")
        assert tls.getpeercert()["subjectAltName"] == (("DNS", NAME),)
        writer.write(f"GET /v2/ HTTP/1.0\r\nHost: {NAME}\r\n\r\n".encode())
        assert (await reader.readline()).startswith(b"HTTP/1.0 200 ")


async def test_ip_addresses_can_be_intercepted(tmp_path: Path) -> None:
    async with serving(origin) as server, proxying(tmp_path, origin) as _:
        host = server.host
        config = Config(
            registry=(at(server),),
            intercept_host=(parse_pattern(f"[::1]:{host.rpartition(':')[2]}"),),
        )
        async with proxying(tmp_path / "second", origin, config=config) as rig:
            made = new_ca("::1")
            put(made, rig.ca_file)
            async with intercepted(
                rig, made, f"[0::1]:{host.rpartition(':')[2]}", server_name="::1"
            ) as (_, writer):
                tls = writer.get_extra_info("ssl_object")
                assert tls.getpeercert()["subjectAltName"] == (("IP Address", "0:0:0:0:0:0:0:1"),)


async def test_an_http2_preface_gets_an_http1_error(proxy: Rig, ca: LocalCa) -> None:
    context = trusting(ca)
    context.set_alpn_protocols(["h2"])
    async with connecting(proxy, f"{NAME}:443") as (reader, writer):
        await writer.start_tls(context, server_hostname=NAME)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() is None
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.0 400 ")
    async with proxy.client.get(f"{proxy.url}/v2/") as answer:
        assert answer.status == 200


async def test_http1_is_chosen_when_offered(proxy: Rig, ca: LocalCa) -> None:
    """By a client that could do both."""
    context = trusting(ca)
    context.set_alpn_protocols(["h2", "http/1.1"])
    async with connecting(proxy, f"{NAME}:443") as (_, writer):
        await writer.start_tls(context, server_hostname=NAME)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "http/1.1"


async def test_a_client_that_does_not_trust_the_ca_is_noticed(
    proxy: Rig, ca: LocalCa, caplog: pytest.LogCaptureFixture
) -> None:
    """The log says once how to have it trusted."""
    outsider = new_ca(NAME)
    for _ in range(2):
        with pytest.raises(ssl.SSLError):
            async with intercepted(proxy, outsider):
                pass
    async with intercepted(proxy, ca):  # its handshake came after the alerts of the others
        pass
    said = [each.message for each in caplog.records if "ca trust" in each.message]
    assert len(said) == 1
    assert NAME in said[0]


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x16\x03\x01\x00\x05hello",
        b"\x16" + b"\x00" * 5000,
        b"\x16\x03\x01\xff\xff" + b"x" * 70_000,
    ],
)
async def test_garbage_in_place_of_tls_ends_the_connection(
    proxy: Rig, ca: LocalCa, garbage: bytes
) -> None:
    """With TLS's own alert, or none; the proxy goes on."""
    async with connecting(proxy, f"{NAME}:443", early=garbage) as (reader, writer):
        writer.write_eof()
        try:
            rest = await reader.read()
        except ConnectionResetError:
            rest = b""
        assert rest == b"" or rest[0] == 0x15
    async with intercepted(proxy, ca) as (reader, writer):
        writer.write(f"GET /v2/ HTTP/1.1\r\nHost: {NAME}\r\n\r\n".encode())
        assert (await answered(reader))[0] == 200


@pytest.mark.parametrize("abrupt", ["hello", "request", "answer"])
async def test_the_proxy_survives_resets_in_handshake_request_and_response(
    proxy: Rig, ca: LocalCa, abrupt: str
) -> None:
    await ingest(proxy.cache, BLOB)
    async with connecting(proxy, f"{NAME}:443") as (reader, writer):
        if abrupt == "hello":
            writer.write(b"\x16\x03\x01\x02\x00\x01\x00")
        else:
            await writer.start_tls(trusting(ca), server_hostname=NAME)
            line = f"GET /v2/team/app/blobs/{DIGEST} HTTP/1.1\r\nHost: {NAME}\r\n"
            writer.write(line.encode() + (b"\r\n" if abrupt == "answer" else b""))
            if abrupt == "answer":
                await reader.readexactly(1000)
        await writer.drain()
        made = writer.get_extra_info("socket")
        made.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        writer.transport.abort()
    async with intercepted(proxy, ca) as (reader, writer):
        writer.write(f"GET /v2/ HTTP/1.1\r\nHost: {NAME}\r\n\r\n".encode())
        assert (await answered(reader))[0] == 200


async def test_other_protocols_than_tls_are_tunnelled(tmp_path: Path) -> None:

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = await reader.readline()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n" + line)
        writer.close()

    async with listening(serve) as target:
        config = Config(intercept_host=(parse_pattern(target),))
        async with proxying(tmp_path, origin, config=config) as rig:
            put(new_ca("127.0.0.1"), rig.ca_file)
            async with connecting(rig, target) as (reader, writer):
                writer.write(b"GET /secret HTTP/1.1\r\n\r\n")
                assert (await reader.read()).endswith(b"GET /secret HTTP/1.1\r\n")
    assert by_label(rig.metrics.connects) == {"tunnelled": 1}


async def test_a_server_that_speaks_first_is_reached(tmp_path: Path) -> None:
    """A client that says nothing to a listed host does not speak TLS; it is tunnelled after all."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 hello\r\n")
        writer.close()

    put(new_ca("127.0.0.1"), tmp_path / "local-ca.pem")
    loop = asyncio.get_running_loop()
    async with listening(serve) as target:
        config = Config(intercept_host=(parse_pattern(target),))
        connect_handler = ConnectHandler(
            replace(config, data_dir=tmp_path),
            Metrics(),
            lambda _: asyncio.Protocol(),
            targets=DialPolicy(),
            proxy_to=lambda _: None,
            hello_s=0.05,
        )
        detectors = await loop.create_server(
            lambda: ProtocolDetector(asyncio.Protocol, connect_handler.begin, Connections(8)),
            "127.0.0.1",
            0,
        )
        reader, writer = await asyncio.open_connection(*detectors.sockets[0].getsockname())
        writer.write(connect(target))
        async with asyncio.timeout(30):
            assert await reader.read() == ESTABLISHED + b"220 hello\r\n"
        writer.close()
        detectors.close()
        await connect_handler.aclose()


async def test_expect_100_continue_is_answered(proxy: Rig, ca: LocalCa) -> None:
    """curl sends it before large uploads."""
    async with intercepted(proxy, ca) as (reader, writer):
        writer.write(
            f"PUT /v2/app/blobs/uploads/1 HTTP/1.1\r\nHost: {NAME}\r\nContent-Length: 4\r\n"
            "Expect: 100-continue\r\n\r\n".encode()
        )
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"body")
        status, body = await answered(reader)
    assert (status, json.loads(body)["sent"]) == (200, 4)


async def test_hosts_that_the_ca_may_not_sign_are_tunnelled(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Clients would refuse such a certificate; the log says that another CA is needed."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(4))
        writer.close()

    async with listening(serve) as target:
        config = Config(intercept_host=(parse_pattern(target),))
        async with proxying(tmp_path, origin, config=config) as rig:
            put(new_ca("other.test"), rig.ca_file)
            async with connecting(rig, target) as (reader, writer):
                writer.write(b"\x16abc")
                assert await reader.read() == b"\x16abc"
    assert any("--replace" in each.message for each in caplog.records)


async def test_an_intercept_list_without_a_ca_is_logged_at_the_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Configured registries alone cause no warning."""
    for config, times in (
        (Config(intercept_host=(HostPattern("a.test"),)), 1),
        (Config(registry=(RegistryConfig(name="a.test", url="https://a.test"),)), 0),
    ):
        caplog.clear()
        async with proxying(tmp_path / str(times), origin, config=config):
            said = [each.message for each in caplog.records if "ca init" in each.message]
        assert len(said) == times


async def test_a_hello_may_come_in_pieces(proxy: Rig, ca: LocalCa) -> None:
    """A ClientHello with post-quantum keys spans several packets."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting(ca).wrap_bio(to_client, to_server, server_hostname=NAME)
    async with connecting(proxy, f"{NAME}:443") as (reader, writer):
        while True:
            try:
                client.do_handshake()
                break
            except ssl.SSLWantReadError:
                hello = to_server.read()
                for start in range(0, len(hello), 100):
                    writer.write(hello[start : start + 100])
                    await writer.drain()
                    await asyncio.sleep(0)
                to_client.write(await reader.read(65536))
        client.write(f"GET /v2/ HTTP/1.1\r\nHost: {NAME}\r\n\r\n".encode())
        writer.write(to_server.read())
        answer = b""
        while b"HTTP/1.1 200 OK" not in answer:
            to_client.write(await reader.read(65536))
            try:
                answer += client.read(65536)
            except ssl.SSLWantReadError:
                continue


async def test_an_invalid_tls_record_gets_an_alert(proxy: Rig, ca: LocalCa) -> None:
    async with connecting(proxy, f"{NAME}:443", early=b"\x16\x03\x01\x00\x05hello") as (reader, _):
        record = await reader.read()
    assert (record[0], record[5]) == (0x15, 2)  # an alert, fatal


async def test_refusing_a_disconnected_client_raises_no_error() -> None:
    detectors: asyncio.Queue[ProtocolDetector] = asyncio.Queue()
    server = await asyncio.get_running_loop().create_server(
        lambda: ProtocolDetector(
            asyncio.Protocol, lambda detector, _: detectors.put_nowait(detector), Connections(8)
        ),
        *("127.0.0.1", 0),
    )
    async with server:
        host, port = server.sockets[0].getsockname()
        client = socket.create_connection((host, port))
        client.sendall(connect("example.com:443"))
        detector = await detectors.get()
        client.close()
        detector.refuse(HTTPStatus.GATEWAY_TIMEOUT, "no answer within 15 s")
        assert detector.transport.is_closing()
