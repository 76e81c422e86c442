"""Decides which external file is verified next, and which are offered. No I/O.

Files that a client waits for come first, then those that are also cached, then the newest. A
corrupt file is ignored until it changes.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set

from msgspec import Struct

from eagle_node.cache.external import FileIdentity
from eagle_node.common.values import Digest

RETRY_S = 30.0
"""Seconds until a file that could not be read is tried again."""
MAX_PARALLEL = 2
"""Parallel reads while clients wait; otherwise there is one."""


class VerificationState(enum.Enum):
    """A file is found, is hashed, and then is offered or corrupt. A failed read starts over."""

    FOUND = enum.auto()
    VERIFYING = enum.auto()
    OFFERED = enum.auto()
    CORRUPT = enum.auto()


class _File(Struct):
    identity: FileIdentity
    state: VerificationState = VerificationState.FOUND
    not_before: float = 0.0
    """When it may be read again."""


class VerificationQueue:
    """The files of all stores; call `next` after every change.

    Invariants: at most `MAX_PARALLEL` files are being read; ``_urgent`` holds only files that were
    found and are not decided.
    """

    def __init__(
        self, verified_before: Mapping[Digest, FileIdentity], is_cached: Callable[[Digest], bool]
    ) -> None:
        self._files: dict[Digest, _File] = {}
        self._remembered = dict(verified_before)
        """Files that need not be read again if they are still the same."""
        self._is_cached = is_cached
        self._urgent: dict[Digest, None] = {}
        self._reading: set[Digest] = set()
        """Files being read, including those that were replaced meanwhile."""
        self._queue: list[Digest] = []
        """The background queue, next file last."""
        self._sort_at = math.inf
        """When the queue is built again: after a listing, and to retry unreadable files."""

    def state(self, digest: Digest) -> VerificationState | None:
        """The state of the blob's file; None if the queue has none."""
        return self._files[digest].state if digest in self._files else None

    def counts(self) -> Counter[VerificationState]:
        """The number of files in each state."""
        return Counter(file.state for file in self._files.values())

    def is_urgent(self, digest: Digest) -> bool:
        """Whether a client waits for the file."""
        return digest in self._urgent

    def listed(self, files: Mapping[Digest, FileIdentity]) -> tuple[Set[Digest], Set[Digest]]:
        """Apply a complete listing. Returns the blobs to withdraw and those to offer."""
        self._sort_at = 0.0
        changed = [d for d, file in self._files.items() if files.get(d) != file.identity]
        withdrawn = set(filter(self.remove, changed))
        offered = set()
        for digest in files.keys() - self._files.keys():
            file = _File(files[digest])
            self._files[digest] = file
            if self._remembered.pop(digest, None) == file.identity:
                file.state = VerificationState.OFFERED
                offered.add(digest)
        return withdrawn, offered

    def set_aside(self, digests: Iterable[Digest]) -> Set[Digest]:
        """The store of these blobs has become unreadable. Returns those to withdraw."""
        files = {digest: self._files[digest] for digest in digests if digest in self._files}
        offered = {digest: file.identity for digest, file in files.items() if self.remove(digest)}
        self._remembered |= offered
        return offered.keys()

    def remove(self, digest: Digest) -> bool:
        """Forget a replaced or deleted file. Returns whether it was offered."""
        file = self._files.pop(digest, None)
        self._urgent.pop(digest, None)
        return file is not None and file.state is VerificationState.OFFERED

    def request(self, digest: Digest, now: float) -> None:
        """Make a file urgent: a client waits for it."""
        if self.state(digest) in (VerificationState.FOUND, VerificationState.VERIFYING):
            self._urgent[digest] = None
            self._files[digest].not_before = now

    def verified(self, digest: Digest, *, is_valid: bool) -> bool:
        """Record the result of a verification. Returns whether to offer the file."""
        if (file := self._read_file(digest)) is None:
            return False
        file.state = VerificationState.OFFERED if is_valid else VerificationState.CORRUPT
        return is_valid

    def failed(self, digest: Digest, now: float, *, changed: bool) -> None:
        """A file could not be read. ``changed``: it is not the one that was found."""
        if (file := self._read_file(digest)) is None:
            return
        if changed:
            del self._files[digest]
        else:
            file.state = VerificationState.FOUND
            file.not_before = now + RETRY_S
            self._sort_at = min(self._sort_at, file.not_before)

    def next(self, now: float) -> Sequence[Digest]:
        """The files to start reading now."""
        urgent = [digest for digest in self._urgent if self._may_read(digest, now)]
        chosen = urgent[: MAX_PARALLEL - len(self._reading)]
        if not chosen and not self._reading:
            chosen = self._next_in_background(now)
        self._reading.update(chosen)
        for digest in chosen:
            self._files[digest].state = VerificationState.VERIFYING
        return chosen

    def check(self) -> None:
        """Assert the invariants."""
        assert len(self._reading) <= MAX_PARALLEL
        for digest in self._urgent:
            assert self.state(digest) in (VerificationState.FOUND, VerificationState.VERIFYING)
        for digest, file in self._files.items():
            assert file.state is not VerificationState.VERIFYING or digest in self._reading

    def _read_file(self, digest: Digest) -> _File | None:
        """End a read. Returns None if the file was removed or replaced meanwhile."""
        self._reading.discard(digest)
        file = self._files.get(digest)
        if file is None or file.state is not VerificationState.VERIFYING:
            return None
        self._urgent.pop(digest, None)
        return file

    def _next_in_background(self, now: float) -> list[Digest]:
        if now >= self._sort_at:
            found = {d: f for d, f in self._files.items() if f.state is VerificationState.FOUND}
            self._queue = sorted(
                found, key=lambda d: (self._is_cached(d), found[d].identity.modified_ns)
            )
            retries = [file.not_before for file in found.values() if file.not_before > now]
            self._sort_at = min(retries, default=math.inf)
        while self._queue:
            digest = self._queue.pop()
            if self._may_read(digest, now):
                return [digest]
        return []

    def _may_read(self, digest: Digest, now: float) -> bool:
        is_found = self.state(digest) is VerificationState.FOUND and digest not in self._reading
        return is_found and self._files[digest].not_before <= now
