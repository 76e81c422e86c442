"""Rules of `BoundedDict`."""

from __future__ import annotations

from eagle_node.common.values import BoundedDict


def test_the_oldest_entry_is_evicted_first() -> None:
    """Setting a key again or moving it to the end renews it."""
    memory: BoundedDict[str, int] = BoundedDict(3)
    for number, name in enumerate("abc"):
        memory[name] = number
    memory["a"] = 7
    memory.move_to_end("b")
    memory["d"] = 3
    assert list(memory.items()) == [("a", 7), ("b", 1), ("d", 3)]
    memory.setdefault("e", 4)
    assert list(memory) == ["b", "d", "e"]
