"""Listing the caches of huggingface_hub and ollama, which users own."""

from __future__ import annotations

import json
import os
from pathlib import Path

from eagle_node.common.values import digest_hex, digest_of
from eagle_node.config.config import Config
from eagle_node.hub.upstream import hub_origin
from eagle_node.runtimes.external_files import Listing
from eagle_node.runtimes.model_caches import configured_stores
from tests.support import write

DIGEST = digest_of(b"weights")
HEX = digest_hex(DIGEST)
COMMIT = "c" * 40


def scan(path: Path, before: Listing | None = None) -> Listing:
    (store,) = configured_stores(Config(model_cache=(path,)))
    return store.scan(before, full_scan=False)


def link(path: Path, target: Path | str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)


def test_a_file_that_came_by_xet_is_found_with_its_origin(tmp_path: Path) -> None:
    model = tmp_path / "hub" / "datasets--Team--data"
    write(tmp_path / "hub" / "blobs" / "ab" / "xet-hash", "weights")
    link(model / "blobs" / HEX, "../../blobs/ab/xet-hash")
    link(model / "snapshots" / COMMIT / "a b" / "c.bin", f"../../../blobs/{HEX}")
    found = scan(tmp_path)
    assert found.files[DIGEST].path == tmp_path / "hub" / "blobs" / "ab" / "xet-hash"
    path = f"/datasets/Team/data/resolve/{'d' * 40}/a%20b/c.bin"
    assert found.origins[DIGEST] == {hub_origin("huggingface.co", path)}
    settled = scan(tmp_path, found)
    assert scan(tmp_path, settled) is settled


def test_a_blob_of_ollama_has_the_registry_of_its_manifest(tmp_path: Path) -> None:
    write(tmp_path / "blobs" / f"sha256-{HEX}", "weights")
    write(tmp_path / "blobs" / f"sha256-{'0' * 64}-partial", "")
    manifest = {"layers": [{"mediaType": "model", "digest": DIGEST, "size": 7}]}
    write(tmp_path / "manifests" / "registry.test" / "library" / "a" / "b", json.dumps(manifest))
    found = scan(tmp_path)
    assert ([*found.files], found.origins[DIGEST]) == ([DIGEST], {"registry.test"})


def test_nothing_leads_out_of_the_directory(tmp_path: Path) -> None:
    cache, outside = tmp_path / "cache", tmp_path / "outside"
    write(outside / "blobs" / HEX, "weights")
    link(cache / "models--a--absolute" / "blobs" / HEX, outside / "blobs" / HEX)
    link(cache / "models--a--relative" / "blobs" / HEX, f"../../../outside/blobs/{HEX}")
    link(cache / "models--a--repository", outside)
    link(cache / "models--a--directory" / "blobs", outside / "blobs")
    link(cache / "blobs", outside / "blobs")
    link(cache / "hub", outside)
    link(cache / "models--a--twice" / "blobs" / HEX, f"../../blobs/{HEX}")
    link(cache / "models--a--loop" / "blobs" / HEX, HEX)
    (pipes := cache / "models--a--pipe" / "blobs").mkdir(parents=True)
    os.mkfifo(pipes / HEX)
    (linked := cache / "models--a--hard" / "blobs").mkdir(parents=True)
    (linked / HEX).hardlink_to(outside / "blobs" / HEX)
    os.chown(linked, 65534, 65534)
    assert not scan(cache).files
