"""Requests one stripe of a blob from one parent: by streams if it can, and else span by span."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile

from msgspec import Struct

from eagle_node.cache.blob_file import BlobFile
from eagle_node.common.ranges import ByteRange, joined
from eagle_node.download.download import WINDOW_POLL_S
from eagle_node.download.overlaps import RangeTransfer
from eagle_node.download.roots import Roots
from eagle_node.download.swarm import Swarm
from eagle_node.peer.protocol import MAX_RUNS, Root
from eagle_node.peer.receiver import NeedsRoots, Overtaken, Transfer
from eagle_node.tracker.messages import PeerAddress


class Stripe(Struct, frozen=True):
    """Every ``count``-th segment from ``index`` on, and the node that sends them."""

    index: int
    count: int
    parent: PeerAddress


async def receive_stripe(
    swarm: Swarm, roots: Roots, file: BlobFile, transfer: Transfer, stripe: Stripe
) -> None:
    """Returns when the fetch of ``roots`` lacks nothing, or needs a new transfer.

    Raises what ends ``transfer``.
    """
    if roots.run is not None:
        own = RangeTransfer(roots.run, transfer, roots.answered_at, roots.awaits_root)
        with swarm.overlaps.running(own), suppress(Overtaken):
            limit = partial(swarm.overlaps.request_limit, own, file.window)
            await _receive_spans(swarm, roots, file, transfer, stripe, limit)
        return
    changed = swarm.download.changed
    with suppress(NeedsRoots):
        async for _ in changed.changes():
            if not roots.is_streaming or file.window.is_sliding:
                break
            if swarm.next_wanted(None) is None:
                return
            if runs := _stream_runs(swarm, file, stripe)[:MAX_RUNS]:
                with suppress(Overtaken):
                    await transfer.stream(runs, swarm.request.origins, roots.is_at_seeder)
                changed.notify()
    roots.stop_streaming()
    await _receive_spans(swarm, roots, file, transfer, stripe, lambda: file.size)


async def _receive_spans(
    swarm: Swarm,
    roots: Roots,
    file: BlobFile,
    transfer: Transfer,
    stripe: Stripe,
    request_limit: Callable[[], int],
) -> None:
    def may_request(span: ByteRange) -> bool:
        return span.start < limit and not roots.awaits_root(span.start)

    changed = swarm.download.changed
    while True:
        seen = changed.version
        limit = request_limit()
        spans = takewhile(may_request, _spans(swarm, file, roots.run, stripe))
        await _request_spans(swarm, file, roots.run, transfer, spans)
        if not transfer.pending() and swarm.next_wanted(roots.run) is None:
            return
        await changed.wait(seen, WINDOW_POLL_S if file.window.is_sliding else None)


def _stream_runs(swarm: Swarm, file: BlobFile, stripe: Stripe) -> Sequence[ByteRange]:
    if stripe.count == 1:
        return _needed(swarm, file, None)
    return joined(_spans(swarm, file, None, stripe))


async def _request_spans(
    swarm: Swarm,
    file: BlobFile,
    run: ByteRange | None,
    transfer: Transfer,
    spans: Iterator[ByteRange],
) -> None:
    """Request the next ``spans`` that have roots, up to ``--parallel-segments`` at a time.

    A full window leaves no span out: the parent's window would drop what lies before a request.
    """
    while transfer.pending() < swarm.peers.parallel_segments:
        if (span := next(spans, None)) is None or (root := swarm.root_at(file, span, run)) is None:
            return
        writer = await file.claim(ByteRange(span.start, min(span.stop, root.stop)))
        if writer is not None:
            transfer.request(writer, _root_of_part(file, root, writer.run))
        if file.window.is_sliding and (writer is None or writer.run.stop < span.stop):
            return


def _root_of_part(file: BlobFile, root: Root, part: ByteRange) -> Root:
    """The root of only ``part``, if the hashes of ``root`` are here; else ``root``.

    A seeder that is called for a range fetches no more, and another one may have sent ``root``.
    """
    if part == root.span or file.pieces.root(root.span) != root.hash:
        return root
    known = file.pieces.root(part)
    return root if known is None else Root(part.start, part.stop, known)


def _needed(swarm: Swarm, file: BlobFile, run: ByteRange | None) -> list[ByteRange]:
    """The pieces of ``run``, or of the whole blob, that are wanted and that nobody has claimed."""
    if (first := swarm.next_wanted(run)) is None:
        return []
    return file.window.needed_from(ByteRange(first.start, (run or file.range).stop))


def _spans(
    swarm: Swarm, file: BlobFile, run: ByteRange | None, stripe: Stripe
) -> Iterator[ByteRange]:
    """The stripe's part of what is needed, cut at the borders of segments."""
    for needed in _needed(swarm, file, run):
        start = needed.start
        while start < needed.stop:
            segment = file.layout.at(start)
            if segment.index % stripe.count == stripe.index:
                yield ByteRange(start, min(needed.stop, segment.stop))
            start = segment.stop
