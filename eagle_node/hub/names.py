"""Names and URLs of Hugging Face hubs. No I/O.

A repository is a git repository. Its large files are in LFS, and have a SHA-256. The others have
only an id of git, which is made with SHA-1 or SHA-256. The paths are those that huggingface_hub
0.36 to 2.10 and llama.cpp request.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Self
from urllib.parse import quote, unquote

from msgspec import Struct
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Unverifiable
from eagle_node.common.values import Digest, digest_of
from eagle_node.config.config import PUBLIC_HUB, Config
from eagle_node.config.values import HUB_NAME
from eagle_node.registry.endpoints import same_origin, server_name, with_links
from eagle_node.registry.files import FileRef, git_algorithm
from eagle_node.registry.images import parse_image
from eagle_node.registry.names import BadName, BlobRef

SCHEME = "hf://"
MAIN = "main"
MIRROR_PATH = "/hf"
"""Where a node's proxy mirrors hubs."""
ANY_DIGEST = digest_of(b"")
"""In a request for a file's permission, it stands for a digest that is not known."""
_OTHER_KINDS = "datasets|spaces|kernels"
KINDS = f"models|{_OTHER_KINDS}"
"""A pattern for each `HubRepository.kind`."""
_PART = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,95}"
_NAME = rf"(?P<name>{_PART}(?:/{_PART})?)"
_KIND = rf"(?:(?P<kind>{_OTHER_KINDS})/)?"
GIT_ID = r"(?:[0-9a-f]{40}|[0-9a-f]{64})"
"""A pattern for the id of a commit or a file, in a repository of SHA-1 or of SHA-256."""
_COMMIT = re.compile(GIT_ID)
_HUB = rf"~(?P<hub>{HUB_NAME})"
_MIRROR = re.compile(rf"{MIRROR_PATH}(?:/{_HUB})?(?=[/?]|\Z)")
_REFERENCE = re.compile(rf"{SCHEME}(?:{_HUB}/)?(?:models/)?{_KIND}{_NAME}(?:@(?P<revision>.+))?")
_REVISION = r"(?P<revision>refs/(?:pr|convert)/[^/]+|[^/]+)"
"""A hub takes these two kinds of names also with plain slashes."""
_FILE_PATH = re.compile(rf"/{_KIND}{_NAME}/resolve/{_REVISION}/(?P<path>.+)")
_PINNED_FILE = re.compile(rf"/{_KIND}{_NAME}/resolve/(?P<commit>{GIT_ID})/[^?]+\Z")
_API = rf"/api/(?P<kind>{KINDS})/"
_API_PATH = re.compile(
    rf"{_API}{_NAME}(?:/(?P<what>refs\Z|revision|tree|treesize|paths-info|commits|compare"
    rf"|auth-check|parquet|croissant|xet-read-token)(?:/{_REVISION}(?:/(?P<path>.*))?)?)?"
)
_WRITE_PATH = re.compile(
    rf"{_API}{_NAME}/(?:commit|branch|tag|super-squash|settings|discussions)(?:/|\Z)"
)
_PUSH_PATH = re.compile(rf"/{_KIND}{_NAME}/git-receive-pack")
_MAX_REVISION = 255
"""Git keeps a branch in a file of its name."""


class HubRepository(Struct, frozen=True):
    """A model, a dataset, a space, or the builds of a compute kernel."""

    kind: str
    """One of `KINDS`."""
    name: str
    """``ORG/NAME``; old ones have one part."""
    hub: str = ""
    """The `Hub.name`."""

    @classmethod
    def of(cls, found: re.Match[str], hub: str = "") -> Self:
        """The repository in a match of one of this file's patterns."""
        return cls(found["kind"] or "models", found["name"], hub)

    @property
    def path(self) -> str:
        """Its path at the hub, without the first slash."""
        return self.name if self.kind == "models" else f"{self.kind}/{self.name}"

    @property
    def api_path(self) -> str:
        """The path below which the hub's API describes it."""
        return f"/api/{self.kind}/{self.name}"

    def __str__(self) -> str:
        return f"{SCHEME}~{self.hub}/{self.path}" if self.hub else SCHEME + self.path


class HubReference(Struct, frozen=True):
    """A repository at a branch, tag or commit."""

    repository: HubRepository
    revision: str = MAIN

    @property
    def is_commit(self) -> bool:
        """Whether the revision is a whole commit id, whose files never change."""
        return is_commit(self.revision)

    @property
    def revision_path(self) -> str:
        """The path of the document that tells its commit."""
        return f"{self.repository.api_path}/revision/{quote(self.revision, safe='')}"

    @property
    def tree_path(self) -> str:
        """Path and query of the list of all its files."""
        revision = quote(self.revision, safe="")
        return f"{self.repository.api_path}/tree/{revision}?recursive=true&expand=false"

    def file_path(self, path: str) -> str:
        """The URL path of one of its files."""
        return f"/{self.repository.path}/resolve/{quote(self.revision, safe='')}/{quote(path)}"

    def __str__(self) -> str:
        return f"{self.repository}{'' if self.revision == MAIN else f'@{self.revision}'}"


def is_commit(text: str) -> bool:
    """Whether ``text`` is a whole id of git."""
    return _COMMIT.fullmatch(text) is not None


def is_repository_name(text: str) -> bool:
    """Whether a hub can have a repository with this name."""
    return re.fullmatch(_NAME, text) is not None


def is_model(text: str) -> bool:
    """Whether ``text`` is meant as a `HubReference`, and not as an image."""
    return text.strip().startswith(SCHEME)


def is_same_model(one: str, other: str) -> bool:
    """A hub ignores the case of a repository's name, but not that of a revision."""
    return one.lower() == other.lower() and one.partition("@")[2] == other.partition("@")[2]


def parse_model(text: str) -> HubReference:
    """The reference ``hf://[~HUB/][datasets/]ORG/NAME[@REVISION]``. Raises `BadName`."""
    if (found := _REFERENCE.fullmatch(text.strip())) is None:
        raise BadName(f"{text[:140]!r} is not a model; write hf://[datasets/]ORG/NAME[@REVISION]")
    repository = HubRepository.of(found, found["hub"] or "")
    return HubReference(repository, _parse_revision(found["revision"] or MAIN))


def model_digest(commit: str) -> Digest:
    """What stands for a commit wherever an image has the digest of its manifest."""
    return Digest(f"{git_algorithm(commit)}:{commit}")


def _parse_revision(text: str) -> str:
    if len(text) > _MAX_REVISION or not is_relative_path(text):
        raise BadName(f"{text[:140]!r} is not a revision", code="RevisionNotFound", status=404)
    return text


def is_relative_path(text: str) -> bool:
    """Whether git allows this path. It allows any character but the null byte."""
    return "\0" not in text and not {"", ".", ".."} & set(text.split("/"))


class FileRoute(Struct, frozen=True):
    """``/[datasets/]ORG/NAME/resolve/REVISION/PATH``."""

    reference: HubReference
    path: str


class ApiRoute(Struct, frozen=True):
    """``/api/models/ORG/NAME[/WHAT[/REVISION[/PATH]]]``."""

    reference: HubReference
    what: str
    """Empty, ``refs``, or a word of `_API_PATH`."""
    path: str


def parse_hub_route(raw_path: str, hub: str = "") -> FileRoute | ApiRoute | None:
    """What a percent-encoded path without a query means at ``hub``; None if that is not known."""
    is_api = raw_path.startswith("/api/")
    if (found := (_API_PATH if is_api else _FILE_PATH).fullmatch(raw_path)) is None:
        return None
    try:
        revision = _parse_revision(unquote(found["revision"] or MAIN, errors="strict"))
        path = unquote(found["path"] or "", errors="strict")
    except (BadName, UnicodeError):
        return None
    reference = HubReference(HubRepository.of(found, hub), revision)
    if not is_api:
        return FileRoute(reference, path) if is_relative_path(path) else None
    path = path.strip("/")
    is_valid = not path or is_relative_path(path)
    return ApiRoute(reference, found["what"] or "", path) if is_valid else None


def repository_of_write(raw_path: str, hub: str = "") -> HubRepository | None:
    """The repository, if an API call or a push with this path may change its files or branches."""
    pushed = raw_path.replace(".git/git-receive-pack", "/git-receive-pack")
    found = _WRITE_PATH.match(raw_path) or _PUSH_PATH.fullmatch(pushed)
    return found and HubRepository.of(found, hub)


def repository_of_file(url_path: str) -> HubRepository | None:
    """The repository, if this is the URL of a hub's file at a commit."""
    found = _PINNED_FILE.search(url_path)
    return found and HubRepository.of(found)


def repository_path_of_file(url_path: str) -> str | None:
    """``[PREFIX/][datasets/]ORG/NAME``, if this is the URL of a hub's file at a commit."""
    found = _PINNED_FILE.search(url_path)
    return found and url_path[1 : found.end("name")]


def without_commit(url_path: str) -> str:
    """The URL of a hub's file at a commit, as it is for all commits."""
    found = _PINNED_FILE.search(url_path)
    assert found is not None
    return url_path[: found.start("commit")] + url_path[found.end("commit") :]


class Hub(Struct, frozen=True):
    """A hub of ``--hub-url``."""

    url: URL
    registry: str
    """The name of its server, as that of a registry."""
    name: str = ""
    """Empty for the hub of clients that name none."""

    @property
    def prefix(self) -> str:
        """The path of its URL, without a last slash."""
        return self.url.raw_path.rstrip("/")

    def contains(self, url: URL) -> bool:
        """Whether ``url`` is below the hub's."""
        return same_origin(url, self.url) and url.raw_path.startswith(f"{self.prefix}/")

    def file(self, reference: HubReference, path: str, named_by: NamedBy) -> FileRef:
        """The URL of a file."""
        return FileRef(self.registry, self.prefix + reference.file_path(path), named_by)


def hubs_of(config: Config) -> dict[str, Hub]:
    """The hubs by name. One has the empty name. Raises `UsageError`."""
    urls = {"": URL(PUBLIC_HUB)} | {each.name: URL(each.url) for each in config.hub_url}
    return {name: Hub(url, server_name(config, url), name) for name, url in urls.items()}


def mirror_path(hub: str) -> str:
    """Where a node mirrors the hub of this name."""
    return f"{MIRROR_PATH}/~{hub}" if hub else MIRROR_PATH


def split_mirror_path(raw_path: str) -> tuple[str, str]:
    """The name of the hub that a request is for, and its path and query at that hub."""
    found = _MIRROR.match(raw_path)
    return (found["hub"] or "", raw_path[found.end() :]) if found else ("", raw_path)


def hub_blob(file: FileRef, digest: Digest) -> BlobRef:
    """A hub's file as a blob. Its content chooses its seeder, so all commits have the same one."""
    return file.blob(digest) if file.git_blob else replace(file.blob(digest), owner_key="")


def full_name(text: str, *, default_registry: str) -> str:
    """The normalized name of an image or a model. Raises as `parse_image` does."""
    if is_model(text):
        return str(parse_model(text))
    return str(parse_image(text, default_registry=default_registry))


def split_image(name: str) -> tuple[str, str]:
    """``registry/repository`` and tag of an image's full name, or the short digest after ``@``.

    The tag of a model is its revision.
    """
    repository, _, digest = name.partition("@")
    if is_model(name):
        return repository, f"@{digest[:12]}" if is_commit(digest) else digest or MAIN
    if digest:
        return repository, f"@{digest.partition(':')[2][:12]}"
    repository, _, tag = name.rpartition(":")
    return repository, tag


def name_by_digest(name: str, digest: str) -> str:
    """``registry/repository@digest`` for an image's full name; a model at its commit."""
    repository, _ = split_image(name)
    return f"{repository}@{digest.partition(':')[2] if is_model(name) else digest}"


def next_page(link: str, *, prefix: str, read: Collection[str]) -> str:
    """The path and query that ``link`` names, at a hub or mirror whose paths begin with ``prefix``.

    A cache of a hub may pass on links to the hub itself. Raises `Unverifiable` if the page is among
    those that were ``read``: olah 0.5 answers each request with the first page.
    """
    path = URL(link, encoded=True).raw_path_qs
    if not path.startswith(f"{prefix}/"):
        path = prefix + path
    if path in read:
        raise Unverifiable(
            "the hub repeats a page of a list; if --hub-url names a cache, name the hub behind it"
        )
    return path


def with_hub_links(headers: Mapping[str, str], *, hub: URL, mirror: URL) -> CIMultiDict[str]:
    """A response's headers, with links to the ``hub`` rewritten to its ``mirror``."""
    prefix = hub.raw_path.rstrip("/")

    def rewrite(target: str) -> str:
        path = target.removeprefix(str(hub.origin()))
        if not path.startswith(f"{prefix}/") or path.startswith("//"):
            return target
        endpoint = mirror.raw_path if path == target else str(mirror)
        return endpoint.rstrip("/") + path.removeprefix(prefix)

    return with_links(CIMultiDict(headers), rewrite)
