"""``get``: downloads an image, a blob or a file through the node's proxy."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from eagle_node.api.schema import ServedFrom
from eagle_node.cli.download_image import (
    Fetcher,
    Progress,
    ResolvedFile,
    Source,
    blob_source,
    file_source,
    resolve,
    to_archive,
    to_cache,
    to_layout,
)
from eagle_node.cli.node_api import api_client, proxy_url
from eagle_node.cli.output import Exit
from eagle_node.cli.run import until_signal
from eagle_node.common.errors import BadDigest, EagleError, Unavailable, UsageError
from eagle_node.common.tasks import TaskSet
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, parse_digest
from eagle_node.registry.images import ImageReference, parse_image, parse_platform
from eagle_node.registry.names import DOCKER_HUB, BadName

_POLL_S = 1.0
_NAMES = {"cache": "the cache", "peers": "peers", "registry": "the registry"}
"""The same words as in the log of pulls."""


class SourceCounter:
    """Bytes per source that the node has served since `begin`, to all its clients."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._arguments = arguments
        self._before: ServedFrom | None = None

    async def begin(self) -> None:
        """Read the node's counters as the baseline."""
        self._before = await self._served()

    async def so_far(self) -> Mapping[str, int] | None:
        """Bytes by source; None if the control API does not answer."""
        after = await self._served() if self._before is not None else None
        if self._before is None or after is None:
            return None
        before = self._before
        return {
            "cache": max(0, after.cache - before.cache),
            "peers": max(0, after.peers - before.peers),
            "registry": max(0, after.registry - before.registry),
        }

    async def _served(self) -> ServedFrom | None:
        try:
            async with api_client(self._arguments) as api:
                return (await api.status()).traffic.served_from
        except Unavailable:
            return None


def _format_sources(sources: Mapping[str, int]) -> str:
    """``48.0 MiB from the cache, 0 B from peers, 1.2 KiB from the registry``."""
    return ", ".join(f"{format_size(count)} from {_NAMES[name]}" for name, count in sources.items())


@asynccontextmanager
async def _show_progress(
    sources: SourceCounter, *, total: int | None, quiet: bool
) -> AsyncIterator[Progress]:
    """Show progress bars, with the bytes per source, while the block lasts."""
    tasks = TaskSet()
    with Progress(total=total, quiet=quiet) as progress:
        if progress.is_shown:
            tasks.spawn(_watch(sources, progress), name="source-split")
        try:
            yield progress
        finally:
            await tasks.cancel()


async def _watch(sources: SourceCounter, progress: Progress) -> None:
    while True:
        await asyncio.sleep(_POLL_S)
        if (found := await sources.so_far()) is not None:
            parts = (
                f"{format_size(count)} from {_NAMES[name]}"
                for name, count in found.items()
                if count
            )
            progress.show_sources(" · ".join(parts))


STDOUT = "-"
_TRUST = {
    "first": "First download of this URL: its digest is recorded, and later downloads must match.",
    "new": "The new digest replaces the recorded one.",
}
"""Notices by `ResolvedFile.trust`."""


def get(arguments: argparse.Namespace) -> int:
    """Validate the arguments, then download."""
    authorization = _authorization(arguments.header)
    is_url = arguments.what.startswith(("http://", "https://"))
    if not is_url and (arguments.digest or arguments.trust_new):
        raise UsageError("--digest and --trust-new are for files; an image is IMAGE@sha256:…")
    if is_url:
        work = _get_url(arguments, _digest(arguments), authorization)
    elif arguments.blob:
        work = _get_blob(arguments, _blob(arguments), authorization)
    else:
        image = _image(arguments.what)
        parse_platform(arguments.platform)
        work = _get_image(arguments, image, authorization)
    return asyncio.run(until_signal(work, on_sigterm=Exit.INTERRUPTED))


async def _get_url(
    arguments: argparse.Namespace, digest: Digest | None, authorization: str | None
) -> Exit:
    """Download a file by the given or the recorded digest."""
    _reject_image_options(arguments)
    out = arguments.output or _name_of(arguments.what)
    started, sources = time.monotonic(), await _start_counter(arguments)
    async with Fetcher(proxy_url(arguments), authorization=authorization) as fetcher:
        trust = "given"
        if digest is None:
            file = await _resolve(arguments, fetcher)
            digest, trust = file.digest, file.trust
            source = file_source(arguments.what, digest, file.size)
        else:
            source = file_source(arguments.what, digest)
        out, size = await _download(arguments, fetcher, source, out, sources)
    await _print_result(arguments, out, digest, size, started, sources, trust=trust)
    return Exit.OK


async def _resolve(arguments: argparse.Namespace, fetcher: Fetcher) -> ResolvedFile:
    with Progress(total=None, quiet=arguments.json) as progress:
        total = 0

        def received(count: int) -> None:
            nonlocal total
            advance(max(0, count - total))
            total = max(total, count)

        with progress.item("reading", None) as advance:
            return await fetcher.resolve(
                arguments.what, trust_new=arguments.trust_new, progress=received
            )


async def _get_blob(
    arguments: argparse.Namespace, source: Source, authorization: str | None
) -> Exit:
    _reject_image_options(arguments)
    out = arguments.output or source.digest.removeprefix("sha256:")
    started, sources = time.monotonic(), await _start_counter(arguments)
    async with Fetcher(proxy_url(arguments), authorization=authorization) as fetcher:
        out, size = await _download(arguments, fetcher, source, out, sources)
    await _print_result(arguments, out, source.digest, size, started, sources)
    return Exit.OK


async def _download(
    arguments: argparse.Namespace,
    fetcher: Fetcher,
    source: Source,
    out: str,
    sources: SourceCounter,
) -> tuple[str, int]:
    """Download a blob or file. Returns the destination (empty for the cache) and the size."""
    async with _show_progress(sources, total=source.size, quiet=arguments.json) as progress:
        with progress.item(source.digest, source.size) as advance:
            if arguments.format == "cache":
                return "", await fetcher.to_stream(source, None, advance)
            if out == STDOUT:
                size = await fetcher.to_stream(source, sys.stdout.buffer, advance)
                sys.stdout.buffer.flush()
                return out, size
            path = Path(out)
            _require_directory(path.parent)
            with _resume_hint():
                return out, await fetcher.to_file(source, path, advance)


@contextmanager
def _resume_hint() -> Iterator[None]:
    """Print how to resume if the block is interrupted."""
    try:
        yield
    except asyncio.CancelledError:
        print(
            "eagle-node: interrupted; run the same command again to resume",
            file=sys.stderr,
        )
        raise


async def _get_image(
    arguments: argparse.Namespace,
    image: ImageReference,
    authorization: str | None,
) -> Exit:
    layout = arguments.format in (None, "oci")
    name = image.repository.name.rpartition("/")[2]
    out = arguments.output or (name if layout else f"{name}.tar")
    if layout and out == STDOUT:
        raise UsageError("an OCI layout is a directory; use --format docker for standard output")
    started, sources = time.monotonic(), await _start_counter(arguments)
    async with Fetcher(proxy_url(arguments), authorization=authorization) as fetcher:
        pulled = await resolve(fetcher, image, arguments.platform)
        async with _show_progress(sources, total=pulled.size, quiet=arguments.json) as progress:
            if layout:
                with _resume_hint():
                    await to_layout(fetcher, pulled, Path(out), progress)
            elif arguments.format == "cache":
                out = ""
                await to_cache(fetcher, pulled, progress)
            elif out == STDOUT:
                await to_archive(fetcher, pulled, sys.stdout.buffer, progress)
            else:
                path = Path(out)
                _require_directory(path.parent)
                with _resume_hint():
                    await to_archive(fetcher, pulled, path, progress)
    await _print_result(arguments, out, pulled.top.digest, pulled.size, started, sources)
    return Exit.OK


async def _print_result(
    arguments: argparse.Namespace,
    out: str,
    digest: Digest,
    size: int,
    started: float,
    sources: SourceCounter,
    *,
    trust: str | None = None,
) -> None:
    """Print digest, size, time and sources of the download."""
    seconds = time.monotonic() - started
    parts = await sources.so_far()
    if arguments.json:
        document: dict[str, object] = {"digest": digest, "size": size}
        document |= {"seconds": round(seconds, 3), "from": parts}
        document |= {"trust": trust} if trust is not None else {}
        print(
            json.dumps({"output": out or None, **document}),
            file=sys.stderr if out == STDOUT else sys.stdout,
        )
        return
    rate = format_size(size / seconds) if seconds > 0 else "-"
    where = "the node's cache" if not out else "standard output" if out == STDOUT else out
    line = f"{digest} in {where}: {format_size(size)} in {seconds:.1f} s ({rate}/s)"
    if parts is not None:
        line += f"; this node served {_format_sources(parts)}"
    print(line, file=sys.stderr)
    if trust in _TRUST:
        print(_TRUST[trust], file=sys.stderr)


async def _start_counter(arguments: argparse.Namespace) -> SourceCounter:
    sources = SourceCounter(arguments)
    await sources.begin()
    return sources


def _authorization(headers: list[str] | None) -> str | None:
    found = None
    for header in headers or ():
        name, colon, value = header.partition(":")
        if name.strip().lower() != "authorization" or not colon or not value.strip():
            raise UsageError(
                f"-H {name.strip()[:40]!r}: only Authorization is passed on, since other nodes may "
                "fetch this for us"
            )
        found = value.strip()
    return found


def _image(text: str) -> ImageReference:
    try:
        return parse_image(text, default_registry=DOCKER_HUB)
    except (BadName, BadDigest) as error:
        raise UsageError(str(error)) from error


def _blob(arguments: argparse.Namespace) -> Source:
    image = _image(arguments.what)
    if ":" not in image.reference:
        raise UsageError("a blob is named by its digest: REPOSITORY@sha256:…")
    return blob_source(image.repository, Digest(image.reference))


def _digest(arguments: argparse.Namespace) -> Digest | None:
    """The value of ``--digest``, if given."""
    if arguments.digest is None:
        return None
    if arguments.trust_new:
        raise UsageError("--trust-new and --digest exclude each other")
    try:
        return parse_digest(arguments.digest)
    except BadDigest as error:
        raise UsageError(f"--digest: {error}") from error


def _name_of(what: str) -> str:
    """As curl -O names it: the last part of the URL's path."""
    name = what.partition("?")[0].partition("://")[2].partition("/")[2].rpartition("/")[2]
    if not name or name in (".", ".."):
        raise UsageError(f"{what} has no file name; use -o FILE")
    return name


def _reject_image_options(arguments: argparse.Namespace) -> None:
    if arguments.format not in (None, "cache"):
        raise UsageError(f"--format {arguments.format} is for images")
    if arguments.platform:
        raise UsageError("--platform is for images")


def _require_directory(directory: Path) -> None:
    if not directory.is_dir():
        raise EagleError(f"there is no directory {directory}")
