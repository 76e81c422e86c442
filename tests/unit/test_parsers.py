"""Whatever comes from the network is read or refused, and in time in proportion to its length."""

from __future__ import annotations

import json
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz.examples import changed
from tests.fuzz.parsers import PARSERS, Parser
from tests.support.examples import examples

_SHORT, _LONG = 4 << 10, 16 << 10
_SLOW_S = 0.05
"""CPU seconds for `_LONG` bytes below which nobody counts: a parser takes some microseconds."""
_ATTEMPTS = 5
_MAX_GROWTH = 8
"""Four times the length costs four times as much; sixteen times in a quadratic parser."""
_SEPARATORS = " \t,;:=/\\\"'<>[]{}().-_%&?*+0aA\r\n\0"


@pytest.mark.parametrize("name", PARSERS)
def test_parsers_read_what_is_valid(name: str) -> None:
    """The inputs that fuzzing starts from are read without an error."""
    for seed in PARSERS[name].seeds:
        PARSERS[name].read(seed)


@pytest.mark.parametrize("name", PARSERS)
@settings(max_examples=examples(30))
@given(data=st.data())
def test_parsers_raise_nothing_unexpected(name: str, data: st.DataObject) -> None:
    """Bytes of any kind, and valid input with a part replaced, end in an error that is handled."""
    parser = PARSERS[name]
    seed = data.draw(st.sampled_from(parser.seeds))
    start = data.draw(st.integers(0, len(seed)))
    stop = data.draw(st.integers(start, len(seed)))
    part = data.draw(st.binary(max_size=20) | st.sampled_from(_PARTS))
    parser.try_input(seed[:start] + part + seed[stop:])


@pytest.mark.parametrize("name", [name for name, each in PARSERS.items() if not each.is_local])
def test_parsers_take_time_in_proportion(name: str) -> None:
    """No repetition, alone or behind a part of valid input, costs the square of its length."""
    parser = PARSERS[name]
    starts = {b"", *(seed[:at] for seed in parser.seeds for at in _cuts(seed))}
    for start in starts:
        for unit in _UNITS:
            short, long = (start + unit * (size // len(unit)) for size in (_SHORT, _LONG))
            cost_s = _cost_s(parser, long)
            if cost_s > _SLOW_S:
                least_s = _cost_s(parser, short)
                for _ in range(_ATTEMPTS):  # a busy machine costs time as well
                    if cost_s < _MAX_GROWTH * least_s:
                        break
                    cost_s = min(cost_s, _cost_s(parser, long))
                assert cost_s < _MAX_GROWTH * least_s, f"{start!r} and many {unit!r}"


_PARTS = (b"[" * 2000, b'{"a":' * 2000, b"9" * 400, b"1e400", b"\\ud800", b"null", b"[]", b"{}")
"""Deep and odd JSON."""
_UNITS = [each.encode() for each in (*_SEPARATORS, "a ", "a,", "a=", 'a="', "<>", "a.", "0-,")]


def _cuts(seed: bytes) -> list[int]:
    """Behind each separator of the first part of ``seed``, a few of them."""
    found = [at + 1 for at, each in enumerate(seed[:200]) if chr(each) in _SEPARATORS[:20]]
    return found[:: max(1, len(found) // 6)]


def _cost_s(parser: Parser, data: bytes) -> float:
    """The least of a few attempts: nobody else's work counts, but the garbage collector's does."""
    found: list[float] = []
    while not found or (min(found) > _SLOW_S and len(found) < 3):
        before = time.process_time()
        parser.try_input(data)
        found.append(time.process_time() - before)
    return min(found)


_ODD_VALUES: tuple[object, ...] = (
    *(None, True, -1, 1 << 64, 0.5, float("inf")),
    *("", "a", "[", "http://[", "\ud800", "\0"),
    *([], [None], [[]], [{}], {}, {"a": []}),
)


@pytest.mark.parametrize(
    "name", [name for name, each in PARSERS.items() if each.seeds[0].startswith((b'{"', b"[{"))]
)
def test_any_json_value_in_any_field_is_read_or_refused(name: str) -> None:
    """A fuzzer that mutates bytes seldom turns a string into an array."""
    for seed in PARSERS[name].seeds:
        for document in changed(json.loads(seed), _ODD_VALUES):
            PARSERS[name].try_input(json.dumps(document).encode())
