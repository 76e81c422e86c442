"""Reports damaged and lost blobs: to the log, to the metrics, and to the parts that offer them."""

from __future__ import annotations

import logging
from collections.abc import Callable

from eagle_node.cache.files import StoredBlob
from eagle_node.common.layout import layout_of
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import Digest

log = logging.getLogger(__name__)


class DamageReporter:
    """A ``text`` says what is wrong with a blob, and what happens next."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self.listeners: list[Callable[[Digest, str], None]] = []
        """Called with each blob and its text."""

    def damaged(self, digest: Digest, pieces: int, text: str) -> None:
        """So many pieces of a blob are damaged."""
        log.warning("blob %s: %s", digest, text, extra={"has_event": True})
        self._record(digest, pieces, text)

    def unreadable(self, stored: StoredBlob, text: str) -> None:
        """No piece of a blob can be read."""
        self.damaged(stored.digest, _pieces_in(stored.stored_bytes, stored.size), text)

    def deleted(self, digest: Digest, size: int) -> None:
        """Another program has deleted a blob. The caller logs one line for all such blobs."""
        text = "it was deleted, and is fetched again when needed"
        self._record(digest, _pieces_in(size, size), text)

    def _record(self, digest: Digest, pieces: int, text: str) -> None:
        self._metrics.cache_damaged_pieces.inc(pieces)
        for listener in self.listeners:
            listener(digest, text)


def _pieces_in(stored_bytes: int, size: int) -> int:
    """The pieces in ``stored_bytes`` of a blob of ``size`` bytes. An empty blob counts as one."""
    return max(1, -(-stored_bytes // layout_of(size).piece_size))
