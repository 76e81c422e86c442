"""The edits of containerd's configuration."""

from __future__ import annotations

import re
import shutil
import tomllib
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from eagle_node.runtimes import containerd
from eagle_node.runtimes.containerd import CERTS, CONFIG
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
)
from eagle_node.runtimes.toml_blocks import BEGIN, END
from tests.unit.runtimes.files import (
    MemoryFiles,
    installed,
    plan_for,
    tree,
    uninstalled,
    write,
    written,
)

DEFAULT, GHCR = f"{CERTS}/_default/hosts.toml", f"{CERTS}/ghcr.io/hosts.toml"
DOCKER, IMPORTED = "/etc/docker/certs.d", "/etc/containerd/conf.d/a.toml"
V2, V3 = "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"
REGISTRY = f'version = 2\n[plugins."{V2}".registry]\n'
planned = partial(plan_for, Runtime.CONTAINERD)


def parsed(plan: InstallPlan, path: str) -> dict[str, Any]:
    return tomllib.loads(written(plan)[path])


def test_a_bare_system_gets_files_that_both_major_versions_read() -> None:
    plan = planned({})
    assert parsed(plan, CONFIG) == tomllib.loads(f'{REGISTRY}config_path = "{CERTS}"')
    assert parsed(plan, DEFAULT) == {"host": {DEFAULT_PROXY: {"capabilities": ["pull", "resolve"]}}}
    assert plan.activations[Runtime.CONTAINERD].command == "systemctl restart containerd"


@pytest.mark.parametrize(
    ("version", "plugin"), [("", "cri"), ("version = 2\n", V2), ("version = 3\n", V3)]
)
def test_the_table_follows_the_version_of_the_file(version: str, plugin: str) -> None:
    plan = planned({CONFIG: (text := f'{version}root = "/data"\n')})
    assert written(plan)[CONFIG].startswith(text)
    assert parsed(plan, CONFIG)["plugins"] == {plugin: {"registry": {"config_path": CERTS}}}


@pytest.mark.parametrize("text", ["", '#disabled_plugins = ["cri"]\n'])
def test_a_file_without_settings_is_of_version_1(text: str) -> None:
    plugins = parsed(planned({CONFIG: text}), CONFIG)["plugins"]
    assert plugins == {"cri": {"registry": {"config_path": CERTS}}}


@pytest.mark.parametrize(("dump", "names"), [("version = 2", {V2, "cri"}), ("version = 3", {V2})])
def test_containerd_2_gets_no_second_name_of_the_plugin(dump: str, names: set[str]) -> None:
    files = MemoryFiles({CONFIG: f'[plugins."{V2}".containerd]\n'}, dump)
    plan = containerd.install(files, Mirror(), Runtime.CONTAINERD, {})
    assert parsed(plan, CONFIG)["plugins"].keys() == names


def test_an_empty_config_path_is_replaced_in_place() -> None:
    """`containerd config default` writes an empty one, with empty old tables beside it."""
    text = f'{REGISTRY}  config_path = ""  # none\n[plugins."{V2}".registry.mirrors]\n'
    replaced = f'\n# was:   config_path = ""  # none\n  config_path = "{CERTS}"\n'
    assert replaced in written(planned({CONFIG: text}))[CONFIG]


def test_an_existing_config_path_is_used_without_a_restart() -> None:
    plan = planned({CONFIG: f'{REGISTRY}config_path = "/srv/certs"\n'})
    assert (list(written(plan)), plan.activations) == (["/srv/certs/_default/hosts.toml"], {})


@pytest.mark.parametrize("line", [f"config_path = '{CERTS}:{DOCKER}' # default", "other = 5", ""])
@pytest.mark.parametrize(("version", "plugin"), [(2, V2), (3, V3)])
def test_one_directory_holds_everything(version: int, plugin: str, line: str) -> None:
    """Most pulls of containerd 2.1 and later read no list, be it set or the default."""
    ca, *pair = (f"{DOCKER}/priv.example:5443/{name}" for name in ("ca.crt", "a.cert", "a.key"))
    contents = dict.fromkeys([ca, *pair], "pem")
    contents[CONFIG] = f"version = {version}\n[plugins.'{plugin}'.registry]\n{line}\n"
    plan = planned(contents | {f"{DOCKER}/ghcr.io/hosts.toml": '[host."https://cache.example"]\n'})
    assert parsed(plan, CONFIG)["plugins"][plugin]["registry"]["config_path"] == CERTS
    hosts = parsed(plan, f"{CERTS}/priv.example_5443_/hosts.toml")
    assert (hosts["ca"], hosts["client"], list(hosts["host"])) == ([ca], [pair], [DEFAULT_PROXY])
    assert list(parsed(plan, GHCR)["host"]) == [DEFAULT_PROXY, "https://cache.example"]


def test_an_existing_default_directory_hides_later_roots() -> None:
    hosts = {"/a/_default/hosts.toml": "", "/b/ghcr.io/hosts.toml": ""}
    plan = planned({CONFIG: f'{REGISTRY}config_path = "/a:/b"\n', **hosts})
    assert list(written(plan)) == [CONFIG, "/a/_default/hosts.toml"]


def importing(version: int, imported: str) -> dict[str, str]:
    """A configuration with a ``config_path`` that imports a file. The dumps are of such a one."""
    table = f'[plugins."{V3 if version == 3 else V2}".registry]\nconfig_path = "/srv/certs"\n'
    return {CONFIG: f'version = {version}\nimports = ["conf.d/*"]\n{table}', IMPORTED: imported}


@pytest.mark.parametrize(
    ("version", "imported", "root", "is_set_there"),
    [
        (3, f'version = 3\n[plugins."{V3}"]\nother = 5\n', "/srv/certs", False),  # 2.x merges keys
        (2, f'version = 2\n[plugins."{V2}"]\nother = 5\n', "/srv/certs", True),  # 1.x replaces
        (3, f'version = 3\n[plugins."{V3}".registry]\nconfig_path = ""\n', "/srv/certs", True),
        (3, f'{REGISTRY}config_path = "/site"\n', "/site", False),  # read by its own version
    ],
)
def test_config_path_is_set_in_the_file_that_decides(
    version: int, imported: str, root: str, is_set_there: bool
) -> None:
    after = written(planned(importing(version, imported)))
    assert list(after) == [IMPORTED] * is_set_there + [f"{root}/_default/hosts.toml"]
    assert not is_set_there or f'\nconfig_path = "{root}"' in after[IMPORTED].replace("  ", "")


def recorded(version: str) -> MemoryFiles:
    """Files of version 2 on a host with this containerd."""
    dump = Path(__file__).with_name("dumps") / f"containerd-{version}.toml"
    return MemoryFiles(importing(2, f'version = 2\n[plugins."{V2}"]\n'), dump.read_text())


@pytest.mark.parametrize(("version", "changed"), [("1.6.20", [IMPORTED]), ("2.4.2", [])])
def test_the_installed_version_decides_how_files_merge(version: str, changed: list[str]) -> None:
    plan = containerd.install(recorded(version), Mirror(), Runtime.CONTAINERD, {})
    assert list(written(plan)) == [*changed, "/srv/certs/_default/hosts.toml"]


def test_a_config_path_that_containerd_ignores_is_an_error() -> None:
    containerd.confirm(recorded("2.4.2"))
    with pytest.raises(MirrorError, match=r"config dump` shows none; change that to /srv/certs"):
        containerd.confirm(recorded("1.6.20"))


def test_disabled_cri_needs_no_config_path() -> None:
    """Docker's package disables CRI."""
    plan = planned({CONFIG: 'disabled_plugins = ["cri"]\n'})
    assert list(written(plan)) == [DEFAULT]
    assert "ctr images pull --hosts-dir" in plan.notes[0]


def test_the_mirror_goes_before_existing_hosts_and_their_comments() -> None:
    keys = 'server = "https://ghcr.io"\nnote = """\n[host."in a string"]\n"""\n\n'
    hosts = '# old\n[host."https://old.example"]\n[host."https://old.example".header]\nx = "y"\n'
    plan = planned({GHCR: keys + hosts}, "ghcr.io")
    assert list(parsed(plan, GHCR)["host"]) == [DEFAULT_PROXY, "https://old.example"]
    assert re.fullmatch(f"(?s){re.escape(keys)}.*{re.escape(hosts)}", written(plan)[GHCR])


def test_a_manually_added_mirror_is_unchanged() -> None:
    text = f'[host."{DEFAULT_PROXY}/"]\n  capabilities = ["pull", "resolve"]\n'
    assert not planned({DEFAULT: text, CONFIG: f'{REGISTRY}config_path = "{CERTS}"\n'}).needed


@pytest.mark.parametrize(
    ("registry", "present", "directory"),
    [
        ("r.example:5000", "other", "r.example_5000_"),
        ("r.example:5000", "r.example:5000", "r.example:5000"),
        ("ghcr.io", "_default", "ghcr.io"),
        ("[::1]:5000", "[::1]_5000_", "[::1]_5000_"),
    ],
)
def test_a_registry_gets_the_directory_that_containerd_finds_first(
    registry: str, present: str, directory: str
) -> None:
    plan = planned({f"{CERTS}/{present}/hosts.toml": "# theirs\n"}, registry)
    assert list(written(plan)) == [CONFIG, f"{CERTS}/{directory}/hosts.toml"]


def test_registries_with_a_directory_of_their_own_use_the_node_as_well() -> None:
    """All but those that the node could not reach as the runtime does, which are named."""
    insecure, local = f"{CERTS}/r.example/hosts.toml", f"{CERTS}/localhost_5000_/hosts.toml"
    contents = {GHCR: 'server = "https://ghcr.io"\n', insecure: "skip_verify = true\n", local: ""}
    assert list(written(planned(contents))) == [CONFIG, DEFAULT, GHCR]
    here, other = planned(contents).notes
    assert here.endswith("eagle-node mirror install --registry localhost:5000")
    assert f"not verify the certificate ({insecure})" in other
    assert insecure in written(planned(contents, "r.example"))


@pytest.mark.parametrize("url", ["https://cache.example", "http://cache.example:443"])
def test_an_unverified_mirror_of_all_registries_stays_the_first(url: str) -> None:
    """The node would skip it, and get each image elsewhere."""
    plan = planned({DEFAULT: f'[host."{url}"]\nskip_verify = true\n'})
    assert DEFAULT not in written(plan)
    assert "give the mirror a CA file" in plan.notes[0]


def test_a_file_of_version_3_gets_the_images_plugin_beside_the_former_table() -> None:
    plan = planned({CONFIG: f'version = 3\n[plugins."{V2}"]\nstream_server_port = "0"\n'})
    plugins = parsed(plan, CONFIG)["plugins"]
    assert "config_path" in plugins["io.containerd.cri.v1.images"]["registry"]
    assert "registry" not in plugins[V2]


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        (CONFIG, f'{REGISTRY}mirrors."docker.io" = {{}}\n', "old way (registry.mirrors)"),
        (CONFIG, f'{REGISTRY}configs.r.tls.ca_file = "x"\n', "registry.configs.r.tls"),
        (CONFIG, f'version = 2\nplugins = {{"{V2}" = {{}}}}\n', "not written as a table"),
        (CONFIG, "version = 2\nimports = [1]\nplugins = 1\n", "not written as a table"),
        (CONFIG, f'{REGISTRY}configs = ["a"]\n', "not a table"),
        (CONFIG, f"{REGISTRY}configs.a = 1\n", "not a table"),
        (CONFIG, "version = = 2", "is not TOML"),
        (CONFIG, f"{BEGIN}\n{BEGIN}\n{END}\n", "line 1: the block of eagle-node mirror has no end"),
        (DEFAULT, "host = 1", "`host` is not a table"),
        (DEFAULT, 'host = {"https://x" = {}}\n', "cannot put a host before the others"),
        (DEFAULT, "ÿ = 1", "is not TOML"),
        (GHCR, 'server = "https://[::1"\n', "has an invalid host"),
        (f"{DOCKER}/r.example/hosts.toml", 'ca = "ca.crt"\n', "has the relative path ca.crt"),
    ],
)
def test_an_unmergeable_file_is_refused_with_a_remedy(path: str, text: str, expected: str) -> None:
    with pytest.raises(MirrorError, match=f"^{path}.*{re.escape(expected)}"):
        planned({path: text})


def test_credentials_in_the_old_tables_stay() -> None:
    text = f'version = 2\n[plugins."{V2}".registry.configs."r.example".auth]\npassword = "p"\n'
    assert written(planned({CONFIG: text}))[CONFIG].startswith(text)


NERDCTL = "/usr/bin/nerdctl"
NODE = {DEFAULT_PROXY: {"capabilities": ["pull", "resolve"]}}


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ('ca = "ca.pem"', {"ca": f"{CERTS}/r.example/ca.pem", "host": NODE}),
        ("skip_verify = true", {"skip_verify": True}),
    ],
)
def test_default_hides_no_registrys_own_file_from_nerdctl(
    own: str, expected: dict[str, Any]
) -> None:
    """nerdctl looks for the name with its port, and then for ``_default``."""
    contents = {f"{CERTS}/r.example/hosts.toml": own}
    copy = f"{CERTS}/r.example_443_/hosts.toml"
    plan = planned(contents | {NERDCTL: ""})
    assert parsed(plan, copy) == expected
    assert "r.example:443" not in [each.name for each in plan.upstreams]
    assert copy not in written(planned(contents))
    assert copy not in written(planned(contents | {NERDCTL: ""}, "r.example"))


@pytest.mark.parametrize("directory", ["r.example:443", "r.example_443_"])
def test_a_users_own_directory_with_the_port_gets_no_copy(directory: str) -> None:
    own = f"{CERTS}/{directory}/hosts.toml"
    plan = planned({NERDCTL: "", f"{CERTS}/r.example/hosts.toml": 'ca = "/a"', own: 'ca = "/b"'})
    assert [path for path in written(plan) if "443" in path] == [own]
    assert parsed(plan, own)["ca"] == "/b"


def test_a_copy_for_nerdctl_follows_its_file_and_is_no_registry(tmp_path: Path) -> None:
    write(tmp_path, NERDCTL, "")
    own = write(tmp_path, f"{CERTS}/r.example/hosts.toml", 'server = "https://a.example"\n')
    before = tree(tmp_path)
    copy = own.parent.with_name("r.example_443_") / own.name
    installed(tmp_path)
    mirrored = containerd.mirrored(HostFiles(tmp_path), DEFAULT_PROXY, Runtime.CONTAINERD)
    assert "r.example" in mirrored
    assert "r.example:443" not in mirrored
    uninstalled(tmp_path)
    assert tree(tmp_path) == before
    installed(tmp_path)
    own.write_text(own.read_text().replace("a.example", "b.example"))
    installed(tmp_path)
    assert tomllib.loads(copy.read_text()) == tomllib.loads(own.read_text())
    shutil.rmtree(own.parent)
    installed(tmp_path)
    assert not copy.parent.exists()


@pytest.mark.parametrize(
    ("source", "registries", "copy"),
    [
        (f"{CERTS}/r.example", (), "r.example_443_"),
        (f"{DOCKER}/r.example", (), "r.example"),
        (f"{DOCKER}/r.example", (), "r.example_443_"),
        (f"{CERTS}/_default", ("r.example",), "r.example"),
    ],
)
def test_a_copy_is_as_private_as_its_source(
    tmp_path: Path, source: str, registries: tuple[str, ...], copy: str
) -> None:
    write(tmp_path, NERDCTL, "")
    write(tmp_path, f"{source}/hosts.toml", '[header]\nauthorization = "secret"\n').chmod(0o600)
    installed(tmp_path, *registries)
    mode, content = tree(tmp_path)[tmp_path / f"{CERTS[1:]}/{copy}/hosts.toml"]
    assert (mode, b"secret" in (content or b"")) == (0o600, True)


@pytest.mark.parametrize("has_directory", [False, True])
def test_a_registry_with_the_port_takes_the_place_of_the_copy(
    tmp_path: Path, has_directory: bool
) -> None:
    write(tmp_path, NERDCTL, "")
    write(tmp_path, f"{CERTS}/r.example/hosts.toml", 'ca = "/a"\n')
    installed(tmp_path)
    if has_directory:
        write(tmp_path, f"{CERTS}/r.example:443/hosts.toml", 'ca = "/b"\n')
    installed(tmp_path, *(() if has_directory else ("r.example:443",)))
    mirrored = containerd.mirrored(HostFiles(tmp_path), DEFAULT_PROXY, Runtime.CONTAINERD)
    assert "r.example:443" in mirrored
    assert len(list(tmp_path.glob(f"{CERTS[1:]}/*443*"))) == 1


ONLY_CERTS = {NERDCTL: "", CONFIG: f'{REGISTRY}config_path = "{CERTS}"\n'}


@pytest.mark.parametrize("registries", [(), ("r.example",)])
def test_nerdctl_keeps_a_ca_that_containerd_does_not_read(registries: tuple[str, ...]) -> None:
    ca = f"{DOCKER}/r.example/ca.crt"
    invalid = f"{DOCKER}/a.example/hosts.toml"
    texts = written(planned(ONLY_CERTS | {invalid: "[", ca: ""}, *registries))
    assert tomllib.loads(texts.pop(f"{CERTS}/r.example_443_/hosts.toml")) == {"ca": [ca]}
    assert texts == written(planned(ONLY_CERTS, *registries))


@pytest.mark.parametrize(
    ("path", "text", "has_note"),
    [
        ("r.example:5000/ca.crt", "", True),
        ("r.example/client.cert", "", True),
        ("r.example/hosts.toml", "skip_verify = true", True),
        ("r.example/hosts.toml", f'[host."{DEFAULT_PROXY}"]', False),
    ],
)
def test_containerd_gets_no_other_setting_for_the_sake_of_nerdctl(
    path: str, text: str, has_note: bool
) -> None:
    plan = planned(ONLY_CERTS | {f"{DOCKER}/{path}": text})
    assert list(written(plan)) == [DEFAULT]
    assert any(f"nerdctl does not read {DOCKER}/r.example" in x for x in plan.notes) == has_note
    moved = planned(ONLY_CERTS | {f"{root}/{path}": text for root in (CERTS, DOCKER)})
    assert not any("nerdctl" in note for note in moved.notes)
