"""Atomic file writes."""

from pathlib import Path

import pytest

from eagle_node.common.files import write_atomically


def test_a_leftover_temporary_file_gets_none_of_the_content(tmp_path: Path) -> None:
    """A second link keeps that file, as another user's descriptor would."""
    link = tmp_path / "link"
    link.touch()
    (tmp_path / ".file.part").hardlink_to(link)
    write_atomically(tmp_path / "file", b"password")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {
        "file": b"password",
        "link": b"",
    }


def test_a_failed_write_names_the_file_and_leaves_nothing(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError) as failure:
        write_atomically(tmp_path / "file", b"password", template=tmp_path / "missing")
    assert failure.value.filename == str(tmp_path / "file")
    assert list(tmp_path.iterdir()) == []
