"""This build works with each recorded release. docs/stability.md says what to do if not."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import pytest
from msgspec import Meta, defstruct

from eagle_node.cluster.swim.transport import PacketCipher
from eagle_node.common.sqlite import schema_versions
from eagle_node.common.wire import SPOKEN, Versions
from tests.support.node import eagle_node
from tests.support.origin import scripted_origin
from tests.support.waiting import until_value
from tests.wire import RELEASES, constants, data_directory, messages, recording

each_release = pytest.mark.parametrize("release", RELEASES)


def test_every_message_has_a_recording() -> None:
    recorded = {name for release in RELEASES for name in recording(release, "messages")}
    assert messages.messages().keys() - recorded == set(), "run `make record`"


@each_release
def test_messages_are_compatible(release: str) -> None:
    kinds = messages.messages()
    found = {
        name: messages.incompatibilities(kinds[name], recorded) if name in kinds else ["it is gone"]
        for name, recorded in recording(release, "messages").items()
    }
    assert {name: reasons for name, reasons in found.items() if reasons} == {}


@each_release
def test_constants_and_names_are_unchanged(release: str) -> None:
    recorded = recording(release, "constants")
    assert SPOKEN.highest_common(Versions(*recorded.pop(constants.VERSIONS))) is not None
    packet = bytes.fromhex(recorded.pop(constants.PACKET))
    assert PacketCipher("default", constants.KEY).open(packet, b"datagram") == b"content"
    now = constants.constants()
    assert {name: now.get(name) for name in recorded} == recorded


@each_release
async def test_a_node_keeps_all_of_a_recorded_data_directory(release: str, tmp_path: Path) -> None:
    """It also leaves databases that the recorded release can use again."""
    files = recording(release, "data")
    data = tmp_path / "data"
    data_directory.restore(files, data)
    async with (
        scripted_origin() as origin,
        eagle_node(tmp_path, *data_directory.flags(tmp_path, origin)) as node,
    ):
        image = data_directory.image_at(origin)
        assert (await node.status())["node"]["id"] == bytes.fromhex(
            files["node-id"]
        ).decode().strip()
        blobs = (await node.api("/v1/blobs"))["blobs"]
        pins = {each["digest"]: each["pinned"] for each in blobs}
        assert pins == dict(zip(image.blobs, (True, False), strict=True))
        assert image.tag in str(await node.api("/v1/images"))
        await until_value(
            lambda: node.api("/v1/settings"),
            lambda found: (
                data_directory.SETTING
                in [(each["key"], each["value"]) for each in found["settings"]]
            ),
        )
        await image.pull(node)
        assert not any(origin.gets(blob) for blob in image.blobs)
        await node.terminate()
        assert "damaged" not in node.log()
    for name, content in files.items():
        if name.endswith(".sqlite"):
            oldest, _ = schema_versions(data_directory.user_version(data / name))
            _, recorded = schema_versions(content["user_version"])
            assert oldest <= recorded, f"a migration of {name} does more than add tables or indexes"


NAME = ("name", str)
SIZE = ("size", int, 0)


@pytest.mark.parametrize("array_like", [False, True])
@pytest.mark.parametrize(
    ("fields", "is_compatible"),
    [
        pytest.param([NAME, SIZE], True, id="the same"),
        pytest.param([NAME, SIZE, ("new", int, 5)], True, id="a new field with a default"),
        pytest.param([NAME, SIZE, ("new", int)], False, id="a new field without one"),
        pytest.param([NAME], False, id="a removed field"),
        pytest.param([NAME, ("length", int, 0)], False, id="a renamed field"),
        pytest.param([NAME, ("size", int, 7)], False, id="another default"),
        pytest.param([NAME, ("size", int | None, 0)], False, id="a wider type"),
        pytest.param([NAME, ("size", Annotated[int, Meta(le=9)], 0)], False, id="a new bound"),
    ],
)
def test_only_compatible_changes_pass(fields: Any, is_compatible: bool, array_like: bool) -> None:
    old = defstruct("Message", [NAME, SIZE], kw_only=True, array_like=array_like)
    new = defstruct("Message", fields, kw_only=True, array_like=array_like)
    assert (messages.incompatibilities(new, messages.record_one(old)) == []) is is_compatible
