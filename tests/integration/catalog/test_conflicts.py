"""Imports on two hosts that have not heard of each other's, as on both sides of a partition."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from tests.integration.catalog.commands import command, holders, imported
from tests.integration.cluster.hosts import Hosts
from tests.support import http, write
from tests.support.model_clients import HuggingFace, files_in
from tests.support.node import Node
from tests.support.site import scripted_site
from tests.support.waiting import until_value

COMMIT = "c" * 40


async def import_apart(hosts: Hosts, earlier: tuple[Path, str], later: tuple[Path, str]) -> Node:
    """Returns a node once both have both imports."""
    first, second = await hosts.cluster("a", "b")
    await second.terminate()
    await imported(first, *earlier)
    await first.terminate()
    await second.start()
    await imported(second, *later)
    await first.start()
    replicated = {name: ["a", "b"] for _, name in (earlier, later)}
    await until_value(partial(holders, second), replicated.__eq__, timeout=60)
    return second


async def test_of_two_spellings_the_later_counts_and_both_are_removed(tmp_path: Path) -> None:
    old = write(tmp_path / "old" / "weights", "old").parent
    new = write(tmp_path / "new" / "weights", "new").parent
    async with scripted_site(tmp_path) as here:
        node = await import_apart(Hosts(here), (old, "hf://acme/m"), (new, "hf://Acme/M"))
        client = HuggingFace(tmp_path / "hf", f"{node.proxy_url}/hf")
        assert files_in(await client.snapshot("acme/m")) == files_in(new)
        await command(node, "images", "hf://Acme/M", "--remove")
        assert await holders(node) == {}


async def test_a_commit_has_the_files_of_both_imports(
    tmp_path: Path,
) -> None:
    one = write(tmp_path / "one" / "snapshots" / COMMIT / "weights", "weights").parent
    other = write(tmp_path / "other" / "snapshots" / COMMIT / "config.json", "{}").parent
    async with scripted_site(tmp_path) as here:
        imports = (one, "hf://acme/m"), (other, f"hf://acme/m@{COMMIT}")
        node = await import_apart(Hosts(here), *imports)
        client = HuggingFace(tmp_path / "hf", f"{node.proxy_url}/hf")
        assert files_in(await client.snapshot("acme/m")) == files_in(one) | files_in(other)
        listed = await http.get(f"{node.proxy_url}/hf/api/models/acme/m/tree/main")
        assert {each["path"] for each in listed.json()} == {"weights", "config.json"}
