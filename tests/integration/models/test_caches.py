"""One copy on disk: nodes serve each other from their clients' caches."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.common.values import digest_of
from tests.integration.models.builders import (
    FILES,
    MODEL,
    READER,
    VERSIONS,
    WEIGHTS,
    ask,
    command,
    mirrors,
)
from tests.support import MIB
from tests.support.hub import TOKEN
from tests.support.model_clients import HuggingFace
from tests.support.node import cluster_key, eagle_node
from tests.support.process import CommandFailed


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_model_that_was_downloaded_directly_is_shared_and_stays_gated(
    tmp_path: Path, version: str
) -> None:
    """The second host's node drops its own copy."""
    async with mirrors(tmp_path, 1, *cluster_key(tmp_path / "key")) as here:
        hub, seeder = here.hub, here.nodes[0]
        hub.repositories[MODEL].access = "gated"
        env = {"HF_TOKEN": TOKEN, "HF_HUB_DISABLE_XET": "1"}
        client = HuggingFace(tmp_path / "old" / "hf", hub.url, version, env=env)
        await client.snapshot(MODEL)
        old = await here.add("old", f"--model-cache={client.home / 'hub'}")
        new = await here.add("new", f"--model-cache={tmp_path / 'new' / 'hf'}")
        await seeder.until_holders(digest_of(FILES[WEIGHTS]), 1)

        before = hub.sent
        client = replace(here.client(new, version), env={"HF_TOKEN": TOKEN})
        assert (await client.snapshot(MODEL) / WEIGHTS).read_bytes() == FILES[WEIGHTS]
        assert hub.sent - before < MIB
        status = await new.until_status(lambda status: status["cache"]["used_bytes"] < MIB)
        assert status["model_caches"][0]["bytes"] > len(FILES[WEIGHTS])
        for node in (old, new):
            assert (await ask(node, f"main/{WEIGHTS}")).status == 401
            assert (await ask(node, f"main/{WEIGHTS}", headers=READER)).body == FILES[WEIGHTS]
        assert hub.sent - before < MIB


async def test_get_needs_no_room_for_the_files_of_a_model_cache(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        client = HuggingFace(tmp_path / "hf", here.hub.url, env={"HF_HUB_DISABLE_XET": "1"})
        await client.snapshot(MODEL)
        node = await here.add("small", f"--model-cache={client.home}", "--cache-size=4MiB")
        await here.nodes[0].until_holders(digest_of(FILES[WEIGHTS]), 1)
        await command(node, "get", f"hf://{MODEL}", "--format=cache")
        here.hub.commit("Team/other", {WEIGHTS: FILES[WEIGHTS][::-1]})
        with pytest.raises(CommandFailed, match=r"it needs 6\.0 MiB"):
            await command(node, "get", "hf://Team/other", "--format=cache")


async def test_a_file_that_a_user_has_just_deleted_comes_from_another_holder(
    tmp_path: Path,
) -> None:
    async with mirrors(tmp_path, 1, *cluster_key(tmp_path / "key")) as here:
        client = HuggingFace(tmp_path / "hf", here.hub.url, env={"HF_HUB_DISABLE_XET": "1"})
        weights = await client.snapshot(MODEL) / WEIGHTS
        shutil.copytree(client.home, tmp_path / "copy", symlinks=True)
        await here.add("holder", f"--model-cache={tmp_path / 'copy'}")
        flags = (*here.flags, f"--tracker={here.nodes[0].tracker_url}")
        seeding = ("--role=seeder,peer", f"--model-cache={client.home}")
        async with eagle_node(tmp_path / "a", *flags, *seeding) as seeder:
            pulling = ("--role=proxy,peer", f"--seeder={seeder.seeder_address}")
            async with eagle_node(tmp_path / "b", *flags, *pulling) as host:
                await here.nodes[0].until_holders(digest_of(FILES[WEIGHTS]), 2)
                before = here.hub.sent
                weights.resolve().unlink()
                assert (await ask(host, f"main/{WEIGHTS}")).body == FILES[WEIGHTS]
        assert here.hub.sent - before < MIB
