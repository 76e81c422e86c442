"""Atomic file writes."""

from pathlib import Path

import pytest

from eagle_node.common.files import write_atomically


def test_a_file_stays_private_until_it_has_the_mode_of_its_template(tmp_path: Path) -> None:
    """A second link keeps the temporary file, as a reader's descriptor would."""
    (link := tmp_path / "link").touch(0o600)
    (tmp_path / ".file.part").hardlink_to(link)
    with pytest.raises(FileNotFoundError):
        write_atomically(tmp_path / "file", b"password", template=tmp_path / "missing")
    assert (link.stat().st_mode & 0o777, list(tmp_path.iterdir())) == (0o600, [link])
