"""The cluster key file."""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from eagle_node.common.errors import UsageError
from eagle_node.common.tasks import background
from eagle_node.security.cluster_key import (
    ClusterKeyFile,
    KeyRing,
    create_key_file,
    format_keys,
    load_key_file,
    parse_keys,
    replace_key_file,
)

KEY, OTHER = bytes(range(32)), bytes(range(32, 64))
HEX, BASE64 = KEY.hex(), base64.b64encode(KEY).decode()
RING = KeyRing(primary=KEY, others=(OTHER,))
KEYS = st.binary(min_size=32, max_size=32)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A new key file."""
    create_key_file(tmp_path / "cluster.key")
    return tmp_path / "cluster.key"


def test_a_new_file_is_private_and_has_its_own_key(path: Path) -> None:
    assert path.stat().st_mode & 0o777 == 0o600
    other = path.with_name("other")
    assert create_key_file(other) == load_key_file(other) != load_key_file(path)


@pytest.mark.parametrize("mode", [0o604, 0o602, 0o606, 0o644, 0o777])
def test_a_file_open_to_everybody_is_refused(path: Path, mode: int) -> None:
    path.chmod(mode)
    with pytest.raises(UsageError, match=r"open to every user; run: chmod o= /"):
        load_key_file(path)


@pytest.mark.parametrize("mode", [0o400, 0o600, 0o440, 0o640])
def test_owner_and_group_may_read(path: Path, mode: int) -> None:
    """Secret mounts of orchestrators are readable by a group."""
    path.chmod(mode)
    assert len(load_key_file(path).primary) == 32


@pytest.mark.parametrize(("name", "reason"), [("none", "No such file"), ("", "Is a directory")])
def test_a_node_does_not_start_without_its_file(tmp_path: Path, name: str, reason: str) -> None:
    with pytest.raises(UsageError, match=rf"{tmp_path / name} \(--cluster-key-file\): {reason}"):
        ClusterKeyFile(tmp_path / name)


@pytest.mark.parametrize(("size", "reason"), [(32, "neither base64"), (70_000, "too long to be")])
def test_binary_files_are_refused(path: Path, size: int, reason: str) -> None:
    path.write_bytes(b"\x80" * size)
    with pytest.raises(UsageError, match=reason):
        load_key_file(path)


@pytest.mark.parametrize(
    "text",
    [HEX, f"{HEX.upper()}\r\n", BASE64, f"# a comment\n\n  {BASE64}  \n", f"{HEX}\n{BASE64}\n"],
)
def test_forms_of_one_key(text: str) -> None:
    """Base64 or hex, with comments and spaces around it; a repeated key counts once."""
    assert parse_keys(text, source="file") == KeyRing(primary=KEY)


@given(st.lists(KEYS, min_size=1, max_size=4, unique=True))
def test_a_ring_survives_its_file_in_order(keys: list[bytes]) -> None:
    ring = KeyRing(primary=keys[0], others=tuple(keys[1:]))
    assert parse_keys(format_keys(ring), source="file") == ring
    assert ring.ring() == [KeyRing(primary=key) for key in keys]


@given(st.text())
def test_any_text_is_a_ring_or_a_usage_error(text: str) -> None:
    with suppress(UsageError):
        assert {len(each.primary) for each in parse_keys(text, source="file").ring()} == {32}


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", r"file holds no key; copy it from another host, or .*: openssl rand -base64 32"),
        ("# only a comment\n", r"holds no key"),
        ("hunter2", r"file, line 1: neither base64 nor hex"),
        (f"{HEX}\npassword!\n", r"file, line 2: neither base64 nor hex"),
        (KEY[:30].hex(), r"line 1: too long; a key has 32 bytes"),
        (base64.b64encode(KEY[:16]).decode(), r"too short; a key has 32 bytes, this has 16"),
        (base64.b64encode(KEY + KEY).decode(), r"too long; a key has 32 bytes, this has 64"),
    ],
)
def test_malformed_keys_are_refused(text: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        parse_keys(text, source="file")


def test_errors_and_repr_do_not_contain_the_key() -> None:
    with pytest.raises(UsageError) as raised:
        parse_keys(HEX[:-1] + "x", source="file")
    assert HEX[:8] not in str(raised.value)
    assert raised.value.__cause__ is None
    assert repr(RING) == "KeyRing()"


def test_derivation_is_a_wire_constant() -> None:
    """Releases that derive otherwise could not talk to each other, so the values are pinned."""
    expected = bytes.fromhex("784b5226d100fc9f062c5e0f8ae283555e925548f75490a9075f463cfed0338b")
    assert (RING.derive("gossip"), RING.derive("gossip", 16)) == (expected, expected[:16])
    assert expected not in (RING.derive("gossip id"), KeyRing(primary=OTHER).derive("gossip"))


async def test_a_changed_file_is_reloaded_and_reported_once(path: Path) -> None:
    file, changes = ClusterKeyFile(path, reload_s=0.01), asyncio.Queue[KeyRing]()
    file.on_change.append(changes.put_nowait)
    await file.reload()
    async with background(file.watch(), name="watch"):
        replace_key_file(path, RING)
        assert await changes.get() == file.keys == RING
    await file.reload()
    assert changes.empty()


@pytest.mark.parametrize("way", ["in place", "by another link"])
async def test_a_key_of_the_same_length_is_noticed(path: Path, way: str) -> None:
    """Kubernetes changes a secret by a symbolic link, and a shell writes in place."""
    link = path.with_name("link")
    link.symlink_to(path)

    def change(keys: KeyRing) -> None:
        if way == "in place":
            link.write_text(format_keys(keys))
            return
        target = path.with_name(keys.key_id())
        target.touch(0o600)
        target.write_text(format_keys(keys))
        link.unlink()
        link.symlink_to(target)

    file = ClusterKeyFile(link, reload_s=0.02)
    changes = asyncio.Queue[KeyRing]()
    file.on_change.append(changes.put_nowait)
    async with background(file.watch(), name="watch"):
        for number in range(3):
            keys = KeyRing(primary=bytes([number]) * 32)
            change(keys)
            assert await changes.get() == keys


async def test_a_broken_file_changes_nothing(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The log says so once, and once when the file is valid again."""
    caplog.set_level("INFO")
    file, keys = ClusterKeyFile(path), load_key_file(path)
    await asyncio.to_thread(path.write_text, "no key")
    await file.reload()
    await file.reload()
    assert (file.keys, [record.levelname for record in caplog.records]) == (keys, ["ERROR"])
    replace_key_file(path, keys)
    await file.reload()
    assert caplog.messages[-1].endswith("is valid again")
    assert keys.primary.hex() not in caplog.text


async def test_a_deleted_file_is_not_taken_for_a_full_disk(path: Path) -> None:
    file = ClusterKeyFile(path)
    keys = file.keys
    await asyncio.to_thread(path.unlink)
    with pytest.raises(UsageError, match=r"No such file or directory; copy it from another node$"):
        await file.store(RING)
    assert file.keys == keys
