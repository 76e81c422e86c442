"""Every HTTP port refuses cross-site requests from a browser on the host."""

from __future__ import annotations

from itertools import product
from pathlib import Path

from tests.hostile.routes import LISTENERS, HttpRoute, routes
from tests.support.http import client
from tests.support.node import eagle_node
from tests.support.origin import scripted_origin

PROXY = [
    HttpRoute(listener="proxy", method=method, path=path)
    for method, path in (
        ("GET", "/v2/"),
        ("GET", "/v2/a/b/tags/list"),
        ("POST", "/eagle/v1/resolve?url=https://a.example/"),
    )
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


async def _status(method: str, url: str, headers: dict[str, str]) -> int:
    """The status of a request. A POST has an empty document."""
    body = b"{}" if method == "POST" else None
    async with (
        client() as browser,
        browser.request(method, url, data=body, headers=headers) as answer,
    ):
        return answer.status


async def test_pages_of_other_sites_are_refused_on_every_port(tmp_path: Path) -> None:
    """This covers DNS rebinding, foreign origins, and the content types of forms."""
    async with (
        scripted_origin() as origin,
        eagle_node(tmp_path / "a", *origin.flags, *LISTENERS) as node,
        eagle_node(tmp_path / "b", *node.pins, *LISTENERS) as peer,
    ):
        for each, route in product((node, peer), (*PROXY, *routes())):
            url = f"http://127.0.0.1:{each.port(route.listener)}{route.path}"
            if route.path in HEALTH or not each.port(route.listener):
                continue
            for page in PAGES:
                headers = {"Content-Type": "application/json", **page}
                assert await _status(route.method, url, headers) == 403, (route, page)
            if route.method == "POST" and route not in PROXY:
                plain = {"Content-Type": "text/plain"}
                assert await _status(route.method, url, plain) == 415, route
        through = {"Origin": "http://pages.example", "Sec-Fetch-Site": "cross-site"}
        async with (
            client() as browser,
            browser.get(f"{origin.url}/v2/", proxy=node.proxy_url, headers=through) as answer,
        ):
            assert answer.status == 200  # a browser that uses the proxy is the proxy's client
