"""Whatever is wrong in another program's store costs that file or store, and `status` says so."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

from eagle_node.cache.files import CacheIndex
from eagle_node.common.values import digest_hex, digest_of
from eagle_node.runtimes.containerd_store import STORE
from tests.support import write
from tests.support.node import Node, problems
from tests.support.origin import NAME
from tests.support.pulls import pull_blob
from tests.support.site import scripted_site

CONTENT = "weights"
DIGEST = digest_of(CONTENT.encode())
OTHER = digest_hex(digest_of(b"other"))
BLOB = f"models--org--name/blobs/{OTHER}"
SNAPSHOT = f"snapshots/{'c' * 40}"


def place(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def link_to_blob(path: Path) -> None:
    place(path).symlink_to(f"../../blobs/{digest_hex(DIGEST)}")


def sparse(path: Path, size: int) -> None:
    with place(path).open("wb") as file:
        file.truncate(size)


def ollama_manifest(cache: Path, registry: str) -> None:
    manifest = {"layers": [{"mediaType": "model", "digest": DIGEST, "size": len(CONTENT)}]}
    write(cache / "manifests" / registry / "library" / "a" / "b", json.dumps(manifest))


def ollama_cache(cache: Path) -> None:
    """A cache with one right blob."""
    write(cache / "blobs" / f"sha256-{digest_hex(DIGEST)}", CONTENT)
    ollama_manifest(cache, NAME)


async def until_problem(node: Node, text: str) -> None:
    await node.until_status(lambda status: any(text in each["text"] for each in problems(status)))


FAULTS: dict[str, Callable[[Path], object]] = {
    "not named as a repository": lambda c: link_to_blob(c / "models--a--b (copy)" / SNAPSHOT / "f"),
    "a name that is no text": lambda c: ollama_manifest(c, os.fsdecode(b"\xff\x1b[2J")),
    "not a regular file": lambda c: os.mkfifo(place(c / BLOB)),
    "leads out of the cache": lambda c: place(c / BLOB).symlink_to("/dev/zero"),
    "nearly all holes": lambda c: sparse(c / BLOB, 1 << 39),
    "too large for a blob": lambda c: sparse(c / BLOB, 1 << 41),
    "nested too deeply": lambda c: write(c / "manifests" / ("x/" * 40) / "y", ""),
    "does not match its digest": lambda c: write(c / BLOB, "wrong"),
    "cannot be read": lambda c: write(c / "models--a--b" / "blobs", "not a directory"),
}


async def test_a_fault_in_a_model_cache_costs_only_its_file(tmp_path: Path) -> None:
    """Each cache has one fault. The right blob is in the first, so that one is served."""
    caches = {text: tmp_path / f"cache-{number}" for number, text in enumerate(FAULTS)}
    for text, cache in caches.items():
        ollama_cache(cache)
        FAULTS[text](cache)
    async with scripted_site(tmp_path) as here:
        here.registry.add(CONTENT.encode())
        node = await here.node("node", *(f"--model-cache={each}" for each in caches.values()))
        for text in FAULTS:
            await until_problem(node, text)
        await pull_blob(node, DIGEST)
        assert "GET" not in here.registry.methods
        assert "Traceback" not in node.log()


async def test_a_fault_in_containerds_store_costs_only_its_file(tmp_path: Path) -> None:
    blobs = tmp_path / "root" / STORE / "blobs" / "sha256"
    write(blobs / digest_hex(DIGEST), CONTENT)
    os.mkfifo(blobs / OTHER)
    async with scripted_site(tmp_path) as here:
        node = await here.node("node", f"--containerd-store={tmp_path / 'root'}")
        await until_problem(node, "not a regular file")
        await node.until_holders(DIGEST, 1)


async def test_the_origins_that_a_model_cache_states_are_not_recorded(tmp_path: Path) -> None:
    """So its user pushes no others out of the table."""
    ollama_cache(tmp_path / "cache")
    async with scripted_site(tmp_path) as here:
        here.registry.add(CONTENT.encode())
        node = await here.node("node", f"--model-cache={tmp_path / 'cache'}")
        await node.until_holders(DIGEST, 1)
        await pull_blob(node, DIGEST)
        assert "GET" not in here.registry.methods
        await node.terminate()
    async with CacheIndex(tmp_path / "node" / "data" / "cache" / "index.sqlite") as index:
        assert await index.origins() == []
