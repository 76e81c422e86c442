"""The entries of a node: which one wins, and what its files keep."""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import permutations
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, strategies

from eagle_node.catalog.catalog import MAX_REMOVED, Catalog
from eagle_node.catalog.contents import model_content, stored_manifest
from eagle_node.catalog.exchange import Node
from eagle_node.catalog.messages import MAX_ENTRIES, Content, Entry
from eagle_node.catalog.replicas import placement
from eagle_node.common.errors import EagleError
from eagle_node.common.net import Address
from eagle_node.common.values import Digest, NodeId, digest_of

NAME = "hf://acme/model"
KEYS = frozenset({"first"})


def content(data: bytes, path: str = "weights") -> Content:
    return model_content({path: (digest_of(data), len(data))})


async def loaded(directory: Path, now: float = 1000.0, keys: frozenset[str] = KEYS) -> Catalog:
    catalog = Catalog(directory, lambda: now)
    await catalog.load(keys)
    return catalog


async def merge(into: Catalog, other: Catalog) -> None:
    encoded = {each.id: other.encoded(each.id) or b"" for each in other.imported.values()}
    await into.merge(other.entries, encoded)


async def test_nodes_agree_in_whatever_order_they_hear_of_changes(tmp_path: Path) -> None:
    """Two of the changes were made in the same millisecond."""
    changed = [await loaded(tmp_path / str(n), now) for n, now in enumerate((1.0, 2.0, 2.0))]
    for number, catalog in enumerate(changed):
        await catalog.add({NAME: content(b"%d" % number)}, 3)
    outcomes = set()
    for number, order in enumerate(permutations(changed)):
        catalog = await loaded(tmp_path / f"order{number}")
        for other in order:
            await merge(catalog, other)
        assert catalog.imported[NAME].content != content(b"0")
        outcomes.add((catalog.checksum, catalog.imported[NAME].id))
    assert len(outcomes) == 1


async def test_a_removed_name_does_not_return_even_if_the_clock_is_behind(tmp_path: Path) -> None:
    away = await loaded(tmp_path / "away", now=1.8e9)
    await away.add({NAME: content(b"a")}, 3)
    here = await loaded(tmp_path / "here", now=5.0)
    await merge(here, away)
    await here.remove(NAME)
    restarted = await loaded(tmp_path / "here")
    await merge(restarted, away)
    await merge(away, restarted)
    assert (restarted.imported, away.imported) == ({}, {})
    assert [each.name for each in (tmp_path / "away").iterdir()] == ["entries.json"]


async def test_the_catalog_follows_a_rotation_but_not_into_another_cluster(tmp_path: Path) -> None:
    catalog = await loaded(tmp_path)
    await catalog.add({NAME: content(b"a")}, 3)
    await catalog.use_keys({"second"})
    assert NAME in (await loaded(tmp_path, keys=frozenset({"second", "third"}))).imported
    assert NAME in (await loaded(tmp_path, keys=frozenset({"third"}))).imported
    assert not (await loaded(tmp_path, keys=frozenset({"other"}))).has_entries
    assert (tmp_path / "entries.json.foreign").exists()


async def test_replicas_are_remembered_until_the_entries_of_the_new_key_arrive(
    tmp_path: Path,
) -> None:
    """The node may start several times before it meets another one."""
    former = await loaded(tmp_path / "here")
    await former.add({NAME: content(b"a")}, 1)
    start = partial(loaded, tmp_path / "here", keys=frozenset({"other"}))
    assert (await start()).held == former.held
    here = await start()
    assert here.held == former.held
    assert not here.has_entries

    await merge(here, former)
    await here.set_held(former.imported[NAME].id, is_held=False)
    assert not (await start()).held


@pytest.mark.parametrize("pattern", ["entries.json", "sha256-*"])
async def test_a_damaged_file_is_replaced_from_another_node(tmp_path: Path, pattern: str) -> None:
    other = await loaded(tmp_path / "other")
    await other.add({NAME: content(b"a")}, 3)
    await merge(await loaded(tmp_path / "here"), other)
    next((tmp_path / "here").glob(pattern)).write_bytes(b"\xff{")
    here = await loaded(tmp_path / "here")
    assert here.checksum != other.checksum
    await merge(here, other)
    assert (await loaded(tmp_path / "here")).imported == other.imported


async def test_no_flipped_bit_spreads_to_other_nodes(tmp_path: Path) -> None:
    """Many leave valid JSON: another name, a later version, or an entry without content."""
    other = await loaded(tmp_path)
    await other.add({NAME: content(b"a")}, 3)
    path = tmp_path / "entries.json"
    whole = path.read_bytes()
    for at, byte in enumerate(whole):
        path.write_bytes(whole[:at] + bytes([byte ^ 1]) + whole[at + 1 :])
        assert other.newer((await loaded(tmp_path)).entries) == []


async def test_a_node_that_cannot_write_follows_the_changes_of_others(tmp_path: Path) -> None:
    other = await loaded(tmp_path / "other")
    await other.add({NAME: content(b"a"), "hf://acme/removed": content(b"a")}, 3)
    here = await loaded(tmp_path / "here")
    await merge(here, other)
    await other.add({NAME: content(b"b")}, 3)
    await other.remove("hf://acme/removed")
    obstacle = tmp_path / "here" / other.imported[NAME].id.replace(":", "-")
    obstacle.mkdir()
    with pytest.raises(EagleError, match="cannot write"):
        await here.add({NAME: content(b"b")}, 3)
    await merge(here, other)
    assert here.imported == other.imported
    assert "cannot write" in here.problem
    obstacle.rmdir()
    await here.save()
    assert not here.problem
    assert (await loaded(tmp_path / "here")).imported == other.imported


async def test_keys_that_were_not_written_are_written_at_the_next_attempt(tmp_path: Path) -> None:
    here = await loaded(tmp_path)
    await here.add({NAME: content(b"a")}, 3)
    obstacle = tmp_path / "entries.json"
    obstacle.unlink()
    obstacle.mkdir()
    keys = frozenset({"second"})
    await here.use_keys(keys)
    assert "cannot write" in here.problem
    obstacle.rmdir()
    await here.use_keys(keys)
    assert not here.problem
    assert (await loaded(tmp_path, keys=keys)).imported == here.imported


async def test_an_import_has_its_first_replica_as_soon_as_it_is_on_disk(tmp_path: Path) -> None:
    """Only holders make replicas, and the node may be killed at once."""
    await (await loaded(tmp_path)).add({NAME: content(b"a")}, 3)
    restarted = await loaded(tmp_path)
    assert restarted.held == {restarted.imported[NAME].id}


async def test_no_name_is_hidden_from_the_list_or_from_a_removal(
    tmp_path: Path,
) -> None:
    manifest = stored_manifest(b'{"schemaVersion": 2, "layers": []}')
    digest = digest_of(manifest.body)
    other = digest_of(b"another image")
    signature = {f"{digest.replace(':', '-')}.sig": digest}
    catalog = await loaded(tmp_path)
    cases: list[tuple[str, dict[str, Digest]]] = [
        ("docker.io/library/app:signed", signature),
        ("app:1", {}),
        ("docker.io/library/app:2", {"latest": digest}),
        ("docker.io/library/app:3", {other: digest}),
        ("docker.io/library/app:4", {f"{other.replace(':', '-')}.sig": digest}),
    ]
    for name, tags in cases:
        image = Content(digest=digest, blobs={}, manifests={digest: manifest}, tags=tags)
        body = msgspec.json.encode(image)
        entry = Entry(name=name, version=1, content=digest_of(body))
        await catalog.merge([entry], {digest_of(body): body})
    assert list(catalog.imported) == ["docker.io/library/app:signed"]


@pytest.mark.parametrize(("count", "length"), [(MAX_REMOVED, 10), (6000, 1024)])
async def test_a_flood_of_removals_does_not_make_an_import_permanent(
    tmp_path: Path, count: int, length: int
) -> None:
    """A member has dated them ahead, and has chosen characters that are long in JSON."""
    other = await loaded(tmp_path / "other")
    await other.add({NAME: content(b"a")}, 3)
    names = (str(number).ljust(length, "\x01") for number in range(count))
    await other.merge([Entry(name=name, version=10**12) for name in names], {})
    assert len(msgspec.json.encode(other.entries)) < MAX_ENTRIES
    here = await loaded(tmp_path / "here")
    await merge(here, other)
    await here.remove(NAME)
    await merge(other, here)
    assert other.imported == {}


async def test_one_wrong_name_changes_nothing(tmp_path: Path) -> None:
    catalog = await loaded(tmp_path / "catalog")
    for name, wrong in [
        ("hf://acme/paths", content(b"a", "../x")),
        (f"hf://acme/other@{'0' * 40}", content(b"a")),
        ("docker.io/library/app:1", content(b"a")),
    ]:
        with pytest.raises(EagleError, match=name):
            await catalog.add({NAME: content(b"a"), name: wrong}, 3)
    assert not catalog.has_entries
    assert not (tmp_path / "catalog").exists()


async def test_a_members_wrong_entry_costs_only_itself(tmp_path: Path) -> None:
    body = msgspec.json.encode(content(b"a"))
    key = digest_of(body)
    entries = [
        Entry(name=NAME, version=1, content=key),
        Entry(name="hf://no name", version=1, content=key),
        Entry(name="hf://acme/not-json", version=1, content=digest_of(b"x")),
        Entry(name="hf://acme/for-ever", version=1 << 62, content=key),
    ]
    catalog = await loaded(tmp_path)
    await catalog.merge(entries, {key: body, digest_of(b"x"): b"x"})
    assert list(catalog.imported) == [NAME]


@given(
    strategies.lists(strategies.sampled_from("abc"), min_size=1, max_size=12), strategies.binary()
)
def test_replicas_are_spread_evenly_over_zones(zones: list[str], data: bytes) -> None:
    """A zone has two replicas fewer than another only if it has no further node."""
    address = Address("192.0.2.1", 1)
    nodes = [
        Node(id=NodeId(str(number)), name="", address=address, zone=zone)
        for number, zone in enumerate(zones)
    ]
    order = placement(digest_of(data), nodes)
    assert order == placement(digest_of(data), reversed(nodes))
    for count in range(1, len(nodes)):
        used = Counter(each.zone for each in order[:count])
        assert all(used[each.zone] >= max(used.values()) - 1 for each in order[count:])
