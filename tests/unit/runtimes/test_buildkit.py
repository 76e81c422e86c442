"""The node in ``buildkitd.toml``."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from eagle_node.runtimes import mirrors
from eagle_node.runtimes.buildkit import CONFIG
from eagle_node.runtimes.system_files import HostFiles, Mirror, MirrorError, Runtime, read_backup
from tests.unit.runtimes.files import plan_for, tree, write, written

NODE = "127.0.0.1:32"


def install(root: Path, *registries: str) -> list[str]:
    """Its notes."""
    files = HostFiles(root)
    mirror = Mirror(registries=registries)
    plan = mirrors.install(files, [Runtime.BUILDKIT], mirror, read_backup(files)[0])
    mirrors.apply(files, plan, url=mirror.url)
    return plan.notes


@pytest.mark.parametrize(
    ("theirs", "others"),
    [
        ("[worker.oci]\nenabled = true", []),
        ('[registry."r.example"]\n  ca = ["/ca.pem"]\n[worker.oci]\n', []),
        ('[[registry."r.example".keypair]]\nkey = "/k"\ncert = "/c"\n', []),
        (
            '[registry."x"]\nmirrors = ["a"]\n[registry."r.example"]\nmirrors = ["a"] # ours\n',
            ["a"],
        ),
        ('[registry."r.example"]\nmirrors = [\n  "a",\n  "b/hub"\n]\n', ["a", "b/hub"]),
    ],
)
def test_the_node_becomes_the_first_mirror_and_goes_without_a_trace(
    tmp_path: Path, theirs: str, others: list[str]
) -> None:
    file = write(tmp_path, CONFIG, theirs)
    before = tree(tmp_path)
    install(tmp_path, "r.example")
    install(tmp_path, "s.example")
    tables = tomllib.loads(file.read_text())["registry"]
    assert tables["r.example"]["mirrors"] == [NODE, *others]
    assert (tables["s.example"], tables[NODE]) == ({"mirrors": [NODE]}, {"http": True})
    files = HostFiles(tmp_path)
    plan = mirrors.uninstall(files, [Runtime.BUILDKIT], read_backup(files)[0])
    mirrors.apply(files, plan, url="")
    assert tree(tmp_path) == before


def test_the_usual_registries_are_mirrored_if_none_is_named() -> None:
    tables = tomllib.loads(written(plan_for(Runtime.BUILDKIT, {}))[CONFIG])["registry"]
    assert tables["docker.io"] == tables["ghcr.io"] == {"mirrors": [NODE]}


@pytest.mark.parametrize("theirs", ['registry = {"docker.io" = {http = true}}', "registry = {}"])
def test_an_inline_table_is_refused_with_the_way_out(theirs: str) -> None:
    with pytest.raises(MirrorError, match=r"write it as \[registry."):
        plan_for(Runtime.BUILDKIT, {CONFIG: theirs})


@pytest.mark.parametrize("theirs", ['[registry."docker.io"]\nMirrors = []', '[Registry."a.test"]'])
def test_a_key_with_capitals_is_refused_with_the_way_out(theirs: str) -> None:
    with pytest.raises(MirrorError, match=r"has capitals; write it as (mirrors|registry)"):
        plan_for(Runtime.BUILDKIT, {CONFIG: theirs})


@pytest.mark.parametrize(
    ("host", "settings", "scheme"),
    [
        ("localhost:5000", "", "http"),
        ("127.0.0.1:5000", "http = false", "https"),
        ("cache.example", "", "https"),
        ("cache.example", "http = true", "http"),
    ],
)
def test_only_a_mirror_on_loopback_has_plain_http_by_default(
    host: str, settings: str, scheme: str
) -> None:
    theirs = f'[registry."docker.io"]\nmirrors = ["{host}"]\n[registry."{host}"]\n{settings}'
    (hub,) = plan_for(Runtime.BUILDKIT, {CONFIG: theirs}).upstreams
    assert [each.url for each in hub.mirrors] == [f"{scheme}://{host}"]


def test_the_node_gets_the_certificates_of_a_tls_directory() -> None:
    theirs = '[registry."ghcr.io"]\nca = ["/ca.pem"]\ntlsconfigdir = ["/tls"]'
    certificates = dict.fromkeys(("/ca.pem", "/tls/b.crt", "/tls/c.cert", "/tls/c.key"), "")
    (found,) = plan_for(Runtime.BUILDKIT, {CONFIG: theirs, **certificates}).upstreams
    assert found.ca_files == ["/ca.pem", "/tls/b.crt"]
    assert found.client == ("/tls/c.cert", "/tls/c.key")


def test_a_builder_in_a_container_counts_as_buildkit_and_gets_its_commands(tmp_path: Path) -> None:
    for name, driver in (("ci", "docker-container"), ("far", "remote")):
        instance = json.dumps({"Name": name, "Driver": driver})
        write(tmp_path, f"/home/ann/.docker/buildx/instances/{name}", instance)
    assert mirrors.installed_runtimes(HostFiles(tmp_path)) == [Runtime.BUILDKIT]
    (note,) = install(tmp_path)
    assert f"--name ci --driver-opt network=host --config {CONFIG}" in note
