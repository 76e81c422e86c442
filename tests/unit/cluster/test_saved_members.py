"""Which members a node saves, and which addresses its next process dials."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from eagle_node.cluster.saved_members import SavedMembers, successors
from eagle_node.cluster.swim.messages import Member, MemberState, RawId
from eagle_node.cluster.swim.service import JoinFailure
from eagle_node.common.net import Address
from eagle_node.common.tasks import background
from eagle_node.config.values import JoinTarget, MdnsTarget
from tests.support.waiting import until

JOIN = Address("first.example", 14301)


def member(number: int, state: MemberState = MemberState.ALIVE, host: str = "") -> Member:
    address = Address(host or f"10.0.0.{number}", 14301)
    return Member(id=RawId(number.to_bytes(16)), address=address, state=state)


def addresses(*numbers: int) -> set[Address]:
    return {member(each).address for each in numbers}


async def loaded(path: Path, *join: JoinTarget) -> SavedMembers:
    saved = SavedMembers(path, join or [JOIN])
    await saved.load("10.0.0.1")
    return saved


async def save(path: Path, *members: Member) -> None:
    saved = await loaded(path)
    async with background(saved.run(), name="saved members"):
        saved.update(member(1), members)
        await until(path.exists, what="the file")


def test_each_member_is_saved_by_four_others() -> None:
    members = [member(number) for number in range(1, 100)]
    counts = Counter(address for own in members for address in successors(own, members))
    assert counts == {each.address: 4 for each in members}


def test_both_sides_of_a_partition_are_saved_and_no_member_that_has_left() -> None:
    dead = [member(number, MemberState.DEAD) for number in range(3, 10)]
    members = [member(2, MemberState.LEFT), *dead, *map(member, range(10, 20))]
    assert successors(member(1), members) == addresses(3, 4, 5, 6, 10, 11, 12, 13)


async def test_an_address_is_dialled_until_gossip_says_that_it_has_left(tmp_path: Path) -> None:
    path = tmp_path / "members.json"
    await save(path, member(2), member(3), member(4))
    saved = await loaded(path)
    saved.update(member(1), [member(2), member(3, MemberState.LEFT)])
    assert saved.addresses == addresses(2, 4)


@pytest.mark.parametrize(("provisional", "restarts"), [("172.17.0.1", True), ("127.0.0.1", False)])
async def test_a_start_before_the_network_loses_no_member(
    tmp_path: Path, provisional: str, restarts: bool
) -> None:
    """The other node still advertises such an address. Then this one restarts, or moves."""
    path = tmp_path / "members.json"
    await save(path, member(2))
    before = path.stat().st_ino
    saved = SavedMembers(path, [JOIN])
    await saved.load("172.17.0.1")
    async with background(saved.run(), name="saved members"):
        saved.update(member(1, host="172.17.0.1"), [member(2, host=provisional)])
        await until(lambda: path.stat().st_ino != before, what="the write")
    saved = SavedMembers(path, [JOIN]) if restarts else saved
    await saved.load("10.0.0.1")
    assert saved.addresses == addresses(2)


async def test_a_node_with_only_new_join_targets_forgets_its_members(tmp_path: Path) -> None:
    path = tmp_path / "members.json"
    await save(path, member(2))
    assert (await loaded(path, JOIN, MdnsTarget())).addresses == addresses(2)
    assert not (await loaded(path, MdnsTarget())).addresses


async def test_that_all_have_left_holds_until_the_join_targets_change(tmp_path: Path) -> None:
    path = tmp_path / "members.json"
    assert not (await loaded(path)).have_all_left
    await save(path, member(2, MemberState.LEFT))
    assert not (await loaded(path, JOIN, MdnsTarget())).have_all_left
    saved = await loaded(path)
    assert saved.have_all_left
    saved.update(member(1), [member(2, MemberState.DEAD)])
    assert not saved.have_all_left


async def test_only_the_addresses_of_possible_peers_are_dialled(tmp_path: Path) -> None:
    path = tmp_path / "members.json"
    await save(path, member(2, host="127.0.0.1"), member(3, host="2001:db8::3"))
    assert (await loaded(path)).addresses == {Address("2001:db8::3", 14301)}


async def test_no_flipped_bit_keeps_a_node_from_starting(tmp_path: Path) -> None:
    path = tmp_path / "members.json"
    await save(path, member(2))
    content = path.read_bytes()
    for bit in range(8 * len(content)):
        path.write_bytes((int.from_bytes(content) ^ (1 << bit)).to_bytes(len(content)))
        assert (await loaded(path)).addresses != addresses(2)
    assert path.with_name("members.json.damaged").exists()


async def test_a_write_that_fails_is_repeated(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "members.json"
    path.mkdir()
    saved = await loaded(path)
    async with background(saved.run(), name="saved members"):
        saved.update(member(1), [member(2)])
        await until(lambda: "cannot save the members" in caplog.text, what="a warning")
        assert [str(path) in each.text for each in saved.problems()] == [True]
        path.rmdir()
        saved.retry_save()
        await until(lambda: not list(saved.problems()), what="the end of the warning")
    assert (await loaded(path)).addresses == addresses(2)


async def test_members_that_have_died_since_the_start_can_reject_a_node(tmp_path: Path) -> None:
    """It was cut off, and they have changed their key meanwhile. Their death alone is no fault."""
    saved = await loaded(tmp_path / "members.json")
    saved.update(member(1), [member(number, MemberState.DEAD) for number in (2, 3)])
    silent = dict.fromkeys(addresses(2, 3), JoinFailure("refused", "", is_foreign=False))
    assert (saved.is_rejected(silent), saved.why_alone(silent)) == (False, [])
    rejecting = dict.fromkeys(addresses(2, 3), JoinFailure("another key", ""))
    assert saved.is_rejected(rejecting)
    assert ["another key" in each.text for each in saved.why_alone(rejecting)] == [True]
