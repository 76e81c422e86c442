"""The pytest plugin of ``make quick``: it runs the tests that start no process.

No test is marked for that. An audit hook (PEP 578) refuses each start of a process, and the test
that has tried it is counted as left out, whatever its code makes of the refusal.
"""

from __future__ import annotations

import sys
from collections.abc import Generator

import pytest

from tests.support.forked import FORK_EVENT

REASON = "starts a process"
_EVENTS = frozenset(
    {"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system", FORK_EVENT}
)
_has_tried = False
"""Whether the running test has tried to start a process."""


def _refuse_processes(event: str, _: object) -> None:
    global _has_tried
    if event in _EVENTS:
        _has_tried = True
        pytest.skip(REASON)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Imports may start processes. Hooks cannot be removed, so this one is added after them."""
    if session.items:
        sys.addaudithook(_refuse_processes)


def pytest_runtest_logstart() -> None:
    global _has_tried
    _has_tried = False


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if _has_tried and report.when == "teardown":
        report.outcome = "passed"
    elif _has_tried:
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 0, f"Skipped: {REASON}")
    return report


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Such tests have their own count, and no line in the summary."""
    if report.skipped and isinstance(report.longrepr, tuple) and REASON in report.longrepr[2]:
        return "left to make test", "", REASON
    return None
