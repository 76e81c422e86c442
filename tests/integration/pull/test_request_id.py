"""A request has one id, from the client through two nodes to the registry."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support import http
from tests.support.node import Node
from tests.support.origin import Behaviour
from tests.support.pulls import blob_url, pull_blob
from tests.support.site import pair

MIB = 1 << 20


def named(node: Node) -> set[str]:
    """Requests that the node's log lines name."""
    lines = (line for line in node.log().splitlines() if line.startswith("{"))
    return {json.loads(line).get("request", "") for line in lines}


async def test_the_request_id_reaches_the_registry_through_the_seeder(tmp_path: Path) -> None:
    """An error response has the id of the log. A missing or invalid id is replaced."""
    async with pair(tmp_path, "--log-format", "json") as here:
        digest = here.origin.add_random(MIB)
        await pull_blob(here.child, digest, headers={"X-Request-Id": "pull-7731"})
        seen = {request.headers.get("X-Request-Id") for request in here.origin.gets(digest)}
        assert seen == {"pull-7731"}

        digest = here.origin.add_random(MIB, seed=1)
        here.origin.always(digest, Behaviour(status=404))
        reported = set()
        for headers in ({}, {"X-Request-Id": "no id"}, {"X-Request-Id": "mine-1"}):
            url = blob_url(here.seeder, digest)
            async with http.client() as session, session.get(url, headers=headers) as answer:
                assert answer.status == 404
                reported.add(answer.headers["X-Request-Id"])
        assert len(reported) == 3
        assert "mine-1" in reported
        assert "no id" not in reported
        assert reported <= named(here.seeder)
