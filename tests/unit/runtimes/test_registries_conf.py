"""The edits of registries.conf and its drop-ins."""

from __future__ import annotations

import re
import tomllib
from functools import partial

import pytest

from eagle_node.runtimes.registries_conf import OURS
from eagle_node.runtimes.system_files import MirrorError, Runtime
from tests.unit.runtimes.files import plan_for, written

ETC = "/etc/containers/registries"
VENDOR = "/usr/share/containers/registries"
MAIN = f"{ETC}.conf"
NODE = "127.0.0.1:32"
HUB = '[[registry]]\nlocation = "docker.io"\n'
planned = partial(plan_for, Runtime.PODMAN)


def test_unconfigured_registries_get_a_drop_in() -> None:
    main = {MAIN: 'unqualified-search-registries = ["docker.io"]\n'}
    after = written(planned(main, "ghcr.io", "r.example:5000"))
    assert tomllib.loads(after[OURS])["registry"] == [
        {"prefix": name, "location": name, "mirror": [{"location": mirror, "insecure": True}]}
        for name, mirror in (
            ("ghcr.io", f"{NODE}/ghcr.io"),
            ("r.example:5000", f"{NODE}/r.example__5000"),
        )
    ]


def test_only_crio_needs_a_reload() -> None:
    assert planned({}).activations == {}
    activations = plan_for(Runtime.CRIO, {}).activations
    assert [each.command for each in activations.values()] == ["systemctl reload crio"]


@pytest.mark.parametrize("mirrors", ["", '# theirs\n[[registry.mirror]]\nlocation = "old"\n'])
def test_a_configured_registry_keeps_its_table_and_gets_a_first_mirror(mirrors: str) -> None:
    """A drop-in of ours would replace their whole table."""
    hub = '[[registry]]\nprefix = "docker.io"\nlocation = "hub.corp/docker"\ninsecure = true\n'
    text = f'[[registry]]\nlocation = "a"\n\n{hub}{mirrors}\n# next\n[[registry]]\nlocation = "z"\n'
    ours = f'[[registry.mirror]]\nlocation = "{NODE}/hub.corp/docker"\ninsecure = true\n'
    ((path, after),) = written(planned({MAIN: text}, "docker.io")).items()
    assert (path, tomllib.loads(after)) == (MAIN, tomllib.loads(text.replace(hub, hub + ours)))
    assert "# next\n[[registry]]" in after, "a comment stays with its table"


def test_the_mirror_goes_into_the_last_table_of_a_registry() -> None:
    late = "/etc/containers/registries.conf.d/zz.conf"
    assert list(written(planned({MAIN: HUB, late: HUB}, "docker.io"))) == [late]


@pytest.mark.parametrize(
    ("path", "empty"),
    [
        (f"{ETC}.rootful.conf.d/10.conf", f"{ETC}.rootless.conf.d/10.conf"),
        (f"{ETC}.rootless.conf.d/10.conf", f"{ETC}.rootful.conf.d/10.conf"),
        (f"{ETC}.rootless.conf.d/1000/10.conf", MAIN),
        (f"{ETC}.conf.d/10.conf", f"{ETC}.rootful.conf.d/10.conf"),
        (f"{VENDOR}.conf.d/10.conf", f"{ETC}.rootless.conf.d/10.conf"),
    ],
)
def test_a_block_for_some_users_is_not_hidden(path: str, empty: str) -> None:
    plan = planned({path: HUB + "blocked = true\n", empty: "# nothing\n"}, "docker.io")
    assert not plan.needed
    assert path in plan.notes[0]


def test_root_gets_its_mirror_beside_a_table_for_other_users() -> None:
    found = {MAIN: HUB, f"{ETC}.rootless.conf.d/10.conf": HUB}
    assert list(written(planned(found, "docker.io"))) == [MAIN]


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        (f"{ETC}.conf.d/a", f"{ETC}.rootful.conf.d/b"),
        (f"{ETC}.rootful.conf.d/a", f"{ETC}.conf.d/b"),
        (f"{VENDOR}.conf.d/a", f"{ETC}.conf.d/a"),
        (VENDOR, ETC),
    ],
)
def test_drop_ins_count_by_name_and_hide_those_of_packages(earlier: str, later: str) -> None:
    found = {f"{earlier}.conf": HUB, f"{later}.conf": HUB}
    assert list(written(planned(found, "docker.io"))) == [f"{later}.conf"]


def test_the_main_file_of_a_package_does_not_count_beside_that_of_the_system() -> None:
    found = {f"{VENDOR}.conf": HUB, MAIN: "# empty\n"}
    assert list(written(planned(found, "docker.io"))) == [OURS]


def test_a_copy_of_the_example_file_is_unchanged() -> None:
    text = f'{HUB}[[registry.mirror]]\nlocation = "{NODE}/docker.io"\ninsecure = true\n'
    assert not planned({OURS: text}, "docker.io").needed


def test_tables_with_a_longer_prefix_are_reported() -> None:
    """They would bypass the mirror silently."""
    text = '[[registry]]\nprefix = "docker.io/team"\nlocation = "r.example/team"\n'
    (note,) = planned({MAIN: text}).notes
    assert note.endswith("--registry docker.io/team")
    assert planned({MAIN: text}, "docker.io", "docker.io/team").notes == []


def test_the_old_format_may_stay_if_it_has_no_setting_for_a_mirrored_registry() -> None:
    text = "[registries.search]\nregistries = ['docker.io']\n"
    text += "[registries.insecure]\nregistries = ['r.example']\n"
    assert list(written(planned({MAIN: text}))) == [OURS]


def test_an_ipv6_registry_is_refused() -> None:
    """A mirror's path that is no image name would break the pull, the fallback included."""
    with pytest.raises(MirrorError, match="cannot name an IPv6 address"):
        planned({}, "[::1]:5000")


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        (MAIN, "[registries.block]\nregistries = ['docker.io']\n", "the old format"),
        (MAIN, "[registries.insecure]\nregistries = ['docker.io/']\n", "the old format"),
        (MAIN, "registry = 1\n", "`registry` is not a list of tables"),
        (MAIN, f"{HUB}mirror = 1\n", "`mirror` is not a list of tables"),
        (MAIN, "[[registry]\n", "is not TOML"),
        (MAIN, HUB + 'mirror = [{location = "x"}]\n', "not written as [[registry.mirror]] tables"),
        ("/usr/share/containers/registries.conf.d/a.conf", HUB, "to /etc/containers/registries."),
    ],
)
def test_an_unmergeable_file_is_refused_with_a_remedy(path: str, text: str, expected: str) -> None:
    with pytest.raises(MirrorError, match=f"^{path}.*{re.escape(expected)}"):
        planned({path: text}, "docker.io")


@pytest.mark.parametrize(
    ("table", "first"),
    [
        ("", ("docker.io", False)),
        (f"{HUB}insecure = true\n", ("docker.io", True)),
        (f'{HUB}[[registry.mirror]]\nlocation = "old.example"\n', ("old.example", False)),
        (f"{HUB}mirror-by-digest-only = true\n", None),
        ('[[registry]]\nprefix = "docker.io"\nlocation = "hub.example"\n', None),
    ],
)
def test_apptainer_keeps_its_source_as_the_first_mirror(
    table: str, first: tuple[str, bool] | None
) -> None:
    """Where that would change the pulls of others, the registry gets no mirror."""
    plan = planned({"/usr/bin/apptainer": "", MAIN: table}, "docker.io")
    if first is None:
        assert not plan.needed
        assert "pulls from docker.io do not use the node" in plan.notes[1]
        return
    (after,) = written(plan).values()
    guard, node, *_ = tomllib.loads(after)["registry"][0]["mirror"]
    assert guard == {"location": first[0], "insecure": first[1], "pull-from-mirror": "digest-only"}
    assert node["location"] == f"{NODE}/docker.io"
    assert "apptainer" in plan.notes[0]


@pytest.mark.parametrize(
    ("table", "name"),
    [
        ('[[registry]]\nprefix = "*.example"\ninsecure = true\n', "r.example"),
        (f'{HUB}[[registry.mirror]]\nlocation = "cache.example"\n', "docker.io/team"),
    ],
)
def test_no_table_of_ours_hides_the_settings_of_a_wider_one(table: str, name: str) -> None:
    plan = planned({MAIN: table}, name)
    assert written(plan) == {}
    assert f"pulls from {name} do not use the node" in plan.notes[0]


def test_a_trailing_slash_names_the_same_registry() -> None:
    """A table of the node's would hide this one, and with it the block."""
    theirs = '[[registry]]\nlocation = "docker.io/"\nblocked = true\n'
    assert written(planned({MAIN: theirs}, "docker.io")) == {}


def test_a_blocked_registry_keeps_the_node_that_the_operator_has_given_it() -> None:
    mirrors = (f'[[registry.mirror]]\nlocation = "{x}"\n' for x in (f"{NODE}/docker.io", "c.test"))
    plan = planned({MAIN: f"{HUB}blocked = true\n{''.join(mirrors)}"}, "docker.io")
    assert written(plan) == {}
    assert [x.url for each in plan.upstreams for x in each.mirrors] == ["https://c.test"]
