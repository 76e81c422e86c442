"""``preheat``, ``get``, ``images`` and ``doctor`` know models."""

from __future__ import annotations

import asyncio
import json
import math
from pathlib import Path

import pytest

from eagle_node.api.client import ApiClient
from eagle_node.common.tasks import background
from eagle_node.common.text import format_size
from eagle_node.preheat.jobs import MAX_PARALLEL
from tests.integration.models.builders import (
    FILES,
    MODEL,
    READER,
    SIZE,
    WEIGHTS,
    ask,
    command,
    mirrors,
)
from tests.support import MIB, http, origin, write
from tests.support.hub import TOKEN, Access, Hub, running_hub
from tests.support.images import random_image
from tests.support.model_clients import files_in
from tests.support.node import EAGLE_NODE, cluster_key
from tests.support.process import CommandFailed, run, running
from tests.support.pulls import REPOSITORY
from tests.support.site import site
from tests.support.waiting import until, until_value

NAME = f"hf://{MODEL}"
SMALL_FILES = {f"data/{number}.json": b"%04d" % number for number in range(24)}
LFS_FILES = {f"data/{number}.parquet": b"%05d" % number for number in range(24)}


async def test_a_gated_model_is_preheated_listed_pinned_and_evicted(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2, *cluster_key(tmp_path / "key")) as here:
        hub, (seeder, node) = here.hub, here.nodes
        hub.repositories[MODEL].access = "gated"
        await until_value(lambda: seeder.tracker("/v1/nodes"), lambda nodes: len(nodes) == 2)
        patterns = ("--include", "*.safetensors", "--include", "*.json")
        with pytest.raises(CommandFailed, match=r"is restricted.*set HF_TOKEN"):
            await command(seeder, "preheat", NAME, *patterns, token="")
        with pytest.raises(CommandFailed, match=r"no file of .* matches \*.pt"):
            await command(seeder, "preheat", NAME, "--include", "*.pt")
        wanted = (WEIGHTS, "config.json", "tokenizer.json")
        size = format_size(sum(len(FILES[path]) for path in wanted))
        assert f"on 2/2 nodes ({size})" in await command(seeder, "preheat", NAME, *patterns)
        for path in wanted:
            assert (await ask(node, f"main/{path}", headers=READER)).body == FILES[path]
        assert hub.sent == sum(len(FILES[path]) for path in wanted)

        await until_value(lambda: command(node, "rollouts"), lambda shown: "2 done" in shown)
        assert (await command(seeder, "rollouts")).startswith(NAME)
        assert (await command(node, "images")).splitlines()[1].split()[:3] == [NAME, "main", "3/3"]
        await command(node, "images", f"{NAME}@main", "--pin")
        assert json.loads(await command(node, "images", "--json"))[0]["pinned"]
        await command(node, "images", NAME, "--unpin")
        assert "evicted, 6.3 MiB freed" in await command(node, "images", NAME, "--evict")
        assert TOKEN not in seeder.log() + node.log() + json.dumps(await seeder.api("/v1/preheat"))


async def test_a_preheat_just_after_a_push_has_the_new_commit(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2, "--tag-ttl=1h", *cluster_key(tmp_path / "key")) as here:
        _, node = here.nodes
        await command(node, "preheat", NAME)
        pushed = here.hub.commit(MODEL, {"config.json": b"{}", "empty.txt": b""})
        assert pushed in await command(node, "preheat", NAME, "--json")
        with pytest.raises(CommandFailed, match="but for empty ones"):
            await command(node, "preheat", NAME, "--include=empty.txt")


async def test_keep_names_the_file_of_a_refused_token(tmp_path: Path) -> None:
    token = write(tmp_path / "token", "hf_revoked")
    config = write(tmp_path / "keep.toml", f'[[keep]]\nname = "{NAME}"\ntoken-file = "{token}"\n')
    async with mirrors(tmp_path, 1, *cluster_key(tmp_path / "key")) as here:
        here.hub.repositories[MODEL].access = "gated"
        node = await here.add("keeper", f"--config={config}")
        await node.until_status(lambda status: f"the token in {token}" in str(status["problems"]))


async def test_get_writes_a_model_and_skips_what_is_there(tmp_path: Path) -> None:
    out = tmp_path / "model"
    async with mirrors(tmp_path, 1) as here:
        node = here.nodes[0]
        await command(node, "get", NAME, "-o", str(out), "--include", "onnx/")
        assert [*files_in(out)] == ["onnx/small model+é.bin"]
        assert (await command(node, "explain")).startswith(NAME)
        (out / "config.json").write_bytes(FILES["config.json"].upper())
        result = json.loads(await command(node, "get", NAME, "-o", str(out), "--json"))
        assert files_in(out) == FILES
        assert result["from"]["cache"] < len(FILES["onnx/small model+é.bin"]) + len(
            FILES["tokenizer.json"]
        )
        with pytest.raises(CommandFailed, match="404 Not Found: Invalid rev id: v9"):
            await command(node, "get", f"{NAME}@v9", "-o", str(out))


async def test_a_cache_of_the_hub_is_asked_for_all_pages_though_it_links_to_the_hub(
    tmp_path: Path,
) -> None:
    async with mirrors(tmp_path, 1, prefix="/cache") as here:
        here.hub.links_to = "http://hub.invalid"
        assert format_size(SIZE) in await command(here.nodes[0], "preheat", NAME)
        await command(here.nodes[0], "get", NAME, "-o", str(tmp_path / "model"))
    assert files_in(tmp_path / "model") == FILES


@pytest.mark.parametrize("name", ["get", "preheat"])
async def test_a_hub_that_repeats_its_first_page_is_named(tmp_path: Path, name: str) -> None:
    """So olah 0.5 behaves in front of a hub."""
    async with mirrors(tmp_path, 1) as here:
        here.hub.links_to = "http://hub.invalid"
        here.hub.ignores_cursor = True
        output = ("-o", str(tmp_path / "model")) if name == "get" else ()
        with pytest.raises(CommandFailed, match="repeats a page of a list; if --hub-url names"):
            await command(here.nodes[0], name, NAME, *output)
        assert len(here.hub.requests) < 10


async def test_all_files_of_a_large_repository_are_listed_and_pinned(tmp_path: Path) -> None:
    files = {f"data/{number}.bin": b"shard %d" % number for number in range(1100)}
    async with mirrors(tmp_path, 1) as here:
        here.hub.commit("org/shards", files)
        node = here.nodes[0]
        await command(node, "preheat", "hf://org/shards")
        await command(node, "images", "hf://org/shards", "--pin")
        listed = await until_value(
            lambda: node.api("/v1/images"), lambda x: x["images"][0]["nodes"]
        )
        (row,) = listed["images"]
        assert (row["have_layers"], row["pinned"]) == (len(files), True)


async def test_get_is_resumed_after_the_branch_has_moved(tmp_path: Path) -> None:
    out = tmp_path / "model"
    out.mkdir()
    (out / f".{WEIGHTS}.part").write_bytes(FILES[WEIGHTS][:1000])
    changed = {WEIGHTS: FILES[WEIGHTS][::-1]}
    async with mirrors(tmp_path, 1) as here:
        here.hub.commit(MODEL, changed)
        await command(here.nodes[0], "get", NAME, "-o", str(out))
    assert files_in(out) == FILES | changed


async def test_get_names_the_files_that_its_commit_does_not_have(tmp_path: Path) -> None:
    """transformers prefers a former `WEIGHTS` to the shards that have replaced it."""
    async with mirrors(tmp_path, 1) as here:
        kept = {path: content for path, content in FILES.items() if path != WEIGHTS}
        here.hub.commit(MODEL, kept | {"model-1.safetensors": b"new"}, branch="v2")
        get = [*EAGLE_NODE, "get", "--json", "-o", str(tmp_path / "model")]
        get += ["--proxy", here.nodes[0].proxy_url, "--api", here.nodes[0].api_url]
        assert not (await run([*get, NAME])).stderr
        assert not (await run([*get, NAME, "--include=*.json"])).stderr
        assert f"not in this commit: {WEIGHTS};" in (await run([*get, f"{NAME}@v2"])).stderr
    assert (tmp_path / "model" / WEIGHTS).exists(), "it may be the user's own"


async def test_a_download_of_a_former_commit_is_not_listed_as_the_branch(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1, "--tag-ttl=0") as here:
        node = here.nodes[0]
        old = (await ask(node, f"main/{WEIGHTS}")).headers["X-Repo-Commit"]
        new = here.hub.commit(MODEL, {WEIGHTS: b"new"})
        await ask(node, f"main/{WEIGHTS}")
        await ask(node, f"{old}/{WEIGHTS}")
        listed = {row["image"]: row["digest"] for row in (await node.api("/v1/images"))["images"]}
        assert listed == {NAME: f"sha1:{new}", f"{NAME}@{old}": f"sha1:{old}"}


async def test_a_download_that_has_resolved_no_branch_is_listed_as_main(tmp_path: Path) -> None:
    """transformers 5 takes the commit from the repository's own document."""
    async with mirrors(tmp_path, 1) as here:
        node = here.nodes[0]
        commit = f"hub.resolve_revision({MODEL!r})"
        await here.client(node).call(
            f"hub.hf_hub_download({MODEL!r}, {WEIGHTS!r}, revision={commit})"
        )
        assert [row["image"] for row in (await node.api("/v1/images"))["images"]] == [NAME]


async def test_a_model_keeps_the_files_that_a_new_commit_has_not_changed(tmp_path: Path) -> None:
    """The client has them, and asks only for the changed one."""
    async with mirrors(tmp_path, 1, "--tag-ttl=0") as here:
        node = here.nodes[0]
        await here.client(node).snapshot(MODEL)
        here.hub.commit(MODEL, {"README.md": FILES["README.md"].upper()})
        await here.client(node).snapshot(MODEL)
        await command(node, "images", NAME, "--pin")
        blobs = (await node.api("/v1/blobs"))["blobs"]
        assert sum(each["size"] for each in blobs if each["pinned"]) == SIZE


async def test_only_the_second_download_of_a_model_is_a_cache_hit(tmp_path: Path) -> None:
    """The files that are not in LFS are cached before they are sent."""
    async with mirrors(tmp_path, 1) as here:
        for source in ("registry", "cache"):
            printed = await command(here.nodes[0], "get", NAME, "--format=cache", "--json")
            assert json.loads(printed)["from"][source] == SIZE


async def test_a_new_commit_of_thousands_of_files_makes_no_client_time_out(tmp_path: Path) -> None:
    """huggingface_hub waits 10 s."""
    async with mirrors(tmp_path, 1, "--tag-ttl=0") as here:
        node = here.nodes[0]
        here.hub.commit(MODEL, {f"{number}": b"%04d" % number for number in range(4000)})
        await ask(node, "main/0")
        commit = here.hub.commit(MODEL, {"README.md": b"new"})
        await ask(node, "main/0", "HEAD")
        async with asyncio.timeout(10):
            found = await asyncio.gather(*(ask(node, f"{commit}/{number}") for number in range(64)))
        assert {each.status for each in found} == {200}


@pytest.mark.parametrize("is_gated", [False, True])
async def test_a_preheated_host_needs_no_seeder_in_an_outage(
    tmp_path: Path, is_gated: bool
) -> None:
    flags = ("--announce-interval=5", *cluster_key(tmp_path / "key"))
    async with mirrors(tmp_path, 2, *flags) as here:
        seeder, host = here.nodes
        if is_gated:
            here.hub.repositories[MODEL].access = "gated"
        await until_value(lambda: seeder.tracker("/v1/nodes"), lambda known: len(known) == 2)
        await command(seeder, "preheat", NAME)
        await seeder.terminate()
        here.hub.status = 503
        await host.restart()
        for path in filter(FILES.get, FILES):
            assert (await ask(host, f"main/{path}", headers=READER)).body == FILES[path]
            assert (await ask(host, f"main/{path}")).status == (502 if is_gated else 200)
        read = f"hub.HfFileSystem().read_text('{MODEL}/README.md')"
        assert await here.client(host, HF_TOKEN=TOKEN).call(read) == FILES["README.md"].decode()


@pytest.mark.parametrize("way", ["preheat", "keep"])
async def test_the_branches_of_a_gguf_model_are_known_in_an_outage(
    tmp_path: Path, way: str
) -> None:
    async with mirrors(tmp_path, 1) as here:
        commit = here.hub.commit(MODEL, {"model-Q4_K_M.gguf": b"weights"})
        host = here.nodes[0]
        if way == "preheat":
            await command(host, "preheat", NAME)
        else:
            host = await here.add("host", f"--keep={NAME}")
            await host.until_logged("it is in the cache")
        here.hub.status = 503
        await host.restart()
        refs = (await http.get(f"{host.proxy_url}/hf/api/models/{MODEL}/refs")).json()
        assert [each["targetCommit"] for each in refs["branches"]] == [commit]


async def test_files_with_the_same_content_are_preheated_under_each_name(tmp_path: Path) -> None:
    files = {f"{name}-{copy}.bin": b"%03d" % name * 100 for name in range(100) for copy in "ab"}
    async with mirrors(tmp_path, 1) as here:
        (node,) = here.nodes
        here.hub.commit(MODEL, files)
        await command(node, "preheat", NAME)
        here.hub.status = 503
        await node.restart()
        for path, content in files.items():
            assert (await ask(node, f"main/{path}")).body == content


@pytest.mark.parametrize("access", ["public", "gated"])
async def test_a_preheat_asks_for_small_files_side_by_side(tmp_path: Path, access: Access) -> None:
    async with mirrors(tmp_path, 1, "--tag-ttl=600") as here:
        hub = here.hub
        (node,) = here.nodes
        hub.commit(MODEL, SMALL_FILES, access=access)
        await command(node, "preheat", NAME, "--include", WEIGHTS)
        hub.requests.clear()
        hub.answering.clear()
        async with background(command(node, "preheat", NAME), name="preheat") as preheat:
            await until(lambda: len(set(hub.requests)) >= 8)
            hub.answering.set()
            await preheat
        hub.status = 503
        for path, content in SMALL_FILES.items():
            assert (await ask(node, f"main/{path}", headers=READER)).body == content


async def test_a_preheat_waits_for_the_hubs_quota_unless_that_takes_too_long(
    tmp_path: Path,
) -> None:
    async with mirrors(tmp_path, 1, "--registry-retries=0") as here:
        hub = here.hub
        (node,) = here.nodes
        hub.commit(MODEL, SMALL_FILES)
        hub.quota = 12
        hub.quota_reset_s = 3600
        with pytest.raises(CommandFailed, match="answered 429"):
            await command(node, "preheat", NAME)
        hub.quota_reset_s = 1
        async with background(command(node, "preheat", NAME), name="preheat") as preheat:
            await node.until_logged("for the hub's quota")
            hub.quota = math.inf
            assert "succeeded" in await preheat


async def test_a_preheat_that_waits_does_not_renew_a_withdrawn_permission(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1, "--registry-retries=0", "--tag-ttl=0") as here:
        hub = here.hub
        (node,) = here.nodes
        hub.commit(MODEL, SMALL_FILES, access="private")
        hub.quota = 12
        async with background(command(node, "preheat", NAME), name="preheat") as preheat:
            await node.until_logged("for the hub's quota")
            hub.readers.clear()
            await node.until_logged(f"preheat job 1 of {NAME}: failed")
            with pytest.raises(CommandFailed, match="Invalid username"):
                await preheat


async def test_get_ends_at_a_distant_reset_and_later_fetches_only_the_rest(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        hub = here.hub
        hub.commit(MODEL, SMALL_FILES)
        get = ("get", NAME, "--include", "data/*", "-o", str(tmp_path / "out"))
        hub.quota = 20
        hub.quota_reset_s = 2400
        with pytest.raises(CommandFailed, match="try again in 2400 s"):
            await command(here.nodes[0], *get)
        hub.quota = 20
        await command(here.nodes[0], *get)
        assert files_in(tmp_path / "out") == SMALL_FILES


@pytest.mark.parametrize(("files", "reset_s"), [(SMALL_FILES, 2), (LFS_FILES, 2), (LFS_FILES, 0)])
async def test_get_waits_for_the_hubs_quota(
    tmp_path: Path, files: dict[str, bytes], reset_s: int
) -> None:
    async with mirrors(tmp_path, 1, "--registry-retries=0") as here:
        hub = here.hub
        hub.commit(MODEL, files)
        hub.quota = 12
        hub.quota_reset_s = reset_s
        get = [*EAGLE_NODE, "get", NAME, "--include", "data/*", "-o", str(tmp_path / "out")]
        env = {"EAGLE_NODE_PROXY": here.nodes[0].proxy_url}
        async with background(run(get, env=env), name="get") as getting:
            await until(lambda: bool(hub.limited_at))
            hub.quota = math.inf
            assert "the hub's quota is used up; waiting" in (await getting).stderr
        assert files_in(tmp_path / "out") == files


async def test_targets_wait_for_the_hubs_quota_and_run_other_jobs_meanwhile(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2, "--tag-ttl=600", *cluster_key(tmp_path / "key")) as here:
        hub = here.hub
        seeder, host = here.nodes
        hub.commit(MODEL, LFS_FILES)
        await until_value(lambda: seeder.tracker("/v1/nodes"), lambda known: len(known) == 2)
        weights = ("preheat", NAME, "--include", WEIGHTS)
        await command(host, *weights)
        hub.quota = 12
        data = command(host, "preheat", NAME, "--include", "data/*", "--json")
        async with background(data, name="preheat") as preheat:
            for node in here.nodes:
                await node.until_logged("for the hub's quota")
            await command(host, *weights)
            await until_value(
                lambda: command(host, "preheat", "--list"),
                lambda listed: "job 2: waiting for the hub's quota on 2 of 2 nodes" in listed,
            )
            hub.quota = math.inf
            job = json.loads(await preheat)
        counted = [(each["blobs"], each["have_bytes"]) for each in job["targets"]]
        assert counted == 2 * [(len(LFS_FILES), sum(map(len, LFS_FILES.values())))]


async def renew_quota(hub: Hub, requests: int) -> None:
    """The hub serves so many requests for files in each of its periods."""
    while True:
        hub.quota = requests
        await asyncio.sleep(hub.quota_reset_s)


@pytest.mark.parametrize("way", ["preheat", "keep"])
async def test_a_gated_model_arrives_though_its_permissions_take_more_than_one_quota(
    tmp_path: Path, way: str
) -> None:
    """Permissions expire before the quota is renewed, as both do after five minutes by default."""
    async with mirrors(tmp_path, 1, "--authorization-ttl=0.5") as here:
        here.hub.commit(MODEL, LFS_FILES, access="gated")
        here.hub.quota_reset_s = 2
        async with background(renew_quota(here.hub, 20), name="quota"):
            if way == "preheat":
                await command(here.nodes[0], "preheat", NAME, "--include", "data/*")
                return
            token = write(tmp_path / "token", TOKEN)
            entry = f'[[keep]]\nname = "{NAME}"\ninclude = ["data/*"]\ntoken-file = "{token}"\n'
            host = await here.add("host", f"--config={write(tmp_path / 'config.toml', entry)}")
            await host.until_logged("it is in the cache")


async def test_jobs_that_wait_for_the_hubs_quota_hold_up_no_image(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [MIB])
    async with running_hub() as hub, site(tmp_path, image=image) as here:
        node = await here.node("node", *hub.flags)
        hub.quota = 0
        hub.quota_reset_s = 300
        async with ApiClient(node.api_url) as api:
            for number in range(MAX_PARALLEL):
                hub.commit(f"team/{number}", LFS_FILES)
                await api.preheat(f"hf://team/{number}")
        await node.until_logged("for the hub's quota", count=MAX_PARALLEL)
        assert "succeeded" in await command(node, "preheat", f"{origin.NAME}/{REPOSITORY}:latest")


async def test_preheat_says_what_a_job_waits_for(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        (node,) = here.nodes
        here.hub.quota = 0
        here.hub.quota_reset_s = 300
        async with ApiClient(node.api_url) as api:
            for number in range(MAX_PARALLEL):
                here.hub.commit(f"team/{number}", LFS_FILES)
                await api.preheat(f"hf://team/{number}")
        await node.until_logged("for the hub's quota", count=MAX_PARALLEL)
        assert "job 1: waiting for the hub's quota" in await command(node, "preheat", "--list")
        argv = [*EAGLE_NODE, "preheat", "hf://team/0", "--nodes=seeders", f"--api={node.api_url}"]
        async with running(argv, log=tmp_path / "preheat.log") as preheat:
            await preheat.until_logged("job 5: waiting for a slot")
            await command(node, "preheat", "--cancel=1")
            await preheat.until_logged("job 5: waiting for the hub's quota")
        assert "job 1: waiting" not in await command(node, "preheat", "--list")
