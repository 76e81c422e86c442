"""New nodes find each other and elect the role holders."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.dns import dns_server
from tests.support.fleet import BLOB, fleet
from tests.support.pulls import traffic


@pytest.mark.parametrize(
    ("size", "join"),
    [
        (5, "mdns"),
        pytest.param(5, "10.77.1.1", marks=pytest.mark.slow),
        pytest.param(20, "mdns", marks=pytest.mark.slow),
    ],
)
async def test_nodes_that_start_at_once_make_a_cluster(
    size: int, join: str, tmp_path: Path
) -> None:
    """They agree on a leader, three trackers and two seeders; the registry sends a blob once."""
    flags = () if join == "mdns" else ("--join", join)  # the default, or the first node
    async with fleet(tmp_path, size, *flags, blobs=1 if size > 5 else 2) as nodes:
        statuses = await nodes.agreed()
        assert {status["cluster"]["name"] for status in statuses} == {"default"}
        assert len({status["cluster"]["term"] for status in statuses}) == 1
        for digest in nodes.blobs:
            await nodes.pull(list(nodes.nodes.values()), digest)
        assert await nodes.registry.blob_requests() == dict.fromkeys(nodes.blobs, 1)
        accounts = [await traffic(node) for node in nodes.nodes.values()]
        assert sum(account["registry_bytes"] for account in accounts) == len(nodes.blobs) * BLOB


@pytest.mark.slow
async def test_a_name_leads_to_the_cluster(tmp_path: Path) -> None:
    """Addresses of a DNS name are tried until somebody answers there."""
    flags = ("--join", "dns:nodes.test", "--dns-server", "10.77.1.4")
    async with fleet(tmp_path, 3, *flags, blobs=1) as nodes:
        *hosts, origin = nodes.net.hosts
        names = [f"host-record=nodes.test,{host.address}" for host in hosts]
        async with dns_server(tmp_path, origin.address, 53, names, namespace=origin.namespace):
            await nodes.agreed()
        await nodes.pull(list(nodes.nodes.values()), nodes.blobs[0])
