"""``eagle-node demo``: a registry and some nodes on loopback, and one image pulled through all."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from rich.console import Console

from eagle_node.api.client import ApiClient
from eagle_node.api.schema import TrafficStatus
from eagle_node.cli.demo_registry import (
    REPOSITORY,
    TAG,
    DemoImage,
    DemoRegistry,
    build_image,
)
from eagle_node.cli.download_image import Fetcher, blob_source, gather_or_cancel, resolve
from eagle_node.cli.output import Exit, own_command
from eagle_node.cli.run import until_signal
from eagle_node.common.errors import StartError, Unavailable
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest
from eagle_node.config.config import ENVIRONMENT_PREFIX
from eagle_node.registry.images import BlobDescriptor, ImageReference
from eagle_node.registry.names import Repository, Tag

if TYPE_CHECKING:
    from rich.table import Table

_START_TIMEOUT_S = 120.0
_STOP_TIMEOUT_S = 10.0
"""Time between SIGTERM and SIGKILL."""
_POLL_S = 0.05
_LOOPBACK = (
    *("--advertise", "127.0.0.1", "--bind", "127.0.0.1"),
    *("--proxy-listen", "127.0.0.1:0", "--api-listen", "127.0.0.1:0"),
    *("--torrent-port", "0", "--torrent-tls-port", "0"),
    *("--seeder-port", "0", "--tracker-port", "0"),
)


class DemoNode(Struct, frozen=True, kw_only=True):
    """A node that is ready."""

    name: str
    proxy_url: str
    api_url: str
    peer_flags: tuple[str, ...]
    """Flags that make another node use this one's seeder and tracker."""


@asynccontextmanager
async def running_node(name: str, directory: Path, *flags: str) -> AsyncIterator[DemoNode]:
    """Run a node while the block lasts; `StartError` with the end of its log if it does not start.

    ``directory``, which exists, gets its data directory and its log.
    """
    data, log = directory / "data", directory / "node.log"
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *own_command(),
            *("run", "--data-dir", str(data), *_LOOPBACK, *flags),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=_clean_environment(),
            start_new_session=True,
        )
    try:
        ports = await _wait_ready(process, data / "ports.json", log)
        yield DemoNode(
            name=name,
            proxy_url=f"http://127.0.0.1:{ports['proxy']}",
            api_url=f"http://127.0.0.1:{ports['api']}",
            peer_flags=(
                *("--role", "proxy,peer", "--seeder", f"127.0.0.1:{ports['seeder']}"),
                *("--tracker", f"http://127.0.0.1:{ports['tracker']}"),
            ),
        )
    finally:
        await _stop(process)


def _clean_environment() -> dict[str, str]:
    """The environment without settings that are meant for another node."""
    return {
        name: value for name, value in os.environ.items() if not name.startswith(ENVIRONMENT_PREFIX)
    }


async def _wait_ready(
    process: asyncio.subprocess.Process, ports: Path, log: Path
) -> dict[str, int]:
    """Wait until the node is ready; returns its ports."""
    try:
        async with asyncio.timeout(_START_TIMEOUT_S):
            while process.returncode is None:
                if (found := _read_ports(ports)) and await _is_ready(found["api"]):
                    return found
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        raise StartError(
            f"a node was not ready after {_START_TIMEOUT_S:.0f} s{_tail(log)}"
        ) from None
    raise StartError(f"a node ended with status {process.returncode}{_tail(log)}")


def _read_ports(path: Path) -> dict[str, int]:
    try:
        ports: dict[str, Any] = json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return {}
    return ports


async def _is_ready(port: int) -> bool:
    async with ApiClient(f"http://127.0.0.1:{port}") as api:
        try:
            return (await api.ready()).ready
        except Unavailable:
            return False


def _tail(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines()[-10:]
    return "; the end of its log:\n  " + "\n  ".join(lines) if lines else "; its log is empty"


async def _stop(process: asyncio.subprocess.Process) -> None:
    """SIGTERM, then SIGKILL; the process is gone afterwards even when this is cancelled."""
    if process.returncode is not None:
        return
    process.terminate()
    try:
        async with asyncio.timeout(_STOP_TIMEOUT_S):
            await process.wait()
    except TimeoutError:
        pass
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


class Pulled(Struct, frozen=True, kw_only=True):
    """A completed, verified pull."""

    manifest: Digest
    sizes: Mapping[Digest, int]
    """Bytes received per blob."""
    seconds: float


async def pull(mirror: str, image: ImageReference) -> Pulled:
    """Pull ``image`` through the proxy at ``mirror``; errors are those of `Fetcher`."""
    started = time.monotonic()
    async with Fetcher(mirror) as fetcher:
        resolved = await resolve(fetcher, image, "")

        async def read(blob: BlobDescriptor) -> int:
            source = blob_source(image.repository, blob.digest, blob.size)
            return await fetcher.to_stream(source, None, lambda _: None)

        sizes = await gather_or_cancel([read(blob) for blob in resolved.blobs])
    return Pulled(
        manifest=resolved.top.digest,
        sizes={blob.digest: size for blob, size in zip(resolved.blobs, sizes, strict=True)},
        seconds=time.monotonic() - started,
    )


class Outcome(Struct, frozen=True, kw_only=True):
    """One node's pull."""

    name: str
    pulled: Pulled
    traffic: TrafficStatus
    """As reported by the node."""


def faults(image: DemoImage, outcomes: Sequence[Outcome], sent: Mapping[Digest, int]) -> list[str]:
    """Check that every node got the whole image and the registry ``sent`` each blob once."""
    found: list[str] = []
    sizes = {blob.digest: blob.size for blob in image.blobs}
    for outcome in outcomes:
        if outcome.pulled.manifest != image.digest:
            found.append(f"{outcome.name} got another manifest than the registry's")
        if dict(outcome.pulled.sizes) != sizes:
            found.append(f"{outcome.name} got other blobs than the image has")
        if outcome.traffic.served_bytes < image.size:
            found.append(f"{outcome.name} says that it served fewer bytes than its client got")
    for blob in image.blobs:
        if (count := sent.get(blob.digest, 0)) != blob.size:
            copies = count / blob.size
            found.append(f"the registry sent {copies:.2f} copies of blob {blob.digest[7:19]}")
    return found


def report(image: DemoImage, outcomes: Sequence[Outcome], sent: Mapping[Digest, int]) -> Table:
    """A row per node, and the total."""
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, show_footer=True)
    total = sum(sent.values())
    peers = sum(outcome.traffic.peer_download_bytes for outcome in outcomes)
    slowest = max(outcome.pulled.seconds for outcome in outcomes)
    digests = sum(len(outcome.pulled.sizes) for outcome in outcomes)
    table.add_column("node", footer="all")
    table.add_column("from the registry", footer=format_size(total), justify="right")
    table.add_column("from peers", footer=format_size(peers), justify="right")
    table.add_column("time", footer=f"{slowest:.2f} s", justify="right")
    table.add_column("verified blobs", footer=str(digests), justify="right")
    for outcome in outcomes:
        table.add_row(
            outcome.name,
            format_size(outcome.traffic.registry_bytes),
            format_size(outcome.traffic.peer_download_bytes),
            f"{outcome.pulled.seconds:.2f} s",
            f"{len(outcome.pulled.sizes)} of {len(image.blobs)}",
        )
    return table


def document(
    image: DemoImage, outcomes: Sequence[Outcome], sent: Mapping[Digest, int], found: Sequence[str]
) -> dict[str, Any]:
    """The report as JSON; ``found`` are the `faults`."""
    return {
        "image": {"digest": image.digest, "size_bytes": image.size, "blobs": len(image.blobs)},
        "registry_sent_bytes": sum(sent.values()),
        "nodes": [
            {
                "name": outcome.name,
                "registry_bytes": outcome.traffic.registry_bytes,
                "peer_download_bytes": outcome.traffic.peer_download_bytes,
                "seconds": round(outcome.pulled.seconds, 3),
                "digests_right": len(outcome.pulled.sizes),
            }
            for outcome in outcomes
        ],
        "faults": list(found),
    }


REGISTRY = "registry.demo"
IMAGE = ImageReference(Repository(REGISTRY, REPOSITORY), Tag(TAG))


def demo(arguments: argparse.Namespace) -> int:
    """Run the demo; exits with 0 if it finds no `faults`."""
    console = Console(highlight=False, stderr=arguments.json)
    with _directory(keep=arguments.keep, console=console) as directory:
        work = _demo(directory, arguments, console)
        return asyncio.run(until_signal(work, on_sigterm=Exit.FAILURE))


async def _demo(directory: Path, arguments: argparse.Namespace, console: Console) -> Exit:
    count, size = arguments.nodes, arguments.size
    console.print("making an image …")
    image = await asyncio.to_thread(build_image, directory, size)
    layers = len(image.blobs) - 1
    console.print(f"image: {format_size(image.size)} in {layers} layers, {image.digest[:19]}…")
    registry = DemoRegistry(image)
    async with registry.served(), AsyncExitStack() as stack:
        console.print(f"registry at {registry.url}; starting {count} nodes …")
        flags = ("--log-level", "debug") if arguments.keep else ()
        nodes = await _start_nodes(stack, directory, count, registry, *flags)
        console.print("pulling the image through all nodes at once …")
        outcomes = await _pull_through(nodes)
    found = faults(image, outcomes, registry.sent)
    if arguments.json:
        print(json.dumps(document(image, outcomes, registry.sent, found), indent=2))
    console.print(report(image, outcomes, registry.sent))
    for fault in found:
        console.print(f"error: {fault}", style="bold red")
    if not found:
        console.print(
            f"{len(outcomes)} nodes have {format_size(image.size)} each, all digests match, "
            "and the registry sent each blob once.",
            style="bold green",
        )
    return Exit.FAILURE if found else Exit.OK


@contextmanager
def _directory(*, keep: bool, console: Console) -> Iterator[Path]:
    """A directory for everything that the demo writes."""
    directory = Path(tempfile.mkdtemp(prefix="eagle-node-demo-"))
    try:
        yield directory
    finally:
        if keep:
            console.print(f"data and logs are kept in {directory}", soft_wrap=True)
        else:
            shutil.rmtree(directory, ignore_errors=True)


async def _start_nodes(
    stack: AsyncExitStack, directory: Path, count: int, registry: DemoRegistry, *common: str
) -> Sequence[DemoNode]:
    """The first node holds every role, the others are proxies and peers that use it."""
    common = ("--registry", f"{REGISTRY}={registry.url}", *common)

    async def start(number: int, *flags: str) -> DemoNode:
        home = directory / f"node-{number}"
        await asyncio.to_thread(home.mkdir)
        node = running_node(f"node {number}", home, *common, *flags)
        return await stack.enter_async_context(node)

    first = await start(1)
    async with asyncio.TaskGroup() as tasks:
        others = [
            tasks.create_task(start(number, *first.peer_flags), name=f"start-{number}")
            for number in range(2, count + 1)
        ]
    return [first, *(task.result() for task in others)]


async def _pull_through(nodes: Sequence[DemoNode]) -> list[Outcome]:
    async with asyncio.TaskGroup() as tasks:
        pulls = [tasks.create_task(pull(node.proxy_url, IMAGE), name=node.name) for node in nodes]
    return [await _outcome(node, task.result()) for node, task in zip(nodes, pulls, strict=True)]


async def _outcome(node: DemoNode, pulled: Pulled) -> Outcome:
    async with ApiClient(node.api_url) as api:
        traffic = (await api.status()).traffic
    return Outcome(name=node.name, pulled=pulled, traffic=traffic)
