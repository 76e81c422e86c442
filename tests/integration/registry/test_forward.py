"""Forwarded requests, invalid manifests, and TLS."""

from __future__ import annotations

import base64
import json
import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web
from yarl import URL

from eagle_node.common.dial import NamedBy, RefusedAddress
from eagle_node.common.errors import Denied, DigestMismatch, Unavailable, Unverifiable
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import NODE_CREDENTIALS, ClientCredentials
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import Repository, parse_reference
from eagle_node.registry.responses import MAX_MANIFEST, Manifest
from tests.integration.registry.origin import (
    BLOB,
    CONTENT,
    NAME,
    at,
    client_for,
    read,
    serving,
    well_behaved,
)
from tests.support.certificates import issue

REPOSITORY = Repository(NAME, "team/app")


async def manifest(client: RegistryClient, reference: str = "v1") -> Manifest:
    """The manifest by GET."""
    query = ManifestQuery(
        repository=REPOSITORY,
        reference=parse_reference(reference),
        method="GET",
        accept=("a/b", "c/d"),
    )
    return await client.manifest(query)


async def test_a_request_is_forwarded_without_ns_host_and_hop_by_hop_headers() -> None:

    async def accept(_: web.Request) -> web.Response:
        return web.Response(
            status=202,
            body=b"done",
            headers={"Location": "/v2/a/blobs/uploads/2", "Keep-Alive": "timeout=5", "X-Own": "1"},
        )

    async def body() -> AsyncIterator[bytes]:
        yield b"one "
        yield b"two"

    path = "/v2/a/blobs/uploads/1?_state=x%2F%3D&ns=origin.test"
    headers = {"Host": "mirror", "Connection": "X-Hop", "X-Hop": "1", "Content-Length": "7"}
    async with (
        serving(accept) as origin,
        client_for(at(origin)) as client,
        client.forward(
            "PATCH", NAME, path, headers, body(), ClientCredentials("Bearer own")
        ) as reply,
    ):
        answer = b"".join([chunk async for chunk in reply.chunks()])
    assert (reply.status, answer) == (202, b"done")
    assert reply.headers["Location"] == "/v2/a/blobs/uploads/2?ns=origin.test"
    assert reply.headers["X-Own"] == "1"
    assert "Keep-Alive" not in reply.headers
    [seen] = origin.seen
    assert (seen.method, seen.target) == ("PATCH", "/v2/a/blobs/uploads/1?_state=x%2F%3D")
    assert (seen.body, seen.authorization) == (b"one two", "Bearer own")
    assert seen.headers["Host"] == origin.host
    assert "X-Hop" not in seen.headers


async def test_denials_and_redirects_are_forwarded_to_the_client() -> None:

    async def answer(request: web.Request) -> web.Response:
        if request.path.endswith("moved"):
            return web.Response(status=307, headers={"Location": "https://s3.test/x?sig=1"})
        return web.json_response({"errors": []}, status=404)

    async with serving(answer) as origin, client_for(at(origin)) as client:
        async with client.forward("GET", NAME, "/v2/moved", {}, None, NODE_CREDENTIALS) as reply:
            assert (reply.status, reply.headers["Location"]) == (307, "https://s3.test/x?sig=1")
        async with client.forward("GET", NAME, "/v2/none", {}, None, NODE_CREDENTIALS) as reply:
            assert reply.status == 404


async def test_a_path_without_a_leading_slash_is_not_sent() -> None:
    async with serving(well_behaved) as origin, client_for(at(origin)) as client:
        with pytest.raises(ValueError, match="absolute path"):
            async with client.forward("GET", NAME, "@evil.test/", {}, None, NODE_CREDENTIALS):
                pass
    assert origin.seen == []


async def test_a_proxy_request_is_forwarded_unchanged() -> None:
    """Redirects are not followed, and remote clients cannot reach loopback."""

    async def gzipped(_: web.Request) -> web.Response:
        return web.Response(body=b"\x1f\x8b", headers={"Content-Encoding": "gzip"})

    headers = {"Authorization": "Basic x", "Proxy-Authorization": "y", "Accept-Encoding": "gzip"}
    async with serving(gzipped) as server, client_for() as client:
        url = URL(f"{server.url}/file?a=%2F", encoded=True)
        with pytest.raises(RefusedAddress):
            async with client.forward_url("GET", url, headers, None):
                pass
        here = NamedBy.THIS_HOST
        async with client.forward_url("GET", url, headers, None, named_by=here) as reply:
            assert [chunk async for chunk in reply.chunks()] == [b"\x1f\x8b"]
    assert reply.headers["Content-Encoding"] == "gzip"
    [seen] = server.seen
    assert (seen.target, seen.authorization) == ("/file?a=%2F", "Basic x")
    assert "Proxy-Authorization" not in seen.headers


async def test_an_anonymous_rate_limit_does_not_block_the_nodes_login(tmp_path: Path) -> None:

    async def limited(request: web.Request) -> web.StreamResponse:
        if "Authorization" in request.headers:
            return await well_behaved(request)
        if request.path == "/v2/limited":
            return web.Response(status=429, headers={"Retry-After": "60"})
        return web.Response(status=401, headers={"WWW-Authenticate": "Basic"})

    config = tmp_path / "config.json"
    auth = base64.b64encode(b"user:secret").decode()
    config.write_text(json.dumps({"auths": {NAME: {"auth": auth}}}))
    async with serving(limited) as origin:
        proxy = Config(registry=(at(origin),), docker_config=config)
        async with client_for(config=proxy) as client:
            url, here = URL(f"{origin.url}/v2/limited"), NamedBy.THIS_HOST
            async with client.forward_url("GET", url, {}, None, named_by=here) as reply:
                assert reply.status == 429
            with pytest.raises(Denied, match="next attempt in"):
                async with client.forward_url("GET", url, {}, None, named_by=here):
                    pass
            assert await read(client) == CONTENT


async def test_unconfigured_registries_can_be_refused_without_a_connection() -> None:
    async with client_for(config=Config(only_configured_registries=True)) as client:
        with pytest.raises(Denied, match=r"origin\.test is not configured"):
            await read(client)
        with pytest.raises(Denied):
            client.endpoints.of("quay.io")


async def test_a_manifest_is_verified_against_the_requested_or_reported_digest() -> None:

    async def send_corrupt(request: web.Request) -> web.Response:
        return web.Response(
            body=b"{}", headers={"Docker-Content-Digest": digest_of(request.path.encode())}
        )

    async with serving(send_corrupt) as origin, client_for(at(origin)) as client:
        for reference in ("v1", digest_of(b"another")):
            with pytest.raises(DigestMismatch):
                await manifest(client, reference)
    assert origin.seen[0].headers["Accept"] == "a/b, c/d"


async def test_an_oversized_manifest_is_refused_with_or_without_content_length() -> None:

    async def endless(request: web.Request) -> web.StreamResponse:
        if request.path.endswith("sized"):
            return web.Response(body=bytes(MAX_MANIFEST + 1))
        response = web.StreamResponse()
        response.enable_chunked_encoding()
        await response.prepare(request)
        for _ in range(MAX_MANIFEST // len(CONTENT) + 1):
            await response.write(CONTENT)
        return response

    async with serving(endless) as origin, client_for(at(origin)) as client:
        for reference in ("sized", "chunked"):
            with pytest.raises(Unverifiable, match="4194304"):
                await manifest(client, reference)


async def test_an_unexpected_304_is_an_error() -> None:

    async def unchanged(_: web.Request) -> web.Response:
        return web.Response(status=304)

    async with serving(unchanged) as origin, client_for(at(origin)) as client:
        with pytest.raises(Unavailable, match="304"):
            await manifest(client)


async def test_a_client_certificate_is_not_sent_to_redirect_targets(tmp_path: Path) -> None:
    tls = issue(tmp_path)
    wanting = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tls.authority)
    wanting.load_cert_chain(tls.certificate, tls.key)
    wanting.verify_mode = ssl.CERT_OPTIONAL

    def peer(request: web.Request) -> object:
        assert request.transport is not None
        return request.transport.get_extra_info("peercert")

    shown: dict[str, object] = {}

    async def redirect(request: web.Request) -> web.Response:
        shown["registry"] = peer(request)
        return web.Response(status=307, headers={"Location": f"{storage.url}/x"})

    async def store(request: web.Request) -> web.StreamResponse:
        shown["storage"] = peer(request)
        return await well_behaved(request)

    async with serving(store, tls=wanting) as storage, serving(redirect, tls=wanting) as origin:
        registry = RegistryConfig(
            name=NAME,
            url=origin.url,
            ca_file=tls.authority,
            client_cert_file=tls.certificate,
            client_key_file=tls.key,
        )
        async with client_for(registry) as client:
            assert await read(client) == CONTENT
    assert shown["registry"]
    assert not shown["storage"]


async def test_a_changed_ca_file_takes_effect_at_once(tmp_path: Path) -> None:
    right, wrong = issue(tmp_path / "right"), issue(tmp_path / "wrong")
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(right.certificate, right.key)
    trusted = tmp_path / "ca.pem"
    trusted.write_bytes(wrong.authority.read_bytes())
    async with (
        serving(well_behaved, tls=server) as origin,
        client_for(RegistryConfig(name=NAME, url=origin.url, ca_file=trusted)) as client,
    ):
        with pytest.raises(Unavailable, match="certificate is not trusted"):
            await read(client)
        renewed = tmp_path / "new.pem"
        renewed.write_bytes(right.authority.read_bytes())
        renewed.rename(trusted)
        assert await read(client) == CONTENT
        trusted.unlink()
        with pytest.raises(Unavailable, match=r"cannot use the TLS files .*ca\.pem"):
            await read(client)


async def test_the_error_for_a_plain_http_registry_names_the_option() -> None:
    async with serving(well_behaved) as origin:
        where = f"https://{origin.host}"
        async with client_for(RegistryConfig(name=NAME, url=where)) as client:
            with pytest.raises(Unavailable, match=f"--registry {NAME}=http://{origin.host}$"):
                await read(client)


async def test_a_downgrade_to_http_is_refused(tmp_path: Path) -> None:
    """It can be allowed for redirects, but never for a token service."""
    tls = issue(tmp_path)
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(tls.certificate, tls.key)

    async def downgrade(request: web.Request) -> web.Response:
        if request.path == BLOB.path:
            return web.Response(status=307, headers={"Location": plain.url})
        challenge = f'Bearer realm="{plain.url}/token"'
        return web.Response(status=401, headers={"WWW-Authenticate": challenge})

    async with serving(well_behaved) as plain, serving(downgrade, tls=server) as origin:
        registry = RegistryConfig(name=NAME, url=origin.url, ca_file=tls.authority)
        async with client_for(registry) as client:
            for attempt in (read(client), manifest(client)):
                with pytest.raises(Unavailable, match="from https to plain http"):
                    await attempt
        assert plain.seen == []
        async with client_for(replace(registry, plain_http_storage=True)) as client:
            assert await read(client, authorization="Basic x") == CONTENT
            with pytest.raises(Unavailable, match="from https to plain http"):
                await manifest(client)
        assert [seen.authorization for seen in plain.seen] == [None]


async def test_a_certificate_that_is_not_yet_valid_suggests_checking_the_clock(
    tmp_path: Path,
) -> None:
    tls = issue(tmp_path, early=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tls.certificate, tls.key)
    async with serving(well_behaved, tls=context) as origin:
        registry = RegistryConfig(name=NAME, url=origin.url, ca_file=tls.authority)
        async with client_for(registry) as client:
            with pytest.raises(Unavailable, match=r"not yet valid; this host's clock says \d{4}-"):
                await read(client)
