"""Sources for `clock.replaced_by`."""

from __future__ import annotations

from eagle_node.common.clock import Source


class ManualClock:
    """Shows the ``seconds`` and the ``share`` of stalls that a test sets.

    Each reading adds ``step_s``.
    """

    def __init__(self, *, share: float = 0.0, step_s: float = 0.0) -> None:
        self.seconds = 0.0
        self.share = share
        self._step_s = step_s

    def now(self) -> float:
        self.seconds += self._step_s
        return self.seconds

    def stall_share(self) -> float:
        return self.share


class UnloadedClock:
    """Has the time of ``real``, but never says that the process is overloaded."""

    def __init__(self, real: Source) -> None:
        self._real = real

    def now(self) -> float:
        return self._real.now()

    def stall_share(self) -> float:
        return 0.0
