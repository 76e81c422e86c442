"""The files of a release: the chart's default image, the notes, names and checksums."""

from __future__ import annotations

import subprocess
import tarfile
from pathlib import Path

import pytest
import yaml
from eagle_packaging.place import BuildError, Place
from eagle_packaging.release import build_chart, collect, notes

from eagle_node import __version__, build_version
from tests.support import ROOT, write


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(root=ROOT, work=tmp_path, dist=tmp_path, epoch=0, arch="aarch64")


def test_one_setting_gives_the_chart_its_default_image(place: Place) -> None:
    def values(image: str) -> dict[str, dict[str, object]]:
        with tarfile.open(build_chart(place, image)) as chart:
            return dict(yaml.safe_load(chart.extractfile("eagle-node/values.yaml") or ""))

    expected = values("")
    expected["image"]["repository"] = "registry.example:5000/team/eagle-node"
    assert values("registry.example:5000/team/eagle-node") == expected
    with pytest.raises(BuildError, match="without a tag"):
        values("registry.example/eagle-node:1")


def test_the_notes_are_one_section_of_the_changelog() -> None:
    changelog = "# Log\n\n## [Unreleased]\n\n## [1.1] - day\n\n### Added\nnew\n\n## [1.0]\nold\n"
    assert notes(changelog, "1.1") == "### Added\nnew\n"
    with pytest.raises(BuildError, match=r"no section \[1\.2\]"):
        notes(changelog, "1.2")


def test_published_files_have_a_version_and_a_checksum(place: Place, tmp_path: Path) -> None:
    built = [write(tmp_path / "eagle-node.pex", "pex"), build_chart(place, "")]
    collect(place, built, tmp_path / "release")
    checked = subprocess.check_output(["sha256sum", "-c", "SHA256SUMS"], cwd=tmp_path / "release")
    assert set(checked.decode().replace(": OK", "").split()) == {
        f"eagle-node-{build_version()}-linux-arm64.pex",
        f"eagle-node-{__version__}.tgz",
        "NOTES.md",
    }
