"""Which requests to a hub are reads that nodes share, and what their answers say.

A branch is shared like a tag, for ``--tag-ttl``. A document of a commit never changes.
"""

from __future__ import annotations

import fnmatch
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from functools import partial
from typing import Annotated, ClassVar, Self
from urllib.parse import parse_qs, quote_plus, urlencode

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import astuple

from eagle_node.common.errors import Denied, Unavailable, Unverifiable
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.values import Digest, digest_of
from eagle_node.hub.names import (
    GIT_ID,
    MAIN,
    ApiRoute,
    FileRoute,
    HubReference,
    is_commit,
    is_relative_path,
    parse_hub_route,
)
from eagle_node.registry.documents import MAX_PATH, MAX_QUESTION, DocumentQuery, Page, Revocation
from eagle_node.registry.files import GitBlob, git_algorithm
from eagle_node.registry.names import BadName, BlobRef, Repository, check_path
from eagle_node.registry.responses import Manifest

STALE_AFTER_S = 2.0
"""A stale answer replaces one that takes longer. Clients wait 10 s for three of them."""
SHARE_BY_IMPORT = "download the model with huggingface_hub, and import its directory"
"""The remedy for files that nodes cannot verify."""
_SHA256 = re.compile(r"[0-9a-f]{64}")
_URL_TEXT = re.compile(r"[!-~]+")
_PREFIX = re.compile(r"(?:/[A-Za-z0-9._~%+@:=,-]+)*")
_WITHIN_REPOSITORY = ("RevisionNotFound", "EntryNotFound")
"""Codes of a 404 that says nothing about the client's access."""
_NO_ACCESS = ("RepoNotFound", "GatedRepo")
_HIDDEN_HASH = re.compile(rb'"oid"\s*:\s*"\*')
_OF_COMMIT = ("revision", "tree", "treesize", "paths-info", "commits")
"""The routes whose answers depend on nothing but the commit."""
JOINED = ("", "refs", "revision", "tree")
"""The routes that nodes also share as bare bodies, as release 0.2.0 does."""
_Commit = Annotated[str, Meta(pattern=rf"\A{GIT_ID}\Z")]
_Size = Annotated[int, Meta(ge=0, le=MAX_SIZE)]


class HubQuery(DocumentQuery, frozen=True):
    """A read of the API, or the HEAD of a file, whose answer is a `FileInfo`.

    One permission covers all bare documents of a repository. A page needs its own, because the
    files of a gated repository do.
    """

    stale_after_s: ClassVar[float] = STALE_AFTER_S

    @classmethod
    def of(cls, query: DocumentQuery) -> Self | None:
        """None unless ``query`` is a read that nodes share."""
        if not (_PREFIX.fullmatch(query.prefix) and _URL_TEXT.fullmatch(query.path)):
            return None
        try:
            check_path(query.prefix + query.path)
        except BadName:
            return None
        match parse_hub_route(query.path.partition("?")[0]):
            case FileRoute():
                is_read = query.is_page and not query.body and "?" not in query.path
            case ApiRoute(what="paths-info"):
                is_read = query.is_page and bool(query.body)
            case ApiRoute(what=what) if what != "xet-read-token":
                is_read = not query.body and (query.is_page or what in JOINED)
            case _:
                is_read = False
        return cls(*astuple(query)) if is_read and len(query.path) <= MAX_PATH else None

    @property
    def route(self) -> ApiRoute | FileRoute:
        """What it asks for."""
        route = parse_hub_route(self.path.partition("?")[0])
        assert route is not None
        return route

    @property
    def repository(self) -> Repository:
        """See `DocumentQuery.repository`."""
        name = self.prefix + self.route.reference.repository.api_path
        return Repository(self.registry, name.lstrip("/"), self.named_by)

    @property
    def is_immutable(self) -> bool:
        """Whether it is about a commit."""
        route = self.route
        return _is_of_commit(route) and route.reference.is_commit

    @property
    def branch(self) -> str:
        """See `DocumentQuery.branch`."""
        route = self.route
        if not _is_of_commit(route) or route.reference.is_commit:
            return ""
        return route.reference.revision

    def denies_branch(self, denial: Denied) -> bool:
        """Another 404 may concern only a file, a route of the API, or this client."""
        return denial.code == "RevisionNotFound"

    def permission(self, digest: Digest) -> BlobRef:
        """It is in the repository of the files, so that a refusal of either covers both."""
        name = f"{self.prefix}/{self.route.reference.repository.path}".removeprefix("/")
        repository = Repository(self.registry, name, self.named_by)
        return BlobRef(repository, digest if self.is_page else digest_of(b""), is_manifest=True)

    async def references(self, found: Manifest) -> Sequence[str]:
        """An answer that names the commit of a branch is that for the commit too.

        The answer for ``main`` is also that for the repository itself, which an outage may need.
        """
        route = self.route
        repository = route.reference.repository
        paths = {self.path}
        if isinstance(route, FileRoute):
            commit = parse_file_info((await Page.unpack(found)).body).commit
            paths.add(HubReference(repository, commit).file_path(route.path))
        elif self.path == route.reference.revision_path:
            commit = parse_revision(await self._body_of(found)).sha
            paths.add(HubReference(repository, commit).revision_path)
            if route.reference.revision == MAIN and not found.stale:
                paths.add(repository.api_path)
        elif route.what == "tree" and not self.is_page:
            tree = parse_tree(found.body, route.reference.revision)
            return [self.reference] if tree.has_all_hashes else []
        elif route.what in _OF_COMMIT and not _may_be_stored(await self._body_of(found)):
            return []
        return [msgspec.structs.replace(self, path=path).reference for path in paths]

    async def _body_of(self, found: Manifest) -> bytes:
        return (await Page.unpack(found)).body if self.is_page else found.body

    def revocation(self, denial: Denied) -> Revocation:
        """A hub may refuse one route of its API to a client that may read the files."""
        if denial.code in _WITHIN_REPOSITORY:
            return "nothing"
        route = self.route
        is_basic = isinstance(route, FileRoute) or route.what in ("", "revision")
        if is_basic or denial.status == 401 or denial.code in _NO_ACCESS:
            return "repository"
        return "document" if self.is_page else "nothing"


def _may_be_stored(body: bytes) -> bool:
    """Whether an answer about a commit is JSON, and hides no hash: another client may get more."""
    try:
        msgspec.json.decode(body, type=msgspec.Raw)
    except (msgspec.DecodeError, RecursionError):
        return False
    return _HIDDEN_HASH.search(body) is None


def _is_of_commit(route: ApiRoute | FileRoute) -> bool:
    """Whether the answer depends on nothing but the commit that the revision leads to."""
    return isinstance(route, FileRoute) or route.what in _OF_COMMIT


class HubFile(Struct, frozen=True, kw_only=True):
    """A file at one commit."""

    path: str
    size: _Size
    etag: Annotated[str, Meta(pattern=rf"\A{GIT_ID}\Z")]
    """Its SHA-256 if it is in LFS, else its id in git; in hex."""
    xet_hash: str = ""
    is_listed_in_git: bool = False
    """Whether a tree lists it as not in LFS. An ETag of 64 digits alone does not tell that."""

    @property
    def is_in_git(self) -> bool:
        """Whether its `etag` is an id of git."""
        return self.is_listed_in_git or git_algorithm(self.etag) == "sha1"

    @property
    def digest(self) -> Digest | None:
        """None if only the content can tell."""
        return None if self.is_in_git else Digest(f"sha256:{self.etag}")

    @property
    def git_blob(self) -> GitBlob | None:
        """None if it is in LFS."""
        return GitBlob.of(self.etag, self.size) if self.is_in_git else None

    @property
    def is_wrongly_empty(self) -> bool:
        """Whether its size is 0, but its hash is not that of an empty file."""
        return not (self.size or GitBlob.of(self.etag, 0).matches(b""))


def parse_etag(header: str) -> str | None:
    """The `HubFile.etag` in a header; None if it has something else."""
    etag = header.strip().removeprefix("W/").strip('"')
    return etag if re.fullmatch(GIT_ID, etag) else None


class FileInfo(Struct, frozen=True):
    """What the HEAD of a file says."""

    commit: _Commit
    file: HubFile | None
    """None if the commit has no such file."""

    @property
    def is_verifiable(self) -> bool:
        """Whether the file's ETag is known to be a hash of its bytes. If not, the tree may tell.

        In a repository of SHA-256, ids of git and of LFS look the same. Xet V2 has no LFS, so its
        large files are named by Xet, or by the pointer that git has for them.
        """
        if (file := self.file) is None or git_algorithm(self.commit) == "sha256":
            return False
        return not file.xet_hash or not (file.is_in_git or file.etag == file.xet_hash)

    @property
    def digest(self) -> Digest | None:
        """That of the file, if the HEAD tells it."""
        return self.file.digest if self.file and self.is_verifiable else None


class OnlyInXet(Unverifiable):
    """A large file of a repository of Xet V2. The hub knows no SHA-256 of it."""

    def __init__(self, reference: HubReference, path: str) -> None:
        self.reason = f"{path} has only a Xet hash, which nodes cannot verify"
        super().__init__(
            f"{reference}: {self.reason}; to share it, {SHARE_BY_IMPORT}", remedy=SHARE_BY_IMPORT
        )


def parse_file_info(body: bytes) -> FileInfo:
    """Raises `Unavailable`."""
    try:
        return msgspec.json.decode(body, type=FileInfo)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Unavailable(f"the description of a file is malformed: {error}") from error


class Revision(Struct, frozen=True):
    """The parts of a ``revision`` document that a node reads."""

    sha: _Commit
    gated: object = None
    siblings: msgspec.Raw = msgspec.Raw(b"")

    @property
    def file_count(self) -> int | None:
        """None if the hub does not name the files."""
        with suppress(msgspec.DecodeError, RecursionError):
            return len(msgspec.json.decode(self.siblings, type=list[msgspec.Raw]))
        return None


def parse_revision(body: bytes) -> Revision:
    """Raises `Unavailable`."""
    try:
        return msgspec.json.decode(body, type=Revision)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Unavailable(f"the hub's answer names no commit: {error}") from error


class _Paths(Struct):
    paths: list[str] | str


def paths_in(body: bytes) -> Sequence[str]:
    """The paths that a call of ``paths-info`` names, as JSON or as a form."""
    try:
        paths = msgspec.json.decode(body, type=_Paths).paths
    except (ValueError, RecursionError):
        return parse_qs(body.decode(errors="replace")).get("paths", [])
    return [paths] if isinstance(paths, str) else paths


def split_paths_info(body: bytes) -> list[bytes]:
    """Bodies of at most `MAX_QUESTION` bytes that together ask what ``body`` does.

    Raises `Unverifiable` if it is malformed, or a path or its other fields are too long.
    """
    if len(body) <= MAX_QUESTION:
        return [body]
    batches = defaultdict[int, list[str]](list)
    offset = 0
    for path in paths_in(body):
        batches[offset // (MAX_QUESTION // 2)].append(path)
        offset += len(f"&paths={quote_plus(path)}")
    try:
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        parts = [msgspec.json.encode({**fields, "paths": each}) for each in batches.values()]
    except (ValueError, RecursionError):
        others = [each for each in body.split(b"&") if not each.startswith(b"paths=")]
        forms = (urlencode({"paths": each}, doseq=True).encode() for each in batches.values())
        parts = [b"&".join([form, *others]) for form in forms]
    if not parts or max(map(len, parts)) > MAX_QUESTION:
        raise Unverifiable(f"a call of paths-info with {len(body)} bytes cannot be split")
    return parts


class _Place(Struct):
    type: str
    path: str


class _Lfs(Struct):
    oid: str


class _Content(Struct, rename="camel"):
    size: _Size
    oid: str = ""
    lfs: _Lfs | None = None
    xet_hash: str | None = None

    @property
    def is_only_in_xet(self) -> bool:
        """False if the hub hides the hash from this client."""
        return self.lfs is None and _SHA256.fullmatch(self.xet_hash or "") is not None


class Tree(Struct, frozen=True):
    """The files of a commit."""

    files: Mapping[str, HubFile | None]
    """By path. None: the entry has no hash that a node knows, as for a client without access."""
    entries: Mapping[str, bytes]
    """The JSON of files and directories as the hub has listed them, by path."""
    is_understood: bool
    """Whether each entry has a path, and each directory its entries."""
    only_in_xet: Set[str]
    """The paths of the files that are `OnlyInXet`."""

    @property
    def has_all_hashes(self) -> bool:
        """If not, another client may get more."""
        return all(file or path in self.only_in_xet for path, file in self.files.items())

    def matching(self, patterns: Sequence[str]) -> list[str]:
        """The paths that match one of ``patterns``, as in ``hf download --include``; else all."""
        return [path for path in self.files if matches(path, patterns)]


def matches(path: str, patterns: Sequence[str]) -> bool:
    """Whether `Tree.matching` chooses ``path``."""
    globs = [f"{each}*" if each.endswith("/") else each for each in patterns] or ["*"]
    return any(fnmatch.fnmatchcase(path, each) for each in globs)


def parse_tree(body: bytes, commit: str = "") -> Tree:
    """A recursive ``tree`` document of ``commit``. An odd entry costs only itself.

    Raises `Unavailable` if the document is no list.
    """
    try:
        listed = msgspec.json.decode(body, type=list[msgspec.Raw])
    except (msgspec.DecodeError, RecursionError) as error:
        raise Unavailable(f"the hub's list of files is malformed: {error}") from error
    files = {}
    entries = {}
    directories = set()
    only_in_xet = set()
    for entry in listed:
        if (place := _place_of(entry)) is None:
            continue
        entries[place.path] = bytes(entry)
        if place.type == "directory":
            directories.add(place.path)
        elif place.type == "file":
            content = _content_of(entry)
            files[place.path] = _file_of(place.path, content, commit) if content else None
            if content and content.is_only_in_xet:
                only_in_xet.add(place.path)
    parents = {path.rpartition("/")[0] for path in entries}
    is_understood = len(entries) == len(listed) and directories <= parents
    return Tree(files, entries, is_understood, only_in_xet)


def _place_of(entry: msgspec.Raw) -> _Place | None:
    try:
        place = msgspec.json.decode(entry, type=_Place)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
    return place if is_relative_path(place.path) else None


def _content_of(entry: msgspec.Raw) -> _Content | None:
    try:
        return msgspec.json.decode(entry, type=_Content)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None


def _file_of(path: str, content: _Content, commit: str) -> HubFile | None:
    """An ``oid`` of 64 digits counts as an id of git only if the commit has 64 digits too."""
    file = partial(HubFile, path=path, size=content.size)
    if content.lfs and _SHA256.fullmatch(content.lfs.oid):
        return file(etag=content.lfs.oid, xet_hash=content.xet_hash or "")
    algorithms = ("sha1", git_algorithm(commit))
    is_of_git = is_commit(content.oid) and git_algorithm(content.oid) in algorithms
    if is_of_git and not content.lfs and not content.xet_hash:
        return file(etag=content.oid, is_listed_in_git=True)
    return None
