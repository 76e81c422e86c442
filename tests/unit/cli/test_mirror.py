"""``eagle-node mirror`` with ``--root`` in a temporary directory."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from eagle_node.cli.main import main
from tests.support import write
from tests.unit.cli.conftest import Cli

DOCKER, K3S = Path("etc/docker/daemon.json"), Path("etc/rancher/k3s/registries.yaml")
EXAMPLES = Path(__file__).parents[3] / "examples/https-proxy"


def test_a_dry_run_prints_a_diff_and_changes_nothing(cli: Cli) -> None:
    out = cli("mirror install --root . --runtime docker --dry-run")
    assert '+    "http://127.0.0.1:32"\n' in out
    assert "would be created" in out
    assert list(Path().iterdir()) == []


def test_commands_for_several_runtimes_at_once_lose_no_backup() -> None:
    originals = {
        "docker": write(DOCKER, '{"debug":true}'),
        "k3s": write(K3S, "configs: {}\n"),
        "containerd": write(Path("etc/containerd/config.toml"), "version = 2\n"),
        "buildkit": write(Path("etc/buildkit/buildkitd.toml"), "debug = true\n"),
    }

    def contents() -> dict[Path, str | None]:
        return {each: each.read_text() if each.is_file() else None for each in Path().rglob("*")}

    before = contents()
    for action in ("install", "uninstall") * 3:
        commands = [["mirror", action, "--root=.", f"--runtime={each}"] for each in originals]
        with ThreadPoolExecutor(len(commands)) as threads:
            assert set(threads.map(main, commands)) == {0}
        assert (contents() == before) == (action == "uninstall")


def test_a_diff_shows_no_password(cli: Cli) -> None:
    """Neither in a URL nor as a value, also in lines that stay."""
    proxy = "proxy: http://corp:sesame-1@proxy.example"
    write(K3S, f"configs:\n  r.example:\n    auth:\n      password: sesame-2\n{proxy}\n")
    out = cli("mirror install --root . --runtime k3s --dry-run")
    assert "       password: ***\n" in out
    assert "sesame" not in out


def test_only_podman_accepts_a_registry_with_a_path(cli: Cli) -> None:
    line = "mirror install --root . --registry docker.io/team --runtime podman"
    cli(line)
    assert "--registry: 'docker.io/team' is not a" in cli.error(f"{line} --runtime containerd")


def test_a_missing_runtime_and_a_wrong_proxy_are_usage_errors(cli: Cli) -> None:
    assert "no container runtime is installed in" in cli.error("mirror install --root .")
    assert "--proxy: 'x' is not a" in cli.error("mirror install --root . --runtime k3s --proxy x")


def test_an_uneditable_file_fails_with_the_lines_to_add(cli: Cli) -> None:
    write(K3S, "mirrors: {docker.io: {}}\n")
    lines = '"*":\n      endpoint:\n        - "http://127.0.0.1:32"'
    assert lines in cli.error("mirror install --root . --runtime k3s", status=1)
    out = cli("mirror check --root . --runtime k3s --proxy http://127.0.0.1:9", status=1)
    assert "run this again" in out


def test_later_commands_reuse_the_installed_proxy_url(cli: Cli) -> None:
    cli("mirror install --root . --runtime docker --proxy http://127.0.0.1:5001")
    cli("mirror install --root . --runtime podman --proxy http://127.0.0.1:5002")
    assert "docker: already configured" in cli("mirror install --root . --runtime docker")
    assert "pulls through the node" in cli("mirror show --root . --runtime crio")
    error = cli.error("mirror show --root . --runtime docker --runtime podman")
    assert "--proxy http://127.0.0.1:5001 or --proxy http://127.0.0.1:5002" in error


@pytest.mark.parametrize("runtime", ["containerd", "docker", "podman", "k3s"])
@pytest.mark.parametrize("former", ["127.0.0.1:43002", "127.0.0.1:14302", "localhost:14302"])
def test_an_install_at_a_former_default_is_moved(cli: Cli, runtime: str, former: str) -> None:
    def texts() -> str:
        return "".join(each.read_text() for each in Path().rglob("*") if each.is_file())

    install = f"mirror install --root . --runtime {runtime}"
    assert "any user of this host can listen" in cli(f"{install} --proxy http://{former}")
    assert former in cli(f"mirror show --root . --runtime {runtime}")
    before = texts()
    assert "any user" not in cli(install)
    assert former not in texts()
    assert texts().count("127.0.0.1:32") == before.count(former)


@pytest.mark.parametrize(
    ("url", "is_open"),
    [
        ("http://[::1]:14302", True),
        ("http://127.0.0.1:5001", True),
        ("http://10.0.0.1:14302", True),
        ("http://[::1]:900", False),
        ("https://mirror.example:5001", False),
    ],
)
def test_an_install_says_if_a_user_can_take_its_port(cli: Cli, url: str, is_open: bool) -> None:
    for how in ("--dry-run", ""):
        out = cli(f"mirror install --root . --runtime containerd --proxy {url} {how}")
        assert ("can listen at" in out) == is_open


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("etc/containerd/certs.d/ghcr.io/hosts.toml", '[host."http://[::1]:14302"]\n'),
        ("etc/default/containerd", "HTTPS_PROXY=http://localhost:14302\n"),
        ("etc/containerd-stargz-grpc/config.toml", 'host = "127.0.0.1:14302"\n'),
    ],
)
def test_an_install_names_a_former_port_written_by_hand(cli: Cli, path: str, text: str) -> None:
    write(Path(path), text)
    assert f"/{path} names" in cli("mirror install --root . --runtime containerd")


def test_each_action_prints_its_changes_and_the_needed_restarts(cli: Cli) -> None:
    write(DOCKER, "{}")
    other = "http://127.0.0.1:5555"
    for action, *expected in (
        (
            "install",
            "/etc/docker/daemon.json: changed; the old file is kept as /etc/eagle-node/mirror/",
            "to apply this to containerd, run: systemctl restart containerd",
            "to apply this to crio, run: systemctl reload crio",
        ),
        ("install", "already configured"),
        ("show", "  all registries without settings of their own   (/etc/containerd/certs.d/"),
        (f"show --proxy {other}", f"containerd: does not pull through the node at {other}"),
        (f"install --proxy {other}", "/_default/hosts.toml: changed\n"),  # there is no old file
        ("uninstall", "/etc/docker/daemon.json: restored"),
        ("uninstall", "not configured"),
    ):
        out = cli(f"mirror {action} --root . --runtime containerd --runtime docker --runtime crio")
        assert [text for text in expected if text not in out] == []
    assert DOCKER.read_text() == "{}"


def test_each_action_prints_one_json_document(cli: Cli) -> None:
    path = "/etc/containers/registries.conf.d/eagle-node.conf"
    out = cli("mirror install --json --root . --runtime podman --registry ghcr.io")
    assert json.loads(out)["changes"] == [{"path": path, "runtime": "podman", "change": "made"}]
    assert json.loads(cli("mirror show --json --root . --runtime podman")) == {
        "runtimes": [{"runtime": "podman", "files": [path], "registries": {"ghcr.io": path}}]
    }


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--runtime docker --https-proxy", "needs a --registry other than docker.io"),
        ("--runtime docker --https-proxy --registry localhost:5000", "needs a --registry other"),
        ("--runtime podman --https-proxy --registry r.test", "is for Docker"),
        ("--runtime docker --https-proxy --registry r.test --root .", "leave out --root"),
        ("--runtime docker --restart --root .", "leave out --root"),
        ("--runtime docker --yes", "the question of --restart"),
        ("--runtime docker --data-dir .", "are for --https-proxy"),
    ],
)
def test_flags_that_do_not_go_together_are_refused(cli: Cli, flags: str, expected: str) -> None:
    assert expected in cli.error(f"mirror install --dry-run {flags}")


def test_uninstall_removes_hand_written_proxies_that_name_the_node(cli: Cli) -> None:
    """A line that also sets something else is named. Another proxy stays."""
    write(DOCKER, (EXAMPLES / "daemon.json").read_text())
    units = Path("etc/systemd/system")
    drop_in = write(units / "containerd.service.d/a.conf", (EXAMPLES / "proxy.conf").read_text())
    mixed = "[Service]\nEnvironment=A=b https_proxy=localhost:14302\n"
    other = "[Service]\nEnvironment=HTTPS_PROXY=http://127.0.0.1:3128\n"
    kept = {units / "crio.service.d/a.conf": mixed, units / "docker.service.d/a.conf": other}
    for path, text in kept.items():
        write(path, text)
    flags = "--root . --runtime docker --runtime containerd --runtime crio"
    cli(f"mirror install {flags}")
    assert "proxies" in DOCKER.read_text()
    out = cli(f"mirror uninstall {flags}")
    assert json.loads(DOCKER.read_text()) == {}
    assert [x for x in drop_in.read_text().splitlines() if "14302" in x and x[0] != "#"] == []
    assert {path: path.read_text() for path in kept} == kept
    assert "/crio.service.d/a.conf, line 2, makes the node the proxy of crio" in out
    assert "run: systemctl restart docker" in out


def test_check_names_a_registry_that_docker_pulls_past_the_node(cli: Cli) -> None:
    write(Path("etc/docker/certs.d/r.test/ca.crt"), "")
    cli("mirror install --root . --runtime docker --proxy http://127.0.0.1:9")
    out = cli("mirror check --root . --runtime docker", status=1)
    assert "! docker  images of r.test bypass the node" in out


def test_check_counts_a_hosts_file_of_docker_only_if_it_names_the_node(cli: Cli) -> None:
    for name, port in (("ours.test", 9), ("theirs.test", 10)):
        write(Path(f"etc/docker/certs.d/{name}/hosts.toml"), f'[host."http://127.0.0.1:{port}"]')
    write(Path("etc/docker/certs.d/broken.test/hosts.toml"), "[")
    out = cli("mirror check --root . --runtime docker --proxy http://127.0.0.1:9", status=1)
    for name in ("theirs.test", "broken.test", "docker.io"):
        assert f"images of {name} bypass the node" in out
    assert "ours.test" not in out


def test_uninstall_also_restores_a_runtime_whose_program_is_gone(cli: Cli) -> None:
    for name in ("dockerd", "podman"):
        write(Path("usr/bin", name), "").chmod(0o755)
    for name in ("dockerd", "podman"):
        cli("mirror install --root .")
        Path("usr/bin", name).unlink()
        cli("mirror uninstall --root .")
        assert not Path("etc").exists()
