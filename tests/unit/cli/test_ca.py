"""The local CA from the command line."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography import x509

from eagle_node.cli.main import main
from eagle_node.security.local_ca import FILE_NAME, is_trusted, load


def outcome(
    capsys: pytest.CaptureFixture[str], directory: Path, *argv: str
) -> tuple[int, str, str]:
    """Exit code, standard output and standard error of ``ca``."""
    code = main(["ca", *argv, "--data-dir", str(directory)])
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def test_init_makes_a_ca_for_the_intercept_list(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    code, out, _ = outcome(
        capsys,
        tmp_path,
        *("init", "--intercept-host", "ghcr.io", "--intercept-host", "*.example.com:5000"),
        *("--intercept-host", "10.0.0.5:5000"),
    )
    made = load(tmp_path / FILE_NAME)
    assert code == 0
    assert made is not None
    assert made.hosts == ["example.com", "ghcr.io", "10.0.0.5"]
    assert made.fingerprint in out
    assert f"eagle-node ca trust --data-dir {tmp_path}" in out


def test_init_takes_the_registries_of_the_configuration(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Their names, and the hosts that they are reached at by HTTPS."""
    config = tmp_path / "node.toml"
    config.write_text('[[registry]]\nname = "a.test"\nurl = "https://b.test:5000"\n')
    outcome(capsys, tmp_path, "init", "--config", str(config))
    made = load(tmp_path / FILE_NAME)
    assert made is not None
    assert made.hosts == ["a.test", "b.test"]


def test_init_keeps_an_existing_ca(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    outcome(capsys, tmp_path, "init", "--intercept-host", "ghcr.io")
    before = (tmp_path / FILE_NAME).read_bytes()
    code, _, err = outcome(capsys, tmp_path, "init", "--intercept-host", "quay.io")
    assert (code, (tmp_path / FILE_NAME).read_bytes()) == (2, before)
    assert "--replace" in err
    code, _, _ = outcome(capsys, tmp_path, "init", "--intercept-host", "quay.io", "--replace")
    made = load(tmp_path / FILE_NAME)
    assert code == 0
    assert made is not None
    assert made.hosts == ["quay.io"]


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (("init",), "--intercept-host HOST"),
        (("init", "--intercept-host", "*"), "is not a host pattern"),
        (("show",), "eagle-node ca init"),
        (("trust", "--intercept-host", "ghcr.io"), "eagle-node ca init"),
    ],
)
def test_missing_hosts_or_a_missing_ca_are_reported_with_a_remedy(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, argv: tuple[str, ...], said: str
) -> None:
    code, _, err = outcome(capsys, tmp_path, *argv)
    assert code == 2
    assert said in err
    assert list(tmp_path.iterdir()) == []


def test_an_unconstrained_ca_needs_its_flag(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    outcome(capsys, tmp_path, "init", "--unconstrained")
    _, out, _ = outcome(capsys, tmp_path, "show")
    assert "any host" in out


def test_show_prints_a_certificate_and_no_key(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Fit to be redirected into a file: PEM readers skip the lines above."""
    outcome(capsys, tmp_path, "init", "--intercept-host", "ghcr.io")
    _, out, _ = outcome(capsys, tmp_path, "show")
    made = load(tmp_path / FILE_NAME)
    assert made is not None
    assert x509.load_pem_x509_certificate(out.encode()) == made.certificate
    assert made.fingerprint in out
    assert f"{made.expires:%Y-%m-%d}" in out
    assert "PRIVATE" not in out


def test_trust_by_hand_only_marks_the_ca_as_trusted(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    outcome(capsys, tmp_path, "init", "--intercept-host", "ghcr.io")
    made = load(tmp_path / FILE_NAME)
    assert made is not None
    assert not is_trusted(made, tmp_path / FILE_NAME)
    code, out, _ = outcome(capsys, tmp_path, "trust", "--manual")
    assert code == 0
    assert "wrote" not in out
    assert is_trusted(made, tmp_path / FILE_NAME)
    outcome(capsys, tmp_path, "trust", "--remove")
    assert not is_trusted(made, tmp_path / FILE_NAME)


def test_removing_an_uninstalled_ca_changes_nothing(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    code, out, _ = outcome(capsys, tmp_path, "trust", "--remove")
    assert (code, out) == (0, "nothing was installed\n")
