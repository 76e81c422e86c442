"""Cluster settings at run time, and clusters with a key."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession

from tests.support import http
from tests.support.fleet import Fleet, change_setting, fleet
from tests.support.node import Node
from tests.support.waiting import until


async def held(nodes: Fleet, role: str, count: int) -> None:
    """Wait until exactly ``count`` nodes say that they have ``role``."""

    async def are_held() -> bool:
        statuses = await nodes.statuses()
        return sum(role in status["node"]["roles"] for status in statuses) == count

    await until(are_held, what=f"{count} nodes to be {role}")


async def test_the_number_of_holders_changes_at_run_time(tmp_path: Path) -> None:
    """Any node takes the setting; roles follow, pulls go on, and the default comes back."""
    async with fleet(tmp_path, 3, blobs=2) as nodes:
        await nodes.agreed()
        first, second, _ = nodes.nodes.values()
        assert (await change_setting(first, "trackers", "1"))[0] == 200
        assert (await change_setting(second, "seeders", "3"))[0] == 200
        await held(nodes, "tracker", 1)
        await held(nodes, "seeder", 3)
        await nodes.pull(list(nodes.nodes.values()), nodes.blobs[0])
        for key in ("trackers", "seeders"):
            assert (await change_setting(first, key, ""))[0] == 200
        await nodes.agreed()
        status, problem = await change_setting(first, "seeders", "many")
        assert status == 400
        assert "'many' is not a number" in problem["detail"]
        await _assert_no_forwarding(first, second)


async def test_a_cluster_with_a_key(tmp_path: Path) -> None:
    """Gossip, leases, trackers, seeders and BitTorrent all work encrypted."""
    key = tmp_path / "cluster.key"
    key.write_text("5" * 64)
    key.chmod(0o600)
    async with fleet(tmp_path, 3, "--cluster-key-file", str(key), blobs=1) as nodes:
        await nodes.agreed()
        await nodes.pull(list(nodes.nodes.values()), nodes.blobs[0])
        assert await nodes.registry.blob_requests() == {nodes.blobs[0]: 1}
        await _assert_forwarding(*nodes.nodes.values())


async def _assert_forwarding(first: Node, second: Node, third: Node) -> None:
    """Each node reports all others, and forwards API requests to them."""
    there = f"/v1/nodes/{second.host}"
    async with http.client(namespace=first.namespace) as session:
        reported = await _json(session, first, f"{there}/v1/status")
        assert reported["node"]["address"] == second.host
        body = {"key": "upload-limit", "value": "5MB"}
        async with session.post(f"{first.api_url}{there}/v1/settings", json=body) as answer:
            assert answer.status == 200
        refused = await _json(session, first, f"{there}/v1/nodes/{third.host}/v1/status", 403)
        assert "ask your own node" in refused["detail"]

        async def all_are_summed_up() -> bool:
            summary = await _json(session, first, "/v1/cluster")
            served = [sum(each["served_from"].values()) for each in summary["nodes"]]
            return summary["error"] == "" and len(served) == 3 and min(served) > 0

        await until(all_are_summed_up, what="the traffic of all nodes", timeout=60)
    async with http.client(namespace=second.namespace) as session:
        settings = (await _json(session, second, "/v1/settings"))["settings"]
        assert {"5MB"} == {each["value"] for each in settings if each["key"] == "upload-limit"}


async def _assert_no_forwarding(first: Node, second: Node) -> None:
    """Without a cluster key no node forwards API requests or reports another node's traffic."""
    async with http.client(namespace=first.namespace) as session:
        refused = await _json(session, first, f"/v1/nodes/{second.host}/v1/status", 409)
        assert "--cluster-key-file" in refused["detail"]
        summary = await _json(session, first, "/v1/cluster")
        assert len(summary["nodes"]) == 1
        assert "cluster key" in summary["error"]
        async with session.get(f"{second.tracker_url}/control/v1/status") as answer:
            assert answer.status == 404
        async with session.get(f"{second.tracker_url}/v1/summaries") as answer:
            assert await answer.json() == []


async def _json(session: ClientSession, node: Node, path: str, status: int = 200) -> Any:
    async with session.get(node.api_url + path) as answer:
        assert answer.status == status, await answer.text()
        return await answer.json(content_type=None)


@pytest.mark.slow
async def test_twenty_nodes(tmp_path: Path) -> None:
    """They start at once, agree, and pull a blob that the registry sends once."""
    async with fleet(tmp_path, 20, blobs=1) as nodes:
        await nodes.agreed()
        await nodes.pull(list(nodes.nodes.values()), nodes.blobs[0])
        assert await nodes.registry.blob_requests() == {nodes.blobs[0]: 1}
