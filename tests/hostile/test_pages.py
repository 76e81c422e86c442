"""Every HTTP port refuses cross-site requests from a browser on the host."""

from __future__ import annotations

from functools import partial
from itertools import product
from pathlib import Path

from tests.hostile.routes import LISTENERS, HttpRoute, routes
from tests.support import http
from tests.support.site import pair

PROXY = [
    HttpRoute("proxy", "GET", "/v2/"),
    HttpRoute("proxy", "GET", "/v2/a/b/tags/list"),
    HttpRoute("proxy", "POST", "/eagle/v1/resolve?url=https://a.example/"),
]
HEALTH = ("/health", "/healthy")
"""The webhooks' health checks, which reveal nothing."""
PAGES = (
    {"Host": "pages.example"},
    {"Origin": "http://pages.example", "Sec-Fetch-Site": "cross-site"},
    {"Origin": "null"},
    {"Sec-Fetch-Site": "cross-site"},
    {"Origin": "http://localhost:3000", "Sec-Fetch-Site": "same-site"},
)


async def test_pages_of_other_sites_are_refused_on_every_port(tmp_path: Path) -> None:
    """This covers DNS rebinding, foreign origins, and the content types of forms."""
    async with pair(tmp_path, *LISTENERS) as nodes:
        for node, route in product((nodes.seeder, nodes.child), (*PROXY, *routes())):
            if route.path in HEALTH or not node.port(route.listener):
                continue
            body = b"{}" if route.method == "POST" else None
            send = partial(http.request, route.method, route.url(node), data=body)
            for page in PAGES:
                answer = await send(headers={"Content-Type": "application/json", **page})
                assert answer.status == 403, (route, page)
            if route.method == "POST" and route not in PROXY:
                assert (await send(headers={"Content-Type": "text/plain"})).status == 415, route
        # A browser that uses the proxy is the proxy's client.
        url, proxy = f"{nodes.origin.url}/v2/", nodes.seeder.proxy_url
        assert (await http.get(url, proxy=proxy, headers=PAGES[1])).status == 200
