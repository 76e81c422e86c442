"""Copying the runtimes' registry settings into the node's configuration."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

import pytest

from eagle_node.config.load import load
from eagle_node.config.shared import SharedSettings
from eagle_node.config.values import RegistryConfig
from eagle_node.runtimes.mirrors import has_outdated_tables, install, uninstall
from eagle_node.runtimes.node_tables import CONFIG, TABLES, settings_of, upstream_of
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    HostFiles,
    InstallPlan,
    Mirror,
    Runtime,
    RuntimeRegistry,
    read_backup,
)
from eagle_node.runtimes.toml_blocks import appended
from tests.unit.runtimes.files import installed, plan_for, tree, uninstalled, write, written

DIRECTORY = "/etc/containerd/certs.d/r.example"
THEIRS = 'role = "auto"\n\n[[registry]]\nname = "old.example"\nurl = "http://old.example"\n'


def upstream(hosts: str, name: str = "r.example") -> RuntimeRegistry:
    return upstream_of(name, tomllib.loads(hosts), f"{DIRECTORY}/hosts.toml", node=DEFAULT_PROXY)


@pytest.mark.parametrize(
    ("hosts", "url"),
    [
        ('server = "https://r.example"', ""),
        ('server = "http://r.example"', "http://r.example"),
        ('[host."http://r.example"]\nskip_verify = true', "http://r.example"),
        ('[host."http://r.example"]\ncapabilities = ["pull"]', ""),
        ('[host."http://localhost:14302"]', ""),
        ('[host."https://push.example"]\ncapabilities = ["push"]', ""),
        ('[host."https://harbor.test/v2/hub"]\noverride_path = true', "https://harbor.test/v2/hub"),
        ('server = "https://nexus.test/repository/hub"', "https://nexus.test/repository/hub"),
    ],
)
def test_the_url_is_copied(hosts: str, url: str) -> None:
    assert settings_of(upstream(hosts)) == (['name = "r.example"', f'url = "{url}"'] if url else [])
    assert not upstream(hosts).unsupported


@pytest.mark.parametrize("table", ["", f'[host."{DEFAULT_PROXY}"]\n[host."https://r.example"]\n'])
def test_ca_and_client_certificate_are_copied(table: str) -> None:
    settings = settings_of(upstream(f'{table}ca = "ca.crt"\nclient = [["/c.cert", "/c.key"]]'))
    assert settings[1:3] == ['url = "https://r.example"', f'ca-file = "{DIRECTORY}/ca.crt"']
    assert settings[3:] == ['client-cert-file = "/c.cert"', 'client-key-file = "/c.key"']


@pytest.mark.parametrize("server", ["https://registry-1.docker.io", "https://docker.io"])
def test_docker_hub_aliases_need_no_table(server: str) -> None:
    assert settings_of(upstream(f'server = "{server}"\n', "docker.io")) == []


@pytest.mark.parametrize(
    ("hosts", "text"),
    [
        ("skip_verify = true", "does not verify the certificate"),
        ('[header]\nx-team = "a"', "sends custom headers"),
        ('server = "https://r.example/api"\noverride_path = true', "uses a path without /v2"),
        ('client = ["/a.pem", "/b.pem"]', "has several client certificates"),
    ],
)
def test_unsupported_settings_are_reported(hosts: str, text: str) -> None:
    assert upstream(hosts).unsupported == [text]


def test_missing_tables_are_written_to_a_drop_in(tmp_path: Path) -> None:
    """Existing tables win, several CAs become one file, and uninstall restores everything."""
    config = write(tmp_path, CONFIG, THEIRS)
    for name in ("old.example", "new.example_5000_"):
        write(tmp_path, f"etc/containerd/certs.d/{name}/hosts.toml", 'ca = "/tls/ca.pem"\n')
    for name in "ab":
        write(tmp_path, f"etc/docker/certs.d/two.example/{name}.crt", f"pem {name}\n")
    before = tree(tmp_path)
    installed(tmp_path)
    assert config.read_text() == THEIRS
    text = (drop_in := tmp_path / TABLES.lstrip("/")).read_text()
    assert {each["name"]: each.get("ca-file") for each in tomllib.loads(text)["registry"]} == {
        "new.example:5000": "/tls/ca.pem",
        "two.example": "/etc/eagle-node/ca/two.example.pem",
    }
    installed(tmp_path, "ghcr.io")
    assert drop_in.read_text() == text
    assert (config.parent / "ca/two.example.pem").read_text() == "pem a\n\npem b\n"
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


def test_the_tables_of_release_0_2_0_move_out_of_the_nodes_file(tmp_path: Path) -> None:
    block = appended(THEIRS.encode(), ["[[registry]]", 'name = "r.example"', 'url = "http://r"'])
    config = write(tmp_path, CONFIG, block.decode())
    installed(tmp_path)
    assert config.read_text() == THEIRS
    assert [x.url for x in load({}, file=str(config), environment={}).registry][1:] == ["http://r"]


def test_the_nodes_user_can_read_the_tables_whatever_the_umask(tmp_path: Path) -> None:
    write(tmp_path, CONFIG, "")
    write(tmp_path, "etc/docker/certs.d/r.example/ca.crt", "pem")
    before = os.umask(0o077)
    try:
        installed(tmp_path)
    finally:
        os.umask(before)
    path = tmp_path / TABLES.lstrip("/")
    assert [each.stat().st_mode & 0o777 for each in (path.parent, path)] == [0o755, 0o644]


def test_tables_stay_until_the_last_runtime_is_uninstalled(tmp_path: Path) -> None:
    write(tmp_path, CONFIG, THEIRS)
    write(tmp_path, "etc/docker/certs.d/r.example/ca.crt", "pem")
    installed(tmp_path, "r.example")
    backup, _ = read_backup(files := HostFiles(tmp_path))
    assert TABLES not in written(uninstall(files, [Runtime.CONTAINERD], backup))
    assert TABLES in written(uninstall(files, [Runtime.CONTAINERD, Runtime.CRIO], backup))


def test_without_a_service_file_the_tables_are_printed() -> None:
    """A node that was started by hand, or in a container, has its configuration elsewhere."""
    (note,) = plan_for(Runtime.CONTAINERD, {"/etc/docker/certs.d/r.example/ca.crt": "pem"}).notes
    assert f"there is no {CONFIG}" in note
    assert '\n  ca-file = "/etc/docker/certs.d/r.example/ca.crt"' in note


_CACHES = [("https://a.example", True), ("http://b.example:5000/v2/hub", False)]
_PODMAN = """[[registry]]
location = "r.example"
[[registry.mirror]]
location = "a.example"
[[registry.mirror]]
location = "b.example:5000/hub"
insecure = true
pull-from-mirror = "digest-only"
"""
_HOSTS = """[host."https://a.example"]
[host."http://b.example:5000/v2/hub"]
capabilities = ["pull"]
override_path = true
"""


def adopted(plan: InstallPlan) -> dict[str, list[tuple[str, bool]]]:
    """The mirrors of each registry, and whether they resolve tags, as the node reads them."""
    texts = {Path(CONFIG): "", Path(TABLES): written(plan).get(TABLES, "")}
    config = load({}, file=CONFIG, environment={}, texts=texts)
    return {
        table.name: [(each.url, each.resolves_tags) for each in table.mirror]
        for table in (*config.registry, config.other_registries)
        if table.mirror or table.url
    }


@pytest.mark.parametrize(
    ("runtime", "contents", "expected"),
    [
        (Runtime.CONTAINERD, {f"{DIRECTORY}/hosts.toml": _HOSTS}, {"r.example": _CACHES}),
        (
            Runtime.CONTAINERD,
            {"/etc/containerd/certs.d/_default/hosts.toml": _HOSTS, f"{DIRECTORY}/hosts.toml": ""},
            {"*": _CACHES, "r.example": []},
        ),
        (
            Runtime.K3S,
            {"/var/lib/rancher/k3s/agent/etc/containerd/certs.d/_default/hosts.toml": _HOSTS},
            {"*": _CACHES},
        ),
        (
            Runtime.DOCKER,
            {"/etc/docker/daemon.json": '{"registry-mirrors": ["https://a.example/"]}'},
            {"docker.io": _CACHES[:1]},
        ),
        (
            Runtime.PODMAN,
            {"/etc/containers/registries.conf": _PODMAN.replace("r.example", "ghcr.io")},
            {"ghcr.io": _CACHES},
        ),
        (
            Runtime.BUILDKIT,
            {"/etc/buildkit/buildkitd.toml": '[registry."quay.io"]\nmirrors = ["a.example"]\n'},
            {"quay.io": _CACHES[:1]},
        ),
    ],
)
def test_the_mirrors_of_a_runtime_are_adopted_in_their_order_and_named(
    runtime: Runtime, contents: dict[str, str], expected: dict[str, list[tuple[str, bool]]]
) -> None:
    plan = plan_for(runtime, {CONFIG: "", **contents})
    assert adopted(plan) == expected
    assert any("the node will ask https://a.example" in each for each in plan.notes)


@pytest.mark.parametrize(
    ("server", "is_noted"), [("https://cache.example", True), ("http://r.example", False)]
)
def test_a_server_that_may_be_a_cache_of_several_registries_is_noted(
    server: str, is_noted: bool
) -> None:
    hosts = {f"{_CERTS}/r.example/hosts.toml": f'server = "{server}"\n'}
    plan = plan_for(Runtime.CONTAINERD, {CONFIG: "", **hosts})
    assert any("make it a [host]" in each for each in plan.notes) is is_noted


def test_adopted_mirrors_outlast_the_next_install_and_go_with_the_uninstall(tmp_path: Path) -> None:
    write(tmp_path, CONFIG, THEIRS)
    write(tmp_path, f"{DIRECTORY}/hosts.toml", _HOSTS)
    before = tree(tmp_path)
    installed(tmp_path)
    once = tree(tmp_path)
    installed(tmp_path)
    assert tree(tmp_path) == once
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


def test_a_mirror_that_the_node_cannot_ask_stays_in_the_path() -> None:
    hosts = '[host."https://a.example"]\nskip_verify = true\n'
    plan = plan_for(Runtime.CONTAINERD, {CONFIG: "", f"{DIRECTORY}/hosts.toml": hosts})
    assert f"{DIRECTORY}/hosts.toml" not in written(plan)
    assert any("do not use the node: containerd asks the mirror a.example" in x for x in plan.notes)


def test_a_table_of_the_operator_is_kept_and_its_missing_mirrors_are_named() -> None:
    own = '[[registry]]\nname = "r.example"\n[[registry.mirror]]\nurl = "https://a.example"\n'
    plan = plan_for(Runtime.CONTAINERD, {CONFIG: own, f"{DIRECTORY}/hosts.toml": _HOSTS})
    assert TABLES not in written(plan)
    assert any("does not ask http://b.example:5000/v2/hub," in each for each in plan.notes)


def tables_of(root: Path) -> dict[str, RegistryConfig]:
    """The registries as the node of the system below ``root`` reads them."""
    config = load({}, file=f"{root}{CONFIG}", environment={})
    return {each.name: each for each in config.registry}


def test_the_next_install_drops_what_no_runtime_has_any_more(tmp_path: Path) -> None:
    write(tmp_path, CONFIG, "")
    hosts = write(tmp_path, f"{DIRECTORY}/hosts.toml", _HOSTS)
    ca = write(tmp_path, "etc/docker/certs.d/old.example/ca.crt", "pem")
    installed(tmp_path)
    assert tables_of(tmp_path).keys() == {"r.example", "old.example"}
    hosts.write_text(hosts.read_text().replace(_HOSTS, ""))
    ca.unlink()
    installed(tmp_path)
    assert tables_of(tmp_path) == {}


def test_an_install_for_one_runtime_keeps_the_settings_of_the_others(tmp_path: Path) -> None:
    write(tmp_path, CONFIG, "")
    write(tmp_path, "etc/containerd/certs.d/docker.io/hosts.toml", _HOSTS)
    write(tmp_path, "etc/docker/daemon.json", '{"registry-mirrors": ["https://c.example"]}')
    installed(tmp_path)
    backup, _ = read_backup(files := HostFiles(tmp_path))
    assert written(install(files, [Runtime.DOCKER], Mirror(), backup)) == {}
    write(tmp_path, "etc/containerd/certs.d/docker.io/hosts.toml", "half edited")
    assert written(install(files, [Runtime.PODMAN], Mirror(), backup)) == {}


@pytest.mark.parametrize(
    ("path", "setting"),
    [
        (CONFIG, 'exclude = ["secret/*"]'),
        ("etc/eagle-node/conf.d/90-config-set.toml", 'exclude = ["secret/*"]'),
        ("etc/eagle-node/conf.d/90-config-set.toml", 'url = "https://r.example:8443"'),
    ],
)
def test_a_later_table_of_the_operator_does_not_cost_the_copied_settings(
    tmp_path: Path, path: str, setting: str
) -> None:
    write(tmp_path, CONFIG, "")
    write(tmp_path, f"{DIRECTORY}/hosts.toml", f'ca = "/tls/ca.pem"\n{_HOSTS}')
    installed(tmp_path)
    write(tmp_path, path, f'[[registry]]\nname = "r.example"\n{setting}\n')
    before = tables_of(tmp_path)
    for _ in range(2):
        installed(tmp_path)
        assert tables_of(tmp_path)["r.example"].ca_file == Path("/tls/ca.pem")
        assert tables_of(tmp_path) == before


def test_a_copied_ca_does_not_hide_the_clusters_url(tmp_path: Path) -> None:
    config = write(tmp_path, CONFIG, 'cluster-key-file = "key"')
    write(tmp_path, "etc/docker/certs.d/r.example/ca.crt", "pem")
    installed(tmp_path)
    shared = SharedSettings(options={"registry": [{"name": "r.example", "url": "https://h.test"}]})
    (table,) = load({}, file=str(config), environment={}, shared=shared).registry
    assert table.url == "https://h.test"


def test_a_copy_of_the_default_hosts_finds_their_certificates(tmp_path: Path) -> None:
    default = Path("/etc/containerd/certs.d/_default")
    hosts = """[host."https://c.example"]\nca = "ca.crt"\nclient = [['a.cert', "/tls/a.key"]]\n"""
    write(tmp_path, CONFIG, "")
    write(tmp_path, f"{default}/hosts.toml", hosts)
    installed(tmp_path, "r.example")
    copy = tomllib.loads(Path(f"{tmp_path}{DIRECTORY}/hosts.toml").read_text())
    expected = {"ca": f"{default}/ca.crt", "client": [[f"{default}/a.cert", "/tls/a.key"]]}
    assert copy["host"]["https://c.example"] == expected
    assert tables_of(tmp_path)["r.example"].mirror[0].ca_file == default / "ca.crt"


@pytest.mark.parametrize(
    "hosts",
    ['server = "https://c.example"\n', '[host."https://c.example/v2"]\noverride_path = true\n'],
)
def test_a_cache_for_all_registries_is_the_mirror_of_a_named_one(
    tmp_path: Path, hosts: str
) -> None:
    """Only a mirror learns the registry from ``?ns=``, and names with one URL are aliases."""
    write(tmp_path, CONFIG, "")
    write(tmp_path, "etc/containerd/certs.d/_default/hosts.toml", hosts)
    installed(tmp_path, "r.example")
    table = tables_of(tmp_path)["r.example"]
    assert table.url == "https://r.example"
    assert [each.url for each in table.mirror] == ["https://c.example"]


@pytest.mark.parametrize("named", [(), ("r.example",), ("other.example",)])
def test_the_tables_are_outdated_only_after_a_change_for_a_mirrored_registry(
    tmp_path: Path, named: tuple[str, ...]
) -> None:
    """Two runtimes have different mirrors for one registry."""

    def is_outdated() -> bool:
        files = HostFiles(tmp_path)
        return has_outdated_tables(files, DEFAULT_PROXY, read_backup(files)[0])

    write(tmp_path, CONFIG, "")
    write(tmp_path, "/etc/containers/registries.conf", _PODMAN)
    hosts = write(tmp_path, f"{DIRECTORY}/hosts.toml", '[host."https://c.example"]\n')
    installed(tmp_path, *named)
    assert not is_outdated()
    hosts.write_text(hosts.read_text().replace("c.example", "d.example"))
    assert is_outdated() == (named != ("other.example",))
    installed(tmp_path, *named)
    assert not is_outdated()


_CERTS = "/etc/containerd/certs.d"
_CACHE = '[host."https://a.example"]\n'


@pytest.mark.parametrize(
    ("runtime", "path", "text", "expected"),
    [
        (
            Runtime.BUILDKIT,
            "/etc/buildkit/buildkitd.toml",
            '[registry."docker.io"]\nhttp = true\n',
            {},
        ),
        (
            Runtime.PODMAN,
            "/etc/containers/registries.conf",
            '[[registry]]\nlocation = "docker.io"\ninsecure = true\n',
            {},
        ),
        (
            Runtime.CONTAINERD,
            f"{_CERTS}/docker.io/hosts.toml",
            'server = "https://docker.io"\n[host."https://registry-1.docker.io"]\n',
            {},
        ),
        (
            Runtime.CONTAINERD,
            f"{_CERTS}/_default/hosts.toml",
            f'server = "https://_default"\n{_CACHE}',
            {"*": [("https://a.example", True)]},
        ),
        (Runtime.CONTAINERD, f"{_CERTS}/_default/hosts.toml", '[host."http://a_b:5000"]\n', {}),
        (
            Runtime.CONTAINERD,
            f"{_CERTS}/docker.io/hosts.toml",
            'server = "http://registry-1.docker.io:80"\n',
            {},
        ),
        (
            Runtime.PODMAN,
            "/etc/containers/registries.conf",
            '[[registry]]\nlocation = "docker.io/"\n'
            '[[registry.mirror]]\nlocation = "docker.io/team"\ninsecure = true\n'
            '[[registry.mirror]]\nlocation = "docker.io/"\n',
            {"docker.io": [("https://registry-1.docker.io/v2/team", True)]},
        ),
        (
            Runtime.DOCKER,
            "/etc/docker/daemon.json",
            '{"registry-mirrors": ["https://a.example", "https://registry-1.docker.io"]}',
            {"docker.io": [("https://a.example", True)]},
        ),
    ],
)
def test_settings_that_would_harm_the_node_are_not_copied(
    runtime: Runtime, path: str, text: str, expected: dict[str, list[tuple[str, bool]]]
) -> None:
    """It would send passwords in the clear, pull without a login, or not start."""
    assert adopted(plan_for(runtime, {CONFIG: "", path: text})) == expected


def test_docker_hub_keeps_the_ca_of_its_other_name() -> None:
    hosts = {"server": "https://docker.io", "host": {"https://registry-1.docker.io": {"ca": "/a"}}}
    upstream = upstream_of("docker.io", hosts, "/hosts.toml", node=DEFAULT_PROXY)
    assert 'ca-file = "/a"' in settings_of(upstream)


_LOGIN = '[plugins.cri.registry.configs."a.example".auth]\nusername = "a"\n'


@pytest.mark.parametrize(
    ("contents", "note"),
    [
        ({f"{DIRECTORY}/hosts.toml": 'server = "http://r.example"'}, "also with their passwords"),
        ({f"{DIRECTORY}/hosts.toml": 'server = "https://a.example"'}, "for all its clients"),
        ({f"{_CERTS}/_default/hosts.toml": 'server = "https://a.example"'}, "asked no registry"),
        (
            {f"{DIRECTORY}/hosts.toml": _CACHE, "/etc/containerd/config.toml": _LOGIN},
            "login for the mirror a.example",
        ),
    ],
)
def test_the_first_install_says_where_the_node_differs_from_the_runtime(
    tmp_path: Path, contents: dict[str, str], note: str
) -> None:
    def is_noted() -> bool:
        files = HostFiles(tmp_path)
        plan = install(files, [Runtime.CONTAINERD], Mirror(), read_backup(files)[0])
        return any(note in each for each in plan.notes)

    for path, text in {CONFIG: "", **contents}.items():
        write(tmp_path, path, text)
    assert is_noted()
    installed(tmp_path)
    assert not is_noted()
