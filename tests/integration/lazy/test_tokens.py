"""Readers whose tokens expire while they read here and there in a blob."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest

from eagle_node.download.downloads import LINGER_S
from tests.integration.lazy.reader import LazyReader
from tests.support import MIB, http
from tests.support.images import random_image
from tests.support.pulls import REPOSITORY, blob_url
from tests.support.registry import USER
from tests.support.tokens import token_site
from tests.support.waiting import until_value

LIFE_S = 300
LEEWAY_S = 60
"""Seconds for which docker-registry accepts a token that has expired."""
LEFT_S = int(LINGER_S) // 2
"""Seconds for the first reads. The token must expire before their download is suspended."""


def _bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@pytest.mark.slow
async def test_a_lazy_session_outlives_its_first_token(tmp_path: Path) -> None:
    """A range with a new token succeeds, although the download started with an expired one."""
    image, scopes = random_image(tmp_path / "image", [12 * MIB]), [f"repository:{REPOSITORY}:pull"]
    digest, content = image.layers[0].digest, image.content(image.layers[0]).read_bytes()
    async with token_site(tmp_path, {"latest": image}, USER) as (here, service):
        flags = ("--authorization-ttl=0.01", "--denial-ttl=0.01")
        seeder, peer = await here.nodes("a", "b", flags=flags)
        first = _bearer(service.token(USER.user, scopes, age_s=LIFE_S + LEEWAY_S - LEFT_S))
        second = _bearer(service.token(USER.user, scopes))
        readers = [LazyReader(node, content, first) for node in (peer, seeder)]
        await asyncio.gather(*(reader.read(1000, 2 * MIB) for reader in readers))
        there = f"{here.registry.url}/v2/{REPOSITORY}/blobs/{digest}"
        head = partial(http.request, "HEAD", there, headers=first)
        await until_value(head, lambda response: response.status == 401)
        for node, start in ((peer, 5 * MIB), (seeder, 8 * MIB), (peer, 9 * MIB)):
            await LazyReader(node, content, second).read(1000, start)
            denial = await http.get(blob_url(node, digest), headers=first)
            assert denial.status == 401
            assert denial.headers["WWW-Authenticate"].startswith("Bearer realm=")
        assert "continues with another client's credentials" in peer.log() + seeder.log()
