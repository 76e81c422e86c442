"""Files on web servers, identified by URL, and their digests in SQLite."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from msgspec import Meta, Struct
from msgspec.structs import asdict
from yarl import URL

from eagle_node.common.dial import NamedBy
from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.metrics import Source
from eagle_node.common.sqlite import AnswerStore, OptionalStore, WriteBehind, row_checksum, tables
from eagle_node.common.text import escaped
from eagle_node.common.values import Digest
from eagle_node.registry.names import BlobRef, Repository, file_name

log = logging.getLogger(__name__)
CHANGED_REMEDY = "ask again, or name its digest if its servers differ in their ETags"
"""For a file whose responses have different validators."""
_MAX_SEEN = 250_000
"""Number of fetches that are recorded; the oldest is deleted first. Trusted digests stay."""
_CREATE = (
    "CREATE TABLE seen (name TEXT PRIMARY KEY, digest TEXT NOT NULL, size INTEGER NOT NULL,"
    " validator TEXT NOT NULL)",
    "CREATE TABLE trusted (name TEXT PRIMARY KEY, digest TEXT NOT NULL, size INTEGER NOT NULL,"
    " at TEXT NOT NULL) WITHOUT ROWID",
)
_CREATE_WRONG = ("CREATE TABLE IF NOT EXISTS wrong (digest TEXT PRIMARY KEY)",)
_CREATE_CHECKSUMS = ("CREATE TABLE checksum (seen_row INTEGER PRIMARY KEY, crc INTEGER)",)


def git_algorithm(oid: str) -> str:
    """The hash function of an id of git: ``sha1`` or ``sha256``."""
    return "sha256" if len(oid) == 64 else "sha1"


class GitBlob(Struct, frozen=True):
    """A file as git names it."""

    algorithm: ClassVar[Literal["sha1", "sha256"]] = "sha1"
    oid: Annotated[str, Meta(pattern=r"\A[0-9a-f]{40}\Z")]
    size: Annotated[int, Meta(ge=0, le=MAX_SIZE)]

    @staticmethod
    def of(oid: str, size: int) -> GitBlob:
        """The file with this id, in either of git's object formats."""
        return Sha256GitBlob(oid, size) if git_algorithm(oid) == "sha256" else GitBlob(oid, size)

    def new_hash(self) -> hashlib._Hash:
        """A hash that has `oid` once it has taken in the file (gitformat-pack(5))."""
        return hashlib.new(self.algorithm, b"blob %d\0" % self.size, usedforsecurity=False)

    def new_hashes(self) -> tuple[hashlib._Hash, ...]:
        """`new_hash`, and the plain hash, by which a hub without git may name its files."""
        return self.new_hash(), hashlib.new(self.algorithm, usedforsecurity=False)

    def matches(self, data: bytes) -> bool:
        """Whether ``data`` is this file, by one of `new_hashes`."""
        hashes = self.new_hashes()
        for each in hashes:
            each.update(data)
        return len(data) == self.size and any(each.hexdigest() == self.oid for each in hashes)


class Sha256GitBlob(GitBlob, frozen=True):
    """A file in a repository of SHA-256. Its id is not the SHA-256 of its content."""

    algorithm = "sha256"
    oid: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


def validator_of(headers: Mapping[str, str]) -> str:
    """``ETag`` or ``Last-Modified``; empty if the server sends neither.

    It is only stored and compared. Bytes that are not UTF-8 (RFC 9110 section 8.8.3) are escaped.
    """
    return escaped(headers.get("ETag", "").strip() or headers.get("Last-Modified", "").strip())


class FileVersion:
    """The version of a file that all responses of one download must have. No digest proves it.

    It is that of the HEAD. But a server may answer a HEAD itself, and redirect the GET to a store
    with other validators. Then it is that of the first GET.
    """

    def __init__(self, validator: str) -> None:
        """``validator`` is the `validator_of` the HEAD."""
        self._validator = validator
        self._has_begun = False

    def accept(self, headers: Mapping[str, str], *, was_redirected: bool) -> bool:
        """False if a response contradicts it, by weak comparison (RFC 9110 section 8.8.3.2)."""
        if not self._has_begun and (was_redirected or not self._validator):
            self._validator = validator_of(headers)
        name = "Last-Modified" if self._validator.endswith(" GMT") else "ETag"
        found = escaped(headers.get(name, "").strip()).removeprefix("W/")
        if found and self._validator and found != self._validator.removeprefix("W/"):
            return False
        self._has_begun = True
        return True


@dataclass(frozen=True, slots=True)
class FileRef:
    """A file on a web server. The server is configured like a registry."""

    registry: str
    """``host[:port]``, as `parse_registry` returns it."""
    url_path: str = field(repr=False)
    """Path and query. The query may be signed, so it is never stored or logged."""
    named_by: NamedBy = field(default=NamedBy.ANOTHER_HOST, compare=False, repr=False)
    """Where the requesting client runs. It limits the addresses of unconfigured servers."""
    git_blob: GitBlob | None = None
    """What its content must be, if a hub has told that."""
    version: FileVersion | None = field(default=None, compare=False, repr=False)
    """The one that a download reads; None for any."""

    @property
    def path(self) -> str:
        """The path without the query, and so without a signature."""
        return self.url_path.partition("?")[0]

    @property
    def repository(self) -> Repository:
        """The scope of its permissions."""
        return Repository(self.registry, self.path.strip("/"), self.named_by)

    @property
    def name(self) -> str:
        """The file's identifier, which is the same for all of its signed URLs: see `file_name`.

        That of a git blob is the same for all commits.
        """
        if self.git_blob is not None:
            return f"{self.registry}@{self.git_blob.oid}"
        return file_name(self.registry, self.url_path)

    def blob(self, digest: Digest) -> BlobRef:
        """The file as a blob, once its digest is known."""
        return BlobRef(self.repository, digest, url_path=self.url_path, owner_key=self.name)

    @classmethod
    def of(cls, registry: str, url: URL, named_by: NamedBy = NamedBy.ANOTHER_HOST) -> FileRef:
        """The file at ``url``, whose server is known as ``registry``."""
        return cls(registry, url.raw_path_qs, named_by)

    def __str__(self) -> str:
        return file_name(self.registry, self.url_path)


class FileState(Struct, frozen=True, kw_only=True):
    """What a name means at this moment, as its server says without sending the content."""

    size: int | None
    """None if the server does not report it."""
    validator: str
    """Changes whenever the file does (RFC 9110 section 8.8); empty: the server gives none."""
    digest: Digest | None = None
    """None if only the content can tell."""


class FileDigest(Struct, frozen=True, kw_only=True):
    """Digest and size of a file at its last fetch."""

    digest: Digest
    size: int


class FetchedFile(FileDigest, frozen=True, kw_only=True):
    """A file that this node has just fetched for its digest. So it is no cache hit."""

    source: Source
    """Where this node has got its bytes."""


class SmallFile(FetchedFile, frozen=True, kw_only=True):
    """A small git blob that the origin has just sent to this client, with its bytes."""

    body: bytes


class TrustedDigest(FileDigest, frozen=True, kw_only=True):
    """The digest that a file must have, recorded at its first fetch."""

    at: str
    """When it was recorded, in UTC, for messages."""


class FileStore(AnswerStore):
    """The last fetched and the trusted digest of each file. Database errors raise `Unavailable`."""

    MIGRATIONS = (_CREATE, _CREATE_WRONG, _CREATE_CHECKSUMS)
    FORGET = (
        "DELETE FROM seen WHERE name NOT LIKE '%/%'",
        "DELETE FROM trusted WHERE (name, digest) NOT IN (SELECT name, digest FROM seen)",
    )
    """A seeder may have told the digest of a git blob, whose name has no path. All other rows of
    ``seen`` are this node's own fetches, so they prove a trusted digest."""

    def __init__(self, path: Path | None) -> None:
        super().__init__(path)
        self._attempt = OptionalStore("the digests of files").attempt
        self._unsaved_git_blobs = WriteBehind[str, FileDigest](self._save_git_blobs)

    async def __aexit__(self, *error: object) -> None:
        await self._unsaved_git_blobs.aclose()
        await super().__aexit__(*error)

    def forget(self) -> Awaitable[None]:
        """Withdraw the answers, also those that are not written yet."""
        self._unsaved_git_blobs.rows.clear()
        return super().forget()

    async def last_fetch(self, name: str, state: FileState | None = None) -> FileDigest | None:
        """The result of the last fetch. With ``state``, only if the file is unchanged."""
        if not (found := await self._last_fetches([name])):
            return None
        file, validator = found[0]
        is_same = state is None or (
            bool(validator) and state.validator == validator and state.size in (None, file.size)
        )
        return file if is_same else None

    async def _last_fetches(self, names: Sequence[str]) -> list[tuple[FileDigest, str]]:
        """The result and the validator for each of ``names`` that has an intact record."""
        rows = await self._rows(
            tuple[str, Digest, int, str, object],
            "SELECT value, digest, size, validator, crc FROM json_each(?) JOIN seen ON name = value"
            " LEFT JOIN checksum ON seen_row = seen.rowid",
            json.dumps(names),
        )
        intact = []
        for name, digest, size, validator, crc in rows:
            if crc in (None, row_checksum(name, digest, size, validator)):
                intact.append((FileDigest(digest=digest, size=size), validator))
            else:
                log.warning("file %s: its digest is damaged on disk, and computed again", name)
        return intact

    async def record_fetch(self, name: str, found: FileDigest, validator: str) -> None:
        """Replace the last fetch of ``name``, if the database works. The oldest records go.

        `last_fetch` compares ``validator`` with the server's; an empty one never matches.
        """
        await self._attempt(self._record([(name, found.digest, found.size, validator)]))

    async def _record(self, rows: Sequence[tuple[str, Digest, int, str]]) -> None:
        checksums = [(row_checksum(*row), row[0]) for row in rows]
        trim = "DELETE FROM {} WHERE rowid <= (SELECT max(rowid) FROM seen) - ?"
        await self._execute(
            ("INSERT OR REPLACE INTO seen VALUES (?, ?, ?, ?)", rows),
            ("INSERT OR REPLACE INTO checksum SELECT rowid, ? FROM seen WHERE name = ?", checksums),
            (trim.format("seen"), [(_MAX_SEEN,)]),
            (trim.format("checksum"), [(_MAX_SEEN,)]),
        )

    async def git_blob(self, file: FileRef) -> FileDigest | None:
        """The digest of a file with a `FileRef.git_blob`. An error counts as a miss."""
        unsaved = self._unsaved_git_blobs.rows.get(file.name)
        return unsaved or await self._attempt(self.last_fetch(file.name), is_read=True)

    async def git_blob_digests(self, files: Iterable[FileRef]) -> set[Digest]:
        """The digests that `git_blob` finds for ``files``, with one read of the database."""
        if not (names := [each.name for each in files]):
            return set()
        unsaved = self._unsaved_git_blobs.rows
        digests = {unsaved[name].digest for name in names if name in unsaved}
        saved = await self._attempt(self._last_fetches(names), is_read=True)
        return digests | {file.digest for file, _ in saved or ()}

    def record_git_blob(self, file: FileRef, found: FileDigest) -> None:
        """Record the digest of a verified `FileRef.git_blob`, if the database works."""
        self._unsaved_git_blobs.add(file.name, FileDigest(digest=found.digest, size=found.size))

    async def _save_git_blobs(self, found: Sequence[tuple[str, FileDigest]]) -> None:
        rows = [(name, each.digest, each.size, "") for name, each in found]
        await self._attempt(self._record(rows))

    async def was_wrong(self, digest: Digest) -> bool:
        """Whether `record_wrong` has recorded the blob. An error counts as no."""
        query = "SELECT 1 FROM wrong WHERE digest = ?"
        row = await self._attempt(self._row(tuple[int], query, digest), is_read=True)
        return row is not None

    async def record_wrong(self, digest: Digest) -> None:
        """Record that clients may have got wrong bytes of a blob, if the database works."""
        trim = "DELETE FROM wrong WHERE rowid <= (SELECT max(rowid) FROM wrong) - ?"
        insert = "INSERT OR REPLACE INTO wrong VALUES (?)"
        await self._attempt(self._execute((insert, [(digest,)]), (trim, [(_MAX_SEEN,)])))

    async def trusted(self, name: str) -> TrustedDigest | None:
        """The trusted digest, or None if the file was never resolved."""
        query = "SELECT digest, size, at FROM trusted WHERE name = ?"
        row = await self._row(tuple[Digest, int, str], query, name)
        if row is None:
            return None
        digest, size, at = row
        return TrustedDigest(digest=digest, size=size, at=at)

    async def trust(self, name: str, trusted: TrustedDigest) -> None:
        """Record the digest that ``name`` must have from now on, in place of an earlier one."""
        row = {"name": name, **asdict(trusted)}
        await self.write(lambda db: tables(db).table("trusted").upsert(row, pk="name"))
