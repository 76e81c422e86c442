"""Registries that only a company's proxy, or only their own host, can reach."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.cli.doctor import check_registries
from eagle_node.common.dial import DialPolicy, NamedBy, RefusedAddress
from eagle_node.common.errors import Unavailable
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from tests.integration.registry.builders import CONTENT, Servers, read, redirect, server_context
from tests.support import http
from tests.support.certificates import issue
from tests.support.forward_proxy import forward_proxy
from tests.support.images import MANIFEST_TYPE, files_image, push, random_image
from tests.support.netns import network
from tests.support.node import eagle_node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_image
from tests.support.registry import Credentials, docker_registry

AUTH = Credentials(user="corp", password="correct-horse-7731")
LOGIN = f"http://{AUTH.user}:{AUTH.password}@"


async def test_http_and_https_go_through_the_proxy(servers: Servers, tmp_path: Path) -> None:
    """No registry sees the proxy's password, and the connection is reused."""
    tls = issue(tmp_path, "127.0.0.1", "tls.test")
    plain, encrypted = await servers.serve(), await servers.serve(tls=server_context(tls))
    places = {"plain.test": plain.host, "tls.test": encrypted.host}
    proxy = await servers.enter_async_context(forward_proxy(places, authorization=AUTH.header))
    config = Config(http_proxy=f"{LOGIN}{proxy.address}", https_proxy=f"{LOGIN}{proxy.address}")
    for url in ("http://plain.test", "https://tls.test"):
        registry = RegistryConfig(name=NAME, url=url, ca_file=tls.authority)
        config = replace(config, registry=(registry,), only_configured_registries=True)
        client = await servers.client(config=config)
        assert (await read(client), await read(client, start=7)) == (CONTENT, CONTENT[7:])
    assert proxy.asked == ["GET plain.test", "CONNECT tls.test:443"]
    [finding] = await check_registries(config)
    assert finding.text == f"https://tls.test through proxy http://{proxy.address} answers"
    assert not any("Proxy-Authorization" in seen.headers for seen in encrypted.requests)


async def test_proxy_errors_name_its_address_without_the_password(servers: Servers) -> None:
    proxy = await servers.enter_async_context(forward_proxy({}, authorization=AUTH.header))
    for url, login, address, reason in (
        ("https://r.test", "http://wrong:secret-1234@", proxy.address, "requires a user and a"),
        ("http://r.test", "http://wrong:secret-1234@", proxy.address, "requires a user and a"),
        ("https://r.test", LOGIN, proxy.address, "answers 503"),
        ("https://r.test", LOGIN, "127.0.0.1:9", "cannot connect"),
    ):
        registry = RegistryConfig(name=NAME, url=url, proxy=f"{login}{address}")
        with pytest.raises(Unavailable, match=f"proxy http://{address}: .*{reason}") as caught:
            await read(await servers.client(registry))
        assert "secret-1234" not in str(caught.value)
        config = Config(registry=(registry,), only_configured_registries=True)
        [found] = await check_registries(config)
        assert found.remedy.endswith("correct --https-proxy or --no-proxy")


async def test_a_registry_behind_a_local_proxy_cannot_name_loopback(servers: Servers) -> None:
    """The connection leads to loopback, the answer comes from elsewhere."""
    inner = await servers.serve()
    origin = await servers.serve(redirect(f"{inner.url}/secret"))
    proxy = await servers.enter_async_context(forward_proxy({"r.test": origin.host}))
    registry = RegistryConfig(name=NAME, url="http://r.test", proxy=f"http://{proxy.address}")
    with pytest.raises(RefusedAddress):
        await read(await servers.client(registry))
    assert not inner.requests


async def test_an_address_in_a_url_is_checked_before_the_proxy_gets_it(servers: Servers) -> None:
    class Policy(DialPolicy):
        def check(self, sockaddr: Sequence[object], named_by: NamedBy) -> None:
            if sockaddr[0] == "192.0.2.1":
                raise RefusedAddress("this node itself")

    proxy = await servers.enter_async_context(forward_proxy({}))
    registry = RegistryConfig(name=NAME, url="http://192.0.2.1", proxy=f"http://{proxy.address}")
    with pytest.raises(RefusedAddress):
        await read(await servers.client(registry, targets=Policy()))


async def test_a_whole_node_behind_a_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pulls, tunnels and `doctor` use it; `status` names it; its password is nowhere."""
    image = files_image(tmp_path / "image", [100_000])
    async with docker_registry(tmp_path / "registry") as registry:
        await push(image, registry, REPOSITORY)
        places = {"reg.corp.test": registry.address, "tunnel.test": registry.address}
        async with forward_proxy(places, authorization=AUTH.header) as proxy:
            for variable in ("HTTP_PROXY", "HTTPS_PROXY"):
                monkeypatch.setenv(variable, f"{LOGIN}{proxy.address}")
            at = ("--registry", f"{NAME}=http://reg.corp.test")
            async with eagle_node(tmp_path / "node", *at) as node:
                await pull_image(node, image)
                assert (await node.status())["registries"]["proxies"] == [f"http://{proxy.address}"]
                async with http.client() as session:
                    with pytest.raises(OSError):  # docker-registry here speaks no TLS
                        await session.get("https://tunnel.test/", proxy=node.proxy_url)
                assert "CONNECT tunnel.test:443" in proxy.asked
                assert AUTH.password not in node.log()


async def test_localhost_is_the_host_that_asks(servers: Servers, tmp_path: Path) -> None:
    """Each host gets the image of its own registry, though a seeder knows one of that name."""
    name, enter, pins = "localhost:5000", servers.enter_async_context, list[str]()
    net = await enter(network(["a", "b"]))
    for host in (net["a"], net["b"]):
        directory, namespace = tmp_path / host.name, host.namespace
        image = random_image(directory / "image", [64 << 10], seed=host.name)
        registry = await enter(docker_registry(directory / "registry", namespace=namespace))
        await push(image, registry, REPOSITORY)
        flags = ("--registry", f"{name}={registry.url}", *pins)
        node = await enter(eagle_node(directory, *flags, on=host))
        pins, accept, layer = list(node.pins), {"Accept": MANIFEST_TYPE}, image.layers[0].digest
        for url, digest in (
            (manifest_url(node, "latest", ns=name), image.digest),
            (blob_url(node, layer, ns=name), layer),
        ):
            await http.download(url, digest=digest, headers=accept, namespace=namespace)
