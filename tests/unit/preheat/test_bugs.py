"""An unexpected exception ends its job or task. Here, the first use of a missing part raises it."""

from __future__ import annotations

from typing import Any

from eagle_node.api.schema import PreheatRequest
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.preheat.jobs import JobStore, PreheatService
from eagle_node.preheat.worker import PreheatWorker
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.tracker.messages import PreheatTask, TaskBlob
from tests.support.waiting import until

ERROR = "has raised AttributeError; see its log"


def missing_parts(service: type[PreheatService | PreheatWorker]) -> dict[str, Any]:
    return {name: None for name in service.__struct_fields__ if not name.startswith("_")}


async def test_a_job_fails_and_is_not_resumed() -> None:
    async with JobStore(None) as store:
        parts = missing_parts(PreheatService)
        parts.update(store=store, config=Config(), on_change=lambda _: None)
        async with PreheatService(**parts) as service:
            await service.start(PreheatRequest(image="app"))
            await until(service.is_idle)
        (job,) = await store.load()
    assert job.state == "failed"
    assert ERROR in job.error


async def test_a_task_reports_its_end() -> None:
    worker = PreheatWorker(**missing_parts(PreheatWorker))
    blobs = (TaskBlob(digest=digest_of(b"a"), size=1),)
    task = PreheatTask(id="a-1", registry="r.test", repository="app", blobs=blobs, targets=())
    worker.start(task, ANONYMOUS)
    await until(lambda: (now := worker.report(task.id)) and now.ended and ERROR in now.error)
