"""Cluster settings at run time, and clusters with a key."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest

from eagle_node.config.shared import SharedSettings, read_settings, write_settings
from tests.support import http
from tests.support.fleet import change_setting, fleet
from tests.support.node import Node, cluster_key
from tests.support.waiting import until_value


async def refusal(node: Node, path: str, status: int) -> str:
    answer = await http.request("GET", node.api_url + path, namespace=node.namespace)
    assert answer.status == status, answer.text
    return str(answer.json()["detail"])


@pytest.mark.slow
async def test_the_number_of_holders_changes_at_run_time(tmp_path: Path) -> None:
    """Any node takes the setting; roles follow, pulls go on, and the default comes back."""
    async with fleet(tmp_path, 3, *cluster_key(tmp_path / "cluster.key"), blobs=2) as nodes:

        async def counts() -> tuple[int, int]:
            roles = [role for status in await nodes.statuses() for role in status["node"]["roles"]]
            return roles.count("tracker"), roles.count("seeder")

        await nodes.agreed()
        first, second, _ = everyone = list(nodes.nodes.values())
        await change_setting(first, "trackers", "1")
        await change_setting(second, "seeders", "3")
        await until_value(counts, lambda found: found == (1, 3))
        await nodes.pull(everyone, nodes.blobs[0])
        for key in ("trackers", "seeders"):
            await change_setting(first, key, "")
        await nodes.agreed()
        problem = await change_setting(first, "seeders", "many", status=400)
        assert "'many' is not a number" in problem["detail"]


async def test_the_traffic_of_a_change_does_not_grow_with_the_square_of_the_settings(
    tmp_path: Path,
) -> None:
    """They are 30 chunks. A whole view after each would be 30 copies for each follower."""
    settings = SharedSettings(registries=tuple(f"host{number}.example" for number in range(1500)))
    async with fleet(tmp_path, 3, *cluster_key(tmp_path / "cluster.key"), blobs=1) as nodes:
        await nodes.until_voters(3)
        leader = await nodes.leader()
        followers = [node for node in nodes.nodes.values() if node is not leader]
        name = nodes.host(leader).name
        for has_mirror in (True, False):
            before = (await nodes.net.traffic())[name].sent
            settings = settings.changed(has_mirror=has_mirror)
            write_settings(leader.directory / "data", settings)
            for node in followers:
                read = partial(asyncio.to_thread, read_settings, node.directory / "data")
                await until_value(read, settings.__eq__)
            sent = (await nodes.net.traffic())[name].sent - before
            assert sent < 15 * len(followers) * len(settings.text())


async def test_a_cluster_without_a_key_shares_blobs_and_nothing_else(tmp_path: Path) -> None:
    async with fleet(tmp_path, 2, blobs=1) as nodes:
        await nodes.agreed()
        first, second = nodes.nodes.values()
        await nodes.pull([first, second], nodes.blobs[0])
        assert await nodes.registry.blob_requests() == {nodes.blobs[0]: 1}
        problem = await change_setting(first, "seeders", "1", status=409)
        assert "eagle-node init" in problem["detail"]
        await assert_no_forwarding(first, second)


async def assert_no_forwarding(first: Node, second: Node) -> None:
    """Without a cluster key no node forwards API requests or reports another node's traffic."""
    assert "eagle-node init" in await refusal(first, f"/v1/nodes/{second.host}/v1/status", 409)
    await refusal(first, f"/v1/nodes/::FFFF:{second.host}/v1/status", 409)
    summary = await first.api("/v1/cluster")
    assert len(summary["nodes"]) == 1
    assert "cluster key" in summary["error"]
    tracker, namespace = second.tracker_url, first.namespace
    assert await http.answers(f"{tracker}/control/v1/status", namespace=namespace, status=404)
    assert await http.get_json(f"{tracker}/v1/summaries", namespace=namespace) == []


async def test_a_cluster_with_a_key(tmp_path: Path) -> None:
    """Gossip, leases, trackers, seeders and BitTorrent all work encrypted."""
    async with fleet(tmp_path, 3, *cluster_key(tmp_path / "cluster.key"), blobs=1) as nodes:
        await nodes.agreed()
        await nodes.pull(list(nodes.nodes.values()), nodes.blobs[0])
        assert await nodes.registry.blob_requests() == {nodes.blobs[0]: 1}
        await assert_forwarding(*nodes.nodes.values())


async def assert_forwarding(first: Node, second: Node, third: Node) -> None:
    """Each node forwards API requests to the others, and reports their traffic."""
    there = f"/v1/nodes/{second.host}"
    assert (await first.api(f"{there}/v1/status"))["node"]["address"] == second.host
    url, body = f"{first.api_url}{there}/v1/settings", {"key": "upload-limit", "value": "5MB"}
    assert (await http.request("POST", url, json=body, namespace=first.namespace)).status == 200
    settings = (await second.api("/v1/settings"))["settings"]
    assert [each["value"] for each in settings if each["key"] == "upload-limit"] == ["5MB"]
    await refusal(first, f"{there}/v1/nodes/{third.host}/v1/status", 404)

    async def served() -> tuple[str, list[bool]]:
        summary = await first.api("/v1/cluster")
        return summary["error"], [any(each["served_from"].values()) for each in summary["nodes"]]

    await until_value(served, lambda found: found == ("", [True] * 3), timeout=60)


@pytest.mark.slow
async def test_a_request_for_a_departed_node_says_what_became_of_it(tmp_path: Path) -> None:
    async with fleet(tmp_path, 3, *cluster_key(tmp_path / "cluster.key"), blobs=1) as nodes:
        await nodes.agreed()
        first, stopped, killed = nodes.nodes.values()
        await stopped.terminate()
        await killed.kill()
        await first.until_status(
            lambda status: (
                {each["state"] for each in status["cluster"]["members"]}
                == {"alive", "left", "dead"}
            )
        )
        assert "is dead" in await refusal(first, f"/v1/nodes/{killed.host}/v1/status", 404)
        assert "has left" in await refusal(first, f"/v1/nodes/{stopped.host}/v1/status", 404)
        assert "has no node" in await refusal(first, "/v1/nodes/other/v1/status", 404)


async def test_roles_and_trackers_follow_a_new_upload_limit(tmp_path: Path) -> None:
    flags = ("--announce-interval=2", "--upload-limit=100MB", *cluster_key(tmp_path / "key"))
    async with fleet(tmp_path, 3, *flags, blobs=1) as nodes:
        statuses = zip(nodes.nodes.values(), await nodes.agreed(), strict=True)
        seeder, other = (node for node, status in statuses if "seeder" in status["node"]["roles"])
        await change_setting(seeder, "upload-limit", "100KB")
        await until_value(
            lambda: other.tracker("/v1/nodes"),
            lambda listed: 100_000 in (each["upload_rate"] for each in listed),
        )
        await seeder.until_status(lambda status: "seeder" not in status["node"]["roles"])
