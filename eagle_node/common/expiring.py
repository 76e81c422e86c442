"""The one dictionary whose entries expire."""

from __future__ import annotations

import math
from collections.abc import Callable, ItemsView, Iterator, MutableMapping, ValuesView
from typing import Any

from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict


class ExpiringDict[K, V](MutableMapping[K, V]):
    """Up to ``max_size`` entries, each for ``ttl_s`` seconds from its last write.

    An expired entry is absent. A full dictionary evicts the oldest write. Iteration goes over a
    snapshot, oldest write first; like `len`, it takes time for each entry. One thread may write
    while others look keys up.
    """

    def __init__(
        self,
        max_size: int,
        ttl_s: float = math.inf,
        *,
        clock: Clock = monotonic,
        kind: Callable[[int], MutableMapping[Any, Any]] = BoundedDict,
    ) -> None:
        """``kind`` keeps the entries. A `DocumentCache` charges them to the budget."""
        self._ttl_s = ttl_s
        self._clock = clock
        self._entries: MutableMapping[K, tuple[V, float]] = kind(max_size)

    def set(self, key: K, value: V, *, ttl_s: float) -> None:
        """Write an entry with a lifetime of its own."""
        now = self._clock()
        entries = self._entries
        while entries and next(iter(entries.values()))[1] <= now:
            del entries[next(iter(entries))]
        entries[key] = value, now + ttl_s

    def left_s(self, key: K) -> float:
        """Seconds until ``key`` expires; 0 if it is absent."""
        entry = self._entries.get(key)
        return 0.0 if entry is None else max(0.0, entry[1] - self._clock())

    def __setitem__(self, key: K, value: V) -> None:
        self.set(key, value, ttl_s=self._ttl_s)

    def __getitem__(self, key: K) -> V:
        value, expires_at = self._entries[key]
        if expires_at <= self._clock():
            raise KeyError(key)
        return value

    def __delitem__(self, key: K) -> None:
        del self._entries[key]

    def __iter__(self) -> Iterator[K]:
        return iter(self._snapshot())

    def __len__(self) -> int:
        return len(self._snapshot())

    def items(self) -> ItemsView[K, V]:
        """The entries of this moment. None of them expires during a loop."""
        return self._snapshot().items()

    def values(self) -> ValuesView[V]:
        """The values of this moment."""
        return self._snapshot().values()

    def clear(self) -> None:
        """Remove all entries."""
        self._entries.clear()

    def _snapshot(self) -> dict[K, V]:
        now = self._clock()
        return {key: value for key, (value, until) in self._entries.items() if now < until}
