"""The buffers that threads share."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from eagle_node.common.buffers import MAX_BATCH, Buffer


@pytest.mark.parametrize("size", [0, 1, 100 << 10, MAX_BATCH, 2 * MAX_BATCH])
def test_a_buffer_has_any_size(size: int) -> None:
    with Buffer() as buffer:
        assert len(buffer.take(size)) == size


def test_the_memory_that_was_released_last_is_used_next() -> None:
    with Buffer() as first:
        memory = first.take(MAX_BATCH).obj
    with Buffer() as second:
        assert second.take(MAX_BATCH // 2).obj is memory


def test_a_second_release_gives_the_memory_to_nobody_else() -> None:
    with Buffer() as buffer:
        buffer.take(MAX_BATCH)
        buffer.release()
    with ExitStack() as stack:
        views = [stack.enter_context(Buffer()).take(MAX_BATCH) for _ in range(20)]
        assert len({id(each.obj) for each in views}) == len(views)


def test_no_thread_sees_the_writes_of_another() -> None:
    def keeps_its_bytes(number: int) -> bool:
        content = bytes([number]) * (256 << 10)
        with Buffer() as buffer:
            view = buffer.take(len(content))
            view[:] = content
            return view == content

    with ThreadPoolExecutor(16) as threads:
        assert all(threads.map(keeps_its_bytes, range(256)))
