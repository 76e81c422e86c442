"""Where tests run, their order, and how many examples Hypothesis makes.

``make test`` tries the same examples each time, and ``make quick`` a tenth of them.
``make test-slow`` searches for new ones.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Generator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

from tests.support import HAS_LIBTORRENT
from tests.support.examples import USUAL
from tests.support.isolation import isolate

isolate()

BUSY = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
"""How long an example takes says how busy the machine is."""
settings.register_profile("quick", BUSY, max_examples=USUAL // 10, derandomize=True)
settings.register_profile("same", BUSY, max_examples=USUAL, derandomize=True)
settings.register_profile("search", BUSY, max_examples=10 * USUAL)
settings.load_profile("same")

collect_ignore = ["kubernetes"]
"""``make test-kubernetes`` installs what that suite needs, and names it."""

ORDER = ("unit", "sim", "tui", "integration", "hostile")
"""Directories of tests, from instant to slow."""
WAITING = ("integration", "hostile")
"""Those whose tests wait for other processes most of the time."""


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep modules and tests from the garbage collector. Each full collection took 0.3 s."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Leave out what cannot be imported without libtorrent."""
    return (not HAS_LIBTORRENT and _imports_libtorrent(collection_path)) or None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests of BitTorrent. ``make test`` runs them with a Python that has libtorrent."""
    if "bittorrent" in item.name or _imports_libtorrent(item.path):
        item.add_marker("libtorrent")
    if not HAS_LIBTORRENT and item.get_closest_marker("libtorrent"):
        item.add_marker(pytest.mark.skip(reason="libtorrent has no build for this Python"))


@cache
def _imports_libtorrent(path: Path) -> bool:
    if "bittorrent" in (path.name, path.parent.name):
        return True
    return path.suffix == ".py" and "\nimport libtorrent" in path.read_text()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sort by directory, keeping pytest's order within each: containers wait for a broken unit.

    Side by side the slow ones begin, with the others spread among them.
    """
    side_by_side = "PYTEST_XDIST_WORKER" in os.environ
    items.sort(key=_rank, reverse=side_by_side)
    if side_by_side:
        _interleave(items)


def _interleave(items: list[pytest.Item]) -> None:
    """Have tests that compute run beside tests that wait, so that no core is idle.

    Files whose tests share fixtures are first, since one worker has all of them. Short tests are
    last, so that no worker is left alone with a long one.
    """
    waiting = [item for item in items if _directory(item) in WAITING]
    waiting.sort(key=lambda item: not _shares_fixtures(item.nodeid.partition("::")[0]))
    computing = [item for item in items if _directory(item) not in WAITING]
    places = {item: 0.9 * number / len(waiting) for number, item in enumerate(waiting)}
    places |= {item: number / len(computing) for number, item in enumerate(computing)}
    items.sort(key=places.__getitem__)


class Scheduling(LoadScopeScheduling):  # type: ignore[misc]
    """Gives a worker one test at a time, or all tests of a file that share fixtures."""

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        return file if _shares_fixtures(file) else nodeid


@cache
def _shares_fixtures(file: str) -> bool:
    return 'scope="module"' in (Path(__file__).parent.parent / file).read_text()


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> Scheduling:
    """Side by side, in the order above, with as few starts of what is shared as in one process."""
    config.option.loadscopereorder = False
    return Scheduling(config, log)


def _directory(item: pytest.Item) -> str:
    return item.path.relative_to(Path(__file__).parent).parts[0]


def _rank(item: pytest.Item) -> int:
    directory = _directory(item)
    return ORDER.index(directory) if directory in ORDER else len(ORDER)
