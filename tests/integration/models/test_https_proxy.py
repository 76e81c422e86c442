"""Clients without a setting for the hub's URL, whose HTTPS proxy is the node."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.values import digest_of
from tests.integration.models.builders import (
    FILES,
    MODEL,
    OLD,
    READER,
    SIZE,
    WEIGHTS,
    Mirrors,
    ask,
    with_tree_of_the_hub,
)
from tests.support import MIB, http, write
from tests.support.certificates import trusted_ca
from tests.support.hub import TOKEN, running_hub
from tests.support.model_clients import HubError, HuggingFace, files_in
from tests.support.node import PATIENT, UNMEASURED, Node, cluster_key, eagle_node
from tests.support.origin import NAME, scripted_origin
from tests.support.registry import free_port

PUBLIC = "https://huggingface.co"


@dataclass(frozen=True)
class Host:
    """A node that intercepts the public hub's name, and the certificate of its CA."""

    node: Node
    ca: Path
    endpoint: str

    def client(self, version: str = "newest", **env: str) -> HuggingFace:
        """huggingface_hub, which knows the node only as its proxy."""
        env |= {"HTTPS_PROXY": self.node.proxy_url, "NO_PROXY": "127.0.0.1"}
        env |= {"SSL_CERT_FILE": str(self.ca), "REQUESTS_CA_BUNDLE": str(self.ca)}
        return HuggingFace(self.node.directory / "hf", self.endpoint, version, env=env)

    async def get(self, path: str, **options: Any) -> http.Response:
        """A request for a path of the hub."""
        context = ssl.create_default_context(cafile=self.ca)
        url = self.endpoint + path
        return await http.get(url, proxy=self.node.proxy_url, ssl=context, **options)


def registry_table(name: str, url: str) -> str:
    return f'[[registry]]\nname = "{name}"\nurl = "{url}"\n'


@asynccontextmanager
async def hosts(
    directory: Path,
    count: int,
    *flags: str,
    prefix: str = "",
    has_root: bool = False,
    rules: str = "",
) -> AsyncIterator[tuple[Mirrors, list[Host]]]:
    """The tests' hub stands in for the public one. Its URL has the path ``prefix``.

    With ``has_root`` the node adds that path; otherwise the clients do. ``rules`` is more TOML
    for its ``[[registry]]``.
    """
    async with running_hub(prefix=prefix) as hub, AsyncExitStack() as stack:
        hub.commit(MODEL, FILES)
        base = hub.url if has_root else hub.url.removesuffix(prefix)
        config = write(directory / "node.toml", registry_table("huggingface.co", base) + rules)
        flags += (*hub.flags, f"--config={config}", *cluster_key(directory / "key"))
        here = Mirrors(directory, hub, (*flags, PATIENT, UNMEASURED), stack, [])
        found = []
        for name in (f"host-{number}" for number in range(count)):
            ca = await trusted_ca(config, directory / name / "data")
            found.append(Host(await here.add(name), ca, PUBLIC if has_root else PUBLIC + prefix))
        yield here, found
        for node in here.nodes:
            assert "Traceback" not in node.log(), node.log()


@pytest.mark.parametrize("version", ["newest", OLD])
async def test_the_hub_sends_a_model_once_and_a_new_host_gets_it_in_an_outage(
    tmp_path: Path, version: str
) -> None:
    async with hosts(tmp_path, 3) as (here, (first, second, third)):
        for host in (first, second):
            assert files_in(await host.client(version).snapshot(MODEL)) == FILES
        assert here.hub.sent == SIZE
        here.hub.status = 503
        assert files_in(await third.client(version).snapshot(MODEL)) == FILES


@pytest.mark.parametrize(("prefix", "has_root"), [("", False), ("/hub", False), ("/hub", True)])
async def test_redirects_and_pages_lead_to_the_url_that_the_client_uses(
    tmp_path: Path, prefix: str, has_root: bool
) -> None:
    async with hosts(tmp_path, 1, prefix=prefix, has_root=has_root) as (here, (host,)):
        client = host.client()
        assert await client.content(MODEL, WEIGHTS) == FILES[WEIGHTS]
        listing = f"[each.path for each in hub.list_repo_tree({MODEL!r}, recursive=1, expand=1)]"
        assert set(await client.call(listing)) == {*FILES, "onnx"}
        assert (await host.get(f"/{MODEL}/resolve/main/{WEIGHTS}")).body == FILES[WEIGHTS]
        assert here.hub.sent == len(FILES[WEIGHTS])


async def test_a_client_that_insists_on_xet_gets_its_terms_through_the_proxy(
    tmp_path: Path,
) -> None:
    async with hosts(tmp_path, 1, "--log-level=debug") as (here, (host,)):
        client = await with_tree_of_the_hub(host.client(), here.hub.url)
        assert files_in(await client.snapshot(MODEL)) == FILES
        assert "/xet/terms/" in host.node.log()


async def test_a_cached_file_stays_gated_and_errors_are_those_of_the_hub(tmp_path: Path) -> None:
    async with hosts(tmp_path, 1) as (here, (host,)):
        here.hub.commit(MODEL, {}, access="gated")
        path = f"/{MODEL}/resolve/main/{WEIGHTS}"
        assert (await host.get(path, headers=READER)).body == FILES[WEIGHTS]
        with pytest.raises(HubError, match="GatedRepoError"):
            await host.client().content(MODEL, WEIGHTS)
        with pytest.raises(HubError, match="EntryNotFoundError"):
            await host.client(HF_TOKEN=TOKEN).content(MODEL, "absent.json")


async def test_the_hub_itself_judges_a_login_that_the_node_does_not_know(tmp_path: Path) -> None:
    """The node's own requests have no cookie, so the hub refuses them."""
    async with hosts(tmp_path, 1) as (here, (host,)):
        here.hub.commit(MODEL, {}, access="private")
        here.hub.readers.add("token=of-a-session")
        path = f"/{MODEL}/resolve/main/config.json"
        found = await host.get(path, headers={"Cookie": "token=of-a-session"})
        assert (found.status, found.body) == (200, FILES["config.json"])
        await host.node.until_status(lambda now: "sends a cookie" in str(now["problems"]))
        assert (await host.get(path)).status == 401
        here.hub.status = 503
        assert (await host.get(path, headers={"Cookie": "token=of-a-session"})).status == 503


async def test_a_repository_is_found_as_soon_as_it_exists(tmp_path: Path) -> None:
    async with hosts(tmp_path, 1) as (here, (host,)):
        for headers, refusal in (({}, 401), (READER, 404)):
            path = f"/api/models/Team/new-{refusal}"
            assert (await host.get(path, headers=headers)).status == refusal
            here.hub.commit(f"Team/new-{refusal}", {"a": b"a"})
            assert (await host.get(path, headers=headers)).status == 200


async def test_an_excluded_repository_is_only_forwarded(tmp_path: Path) -> None:
    async with hosts(tmp_path, 1, rules='exclude = ["datasets/*"]') as (here, (host,)):
        here.hub.commit("datasets/Team/secret", {"a.csv": b"secret"})
        for path in 2 * [
            "/datasets/Team/secret/resolve/main/a.csv",
            f"/{MODEL}/resolve/main/README.md",
        ]:
            assert (await host.get(path)).status == 200
        assert here.hub.sent == 2 * len(b"secret") + len(FILES["README.md"])


async def test_a_repository_may_be_named_as_the_nodes_xet_server(tmp_path: Path) -> None:
    async with hosts(tmp_path, 1) as (here, (host,)):
        here.hub.commit("xet/v1", {"a": b"a"})
        assert (await host.get("/xet/v1/resolve/main/a")).body == b"a"


async def test_a_browser_and_a_registry_client_get_the_hubs_own_answers(tmp_path: Path) -> None:
    async with hosts(tmp_path, 1) as (here, (host,)):
        path = f"/{MODEL}/resolve/main/{WEIGHTS}"
        page = {"Sec-Fetch-Site": "same-origin"}
        found = await host.get(path, headers=page, allow_redirects=False)
        assert found.headers["Location"].startswith(here.hub.storage_url)
        here.hub.requests.clear()
        await host.get("/v2/team/resolve/manifests/latest")
        assert all("/v2/team/resolve/manifests/" in each for each in here.hub.requests)


async def test_a_client_reads_its_own_upload_at_once(tmp_path: Path) -> None:
    async with hosts(tmp_path, 1, "--tag-ttl=3600") as (_, (host,)):
        client = host.client(HF_TOKEN=TOKEN)
        assert await client.content(MODEL, "config.json") == FILES["config.json"]
        upload = f"repo_id={MODEL!r}, path_in_repo='config.json', path_or_fileobj=b'New'"
        await client.call(f"hub.upload_file({upload})")
        assert (
            await replace(client, home=tmp_path / "other").content(MODEL, "config.json") == b"New"
        )


async def test_a_seeder_may_have_a_host_of_its_own_cluster_as_its_proxy(tmp_path: Path) -> None:
    """Only that host reaches the origins. It must not ask the seeder for the seeder's requests."""
    proxy = f"127.0.0.1:{free_port()}"
    async with running_hub() as hub, scripted_origin() as origin:
        hub.commit(MODEL, FILES)
        urls = {"huggingface.co": hub.url, NAME: origin.url}
        tables = "".join(registry_table(name, url) for name, url in urls.items())
        config = write(tmp_path / "gateway.toml", tables)
        ca = await trusted_ca(config, tmp_path / "gateway" / "data")
        flags = (*cluster_key(tmp_path / "key"), PATIENT, UNMEASURED)
        env = {"HTTPS_PROXY": f"http://{proxy}", "SSL_CERT_FILE": str(ca)}
        own = (f"--config={config}", f"--proxy-listen={proxy}", *hub.flags)
        async with (
            eagle_node(tmp_path / "seeder", *flags, env=env) as seeder,
            eagle_node(tmp_path / "gateway", *flags, *own, *seeder.pins),
            asyncio.timeout(30),
        ):
            assert (await ask(seeder, f"main/{WEIGHTS}")).body == FILES[WEIGHTS]
            layer = origin.add_random(3 * MIB)
            found = await http.get(f"{seeder.proxy_url}/v2/team/app/blobs/{layer}?ns={NAME}")
            assert digest_of(found.body) == layer
            assert origin.sent(layer) == 3 * MIB
