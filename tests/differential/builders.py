"""Two nodes as they are installed, and the comparison of outcomes."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.bench.installed import READER, joining, until_elected
from tests.differential.clients import HERE, SEEDS
from tests.support.node import ELECTED, PATIENT, UNMEASURED, Node, cluster_key, eagle_node
from tests.support.process import run

Outcomes = dict[str, Any]
"""The result of each step; an error is ``{"error": ITS CLASS}``."""
EACH_SEED = [pytest.param(seed, id=f"seed{seed:02}") for seed in SEEDS]


@asynccontextmanager
async def reader_and_seeder(directory: Path, *flags: str) -> AsyncIterator[Node]:
    """Yields a node with a cluster key whose elected seeder is another one."""
    flags = (*flags, PATIENT, UNMEASURED)
    key = cluster_key(directory / "key")
    async with (
        eagle_node(directory / "seeder", *flags, *ELECTED, *key) as seeder,
        eagle_node(directory / "reader", *flags, *joining(seeder), READER) as reader,
    ):
        await until_elected([seeder, reader])
        yield reader
        for node in (seeder, reader):
            assert "Traceback" not in node.log(), node.log()


async def outcomes_of(
    argv: Sequence[object], task: Mapping[str, object], **options: Any
) -> Outcomes:
    """Run a program that prints its outcomes last. `run` has the options."""
    done = await run([*map(str, argv), json.dumps(task)], **{"timeout": 600, **options})
    print(done.stderr[-6000:], file=sys.stderr)
    return dict(json.loads(done.stdout.splitlines()[-1]))


def python_program(python: Path, name: str) -> list[object]:
    """The command of a function in ``programs.py``."""
    return [python, "-P", HERE / "programs.py", name]


def is_error(outcome: object) -> bool:
    return isinstance(outcome, dict) and "error" in outcome


def differences(direct: Outcomes, through: Outcomes, right: Outcomes) -> dict[str, tuple[Any, Any]]:
    """The steps whose outcomes differ. One that fails directly may have its ``right`` result."""
    return {
        step: (outcome, through[step])
        for step, outcome in direct.items()
        if outcome != through[step]
        and not (is_error(outcome) and through[step] == right.get(step, outcome))
    }
