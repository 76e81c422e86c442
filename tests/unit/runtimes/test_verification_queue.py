"""The order in which files are verified, offered and withdrawn."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from eagle_node.cache.reader import FileIdentity
from eagle_node.common.values import Digest, digest_of
from eagle_node.runtimes.verification_queue import RETRY_S, VerificationQueue, VerificationState

A, B, C = (digest_of(name.encode()) for name in "abc")
NOW = 100.0


def file(inode: int, *, modified: int = 0, changed: int = 0) -> FileIdentity:
    """The identity of a file of 10 bytes."""
    return FileIdentity(
        device=1, inode=inode, size=10, modified_ns=modified, changed_ns=changed or modified
    )


def next_of(queue: VerificationQueue, now: float = NOW) -> list[Digest]:
    """The next files to read. Also checks the invariants."""
    found = [*queue.next(now)]
    queue.check()
    return found


def filled(
    files: Mapping[Digest, FileIdentity], verified: Iterable[Digest] = ()
) -> VerificationQueue:
    """A queue that has listed ``files`` and begun to read; ``verified`` are offered."""
    queue = VerificationQueue({}, bool)
    assert queue.listed(files) == (set(), set())
    reading = next_of(queue)
    while any(digest in verified for digest in reading):
        assert queue.verified(reading.pop(), is_valid=True)
        reading += next_of(queue)
    return queue


def test_a_file_is_offered_only_after_verification() -> None:
    queue = VerificationQueue({}, bool)
    assert queue.listed({A: file(1)}) == (set(), set())
    assert next_of(queue) == [A]
    assert queue.state(A) is VerificationState.VERIFYING
    assert queue.verified(A, is_valid=True)
    assert queue.state(A) is VerificationState.OFFERED


def test_a_corrupt_file_is_ignored_until_it_changes() -> None:
    queue = filled({A: file(1)})
    assert not queue.verified(A, is_valid=False)
    queue.listed({A: file(1)})
    queue.request(A, NOW)
    assert next_of(queue) == []
    queue.listed({A: file(2)})
    assert next_of(queue) == [A]


def test_a_removed_file_is_withdrawn() -> None:
    queue = filled({A: file(1), B: file(2)}, verified=(A, B))
    assert queue.listed({B: file(2)}) == ({A}, set())
    assert queue.remove(B)
    assert queue.state(A) is queue.state(B) is None


def test_a_changed_file_is_withdrawn_and_verified_again() -> None:
    queue = filled({A: file(1, changed=5)}, verified=(A,))
    assert queue.listed({A: file(1, changed=6)}) == ({A}, set())
    assert next_of(queue) == [A]


def test_a_file_replaced_during_verification_is_verified_again() -> None:
    queue = filled({A: file(1)})
    queue.listed({A: file(2)})
    assert next_of(queue) == []
    assert not queue.verified(A, is_valid=True)
    assert next_of(queue) == [A]


def test_cached_blobs_are_verified_first_then_the_newest() -> None:
    queue = VerificationQueue({}, A.__eq__)
    queue.listed({A: file(1, modified=1), B: file(2, modified=2), C: file(3, modified=3)})
    for digest in (A, C, B):
        assert next_of(queue) == [digest]
        queue.verified(digest, is_valid=True)


def test_requested_files_are_verified_first_and_in_parallel() -> None:
    queue = filled({A: file(1, modified=9), B: file(2, modified=2), C: file(3, modified=3)})
    assert queue.state(A) is VerificationState.VERIFYING
    queue.request(B, NOW)
    assert next_of(queue) == [B]
    queue.request(C, NOW)
    assert next_of(queue) == []
    assert queue.is_urgent(B)
    assert queue.is_urgent(C)
    queue.verified(B, is_valid=True)
    assert next_of(queue) == [C]
    assert not queue.is_urgent(B)


def test_a_request_makes_a_running_verification_urgent() -> None:
    """It is not read twice."""
    queue = filled({A: file(1)})
    queue.request(A, NOW)
    assert next_of(queue) == []
    assert queue.is_urgent(A)
    queue.verified(A, is_valid=True)
    assert not queue.is_urgent(A)


def test_an_unreadable_file_releases_clients_and_is_retried() -> None:
    queue = filled({A: file(1)})
    queue.request(A, NOW)
    queue.failed(A, NOW, changed=False)
    assert not queue.is_urgent(A)
    assert next_of(queue) == []
    queue.request(A, NOW)
    assert next_of(queue) == [A]
    queue.failed(A, NOW, changed=False)
    assert next_of(queue, NOW + RETRY_S) == [A]


def test_a_file_changed_during_verification_is_listed_again() -> None:
    """containerd sets mode and times right after the rename."""
    queue = filled({A: file(1, changed=1)})
    queue.failed(A, NOW, changed=True)
    assert queue.state(A) is None
    queue.listed({A: file(1, changed=2)})
    assert next_of(queue) == [A]


def test_files_verified_by_an_earlier_process_are_not_read_again() -> None:
    queue = VerificationQueue({A: file(1), B: file(2)}, bool)
    assert queue.listed({A: file(1), B: file(3)}) == (set(), {A})
    assert next_of(queue) == [B]


def test_a_store_that_comes_back_is_not_read_again() -> None:
    """Nothing of it is offered meanwhile."""
    queue = filled({A: file(1)}, verified=(A,))
    assert queue.clear() == {A}
    assert queue.state(A) is None
    assert queue.listed({A: file(1)}) == (set(), {A})


def test_files_are_counted_by_state() -> None:
    assert filled({A: file(1), B: file(2)}).counts() == {
        VerificationState.FOUND: 1,
        VerificationState.VERIFYING: 1,
    }
