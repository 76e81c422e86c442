"""``eagle-node demo``: a registry and some nodes on loopback, and one image pulled through all."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import time
from asyncio.subprocess import DEVNULL, Process
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from msgspec import Struct
from rich import box
from rich.console import Console
from rich.table import Table

from eagle_node.api.client import ApiClient
from eagle_node.api.schema import TrafficStatus
from eagle_node.cli.demo_registry import REPOSITORY, TAG, DemoRegistry
from eagle_node.cli.download_image import Fetcher, blob_source, resolve_image
from eagle_node.cli.node_api import read_ports
from eagle_node.cli.output import Exit, new_console, own_command, print_json
from eagle_node.cli.run import until_signal
from eagle_node.common.errors import StartError, Unavailable, UsageError
from eagle_node.common.net import Address, bound_address, listen_tcp
from eagle_node.common.tasks import background, map_concurrently
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, short_digest
from eagle_node.config.config import ENVIRONMENT_PREFIX
from eagle_node.registry.names import ImageReference, Repository, Tag
from eagle_node.security.cluster_key import create_key_file

_REPOSITORY = Repository("registry.demo", REPOSITORY)
_NODES = 3
WAVE_NODES = 12
_WAVE_S = 20
"""With ``--tui`` the registry needs so long for the image."""
_ARRIVAL_S = 0.7
"""With ``--tui`` the nodes start to pull one after the other, so far apart."""
_ZONES = ("paris", "oslo", "lima")
_SLOW_SHARE = 0.65
"""Both limits of one node, as a share of the registry's rate."""
_FAST_SHARE = 4
"""The upload limit of the others. So the tracker knows who is slow, and late nodes catch up."""
_START_TIMEOUT_S = 120
_STOP_TIMEOUT_S = 10
"""Time between SIGTERM and SIGKILL."""
_LOOPBACK = (
    *("--advertise", "127.0.0.1", "--bind", "127.0.0.1"),
    *("--proxy-listen", "127.0.0.1:0", "--api-listen", "127.0.0.1:0"),
    *("--torrent-port", "0"),
    *("--seeder-port", "0", "--peer-port", "0"),
)


class DemoPull(Struct, frozen=True):
    """A completed, verified pull through one node."""

    name: str
    manifest: Digest
    sizes: Mapping[Digest, int]
    """Bytes received per blob."""
    seconds: float
    traffic: TrafficStatus
    """As the node reports it after all pulls."""


def demo(arguments: argparse.Namespace) -> Exit:
    """Run the demo; exits with 0 if it finds no `faults`. A failed start raises `StartError`."""
    if arguments.tui and (arguments.json or not sys.stdout.isatty()):
        raise UsageError(
            "--tui needs a terminal, and excludes --json; without it a table is printed"
        )
    arguments.nodes = arguments.nodes or (WAVE_NODES if arguments.tui else _NODES)
    console = new_console(stderr=arguments.json)
    directory = Path(tempfile.mkdtemp(prefix="eagle-node-demo-"))
    try:
        work = (_demo_in_dashboard if arguments.tui else _demo)(arguments, directory, console)
        return asyncio.run(until_signal(work, on_sigterm=Exit.FAILURE, on_sighup=Exit.FAILURE))
    finally:
        if arguments.keep:
            console.print(f"data and logs are kept in {directory}", soft_wrap=True)
        else:
            shutil.rmtree(directory, ignore_errors=True)


async def _demo(arguments: argparse.Namespace, directory: Path, console: Console) -> Exit:
    console.print("making an image …")
    registry = await asyncio.to_thread(DemoRegistry, directory, arguments.size)
    size = format_size(registry.size)
    layers = len(registry.sizes) - 1
    console.print(f"image: {size} in {layers} layers, sha256:{short_digest(registry.digest)}…")
    transports = [arguments.transport] if arguments.transport else ["http", "bittorrent"]
    if not arguments.transport and find_spec("libtorrent") is None:
        console.print("only the transport http is shown: libtorrent has no build for this Python")
        transports = ["http"]
    runs = []
    found: list[str] = []
    for transport in transports:
        console.print(f"--transport {transport}: {arguments.nodes} nodes pull it at once …")
        registry.sent.clear()
        pulls = await _run_wave(registry, arguments, directory / transport, transport)
        console.print(_table(registry, pulls))
        found += faults(registry, pulls)
        runs.append(_document(transport, registry, pulls))
    if arguments.json:
        image = {"digest": registry.digest, "size_bytes": registry.size, "blobs": layers + 1}
        print_json({"image": image, "runs": runs, "faults": found})
    for fault in found:
        console.print(f"error: {fault}", style="bold red")
    if found:
        return Exit.FAILURE
    result = "all digests match, and the registry sent each layer once for all of them."
    console.print(f"{arguments.nodes} nodes have {size} each, {result}", style="bold green")
    return Exit.OK


async def _run_wave(
    registry: DemoRegistry, arguments: argparse.Namespace, directory: Path, transport: str
) -> list[DemoPull]:
    async with registry.served() as url, AsyncExitStack() as stack:
        flags = ["--registry", f"{_REPOSITORY.registry}={url}", "--transport", transport]
        start = partial(_start_node, stack, own_command())
        if arguments.keep:
            flags += ["--log-level", "debug"]
        first = await start(directory / "node-1", flags)  # it has every role
        address = f"127.0.0.1:{first['peer']}"
        flags += ["--role", "proxy,peer", "--seeder", address, "--tracker", f"http://{address}"]
        homes = [directory / f"node-{number}" for number in range(2, arguments.nodes + 1)]
        others = await map_concurrently(partial(start, flags=flags), homes, limit=len(homes))
        return await _pull_through([first, *others])


async def _demo_in_dashboard(
    arguments: argparse.Namespace, directory: Path, console: Console
) -> Exit:
    from eagle_tui.app import Dashboard
    from eagle_tui.pages import PAGES

    console.print(f"making an image, and starting {arguments.nodes} nodes …")
    flags = ["--transport", arguments.transport or "http"]
    if arguments.keep:
        flags += ["--log-level", "debug"]
    async with (
        slow_wave(own_command(), directory, arguments.size, arguments.nodes, flags) as wave,
        ApiClient(wave.api_url) as api,
    ):
        dashboard = Dashboard(api, PAGES, first_page="rollouts")

        def end_at_failure(pulls: asyncio.Task[list[DemoPull]]) -> None:
            if not pulls.cancelled() and pulls.exception() is not None:
                dashboard.exit()

        wave.pulls.add_done_callback(end_at_failure)
        await dashboard.run_async()
        if wave.pulls.done():
            console.print(_table(wave.registry, wave.pulls.result()))
    return Exit.OK


class Wave(Struct, frozen=True):
    """A running wave."""

    registry: DemoRegistry
    api_url: str
    """Of the first node."""
    pulls: asyncio.Task[list[DemoPull]]


@asynccontextmanager
async def slow_wave(
    program: Sequence[str], directory: Path, size: int, nodes: int, flags: Sequence[str] = ()
) -> AsyncIterator[Wave]:
    """A cluster with a key and zones pulls an image from a slow registry. One node is slower.

    The image has one layer, and so one tree. ``program`` starts eagle-node. Raises `StartError`.
    """
    rate = size // _WAVE_S
    registry = await asyncio.to_thread(DemoRegistry, directory, size, shares=[1.0], rate=rate)
    await asyncio.to_thread(create_key_file, directory / "cluster.key")
    with listen_tcp(Address("127.0.0.1", 0), flag="--peer-port") as listener:
        seeder = bound_address(listener)
    async with registry.served() as url, AsyncExitStack() as stack:
        flags = [*flags, "--registry", f"{_REPOSITORY.registry}={url}", "--cluster", "demo"]
        flags += ["--cluster-key-file", str(directory / "cluster.key"), "--join", str(seeder)]

        async def start(number: int, until: AsyncExitStack) -> dict[str, int]:
            zone = _ZONES[number * len(_ZONES) // nodes]
            name = f"{zone}-{number + 1:02d}"
            own = ["--name", name, "--zone", zone, "--role", "proxy,peer"]
            own += ["--upload-limit", str(rate * _FAST_SHARE)]
            if number == 0:
                own += ["--role", "seeder,tracker", "--peer-port", str(seeder.port)]
            elif number == nodes // 2:
                slow = str(int(rate * _SLOW_SHARE))
                own += ["--download-limit", slow, "--upload-limit", slow]
            return await _start_node(until, program, directory / name, [*flags, *own])

        first = await start(0, stack)
        others = [AsyncExitStack() for _ in range(1, nodes)]
        stack.push_async_callback(lambda: asyncio.gather(*(each.aclose() for each in others)))
        ports = [first]
        ports += await map_concurrently(
            lambda number: start(number, others[number - 1]), range(1, nodes), limit=nodes
        )
        async with background(_pull_through(ports, _ARRIVAL_S), name="pulls") as pulls:
            yield Wave(registry, f"http://127.0.0.1:{ports[0]['api']}", pulls)


async def _start_node(
    stack: AsyncExitStack, program: Sequence[str], home: Path, flags: Sequence[str]
) -> dict[str, int]:
    """Run a node until ``stack`` closes. Returns its ports once it is ready, or `StartError`."""
    await asyncio.to_thread(home.mkdir, parents=True)
    data = home / "data"
    log = home / "node.log"
    argv = [*program, "run", "--data-dir", str(data), *_LOOPBACK, *flags]
    # The variables of this program are meant for another node.
    env = {
        key: value for key, value in os.environ.items() if not key.startswith(ENVIRONMENT_PREFIX)
    }
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=DEVNULL, stdout=output, stderr=output, env=env, start_new_session=True
        )
    stack.push_async_callback(_stop, process)
    try:
        async with asyncio.timeout(_START_TIMEOUT_S):
            while process.returncode is None:
                if (ports := read_ports(data)) and await _is_ready(ports["api"]):
                    return ports
                await asyncio.sleep(0.05)
        reason = f"a node ended with status {process.returncode}"
    except TimeoutError:
        reason = f"a node was not ready after {_START_TIMEOUT_S} s"
    tail = "".join(f"\n  {line}" for line in log.read_text(errors="replace").splitlines()[-10:])
    raise StartError(f"{reason}; " + (f"the end of its log:{tail}" if tail else "its log is empty"))


async def _is_ready(port: int) -> bool:
    with suppress(Unavailable):
        async with ApiClient(f"http://127.0.0.1:{port}") as api:
            return (await api.ready()).ready
    return False


async def _stop(process: Process) -> None:
    """SIGTERM, then SIGKILL; the process is gone afterwards even when this is cancelled."""
    try:
        with suppress(ProcessLookupError, TimeoutError):
            process.terminate()
            await asyncio.wait_for(process.wait(), _STOP_TIMEOUT_S)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def _pull_through(nodes: Sequence[Mapping[str, int]], gap_s: float = 0.0) -> list[DemoPull]:
    """Pull through the nodes with these ports. Each starts ``gap_s`` after the one before."""
    count = len(nodes)
    results = await map_concurrently(
        lambda number: _pull(nodes[number]["proxy"], number * gap_s), range(count), limit=count
    )
    pulls = []
    for number, ports in enumerate(nodes):
        async with ApiClient(f"http://127.0.0.1:{ports['api']}") as api:
            traffic = (await api.status()).traffic
        pulls.append(DemoPull(f"node {number + 1}", *results[number], traffic))
    return pulls


async def _pull(port: int, delay_s: float) -> tuple[Digest, dict[Digest, int], float]:
    await asyncio.sleep(delay_s)
    started = time.monotonic()
    async with aclosing(Fetcher(f"http://127.0.0.1:{port}")) as fetcher:
        image = await resolve_image(fetcher, ImageReference(_REPOSITORY, Tag(TAG)))
        digests = [blob.digest for blob in image.blobs]
        blobs = [blob_source(_REPOSITORY, digest) for digest in digests]
        sizes = await map_concurrently(partial(fetcher.download, out=None), blobs, limit=len(blobs))
    return image.top.digest, dict(zip(digests, sizes, strict=True)), time.monotonic() - started


def faults(registry: DemoRegistry, pulls: Sequence[DemoPull]) -> Iterator[str]:
    """Check that every node got the whole image and the registry sent each blob once."""
    for pull in pulls:
        if pull.manifest != registry.digest:
            yield f"{pull.name} got another manifest than the registry's"
        if pull.sizes != registry.sizes:
            yield f"{pull.name} got other layers than the image has"
        if pull.traffic.served_bytes < registry.size:
            yield f"{pull.name} says that it served fewer bytes than its client got"
    for digest, size in registry.sizes.items():
        if (sent := registry.sent[digest]) != size:
            yield f"the registry sent {sent / size:.2f} copies of {short_digest(digest)}"


def _table(registry: DemoRegistry, pulls: Sequence[DemoPull]) -> Table:
    """A row per node, and the total."""
    table = Table(box=box.SIMPLE_HEAD, show_footer=True)
    table.add_column("node", footer="all")
    for heading, total in (
        ("from the registry", format_size(registry.sent.total())),
        ("from peers", format_size(sum(pull.traffic.peer_download_bytes for pull in pulls))),
        ("time", f"{max(pull.seconds for pull in pulls):.2f} s"),
        ("verified digests", str(sum(len(pull.sizes) for pull in pulls))),
    ):
        table.add_column(heading, footer=total, justify="right")
    for pull in pulls:
        sizes = map(format_size, (pull.traffic.registry_bytes, pull.traffic.peer_download_bytes))
        blobs = f"{len(pull.sizes)} of {len(registry.sizes)}"
        table.add_row(pull.name, *sizes, f"{pull.seconds:.2f} s", blobs)
    return table


def _document(transport: str, registry: DemoRegistry, pulls: Sequence[DemoPull]) -> object:
    nodes = [
        {
            "name": pull.name,
            "registry_bytes": pull.traffic.registry_bytes,
            "peer_download_bytes": pull.traffic.peer_download_bytes,
            "seconds": round(pull.seconds, 3),
            "digests_right": len(pull.sizes),
        }
        for pull in pulls
    ]
    sent = registry.sent.total()
    return {"transport": transport, "registry_sent_bytes": sent, "nodes": nodes}
