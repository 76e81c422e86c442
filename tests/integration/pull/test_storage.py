"""Seeders share a blob store, which never bypasses the registry's permissions."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from tests.support.node import eagle_node
from tests.support.origin import scripted_origin
from tests.support.pulls import blob_url, pull_blob, refusal, traffic
from tests.support.site import scripted_site
from tests.support.waiting import until

MIB = 1 << 20
_AT_ONCE_S = 8.0
"""Shorter than the timeout for a seeder."""
SIZE = 5 * MIB


def _path(store: Path, digest: str) -> Path:
    name = digest.removeprefix("sha256:")
    return store / "sha256" / name[:2] / name


async def _are_stored(store: Path, *digests: str) -> bool:
    """Whether blobs are whole in the store."""
    paths = [_path(store, digest) for digest in digests]
    return all(path.exists() and path.stat().st_size == SIZE for path in paths)


async def test_a_fresh_seeder_finds_blobs_in_the_store(tmp_path: Path) -> None:
    """If the registry allows the request, another node reads the blob from the store.

    A blob that the registry has deleted is a 404. A corrupt stored copy aborts the response and is
    deleted, and the next pull uses the registry.
    """
    store = tmp_path / "store"
    store.mkdir()
    async with scripted_site(tmp_path, "--blob-store", f"file://{store}") as here:
        origin = here.registry
        digests = [origin.add_random(SIZE, seed=seed) for seed in range(3)]
        first = await here.node("a")
        for digest in digests:
            await pull_blob(first, digest)
        await until(lambda: _are_stored(store, *digests), what="the blobs to be stored")
        await first.terminate()
        kept, deleted, altered = digests

        fresh, child = await here.nodes("b", "c")
        async with asyncio.timeout(_AT_ONCE_S):
            await pull_blob(child, kept)
        assert (await traffic(fresh))["registry_bytes"] == 0
        await pull_blob(fresh, kept)
        assert len(origin.gets(kept)) == 1

        origin.remove(deleted)
        assert "404" in await refusal(blob_url(fresh, deleted), status=404)

        path = _path(store, altered)
        path.write_bytes(bytes(SIZE))
        with pytest.raises((aiohttp.ClientError, AssertionError)):
            await pull_blob(fresh, altered)

        async def is_deleted() -> bool:
            return not path.exists()

        await until(is_deleted, what="the altered copy to be deleted")
        await pull_blob(fresh, altered)
        assert len(origin.gets(altered)) == 2


async def test_a_known_client_is_served_while_the_origin_is_down(tmp_path: Path) -> None:
    """Clients without a stale permission get 502, even if the blob is in the store."""
    store = tmp_path / "store"
    store.mkdir()
    flags = ("--authorization-ttl", "0.001", "--blob-store", f"file://{store}")
    async with AsyncExitStack() as up:
        origin = await up.enter_async_context(scripted_origin())
        digest = origin.add_random(SIZE)
        async with eagle_node(tmp_path / "a", *origin.flags, *flags) as node:
            known = {"Authorization": "Basic cmVhZGVyOnB3"}
            await pull_blob(node, digest, headers=known)
            await until(lambda: _are_stored(store, digest), what="the blob to be stored")
            await up.aclose()
            await pull_blob(node, digest, headers=known)
            outsider = {"Authorization": "Basic c3RyYW5nZXI6eA=="}
            for headers in (outsider, None):
                await refusal(blob_url(node, digest), status=502, headers=headers)
        async with eagle_node(tmp_path / "b", *origin.flags, *flags) as fresh:
            reported = await refusal(blob_url(fresh, digest), status=502, headers=known)
            assert "cannot connect" in reported
