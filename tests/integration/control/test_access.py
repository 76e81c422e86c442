"""Who may do what through the control API, and reloads of the configuration."""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path

import pytest
from yarl import URL

from eagle_node.api.routes import PUBLIC_PATHS, ROUTES
from eagle_node.config.shared import SharedSettings, write_settings
from tests.integration.cluster.hosts import settings_of
from tests.support import MIB, http, write
from tests.support.fleet import change_setting, until_converged
from tests.support.node import ANY_PORT, EAGLE_NODE, ELECTED, Node, cluster_key, eagle_node
from tests.support.process import CommandFailed, run
from tests.support.pulls import blob_url, pull_blob
from tests.support.site import scripted_site
from tests.support.waiting import until_value


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


async def test_the_metrics_listener_serves_metrics_and_health_checks_only(tmp_path: Path) -> None:
    token = write(tmp_path / "token", "secret")
    async with eagle_node(
        tmp_path, "--metrics-listen=0.0.0.0:0", f"--api-token-file={token}"
    ) as node:
        url = f"http://127.0.0.1:{node.port('metrics')}"
        for route in ROUTES:
            path = route.path_with({"digest": "d", "action": "pin", "job": "1", "rollout": "1"})
            for prefix in ("", "/v1/nodes/127.0.0.1"):
                answer = await http.request(
                    route.method, url + prefix + path, headers=bearer("secret")
                )
                assert answer.status == (200 if prefix + path in PUBLIC_PATHS else 404), path
        metrics = await http.get(f"{url}/metrics", headers={"Accept-Encoding": "identity"})
        assert "eagle_cache_used_bytes" in metrics.text
        assert (await http.get(f"{url}/readyz")).json()["problems"] == []


async def test_the_relay_reaches_routes_of_the_control_api_only(tmp_path: Path) -> None:
    """Beside them, the other node's port has its tracker, which hands out passwords of jobs."""
    async with scripted_site(tmp_path, *cluster_key(tmp_path / "key")) as here:
        hub = await here.node("hub", *ELECTED, "--name=hub")
        node = await here.node("node", f"--join=127.0.0.1:{hub.port('gossip')}")
        await until_converged(hub, node)
        relay = f"{node.api_url}/v1/nodes/hub"
        assert (await http.get(f"{relay}/v1/status")).json()["node"]["name"] == "hub"
        for up in ("..", "%2e%2e", "%252e%252e", "v1/status/../../..", "..%2f..", "/"):
            for path in ("v1/summaries", "v1/keys/nodes"):
                answer = await http.get(URL(f"{relay}/{up}/{path}", encoded=True))
                assert answer.status == 404, (up, path)
        for digest in ("..", "..%2f..%2f..%2fv1%2fholders%2fcount%3f"):
            url = URL(f"{relay}/v1/blobs/{digest}/pin", encoded=True)
            answer = await http.request("POST", url, json={})
            assert (answer.status, "digest" in answer.json()["detail"]) == (400, True)


async def test_commands_find_address_and_token_in_the_configuration(tmp_path: Path) -> None:
    write(tmp_path / "token", "secret")
    config = write(tmp_path / "config.toml", 'data-dir = "data"\napi-token-file = "token"\n')
    environment = {"EAGLE_NODE_CONFIG": str(config)}
    async with eagle_node(tmp_path, f"--config={config}"), scripted_site(tmp_path) as other:
        assert "ready" in (await run([*EAGLE_NODE, "status"], env=environment)).stdout
        await run([*EAGLE_NODE, "images"], env=environment)
        with pytest.raises(CommandFailed):
            await run([*EAGLE_NODE, "status", "--api", other.registry.url], env=environment)
        assert other.registry.authorizations == [None]


async def test_sighup_applies_what_it_can_and_names_what_needs_a_restart(tmp_path: Path) -> None:
    token = write(tmp_path / "token", "old")
    config = write(tmp_path / "config.toml", "")
    async with eagle_node(tmp_path, f"--config={config}", f"--api-token-file={token}") as node:

        async def reload(text: str, logged: str) -> list[str]:
            """The problems of the configuration afterwards."""
            config.write_text(text)
            node.process.signal(signal.SIGHUP)
            await node.until_logged(logged)
            status = (await http.get(f"{node.api_url}/v1/status", headers=bearer("new"))).json()
            assert status["cache"]["limit_bytes"] == 10**9
            return [
                each["text"] for each in status["problems"] if each["subject"] == "configuration"
            ]

        token.write_text("new")
        valid = 'cache-size = "1GB"\nupload-limit = "5MB"\n'
        problems = await reload(valid + 'zone = "z"\n', "applied cache-size, upload-limit")
        assert problems == ["a restart is needed for zone"]
        assert (await http.get(f"{node.api_url}/v1/status", headers=bearer("old"))).status == 401
        assert "cache-sise" in (await reload("cache-sise = 1\n", "not reloaded"))[0]
        assert await reload(valid, "applied no change") == []


async def test_a_cache_size_below_the_pins_holds_up_no_other_change(tmp_path: Path) -> None:
    """The cluster may set a size that is too small for the pins or replicas of one host."""
    file = write(tmp_path / "config.toml", 'cache-size = "1GB"')
    async with scripted_site(tmp_path, f"--config={file}") as here:
        node = await here.node("a")
        digest = here.registry.add_random(2 * MIB)
        await pull_blob(node, digest)
        url = f"{node.api_url}/v1/blobs/{digest}"
        await until_value(
            partial(http.request, "POST", f"{url}/pin", json={}), lambda x: x.status == 200
        )

        write(file, 'cache-size = "1MB"\nupload-limit = "5MB"')
        node.process.signal(signal.SIGHUP)
        await node.until_logged("applied upload-limit")
        status = await node.api("/v1/status")
        assert status["cache"]["limit_bytes"] == 10**9
        assert "cache-size is not applied: pinned blobs hold" in str(status["problems"])

        write(file, 'cache-size = "1MB"\ndefault-registry = "ghcr.io"')
        node.process.signal(signal.SIGHUP)
        await node.until_logged("advertising", count=2)
        status = await node.api("/v1/status")
        assert status["cache"]["limit_bytes"] == 10**9
        assert "cache-size is not applied" in str(status["problems"])

        assert (await http.request("POST", f"{url}/unpin", json={})).status == 200
        node.process.signal(signal.SIGHUP)
        status = await node.until_status(lambda now: now["cache"]["limit_bytes"] == 10**6)
        assert "cache-size is not applied" not in str(status["problems"])


COUNTS_NODES = """
import gc, runpy, signal, sys

def count(*_):
    gc.collect()
    gc.unfreeze()
    found = sum(type(each).__name__ == "Parts" for each in gc.get_objects())
    print(f"nodes in memory: {found}.", file=sys.stderr, flush=True)

signal.signal(signal.SIGUSR1, count)
runpy.run_module("eagle_node", run_name="__main__")
"""


@pytest.mark.parametrize("is_elected", [False, True], ids=["alone", "elected"])
async def test_a_node_that_starts_again_frees_its_former_parts(
    tmp_path: Path, is_elected: bool
) -> None:
    """Each has the names of all cached blobs and images."""
    file = write(tmp_path / "config.toml", "")
    flags = (*ELECTED, *cluster_key(tmp_path / "key")) if is_elected else ()
    async with scripted_site(tmp_path, f"--config={file}", *flags) as here:
        node = await here.node("a", program=(sys.executable, "-c", COUNTS_NODES))
        for count in (2, 3):
            await pull_blob(node, here.registry.add_random(MIB, seed=count))
            write(file, f"tag-ttl = {count}")
            node.process.signal(signal.SIGHUP)
            await node.until_logged("advertising", count=count)
            await node.status()
        node.process.signal(signal.SIGUSR1)
        await node.until_logged("nodes in memory")
        assert "nodes in memory: 1." in node.log()


async def test_a_change_of_the_registries_waits_for_the_running_pull(tmp_path: Path) -> None:
    file = write(tmp_path / "config.toml", "")
    async with scripted_site(tmp_path, f"--config={file}") as here:
        node = await here.node("a")
        digest = here.registry.add_random(64 * MIB)
        async with http.client() as session, session.get(blob_url(node, digest)) as response:
            first = await response.content.readexactly(MIB)
            write(file, 'default-registry = "ghcr.io"')
            node.process.signal(signal.SIGHUP)
            await node.until_logged("default-registry will change when no pull runs")
            await node.until_cached(1)
            assert "starts again" not in node.log()
            assert first + await response.content.read() == here.registry.content(digest)
        await node.until_logged("the node starts again to apply default-registry")
        await pull_blob(node, digest)
        assert here.registry.sent(digest) == 64 * MIB


async def test_a_client_that_connects_while_the_node_starts_again_is_served(tmp_path: Path) -> None:
    """An unfinished request to the API delays the stop of the proxy."""
    file = write(tmp_path / "config.toml", "")
    async with eagle_node(tmp_path / "a", f"--config={file}") as node:
        _, unfinished = await asyncio.open_connection("127.0.0.1", URL(node.api_url).port)
        with closing(unfinished):
            unfinished.write(
                b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n"
            )
            await node.status()
            write(file, 'default-registry = "ghcr.io"')
            node.process.signal(signal.SIGHUP)
            await node.until_logged("starts again")
            reader, writer = await asyncio.open_connection("127.0.0.1", URL(node.proxy_url).port)
        with closing(writer):
            await node.until_logged("advertising", count=2)
            writer.write(b"GET /unknown HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 404")


async def test_the_node_does_not_start_again_before_the_first_request(tmp_path: Path) -> None:
    """A spare connection, which never gets a request, delays that only for a while."""
    file = write(tmp_path / "config.toml", "")
    async with eagle_node(tmp_path / "a", f"--config={file}") as node:
        reader, writer = await asyncio.open_connection("127.0.0.1", URL(node.proxy_url).port)
        _, spare = await asyncio.open_connection("127.0.0.1", URL(node.proxy_url).port)
        with closing(writer), closing(spare):
            await http.get(f"{node.proxy_url}/unknown")  # the earlier connections are accepted now
            write(file, 'default-registry = "ghcr.io"')
            node.process.signal(signal.SIGHUP)
            await node.until_logged("will change when no pull runs")
            await node.status()
            writer.write(b"GET /unknown HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 404")
            await node.until_logged("starts again")


async def test_settings_of_the_api_outlast_a_change_of_other_options(tmp_path: Path) -> None:
    file = write(tmp_path / "config.toml", "")
    changed = {"cache-size": "30GB", "upload-limit": "5MB", "download-limit": "7MB"}
    async with eagle_node(tmp_path, f"--config={file}") as node:
        for key, value in changed.items():
            await change_setting(node, key, value)
        write(file, 'default-registry = "ghcr.io"')
        node.process.signal(signal.SIGHUP)
        await node.until_logged("the node starts again to apply default-registry")
        assert (await settings_of(node)).items() >= changed.items()


async def test_the_clusters_settings_stay_until_a_new_data_dir_is_in_use(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    write_settings(tmp_path / "data", SharedSettings().changed(options={"cache-size": "99GB"}))
    file = write(tmp_path / "config.toml", 'data-dir = "data"')
    flags = (f"--config={file}", *ELECTED, *cluster_key(tmp_path / "key"))
    argv = [*EAGLE_NODE, "run", "--advertise=127.0.0.1", *ANY_PORT, *flags]
    async with aclosing(Node(tmp_path, argv, host="127.0.0.1", namespace=None, env=None)) as node:
        await node.start()
        write(file, 'data-dir = "larger-disk"')
        node.process.signal(signal.SIGHUP)
        await node.until_logged("a restart is needed for data-dir")
        assert (await settings_of(node))["cache-size"] == "99GB"
