"""The edits of containerd's configuration."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest

from eagle_node.runtimes import containerd
from eagle_node.runtimes.containerd import CERTS, CONFIG
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
)
from tests.unit.runtimes.files import MemoryFiles

DEFAULT = f"{CERTS}/_default/hosts.toml"
DOCKER, CONF_D = "/etc/docker/certs.d", "/etc/containerd/conf.d"
V1, V2, V3 = "cri", "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"


def planned(contents: dict[str, str], *registries: str) -> InstallPlan:
    """The plan for a system with these files."""
    files = MemoryFiles({path: text.encode() for path, text in contents.items()})
    return containerd.install(files, Mirror(registries=registries), Runtime.CONTAINERD, {})


def after(plan: InstallPlan, path: str) -> str:
    """The planned content of a file."""
    (content,) = [change.after for change in plan.changes if change.path == path]
    assert content is not None
    return content.decode()


def parsed(plan: InstallPlan, path: str) -> dict[str, Any]:
    """The planned content of a file, parsed."""
    return tomllib.loads(after(plan, path))


def test_a_bare_system_gets_both_files() -> None:
    """Without any file, one that both major versions read names the directory."""
    plan = planned({})
    assert parsed(plan, CONFIG) == {
        "version": 2,
        "plugins": {V2: {"registry": {"config_path": CERTS}}},
    }
    assert parsed(plan, DEFAULT) == {"host": {DEFAULT_PROXY: {"capabilities": ["pull", "resolve"]}}}
    assert plan.activations == {
        Runtime.CONTAINERD: "systemctl restart containerd   # containers keep running"
    }


@pytest.mark.parametrize(
    ("version", "plugin"), [("", V1), ("version = 2\n", V2), ("version = 3\n", V3)]
)
def test_the_table_follows_the_version_of_the_file(version: str, plugin: str) -> None:
    """Version 1 (none is written), 2 and 3 each have a table of their own."""
    text = f'{version}root = "/data"\n'
    plan = planned({CONFIG: text})
    assert after(plan, CONFIG).startswith(text)
    assert parsed(plan, CONFIG)["plugins"] == {plugin: {"registry": {"config_path": CERTS}}}


def test_an_empty_config_path_is_replaced_in_place() -> None:
    """`containerd config default` writes an empty one, with empty old tables beside it."""
    text = (
        f'version = 2\n[plugins]\n  [plugins."{V2}".registry]\n    config_path = ""  # none\n'
        f'    [plugins."{V2}".registry.mirrors]\n[grpc]\n  address = "/run/x.sock"\n'
    )
    plan = planned({CONFIG: text})
    lines = after(plan, CONFIG).splitlines()
    assert '# was:     config_path = ""  # none' in lines
    assert f'    config_path = "{CERTS}"' in lines
    assert parsed(plan, CONFIG)["plugins"][V2]["registry"] == {"config_path": CERTS, "mirrors": {}}


def test_an_existing_config_path_is_used() -> None:
    """hosts.toml goes where containerd already looks, and its configuration stays as it is."""
    text = f'version = 3\n[plugins."{V3}".registry]\nconfig_path = "/srv/certs"\n'
    plan = planned({CONFIG: text})
    assert [change.path for change in plan.needed] == ["/srv/certs/_default/hosts.toml"]
    assert plan.activations == {}


@pytest.mark.parametrize(
    "line",
    [f"config_path = '{CERTS}:{DOCKER}' # default", "max_concurrent_downloads = 5", ""],
)
@pytest.mark.parametrize(("version", "plugin"), [(2, V2), (3, V3)])
def test_one_directory_holds_everything(version: int, plugin: str, line: str) -> None:
    """Most pulls of containerd 2.1 and later read no list, be it set or the default."""
    text = f"version = {version}\n[plugins.'{plugin}'.registry]\n{line}\n"
    plan = planned(
        {
            CONFIG: text,
            f"{DOCKER}/priv.example:5443/ca.crt": "pem",
            f"{DOCKER}/priv.example:5443/client.cert": "pem",
            f"{DOCKER}/priv.example:5443/client.key": "pem",
            f"{DOCKER}/ghcr.io/hosts.toml": '[host."https://cache.example"]\n',
        }
    )
    assert parsed(plan, CONFIG)["plugins"][plugin]["registry"]["config_path"] == CERTS
    theirs = f"{DOCKER}/priv.example:5443"
    private = parsed(plan, f"{CERTS}/priv.example_5443_/hosts.toml")
    assert private["ca"] == [f"{theirs}/ca.crt"]
    assert private["client"] == [[f"{theirs}/client.cert", f"{theirs}/client.key"]]
    assert list(private["host"]) == [DEFAULT_PROXY]
    copied = parsed(plan, f"{CERTS}/ghcr.io/hosts.toml")
    assert list(copied["host"]) == [DEFAULT_PROXY, "https://cache.example"]


def test_an_existing_default_directory_hides_later_roots() -> None:
    """containerd looks at no later directory once one has _default."""
    text = f'version = 2\n[plugins."{V2}".registry]\nconfig_path = "/a:/b"\n'
    plan = planned({CONFIG: text, "/a/_default/hosts.toml": "", "/b/ghcr.io/hosts.toml": ""})
    assert [change.path for change in plan.needed] == [CONFIG, "/a/_default/hosts.toml"]


def test_a_file_that_cannot_be_copied_is_named() -> None:
    """A relative name means another file in another directory."""
    with pytest.raises(
        MirrorError, match=r"docker/certs.d/r.example/hosts.toml has the relative path ca"
    ):
        planned({f"{DOCKER}/r.example/hosts.toml": 'ca = "ca.crt"\n'})


def test_2x_merges_imported_files_key_by_key() -> None:
    """The user's directory counts, although a later file has the table without config_path."""
    contents = {
        CONFIG: f'version = 3\nimports = ["{CONF_D}/*"]\n[plugins."{V3}".registry]\n'
        'config_path = "/srv/certs"\n',
        f"{CONF_D}/a.toml": f'version = 3\n[plugins."{V3}"]\nmax_concurrent_downloads = 5\n',
    }
    plan = planned(contents)
    assert [change.path for change in plan.needed] == ["/srv/certs/_default/hosts.toml"]


def test_an_empty_config_path_of_a_later_file_counts() -> None:
    """containerd 2.4.2 takes it, so the user's directory is named there."""
    contents = {
        CONFIG: f'version = 3\nimports = ["{CONF_D}/*"]\n[plugins."{V3}".registry]\n'
        'config_path = "/srv/certs"\n',
        f"{CONF_D}/a.toml": f"version = 3\n[plugins.'{V3}'.registry]\nconfig_path = ''\n",
    }
    changed = parsed(planned(contents), f"{CONF_D}/a.toml")["plugins"][V3]["registry"]
    assert changed == {"config_path": "/srv/certs"}


def test_each_file_is_read_by_its_own_version() -> None:
    """containerd 2.x migrates an imported file of version 2, whose config_path wins."""
    contents = {
        CONFIG: f'version = 3\nimports = ["{CONF_D}/*"]\n',
        f"{CONF_D}/site.toml": f'version = 2\n[plugins."{V2}".registry]\nconfig_path = "/site"\n',
    }
    plan = planned(contents)
    assert [change.path for change in plan.needed] == ["/site/_default/hosts.toml"]


def test_1x_replaces_tables_with_imported_ones() -> None:
    """So config_path goes into the last file that has the table."""
    contents = {
        CONFIG: f'version = 2\nimports = ["conf.d/*.toml"]\n[plugins."{V2}".registry]\n'
        'config_path = "/srv/certs"\n',
        f"{CONF_D}/cri.toml": f'version = 2\n[plugins."{V2}"]\nsandbox_image = "x"\n',
    }
    plan = planned(contents)
    changed = parsed(plan, f"{CONF_D}/cri.toml")["plugins"][V2]
    assert changed == {"sandbox_image": "x", "registry": {"config_path": "/srv/certs"}}
    assert CONFIG not in [change.path for change in plan.needed]


def test_disabled_cri_needs_no_config_path() -> None:
    """Docker's package disables CRI."""
    plan = planned({CONFIG: 'disabled_plugins = ["cri"]\n'})
    assert [change.path for change in plan.needed] == [DEFAULT]
    assert "ctr images pull --hosts-dir" in plan.notes[0]


def test_the_mirror_goes_before_existing_hosts() -> None:
    text = (
        'server = "https://ghcr.io"\n\n# the old mirror\n[host."https://old.example"]\n'
        '  capabilities = ["pull"]\n  [host."https://old.example".header]\n    x = "secret"\n'
    )
    plan = planned({f"{CERTS}/ghcr.io/hosts.toml": text}, "ghcr.io")
    document = parsed(plan, f"{CERTS}/ghcr.io/hosts.toml")
    assert list(document["host"]) == [DEFAULT_PROXY, "https://old.example"]
    assert document["server"] == "https://ghcr.io"
    assert document["host"]["https://old.example"]["header"] == {"x": "secret"}
    assert '# the old mirror\n[host."https://old.example"]' in after(
        plan, f"{CERTS}/ghcr.io/hosts.toml"
    )


def test_a_header_inside_a_multiline_string_is_ignored() -> None:
    text = 'server = """\n[host."x"]\n"""\n[host."https://old.example"]\n'
    plan = planned({DEFAULT: text})
    assert parsed(plan, DEFAULT)["server"] == '[host."x"]\n'


def test_a_manually_added_mirror_is_unchanged() -> None:
    text = f'[host."{DEFAULT_PROXY}/"]\n  capabilities = ["pull", "resolve"]\n'
    assert (
        planned({DEFAULT: text, CONFIG: f'[plugins.cri.registry]\nconfig_path="{CERTS}"\n'}).needed
        == ()
    )


@pytest.mark.parametrize(
    ("registry", "present", "path"),
    [
        ("r.example:5000", "", f"{CERTS}/r.example_5000_/hosts.toml"),
        ("r.example:5000", f"{CERTS}/r.example:5000", f"{CERTS}/r.example:5000/hosts.toml"),
        ("ghcr.io", f"{CERTS}/_default", f"{CERTS}/ghcr.io/hosts.toml"),
        ("[::1]:5000", f"{CERTS}/[::1]_5000_", f"{CERTS}/[::1]_5000_/hosts.toml"),
    ],
)
def test_a_registry_has_a_directory(registry: str, present: str, path: str) -> None:
    """The one that containerd finds first, if there is one; never _default for a single name."""
    contents = {f"{present}/hosts.toml": "# theirs\n"} if present else {}
    paths = [change.path for change in planned(contents, registry).needed]
    assert path in paths


def test_registries_with_a_directory_of_their_own_use_the_node_as_well() -> None:
    """All but those that the node could not reach as the runtime does, which are named."""
    contents = {
        f"{CERTS}/ghcr.io/hosts.toml": 'server = "https://ghcr.io"\n',
        f"{CERTS}/r.example/hosts.toml": "skip_verify = true\n",
        f"{CERTS}/localhost_5000_/hosts.toml": "",
    }
    plan = planned(contents)
    assert [change.path for change in plan.needed] == [
        *(CONFIG, DEFAULT, f"{CERTS}/ghcr.io/hosts.toml")
    ]
    here, other = plan.notes
    assert here.endswith("eagle-node mirror install --registry localhost:5000")
    assert "not verify the certificate (/etc/containerd/certs.d/r.example/hosts.toml)" in other
    assert f"{CERTS}/r.example/hosts.toml" in [
        c.path for c in planned(contents, "r.example").needed
    ]


@pytest.mark.parametrize(
    ("contents", "expected"),
    [
        (
            {CONFIG: f'version = 2\n[plugins."{V2}".registry.mirrors."docker.io"]\n'},
            "old way (registry.mirrors)",
        ),
        (
            {CONFIG: f'version = 2\n[plugins."{V2}".registry.configs."r".tls]\nca_file = "x"\n'},
            "registry.configs.r.tls",
        ),
        ({CONFIG: f'version = 2\nplugins = {{"{V2}" = {{}}}}\n'}, "not written as a table"),
        ({CONFIG: f'version = 2\n[plugins."{V2}".registry]\nconfigs = ["a"]\n'}, "not a table"),
        ({CONFIG: f'version = 2\n[plugins."{V2}".registry]\nconfigs.a = 1\n'}, "not a table"),
        ({CONFIG: "version = = 2"}, f"{CONFIG} is not TOML"),
        ({DEFAULT: "host = 1"}, "`host` is not a table"),
        (
            {f"{CERTS}/ghcr.io/hosts.toml": 'server = "https://[::1"\n'},
            "hosts.toml has an invalid host",
        ),
        ({DEFAULT: 'host = {"https://x" = {}}\n'}, "cannot put a host before the others"),
        ({DEFAULT: b"\xff".decode("latin-1") + "= 1"}, f"{DEFAULT} is not TOML"),
    ],
)
def test_an_unmergeable_file_is_refused_with_a_remedy(
    contents: dict[str, str], expected: str
) -> None:
    with pytest.raises(MirrorError) as caught:
        planned(contents)
    assert expected in str(caught.value)


def test_credentials_in_the_old_tables_stay() -> None:
    """registry.configs.*.auth may stand beside config_path, and is not touched."""
    text = f'version = 2\n[plugins."{V2}".registry.configs."r.example".auth]\npassword = "p"\n'
    plan = planned({CONFIG: text})
    registry = parsed(plan, CONFIG)["plugins"][V2]["registry"]
    assert registry == {
        "configs": {"r.example": {"auth": {"password": "p"}}},
        "config_path": CERTS,
    }
    assert after(plan, CONFIG).startswith(text)


IMPORTED = "/etc/containerd/conf.d/a.toml"
PLUGIN = 'plugins."io.containerd.grpc.v1.cri"'
FILES = {
    CONFIG: 'version = 2\nimports = ["/etc/containerd/conf.d/*.toml"]\n'
    f'[{PLUGIN}.registry]\nconfig_path = "/srv/certs"\n',
    IMPORTED: f"version = 2\n[{PLUGIN}]\nmax_concurrent_downloads = 5\n",
}
"""The files from which the dumps were recorded."""


def recorded(version: str) -> MemoryFiles:
    """These files on a host with a containerd of this version."""
    dump = Path(__file__).with_name("dumps") / f"containerd-{version}.toml"
    contents = {path: text.encode() for path, text in FILES.items()}
    return MemoryFiles(contents, tomllib.loads(dump.read_text()))


@pytest.mark.parametrize(("version", "changed"), [("1.6.20", [IMPORTED]), ("2.4.2", [])])
def test_config_path_is_set_where_it_is_missing(version: str, changed: list[str]) -> None:
    """In 1.x an imported table hides the user's directory; 2.x merges them, and has it."""
    plan = containerd.install(recorded(version), Mirror(), Runtime.CONTAINERD, {})
    paths = [change.path for change in plan.needed]
    assert paths == [*changed, "/srv/certs/_default/hosts.toml"]


def test_a_config_path_that_containerd_ignores_is_an_error() -> None:
    containerd.confirm(recorded("2.4.2"))
    with pytest.raises(MirrorError, match=r"config dump` shows none; change that to /srv/certs"):
        containerd.confirm(recorded("1.6.20"))
