"""Private registries: who may read what, and where credentials may be."""

from __future__ import annotations

import itertools
import stat
from pathlib import Path

from tests.support import http
from tests.support.images import MANIFEST_TYPE, random_image
from tests.support.node import Node
from tests.support.pulls import (
    blob_url,
    manifest_url,
    pull_image,
    refusal,
    traffic,
)
from tests.support.registry import Credentials
from tests.support.site import site

MIB = 1 << 20
AUTH = Credentials(user="reader", password="correct-horse-7731")
RIGHT = {"Authorization": AUTH.header}
WRONG = {"Authorization": Credentials(user="reader", password="guess").header}


async def _all_refused(first: Node, second: Node, digest: str) -> None:
    """Missing and wrong credentials get the registry's 401 and challenge."""
    for node, headers in itertools.product((second, first), ({}, WRONG)):
        url = blob_url(node, digest)
        async with http.client() as session, session.get(url, headers=headers) as answer:
            assert answer.status == 401
            assert answer.headers["WWW-Authenticate"].startswith("Basic realm=")
        await refusal(manifest_url(node, "latest"), status=401, headers=headers)


def _assert_no_secret(node: Node) -> None:
    """Neither password nor header is in the log or in the data directory."""
    encoded = AUTH.header.removeprefix("Basic ").rstrip("=")
    secrets = [AUTH.password.encode(), encoded.encode()]
    paths = [path for path in node.directory.rglob("*") if path.is_file()]
    assert node.process.log_path in paths
    for path in paths:
        content = path.read_bytes()
        assert not any(secret in content for secret in secrets), f"a secret is in {path}"


async def test_a_cached_private_blob_needs_the_password_on_every_node(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [2 * MIB])
    digest = image.layers[0].digest
    async with site(tmp_path, "--log-level", "debug", image=image, auth=AUTH) as here:
        first, child = await here.nodes("a", "b")
        await _all_refused(first, child, digest)
        await pull_image(child, image, headers=RIGHT)
        await pull_image(first, image, headers=RIGHT)
        await _all_refused(first, child, digest)
        assert (await traffic(child))["registry_bytes"] <= 2 * image.manifest.size + 4096
        wrong_place = blob_url(first, digest, repository="team/other")
        assert "team/other" in await refusal(wrong_place, status=404, headers=RIGHT)
        for node in (first, child):
            await node.terminate()
            _assert_no_secret(node)
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}


async def test_permissions_survive_a_restart_during_an_outage(tmp_path: Path) -> None:
    """Other clients are still denied, and no secret is on disk."""
    image = random_image(tmp_path / "image", [2 * MIB])
    async with site(tmp_path, image=image, auth=AUTH) as here:
        node = await here.node("a")
        await pull_image(node, image, headers=RIGHT)
        await here.registry.process.terminate()
        await node.restart()
        await pull_image(node, image, headers=RIGHT)
        accept = {"Accept": MANIFEST_TYPE, **RIGHT}
        reported = await http.download(manifest_url(node, "latest"), headers=accept)
        assert reported.headers["Warning"].startswith("110 ")
        for headers in ({}, WRONG):
            for url in (
                blob_url(node, image.layers[0].digest),
                manifest_url(node, image.digest),
            ):
                await refusal(url, status=502, headers=headers)
        await node.terminate()
        _assert_no_secret(node)
        key = node.directory / "data" / "rights.key"
        assert stat.S_IMODE(key.stat().st_mode) == 0o600
