"""Which origins have sent each blob completely, with the right digest.

An origin's permission applies to a cached copy only if the copy came from there. Else anybody who
runs a registry could read each cached blob whose digest they know.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Self

from eagle_node.cache import files
from eagle_node.cache.files import CacheIndex
from eagle_node.cache.inventory import Inventory
from eagle_node.common.sqlite import WriteBehind
from eagle_node.common.values import IMPORTED, BoundedDict, Digest, Origin


class BlobOrigins:
    """The origins of the blobs in ``inventory``; an async context manager inside that of ``index``.

    The index has the last `MAX_ORIGINS` records, also of evicted blobs. An origin that a blob's
    header, an external store or an import states is known for as long as that exists.
    """

    def __init__(self, inventory: Inventory, index: CacheIndex) -> None:
        self._inventory = inventory
        self._index = index
        self._recorded: BoundedDict[tuple[Digest, Origin], None] = BoundedDict(files.MAX_ORIGINS)
        self._unsaved = WriteBehind[Digest, Origin](
            lambda rows: index.attempt(index.add_origins(rows))
        )
        self._in_headers: dict[Digest, Origin] = {}
        self._imported: Set[Digest] = frozenset()

    async def __aenter__(self) -> Self:
        self._recorded.update(dict.fromkeys(await self._index.origins()))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._unsaved.aclose()

    def came_from(self, digest: Digest, origins: Iterable[Origin]) -> bool:
        """Whether one of ``origins`` has sent the blob."""
        stated = self._stated(digest)
        return any((digest, each) in self._recorded or each in stated for each in origins)

    def of(self, digest: Digest) -> list[Origin]:
        """The origins that have sent the blob."""
        recorded = [origin for known, origin in self._recorded if known == digest]
        return list(dict.fromkeys([*recorded, *self._stated(digest)]))

    async def add(self, digest: Digest, origin: Origin) -> None:
        """Record that ``origin`` has sent the blob, and wait until the index has it."""
        self._recorded[digest, origin] = None
        await self._unsaved.flush()
        await self._index.attempt(self._index.add_origins([(digest, origin)]))

    async def add_download(self, digest: Digest, origin: Origin, *, is_stored: bool) -> None:
        """As `add`, but it waits only if a restart would lose the origin of a stored blob.

        ``is_stored`` also holds while another origin's download of the blob is being stored.
        """
        if not origin or (digest, origin) in self._recorded:
            return
        self._recorded[digest, origin] = None
        if self._in_headers.get(digest) == origin:
            self._unsaved.add(digest, origin)
        elif is_stored:
            await self.add(digest, origin)

    def add_header(self, digest: Digest, origin: Origin) -> None:
        """Note the origin in the header of a verified blob. It may be `UNKNOWN`."""
        if origin:
            self._in_headers[digest] = origin

    def remove_header(self, digest: Digest) -> None:
        """Note that a blob's files are deleted. Its origin becomes the newest record."""
        if origin := self._in_headers.pop(digest, None):
            self._recorded[digest, origin] = None

    def set_imported(self, digests: Set[Digest]) -> None:
        """Replace the blobs that have the origin `IMPORTED`. A restart forgets them."""
        self._imported = digests

    def _stated(self, digest: Digest) -> frozenset[Origin]:
        external = self._inventory.external.get(digest)
        stated = external.origins if external else frozenset()
        if digest in self._in_headers:
            stated |= {self._in_headers[digest]}
        return stated | {IMPORTED} if digest in self._imported else stated
