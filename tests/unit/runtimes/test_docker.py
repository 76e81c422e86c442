"""The edits of Docker's daemon.json."""

from __future__ import annotations

import json
import tomllib
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from eagle_node.registry.endpoints import in_no_proxy
from eagle_node.runtimes import containerd, docker
from eagle_node.runtimes.check import check
from eagle_node.runtimes.docker import CERTS, CONFIG, DROP_IN, HUB_HOSTS, KEY
from eagle_node.runtimes.mirrors import apply, install, uninstall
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
from tests.unit.runtimes.files import (
    ALL,
    MemoryFiles,
    installed,
    plan_for,
    tree,
    uninstalled,
    write,
    written,
)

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
    plan = planned({CONFIG: json.dumps({KEY: [OTHER, f"{DEFAULT_PROXY}/"]})})
    assert list(written(plan)) == [HUB_HOSTS]


def hub_hosts(plan: InstallPlan) -> dict[str, Any]:
    return tomllib.loads(written(plan)[HUB_HOSTS])


def test_the_hosts_file_keeps_the_other_mirrors_and_all_certificates() -> None:
    """Docker ignores ``registry-mirrors`` and the files of certificates once it has that file."""
    own, others = f"{CERTS}/docker.io/ca.crt", f"{CERTS}/mirror.example/ca.crt"
    contents = {CONFIG: json.dumps({KEY: [OTHER, "http://b.example/"]}), own: "", others: ""}
    hosts = hub_hosts(planned(contents))
    assert list(hosts["host"]) == [DEFAULT_PROXY, OTHER, "http://b.example"]
    assert (hosts["ca"], hosts["host"][OTHER]["ca"]) == ([own], [others])


@pytest.mark.parametrize("path", [HUB_HOSTS, f"{CERTS}/_default/hosts.toml"])
def test_the_sites_hosts_come_after_the_node_which_asks_them(path: str) -> None:
    plan = planned({path: f'[host."{OTHER}"]\n'})
    assert list(hub_hosts(plan)["host"]) == [DEFAULT_PROXY, OTHER]
    assert [each.url for hub in plan.upstreams for each in hub.mirrors] == [OTHER]


@pytest.mark.parametrize(
    ("release", "is_known"), [(None, False), ((28, 5), False), ((29, 0), False), ((29, 1), True)]
)
def test_only_a_docker_that_knows_referrers_gets_that_capability(
    release: tuple[int, int] | None, is_known: bool
) -> None:
    plan = install(MemoryFiles({}, docker_release=release), [Runtime.DOCKER], Mirror(), {})
    capabilities = hub_hosts(plan)["host"][DEFAULT_PROXY]["capabilities"]
    assert capabilities == ["pull", "resolve", "referrers"][: 2 + is_known]


@pytest.mark.parametrize("config_path", [containerd.CERTS, CERTS, ""])
def test_containerd_leaves_dockers_hosts_file_alone(tmp_path: Path, config_path: str) -> None:
    table = '[plugins."io.containerd.grpc.v1.cri".registry]'
    write(tmp_path, containerd.CONFIG, f'version = 2\n{table}\nconfig_path = "{config_path}"\n')
    before = tree(tmp_path)
    installed(tmp_path)
    files = HostFiles(tmp_path)
    backup, _ = read_backup(files)
    assert not install(files, ALL, Mirror(), backup).needed
    assert not install(files, [Runtime.CONTAINERD], Mirror(), backup).needed
    assert HUB_HOSTS not in written(uninstall(files, [Runtime.CONTAINERD], backup))
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


@pytest.mark.parametrize(
    ("url", "entry"),
    [
        (OTHER, "mirror.example"),
        ("https://10.0.0.7:5000", "10.0.0.0/8"),
        ("https://localhost:5000", "other.example"),
    ],
)
def test_a_mirror_that_docker_does_not_verify_keeps_the_node_out(url: str, entry: str) -> None:
    contents = {CONFIG: json.dumps({KEY: [url], "insecure-registries": [entry]})}
    plan = planned(contents)
    assert not plan.needed
    assert f"does not verify {url}" in plan.notes[0]
    hosts = hub_hosts(planned(contents, "docker.io"))
    assert list(hosts["host"]) == [DEFAULT_PROXY, tls_or_plain := url.replace("https", "http")]
    assert hosts["host"][tls_or_plain]["skip_verify"]
    assert "skip_verify" not in hosts


def test_docker_hub_stays_insecure_only_where_the_site_has_chosen_that() -> None:
    contents = {CONFIG: json.dumps({"insecure-registries": ["registry-1.docker.io"]})}
    assert not planned(contents).needed
    assert hub_hosts(planned(contents, "docker.io"))["skip_verify"]


def test_the_hosts_file_stays_beside_a_mirror_that_was_added_by_hand(tmp_path: Path) -> None:
    write(tmp_path, CONFIG, json.dumps({KEY: [DEFAULT_PROXY]}))
    installed(tmp_path)
    files = HostFiles(tmp_path)
    backup, _ = read_backup(files)
    for runtime in (Runtime.CONTAINERD, Runtime.DOCKER):
        plan = install(files, [runtime], Mirror(registries=("ghcr.io",)), backup)
        assert HUB_HOSTS not in written(plan)


@pytest.mark.parametrize("text", [None, '{"debug":true}'])
def test_an_uninstall_that_was_killed_during_its_reload_is_completed(
    tmp_path: Path, text: str | None
) -> None:
    if text:
        write(tmp_path, CONFIG, text)
    before = tree(tmp_path)
    installed(tmp_path)
    write(tmp_path, CONFIG, docker.with_mirrors_key((text or "").encode()).decode())
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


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


@pytest.mark.parametrize(
    "path",
    ["/etc/conf.d/docker", "/usr/lib/systemd/system/docker.service.d/a.conf", "/srv/docker.env"],
)
def test_a_flag_is_found_wherever_the_service_gets_it(path: str) -> None:
    drop_in = {"/run/systemd/system/docker.service.d/b.conf": "EnvironmentFile=-/srv/*.env\n"}
    with pytest.raises(MirrorError, match=f"^{path} gives dockerd --registry-mirror"):
        planned({path: "OPTS=--registry-mirror=x\n", **drop_in})


async def test_check_asks_for_the_hosts_file_that_an_earlier_release_has_not_written(
    tmp_path: Path,
) -> None:
    write(tmp_path, CONFIG, json.dumps({KEY: [DEFAULT_PROXY]}))
    findings = await check(HostFiles(tmp_path), [Runtime.DOCKER], Mirror(), {})
    assert any(each.text.startswith(f"{HUB_HOSTS} is missing") for each in findings)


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


def test_other_insecure_registries_are_reached_without_the_proxy(tmp_path: Path) -> None:
    before = {"insecure-registries": ["http://plain.test", "r.test"]}
    path = write(tmp_path, CONFIG, json.dumps(before))
    with_proxy(tmp_path, "r.test")
    edited = json.loads(path.read_text()) | {"debug": True}
    assert in_no_proxy(edited["proxies"]["no-proxy"], "plain.test", 443)
    assert not in_no_proxy(edited["proxies"]["no-proxy"], "r.test", 443)
    del edited["insecure-registries"]
    path.write_text(json.dumps(edited))
    uninstalled(tmp_path)
    assert json.loads(path.read_text()) == {"debug": True}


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
