"""The edits of registries.yaml for k3s and RKE2."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from eagle_node.runtimes import rancher
from eagle_node.runtimes.mirrors import installed_runtimes, show, uninstall
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    DEFAULT_PROXY,
    HostFiles,
    Mirror,
    MirrorError,
    Runtime,
)
from tests.unit.runtimes.files import MemoryFiles, plan_for, written

CONFIG = rancher.config(Runtime.K3S)
GENERATED = f"{rancher.certs(Runtime.K3S)}/priv.example:5443/hosts.toml"
"""k3s makes a directory of each entry of ``configs`` that has anything in it."""
NODE = {"endpoint": [DEFAULT_PROXY]}


def after(contents: dict[str, str], *registries: str) -> str:
    """The planned content of registries.yaml."""
    change, *_ = plan_for(Runtime.K3S, contents, *registries).changes
    return (change.after or b"").decode()


def mirrors(text: str) -> Any:
    return yaml.safe_load(text)["mirrors"]


def test_a_new_file_names_the_node_for_all_registries() -> None:
    """`*` does not cover registries with their own settings, so they are listed too."""
    assert mirrors(after({})) == {"*": NODE}
    assert mirrors(after({GENERATED: ""})) == {"*": NODE, "priv.example:5443": NODE}
    assert mirrors(after({}, "ghcr.io")) == {"ghcr.io": NODE}


def test_a_registry_behind_an_unverified_mirror_is_left_out_unless_it_is_named() -> None:
    """The node would skip that mirror, and get the image elsewhere."""
    contents = {GENERATED: '[host."https://cache.example"]\nskip_verify = true\n'}
    assert mirrors(after(contents)) == {"*": NODE}
    assert mirrors(after(contents | {CONFIG: after({GENERATED: ""})})) == {"*": NODE}
    (note,) = plan_for(Runtime.K3S, contents).notes
    assert note.startswith("pulls from priv.example:5443 do not use the node")
    assert mirrors(after(contents, "priv.example:5443")) == {"priv.example:5443": NODE}


def test_registries_of_an_earlier_install_stay() -> None:
    assert mirrors(after({CONFIG: after({})}, "ghcr.io")) == {"ghcr.io": NODE, "*": NODE}


def test_existing_settings_are_kept() -> None:
    theirs = 'configs:\n  "priv.example:5443":\n    tls:\n      ca_file: /tls/ca.pem'
    text = after({CONFIG: theirs})
    assert yaml.safe_load(text) == {**yaml.safe_load(theirs), "mirrors": {"*": NODE}}
    assert written(uninstall(MemoryFiles({CONFIG: text}), [Runtime.K3S], {})) == {CONFIG: theirs}


THEIRS = """\
---
# of the platform team
mirrors:
  docker.io:
    endpoint:
    - "https://harbor.example"   # first
    - https://registry-1.docker.io
    rewrite: {}

  'quay.io':
      endpoint: ["https://harbor.example"]
  "ghcr.io": {}
  registry.k8s.io:
  priv.example:5443:
    rewrite: null
  localhost:5000:
    endpoint:
      - http://localhost:5000
configs: {}
"""


def test_the_node_goes_before_existing_endpoints() -> None:
    text = after({CONFIG: THEIRS})
    expected = yaml.safe_load(THEIRS)
    for name, entry in expected["mirrors"].items():
        if name != "localhost:5000":
            endpoints = [DEFAULT_PROXY, *(entry or {}).get("endpoint", ())]
            expected["mirrors"][name] = {**(entry or {}), "endpoint": endpoints}
    expected["mirrors"]["*"] = NODE
    assert yaml.safe_load(text) == expected
    files = MemoryFiles({CONFIG: text})
    mirrored = expected["mirrors"].keys() - {"*", "localhost:5000"} | {ALL_OTHERS}
    assert show(files, Runtime.K3S, Mirror()).registries.keys() == mirrored
    assert after({CONFIG: text}) == text
    assert written(uninstall(files, [Runtime.K3S], {})) == {CONFIG: THEIRS}


def test_only_the_named_registry_changes() -> None:
    text = after({CONFIG: THEIRS}, "quay.io")
    theirs = yaml.safe_load(THEIRS)["mirrors"]
    quay = {"endpoint": [DEFAULT_PROXY, "https://harbor.example"]}
    assert mirrors(text) == {**theirs, "quay.io": quay}
    assert mirrors(after({CONFIG: text}, "ghcr.io")) == {**theirs, "quay.io": quay, "ghcr.io": NODE}


@pytest.mark.parametrize(
    "text",
    ["mirrors:", "mirrors: {}\n", 'mirrors:\n  "*": {}\n', 'mirrors:\n  "*":\n    endpoint:'],
)
def test_mirrors_may_be_empty(text: str) -> None:
    """As for the registry that k3s has built in."""
    assert mirrors(after({CONFIG: text})) == {"*": NODE}


@pytest.mark.parametrize(
    "text",
    [
        "{mirrors: {}}\n",
        'mirrors: {"*": {}}\n',
        "mirrors:\n  a.test: {endpoint: []}\n",
        "- a\n",
        "mirrors:\n  a:\n    endpoint: &e\n    - b\n  b:\n    endpoint: *e\n    rewrite: {a: b}",
        "common: &common {endpoint: [https://c.example]}\nmirrors:\n  a.test:\n    <<: *common\n",
    ],
)
def test_an_uneditable_file_fails_with_the_lines_to_add(text: str) -> None:
    with pytest.raises(MirrorError, match=r"write them like this") as caught:
        after({CONFIG: text})
    assert mirrors(str(caught.value).partition("\n")[2])["*"] == NODE


def test_show_reads_the_generated_hosts_files() -> None:
    made = f'[host."{DEFAULT_PROXY}/v2"]\n  capabilities = ["pull", "resolve"]\n'
    files = MemoryFiles({GENERATED: made, CONFIG: after({})})
    expected = {ALL_OTHERS: CONFIG, "priv.example:5443": GENERATED}
    assert show(files, Runtime.K3S, Mirror()).registries == expected


def test_an_agent_is_detected_by_its_files(tmp_path: Path) -> None:
    """Its program may be anywhere."""
    (tmp_path / "var/lib/rancher/rke2/agent/etc/containerd").mkdir(parents=True)
    assert installed_runtimes(HostFiles(tmp_path)) == [Runtime.RKE2]


def test_a_named_registry_keeps_the_endpoints_that_are_for_all() -> None:
    theirs = 'mirrors:\n    "*":\n        endpoint:\n        - https://cache.example\n'
    text = after({CONFIG: theirs}, "ghcr.io")
    ours = {"endpoint": [DEFAULT_PROXY, "https://cache.example"]}
    assert mirrors(text) == {**mirrors(theirs), "ghcr.io": ours}
    assert after({CONFIG: text}, "ghcr.io") == text
    with_settings = f"{theirs}configs:\n  ghcr.io:\n    auth: {{token: a}}\n"
    assert mirrors(after({CONFIG: with_settings}, "ghcr.io"))["ghcr.io"] == NODE


def test_the_nodes_earlier_address_does_not_become_its_mirror() -> None:
    """The generated files have it until k3s restarts."""
    cache = "http://127.0.0.1:5000"
    contents = {
        CONFIG: f"mirrors:\n  priv.example:5443:\n    endpoint: [{cache}/v2]\n",
        GENERATED: f'[host."http://127.0.0.1:5001/v2"]\n[host."{cache}/v2"]\n',
    }
    (upstream,) = plan_for(Runtime.K3S, contents).upstreams
    assert [each.url for each in upstream.mirrors] == [cache]


@pytest.mark.parametrize(
    "entries",
    [
        '  "*": # all others\n    endpoint: [https://c.example]\n',
        '  a.io:\n    endpoint: [&cache https://c.example]\n  "*":\n    endpoint: [*cache]\n',
        '  a.io:\n  "*":\n    endpoint: [https://c.example]\n',
    ],
)
def test_the_entry_for_all_is_copied_with_comments_and_aliases(entries: str) -> None:
    text = after({CONFIG: f"mirrors:\n{entries}"}, "ghcr.io", "a.io")
    assert mirrors(text)["ghcr.io"] == {"endpoint": [DEFAULT_PROXY, "https://c.example"]}
    assert mirrors(text)["a.io"]["endpoint"][0] == DEFAULT_PROXY


def test_the_empty_server_that_k3s_writes_for_all_registries_is_no_mirror() -> None:
    """With a mirror ``https://*`` in its tables, the node would not start."""
    made = f'server = ""\n[host]\n[host."{DEFAULT_PROXY}/v2"]\n'
    contents = {CONFIG: after({}), f"{rancher.certs(Runtime.K3S)}/_default/hosts.toml": made}
    (upstream,) = plan_for(Runtime.K3S, contents).upstreams
    assert not upstream.mirrors


@pytest.mark.parametrize("rewrite", ['rewrite:\n      "^(.*)": "hub/$1"', 'rewrite: {"^a": "b"}'])
@pytest.mark.parametrize("named", [(), ("priv.example:5443",)])
def test_a_registry_with_a_rewrite_gets_no_node(rewrite: str, named: tuple[str, ...]) -> None:
    """The node would get the changed name, and could ask the registry for another image."""
    entry = f"    endpoint: [https://cache.example]\n    {rewrite}\n"
    theirs = f"mirrors:\n  priv.example:5443:\n{entry}"
    contents = {CONFIG: theirs, GENERATED: '[host."https://cache.example/v2"]\n'}
    for_all = {} if named else {"*": NODE}
    assert mirrors(after(contents, *named)) == mirrors(theirs) | for_all
    plan = plan_for(Runtime.K3S, contents, *named)
    assert not plan.upstreams
    assert "pulls from priv.example:5443 do not use the node" in plan.notes[0]


def test_a_rewrite_for_all_registries_is_not_copied_into_an_entry_with_the_node() -> None:
    theirs = 'mirrors:\n  "*":\n    rewrite: {"^a": "b"}\n  a.io:\nconfigs:\n  b.io:\n'
    text = after({CONFIG: theirs}, "a.io", "b.io", "c.io")
    assert mirrors(text) == {**mirrors(theirs), "a.io": NODE, "b.io": NODE}


def test_the_node_of_an_earlier_install_leaves_an_entry_with_a_rewrite() -> None:
    theirs = "mirrors:\n  a.io:\n    endpoint:\n    - https://cache.example\n"
    rewrite = '    rewrite: {"^a": "b"}\n'
    installed = after({CONFIG: theirs}, "a.io")
    assert after({CONFIG: installed + rewrite}, "a.io") == theirs + rewrite


def test_a_node_that_the_operator_has_put_beside_a_rewrite_is_named() -> None:
    theirs = f'mirrors:\n  a.io:\n    endpoint: ["{DEFAULT_PROXY}"]\n    rewrite: {{a: b}}\n'
    assert "may get another image" in plan_for(Runtime.K3S, {CONFIG: theirs}).notes[0]


def test_a_comment_is_no_rewrite() -> None:
    assert mirrors(after({CONFIG: "mirrors:\n  a.io: # no rewrite: needed\n"}))["a.io"] == NODE


OPTION = "disable-default-registry-endpoint"
OPTIONS = "/etc/rancher/k3s/config.yaml"


@pytest.mark.parametrize(
    ("contents", "has_fallback"),
    [
        ({OPTIONS: f"{OPTION}: true\n"}, False),
        ({f"{OPTIONS}.d/a.yaml": f'"{OPTION}": "true"\n'}, False),
        ({"/etc/systemd/system/k3s-agent.service": f"ExecStart=k3s \\\n\t'--{OPTION}'\n"}, False),
        ({"/etc/systemd/system/k3s.service.d/a.conf": f"ExecStart=k3s --{OPTION}\n"}, False),
        ({f"{OPTIONS}.d/a.yml": f"{OPTION}: true\n"}, False),
        ({OPTIONS: f"# {OPTION}: true\n"}, True),
        ({OPTIONS: f"{OPTION}: False\n"}, True),
        ({OPTIONS: f"{OPTION}: true\n", f"{OPTIONS}.d/a.yaml": f"{OPTION}: false\n"}, True),
        ({"/etc/rancher/rke2/config.yaml": f"{OPTION}: true\n"}, True),
    ],
)
def test_a_runtime_that_would_not_fall_back_gets_no_node(
    contents: dict[str, str], has_fallback: bool
) -> None:
    assert (DEFAULT_PROXY in after(contents)) == has_fallback
    assert any(OPTION in each for each in plan_for(Runtime.K3S, contents).notes) != has_fallback


@pytest.mark.parametrize(
    ("contents", "is_noted"),
    [
        ({CONFIG: THEIRS}, True),
        ({CONFIG: "configs:\n  a.io:\n    tls: {ca_file: /ca.pem}\n"}, True),
        ({CONFIG: THEIRS, GENERATED: ""}, False),
        ({CONFIG: 'mirrors:\n  "*":\n'}, False),
    ],
)
def test_an_install_before_the_first_start_asks_for_another(
    contents: dict[str, str], is_noted: bool
) -> None:
    """The node takes the settings from the generated files."""
    assert any("start k3s" in each for each in plan_for(Runtime.K3S, contents).notes) == is_noted


def test_the_registries_with_a_login_are_found() -> None:
    text = "configs:\n  a.io:\n    auth:\n      token: a\n  b.io:\n    tls: {ca_file: /auth}\n"
    assert rancher.logins(MemoryFiles({CONFIG: text}), Runtime.K3S) == ["a.io"]


@pytest.mark.parametrize(
    ("contents", "is_named"),
    [
        ({OPTIONS: "private-registry: /etc/other.yaml\n"}, True),
        ({"/etc/systemd/system/k3s.service": "'--private-registry' \\\n'/etc/other.yaml'\n"}, True),
        ({OPTIONS: "# private-registry: /etc/other.yaml\n"}, False),
        ({OPTIONS: f'private-registry: "{CONFIG}"\n'}, False),
    ],
)
def test_another_file_of_registries_is_named(contents: dict[str, str], is_named: bool) -> None:
    notes = plan_for(Runtime.K3S, contents).notes
    assert [each.partition(",")[0] for each in notes] == ["k3s reads /etc/other.yaml"] * is_named


@pytest.mark.parametrize("has_node", [True, False])
def test_only_the_file_that_the_runtime_reads_counts_as_mirrored(has_node: bool) -> None:
    other = "/etc/other.yaml"
    contents = {OPTIONS: f"private-registry: {other}\n", CONFIG: after({})}
    if has_node:
        contents[other] = after({})
    found = rancher.mirrored(MemoryFiles(contents), DEFAULT_PROXY, Runtime.K3S)
    assert set(found.values()) == ({other} if has_node else set())
    assert bool(plan_for(Runtime.K3S, contents).notes) is not has_node


@pytest.mark.parametrize(
    ("has", "wanted", "is_named"),
    [(["docker.io"], "ghcr.io", True), (["ghcr.io"], "ghcr.io", False), ([], "ghcr.io", False)],
)
def test_another_file_is_named_if_it_lacks_a_registry(
    has: list[str], wanted: str, is_named: bool
) -> None:
    other = "/etc/other.yaml"
    contents = {OPTIONS: f"private-registry: {other}\n", other: after({}, *has)}
    assert bool(plan_for(Runtime.K3S, contents, wanted).notes) is is_named
