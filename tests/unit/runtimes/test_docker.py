"""The edits of Docker's daemon.json."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest

from eagle_node.registry.endpoints import in_no_proxy
from eagle_node.runtimes import docker
from eagle_node.runtimes.docker import CONFIG, DROP_IN, KEY
from eagle_node.runtimes.mirrors import apply, install
from eagle_node.runtimes.node_tables import TABLES
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    UNPRIVILEGED_PROXY,
    BackedUpFile,
    HostFiles,
    HttpsProxy,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    read_backup,
)
from tests.unit.runtimes.files import ALL, installed, plan_for, tree, uninstalled, write, written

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


def with_proxy(
    root: Path, registry: str, *, has_drop_in: bool = False, url: str = DEFAULT_PROXY
) -> InstallPlan:
    """Install the settings of the HTTPS proxy below ``root``, beside all mirrors."""
    files = HostFiles(root)
    proxy = HttpsProxy(registries=(registry,), data_dir="/data", has_drop_in=has_drop_in)
    mirror = Mirror(url=url, registries=(registry,), keeps_defaults=True, https_proxy=proxy)
    plan = install(files, ALL, mirror, read_backup(files)[0])
    apply(files, plan, url=url)
    return plan


@pytest.mark.parametrize("has_drop_in", [False, True])
def test_the_https_proxy_moves_with_the_mirror(tmp_path: Path, has_drop_in: bool) -> None:
    with_proxy(tmp_path, "r.test", has_drop_in=has_drop_in, url=UNPRIVILEGED_PROXY)
    files = HostFiles(tmp_path)
    plan = install(files, ALL, Mirror(), read_backup(files)[0])
    apply(files, plan, url=DEFAULT_PROXY)
    assert plan.activations[Runtime.DOCKER].verb == "restart"
    assert not any(b"14302" in (content or b"") for _, content in tree(tmp_path).values())
    assert written(plan)[DROP_IN if has_drop_in else CONFIG].count(DEFAULT_PROXY) == 2 - has_drop_in


@pytest.mark.parametrize("registry", ["r.corp.test", "r.corp.com:5000", "corp.io", "10.0.0.7:5000"])
def test_the_https_proxy_is_for_the_registry_and_not_for_public_ones(
    tmp_path: Path, registry: str
) -> None:
    plan = with_proxy(tmp_path, registry)
    proxies = json.loads(written(plan)[CONFIG])["proxies"]
    assert proxies.keys() == {"https-proxy", "no-proxy"}
    assert not in_no_proxy(proxies["no-proxy"], registry.partition(":")[0], 443)
    for public in ("registry-1.docker.io", "production.cloudflare.docker.com", "ghcr.io"):
        assert in_no_proxy(proxies["no-proxy"], public, 443)
    assert plan.activations[Runtime.DOCKER].command == "systemctl restart docker"


def test_an_old_dockerd_gets_a_drop_in(tmp_path: Path) -> None:
    files = written(with_proxy(tmp_path, "r.test", has_drop_in=True))
    assert "proxies" not in files[CONFIG]
    assert f'Environment="HTTPS_PROXY={DEFAULT_PROXY}"' in files[DROP_IN]
    uninstalled(tmp_path)
    assert tree(tmp_path) == {}


@pytest.mark.parametrize(
    "proxies", [{}, {"no-proxy": "a.test,io"}, {"https-proxy": OTHER, "http-proxy": OTHER}]
)
def test_the_earlier_proxy_returns_also_after_an_edit(
    tmp_path: Path, proxies: dict[str, str]
) -> None:
    before = {"proxies": proxies} if proxies else {}
    path = write(tmp_path, CONFIG, json.dumps(before))
    with_proxy(tmp_path, "r.test")
    edited = json.loads(path.read_text()) | {"debug": True}
    assert ("no-proxy" in edited["proxies"]) is ("https-proxy" not in proxies)
    path.write_text(json.dumps(edited))
    installed(tmp_path)
    assert json.loads(path.read_text()) == edited
    uninstalled(tmp_path)
    assert json.loads(path.read_text()) == before | {"debug": True}


def test_the_local_ca_is_not_taken_for_the_ca_of_the_registry(tmp_path: Path) -> None:
    write(tmp_path, "/etc/eagle-node/config.toml", "")
    with_proxy(tmp_path, "r.test")
    write(tmp_path, "/etc/docker/certs.d/r.test/eagle-node-local-ca.crt", "")
    assert not with_proxy(tmp_path, "r.test").needed
    write(tmp_path, "/etc/docker/certs.d/r.test/ca.crt", "")
    table = written(with_proxy(tmp_path, "r.test"))[TABLES]
    assert 'ca-file = "/etc/docker/certs.d/r.test/ca.crt"' in table
