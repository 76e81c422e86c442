"""A node's problems and readiness."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType

from eagle_node.api.schema import NodeProblem
from eagle_node.app.control import Problems
from eagle_node.cache.cache import BlobCache
from eagle_node.common.metrics import Metrics
from eagle_node.common.tasks import failed_tasks
from eagle_node.config.config import Config
from tests.integration.registry.origin import client_for


async def problems(
    directory: Path, *, reserve: int = 0, failed: Mapping[str, str] = MappingProxyType({})
) -> list[NodeProblem]:
    """The problems of a single node with a cache reserve of ``reserve`` bytes.

    ``failed``: why images could not be pulled.
    """
    config = Config(cache_size=0, cache_reserve=reserve)
    async with client_for() as client, BlobCache(config, directory / "cache", Metrics()) as cache:
        found = Problems(
            data_dir=directory,
            host=lambda: "127.0.0.1",
            cache=cache,
            cluster=None,
            upstream=client,
            containerd_store=None,
            failed_pulls=lambda: failed,
        )
        return list(found.now())


async def test_a_healthy_node_has_no_problems(tmp_path: Path) -> None:
    assert await problems(tmp_path) == []


async def test_a_failed_essential_task_is_an_error(tmp_path: Path) -> None:
    token = failed_tasks.set({"consensus": "ValueError: broken"})
    (problem,) = await problems(tmp_path)
    failed_tasks.reset(token)
    assert problem.level == "error"
    assert "consensus: ValueError: broken" in problem.text
    assert problem.remedy == "restart the node"


async def test_a_full_disk_is_an_error(tmp_path: Path) -> None:
    (problem,) = await problems(tmp_path, reserve=1 << 60)
    assert (problem.level, problem.subject) == ("error", "disk")
    assert str(tmp_path) in problem.remedy


async def test_an_image_that_cannot_be_pulled_is_a_warning(tmp_path: Path) -> None:
    """The node is ready, and the whole cluster sees which image it is."""
    (problem,) = await problems(tmp_path, failed={"r/a:1": "no such tag"})
    assert (problem.level, problem.subject) == ("warning", "image r/a:1")
    assert "no such tag" in problem.text
