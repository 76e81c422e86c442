"""Readers whose tokens expire while they read here and there in a blob."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import aiohttp

from eagle_node.common.values import digest_of
from eagle_node.download.download import LINGER_S
from tests.integration.lazy.reader import SeekableBlob
from tests.integration.registry.token_service import token_registry, token_service
from tests.support import MIB, http
from tests.support.layers import random_bytes
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, blob_url
from tests.support.waiting import until_value

LIFE_S = 300
LEEWAY_S = 60
"""Seconds for which docker-registry accepts a token that has expired."""
LEFT_S = int(LINGER_S) // 2
"""Seconds for the first reads. The token must expire before their download is suspended."""
OWNER, READER = "owner", "reader"


def _bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


async def _upload(url: str, content: bytes, shown: Mapping[str, str]) -> None:
    async with http.client() as session:
        start = f"{url}/v2/{REPOSITORY}/blobs/uploads/"
        async with session.post(start, headers=shown) as answer:
            assert answer.status == 202, await answer.text()
            where = f"{answer.headers['Location']}&digest={digest_of(content)}"
        async with session.put(where, data=io.BytesIO(content), headers=shown) as answer:
            assert answer.status == 201, await answer.text()


async def _read(node: Node, content: bytes, start: int, shown: Mapping[str, str]) -> None:
    """Some bytes; the right ones."""
    async with aiohttp.ClientSession(headers=shown) as session:
        url = blob_url(node, digest_of(content))
        blob = SeekableBlob(session=session, url=url, size=len(content))
        assert await blob.span(start, start + 1000) == content[start : start + 1000]


async def test_a_lazy_session_outlives_its_first_token(tmp_path: Path) -> None:
    """A range with a new token succeeds, although the download started with an expired one."""
    content = random_bytes(12 * MIB)
    scope = f"repository:{REPOSITORY}:pull"
    async with token_service() as service:
        service.permissions = {
            READER: {REPOSITORY: ["pull"]},
            OWNER: {REPOSITORY: ["pull", "push"]},
        }
        async with token_registry(tmp_path, service) as url:
            await _upload(url, content, _bearer(service.token(OWNER, [f"{scope},push"])))
            there = f"{url}/v2/{REPOSITORY}/blobs/{digest_of(content)}"
            flags = ("--registry", f"{NAME}={url}", "--authorization-ttl=0.01", "--denial-ttl=0.01")
            async with (
                eagle_node(tmp_path / "a", *flags) as seeder,
                eagle_node(tmp_path / "b", *flags, *seeder.pins) as peer,
            ):
                aged = service.token(READER, [scope], age_s=LIFE_S + LEEWAY_S - LEFT_S)
                first, second = _bearer(aged), _bearer(service.token(READER, [scope]))
                await asyncio.gather(
                    *(_read(node, content, 2 * MIB, first) for node in (peer, seeder))
                )
                head = partial(http.request, "HEAD", there, headers=first)
                await until_value(head, lambda response: response.status == 401)
                for node, start in ((peer, 5 * MIB), (seeder, 8 * MIB), (peer, 9 * MIB)):
                    await _read(node, content, start, second)
                    denial = await http.get(blob_url(node, digest_of(content)), headers=first)
                    assert denial.status == 401
                    assert denial.headers["WWW-Authenticate"].startswith("Bearer realm=")
                assert "continues with another client's credentials" in peer.log() + seeder.log()
