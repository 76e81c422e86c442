"""A tracker's routes for roll-outs."""

from __future__ import annotations

from aiohttp import web

from eagle_node.common.budget import current_budget
from eagle_node.rollouts.messages import MAX_ROWS, REPORT_PATH, ROLLOUTS_PATH
from eagle_node.rollouts.service import serve_board
from tests.support import MIB, http


async def test_a_host_that_reports_for_many_nodes_keeps_only_its_share() -> None:
    current_budget().reports.share = 4 * MIB
    app = web.Application()
    serve_board(app)
    routes = [
        web.route(r.method, r.resource.canonical, r.handler)
        for r in app.router.routes()
        if r.resource
    ]
    images = [{"digest": str(number), "error": "x" * 300} for number in range(MAX_ROWS)]
    async with http.web_server(*(each for each in routes if each.method != "HEAD")) as url:
        for number in range(200):
            report = {"node_id": str(number), "images": images}
            assert (await http.request("POST", url + REPORT_PATH, json=report)).status == 200
        hosts = (await http.get_json(f"{url}{ROLLOUTS_PATH}/1"))["hosts"]
    assert 0 < len(hosts) * MAX_ROWS * 1024 <= 4 * MIB
