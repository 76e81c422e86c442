"""huggingface_hub gets models through nodes, and the hub sends each file once."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from tests.integration.models.builders import (
    FILES,
    MODEL,
    READER,
    SIZE,
    VERSIONS,
    WEIGHTS,
    ask,
    mirrors,
)
from tests.support import MIB, http
from tests.support.hub import TOKEN, Access
from tests.support.layers import random_bytes
from tests.support.model_clients import HubError, files_in
from tests.support.node import cluster_key
from tests.support.waiting import until


@pytest.mark.parametrize("version", VERSIONS)
async def test_hosts_share_one_copy_and_its_metadata(tmp_path: Path, version: str) -> None:
    """The hub's URL has a path. A new commit costs only its new file."""
    async with mirrors(tmp_path, 3, "--tag-ttl=60", prefix="/artifacts/hub") as here:
        hub, (_, *hosts) = here.hub, here.nodes
        clients = [here.client(each, version) for each in hosts]
        for found in await asyncio.gather(*(each.snapshot(MODEL) for each in clients)):
            assert files_in(found) == FILES
        assert hub.sent == SIZE
        kinds = [each.split("/")[5] for each in hub.requests if "/api/" in each]
        assert kinds == ["revision", "tree", "tree"], "the tree has two pages"
        assert len(hub.requests) <= len(kinds) + len(FILES) + 1

        hub.commit(MODEL, {**FILES, "config.json": b"{}"}, branch="refs/pr/1")
        other = replace(clients[0], home=tmp_path / "other user")
        found = await other.snapshot(MODEL, revision="refs/pr/1")
        assert files_in(found) == FILES | {"config.json": b"{}"}
        assert hub.sent == SIZE + 2
        await hosts[0].until_logged(f"pulled hf://{MODEL}@refs/pr/1 for 127.0.0.1")


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_gated_model_is_served_only_with_a_token_that_the_hub_accepts(
    tmp_path: Path, version: str
) -> None:
    async with mirrors(tmp_path, 3, *cluster_key(tmp_path / "key")) as here:
        hub, (_, first, second) = here.hub, here.nodes
        hub.repositories[MODEL].access = "gated"
        for node in (first, second):
            assert files_in(await here.client(node, version).snapshot(MODEL, token=TOKEN)) == FILES
        assert hub.sent == SIZE

        anonymous = replace(here.client(first, version), home=tmp_path / "anonymous")
        with pytest.raises(HubError, match=r"(?s)GatedRepoError.*is restricted"):
            await anonymous.content(MODEL, WEIGHTS)
        for node in here.nodes:
            assert (await ask(node, "main/README.md")).body == FILES["README.md"]
            for path in (f"main/{WEIGHTS}", "main/config.json"):
                assert (await ask(node, path)).status == 401
                wrong = await ask(node, path, headers={"Authorization": "Bearer hf_wrong"})
                assert (wrong.status, wrong.headers["X-Error-Code"]) == (403, "GatedRepo")


async def test_errors_are_those_of_the_hub(tmp_path: Path) -> None:
    """A model that turns private is refused, and an outage does not bring it back."""
    async with mirrors(tmp_path, 2, "--tag-ttl=0.2", "--authorization-ttl=0.2") as here:
        hub, (_, node) = here.hub, here.nodes
        commit = hub.repositories[MODEL].branches["main"]
        for name, path, status, code in (
            ("Team/misspelt", "main/config.json", 401, "RepoNotFound"),
            (MODEL, "no-branch/config.json", 404, "RevisionNotFound"),
            (MODEL, "main/no-file", 404, "EntryNotFound"),
        ):
            direct = await http.get(f"{hub.url}/{name}/resolve/{path}")
            for got in (
                direct,
                await ask(node, path, name=name),
                await ask(node, path, "HEAD", name),
            ):
                assert (got.status, got.headers["X-Error-Code"]) == (status, code)
                assert got.headers.get("X-Repo-Commit") == direct.headers.get("X-Repo-Commit")
                assert got.headers.get("WWW-Authenticate") == direct.headers.get("WWW-Authenticate")

        path = f"{commit}/{WEIGHTS}"
        assert (await ask(node, path)).body == FILES[WEIGHTS]
        hub.repositories[MODEL].access = "private"

        async def is_refused() -> bool:
            return (await ask(node, path, "HEAD")).status == 401

        await until(is_refused)
        assert (await ask(node, path, headers=READER)).body == FILES[WEIGHTS]
        hub.status = 503
        await asyncio.sleep(0.3)
        assert (await ask(node, path)).status in (401, 502)
        assert (await ask(node, "main/config.json", name="Team/other")).status == 502


@pytest.mark.parametrize("outage", ["503", "429", pytest.param("silent", marks=pytest.mark.slow)])
async def test_a_cached_model_loads_on_a_new_host_while_the_hub_is_down(
    tmp_path: Path, outage: str
) -> None:
    async with mirrors(tmp_path, 3, "--tag-ttl=0.2", "--authorization-ttl=0.2") as here:
        hub, (seeder, first, second) = here.hub, here.nodes
        for path, content in FILES.items():
            assert (await ask(first, f"main/{path}")).body == content
        if outage == "silent":
            hub.answering.clear()
            assert files_in(await here.client(second).snapshot(MODEL)) == FILES
            return
        hub.status = int(outage)
        await asyncio.gather(asyncio.sleep(0.3), first.restart())
        for node in (second, first, seeder):
            for path, content in FILES.items():
                assert (await ask(node, f"main/{path}")).body == content
            assert (await ask(node, "main/adapter_config.json", "HEAD")).status == 404


@pytest.mark.parametrize("version", VERSIONS)
async def test_datasets_ranges_listings_and_uploads(tmp_path: Path, version: str) -> None:
    """An upload passes through, and the next download has it."""
    dataset = {"repo_id": "Team/data", "repo_type": "dataset"}
    table = random_bytes(12 * MIB, "table")
    async with mirrors(tmp_path, 2, "--tag-ttl=60") as here:
        here.hub.commit("datasets/Team/data", {"a/train.parquet": table, "a/b/notes": b"x"})
        results = await here.client(here.nodes[1], version, HF_TOKEN=TOKEN).call(
            f"""[
                hub.HfFileSystem().cat_file("datasets/Team/data/a/train.parquet", 7, 11).hex(),
                [e.path for e in hub.list_repo_tree("Team/data", "a", repo_type="dataset")],
                hub.list_repo_refs({MODEL!r}).branches[0].name,
                hub.file_exists(filename="new.txt", **{dataset}),
                hub.upload_file(path_or_fileobj=b"new", path_in_repo="new.txt", **{dataset}),
                open(hub.hf_hub_download(filename="new.txt", **{dataset})).read(),
            ]"""
        )
        del results[4]
        assert results == [table[7:11].hex(), ["a/b", "a/train.parquet"], "main", False, "new"]
        assert here.hub.sent < len(table), "a range does not fetch the whole file"


async def test_a_repository_that_is_too_large_to_list_is_shared_file_by_file(
    tmp_path: Path,
) -> None:
    async with mirrors(tmp_path, 2) as here:
        here.hub.commit(MODEL, {f"part-{number}": b"x" for number in range(4100)})
        for node in here.nodes:
            for path in (WEIGHTS, "tokenizer.json"):
                assert (await ask(node, f"main/{path}")).body == FILES[path]
        assert here.hub.sent == len(FILES[WEIGHTS] + FILES["tokenizer.json"])
        page = await http.get(f"{node.proxy_url}/hf/api/models/{MODEL}/tree/main?recursive=true")
        assert page.headers["Link"].startswith(f"<{node.proxy_url}/hf/api/models/{MODEL}/tree/")


@pytest.mark.slow
async def test_hosts_share_a_model_that_is_larger_than_their_caches(tmp_path: Path) -> None:
    """Each file fits, but not the eight that a client downloads at a time."""
    shards = {f"{number}.safetensors": random_bytes(24 * MIB, number) for number in range(12)}
    async with mirrors(tmp_path, 3, "--cache-size=96MiB") as here:
        here.hub.commit("Team/large", shards)
        clients = map(here.client, here.nodes[1:])
        for found in await asyncio.gather(*(each.snapshot("Team/large") for each in clients)):
            assert files_in(found) == shards
        assert here.hub.sent < 1.3 * 12 * 24 * MIB


@pytest.mark.parametrize("access", ["private", "gated"])
async def test_a_former_reader_gets_no_file_of_a_later_commit_while_the_hub_is_down(
    tmp_path: Path, access: Access
) -> None:
    """The private model was public. The gated one has lost a reader. The weights are the same."""
    former = {"Authorization": "Bearer hf_former"} if access == "gated" else {}
    async with mirrors(tmp_path, 1, "--tag-ttl=0", "--authorization-ttl=0.001") as here:
        hub = here.hub
        node = here.nodes[0]
        hub.repositories[MODEL].access = "gated" if former else "public"
        hub.readers.update(former.values())
        assert (await ask(node, "main/config.json", headers=former)).status == 200
        hub.readers.difference_update(former.values())
        hub.commit(MODEL, {"config.json": b"secret"}, access=access)
        assert (await ask(node, "main/config.json", headers=READER)).body == b"secret"
        hub.status = 503
        assert (await ask(node, "main/config.json", headers=former)).body != b"secret"
