"""The edits of Docker's daemon.json."""

from __future__ import annotations

import json

import pytest

from eagle_node.runtimes import docker
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    BackedUpFile,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
)
from tests.unit.runtimes.files import MemoryFiles

OTHER = "https://mirror.example"


def planned(text: str | None, *registries: str, **others: str) -> InstallPlan:
    """The plan for a system with this daemon.json."""
    contents = {path.replace("_", "/"): each.encode() for path, each in others.items()}
    if text is not None:
        contents[docker.CONFIG] = text.encode()
    return docker.install(MemoryFiles(contents), Mirror(registries=registries), Runtime.DOCKER, {})


@pytest.mark.parametrize("text", [None, "", "{}", '{"debug": true}', '{"registry-mirrors": []}'])
def test_the_mirror_goes_first_and_the_rest_stays(text: str | None) -> None:
    theirs = {"debug": True, docker.KEY: [OTHER], "labels": ["ü"]}
    for before in (text, json.dumps(theirs)):
        (change,) = planned(before).needed
        document = json.loads(before or "{}")
        expected = {**document, docker.KEY: [DEFAULT_PROXY, *document.get(docker.KEY, [])]}
        assert list(json.loads(change.after or b"").items()) == list(expected.items())


def test_a_manually_added_mirror_is_unchanged() -> None:
    """With or without a slash at its end, it is the same mirror."""
    assert planned(json.dumps({docker.KEY: [OTHER, f"{DEFAULT_PROXY}/"]})).needed == ()


def test_docker_mirrors_docker_hub_only() -> None:
    """For other registries there is nothing to write, and a note says so."""
    plan = planned(None, "ghcr.io")
    assert plan.changes == []
    assert "docker.io only" in plan.notes[0]
    assert planned(None, "ghcr.io", "docker.io").needed


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{", "is not JSON"),
        ("[]", "is not a JSON object"),
        ('{"registry-mirrors": "x"}', "is not a list"),
        ('{"debug": true, "debug": false}', "'debug' appears twice"),
    ],
)
def test_an_invalid_file_is_refused(text: str, expected: str) -> None:
    with pytest.raises(MirrorError, match=expected):
        planned(text)


def test_a_flag_and_the_file_together_would_stop_dockerd() -> None:
    """The file with the flag is named."""
    files = MemoryFiles({"/etc/default/docker": b'DOCKER_OPTS="--registry-mirror=https://x"\n'})
    with pytest.raises(MirrorError, match=r"/etc/default/docker gives dockerd --registry-mirror"):
        docker.install(files, Mirror(), Runtime.DOCKER, {})
    comment = MemoryFiles({"/etc/default/docker": b"#DOCKER_OPTS=--registry-mirror=x\n"})
    assert docker.install(comment, Mirror(), Runtime.DOCKER, {}).needed


@pytest.mark.parametrize(
    ("before", "now", "left"),
    [
        (None, f'{{"debug": true, "registry-mirrors": ["{DEFAULT_PROXY}"]}}', '{"debug": true}'),
        (
            "{}",
            f'{{"registry-mirrors": ["{OTHER}", "{DEFAULT_PROXY}"]}}',
            f'{{"registry-mirrors": ["{OTHER}"]}}',
        ),
        (
            '{"registry-mirrors": []}',
            f'{{"registry-mirrors": ["{DEFAULT_PROXY}"], "a": 1}}',
            '{"registry-mirrors": [], "a": 1}',
        ),
        (None, '{"registry-mirrors": ["http:\\/\\/127.0.0.1:43002"]}', None),
        (None, '{"debug": true}', '{"debug": true}'),
    ],
)
def test_uninstall_keeps_later_changes_by_others(
    before: str | None, now: str, left: str | None
) -> None:
    recorded = BackedUpFile(
        runtime=Runtime.DOCKER,
        url=DEFAULT_PROXY,
        before=None if before is None else before.encode(),
        after="",
    )
    result = docker.stripped(now.encode(), recorded)
    assert (result and json.loads(result)) == (left and json.loads(left))
