"""Which requests of the forward proxy the node serves itself."""

from __future__ import annotations

import pytest
from yarl import URL

from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.proxy.forward_proxy import UrlRules
from eagle_node.registry.endpoints import LOOP_HEADER, loop_token
from eagle_node.registry.names import BlobRef, ImageReference, Repository, Route, Tag
from eagle_node.registry.responses import BlobPermission
from tests.unit.proxy.builders import Start

DIGEST = digest_of(b"blob")
HEX = DIGEST[7:]
BASE = "http://registry.test:5000"
REGISTRY = RegistryConfig(name="registry.test", url=BASE)
REPOSITORY = Repository(REGISTRY.name, "team/app")


def route_of(method: str, url: str, *patterns: str) -> Route | None:
    rules = UrlRules(Config(registry=(REGISTRY,), p2p_url_pattern=patterns))
    registry = rules.registry_at(parsed := URL(url, encoded=True))
    return None if registry is None else rules.route_at(registry, method, parsed)


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize(
    "route", [BlobRef(REPOSITORY, DIGEST), ImageReference(REPOSITORY, Tag("1"))]
)
def test_blobs_and_manifests_of_a_configured_registry_are_served(method: str, route: Route) -> None:
    assert route_of(method, BASE + route.path) == route


@pytest.mark.parametrize(
    ("method", "url"),
    [
        ("POST", f"{BASE}/v2/app/blobs/{DIGEST}"),
        ("PUT", f"{BASE}/v2/app/manifests/latest"),
        ("DELETE", f"{BASE}/v2/app/manifests/latest"),
        ("HEAD", f"{BASE}/files/{HEX}"),
        ("GET", f"{BASE}/v2/"),
        ("GET", f"{BASE}/v2/app/blobs/sha256:short"),
        ("GET", f"{BASE}/elsewhere/{HEX}"),
        *(("GET", f"{BASE}/files/{name}") for name in ("latest.tar", f"{HEX}0", HEX[:-1])),
        ("GET", f"http://registry.test/v2/app/blobs/{DIGEST}"),
        ("GET", f"https://registry.test:5000/v2/app/blobs/{DIGEST}"),
        ("GET", f"http://other.test:5000/v2/app/blobs/{DIGEST}"),
        ("GET", f"http://other.test/files/{HEX}"),
    ],
)
def test_other_methods_paths_and_servers_are_forwarded(method: str, url: str) -> None:
    assert route_of(method, url, "/files/") is None


@pytest.mark.parametrize(
    ("pattern", "path"),
    [("/files/", f"/files/{HEX}.tar?sig=a%2Fb"), ("/(?P<digest>[0-9a-f]+)$", f"/{'f' * 64}/{HEX}")],
)
def test_a_pattern_names_a_blob_by_the_hex_digits_in_its_url(pattern: str, path: str) -> None:
    """It is fetched from where it was asked for, query included."""
    route = route_of("GET", BASE + path, pattern)
    assert isinstance(route, BlobRef)
    assert (route.digest, route.path) == (DIGEST, path)


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_a_write_changes_its_route_at_every_alias_of_the_registry(method: str) -> None:
    rules = UrlRules(Config(registry=(REGISTRY, RegistryConfig(name="alias.test", url=BASE))))
    url, names = URL(f"{BASE}/v2/app/manifests/1"), ("alias.test", "registry.test")
    routes = [ImageReference(Repository(name, "app"), Tag("1")) for name in names]
    assert rules.writes_at("alias.test", method, url) == routes
    assert rules.writes_at("alias.test", "GET", url) == []
    assert rules.writes_at("alias.test", method, URL(f"{BASE}/elsewhere")) == []


async def test_a_blobs_head_is_answered_by_the_node_if_the_registry_is_unreachable(
    start: Start,
) -> None:
    proxy = await start(registry=(RegistryConfig(name="down.test", url="http://127.0.0.1:1"),))
    proxy.node.origins.head = BlobPermission(size=7)
    answer = await proxy.get(f"http://127.0.0.1:1/v2/app/blobs/{DIGEST}", "HEAD")
    assert (answer.status, answer.headers["Content-Length"]) == (200, "7")


@pytest.mark.parametrize(("cluster", "status"), [("own", 502), ("other", 200)])
async def test_a_node_of_the_same_cluster_is_only_forwarded(
    start: Start, cluster: str, status: int
) -> None:
    """The registry is down, so only the node itself can answer."""
    registry = RegistryConfig(name="down.test", url="http://127.0.0.1:1")
    proxy = await start(cluster="own", registry=(registry,))
    proxy.node.origins.head = BlobPermission(size=7)
    headers = {LOOP_HEADER: loop_token(Config(cluster=cluster))}
    answer = await proxy.get(f"{registry.url}/v2/app/blobs/{DIGEST}", "HEAD", **headers)
    assert answer.status == status
