"""Registries that only a company's proxy can reach."""

from __future__ import annotations

import ssl
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.cli.doctor import check_registries
from eagle_node.common.dial import RefusedAddress
from eagle_node.common.errors import Unavailable
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from tests.integration.registry.origin import CONTENT, NAME, client_for, read, serving, well_behaved
from tests.support import http
from tests.support.certificates import issue
from tests.support.forward_proxy import forward_proxy
from tests.support.images import files_image, push
from tests.support.node import eagle_node
from tests.support.pulls import REPOSITORY, pull_image
from tests.support.registry import Credentials, docker_registry

AUTH = Credentials(user="corp", password="correct-horse-7731")


async def test_http_and_https_registries_are_reached_through_the_proxy(tmp_path: Path) -> None:
    """No registry sees the proxy's password, and the connection is reused."""
    tls = issue(tmp_path, "127.0.0.1", "tls.test")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tls.certificate, tls.key)
    async with (
        serving(well_behaved) as plain,
        serving(well_behaved, tls=context) as encrypted,
        forward_proxy(
            {"plain.test": plain.host, "tls.test": encrypted.host}, authorization=AUTH.header
        ) as proxy,
    ):
        config = Config(
            http_proxy=f"http://{AUTH.user}:{AUTH.password}@{proxy.address}",
            https_proxy=f"http://{AUTH.user}:{AUTH.password}@{proxy.address}",
        )
        for url in ("http://plain.test", "https://tls.test"):
            registry = RegistryConfig(name=NAME, url=url, ca_file=tls.authority)
            async with client_for(config=replace(config, registry=(registry,))) as client:
                assert await read(client) == CONTENT
                assert await read(client, start=7) == CONTENT[7:]
        assert proxy.asked == ["GET plain.test", "CONNECT tls.test:443"]
        asked = replace(config, registry=(registry,), only_configured_registries=True)
        [finding] = await check_registries(asked)
        assert finding.text == f"https://tls.test through proxy http://{proxy.address} answers"
        assert not any("Proxy-Authorization" in seen.headers for seen in encrypted.seen)


async def test_proxy_errors_name_its_address_without_the_password(unused_tcp_port: int) -> None:
    async with forward_proxy({"r.test": "127.0.0.1:9"}, authorization=AUTH.header) as proxy:
        gone = f"127.0.0.1:{unused_tcp_port}"
        for url, user, reported in (
            (
                f"http://wrong:secret-1234@{proxy.address}",
                "r.test",
                "requires a user and a password",
            ),
            (f"http://{AUTH.user}:{AUTH.password}@{proxy.address}", "x.test", "answers 503"),
            (f"http://{AUTH.user}:{AUTH.password}@{gone}", "r.test", "cannot connect"),
        ):
            registry = RegistryConfig(name=NAME, url=f"https://{user}", proxy=url)
            async with client_for(registry) as client:
                with pytest.raises(Unavailable, match=reported) as caught:
                    await read(client)
            assert f"through proxy http://{url.partition('@')[2]}" in str(caught.value)
            assert "secret-1234" not in str(caught.value)


async def test_a_registry_behind_a_local_proxy_names_no_restricted_address() -> None:
    """The connection leads to loopback, the answer comes from elsewhere."""

    async def redirect(_: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": f"{inner.url}/secret"})

    async with (
        serving(well_behaved) as inner,
        serving(redirect) as origin,
        forward_proxy({"r.test": origin.host}) as proxy,
        client_for(
            config=Config(
                registry=(RegistryConfig(name=NAME, url="http://r.test"),),
                http_proxy=f"http://{proxy.address}",
            ),
        ) as client,
    ):
        with pytest.raises(RefusedAddress):
            await read(client)
        assert not inner.seen


async def test_a_whole_node_behind_a_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pulls, tunnels and `doctor` use it; `status` names it; its password is nowhere."""
    image = files_image(tmp_path / "image", [100_000])
    async with docker_registry(tmp_path / "registry") as registry:
        await push(image, registry, REPOSITORY)
        places = {"reg.corp.test": registry.address, "tunnel.test": registry.address}
        async with forward_proxy(places, authorization=AUTH.header) as proxy:
            shown = f"http://{proxy.address}"
            url = f"http://{AUTH.user}:{AUTH.password}@{proxy.address}"
            monkeypatch.setenv("HTTP_PROXY", url)
            monkeypatch.setenv("HTTPS_PROXY", url)
            at = ("--registry", f"{NAME}=http://reg.corp.test")
            async with eagle_node(tmp_path / "node", *at) as node:
                await pull_image(node, image)
                assert (await node.status())["registries"]["proxies"] == [shown]
                async with http.client() as session:
                    with pytest.raises(OSError):  # docker-registry here speaks no TLS
                        await session.get("https://tunnel.test/", proxy=node.proxy_url)
                assert "CONNECT tunnel.test:443" in proxy.asked
                assert AUTH.password not in node.log()
