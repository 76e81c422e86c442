"""The order in which files are verified, offered and withdrawn."""

from __future__ import annotations

import pytest

from eagle_node.cache.external import FileIdentity
from eagle_node.common.values import Digest, digest_of
from eagle_node.runtimes.verification_queue import RETRY_S, VerificationQueue, VerificationState

A, B, C = (digest_of(name.encode()) for name in "abc")
NOW = 100.0


def file(inode: int, changed: int = 0) -> FileIdentity:
    """A higher inode is a newer file."""
    return FileIdentity(device=1, inode=inode, size=10, modified_ns=inode, changed_ns=changed)


def next_of(queue: VerificationQueue, now: float = NOW) -> list[Digest]:
    """The next files to read. Also checks the invariants."""
    found = [*queue.next(now)]
    queue.check()
    return found


@pytest.fixture
def queue() -> VerificationQueue:
    """A queue that reads A. The cache has C."""
    made = VerificationQueue({}, is_cached=C.__eq__)
    assert made.listed({A: file(1)}) == (set(), set())
    assert next_of(made) == [A]
    return made


def test_a_file_is_offered_only_after_verification(queue: VerificationQueue) -> None:
    queue.listed({A: file(1), B: file(2)})
    assert queue.counts() == {VerificationState.VERIFYING: 1, VerificationState.FOUND: 1}
    assert queue.verified(A, is_valid=True)
    assert queue.state(A) is VerificationState.OFFERED


def test_a_corrupt_file_is_ignored_until_it_changes(queue: VerificationQueue) -> None:
    assert not queue.verified(A, is_valid=False)
    queue.listed({A: file(1)})
    queue.request(A, NOW)
    assert next_of(queue) == []
    queue.listed({A: file(2)})
    assert next_of(queue) == [A]


@pytest.mark.parametrize("files", [{}, {A: file(1, changed=6)}])
def test_a_removed_or_changed_file_is_withdrawn(
    queue: VerificationQueue, files: dict[Digest, FileIdentity]
) -> None:
    queue.verified(A, is_valid=True)
    assert queue.listed(files) == ({A}, set())
    assert next_of(queue) == list(files)


def test_a_file_replaced_during_verification_is_verified_again(queue: VerificationQueue) -> None:
    queue.listed({A: file(2)})
    assert next_of(queue) == []
    assert not queue.verified(A, is_valid=True)
    assert next_of(queue) == [A]


def test_cached_blobs_are_verified_first_then_the_newest(queue: VerificationQueue) -> None:
    queue.verified(A, is_valid=True)
    queue.listed({A: file(2), B: file(3), C: file(1)})
    for digest in (C, B, A):
        assert next_of(queue) == [digest]
        queue.verified(digest, is_valid=True)


def test_requested_files_are_verified_first_once_and_in_parallel(queue: VerificationQueue) -> None:
    queue.listed({A: file(1), B: file(2), C: file(3)})
    for digest, started in ((A, []), (B, [B]), (C, [])):
        queue.request(digest, NOW)
        assert (next_of(queue), queue.is_urgent(digest)) == (started, True)
    queue.verified(B, is_valid=True)
    assert (next_of(queue), queue.is_urgent(B)) == ([C], False)


def test_an_unreadable_file_releases_clients_and_is_retried(queue: VerificationQueue) -> None:
    queue.request(A, NOW)
    queue.failed(A, NOW, changed=False)
    assert (next_of(queue), queue.is_urgent(A)) == ([], False)
    queue.request(A, NOW)
    assert next_of(queue) == [A]
    queue.failed(A, NOW, changed=False)
    queue.listed({A: file(1)})
    assert next_of(queue) == []
    assert next_of(queue, NOW + RETRY_S) == [A]


def test_a_file_changed_during_verification_is_listed_again(queue: VerificationQueue) -> None:
    """containerd sets mode and times right after the rename."""
    queue.failed(A, NOW, changed=True)
    assert queue.state(A) is None
    queue.listed({A: file(1, changed=2)})
    assert next_of(queue) == [A]


def test_files_verified_by_an_earlier_process_are_not_read_again() -> None:
    queue = VerificationQueue({A: file(1), B: file(2)}, bool)
    assert queue.listed({A: file(1), B: file(3)}) == (set(), {A})
    assert next_of(queue) == [B]


def test_a_store_that_comes_back_is_not_read_again(queue: VerificationQueue) -> None:
    queue.verified(A, is_valid=True)
    assert (queue.set_aside([A]), queue.state(A)) == ({A}, None)
    assert queue.listed({A: file(1)}) == (set(), {A})
