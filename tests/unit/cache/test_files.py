"""The cache's files on disk."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from eagle_node.cache.files import BlobDirectory, SuspendedBlob, blob_directory
from eagle_node.common.layout import LAYOUT_VERSION, layout_of
from eagle_node.common.values import UNKNOWN, Digest, digest_hex, digest_of
from tests.unit.cache.builders import MIB, content

SIZE = 2 * MIB + 5
DATA = content(SIZE)


@pytest.fixture
def directory(tmp_path: Path) -> BlobDirectory:
    """A blob with all segments and no marker."""
    made = blob_directory(tmp_path, digest_of(DATA))
    made.path.mkdir(parents=True)
    for segment in layout_of(SIZE).segments:
        made.segment(segment.index).write_bytes(DATA[segment.start : segment.stop])
    return made


def names(directory: BlobDirectory) -> set[str]:
    return {path.name for path in directory.path.iterdir()}


def test_a_blob_is_visible_from_its_marker_on(directory: BlobDirectory) -> None:
    """The marker is written atomically, and leaves no temporary file."""
    assert directory.committed_size() is None
    directory.commit(SIZE, b"le")
    assert directory.committed_size() == SIZE
    segments = {directory.segment(each.index).name for each in layout_of(SIZE).segments}
    assert names(directory) == {"whole", "torrents", *segments}
    directory.remove()
    assert directory.committed_size() is None


def test_a_blob_of_another_layout_is_not_visible(directory: BlobDirectory) -> None:
    """Its files would be cut in other places."""
    marker = {"size": SIZE, "layout": LAYOUT_VERSION + 1}
    (directory.path / "whole").write_text(json.dumps(marker))
    assert (directory.committed_size(), directory.outdated_size()) == (None, SIZE)
    directory.commit(SIZE, b"le")
    assert (directory.committed_size(), directory.outdated_size()) == (SIZE, None)


def test_an_empty_blob_is_a_marker_alone(tmp_path: Path) -> None:
    """It has no segments to lack."""
    directory = blob_directory(tmp_path, digest_of(b""))
    directory.path.mkdir(parents=True)
    assert directory.committed_size() is None
    directory.commit(0, b"le")
    assert directory.committed_size() == 0


def test_pruning_leaves_the_intact_segments_that_were_named(directory: BlobDirectory) -> None:
    """Marker, torrents, partial and foreign files go; what is shorter than it should be as well."""
    directory.commit(SIZE, b"le")
    (directory.path / "strange").mkdir()
    directory.segment(1).write_bytes(b"short")
    assert directory.prune(SuspendedBlob(SIZE, UNKNOWN, frozenset([0, 1, 99]))) == {0}
    assert names(directory) == {directory.segment(0).name}


def test_removing_deletes_all_files_and_is_idempotent(directory: BlobDirectory) -> None:
    directory.commit(SIZE, b"le")
    directory.remove()
    directory.remove()
    assert not directory.path.exists()


def test_names_carry_the_digest_and_the_number() -> None:
    """The same names in the swarm as on disk."""
    digest = Digest("sha256:" + "ab" * 32)
    path = blob_directory(Path("/cache"), digest).segment(7)
    assert path == Path("/cache/ab") / digest_hex(digest) / f"{digest_hex(digest)}.0007"
