"""Connections, timeouts, redirects and TLS, and what must not follow a redirect."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Unavailable
from eagle_node.common.tasks import background
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.client import RegistryClient
from tests.integration.registry.builders import (
    BLOB,
    CONTENT,
    Servers,
    at,
    check,
    get_only,
    manifest,
    read,
    redirect,
    respond,
    server_context,
    well_behaved,
)
from tests.support.certificates import issue
from tests.support.origin import NAME, scripted_origin
from tests.support.waiting import until_value

BASIC = "Basic dXNlcjpwYXNz"
START = b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\nfirst bytes"


async def raw_client(
    servers: Servers,
    response: bytes,
    then: Callable[[asyncio.StreamReader], Awaitable[object]] | None = None,
    timeout_s: float = 3600,
) -> RegistryClient:
    """The client of a server that sends ``response``, awaits ``then`` and disconnects."""
    handlers: list[asyncio.Task[None]] = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)
            if then is not None:
                await then(reader)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handlers.append(asyncio.create_task(handle(reader, writer)))

    server = await servers.enter_async_context(await asyncio.start_server(accept, "127.0.0.1", 0))
    servers.push_async_callback(lambda: asyncio.gather(*handlers))
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    return await servers.client(RegistryConfig(name=NAME, url=url), timeout_s=timeout_s)


async def test_a_truncated_body_yields_its_bytes_and_their_number(servers: Servers) -> None:
    has_read = asyncio.Event()
    client = await raw_client(servers, START, lambda _: has_read.wait())
    async with client.open_blob(BLOB) as stream:
        chunks = stream.chunks()
        assert await anext(chunks) == b"first bytes"
        has_read.set()
        with pytest.raises(Unavailable, match="received 11 of 1000000 bytes"):
            await anext(chunks)


async def test_a_stalled_body_times_out_after_its_last_byte(servers: Servers) -> None:
    """On a slow machine, an attempt may time out before the body."""

    async def failure() -> str:
        with pytest.raises(Unavailable) as caught:
            await read(await raw_client(servers, START, asyncio.StreamReader.read, timeout_s=0.3))
        return str(caught.value)

    await until_value(failure, lambda text: "no data for 0.3 s; received 11 of" in text)


async def test_a_cancelled_read_closes_its_connection(servers: Servers) -> None:
    has_read, is_closed = asyncio.Event(), asyncio.Event()

    async def wait_for_close(reader: asyncio.StreamReader) -> None:
        await reader.read()
        is_closed.set()

    async def read_forever() -> None:
        async with client.open_blob(BLOB) as stream:
            async for _ in stream.chunks():
                has_read.set()

    client = await raw_client(servers, START, wait_for_close)
    async with background(read_forever(), name="read") as reading:
        await has_read.wait()
    await is_closed.wait()
    assert reading.cancelled()


async def test_a_dropped_keep_alive_connection_is_retried(servers: Servers) -> None:
    """Servers close idle connections at the moment when they are used next."""
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n"
    client = await raw_client(servers, head, lambda reader: reader.readuntil(b"\r\n\r\n"))
    assert [await check(client), await check(client)] == [3, 3]


async def test_a_response_that_is_not_http_is_unavailable(servers: Servers) -> None:
    with pytest.raises(Unavailable, match=r"registry origin\.test"):
        await check(await raw_client(servers, b"SSH-2.0-OpenSSH_9.2\r\n\r\n"))


async def test_a_name_that_does_not_resolve_is_reported(servers: Servers) -> None:
    client = await servers.client(RegistryConfig(name=NAME, url="http://nowhere.invalid"))
    with pytest.raises(Unavailable, match=r"origin\.test: host name nowhere\.invalid"):
        await read(client)


async def test_an_outage_and_its_end_are_logged_once(
    servers: Servers, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "eagle_node.registry")
    reason = "registry origin.test: cannot connect: Connection refused"
    async with scripted_origin(well_behaved) as origin:
        client = await servers.client(at(origin))
    for _ in range(3):
        with pytest.raises(Unavailable, match=reason):
            await read(client)
    await servers.serve(port=int(origin.host.rpartition(":")[2]))
    assert await read(client) == await read(client) == CONTENT
    assert caplog.messages == [reason, f"{origin.host} answers again"]


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_credentials_do_not_follow_to_another_port(servers: Servers, status: int) -> None:
    storage = await servers.serve()
    origin, client = await servers.connect(redirect(f"{storage.url}/bucket/x?sig=a%2Fb", status))
    assert await read(client, BASIC, start=5, stop=10) == CONTENT[5:10]
    assert (origin.authorizations, storage.authorizations) == ([BASIC], [None])
    [seen] = storage.requests
    assert (seen.path, seen.headers["Range"]) == ("/bucket/x?sig=a%2Fb", "bytes=5-9")


@pytest.mark.parametrize(("leaves", "second"), [(False, BASIC), (True, None)])
async def test_credentials_follow_redirects_until_one_leaves_the_origin(
    servers: Servers, leaves: bool, second: str | None
) -> None:
    async def move(request: web.Request) -> web.StreamResponse:
        target = other.url if leaves else "/back"
        return await (redirect(target) if request.path == BLOB.path else well_behaved)(request)

    origin, client = await servers.connect(move)
    other = await servers.serve(redirect(f"{origin.url}/back"))
    assert await read(client, BASIC) == CONTENT
    assert (origin.authorizations, other.authorizations) == ([BASIC, second], [None] * leaves)


async def test_a_tls_error_of_a_redirect_target_suggests_no_setting(servers: Servers) -> None:
    """The settings of the registry do not apply there."""
    storage = await servers.serve(well_behaved)
    _, client = await servers.connect(redirect(storage.url.replace("http:", "https:")))
    with pytest.raises(Unavailable, match=r"\(via .*TLS") as raised:
        await read(client)
    assert "--registry" not in str(raised.value)


@pytest.mark.parametrize(
    ("location", "reason", "requests"),
    [("/round", "redirect loop: .*/round -> .*/round", 2), ("x/y", "more than 10 redirects", 11)],
)
async def test_redirects_are_bounded(
    servers: Servers, location: str, reason: str, requests: int
) -> None:
    origin, client = await servers.connect(redirect(location))
    with pytest.raises(Unavailable, match=reason):
        await read(client)
    assert len(origin.requests) == requests


async def test_a_denial_by_the_redirect_target_is_unavailable(servers: Servers) -> None:
    """The registry has allowed the request, so the client is not at fault."""
    _, client = await servers.connect(redirect((await servers.serve(respond(403))).url))
    for attempt in (read, check):
        with pytest.raises(Unavailable, match="answered 403"):
            await attempt(client)


async def test_storage_that_signs_for_get_is_checked_with_get(servers: Servers) -> None:
    storage = await servers.serve(get_only(403))
    _, client = await servers.connect(redirect(storage.url))
    assert await check(client) == len(CONTENT)
    assert storage.requests[-1].headers["Range"] == "bytes=0-0"


async def test_only_the_registry_gets_a_client_certificate(
    servers: Servers, tmp_path: Path
) -> None:
    tls, has_certificate = issue(tmp_path), []
    context = server_context(tls)
    context.load_verify_locations(tls.authority)
    context.verify_mode = ssl.CERT_OPTIONAL

    async def handle(request: web.Request) -> web.StreamResponse:
        has_certificate.append(bool(request.get_extra_info("peercert")))
        return await (redirect(storage.url) if request.path == BLOB.path else well_behaved)(request)

    origin, storage = [await servers.serve(handle, tls=context) for _ in range(2)]
    registry = replace(at(origin), client_cert_file=tls.certificate, client_key_file=tls.key)
    assert await read(await servers.client(replace(registry, ca_file=tls.authority))) == CONTENT
    assert has_certificate == [True, False]


async def test_tls_is_verified_with_the_current_ca_file(servers: Servers, tmp_path: Path) -> None:
    tls, trusted = issue(tmp_path / "right"), issue(tmp_path / "wrong").authority
    origin = await servers.serve(tls=server_context(tls))
    client = await servers.client(replace(at(origin), ca_file=trusted))
    for each in (client, await servers.client(at(origin))):
        with pytest.raises(Unavailable, match=r"origin\.test: .*certificate is not trusted"):
            await read(each)
    tls.authority.rename(trusted)
    assert await read(client) == CONTENT
    trusted.unlink()
    with pytest.raises(Unavailable, match=r"cannot use the TLS files .*ca\.pem.*No such file"):
        await read(client)


async def test_a_certificate_of_the_future_names_the_clock(
    servers: Servers, tmp_path: Path
) -> None:
    tls = issue(tmp_path, early=True)
    origin = await servers.serve(tls=server_context(tls))
    with pytest.raises(Unavailable, match=r"not yet valid.*; this host's clock says \d{4}-"):
        await read(await servers.client(replace(at(origin), ca_file=tls.authority)))


async def test_the_error_for_a_plain_http_registry_names_the_option(servers: Servers) -> None:
    origin = await servers.serve()
    client = await servers.client(RegistryConfig(name=NAME, url=f"https://{origin.host}"))
    with pytest.raises(Unavailable, match=f"--registry {NAME}={origin.url}$"):
        await read(client)


async def test_a_downgrade_to_http_is_refused(servers: Servers, tmp_path: Path) -> None:
    """It can be allowed for redirects, but never for a token service."""
    tls, plain = issue(tmp_path), await servers.serve()
    headers = {"Location": plain.url, "WWW-Authenticate": f'Bearer realm="{plain.url}/token"'}

    async def downgrade(request: web.Request) -> web.Response:
        return web.Response(status=307 if request.path == BLOB.path else 401, headers=headers)

    origin = await servers.serve(downgrade, tls=server_context(tls))
    registry = replace(at(origin), ca_file=tls.authority)
    strict = await servers.client(registry)
    lenient = await servers.client(replace(registry, plain_http_storage=True))
    for attempt in (read(strict), manifest(strict), manifest(lenient)):
        with pytest.raises(Unavailable, match="from https to plain http"):
            await attempt
    assert await read(lenient, BASIC) == CONTENT
    assert plain.authorizations == [None]


async def test_a_ca_file_needs_no_root_certificate(servers: Servers, tmp_path: Path) -> None:
    """Runtimes accept an intermediate CA in ``certs.d``, or the server's own certificate."""
    tls = issue(tmp_path / "right")
    other = issue(tmp_path / "other")
    registry = at(await servers.serve(tls=server_context(tls)))
    assert await read(await servers.client(replace(registry, ca_file=tls.certificate))) == CONTENT
    with pytest.raises(Unavailable, match="certificate is not trusted"):
        await read(await servers.client(replace(registry, ca_file=other.certificate)))


async def test_a_ca_that_is_added_to_the_system_needs_no_restart(
    servers: Servers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else ``doctor`` reaches the registry, and the running node does not."""
    tls = issue(tmp_path / "right")
    system = issue(tmp_path / "system").authority
    monkeypatch.setenv("SSL_CERT_FILE", str(system))
    client = await servers.client(at(await servers.serve(tls=server_context(tls))))
    with pytest.raises(Unavailable, match="certificate is not trusted"):
        await read(client)
    system.write_text(system.read_text() + tls.authority.read_text())
    assert await read(client) == CONTENT
