"""``eagle-node mirror`` with ``--root`` in a temporary directory."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from eagle_node.cli.main import main

DAEMON = "etc/docker/daemon.json"


def outcome(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str, str]:
    """Exit code, standard output and standard error of ``eagle-node mirror``."""
    code = main(["mirror", *argv])
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def test_a_dry_run_prints_a_diff_and_changes_nothing(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    argv = ("install", "--dry-run", "--root", str(tmp_path), "--runtime", "docker")
    code, out, _ = outcome(capsys, *argv)
    assert code == 0
    assert '+    "http://127.0.0.1:43002"\n' in out
    assert "would be created" in out
    assert list(tmp_path.iterdir()) == []


def test_a_diff_shows_no_password(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """Neither in a URL nor as a value, also in lines that stay."""
    path = tmp_path / "etc/rancher/k3s/registries.yaml"
    path.parent.mkdir(parents=True)
    proxy = "proxy: http://corp:sesame-1@proxy.example"
    path.write_text(f"configs:\n  r.example:\n    auth:\n      password: sesame-2\n{proxy}\n")
    argv = ("install", "--dry-run", "--root", str(tmp_path), "--runtime", "k3s")
    _, out, _ = outcome(capsys, *argv)
    assert "       password: ***\n" in out
    assert "sesame" not in out


def test_only_podman_accepts_a_registry_with_a_path(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    argv = ("install", "--root", str(tmp_path), "--registry", "docker.io/team", "--runtime")
    assert outcome(capsys, *argv, "podman")[0] == 0
    code, _, err = outcome(capsys, *argv, "podman", "--runtime", "containerd")
    assert code == 2
    assert "'docker.io/team' is not a registry name" in err


def test_an_uneditable_file_fails_with_the_lines_to_add(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    path = tmp_path / "etc/rancher/k3s/registries.yaml"
    path.parent.mkdir(parents=True)
    path.write_text("mirrors: {docker.io: {}}\n")
    root = ("--root", str(tmp_path), "--runtime", "k3s")
    lines = '"*":\n      endpoint:\n        - "http://127.0.0.1:43002"'
    code, _, err = outcome(capsys, "install", *root)
    assert (code, lines in err) == (1, True)
    code, out, _ = outcome(capsys, "check", *root, "--proxy", "http://127.0.0.1:9")
    assert (code, "run this again" in out) == (1, True)


def test_later_commands_reuse_the_installed_proxy_url(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    root = ("--root", str(tmp_path))
    for runtime, port in (("docker", 5001), ("podman", 5002)):
        at = ("--proxy", f"http://127.0.0.1:{port}")
        assert outcome(capsys, "install", *root, "--runtime", runtime, *at)[0] == 0
    _, out, _ = outcome(capsys, "install", *root, "--runtime", "docker")
    assert "docker: already configured" in out
    assert "pulls through the node" in outcome(capsys, "show", *root, "--runtime", "crio")[1]
    code, _, err = outcome(capsys, "show", *root, "--runtime", "docker", "--runtime", "podman")
    assert code == 2
    assert "--proxy http://127.0.0.1:5001 or --proxy http://127.0.0.1:5002" in err


def test_install_show_uninstall(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """Each prints its changes and the restarts that are needed."""
    (tmp_path / "etc/docker").mkdir(parents=True)
    (tmp_path / DAEMON).write_text("{}")
    root = (
        "--root",
        str(tmp_path),
        "--runtime",
        "containerd",
        "--runtime",
        "docker",
        "--runtime",
        "crio",
    )
    _, out, _ = outcome(capsys, "install", *root)
    assert (
        "/etc/docker/daemon.json: changed; the old file is kept as /etc/eagle-node/mirror/" in out
    )
    assert "to apply this to containerd, run: systemctl restart containerd" in out
    assert "to apply this to crio, run: systemctl reload crio" in out
    _, out, _ = outcome(capsys, "install", *root)
    assert "already configured" in out
    _, out, _ = outcome(capsys, "show", *root)
    assert "  all registries without settings of their own   (/etc/containerd/certs.d/" in out
    elsewhere = ("--proxy", "http://127.0.0.1:5555")
    _, out, _ = outcome(capsys, "show", *root, *elsewhere)
    assert "containerd: does not pull through the node at http://127.0.0.1:5555" in out
    _, out, _ = outcome(capsys, "install", *root, *elsewhere)
    assert "/_default/hosts.toml: changed\n" in out  # nothing was there before the node
    _, out, _ = outcome(capsys, "uninstall", *root)
    assert "/etc/docker/daemon.json: restored" in out
    assert (tmp_path / DAEMON).read_text() == "{}"
    _, out, _ = outcome(capsys, "uninstall", *root)
    assert "not configured" in out


def test_each_action_prints_one_json_document(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    root = ("--json", "--root", str(tmp_path), "--runtime", "podman")
    installed = json.loads(outcome(capsys, "install", "--registry", "ghcr.io", *root)[1])
    path = "/etc/containers/registries.conf.d/eagle-node.conf"
    assert installed["changes"] == [{"path": path, "runtime": "podman", "change": "made"}]
    shown = json.loads(outcome(capsys, "show", *root)[1])
    assert shown == {
        "runtimes": [{"runtime": "podman", "files": [path], "registries": {"ghcr.io": path}}]
    }


@pytest.mark.parametrize(
    ("argv", "code", "expected"),
    [
        (["install", "--runtime", "conatinerd"], 2, "did you mean containerd?"),
        (["install", "--runtime", "docker", "--registry", "a b"], 2, "--registry: 'a b' is not"),
        (["install", "--runtime", "docker", "--proxy", "x"], 2, "--proxy: 'x' is not a base URL"),
        (["install"], 2, "no container runtime is installed in"),
        (["instal"], 2, "'instal' is unknown; write one of install"),
        (["show", "--runtime", "docker", "--root", "/nonexistent"], 2, "is not a directory"),
    ],
)
def test_an_error_is_one_line_with_a_remedy(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, argv: list[str], code: int, expected: str
) -> None:
    root = [] if "--root" in argv else ["--root", str(tmp_path)]
    found, out, err = outcome(capsys, *argv, *root)
    assert (found, out, err.count("\n")) == (code, "", 1)
    assert expected in err


def test_a_malformed_file_is_reported_and_unchanged(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "etc/docker").mkdir(parents=True)
    (tmp_path / DAEMON).write_text("{oops")
    argv = ("install", "--root", str(tmp_path), "--runtime", "docker")
    code, _, err = outcome(capsys, *argv)
    assert code == 1
    assert "/etc/docker/daemon.json is not JSON" in err
    assert (tmp_path / DAEMON).read_text() == "{oops"
