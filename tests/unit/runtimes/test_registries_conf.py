"""The edits of registries.conf and its drop-ins."""

from __future__ import annotations

import re
import tomllib
from functools import partial
from pathlib import Path

import pytest

from eagle_node.runtimes.check import check
from eagle_node.runtimes.registries_conf import OURS, overridden
from eagle_node.runtimes.system_files import DEFAULT_PROXY, HostFiles, Mirror, MirrorError, Runtime
from tests.unit.runtimes.files import installed, plan_for, write, written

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


def table(prefix: str, *lines: str) -> str:
    return "\n".join(["[[registry]]", f'prefix = "{prefix}"', *lines, ""])


BLOCKED = "blocked = true"
AT_CACHE = 'location = "cache.example/hub"'
CACHE_AS_MIRROR = f"[[registry.mirror]]\n{AT_CACHE}"


@pytest.mark.parametrize(
    ("name", "text", "has_mirror"),
    [
        ("r.test", table("r.test", AT_CACHE) + table("cache.example/hub/x", BLOCKED), False),
        ("r.test", table("r.test", AT_CACHE) + table("*.example", BLOCKED), False),
        ("r.test", table("r.test", AT_CACHE) + table("cache.example/other", BLOCKED), True),
        (
            "r.test",
            table("r.test", AT_CACHE) + table("*.example", BLOCKED) + table("cache.example"),
            True,
        ),
        ("r.test", table("r.test", BLOCKED, CACHE_AS_MIRROR), True),
        (
            "r.test",
            table("r.test", BLOCKED, CACHE_AS_MIRROR) + table("cache.example/hub/x", BLOCKED),
            False,
        ),
        ("r.test", table("r.test") + table("r.test/x", BLOCKED), True),
        ("r.test:5050", table("r.test", BLOCKED), False),
        ("r.test:5050", table("r.test", BLOCKED, CACHE_AS_MIRROR), False),
    ],
)
def test_no_mirror_lifts_a_block(name: str, text: str, has_mirror: bool) -> None:
    """Clients look for one by the name at the source, and take a host for all its ports."""
    plan = planned({MAIN: text}, name)
    assert bool(written(plan)) == has_mirror
    assert any(f"pulls from {name} do not use" in each for each in plan.notes) != has_mirror


def test_the_table_of_a_port_is_insecure_if_that_of_its_host_is() -> None:
    plan = planned({MAIN: table("r.test", "insecure = true")}, "r.test", "r.test:5050")
    (ours,) = tomllib.loads(written(plan)[OURS])["registry"]
    assert (ours["prefix"], ours["insecure"]) == ("r.test:5050", True)


def test_a_host_with_capitals_has_a_valid_name_at_the_node() -> None:
    after = written(planned({MAIN: table("r.test", 'location = "Cache.example/hub"')}, "r.test"))
    assert f'"{NODE}/cache.example/hub"' in after[MAIN]


@pytest.mark.parametrize(("name", "has_mirror"), [("r:5000", False), ("localhost:5000", True)])
def test_a_host_without_a_dot_gets_no_mirror(name: str, has_mirror: bool) -> None:
    """The node would take its name for a namespace, and send it to Docker Hub."""
    assert bool(written(planned({}, name))) == has_mirror


@pytest.mark.parametrize(
    ("before", "old", "new", "is_overridden"),
    [
        ("#\n", "#", "# A comment", False),
        ("#\n", "#", table("r.test", BLOCKED), True),
        ("#\n", "#", table("r.test", AT_CACHE), True),
        ("#\n", "#", table("*.test", BLOCKED), True),
        (table("r.test"), "prefix", "insecure = true\nprefix", False),
        (table("r.test"), "prefix", f"{BLOCKED}\nprefix", True),
        (table("r.test"), "prefix", f"{AT_CACHE}\nprefix", True),
    ],
)
async def test_check_fails_while_a_mirror_overrides_a_later_setting(
    tmp_path: Path, before: str, old: str, new: str, is_overridden: bool
) -> None:
    main = write(tmp_path, MAIN, before)
    installed(tmp_path, "r.test")
    main.write_text(main.read_text().replace(old, new, 1))
    found = await check(HostFiles(tmp_path), [Runtime.PODMAN], Mirror(), {})
    texts = [each.text for each in found if "r.test" in each.text]
    assert ["overrides a later setting" in each for each in texts] == [True] * is_overridden
    installed(tmp_path, "r.test")
    assert not overridden(HostFiles(tmp_path), DEFAULT_PROXY)


async def test_check_names_a_port_that_the_mirror_of_its_host_breaks(tmp_path: Path) -> None:
    async def errors() -> list[str]:
        mirror = Mirror(registries=("r.test:5050",))
        found = await check(HostFiles(tmp_path), [Runtime.PODMAN], mirror, {})
        return [each.remedy for each in found if "r.test:5050 fail" in each.text]

    installed(tmp_path, "r.test")
    assert await errors() == ["eagle-node mirror install --runtime podman --registry r.test:5050"]
    installed(tmp_path, "r.test:5050")
    assert not await errors()
