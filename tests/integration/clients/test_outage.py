"""Unmodified clients pull a private image again while its registry is down."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from tests.support import KIB
from tests.support.certificates import trusted_ca
from tests.support.clients import CLIENTS, Route
from tests.support.images import Image, files_image, push
from tests.support.node import eagle_node
from tests.support.origin import NAME
from tests.support.process import CommandFailed
from tests.support.pulls import REPOSITORY
from tests.support.registry import USER, Registry, docker_registry
from tests.support.tokens import token_site

REFERENCE = f"{NAME}/{REPOSITORY}:latest"
SLOW = pytest.mark.slow


@asynccontextmanager
async def private_registry(directory: Path, image: Image, login: str) -> AsyncIterator[Registry]:
    if login == "password":
        async with docker_registry(directory / "registry", auth=USER) as registry:
            await push(image, registry, REPOSITORY)
            yield registry
    else:
        async with token_site(directory, {"latest": image}, USER) as (here, service):
            if login == "anonymous token":
                service.permissions[""] = {REPOSITORY: ["pull"]}
            yield here.registry


@pytest.mark.parametrize(
    ("name", "way", "login"),
    [
        ("containerd", "mirror", "token"),
        pytest.param("containerd", "mirror", "password", marks=SLOW),
        *(
            pytest.param(name, "proxy", login, marks=SLOW)
            for name in ("containerd", "dockerd", "podman")
            for login in ("password", "token", "anonymous token")
        ),
    ],
)
async def test_only_the_same_login_gets_the_image_during_an_outage(
    tmp_path: Path, name: str, way: str, login: str
) -> None:
    """The token service fails later. The node may restart meanwhile."""
    image = files_image(tmp_path / "image", [300 * KIB])
    user = "" if login == "anonymous token" else USER.login
    numbers = itertools.count()

    async def pull(user: str) -> str:
        directory = tmp_path / f"client-{next(numbers)}"
        if way == "mirror":
            started = CLIENTS[name](directory, Route(name=NAME, mirror=node.proxy_address))
        else:
            env = {"HTTPS_PROXY": node.proxy_url, "NO_PROXY": "", "SSL_CERT_FILE": str(ca)}
            started = CLIENTS[name](directory, env=env | {"HTTP_PROXY": "http://127.0.0.1:9"})
        async with started as client:
            return await client.pull(REFERENCE, user=user)

    config = tmp_path / "node.toml"
    flags = (f"--config={config}", "--tag-ttl=0", "--authorization-ttl=0.001")
    async with AsyncExitStack() as origin:
        registry = await origin.enter_async_context(private_registry(tmp_path, image, login))
        config.write_text(f'intercept-host = ["{NAME}"]\n{registry.table()}')
        ca = await trusted_ca(config, tmp_path / "node" / "data")
        async with eagle_node(tmp_path / "node", *flags) as node:
            assert await pull(user) == image.digest
            await registry.process.kill()
            assert await pull(user) == image.digest
            await origin.aclose()
            assert await pull(user) == image.digest
            assert USER.password not in node.log()
    async with eagle_node(tmp_path / "node", *flags) as node:
        assert await pull(user) == image.digest
        for other in ("", f"{USER.user}:wrong") if user else ():
            with pytest.raises(CommandFailed):
                await pull(other)
