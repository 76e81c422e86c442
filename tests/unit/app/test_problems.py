"""A node's problems and readiness."""

from __future__ import annotations

from pathlib import Path

import msgspec

from eagle_node.api.events import EventLog
from eagle_node.api.schema import NodeProblem
from eagle_node.app.activity import PullReports
from eagle_node.app.problems import Problems
from eagle_node.common.tasks import failed_tasks
from eagle_node.registry.health import PullFailure
from eagle_node.security.trust import Trust
from tests.integration.registry.builders import client_for
from tests.unit.cache.builders import make_cache


async def problems(directory: Path, reserve: int = 0, **failed: str) -> tuple[NodeProblem, ...]:
    """Those of a single node; ``failed`` says why images could not be pulled."""
    reports = PullReports(EventLog())
    for image, why in failed.items():
        reports.note_failure(image, PullFailure(why, "correct its name"))
    async with client_for() as client, make_cache(directory, reserve=reserve) as cache:
        return Problems(
            data_dir=directory,
            host=lambda: "127.0.0.1",
            cache=cache,
            cluster=None,
            upstream=client,
            external_files=None,
            failed_pulls=reports.failed,
            trust=Trust.KEY,
            key_file=None,
            configuration=lambda: iter(()),
            clones=lambda: iter(()),
        ).now()


async def test_a_healthy_node_has_no_problems(tmp_path: Path) -> None:
    assert await problems(tmp_path) == ()


async def test_a_failed_essential_task_is_an_error(tmp_path: Path) -> None:
    token = failed_tasks.set({"consensus": "ValueError: broken"})
    (problem,) = await problems(tmp_path)
    failed_tasks.reset(token)
    assert problem.level == "error"
    assert "consensus: ValueError: broken" in problem.text
    assert problem.remedy == "restart the node"


async def test_a_full_disk_is_a_warning(tmp_path: Path) -> None:
    """Pulls pass through, so the node stays ready."""
    (problem,) = await problems(tmp_path, reserve=1 << 60)
    assert (problem.level, problem.subject) == ("warning", "disk")
    assert str(tmp_path) in problem.remedy


async def test_an_image_that_cannot_be_pulled_is_a_warning(tmp_path: Path) -> None:
    (problem,) = await problems(tmp_path, nginx="no such tag")
    assert (problem.level, problem.subject) == ("warning", "image nginx")
    assert "no such tag" in problem.text


async def test_a_problem_that_quotes_bytes_other_than_utf8_can_be_sent(tmp_path: Path) -> None:
    found = await problems(tmp_path, nginx="cannot read /caf\udce9")
    assert "/caf\ufffd" in msgspec.json.encode(found).decode()
