"""A lazy puller: reads a blob at random offsets, with HTTP ranges of every form."""

from __future__ import annotations

import random
from collections.abc import Mapping

from aiohttp import ClientSession

from eagle_node.common.values import digest_of
from tests.support import http
from tests.support.node import Node
from tests.support.pulls import blob_url


class LazyReader:
    """Reads ranges of ``content`` through a node. It asserts the headers and bytes of each."""

    def __init__(self, node: Node, content: bytes, headers: Mapping[str, str] = {}) -> None:
        self.url, self.headers = blob_url(node, digest_of(content)), headers
        self.content, self.size = content, len(content)

    async def read(self, length: int, *starts: int) -> None:
        """``bytes=START-LAST``, as stargz and nydus ask. Each start is a request."""
        async with http.client() as session:
            for start in starts:
                await self._read(session, f"{start}-{start + length - 1}", start, length)

    async def chunk(self, start: int, length: int) -> None:
        """``bytes=START-``, and a disconnect after ``length`` bytes, as containerd 2.x does."""
        async with http.client() as session:
            await self._read(session, f"{start}-", start, length)

    async def jump_around(self, *, seed: int, reads: int) -> None:
        """Read at random places in every form."""
        generator = random.Random(seed)
        async with http.client() as session:
            for _ in range(reads):
                length = min(self.size // 8, 1 << generator.randrange(1, 21))
                start = generator.randrange(self.size - length)
                match generator.randrange(5):
                    case 0:  # where footers and tables of contents are
                        await self._read(session, f"-{length}", self.size - length, length)
                    case 1:
                        await self._read(session, f"{start}-", start, length)
                    case 2:
                        gap = generator.randrange(1, self.size // 8)
                        other = (start + length + gap) % (self.size - length)
                        if abs(other - start) > length:
                            await self._read_parts(session, length, start, other)
                    case _:
                        await self._read(session, f"{start}-{start + length - 1}", start, length)

    async def _read(self, session: ClientSession, wanted: str, start: int, length: int) -> None:
        stop = self.size if wanted.endswith("-") else start + length
        headers = {"Range": f"bytes={wanted}", **self.headers}
        async with session.get(self.url, headers=headers) as answer:
            assert (answer.status, answer.content_length) == (206, stop - start)
            assert answer.headers["Content-Range"] == f"bytes {start}-{stop - 1}/{self.size}"
            assert answer.headers["Content-Type"] == "application/octet-stream"
            assert await answer.content.readexactly(length) == self.content[start : start + length]

    async def _read_parts(self, session: ClientSession, length: int, *starts: int) -> None:
        parts = {f"{at}-{at + length - 1}": self.content[at : at + length] for at in starts}
        async with session.get(self.url, headers={"Range": f"bytes={','.join(parts)}"}) as answer:
            found = http.Response(answer.status, answer.headers, await answer.read()).parts()
        assert found == [(f"bytes {span}/{self.size}", body) for span, body in parts.items()]
