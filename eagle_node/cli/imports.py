"""``import``: gives the cluster an image or a model to hold, from an archive or by its name.

The command verifies an archive completely before the node gets a byte of it.
"""

from __future__ import annotations

import argparse
import asyncio
import operator
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import ExitStack, aclosing
from pathlib import Path
from typing import BinaryIO

import msgspec

from eagle_node.api import schema
from eagle_node.catalog.contents import model_content
from eagle_node.catalog.messages import UPLOAD_PATH, Content, Upload, UploadedName
from eagle_node.cli.archives import CHUNK, Archive, ArchivedFile, Folder, ScannedFile, TarFile, scan
from eagle_node.cli.download_image import (
    Fetcher,
    ProgressBars,
    resolve_platforms,
    resolve_with_referrers,
    writing,
)
from eagle_node.cli.download_model import format_paths, resolve_model
from eagle_node.cli.get import authorization_for
from eagle_node.cli.images import accepted
from eagle_node.cli.import_formats import ImageArchive, missing_files, model_contents, model_folder
from eagle_node.cli.node_api import api_client, complete_name, proxy_url
from eagle_node.cli.output import print_json, print_notice
from eagle_node.common.errors import BadDigest, EagleError, NoSpace, UsageError
from eagle_node.common.files import exists, is_directory
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest
from eagle_node.hub.names import (
    full_name,
    is_model,
    is_same_model,
    name_by_digest,
    parse_model,
    split_image,
)
from eagle_node.registry.images import foreign_layers_notice, parse_image
from eagle_node.registry.names import DOCKER_HUB, BadName

_STDIN = "-"
_ARCHIVE_ENDINGS = (".tar", ".tgz", ".gz", ".bz2", ".xz", ".zst")


def import_content(arguments: argparse.Namespace) -> None:
    """Import, wait for the replicas, and print them. Raises `UsageError` or `EagleError`."""
    source = arguments.source
    is_file = source == _STDIN or exists(Path(source))
    _check_arguments(arguments, is_file=is_file)
    cache_size = asyncio.run(_cache_size(arguments))
    with ExitStack() as stack:
        if is_file:
            imported = _import_archive(arguments, _open_archive(arguments, stack), cache_size)
        else:
            asyncio.run(_complete_names(arguments))
            authorization = authorization_for(arguments.source, arguments.header or [])
            imported = asyncio.run(_import_name(arguments, authorization, cache_size))
    _print(imported, as_json=arguments.json)


def _check_arguments(arguments: argparse.Namespace, *, is_file: bool) -> None:
    source = arguments.source
    is_path = source.startswith(("/", ".")) or source.endswith(_ARCHIVE_ENDINGS)
    if not is_file and is_path and ":" not in source:
        raise UsageError(f"there is no file or directory {source}")
    names = arguments.names if is_file else [source, *arguments.names]
    try:
        for name in names:
            full_name(name, default_registry=DOCKER_HUB)
    except (BadName, BadDigest) as error:
        raise UsageError(str(error)) from error
    has_model = any(map(is_model, names))
    if has_model and not all(map(is_model, names)):
        raise UsageError("the names must all be of images, or all of models")
    if has_model and is_file and not is_directory(Path(source)):
        raise UsageError(f"a model is imported from a directory, and {source} is none")
    if arguments.include and not has_model:
        raise UsageError("--include is for models: hf://ORG/NAME")
    if arguments.platform and (is_file or has_model):
        raise UsageError("--platform is for the name of an image; an archive is imported whole")


async def _cache_size(arguments: argparse.Namespace) -> int:
    """0 is unlimited. Also makes sure that the node takes an import, before much is read."""
    async with api_client(arguments) as api:
        status = await accepted(api.status())  # first, because an upload has no timeout
    await _upload(arguments, {}, iter(()))
    return status.cache.limit_bytes


# From an archive


def _open_archive(arguments: argparse.Namespace, stack: ExitStack) -> Archive:
    path = Path(arguments.source)
    if arguments.source == _STDIN:
        return TarFile("standard input", _spooled(sys.stdin.buffer, stack))
    if is_directory(path):
        has_model = any(map(is_model, arguments.names))
        return model_folder(path, arguments.include or ()) if has_model else Folder(path)
    try:
        file = stack.enter_context(path.open("rb"))
    except OSError as error:
        raise EagleError(f"cannot read {path}: {error.strerror}") from error
    return TarFile(str(path), _spooled(file, stack))


def _spooled(file: BinaryIO, stack: ExitStack) -> BinaryIO:
    """A pipe cannot be read twice, so it is copied into a temporary file."""
    if file.seekable():
        return file
    with writing(Path(tempfile.gettempdir())):
        copy = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        shutil.copyfileobj(file, copy, CHUNK)
        copy.flush()
    return copy


def _import_archive(
    arguments: argparse.Namespace, archive: Archive, cache_size: int
) -> schema.Imports:
    names = arguments.names
    has_model = any(map(is_model, names))
    with ProgressBars(None, quiet=arguments.json) as bars, bars.bar("verifying", None) as advance:
        files = scan(archive, cache_size or MAX_SIZE, advance, keeps_documents=not has_model)
    if isinstance(archive, Folder) and has_model:
        contents = model_contents(archive, files, names, is_whole=not arguments.include)
        if missing := format_paths(missing_files(archive, files)):
            remedy = "if clients need them, finish the download and import it again"
            print_notice(f"{archive.name} lacks files of its commit: {missing}; {remedy}")
    else:
        contents = asyncio.run(ImageArchive(archive, files).contents(names))
    blobs = {digest: size for each in contents.values() for digest, size in each.blobs.items()}
    with ProgressBars(sum(blobs.values()), quiet=arguments.json) as bars:
        frames = _frames(archive, files, set(blobs), bars)
        return asyncio.run(_upload(arguments, contents, frames))


def _frames(
    archive: Archive, files: Mapping[str, ScannedFile], wanted: set[Digest], bars: ProgressBars
) -> Iterator[bytes]:
    """For each blob a line with its digest, and its bytes. It takes them out of ``wanted``."""
    for file in archive.files():
        scanned = files.get(file.path)
        if isinstance(file, ArchivedFile) and scanned and scanned.digest in wanted:
            if file.size != scanned.size:
                raise EagleError(f"{archive.name} has changed while it was read")
            wanted.remove(scanned.digest)
            yield f"{scanned.digest}\n".encode()
            for chunk in file.chunks:
                yield chunk
                bars.advance(bars.all, len(chunk))
    bars.update(bars.all, sources="waiting for the replicas")


async def _upload(
    arguments: argparse.Namespace, contents: Mapping[str, Content | None], frames: Iterator[bytes]
) -> schema.Imports:
    """An error of ``frames`` breaks the request off, and is raised."""
    names = tuple(UploadedName(name, content) for name, content in contents.items())
    failures: list[EagleError] = []
    for name, content in contents.items():
        bodies = (each.body for each in content.manifests.values()) if content else ()
        if notice := foreign_layers_notice(bodies, image=name):
            print_notice(notice)

    async def body() -> AsyncIterator[bytes]:
        yield msgspec.json.encode(Upload(names=names, replicas=arguments.replicas)) + b"\n"
        try:
            while frame := await asyncio.to_thread(next, frames, b""):
                yield frame
        except EagleError as error:
            failures.append(error)
            raise

    try:
        async with api_client(arguments) as api:
            return await accepted(api.upload(UPLOAD_PATH, body()))
    except EagleError:
        if failures:
            raise failures[0] from None
        raise


# By name


async def _complete_names(arguments: argparse.Namespace) -> None:
    """Not for an archive: its short names are Docker Hub's, as for the tool that wrote it."""
    arguments.source = await complete_name(arguments, arguments.source)
    arguments.names = [await complete_name(arguments, name) for name in arguments.names]


async def _import_name(
    arguments: argparse.Namespace, authorization: str | None, cache_size: int
) -> schema.Imports:
    """Pull into the node's cache, and import from there."""
    source = full_name(arguments.source, default_registry=DOCKER_HUB)
    earlier = await _import_behind(arguments, source)
    if earlier and "@sha256:" not in source:
        remedy = (
            f"for what its origin has now, first run eagle-node images {earlier.image} --remove"
        )
        print_notice(f"{source} is imported already, and is taken from that import; {remedy}")
    try:
        async with aclosing(Fetcher(proxy_url(arguments), authorization)) as fetcher:
            if is_model(source):
                content = await _pull_model(arguments, fetcher, cache_size)
            else:
                content = await _pull_image(arguments, fetcher, earlier, cache_size)
    except NoSpace:
        raise
    except EagleError as error:
        if earlier or is_model(source) or arguments.names or arguments.platform:
            raise
        return await _import_cached(arguments, source, error)
    return await _upload(arguments, dict.fromkeys(arguments.names or [source], content), iter(()))


async def _import_behind(arguments: argparse.Namespace, name: str) -> schema.ImportStatus | None:
    """The import that answers for a full name in place of its origin; of several, the largest."""
    async with api_client(arguments) as api:
        listed = await accepted(api.imports(split_image(name)[0]))
    is_same = is_same_model if is_model(name) else operator.eq
    found = (
        each
        for each in listed.imports
        if is_same(each.image, name) or is_same(name_by_digest(each.image, each.digest), name)
    )
    return max(found, key=lambda each: each.size, default=None)


async def _import_cached(
    arguments: argparse.Namespace, name: str, failure: EagleError
) -> schema.Imports:
    """The registry may have deleted an image that this node still has."""
    try:
        imported = await _upload(arguments, {name: None}, iter(()))
    except EagleError as error:
        raise EagleError(f"{failure}; {error}") from error
    print_notice(f"{name} cannot be pulled ({failure}), so it was taken from this node's cache")
    return imported


async def _pull_image(
    arguments: argparse.Namespace,
    fetcher: Fetcher,
    earlier: schema.ImportStatus | None,
    cache_size: int,
) -> Content:
    """Without ``--platform`` it has the platforms of its ``earlier`` import."""
    name = parse_image(arguments.source, default_registry=DOCKER_HUB)
    if earlier and not arguments.platform:
        top = await fetcher.manifest(name)
        image, content = await resolve_platforms(
            fetcher, name, top, lambda entry: entry.platform not in earlier.omitted_platforms
        )
    else:
        image, content = await resolve_with_referrers(fetcher, name, arguments.platform)
    _check_size(arguments.source, content.size, cache_size)
    with ProgressBars(content.size, quiet=arguments.json) as bars:
        await image.download_blobs(None, bars)
    return content


async def _pull_model(arguments: argparse.Namespace, fetcher: Fetcher, cache_size: int) -> Content:
    """Some files of a commit do not get its id, unless a name asks for that."""
    model = await resolve_model(fetcher, parse_model(arguments.source), arguments.include or ())
    distinct = {each.etag: each.size for each in model.files}
    _check_size(arguments.source, sum(distinct.values()), cache_size)
    with ProgressBars(model.size, quiet=arguments.json) as bars:
        digests = await model.sha256_digests(bars)
    files = {each.path: (digests[each.path], each.size) for each in model.files}
    names = map(parse_model, arguments.names or [arguments.source])
    keeps_commit = not arguments.include or any(each.is_commit for each in names)
    return model_content(files, model.commit.revision if keeps_commit else "")


def _check_size(name: str, size: int, cache_size: int) -> None:
    if 0 < cache_size < size:
        sizes = f"{format_size(size)}, but the node's cache has {format_size(cache_size)}"
        raise NoSpace(f"{name} has {sizes}; raise --cache-size, or import on another host")


def _print(imported: schema.Imports, *, as_json: bool) -> None:
    if as_json:
        print_json(imported)
        return
    for each in imported.imports:
        print(f"imported {each.image} ({each.digest}, {format_size(each.size)})")
        print(f"  replicas: {len(each.holders)} of {each.replicas}, on {', '.join(each.holders)}")
        if len(each.holders) < each.replicas:
            print("  no further node can hold one; hosts that join get the other replicas")
        if each.omitted_platforms:
            print(f"  not imported: {', '.join(each.omitted_platforms)}")
    if imported.unaware:
        print(f"these nodes have not stored it yet: {', '.join(imported.unaware)}")
