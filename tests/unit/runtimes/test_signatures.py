"""What a mirror of podman and CRI-O does to their settings for signatures."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from eagle_node.runtimes import registries_conf
from eagle_node.runtimes.signatures import OURS
from eagle_node.runtimes.system_files import MirrorError, Runtime
from tests.unit.runtimes.files import installed, plan_for, tree, uninstalled, write, written

SITE = "/etc/containers/registries.d/site.yaml"
POLICY = "/etc/containers/policy.json"
ATTACHMENTS = "use-sigstore-attachments"
NODE = "127.0.0.1:32"
GPG = [{"type": "signedBy"}]
ANYTHING = [{"type": "insecureAcceptAnything"}]


def with_attachments(scopes: dict[str, bool]) -> str:
    return json.dumps({"docker": {x: {ATTACHMENTS: is_on} for x, is_on in scopes.items()}})


@pytest.mark.parametrize(
    ("registry", "scopes", "expected"),
    [
        ("r.test", {"r.test/a": True, "r.test/a/b:1": False}, {"/a": True, "/a/b:1": False}),
        ("r.test", {"*.test": True, "other.example": True}, {"": True}),
        ("r.test/a", {"*.test": True, "r.test": False}, {"": False}),
        ("r.test:5000", {"r.test": True, "r.test:5000/a": True}, {"/a": True}),
        ("r.test", {"r.test": True, "r.test/a": True, f"{NODE}/r.test": True}, {"/a": True}),
    ],
)
def test_the_setting_for_attachments_is_repeated_for_the_nodes_names(
    registry: str, scopes: dict[str, bool], expected: dict[str, bool]
) -> None:
    plan = plan_for(Runtime.PODMAN, {SITE: with_attachments(scopes)}, registry)
    prefix = f"{NODE}/{registry.replace(':', '__')}"
    found = yaml.safe_load(written(plan)[OURS])["docker"]
    assert found == {prefix + rest: {ATTACHMENTS: is_on} for rest, is_on in expected.items()}


@pytest.mark.parametrize(
    ("path", "document", "has_mirror"),
    [
        (SITE, {"docker": {"r.test/a": {"lookaside": "https://s.test"}}}, False),
        (SITE, {"docker": {"*.test": {"sigstore": "https://s.test"}}}, False),
        (SITE, {"docker": {"r.test": {"lookaside-staging": "file:///s"}}}, True),
        (SITE, {"docker": {"q.test": {"lookaside": "https://s.test"}}}, True),
        (SITE, {"default-docker": {"lookaside": "https://s.test"}}, False),
        (SITE, {"default-docker": {"sigstore": "file:///var/lib/containers/sigstore"}}, True),
        (POLICY, {"default": GPG}, False),
        (POLICY, {"default": GPG, "transports": {"docker": {"r.test": ANYTHING}}}, True),
        (POLICY, {"default": ANYTHING, "transports": {"docker": {"r.test/a": GPG}}}, False),
        (POLICY, {"default": ANYTHING, "transports": {"docker": {"q.test": GPG}}}, True),
    ],
)
def test_a_registry_with_signatures_in_a_lookaside_store_gets_no_mirror(
    path: str, document: object, has_mirror: bool
) -> None:
    plan = plan_for(Runtime.PODMAN, {path: json.dumps(document)}, "r.test")
    assert (registries_conf.OURS in written(plan)) == has_mirror
    assert any("lookaside store" in note for note in plan.notes) != has_mirror


def test_the_setting_of_a_sites_mirror_counts_for_each_of_its_registries() -> None:
    names = ("q.test", "r.test")
    table = '[[registry]]\nlocation = "{}"\n[[registry.mirror]]\nlocation = "m.test/r"\n'
    tables = "".join(map(table.format, names))
    contents = {"/etc/containers/registries.conf": tables, SITE: with_attachments({"m.test": True})}
    found = yaml.safe_load(written(plan_for(Runtime.PODMAN, contents, *names))[OURS])
    assert found == {"docker": {f"{NODE}/{each}": {ATTACHMENTS: True} for each in names}}


@pytest.mark.parametrize("end", ["\t# why", "\n---\n"])
def test_yaml_that_only_go_takes_is_read(end: str) -> None:
    text = f"docker:\n  r.test:\n    {ATTACHMENTS}: true{end}"
    assert OURS in written(plan_for(Runtime.PODMAN, {SITE: text}, "r.test"))


@pytest.mark.parametrize(
    ("path", "text", "why"),
    [(SITE, "docker: [", "is not YAML"), (OURS, with_attachments({"quay.io": True}), "by hand")],
)
def test_a_file_that_is_in_the_way_is_named(path: str, text: str, why: str) -> None:
    with pytest.raises(MirrorError, match=f"^{path} .*{why}"):
        plan_for(Runtime.PODMAN, {path: text})


def test_the_file_goes_with_the_uninstall(tmp_path: Path) -> None:
    write(tmp_path, SITE, with_attachments({"quay.io": True}))
    before = tree(tmp_path)
    installed(tmp_path)
    assert tmp_path / OURS.lstrip("/") in tree(tmp_path)
    uninstalled(tmp_path)
    assert tree(tmp_path) == before
