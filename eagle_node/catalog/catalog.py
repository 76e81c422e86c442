"""The catalog on this node: the entries by name, their contents, and the files of both.

Any member may change it, also while it is cut off. Of two entries of a name the later one wins, so
all members end with the same catalog in whatever order they hear of changes.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from pathlib import Path

import msgspec
from msgspec import Struct

from eagle_node.catalog.contents import check_content
from eagle_node.catalog.messages import MAX_CONTENT, MAX_ENTRIES, Content, Entry, SavedCatalog
from eagle_node.common.errors import EagleError, StartError, Unavailable
from eagle_node.common.files import set_aside, write_atomically
from eagle_node.common.text import format_size
from eagle_node.common.values import Digest, digest_hex, digest_of

log = logging.getLogger(__name__)
MAX_NAMES = 10_000
MAX_REMOVED = 50_000
"""The latest removals that are remembered."""
_MAX_REMOVED_BYTES = MAX_ENTRIES // 2
"""Of their JSON. The entries of `MAX_NAMES` imports fit into the other half."""
MAX_BYTES = 256 << 20
"""Of all contents, which are in memory. Most have a few KiB."""
_MAX_AHEAD_MS = 100 * 366 * 86_400_000
"""A version further in the future is ignored. The limit moves, so each entry can be replaced. It is
wide, because a host without a time server may start in 1970."""
_EMPTY = SavedCatalog(entries=(), held=(), key_ids=(), checksum="")


class Imported(Struct, frozen=True):
    """An entry that is not removed."""

    name: str
    id: Digest
    """The digest of the content's JSON."""
    content: Content
    replicas: int
    version: int
    """See `Entry.version`."""


class Catalog:
    """The entries in ``directory``. `load` comes first. ``now`` returns Unix time in seconds."""

    def __init__(self, directory: Path, now: Callable[[], float] = time.time) -> None:
        self._directory = directory
        self._path = directory / "entries.json"
        self._now = now
        self._entries: dict[str, Entry] = {}
        self._encoded: dict[Digest, bytes] = {}
        self._written: set[Digest] = set()
        """The contents that have a file."""
        self._key_ids: Set[str] = frozenset()
        self._writing = asyncio.Lock()
        self.imported: Mapping[str, Imported] = {}
        """By name. It is replaced, never changed."""
        self.held: Set[Digest] = frozenset()
        """The contents of which this node is a replica."""
        self.saved_held: Set[Digest] = frozenset()
        """`held`, as a restart would find it."""
        self.checksum = _checksum(())
        self.problem = ""
        """Why the file is not current; empty if it is."""
        self.on_change: list[Callable[[], None]] = []
        """Called when the entries have changed."""

    @property
    def entries(self) -> Sequence[Entry]:
        """All of them, also those of removed names."""
        return list(self._entries.values())

    @property
    def has_entries(self) -> bool:
        """Whether anything has ever been imported."""
        return bool(self._entries)

    def encoded(self, content: Digest) -> bytes | None:
        """The JSON of a content that an entry names."""
        return self._encoded.get(content)

    async def load(self, key_ids: Set[str]) -> None:
        """Read the files. Raises `StartError`.

        A catalog that was written with none of ``key_ids`` is set aside: it may be that of another
        cluster, and would spread in this one. `held` stays: the host may have joined its former
        cluster again, and have the only replica.
        """
        try:
            saved, encoded = await asyncio.to_thread(self._read, key_ids)
        except OSError as error:
            raise StartError(f"cannot use {self._directory}: {error.strerror}") from error
        self._key_ids = frozenset(saved.key_ids)
        self._written = set(encoded)
        self.held = frozenset(saved.held)
        self.saved_held = self.held
        self._apply(self._with(saved.entries, encoded), encoded)
        await self.use_keys(key_ids)

    async def use_keys(self, key_ids: Set[str]) -> None:
        """Record the ids of the cluster's keys, which a rotation changes, or else set `problem`."""
        if key_ids != self._key_ids or self.problem:
            self._key_ids = key_ids
            await self.save()

    async def set_held(self, content: Digest, *, is_held: bool) -> None:
        """Record that this node has become a replica, or is none any more."""
        self.held = self.held | {content} if is_held else self.held - {content}
        await self.save()

    async def add(self, contents: Mapping[str, Content], replicas: int) -> None:
        """Let these names mean these contents: all of them, or none. Raises `EagleError`.

        Their blobs are here, so this node is the first replica.
        """
        encoded = {}
        entries = []
        async with self._writing:
            for name, content in contents.items():
                check_content(name, content)
                body = msgspec.json.encode(content)
                if len(body) > MAX_CONTENT:
                    raise EagleError(f"the manifests of {name} exceed {format_size(MAX_CONTENT)}")
                _decode(body)
                key = digest_of(body)
                encoded[key] = body
                version = self._next_version(name)
                entries.append(Entry(name=name, version=version, content=key, replicas=replicas))
            merged, named = self._checked(entries, encoded)
            try:
                await asyncio.to_thread(self._write_contents, encoded)
            except OSError as error:
                raise Unavailable(f"cannot write in {self._directory}: {error.strerror}") from error
            self.held = self.held | encoded.keys()
            self._apply(merged, named)
        await self.save()

    async def remove(self, name: str) -> None:
        """Leave ``name`` to its origin again."""
        removal = Entry(name=name, version=self._next_version(name))
        if name not in self._with([removal], {}):  # all remembered removals are dated later
            latest = max(each.version for each in self._entries.values() if each.content is None)
            removal = Entry(name=name, version=latest + 1)
        await self.merge([removal], {})

    def newer(self, entries: Iterable[Entry]) -> list[Entry]:
        """Those of ``entries`` that would replace what is here."""
        latest = self._now() * 1000 + _MAX_AHEAD_MS
        return [
            each
            for each in entries
            if each.version < latest and _replaces(each, self._entries.get(each.name))
        ]

    async def merge(self, entries: Iterable[Entry], encoded: Mapping[Digest, bytes]) -> None:
        """Take the `newer` ones of ``entries``. ``encoded`` has the contents that are not here.

        Raises `EagleError`, and changes nothing, if the catalog would be too large.
        """
        async with self._writing:
            if not (newer := self.newer(entries)):
                return
            self._apply(*self._checked(newer, encoded))
        await self.save()

    async def save(self) -> None:
        """Write the files, or else set `problem`. A change must count on a full disk too."""
        async with self._writing:
            if not self._entries:
                return
            saved = SavedCatalog(
                entries=tuple(self.entries),
                held=tuple(sorted(self.held)),
                key_ids=tuple(sorted(self._key_ids)),
                checksum=self.checksum,
            )
            try:
                await asyncio.to_thread(self._write, saved, self._encoded)
            except OSError as error:
                self.problem = f"cannot write in {self._directory}: {error.strerror}"
            else:
                self.problem = ""
                self.saved_held = frozenset(saved.held)

    async def retry_save(self) -> None:
        """Call `save` again if it has failed."""
        if self.problem:
            await self.save()

    def _checked(
        self, entries: Iterable[Entry], encoded: Mapping[Digest, bytes]
    ) -> tuple[dict[str, Entry], dict[Digest, bytes]]:
        """All entries and contents after a change. Raises `EagleError` if they are too many."""
        known = {**encoded, **self._encoded}
        merged = self._with(entries, known)
        named = {each.content: known[each.content] for each in merged.values() if each.content}
        _check_limits(merged.values(), named.values())
        return merged, named

    def _next_version(self, name: str) -> int:
        before = self._entries[name].version if name in self._entries else 0
        return max(int(self._now() * 1000), before + 1)

    def _with(self, entries: Iterable[Entry], encoded: Mapping[Digest, bytes]) -> dict[str, Entry]:
        """The own entries, and those of ``entries`` that are valid."""
        merged = dict(self._entries)
        for entry in entries:
            try:
                if entry.content is not None:
                    check_content(entry.name, _decode(encoded.get(entry.content)))
            except EagleError as error:
                log.warning("import %r is ignored: %s", entry.name, error)
                continue
            if _replaces(entry, merged.get(entry.name)):
                merged[entry.name] = entry
        removals = [each for each in merged.values() if each.content is None]
        removals.sort(key=lambda each: (each.version, each.name), reverse=True)
        size = 0
        for count, removal in enumerate(removals, 1):
            size += len(msgspec.json.encode(removal))
            if count > MAX_REMOVED or size > _MAX_REMOVED_BYTES:
                del merged[removal.name]
        return merged

    def _apply(self, entries: dict[str, Entry], encoded: Mapping[Digest, bytes]) -> None:
        contents = {each.id: each.content for each in self.imported.values()}
        imported = {}
        for name, entry in sorted(entries.items()):
            if (key := entry.content) is not None:
                if key not in contents:
                    contents[key] = _decode(encoded[key])
                imported[name] = Imported(name, key, contents[key], entry.replicas, entry.version)
        self._entries = entries
        self._encoded = {each.id: encoded[each.id] for each in imported.values()}
        self.imported = imported
        self.checksum = _checksum(entries.values())
        for callback in self.on_change:
            callback()

    # The files. These methods block.

    def _read(self, key_ids: Set[str]) -> tuple[SavedCatalog, dict[Digest, bytes]]:
        try:
            saved = msgspec.json.decode(self._path.read_bytes(), type=SavedCatalog)
        except FileNotFoundError:
            return self._after_foreign(), {}
        except ValueError as error:
            set_aside(self._path, str(error))
            return _EMPTY, {}
        if _checksum(saved.entries) != saved.checksum:
            set_aside(self._path, "its checksum is wrong")
            return _EMPTY, {}
        if key_ids.isdisjoint(saved.key_ids):
            set_aside(self._path, "it was written with another cluster key", state="foreign")
            return self._after_foreign(), {}
        bodies = (path.read_bytes() for path in self._directory.glob("sha256-*"))
        return saved, {digest_of(body): body for body in bodies}

    def _after_foreign(self) -> SavedCatalog:
        """An empty catalog with the replicas of the one that was set aside for its key, if any.

        They stay in that file, because nothing is written until there are entries.
        """
        try:
            body = Path(f"{self._path}.foreign").read_bytes()
            held = msgspec.json.decode(body, type=SavedCatalog).held
        except (OSError, ValueError):
            return _EMPTY
        return msgspec.structs.replace(_EMPTY, held=held)

    def _write_contents(self, encoded: Mapping[Digest, bytes]) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for key in encoded.keys() - self._written:
            path = self._directory / f"sha256-{digest_hex(key)}"
            write_atomically(path, encoded[key], is_durable=True)
            self._written.add(key)

    def _write(self, saved: SavedCatalog, contents: Mapping[Digest, bytes]) -> None:
        self._write_contents(contents)
        write_atomically(self._path, msgspec.json.encode(saved), is_durable=True)
        self._written.intersection_update(contents)
        for path in self._directory.glob("sha256-*"):
            if path.name.replace("-", ":") not in contents:
                path.unlink()


def _replaces(entry: Entry, known: Entry | None) -> bool:
    return known is None or entry.precedence > known.precedence


def _decode(body: bytes | None) -> Content:
    if body is None:
        raise Unavailable("its content is missing or damaged")
    try:
        return msgspec.json.decode(body, type=Content)
    except (ValueError, RecursionError) as error:
        raise EagleError(f"the content is malformed: {error}") from error


def _check_limits(entries: Iterable[Entry], contents: Iterable[bytes]) -> None:
    remedy = "remove some with eagle-node images NAME --remove"
    if sum(each.content is not None for each in entries) > MAX_NAMES:
        raise EagleError(f"a cluster can have {MAX_NAMES:,} imported names; {remedy}")
    if sum(map(len, contents)) > MAX_BYTES:
        raise EagleError(f"the manifests of all imports exceed {format_size(MAX_BYTES)}; {remedy}")


def _checksum(entries: Iterable[Entry]) -> str:
    rows = sorted((each.name, *each.precedence) for each in entries)
    return hashlib.sha256(msgspec.json.encode(rows)).hexdigest()
