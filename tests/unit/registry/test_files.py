"""Names and stored digests of files on web servers."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest
from yarl import URL

from eagle_node.common.values import digest_of
from eagle_node.registry.files import (
    FileDigest,
    FileRef,
    FileState,
    FileStore,
    GitBlob,
    TrustedDigest,
)


def name(text: str) -> str:
    """The name of the file at a URL."""
    return FileRef.of("files.example", URL(text, encoded=True)).name


@pytest.mark.parametrize(
    "query",
    [
        "X-Amz-Signature=1&X-Amz-Date=2&X-Amz-Expires=3",
        "sv=2024&se=2026&sp=r&sig=abc",
        "X-Goog-Signature=1",
        "Expires=1&Signature=2&Key-Pair-Id=3",
        "token=1",
    ],
)
def test_signed_urls_of_one_file_have_one_name(query: str) -> None:
    assert name(f"https://files.example/a/b.bin?{query}") == "files.example/a/b.bin"


def test_other_query_parameters_are_hashed_into_the_name() -> None:
    one, other = (name(f"https://files.example/get?file=secret{n}&token=x") for n in (1, 2))
    assert one != other
    assert "secret" not in one
    assert one == name("https://files.example/get?token=y&file=secret1")


def test_str_and_repr_omit_the_query() -> None:
    file = FileRef("files.example", "/a?token=secret")
    assert "secret" not in f"{file!r} {file} {file.repository}"
    blob = file.blob(digest_of(b""))
    assert (blob.path, blob.owner_key) == ("/a?token=secret", "files.example/a")
    assert str(blob) == f"files.example/a@{blob.digest}"


FOUND = FileDigest(digest=digest_of(b"file"), size=4)


async def test_a_recorded_digest_needs_the_same_non_empty_validator() -> None:
    async with FileStore(None) as store:
        await store.record_fetch("f/a", FOUND, '"1"')
        await store.record_fetch("f/b", FOUND, "")
        assert await store.last_fetch("f/a") == FOUND
        assert await store.last_fetch("f/a", FileState(size=4, validator='"1"')) == FOUND
        assert await store.last_fetch("f/a", FileState(size=None, validator='"1"')) == FOUND
        assert await store.last_fetch("f/a", FileState(size=5, validator='"1"')) is None
        assert await store.last_fetch("f/a", FileState(size=4, validator='"2"')) is None
        assert await store.last_fetch("f/b", FileState(size=4, validator="")) is None
        assert await store.last_fetch("f/c") is None


async def test_a_trusted_digest_survives_a_restart_until_it_is_replaced(tmp_path: Path) -> None:
    first = TrustedDigest(digest=digest_of(b"1"), size=1, at="2026-11-21 12:00 UTC")
    second = TrustedDigest(digest=digest_of(b"2"), size=1, at="2026-11-22 12:00 UTC")
    async with FileStore(tmp_path / "files.sqlite") as store:
        assert await store.trusted("f/a") is None
        await store.trust("f/a", first)
    async with FileStore(tmp_path / "files.sqlite") as store:
        assert await store.trusted("f/a") == first
        await store.trust("f/a", second)
        assert await store.trusted("f/a") == second


async def test_the_digest_of_a_git_blob_counts_at_once_and_until_it_is_withdrawn(
    tmp_path: Path,
) -> None:
    kept, withdrawn = (FileRef("hub", "/a", git_blob=GitBlob(digit * 40, 4)) for digit in "12")
    async with FileStore(tmp_path / "files.sqlite") as store:
        store.record_git_blob(withdrawn, FOUND)
        await store.forget()
        store.record_git_blob(kept, FOUND)
        assert await store.git_blob(kept) == FOUND
    async with FileStore(tmp_path / "files.sqlite") as store:
        assert await store.git_blob(kept) == FOUND
        assert await store.git_blob(withdrawn) is None


async def test_the_digests_of_many_git_blobs_take_one_read(tmp_path: Path) -> None:
    """A client waits meanwhile, and each read takes several turns of a busy event loop."""
    files = [FileRef("hub", "/a", git_blob=GitBlob(f"{number:040}", 4)) for number in range(4000)]
    found = [FileDigest(digest=digest_of(each.name.encode()), size=4) for each in files]
    async with FileStore(tmp_path / "files.sqlite") as store:
        for number in range(2000):
            store.record_git_blob(files[number], found[number])
    async with FileStore(tmp_path / "files.sqlite") as store:
        store.record_git_blob(files[2000], found[2000])
        with patch.object(store, "read", wraps=store.read) as read:
            digests = await store.git_blob_digests(files[1000:])
    assert digests == {each.digest for each in found[1000:2001]}
    assert read.call_count == 1


async def test_a_damaged_fetch_is_a_miss_and_trusted_digests_stay(tmp_path: Path) -> None:
    path = tmp_path / "files.sqlite"
    found = FileDigest(digest=digest_of(b"a"), size=1)
    trusted = TrustedDigest(digest=digest_of(b"b"), size=1, at="today")
    async with FileStore(path) as store:
        await store.record_fetch("r.test/a", found, "etag")
        await store.trust("r.test/b", trusted)
    path.write_bytes(path.read_bytes().replace(found.digest.encode(), digest_of(b"c").encode()))
    async with FileStore(path) as store:
        assert await store.last_fetch("r.test/a") is None
        assert await store.trusted("r.test/b") == trusted
        await store.record_fetch("r.test/a", found, "etag")
        assert await store.last_fetch("r.test/a") == found
