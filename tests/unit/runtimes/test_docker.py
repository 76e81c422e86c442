"""The edits of Docker's daemon.json."""

from __future__ import annotations

import json
from functools import partial

import pytest

from eagle_node.runtimes import docker
from eagle_node.runtimes.docker import CONFIG, KEY
from eagle_node.runtimes.system_files import DEFAULT_PROXY, BackedUpFile, MirrorError, Runtime
from tests.unit.runtimes.files import plan_for, written

OTHER = "https://mirror.example"
planned = partial(plan_for, Runtime.DOCKER)


@pytest.mark.parametrize(
    "text", [None, "", "{}", json.dumps({KEY: []}), json.dumps({"a": 1, KEY: [OTHER], "b": ["ü"]})]
)
def test_the_mirror_goes_first_and_the_rest_stays(text: str | None) -> None:
    after = written(planned({} if text is None else {CONFIG: text}))[CONFIG]
    document = json.loads(text or "{}")
    expected = {**document, KEY: [DEFAULT_PROXY, *document.get(KEY, [])]}
    assert list(json.loads(after).items()) == list(expected.items())


def test_a_manually_added_mirror_is_unchanged() -> None:
    assert not planned({CONFIG: json.dumps({KEY: [OTHER, f"{DEFAULT_PROXY}/"]})}).needed


def test_docker_mirrors_docker_hub_only() -> None:
    plan = planned({}, "ghcr.io")
    assert not plan.needed
    assert "docker.io only" in plan.notes[0]
    assert planned({}, "ghcr.io", "docker.io").needed


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        (CONFIG, "{", "is not JSON"),
        (CONFIG, "[]", "is not a JSON object"),
        (CONFIG, '{"registry-mirrors": "x"}', "is not a list"),
        (CONFIG, '{"debug": true, "debug": false}', "'debug' appears twice"),
        ("/etc/default/docker", "OPTS=--registry-mirror=x\n", "gives dockerd --registry-mirror"),
    ],
)
def test_a_file_that_would_stop_dockerd_is_refused(path: str, text: str, expected: str) -> None:
    with pytest.raises(MirrorError, match=f"^{path}.*{expected}"):
        planned({path: text})


def test_a_flag_in_a_comment_is_ignored() -> None:
    assert planned({"/etc/default/docker": "#OPTS=--registry-mirror=x\n"}).needed


@pytest.mark.parametrize(
    ("before", "now", "left"),
    [
        (None, {"debug": True, KEY: [DEFAULT_PROXY]}, {"debug": True}),
        (b"{}", {KEY: [OTHER, DEFAULT_PROXY]}, {KEY: [OTHER]}),
        (b'{"registry-mirrors": []}', {KEY: [DEFAULT_PROXY], "a": 1}, {KEY: [], "a": 1}),
        (None, {KEY: [DEFAULT_PROXY]}, None),
        (None, {"debug": True}, {"debug": True}),
    ],
)
def test_uninstall_keeps_later_changes(before: bytes | None, now: object, left: object) -> None:
    current = json.dumps(now).replace("/", "\\/").encode()
    result = docker.stripped(current, BackedUpFile(Runtime.DOCKER, DEFAULT_PROXY, before, ""))
    assert (result and json.loads(result)) == left
