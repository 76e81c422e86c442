"""`OptionalStore` ignores failures of its file."""

from __future__ import annotations

import logging

import pytest

from eagle_node.common.errors import Unavailable
from eagle_node.common.sqlite import OptionalStore


async def _fails() -> int:
    raise Unavailable("the disk is read-only")


async def _works() -> int:
    return 7


async def test_failure_and_recovery_are_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    memory = OptionalStore("manifests")
    with caplog.at_level(logging.INFO, "eagle_node.common"):
        found = [await memory.attempt(use()) for use in (_works, _fails, _fails, _works, _works)]
    assert found == [7, None, None, 7, 7]
    assert caplog.messages == [
        "cannot save manifests: the disk is read-only",
        "saving manifests again",
    ]
