"""The edits of registries.conf and its drop-ins."""

from __future__ import annotations

import tomllib
from typing import Any

import pytest

from eagle_node.runtimes import registries_conf
from eagle_node.runtimes.system_files import InstallPlan, Mirror, MirrorError, Runtime
from tests.unit.runtimes.files import MemoryFiles

MAIN = "/etc/containers/registries.conf"
NODE = "127.0.0.1:43002"


def planned(
    contents: dict[str, str], *names: str, runtime: Runtime = Runtime.PODMAN
) -> InstallPlan:
    """The plan for a system with these files."""
    files = MemoryFiles({path: text.encode() for path, text in contents.items()})
    return registries_conf.install(files, Mirror(registries=names), runtime, {})


def parsed(plan: InstallPlan, path: str) -> dict[str, Any]:
    """The planned content of a file, parsed."""
    (content,) = [change.after for change in plan.needed if change.path == path]
    assert content is not None
    return tomllib.loads(content.decode())


def test_unconfigured_registries_get_a_drop_in() -> None:
    plan = planned(
        {MAIN: 'unqualified-search-registries = ["docker.io"]\n'}, "ghcr.io", "r.example:5000"
    )
    assert parsed(plan, registries_conf.OURS)["registry"] == [
        {
            "prefix": name,
            "location": name,
            "mirror": [{"location": f"{NODE}/{path}", "insecure": True}],
        }
        for name, path in (("ghcr.io", "ghcr.io"), ("r.example:5000", "r.example__5000"))
    ]
    assert plan.activations == {}
    assert planned({}, runtime=Runtime.CRIO).activations == {Runtime.CRIO: "systemctl reload crio"}


def test_a_configured_registry_keeps_its_table() -> None:
    """A drop-in of ours would replace their whole table, so the mirror goes into it, first."""
    text = (
        '[[registry]]\nlocation = "a.example"\n\n'
        '[[registry]]\nprefix = "docker.io"\nlocation = "hub.corp/docker"\ninsecure = true\n'
        '# theirs\n[[registry.mirror]]\nlocation = "old.example"\n\n'
        '[[registry]]\nlocation = "z.example"\n'
    )
    plan = planned({MAIN: text}, "docker.io")
    assert [change.path for change in plan.needed] == [MAIN]
    _, hub, _ = parsed(plan, MAIN)["registry"]
    assert hub == {
        "prefix": "docker.io",
        "location": "hub.corp/docker",
        "insecure": True,
        "mirror": [
            {"location": f"{NODE}/hub.corp/docker", "insecure": True},
            {"location": "old.example"},
        ],
    }


def test_a_table_without_mirrors_gets_its_first() -> None:
    """The block goes to the end of the table, before what follows."""
    text = (
        '[[registry]]\nlocation = "a.example"\nblocked = false\n\n'
        '# next\n[[registry]]\nlocation = "b.example"\n'
    )
    first, second = parsed(planned({MAIN: text}, "a.example"), MAIN)["registry"]
    assert [each["location"] for each in first["mirror"]] == [f"{NODE}/a.example"]
    assert second == {"location": "b.example"}


def test_the_last_file_counts() -> None:
    """Of two tables of a registry, the mirror goes into the one that clients use."""
    late = "/etc/containers/registries.conf.d/zz.conf"
    table = '[[registry]]\nprefix = "quay.io"\nlocation = "quay.io"\n'
    plan = planned({MAIN: table, late: table}, "quay.io")
    assert [change.path for change in plan.needed] == [late]


def test_a_copy_of_the_example_file_is_unchanged() -> None:
    text = (
        '[[registry]]\nprefix = "ghcr.io"\nlocation = "ghcr.io"\n'
        f'[[registry.mirror]]\nlocation = "{NODE}/ghcr.io"\ninsecure = true\n'
    )
    assert planned({registries_conf.OURS: text}, "ghcr.io").needed == ()


def test_tables_with_a_longer_prefix_are_reported() -> None:
    """They would bypass the mirror silently."""
    text = '[[registry]]\nprefix = "docker.io/team"\nlocation = "r.example/team"\n'
    (note,) = planned({MAIN: text}).notes
    assert note.endswith("--registry docker.io/team")
    assert planned({MAIN: text}, "docker.io", "docker.io/team").notes == []


def test_an_ipv6_registry_is_refused() -> None:
    """A mirror's path that is no image name would break the pull, the fallback included."""
    with pytest.raises(MirrorError, match="cannot name an IPv6 address"):
        planned({}, "[::1]:5000")


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        (MAIN, "[registries.search]\nregistries = []\n", "the old format"),
        (MAIN, "registry = 1\n", "not a list of tables"),
        (MAIN, "[[registry]\n", "is not TOML"),
        (
            MAIN,
            '[[registry]]\nlocation = "docker.io"\nmirror = [{location = "x"}]\n',
            "not written as [[registry.mirror]] tables",
        ),
        (
            "/usr/share/containers/registries.conf.d/a.conf",
            '[[registry]]\nlocation = "docker.io"\n',
            "belongs to a package",
        ),
    ],
)
def test_an_unmergeable_file_is_refused_with_a_remedy(path: str, text: str, expected: str) -> None:
    with pytest.raises(MirrorError) as caught:
        planned({path: text}, "docker.io")
    assert expected in str(caught.value)
    assert path in str(caught.value)
