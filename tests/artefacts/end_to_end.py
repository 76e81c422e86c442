"""The end-to-end test of every artefact. It uses each bundled native library."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path

from eagle_node import __version__
from tests.support import KIB, MIB
from tests.support.browser import admitted, page_shows, served
from tests.support.bucket import BUCKET, has_layers, s3_server
from tests.support.clients import Route, skopeo
from tests.support.collector import collector
from tests.support.images import files_image
from tests.support.node import ANY_PORT, Node, cluster_key
from tests.support.origin import NAME
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, traffic
from tests.support.site import site
from tests.support.terminal import terminal

FIRST_START_S = 60.0
"""Timeout of a first start, in which a portable artefact unpacks itself on a busy machine."""


async def check_program(program: Sequence[str], directory: Path, *, user: int = 0) -> None:
    """Two nodes, a registry, a bucket and a client. Raise `AssertionError` on failure.

    ``directory`` is empty and has the same path in the file system of ``program``, which runs as
    ``user``.
    """
    output = (await run([*program, "version"], timeout=FIRST_START_S)).stdout
    assert output.partition("+")[0].split() == ["eagle-node", __version__], output
    image = files_image(directory / "image", (4 * MIB, MIB, 64 * KIB))
    key = cluster_key(directory / "cluster.key")
    for name in ("one", "two"):
        (directory / name).mkdir()
    for name in ("one", "two", "cluster.key"):
        os.chown(directory / name, user, user)
    await _check_schemes(program, directory / "one" / "other")
    async with s3_server() as s3, collector() as traces, site(directory, *key, image=image) as here:
        store = f"--blob-store=s3://{BUCKET}/images?endpoint={s3}&allow_http=true&region=us-east-1"
        one = await here.node("one", "--role=proxy,peer,seeder,tracker", store, program=program)
        two = await here.node("two", *one.pins, f"--otlp-endpoint={traces.url}", program=program)
        async with skopeo(
            directory / "client", Route(name=NAME, mirror=two.proxy_address)
        ) as client:
            assert await client.pull(f"{NAME}/{REPOSITORY}:latest") == image.digest
        counters, size = await traffic(two), sum(blob.size for blob in image.layers)
        assert counters["registry_bytes"] < size <= counters["peer_download_bytes"], counters
        sent = await here.registry.blob_requests()
        assert {sent[blob.digest] for blob in image.layers} == {1}, sent
        node_id = (await two.status())["node"]["id"]
        await traces.wait("client request", node=node_id)
        output = (await run([*program, "status", "--api", two.api_url], timeout=60)).stdout
        assert node_id[:8] in output, output
        await _check_dashboard(program, two, directory)
        assert await one.terminate() == 0, one.process.log_tail()
        assert await has_layers(s3, image), "a layer is not in the bucket"
    await _check_demo(program)


async def _check_demo(program: Sequence[str]) -> None:
    """The demo shows BitTorrent wherever libtorrent has a build, so the artefact must have it."""
    python = json.loads((await run([*program, "version", "--json"], timeout=60)).stdout)["python"]
    done = await run([*program, "demo", "--nodes", "2", "--size", "2M", "--json"], timeout=180)
    transports = [each["transport"] for each in json.loads(done.stdout)["runs"]]
    assert transports == (["http", "bittorrent"] if python.startswith("3.13.") else ["http"])


async def _check_dashboard(program: Sequence[str], node: Node, directory: Path) -> None:
    """Check the dashboard in a terminal and in a browser, where each page is a subprocess."""
    dashboard = [*program, "tui", "--api", node.api_url]
    async with terminal(directory, dashboard) as screen:
        await screen.shows("● connected", "clients pulled")
        await screen.type("q")
        await screen.shows("[0]")
    web = [*dashboard, "--web", "127.0.0.1:0"]
    async with served(web, log=directory / "web.log") as address, admitted(*address) as (page, _):
        await page_shows(page, address[0], "clients pulled")


async def _check_schemes(program: Sequence[str], data: Path) -> None:
    """Check that every storage driver is found by name."""
    message = ""
    try:
        await run(
            [*program, "run", *ANY_PORT, "--blob-store", "nowhere://x", "--data-dir", str(data)]
        )
    except CommandFailed as error:
        message = str(error)
    assert "there is no driver for nowhere://" in message, message
    for scheme in ("az", "file", "gs", "memory", "s3"):
        assert f"{scheme}://" in message, message
