"""Kubelets' pulls of private images: by the mirror, and by HTTPS through the proxy."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.integration.runtimes.host import containerd_config, host
from tests.support import KIB, write
from tests.support.certificates import issue, trusted_ca
from tests.support.images import files_image, push
from tests.support.process import CommandFailed
from tests.support.pulls import REPOSITORY, traffic
from tests.support.registry import USER, docker_registry
from tests.support.tokens import token_site

PROXIED, MIRRORED, TOKEN = "registry.test", "mirrored.test", "token.test"
"""No DNS knows them. The first is reached by HTTPS_PROXY, the others by the mirror."""


async def test_a_pull_secret_reaches_the_registry(tmp_path: Path) -> None:
    """By password through HTTPS_PROXY and the mirror, and by token through the mirror.

    No other secret gets the image, cached or not. Two names of one registry share its blobs.
    """
    images = {tag: files_image(tmp_path / tag, [200 * KIB], seed=tag) for tag in "abcd"}

    async def pull(name: str, tag: str, secret: str = USER.login) -> None:
        await machine.kubelet_pull(f"{name}/{REPOSITORY}:{tag}", secret)

    async def assert_refused(name: str, tag: str) -> None:
        for secret in ("", "mallory:guess"):
            with pytest.raises(CommandFailed, match=r"(?i)authoriz"):
                await pull(name, tag, secret)

    async with token_site(tmp_path, {"c": images["c"]}, USER) as (here, _):
        tls = issue(tmp_path / "tls")
        registry = await here.enter(docker_registry(tmp_path / "private", tls=tls, auth=USER))
        for tag in "abd":
            await push(images[tag], registry, REPOSITORY, tag)
        tables = registry.table(PROXIED) + registry.table(MIRRORED) + here.registry.table(TOKEN)
        config = write(tmp_path / "node.toml", tables)
        ca = await trusted_ca(config, tmp_path / "node" / "data")
        here.flags = [f"--config={config}"]
        node, machine = await here.node("node"), await here.enter(host(tmp_path / "host"))
        machine.env |= {"HTTPS_PROXY": node.proxy_url, "NO_PROXY": f"{MIRRORED},{TOKEN}"}
        machine.env["SSL_CERT_FILE"] = str(ca)
        machine.write("containerd/config.toml", containerd_config(machine))
        names = (f"--registry={MIRRORED}", f"--registry={TOKEN}")
        await machine.mirror("install", "--runtime=containerd", f"--proxy={node.proxy_url}", *names)
        await here.enter(machine.containerd())

        for name, tag in ((PROXIED, "a"), (MIRRORED, "b"), (TOKEN, "c")):
            await assert_refused(name, tag)
            before = (await traffic(node))["served_bytes"]
            await pull(name, tag)
            assert (await traffic(node))["served_bytes"] - before >= images[tag].size
            cached = {row["digest"] for row in (await node.api("/v1/blobs"))["blobs"]}
            assert cached >= {blob.digest for blob in images[tag].blobs}
            await assert_refused(name, tag)
        await asyncio.gather(pull(PROXIED, "d"), pull(MIRRORED, "d"))
        requests = await registry.blob_requests()
        assert {requests[blob.digest] for blob in images["d"].blobs} == {1}
        assert USER.password not in node.log()
