"""The views of the whole cluster on a node that knows no members."""

from __future__ import annotations

from pathlib import Path

from eagle_node.api.client import ApiClient
from tests.support.node import EAGLE_NODE, cluster_key
from tests.support.process import run
from tests.support.site import scripted_site
from tests.support.terminal import terminal
from tests.support.waiting import until_value


async def test_status_and_dashboard_count_the_nodes_that_the_tracker_lists(tmp_path: Path) -> None:
    flags = (*cluster_key(tmp_path / "key"), "--announce-interval=2")
    async with scripted_site(tmp_path, *flags) as here:
        seeder, other = await here.nodes("s", "a")
        async with ApiClient(seeder.api_url) as api:
            await until_value(api.cluster, lambda summary: len(summary.nodes) == 2)
        status = await run([*EAGLE_NODE, "status", "--cluster", "--api", seeder.api_url])
        assert "2 alive" in status.stdout
        assert (await other.status())["node"]["id"][:12] in status.stdout
        async with terminal(tmp_path, [*EAGLE_NODE, "tui", "--api", seeder.api_url]) as screen:
            await screen.shows("all 2 nodes answer")
