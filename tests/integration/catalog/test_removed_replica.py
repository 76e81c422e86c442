"""An import whose only replica is removed from the cluster."""

from __future__ import annotations

from pathlib import Path

from tests.integration.catalog.commands import evict_all, holders, imported
from tests.integration.cluster.hosts import Hosts
from tests.support import write
from tests.support.site import scripted_site
from tests.support.waiting import until_value

MODEL = "hf://acme/rare"


async def test_a_removed_host_that_joins_again_brings_its_replica_back(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        hosts = Hosts(here)
        nodes = dict(zip("ab", await hosts.cluster("a", "b"), strict=True))
        weights = write(tmp_path / "model" / "weights", "w")
        await imported(nodes["a"], weights.parent, MODEL, "--replicas=1")
        found = await until_value(lambda: holders(nodes["a"]), lambda x: len(x[MODEL]) == 1)
        (holder,) = found[MODEL]
        (other,) = nodes.keys() - {holder}
        await evict_all(nodes[other])

        assert f"No live node has a replica of {MODEL}" in await hosts.run(other, "remove", holder)
        assert await holders(nodes[other]) == {MODEL: []}

        await nodes[holder].terminate()
        await hosts.run(holder, "join", "--force", *await hosts.invitation(other))
        await nodes[holder].start()
        await until_value(lambda: holders(nodes[other]), lambda x: len(x[MODEL]) == 1)
