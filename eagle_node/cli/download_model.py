"""Downloads a model into a directory, through the node's mirror of the hub."""

from __future__ import annotations

import asyncio
import configparser
import io
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from itertools import islice
from pathlib import Path

from msgspec import Struct

from eagle_node.cli.download_image import (
    MAX_PARALLEL_BLOBS,
    Fetcher,
    ProgressBars,
    Source,
    writing,
)
from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.files import is_regular_file
from eagle_node.common.tasks import map_concurrently
from eagle_node.common.values import Digest, digest_of
from eagle_node.hub.documents import HubFile, OnlyInXet, parse_revision, parse_tree
from eagle_node.hub.names import HubReference, mirror_path, next_page
from eagle_node.registry.endpoints import next_link
from eagle_node.registry.files import git_algorithm

NOT_OF_MODEL = (".git/", ".cache/huggingface/")
"""What git and huggingface_hub keep in a model's directory."""
_MAX_LISTED = 5


def hub_token() -> str:
    """The token that huggingface_hub 2.9 finds in variables and files; empty if there is none.

    Raises `UsageError` if no header can carry it, or if ``HF_PROFILE`` names no login.
    """
    file = _expanded(os.environ.get("HF_TOKEN_PATH") or str(hub_home() / "token"))
    variable = "HF_TOKEN" if os.environ.get("HF_TOKEN") else "HUGGING_FACE_HUB_TOKEN"
    if profile := os.environ.get("HF_PROFILE"):
        logins = file.parent / "stored_tokens"
        source = str(logins)
        token = _token_of_profile(logins, profile)
    elif token := os.environ.get(variable, "").strip():
        source = variable
    else:
        source = str(file)
        with suppress(OSError):
            token = file.read_text(errors="replace").strip()
    if not (token.isascii() and token.isprintable()):
        raise UsageError(f"{source} holds no token: write one line of printable ASCII")
    return token


def hub_home(environment: Mapping[str, str] = os.environ) -> Path:
    """The directory of huggingface_hub's token and cache."""
    caches = environment.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return _expanded(environment.get("HF_HOME") or os.path.join(caches, "huggingface"))


def _expanded(path: str) -> Path:
    """huggingface_hub expands ``~`` and variables itself. No shell does so in a unit or a pod."""
    return Path(os.path.expandvars(os.path.expanduser(path)))


def _token_of_profile(logins: Path, profile: str) -> str:
    """``hf auth login`` writes ``logins``, an INI file with a section for each token."""
    stored = configparser.ConfigParser(interpolation=None)
    with suppress(configparser.Error, UnicodeError):  # their texts may quote a token
        stored.read(logins, encoding="utf-8")
        if token := stored.get(f"oauth-{profile}", "hf_token").strip():
            return token
    remedy = "unset it, or run hf auth login"
    raise UsageError(f"HF_PROFILE={profile[:80]!r} names no login in {logins}: {remedy}")


class Model(Struct, frozen=True):
    """Some files of one commit."""

    fetcher: Fetcher
    commit: HubReference
    files: Sequence[HubFile]
    all_paths: Set[str]
    """Those of the commit, also of the files that were not chosen."""

    @property
    def size(self) -> int:
        """Bytes of all files."""
        return sum(each.size for each in self.files)

    async def download(self, directory: Path | None, bars: ProgressBars) -> None:
        """Write the files that ``directory`` lacks; None keeps them only in the node's cache."""

        async def download_file(file: HubFile) -> None:
            source = self._source(file)
            out = None if directory is None else directory / file.path
            with bars.bar(file.path, file.size) as advance:
                if out is not None and await asyncio.to_thread(_prepare, out, source):
                    advance(file.size)
                    return
                await self.fetcher.download_mutable(source, out, advance)

        await map_concurrently(download_file, self.files, limit=MAX_PARALLEL_BLOBS)

    def extra_files(self, directory: Path) -> Iterator[str]:
        """The paths in ``directory`` that the commit does not have; blocks."""
        for parent, _, names in os.walk(directory):
            for name in sorted(names):
                path = str(Path(parent, name).relative_to(directory))
                if path not in self.all_paths and not path.startswith(NOT_OF_MODEL):
                    yield path

    async def sha256_digests(self, bars: ProgressBars) -> dict[str, Digest]:
        """Download into the node's cache. Returns the digests by path; git has another hash."""

        async def digest_of_file(file: HubFile) -> tuple[str, Digest]:
            content = None if file.digest else io.BytesIO()
            with bars.bar(file.path, file.size) as advance:
                await self.fetcher.download(self._source(file), content, advance)
            return file.path, file.digest or digest_of(content.getvalue() if content else b"")

        return dict(await map_concurrently(digest_of_file, self.files, limit=MAX_PARALLEL_BLOBS))

    def _source(self, file: HubFile) -> Source:
        path = mirror_path(self.commit.repository.hub) + self.commit.file_path(file.path)
        digest = file.digest or Digest(f"{git_algorithm(file.etag)}:{file.etag}")
        return Source(path, {}, digest, file.size, file.git_blob)


def format_paths(paths: Iterable[str]) -> str:
    """The first few, for a message; empty if there are none."""
    first = list(islice(paths, _MAX_LISTED + 1))
    return ", ".join(first[:_MAX_LISTED]) + (" and more" if len(first) > _MAX_LISTED else "")


def _prepare(path: Path, source: Source) -> bool:
    """Make the file's directory. Returns whether the right file is there already; blocks."""
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        if not is_regular_file(path) or path.stat().st_size != source.size:
            return False
        with path.open("rb") as file:
            return source.digest.endswith(f":{source.hash_of(file).hexdigest()}")


async def resolve_model(
    fetcher: Fetcher, reference: HubReference, patterns: Sequence[str]
) -> Model:
    """The files that match, as `Tree.matching` says. Raises `EagleError`."""
    mirror = mirror_path(reference.repository.hub)
    body, _ = await fetcher.document(mirror + reference.revision_path)
    commit = HubReference(reference.repository, parse_revision(body).sha)
    files = []
    all_paths: set[str] = set()
    pages = [mirror + commit.tree_path]
    while True:
        body, links = await fetcher.document(pages[-1])
        tree = parse_tree(body, commit.revision)
        all_paths.update(tree.files)
        for path in tree.matching(patterns):
            if path in tree.only_in_xet:
                raise OnlyInXet(reference, path)
            if (file := tree.files[path]) is None:
                remedy = "ask for access on its page, and set HF_TOKEN"
                raise EagleError(f"the hub hides {path} of {reference}: {remedy}")
            files.append(file)
        if (link := next_link(links)) is None:
            break
        pages.append(next_page(link, prefix=mirror, read=pages))
    if not files:
        raise EagleError(f"no file of {reference} matches {' '.join(patterns) or '*'}")
    return Model(fetcher, commit, files, all_paths)
