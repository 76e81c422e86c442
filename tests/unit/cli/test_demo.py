"""The checks and the registry of the demo."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from eagle_node.cli.demo import DemoPull, faults
from eagle_node.cli.demo_registry import REPOSITORY, DemoRegistry
from eagle_node.common.values import digest_of
from tests.support import http
from tests.support.fake_node import FakeNode


@pytest.fixture
def registry(tmp_path: Path) -> DemoRegistry:
    return DemoRegistry(tmp_path, 100_000)


async def test_a_wrong_manifest_wrong_blobs_and_a_wrong_count_are_faults(
    registry: DemoRegistry,
) -> None:
    registry.sent.update(registry.sizes)
    traffic = replace((await FakeNode().status()).traffic, served_bytes=registry.size)
    right = DemoPull("node 1", registry.digest, registry.sizes, 1.5, traffic)
    wrong = DemoPull("node 2", digest_of(b""), {}, 1.0, replace(traffic, served_bytes=100))
    assert [fault[:7] for fault in faults(registry, [right, wrong])] == ["node 2 "] * 3


async def test_a_blob_that_is_not_sent_exactly_once_is_a_fault(registry: DemoRegistry) -> None:
    digest, size = next(iter(registry.sizes.items()))
    async with registry.served() as url:
        url += f"/v2/{REPOSITORY}/blobs/{digest}"
        await http.download(url, digest=digest)
        await http.download(url, headers={"Range": f"bytes={size // 2}-"}, status=206)
    first, *others = faults(registry, [])
    assert first == f"the registry sent 1.50 copies of {digest[7:19]}"
    assert {"sent 0.00 copies" in fault for fault in others} == {True}
