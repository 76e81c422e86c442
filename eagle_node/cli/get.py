"""``get``: downloads an image, a blob, a model or a file through the node's proxy."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager, contextmanager
from pathlib import Path

from eagle_node.api.schema import BlobStatus, Status
from eagle_node.cli.download_image import (
    Destination,
    Fetcher,
    ProgressBars,
    Source,
    blob_source,
    file_source,
    resolve_image,
    resolve_with_referrers,
    writing,
)
from eagle_node.cli.download_model import format_paths, hub_token, resolve_model
from eagle_node.cli.node_api import api_client, complete_name, is_api_of_proxy, proxy_url
from eagle_node.cli.output import Exit, print_notice
from eagle_node.cli.run import until_signal
from eagle_node.common.errors import BadDigest, EagleError, NoSpace, Unavailable, UsageError
from eagle_node.common.files import is_directory, is_regular_file
from eagle_node.common.tasks import background
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, digest_hex, parse_digest
from eagle_node.hub.names import HubReference, is_model, model_digest, parse_model
from eagle_node.registry.credentials import login_of_caller
from eagle_node.registry.images import parse_image, parse_platform
from eagle_node.registry.names import DOCKER_HUB, BadName, ImageReference

_STDOUT = "-"
_SOURCES = {"cache": "the cache", "peers": "peers", "registry": "the registry"}
"""The fields of `ServedFrom`, in the words of the log of pulls."""
_TRUST_NOTICES = {
    "first": "First download of this URL: its digest is recorded, and later downloads must match.",
    "new": "The new digest replaces the recorded one.",
}
_Wanted = ImageReference | HubReference | Source | str
"""A string is the URL of a file whose digest is unknown."""


def get(arguments: argparse.Namespace) -> Exit:
    """Validate the arguments, then download. Raises `UsageError` for invalid ones."""
    wanted: _Wanted
    if is_model(arguments.what):
        wanted, out = _model(arguments)
    elif arguments.include:
        raise UsageError("--include is for models: hf://ORG/NAME")
    elif arguments.what.startswith(("http://", "https://")):
        wanted, out = _file(arguments)
    else:
        completing = complete_name(arguments, arguments.what, asks_node=is_api_of_proxy(arguments))
        arguments.what = asyncio.run(completing)
        wanted, out = _image_or_blob(arguments)
    authorization = authorization_for(arguments.what, arguments.header or [])
    proxy = proxy_url(arguments)
    work = _GetCommand(arguments, out).run(wanted, proxy, authorization)
    return asyncio.run(until_signal(work, on_sigterm=Exit.INTERRUPTED))


def authorization_for(name: str, headers: list[str]) -> str | None:
    """That of ``-H``, or else the caller's login for a valid name. Raises `UsageError`."""
    if headers or name.startswith(("http://", "https://")):
        return _authorization(headers)
    if is_model(name):
        return f"Bearer {token}" if (token := hub_token()) else None
    registry = parse_image(name, default_registry=DOCKER_HUB).registry
    return asyncio.run(login_of_caller(registry, os.environ))


def _authorization(headers: list[str]) -> str | None:
    found = None
    for header in headers:
        name, _, found = map(str.strip, header.partition(":"))
        if name.lower() != "authorization" or not found:
            reason = "only Authorization is passed on, since other nodes may fetch this for us"
            raise UsageError(f"-H {name[:40]!r}: {reason}")
        if not found.isprintable():
            raise UsageError("-H Authorization: write its value on one line")
    return found


def _file(arguments: argparse.Namespace) -> tuple[Source | str, str]:
    """The file (only its URL if the digest is unknown), and the output, named as by curl -O."""
    url = arguments.what
    wanted = url
    if arguments.digest is not None:
        if arguments.trust_new:
            raise UsageError("--trust-new and --digest exclude each other")
        try:
            wanted = file_source(url, parse_digest(arguments.digest))
        except BadDigest as error:
            raise UsageError(f"--digest: {error}") from error
    _reject_image_options(arguments)
    name = url.partition("?")[0].partition("://")[2].partition("/")[2].rpartition("/")[2]
    if not arguments.output and name in ("", ".", ".."):
        raise UsageError(f"{url} has no file name; use -o FILE")
    return wanted, arguments.output or name


def _image_or_blob(arguments: argparse.Namespace) -> tuple[ImageReference | Source, str]:
    """The image or blob, and the output."""
    if arguments.digest or arguments.trust_new:
        raise UsageError("--digest and --trust-new are for files; an image is IMAGE@sha256:…")
    try:
        image = parse_image(arguments.what, default_registry=DOCKER_HUB)
    except BadName as error:
        raise UsageError(str(error)) from error
    if arguments.blob:
        if ":" not in image.reference:
            raise UsageError("a blob is named by its digest: REPOSITORY@sha256:…")
        _reject_image_options(arguments)
        digest = Digest(image.reference)
        return blob_source(image.repository, digest), arguments.output or digest_hex(digest)
    parse_platform(arguments.platform)
    if arguments.referrers and arguments.format == "docker":
        raise UsageError("--referrers needs --format oci or oci-archive: Docker loads none")
    name = image.repository.name.rpartition("/")[2]
    is_layout = arguments.format in (None, "oci")
    if is_layout and arguments.output == _STDOUT:
        raise UsageError("an OCI layout is a directory; use --format docker for standard output")
    return image, arguments.output or (name if is_layout else f"{name}.tar")


def _model(arguments: argparse.Namespace) -> tuple[HubReference, str]:
    """The model, and its directory."""
    try:
        model = parse_model(arguments.what)
    except BadName as error:
        raise UsageError(str(error)) from error
    _reject_image_options(arguments)
    if arguments.digest or arguments.trust_new or arguments.blob:
        raise UsageError("--digest, --trust-new and --blob are not for models; write hf://…@COMMIT")
    if arguments.output == _STDOUT:
        raise UsageError("a model is a directory; it cannot go to standard output")
    return model, arguments.output or model.repository.name.rpartition("/")[2]


def _reject_image_options(arguments: argparse.Namespace) -> None:
    if arguments.format not in (None, "cache"):
        raise UsageError(f"--format {arguments.format} is for images")
    if arguments.platform:
        raise UsageError("--platform is for images")
    if arguments.referrers:
        raise UsageError("--referrers is for images")


class _GetCommand:
    """Downloads with progress bars, and prints the result."""

    def __init__(self, arguments: argparse.Namespace, out: str) -> None:
        self._arguments = arguments
        self._out = None if arguments.format == "cache" else out
        self._baseline: dict[str, int] | None = dict.fromkeys(_SOURCES, 0)
        """The node's counters when `run` began; None if its control API did not answer."""

    async def run(self, wanted: _Wanted, proxy: str, authorization: str | None) -> None:
        started = time.monotonic()
        self._baseline = await self._served()
        trust = "given" if self._arguments.digest else None
        async with aclosing(Fetcher(proxy, authorization)) as fetcher:
            if isinstance(wanted, str):
                wanted, trust = await self._resolve_file(fetcher, wanted)
            if isinstance(wanted, ImageReference):
                digest, size = await self._get_image(fetcher, wanted)
            elif isinstance(wanted, HubReference):
                digest, size = await self._get_model(fetcher, wanted)
            else:
                digest = wanted.digest
                size = await self._get_blob(fetcher, wanted)
        await self._print_result(digest, size, time.monotonic() - started, trust)

    async def _resolve_file(self, fetcher: Fetcher, url: str) -> tuple[Source, str]:
        bars = ProgressBars(None, quiet=self._arguments.json)
        with bars, bars.bar("reading", None) as advance:
            return await fetcher.resolve(url, advance, trust_new=self._arguments.trust_new)

    async def _get_blob(self, fetcher: Fetcher, blob: Source) -> int:
        if blob.size is not None:
            await self._check_room({blob.digest: blob.size})
        download = fetcher.download if self._arguments.blob else fetcher.download_mutable
        async with self._progress(blob.size) as bars:
            with bars.bar(blob.digest, blob.size) as advance, self._destination() as out:
                size = await download(blob, out, advance)
        if blob.size is None:
            await self._check_room({blob.digest: size})
        await self._check_cached({blob.digest: size})
        return size

    async def _get_image(self, fetcher: Fetcher, name: ImageReference) -> tuple[Digest, int]:
        form = self._arguments.format or "oci"
        if self._arguments.referrers:
            image, _ = await resolve_with_referrers(fetcher, name, self._arguments.platform)
        else:
            image = await resolve_image(fetcher, name, self._arguments.platform)
        size = sum(blob.size for blob in image.blobs)
        sizes: dict[str, int] = {blob.digest: blob.size for blob in image.blobs}
        await self._check_room(sizes)
        async with self._progress(size) as bars:
            if self._out and form == "oci":
                await image.to_layout(Path(self._out), bars)
            elif self._out:
                with self._destination() as out:
                    assert out is not None
                    await image.to_archive(out, bars, is_for_docker=form == "docker")
            else:
                await image.download_blobs(None, bars)
        await self._check_cached(sizes)
        if notice := image.foreign_layers_notice:
            print_notice(notice)
        return image.top.digest, size

    async def _get_model(self, fetcher: Fetcher, name: HubReference) -> tuple[Digest, int]:
        model = await resolve_model(fetcher, name, self._arguments.include or ())
        await self._check_room({each.digest or each.etag: each.size for each in model.files})
        async with self._progress(model.size) as bars:
            await model.download(Path(self._out) if self._out else None, bars)
        await self._check_cached({each.digest: each.size for each in model.files if each.digest})
        extra = model.extra_files(Path(self._out)) if self._out else ()
        if listed := await asyncio.to_thread(format_paths, extra):
            notice = f"{self._out} also has files that are not in this commit: {listed}"
            remedy = "delete those of another commit, or clients may load them"
            print_notice(f"{notice}; {remedy}")
        return model_digest(model.commit.revision), model.size

    @contextmanager
    def _destination(self) -> Iterator[Destination]:
        """A download replaces a `Path`, so a device or a pipe is opened instead."""
        if self._out is None:
            yield None
        elif _is_stdout(self._out):
            yield sys.stdout.buffer
        elif not is_directory((path := Path(self._out)).parent):
            raise EagleError(f"there is no directory {path.parent}")
        elif os.path.exists(path) and not is_regular_file(path):
            with writing(path), path.open("wb") as file:
                yield file
        else:
            yield path

    @asynccontextmanager
    async def _progress(self, total: int | None) -> AsyncIterator[ProgressBars]:
        """Show bars while the block lasts, and how to resume if it is interrupted."""
        try:
            with ProgressBars(total, quiet=self._arguments.json) as bars:
                async with background(self._show_sources(bars), name="sources"):
                    yield bars
            sys.stdout.flush()
        except asyncio.CancelledError:
            if self._out not in (None, _STDOUT):
                hint = "run the same command again to resume"
                print(f"eagle-node: interrupted; {hint}", file=sys.stderr)
            raise

    async def _check_room(self, blobs: Mapping[str, int]) -> None:
        """Raise `NoSpace` if blobs of these sizes are only for the cache, and exceed it."""
        if self._out is not None or not is_api_of_proxy(self._arguments):
            return
        status = await self._status()
        if status is None:
            return
        limit = status.cache.limit_bytes
        if not 0 < limit < status.cache.pinned_bytes + sum(blobs.values()):
            return
        rows = await self._node_blobs() or ()
        external = {each.digest for each in rows if each.source != "cache"}
        pinned = {each.digest: each.size for each in rows if each.pinned}
        size = sum(blobs[each] for each in blobs.keys() - external - pinned.keys())
        taken = sum(pinned.values())
        if size > max(0, limit - taken):
            sizes = f"it needs {format_size(size)}, but the node's cache has {format_size(limit)}"
            if taken:
                sizes += f", of which pinned blobs hold {format_size(taken)}"
            raise NoSpace(f"{sizes}; raise its --cache-size")

    async def _check_cached(self, blobs: Mapping[str, int]) -> None:
        """Raise `NoSpace` if blobs that were only for the cache have merely passed through it."""
        if self._out is not None or not is_api_of_proxy(self._arguments):
            return
        listed = {each.digest for each in await self._node_blobs() or () if each.complete}
        for digest, size in blobs.items():
            if size and digest not in listed:
                found = await self._node_blobs(digest)  # pages shift while the cache changes
                if found is None:
                    return
                if not any(each.have_bytes == size for each in found):
                    remedy = "make room on its disk, raise its --cache-size, or keep fewer images"
                    raise NoSpace(f"the node's cache has not kept {digest}; {remedy}")

    async def _node_blobs(self, text: str = "") -> list[BlobStatus] | None:
        """With those of containerd and ``--model-cache``; None if the caller may not list them."""
        rows: list[BlobStatus] = []
        try:
            async with api_client(self._arguments) as api:
                while page := (await api.blobs(text=text, sort="digest", offset=len(rows))).blobs:
                    rows += page
        except Unavailable:
            return None
        return rows

    async def _show_sources(self, bars: ProgressBars) -> None:
        while not bars.disable:
            await asyncio.sleep(1.0)
            if served := await self._served():
                used = {source: count for source, count in served.items() if count}
                bars.update(bars.all, sources=_format_sources(used, " · "))

    async def _served(self) -> dict[str, int] | None:
        """Bytes by source that the node has served to all clients since the baseline, if known."""
        if self._baseline is None or (status := await self._status()) is None:
            return None
        now = status.traffic.served_from
        return {name: max(0, getattr(now, name) - count) for name, count in self._baseline.items()}

    async def _status(self) -> Status | None:
        """None if the control API does not answer. A download needs only the proxy."""
        try:
            async with api_client(self._arguments) as api:
                return await api.status()
        except Unavailable:
            return None

    async def _print_result(
        self, digest: Digest, size: int, seconds: float, trust: str | None
    ) -> None:
        out = self._out
        served = await self._served()
        if self._arguments.json:
            result = {"output": out, "digest": digest, "size": size, "seconds": round(seconds, 3)}
            more = {"from": served, "trust": trust} if trust else {"from": served}
            stream = sys.stderr if out and _is_stdout(out) else sys.stdout
            print(json.dumps(result | more), file=stream)
            return
        where = {None: "the node's cache", _STDOUT: "standard output"}.get(out, out)
        line = f"{digest} in {where}: {format_size(size)} in {seconds:.1f} s"
        sources = f"; this node served {_format_sources(served, ', ')}" if served else ""
        print(f"{line} ({format_size(size / seconds)}/s){sources}", file=sys.stderr)
        if trust in _TRUST_NOTICES:
            print(_TRUST_NOTICES[trust], file=sys.stderr)


def _is_stdout(path: str) -> bool:
    """Whether it is a name of standard output, as ``-`` and ``/dev/stdout`` are."""
    if path == _STDOUT:
        return True
    try:
        return os.path.samestat(os.stat(path), os.fstat(sys.stdout.fileno()))
    except OSError:
        return False


def _format_sources(served: dict[str, int], gap: str) -> str:
    return gap.join(f"{format_size(count)} from {_SOURCES[name]}" for name, count in served.items())
