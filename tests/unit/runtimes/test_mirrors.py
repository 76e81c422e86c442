"""Install and uninstall: on a real file system, and of generated files."""

from __future__ import annotations

import itertools
import json
import os
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, reject
from hypothesis import strategies as st

from eagle_node.runtimes import containerd, docker, registries_conf
from eagle_node.runtimes.mirrors import apply, install, next_backup, uninstall
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    RECORD,
    Backup,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    backup_path,
    read_backup,
)
from eagle_node.runtimes.toml_blocks import quoted
from tests.support.clients.route import short_directory
from tests.unit.runtimes.files import (
    ALL,
    MemoryFiles,
    as_nobody,
    installed,
    tree,
    uninstalled,
    write,
    written,
)

DAEMON = "etc/docker/daemon.json"


def test_a_second_install_writes_nothing_and_uninstall_leaves_no_trace(tmp_path: Path) -> None:
    installed(tmp_path)
    times = {path: path.stat().st_mtime_ns for path in tree(tmp_path)}
    assert tmp_path / DAEMON in times
    installed(tmp_path)
    assert {path: path.stat().st_mtime_ns for path in tree(tmp_path)} == times
    uninstalled(tmp_path)
    assert tree(tmp_path) == {}


def test_bytes_modes_owners_and_links_are_kept(tmp_path: Path) -> None:
    (file := write(tmp_path, "srv/daemon.json", '{"debug":true}')).chmod(0o640)
    os.chown(file, 7, 8)
    (tmp_path / "etc/docker").mkdir(parents=True)
    (tmp_path / DAEMON).symlink_to("/srv/daemon.json")
    before = tree(tmp_path)
    installed(tmp_path)
    assert (tmp_path / DAEMON).is_symlink()
    assert DEFAULT_PROXY in file.read_text()
    assert (tree(tmp_path)[file][0], file.stat().st_uid, file.stat().st_gid) == (0o640, 7, 8)
    assert tree(tmp_path)[tmp_path / backup_path(DAEMON)[1:]] == (0o600, b'{"debug":true}')
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


@pytest.mark.parametrize(
    ("link", "target"), [(DAEMON, "/srv/docker/daemon.json"), ("etc/docker", "../srv/docker")]
)
def test_uninstall_keeps_the_backup_of_a_file_whose_volume_is_away(
    tmp_path: Path, link: str, target: str
) -> None:
    volume = write(tmp_path, "srv/docker/daemon.json", '{"debug":true}').parent
    (tmp_path / link).parent.mkdir(parents=True)
    (tmp_path / link).symlink_to(target)
    before = tree(tmp_path)
    installed(tmp_path)
    away = volume.rename(tmp_path / "away")
    with pytest.raises(MirrorError, match=f"link /{link} leads nowhere"):
        uninstalled(tmp_path)
    away.rename(volume)
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


def test_registries_of_an_earlier_install_stay_with_the_new_address(tmp_path: Path) -> None:
    write(tmp_path, DAEMON, '{"registry-mirrors": ["https://x"]}')
    before = tree(tmp_path)
    installed(tmp_path, "ghcr.io", "docker.io")
    installed(tmp_path)
    installed(tmp_path, "quay.io", url="http://127.0.0.1:1")
    directories = os.listdir(tmp_path / "etc/containerd/certs.d")
    assert sorted(directories) == ["_default", "docker.io", "ghcr.io", "quay.io"]
    everything = str(tree(tmp_path).values())
    assert all(f"127.0.0.1:1/{name}" in everything for name in ("docker.io", "quay.io"))
    assert DEFAULT_PROXY.removeprefix("http://") not in everything
    uninstalled(tmp_path)
    assert tree(tmp_path) == before


def test_uninstall_keeps_later_changes_by_others(tmp_path: Path) -> None:
    hub, other = '[[registry]]\nlocation = "docker.io"\n', '[[registry]]\nlocation = "b.example"\n'
    conf = write(tmp_path, "etc/containers/registries.conf", hub)
    hosts, daemon = tmp_path / "etc/containerd/certs.d/_default/hosts.toml", tmp_path / DAEMON
    installed(tmp_path)
    conf.write_text(f"# mine\n{conf.read_text()}{other}")
    hosts.write_text(hosts.read_text() + '[host."https://b.example"]\n')
    daemon.write_text(daemon.read_text().replace("{", '{"debug": true,', 1))
    uninstalled(tmp_path)
    assert conf.read_text() == f"# mine\n{hub}{other}"
    assert hosts.read_text() == '[host."https://b.example"]\n'
    assert json.loads(daemon.read_text()) == {"debug": True}
    assert not (tmp_path / "etc/eagle-node").exists()


@pytest.mark.parametrize(
    ("path", "error"),
    [
        (DAEMON, "is not JSON"),
        (RECORD, "is not a record of this version"),
        ("etc/containers/registries.conf.d", "cannot write"),
    ],
)
def test_one_bad_file_leaves_all_files_as_they_were(tmp_path: Path, path: str, error: str) -> None:
    write(tmp_path, "etc/containerd/config.toml", "version = 2\n")
    write(tmp_path, path, "neither JSON nor a directory")
    before = tree(tmp_path)
    with pytest.raises(MirrorError, match=error):
        installed(tmp_path)
    assert tree(tmp_path) == before


def test_uninstall_warns_about_hosts_files_that_need_our_config_path(tmp_path: Path) -> None:
    installed(tmp_path)
    write(tmp_path, "etc/containerd/certs.d/r.example/hosts.toml", 'server = "https://x"\n')
    (note,) = uninstalled(tmp_path).notes
    assert "certs.d/r.example/hosts.toml is not read any more" in note


def test_an_empty_directory_hides_the_default(tmp_path: Path) -> None:
    """containerd looks no further than a registry's directory, so the node is named there too."""
    (directory := tmp_path / "etc/containerd/certs.d/r.example_5000_").mkdir(parents=True)
    installed(tmp_path)
    assert DEFAULT_PROXY in (directory / "hosts.toml").read_text()


def test_a_permission_error_suggests_root() -> None:
    with short_directory() as root:
        root.chmod(0o755)
        write(root, DAEMON, "{}")
        before = tree(root)
        with as_nobody(), pytest.raises(MirrorError, match="denied; run this command as root"):
            installed(root)
        assert tree(root) == before


def test_a_plain_user_can_plan_for_a_runtime_that_needs_no_backup() -> None:
    """``mirror check`` does. Only root may read the copies, but TOML files mark our part."""
    with short_directory() as root:
        root.chmod(0o755)
        write(root, DAEMON, "{}")
        write(root, f"{registries_conf.DIRECTORY}/a.conf", '[[registry]]\nlocation = "quay.io"\n')
        write(root, containerd.CONFIG, "version = 2\n")
        installed(root)
        files = HostFiles(root)
        with as_nobody():
            backup, _ = read_backup(files)
            assert not install(files, [Runtime.PODMAN, Runtime.CONTAINERD], Mirror(), backup).needed
            with pytest.raises(MirrorError, match="denied; run this command as root"):
                install(files, [Runtime.DOCKER], Mirror(), backup)


def test_a_file_changed_after_planning_is_not_overwritten(tmp_path: Path) -> None:
    write(tmp_path, DAEMON, "{}")
    files = HostFiles(tmp_path)
    plan = install(files, [Runtime.DOCKER], Mirror(), {})
    write(tmp_path, DAEMON, '{"debug": true}')
    with pytest.raises(MirrorError, match="just been changed by another"):
        apply(files, plan, url=DEFAULT_PROXY)
    assert (tmp_path / DAEMON).read_text() == '{"debug": true}'


def test_a_deleted_file_is_not_restored(tmp_path: Path) -> None:
    write(tmp_path, DAEMON, "{}")
    installed(tmp_path)
    (tmp_path / DAEMON).unlink()
    uninstalled(tmp_path)
    assert not (tmp_path / DAEMON).exists()
    assert not (tmp_path / "etc/eagle-node").exists()


def test_links_do_not_lead_out_of_the_root(tmp_path: Path) -> None:
    """Absolute links resolve inside the root. A loop is an error."""
    files = HostFiles(tmp_path)
    (tmp_path / "a").symlink_to("/b/../c")
    (tmp_path / "c").symlink_to("../../../d")
    assert files.resolve("/a") == tmp_path / "d"
    (tmp_path / "d").symlink_to("/a")
    with pytest.raises(MirrorError, match="symbolic links"):
        files.resolve("/a")


V2 = "io.containerd.grpc.v1.cri"
names = st.sampled_from(["docker.io", "ghcr.io", "quay.io", "a.example:5000", "b.example/team"])
words = st.text(st.characters(codec="utf-8", exclude_categories=["Cs", "Cc"]), max_size=8)
blank_lines = st.sampled_from(["", "\n", "# a comment\n", "   \n", "# [host.x]\n", "\t# é\n"])


@st.composite
def toml_texts(draw: st.DrawFn, tables: st.SearchStrategy[str], head: str = "") -> str:
    """A TOML file as people write them: comments anywhere, with or without a last newline."""
    parts = draw(
        st.lists(st.tuples(blank_lines, tables), max_size=4, unique_by=lambda each: each[1])
    )
    text = head + draw(blank_lines) + "".join(before + table for before, table in parts)
    text += draw(blank_lines)
    text = text.replace("\n", "\r\n") if draw(st.booleans()) else text
    return text.rstrip("\r\n") if draw(st.booleans()) else text


host_tables = st.builds(
    lambda name, key, word: f'[host."https://{name}"]\n  {key} = {quoted(word)}\n',
    names,
    st.sampled_from(["ca", "override_path"]),
    words,
)
registry_tables = st.builds(
    lambda name, key, mirror: f'[[registry]]\nlocation = "{name}"\n{key}{mirror}',
    names,
    st.sampled_from(["", "blocked = false\n", 'prefix = "docker.io"\n']),
    st.sampled_from(["", '# m\n[[registry.mirror]]\nlocation = "old.example"\n']),
)
config_tables = st.sampled_from(
    [
        '[grpc]\n  address = "/run/x.sock"\n',
        f'[plugins."{V2}".registry]\n  config_path = ""\n',
        f'[plugins."{V2}".registry]\n',
        f'[plugins."{V2}"]\n  sandbox_image = """\nconfig_path = ""\n"""\n',
        f"[ plugins . '{V2}' . registry ] # ours\n\tconfig_path = '' # none\n",
        f'[plugins."{V2}".registry.configs."r".auth]\n  password = "p"\n',
    ]
)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | words,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(words, inner, max_size=3),
    max_leaves=8,
)


@st.composite
def daemon_texts(draw: st.DrawFn) -> str:
    """A daemon.json in any layout."""
    document: dict[str, Any] = dict(draw(st.dictionaries(words, json_values, max_size=3)))
    if draw(st.booleans()):
        document[docker.KEY] = draw(st.lists(st.just("https://m.example") | words, max_size=3))
    text = json.dumps(
        document,
        indent=draw(st.none() | st.integers(0, 4)),
        ensure_ascii=draw(st.booleans()),
        separators=draw(st.sampled_from([(",", ":"), (", ", ": "), (" , ", " : ")])),
    )
    return draw(st.sampled_from(["", "\n", " "])) + text + draw(st.sampled_from(["", "\n", "\n\n"]))


systems = st.fixed_dictionaries(
    {},
    optional={
        containerd.CONFIG: toml_texts(config_tables, head="version = 2\n"),
        f"{containerd.CERTS}/_default/hosts.toml": toml_texts(host_tables),
        f"{containerd.CERTS}/ghcr.io/hosts.toml": toml_texts(host_tables, head='server = "x"\n'),
        docker.CONFIG: daemon_texts() | st.sampled_from(["", " \n"]),
        "/etc/containers/registries.conf": toml_texts(registry_tables),
        registries_conf.OURS: toml_texts(registry_tables),
    },
)
mirrors = st.builds(
    Mirror,
    url=st.sampled_from(["http://127.0.0.1:14302", "https://[::1]:1"]),
    registries=st.lists(names, max_size=3, unique=True).map(tuple),
)


def applied(plan: InstallPlan, system: Mapping[str, str]) -> dict[str, str]:
    removed = {change.path for change in plan.needed if change.after is None}
    return {path: text for path, text in {**system, **written(plan)}.items() if path not in removed}


def install_all(system: dict[str, str], *wanted: Mirror) -> tuple[dict[str, str], Backup]:
    """The system and its backup after an install of each mirror."""
    backup: Backup = {}
    for mirror in wanted:
        try:
            plan = install(MemoryFiles(system), Runtime, mirror, backup)
        except MirrorError:
            reject()
        system, backup = applied(plan, system), next_backup(backup, plan, mirror.url)
    return system, backup


@given(systems, st.lists(mirrors, min_size=1, max_size=2))
def test_uninstall_restores_every_byte(system: dict[str, str], wanted: list[Mirror]) -> None:
    after, backup = install_all(system, *wanted)
    assert not install(MemoryFiles(after), Runtime, wanted[-1], backup).needed
    plan = uninstall(MemoryFiles(after), Runtime, backup)
    assert (applied(plan, after), next_backup(backup, plan, "")) == (system, {})


@given(systems, mirrors, st.sampled_from(["# later\n", "\n\n"]))
def test_uninstall_of_changed_files_restores_their_meaning(
    system: dict[str, str], mirror: Mirror, added: str
) -> None:
    def meaning(path: str, text: str) -> object:
        return json.loads(text.strip() or "{}") if path == docker.CONFIG else tomllib.loads(text)

    try:
        before = {path: meaning(path, text) for path, text in system.items()}
    except tomllib.TOMLDecodeError:  # it has a table twice
        reject()
    after, backup = install_all(system, mirror)
    after = {path: ("\n" if path == docker.CONFIG else added) + after[path] for path in after}
    for path, text in applied(uninstall(MemoryFiles(after), Runtime, backup), after).items():
        assert "eagle-node mirror" not in text
        assert meaning(path, text) == before.get(path, {})


@pytest.mark.parametrize("registries", [(), ("ghcr.io",)])
def test_a_second_install_adds_no_registry_that_the_first_has_only_copied(
    tmp_path: Path, registries: tuple[str, ...]
) -> None:
    write(tmp_path, "etc/docker/certs.d/a.example/ca.crt", "pem")
    write(tmp_path, "etc/docker/certs.d/b.example/hosts.toml", "skip_verify = true\n")
    installed(tmp_path, *registries)
    once = containerd.mirrored(HostFiles(tmp_path), DEFAULT_PROXY, Runtime.CONTAINERD)
    installed(tmp_path, *registries)
    assert containerd.mirrored(HostFiles(tmp_path), DEFAULT_PROXY, Runtime.CONTAINERD) == once


class _KilledFiles(HostFiles):
    """Ends its command, without a rollback, after so many accesses."""

    def __init__(self, root: Path, accesses: int) -> None:
        super().__init__(root)
        self._left = accesses

    def resolve(self, path: str) -> Path:
        self._left -= 1
        if self._left < 0:
            raise KeyboardInterrupt
        return super().resolve(path)


def test_an_uninstall_that_is_killed_at_any_step_is_completed(tmp_path: Path) -> None:
    for accesses in itertools.count():
        root = tmp_path / str(accesses)
        config = write(root, "/etc/docker/daemon.json", '{"debug": true}')
        installed(root)
        plan = uninstall(HostFiles(root), ALL, read_backup(HostFiles(root))[0])
        with suppress(KeyboardInterrupt):
            apply(_KilledFiles(root, accesses), plan, url="")
            break
        uninstalled(root)
        assert config.read_text() == '{"debug": true}'
