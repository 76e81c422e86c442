"""Names, URLs and documents of a Hugging Face hub. No I/O.

A repository is a git repository. Its large files are in LFS, and have a SHA-256. The others have
only git's SHA-1. The paths are those that huggingface_hub 0.36 to 2.8 and llama.cpp request.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Self
from urllib.parse import quote, unquote

import msgspec
from msgspec import Meta, Struct
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.values import Digest, digest_of
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.files import FileRef, GitBlob
from eagle_node.registry.names import BadName, BlobRef, Repository, check_path

SCHEME = "hf://"
MAIN = "main"
MIRROR_PATH = "/hf"
"""Where a node's proxy mirrors the hub."""
MAX_FILES = 4096
"""A repository with more files is not listed: the hub is asked about each file."""
ANY_DIGEST = digest_of(b"")
"""In a request for a file's permission, it stands for a digest that is not known."""
_PART = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,95}"
_NAME = rf"(?P<name>{_PART}(?:/{_PART})?)"
_KIND = r"(?:(?P<kind>datasets|spaces)/)?"
_COMMIT = re.compile(r"[0-9a-f]{40}")
_SHA256 = re.compile(r"[0-9a-f]{64}")
_REFERENCE = re.compile(rf"{SCHEME}(?:models/)?{_KIND}{_NAME}(?:@(?P<revision>.+))?")
_FILE_PATH = re.compile(rf"/{_KIND}{_NAME}/resolve/(?P<revision>[^/]+)/(?P<path>.+)")
_PINNED_FILE = re.compile(rf"/{_KIND}{_NAME}/resolve/(?P<commit>{_COMMIT.pattern})/[^?]+\Z")
_API = r"/api/(?P<kind>models|datasets|spaces)/"
_API_PATH = re.compile(
    rf"{_API}{_NAME}(?:/(?P<what>refs\Z|revision|tree|xet-read-token)"
    r"(?:/(?P<revision>[^/]+)(?:/(?P<path>.*))?)?)?"
)
_ANY_API_PATH = re.compile(_API + _NAME)
_URL_TEXT = re.compile(r"[!-~]+")
_PREFIX = re.compile(r"(?:/[A-Za-z0-9._~%+@:=,-]+)*")
_MAX_REVISION = 128
_MAX_PATH = 1024


class HubRepository(Struct, frozen=True):
    """A model, dataset or space."""

    kind: str
    """``models``, ``datasets`` or ``spaces``."""
    name: str
    """``ORG/NAME``; old ones have one part."""

    @classmethod
    def of(cls, found: re.Match[str]) -> Self:
        """The repository in a match of one of this file's patterns."""
        return cls(found["kind"] or "models", found["name"])

    @property
    def path(self) -> str:
        """Its path at the hub, without the first slash."""
        return self.name if self.kind == "models" else f"{self.kind}/{self.name}"

    @property
    def api_path(self) -> str:
        """The path below which the hub's API describes it."""
        return f"/api/{self.kind}/{self.name}"

    def __str__(self) -> str:
        return SCHEME + self.path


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


def parse_model(text: str) -> HubReference:
    """The reference ``hf://[datasets/]ORG/NAME[@REVISION]``. Raises `BadName`."""
    if (found := _REFERENCE.fullmatch(text.strip())) is None:
        raise BadName(f"{text[:140]!r} is not a model; write hf://[datasets/]ORG/NAME[@REVISION]")
    return HubReference(HubRepository.of(found), _parse_revision(found["revision"] or MAIN))


def model_digest(commit: str) -> Digest:
    """What stands for a commit wherever an image has the digest of its manifest."""
    return Digest(f"sha1:{commit}")


def _parse_revision(text: str) -> str:
    if len(text) > _MAX_REVISION or not _is_relative_path(text):
        raise BadName(f"{text[:140]!r} is not a revision", code="RevisionNotFound", status=404)
    return text


def _parse_path(text: str) -> str:
    if len(text) > _MAX_PATH or not _is_relative_path(text):
        raise BadName(f"{text[:140]!r} is not a file's path", code="EntryNotFound", status=404)
    return text


def _is_relative_path(text: str) -> bool:
    return text.isprintable() and not {"", ".", ".."} & set(text.split("/"))


class FileRoute(Struct, frozen=True):
    """``/[datasets/]ORG/NAME/resolve/REVISION/PATH``."""

    reference: HubReference
    path: str


class ApiRoute(Struct, frozen=True):
    """``/api/models/ORG/NAME[/WHAT[/REVISION[/PATH]]]``."""

    reference: HubReference
    what: str
    """Empty, ``refs``, ``revision``, ``tree`` or ``xet-read-token``."""
    path: str


def parse_hub_route(raw_path: str) -> FileRoute | ApiRoute | None:
    """What a percent-encoded path without a query means; None for others. Raises `BadName`."""
    if found := _API_PATH.fullmatch(raw_path):
        revision = _parse_revision(unquote(found["revision"] or MAIN))
        path = unquote(found["path"] or "").strip("/")
        reference = HubReference(HubRepository.of(found), revision)
        return ApiRoute(reference, found["what"] or "", path and _parse_path(path))
    if not raw_path.startswith("/api/") and (found := _FILE_PATH.fullmatch(raw_path)):
        revision = _parse_revision(unquote(found["revision"]))
        reference = HubReference(HubRepository.of(found), revision)
        return FileRoute(reference, _parse_path(unquote(found["path"])))
    return None


def repository_of_call(raw_path: str) -> HubRepository | None:
    """The repository that any call of the API is about."""
    found = _ANY_API_PATH.match(raw_path)
    return found and HubRepository.of(found)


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


class HubQuery(Struct, frozen=True):
    """A client's request for a document of the API. The constructor raises `BadName`."""

    registry: str
    prefix: str
    """The path of the hub's base URL."""
    path: str
    """With the query; percent-encoded."""
    credentials: Credentials
    named_by: NamedBy = NamedBy.ANOTHER_HOST

    def __post_init__(self) -> None:
        is_url = _PREFIX.fullmatch(self.prefix) and _URL_TEXT.fullmatch(self.path)
        if not is_url or self.route.what == "xet-read-token":
            raise BadName(f"{(self.prefix + self.path)[:200]!r} is not a document of a hub")
        check_path(self.prefix + self.path)

    @property
    def route(self) -> ApiRoute:
        """What it asks for."""
        route = parse_hub_route(self.path.partition("?")[0])
        if not isinstance(route, ApiRoute):
            raise BadName(f"{self.path[:200]!r} is not a document of a hub")
        return route

    @property
    def repository(self) -> Repository:
        """The name that chooses its seeder, and under which it is stored."""
        name = self.prefix + self.route.reference.repository.api_path
        return Repository(self.registry, name.lstrip("/"), self.named_by)

    @property
    def repository_path(self) -> str:
        """What `repository_path_of_file` says for the files of its repository."""
        return f"{self.prefix}/{self.route.reference.repository.path}".removeprefix("/")

    def __str__(self) -> str:
        return f"{self.registry}{self.prefix}{self.path}"


class Hub(Struct, frozen=True):
    """The hub of ``--hub-url``."""

    url: URL
    registry: str
    """The name of its server, as that of a registry."""

    @property
    def prefix(self) -> str:
        """The path of its URL, without a last slash."""
        return self.url.raw_path.rstrip("/")

    def query(self, path: str, credentials: Credentials, named_by: NamedBy) -> HubQuery:
        """The request for the document at ``path``."""
        return HubQuery(self.registry, self.prefix, path, credentials, named_by)

    def file(self, reference: HubReference, path: str, named_by: NamedBy) -> FileRef:
        """The URL of a file."""
        return FileRef(self.registry, self.prefix + reference.file_path(path), named_by)


def hub_blob(file: FileRef, digest: Digest) -> BlobRef:
    """A hub's file as a blob. Its content chooses its seeder, so all commits have the same one."""
    return file.blob(digest) if file.git_blob else replace(file.blob(digest), owner_key="")


class HubFile(Struct, frozen=True, kw_only=True):
    """A file at one commit."""

    path: str
    size: int
    etag: str
    """Its SHA-256 if it is in LFS, else git's SHA-1; in hex."""
    xet_hash: str = ""

    @property
    def digest(self) -> Digest | None:
        """None if only the content can tell."""
        return None if is_commit(self.etag) else Digest(f"sha256:{self.etag}")

    @property
    def git_blob(self) -> GitBlob | None:
        """None if it is in LFS."""
        return GitBlob(self.etag, self.size) if is_commit(self.etag) else None


def parse_etag(header: str) -> str | None:
    """The `HubFile.etag` in a header; None if it has something else."""
    etag = header.strip().removeprefix("W/").strip('"')
    return etag if is_commit(etag) or _SHA256.fullmatch(etag) else None


class Revision(Struct, frozen=True):
    """The parts of a ``revision`` document that a node reads."""

    sha: Annotated[str, Meta(pattern=rf"\A{_COMMIT.pattern}\Z")]
    gated: bool | str | None = None
    siblings: list[msgspec.Raw] | None = None


def parse_revision(body: bytes) -> Revision:
    """Raises `Unavailable`."""
    try:
        return msgspec.json.decode(body, type=Revision)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Unavailable(f"the hub's answer names no commit: {error}") from error


class _Lfs(Struct):
    oid: str


class _Entry(Struct, rename="camel"):
    type: str
    path: str
    oid: str = ""
    size: Annotated[int, Meta(ge=0, le=MAX_SIZE)] = 0
    lfs: _Lfs | None = None
    xet_hash: str | None = None


class Tree(Struct, frozen=True):
    """All files of a commit."""

    files: Mapping[str, HubFile | None]
    """By path. None: the hub hides the hash, as it may for a client without access."""
    entries: Sequence[dict[str, Any]]
    """Files and directories as the hub has listed them."""

    @property
    def is_complete(self) -> bool:
        """Whether it has the hash of each file."""
        return all(self.files.values())

    def matching(self, patterns: Sequence[str]) -> list[str]:
        """The paths that match one of ``patterns``, as in ``hf download --include``; else all."""
        globs = [f"{each}*" if each.endswith("/") else each for each in patterns] or ["*"]
        return [path for path in self.files if any(fnmatch.fnmatchcase(path, g) for g in globs)]


def parse_tree(body: bytes) -> Tree:
    """A recursive ``tree`` document. Raises `Unavailable`."""
    try:
        entries = msgspec.json.decode(body, type=list[dict[str, Any]])
        parsed = msgspec.convert(entries, list[_Entry])
        files = {_parse_path(each.path): _file_of(each) for each in parsed if each.type == "file"}
    except (msgspec.MsgspecError, RecursionError, BadName) as error:
        raise Unavailable(f"the hub's list of files is malformed: {error}") from error
    return Tree(files, entries)


def _file_of(entry: _Entry) -> HubFile | None:
    etag = entry.lfs.oid if entry.lfs else entry.oid
    if not (_SHA256 if entry.lfs else _COMMIT).fullmatch(etag):
        return None
    return HubFile(path=entry.path, size=entry.size, etag=etag, xet_hash=entry.xet_hash or "")
