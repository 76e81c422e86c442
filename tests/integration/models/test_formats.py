"""Repositories that are no model of git's SHA-1 and LFS: kernels, git's SHA-256, and Xet V2."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from tests.integration.catalog.commands import imported
from tests.integration.models.builders import FILES, SIZE, WEIGHTS, ask, command, mirrors
from tests.support import MIB
from tests.support.hub import TOKEN, Access, Hub, ObjectFormat, Repository, Storage
from tests.support.model_clients import HuggingFace, files_in
from tests.support.node import ELECTED, Node, cluster_key
from tests.support.process import CommandFailed
from tests.support.waiting import until_value

OTHER = "Team/Other"
XET_V2: tuple[Storage, ...] = ("Xet V2", "Xet V2, named by pointers")
LARGE_FILES = sum(len(FILES[path]) for path in FILES if path.endswith((".bin", ".safetensors")))
BUILD = {"build/torch-cpu/metadata.json": b"{}", "build/torch-cpu/ops.so": FILES[WEIGHTS]}


def add_model(hub: Hub, repository: Repository) -> str:
    """Add `FILES` as `OTHER`, and return the commit."""
    hub.repositories[OTHER] = repository
    return hub.commit(OTHER, FILES)


async def why_not_shared(node: Node) -> str:
    """The text of the node's only problem with a model, which is `OTHER`."""
    status = await node.until_status(lambda now: "hf://" in str(now["problems"]))
    (problem,) = (each for each in status["problems"] if "hf://" in each["subject"])
    assert problem["subject"] == f"image hf://{OTHER}"
    assert "import its directory" in problem["remedy"]
    return str(problem["text"])


async def load_kernel(client: HuggingFace) -> dict[str, bytes]:
    """The files of version 1, with the calls that the library kernels 0.19 makes."""
    kernel = "'Team/ops', repo_type='kernel'"
    commit = await client.call(f"hub.list_repo_refs({kernel}).branches[-1].target_commit")
    builds = f"hub.list_repo_tree({kernel}, path_in_repo='build', revision='{commit}')"
    (build,) = await client.call(f"[each.path for each in {builds}]")
    options = {"repo_type": "kernel", "revision": commit, "allow_patterns": f"{build}/*"}
    return files_in(await client.snapshot("Team/ops", **options))


@pytest.mark.parametrize("way", ["download", "preheat"])
async def test_a_kernel_is_sent_once_and_loads_in_an_outage(tmp_path: Path, way: str) -> None:
    async with mirrors(
        tmp_path, 2, "--announce-interval=2", *cluster_key(tmp_path / "key")
    ) as here:
        seeder, host = here.nodes
        here.hub.commit("kernels/Team/ops", {"README.md": b"# Operators"})
        here.hub.commit("kernels/Team/ops", BUILD, branch="v1")
        if way == "download":
            assert await load_kernel(here.client(seeder)) == BUILD
        else:
            await command(seeder, "preheat", "hf://kernels/Team/ops@v1")
        here.hub.status = 503
        assert await load_kernel(here.client(host)) == BUILD
        assert here.hub.sent == sum(map(len, BUILD.values()))


@pytest.mark.parametrize("access", ["public", "gated"])
async def test_a_repository_of_sha256_is_sent_once_and_served_in_an_outage(
    tmp_path: Path, access: Access
) -> None:
    async with mirrors(tmp_path, 3, *cluster_key(tmp_path / "key")) as here:
        seeder, first, second = here.nodes
        commit = add_model(here.hub, Repository(access, object_format="sha256"))
        for node in (first, seeder):
            assert files_in(await here.client(node, HF_TOKEN=TOKEN).snapshot(OTHER)) == FILES
        assert here.hub.sent == SIZE
        here.hub.status = 503
        snapshot = await here.client(second, HF_TOKEN=TOKEN).snapshot(OTHER)
        assert (snapshot.name, files_in(snapshot)) == (commit, FILES)


async def test_a_file_of_sha256_waits_for_a_slow_listing(tmp_path: Path) -> None:
    """Only the tree tells whether an ETag is an id of git."""
    async with mirrors(tmp_path, 2) as here:
        add_model(here.hub, Repository(object_format="sha256"))
        here.hub.latency_s = 0.5
        for node in here.nodes:
            assert (await ask(node, f"main/{WEIGHTS}", "HEAD", OTHER)).status == 200


async def test_a_file_of_sha256_comes_from_the_hub_without_a_listing(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2) as here:
        host = here.nodes[1]
        add_model(here.hub, Repository(object_format="sha256"))
        here.hub.refusals["tree"] = 403
        assert await here.client(host).content(OTHER, "config.json") == FILES["config.json"]
        assert re.search("which kind of hash.*listing has failed.*403", await why_not_shared(host))


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
async def test_a_model_is_listed_again_after_many_others(
    tmp_path: Path, object_format: ObjectFormat
) -> None:
    """A node keeps only some trees in memory."""
    async with mirrors(tmp_path, 1, "--tag-ttl=3600") as here:
        (node,) = here.nodes
        add_model(here.hub, Repository(object_format=object_format))
        await ask(node, f"main/{WEIGHTS}", name=OTHER)
        for number in range(12):
            here.hub.commit(f"Team/m{number}", {"number": b"%d" % number})
            await ask(node, "main/number", name=f"Team/m{number}")
        here.hub.status = 503
        assert (await ask(node, f"main/{WEIGHTS}", name=OTHER)).body == FILES[WEIGHTS]


@pytest.mark.parametrize("path", ["config.json", "tokenizer.json"])
async def test_a_file_with_another_sha256_of_git_is_refused(tmp_path: Path, path: str) -> None:
    async with mirrors(tmp_path, 2, *cluster_key(tmp_path / "key")) as here:
        add_model(here.hub, Repository(object_format="sha256"))
        here.hub.wrong[path] = 10
        refusal = await ask(here.nodes[1], f"main/{path}", name=OTHER)
        assert refusal.status == 502
        assert "should be git's" in refusal.headers["X-Error-Message"]


async def test_a_repository_of_sha256_is_preheated_and_written(tmp_path: Path) -> None:
    async with mirrors(
        tmp_path, 2, "--announce-interval=2", *cluster_key(tmp_path / "key")
    ) as here:
        seeder, host = here.nodes
        add_model(here.hub, Repository(object_format="sha256"))
        await until_value(lambda: seeder.tracker("/v1/nodes"), lambda known: len(known) == 2)
        await command(seeder, "preheat", f"hf://{OTHER}")
        here.hub.status = 503
        await command(host, "get", f"hf://{OTHER}", "-o", str(tmp_path / "out"))
        assert files_in(tmp_path / "out") == FILES
        assert here.hub.sent == SIZE


@pytest.mark.parametrize(("object_format", "storage"), [("sha256", "LFS"), ("sha1", "Xet V2")])
async def test_a_model_cache_takes_no_other_hash_for_a_digest(
    tmp_path: Path, object_format: ObjectFormat, storage: Storage
) -> None:
    async with mirrors(tmp_path, 1) as here:
        add_model(here.hub, Repository(object_format=object_format, storage=storage))
        here.hub.commit("Team/plain", {WEIGHTS: bytes(MIB)})
        client = HuggingFace(tmp_path / "hf", here.hub.url)
        for name in (OTHER, "Team/plain"):
            await client.snapshot(name)
        node = await here.add("host", f"--model-cache={client.home}")
        status = await node.until_status(
            lambda now: now["model_caches"][0]["blobs"] and not now["model_caches"][0]["unverified"]
        )
        assert status["model_caches"][0]["corrupt"] == 0


@pytest.mark.parametrize("storage", XET_V2)
@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
async def test_large_files_of_xet_v2_come_from_the_hub_and_small_ones_are_shared(
    tmp_path: Path, object_format: ObjectFormat, storage: Storage
) -> None:
    """One client uses Xet, and the other does not."""
    async with mirrors(tmp_path, 2, *cluster_key(tmp_path / "key")) as here:
        add_model(here.hub, Repository(object_format=object_format, storage=storage))
        for node, is_off in zip(here.nodes, "01", strict=True):
            client = here.client(node, HF_HUB_DISABLE_XET=is_off)
            assert files_in(await client.snapshot(OTHER)) == FILES
        assert here.hub.sent == SIZE + LARGE_FILES
        assert any("/cas/xorbs/" in each for each in here.hub.requests)
        for node in here.nodes:
            assert "has only a Xet hash" in await why_not_shared(node)
            assert node.log().count("is not shared") == 1


@pytest.mark.parametrize("storage", XET_V2)
async def test_a_file_of_xet_v2_needs_no_listing(tmp_path: Path, storage: Storage) -> None:
    async with mirrors(tmp_path, 1) as here:
        add_model(here.hub, Repository(storage=storage))
        here.hub.refusals["tree"] = 403
        assert await here.client(here.nodes[0]).content(OTHER, WEIGHTS) == FILES[WEIGHTS]


async def test_commands_say_how_a_model_of_xet_v2_can_be_shared(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1, *ELECTED, *cluster_key(tmp_path / "key")) as here:
        (node,) = here.nodes
        add_model(here.hub, Repository(object_format="sha256", storage="Xet V2"))
        for arguments in (["preheat"], ["get", "--format=cache"]):
            with pytest.raises(CommandFailed, match=r"only a Xet hash.*import its directory"):
                await command(node, *arguments, f"hf://{OTHER}")
        client = here.client(node)
        await imported(node, await client.snapshot(OTHER), f"hf://{OTHER}")
        before = here.hub.sent
        assert files_in(await replace(client, home=tmp_path / "other").snapshot(OTHER)) == FILES
        assert here.hub.sent == before
