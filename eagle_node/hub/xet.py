"""A Xet server for plain files, for the clients that insist on Xet.

huggingface_hub does so for a file above 50 GB, and for a commit whose tree it has got from the hub
itself. hf_xet then asks for a file's **reconstruction**: a list of **terms**, each a run of
**chunks** in a **xorb**. Here each 8 MiB of the file are a xorb of uncompressed chunks. hf_xet 1.8
checks none of their names. The format is that of huggingface.co/docs/xet, "Download protocol".

Terms are requested in parallel, and without a token. A **session** keeps the file open between
them, so it is one download with one digest. The last term ends only after that is right.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import struct
import time
from functools import partial
from typing import Any

from aiohttp import hdrs, web
from msgspec import Struct, field

from eagle_node.cache.window import Reading
from eagle_node.common.errors import Denied, EagleError
from eagle_node.common.http_server import client_of
from eagle_node.common.ranges import (
    ByteRange,
    IntervalSet,
    Unsatisfiable,
    content_range,
    resolve_range,
)
from eagle_node.common.tasks import TaskSet, wait_for_event
from eagle_node.hub.documents import HubFile
from eagle_node.hub.files import FileSender, range_not_satisfiable, send
from eagle_node.hub.models import HubClient, ModelFile, Snapshot
from eagle_node.hub.names import HubReference
from eagle_node.hub.ranges import Write
from eagle_node.proxy.tickets import Tickets
from eagle_node.registry.names import BlobRef

log = logging.getLogger(__name__)
PATH = "/xet"
"""Below the mirror's path."""
MAX_PLAIN_SIZE = 50_000_000_000
"""huggingface_hub's ``MAX_HTTP_DOWNLOAD_SIZE``: it refuses a larger file without Xet."""
_TERM = 8 << 20
_CHUNK = 128 << 10
_CHUNK_HEAD = struct.Struct("<II")
"""Version 0 and 24 bits of the stored length; compression 0 and 24 bits of the plain length."""
_TOKEN_S = 24 * 3600
"""A token and a session last for this time without a use. A file of 500 GB may take a day."""
_IDLE_S = 60.0
"""A session closes its file after this time without a term. hf_xet retries sooner."""
_ROUTE = re.compile(
    r"/v(?P<version>[12])/reconstructions/(?P<hash>[0-9a-f]{64})"
    r"|/terms/(?P<session>[0-9a-f]+)/(?P<index>[0-9]{1,9})"
)


def xet_hash_of(file: HubFile) -> str:
    """The name by which hf_xet asks for a file."""
    return file.xet_hash or file.etag


class _Session(Struct, eq=False):
    """One client's download of one file."""

    found: ModelFile
    blob: BlobRef
    mismatches: int
    """Those of the file when the session began. After another one its terms may be wrong."""
    sent: IntervalSet = field(default_factory=IntervalSet)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    keeping_open: asyncio.Task[None] | None = None


class _Grant(Struct, frozen=True):
    """What a token stands for. The hub is asked for the permission of each file."""

    commit: HubReference
    client: HubClient
    sessions: dict[str, str] = {}
    """The ticket of the session of each file, by its Xet hash."""


class XetServer:
    """The routes of a token, of reconstructions and of terms."""

    def __init__(self, files: FileSender) -> None:
        self._files = files
        self._grants = Tickets[_Grant](_TOKEN_S)
        self._sessions = Tickets[_Session](_TOKEN_S)
        self._tasks = TaskSet()

    async def aclose(self) -> None:
        """Close the files of all sessions."""
        await self._tasks.cancel()

    def token(
        self, request: web.BaseRequest, mirror: str, snapshot: Snapshot, client: HubClient
    ) -> web.Response:
        """The answer to ``xet-read-token``. ``mirror`` is the URL that the client uses."""
        token = self._grants.issue(_Grant(snapshot.commit, client), client_of(request))
        url = mirror + PATH
        expires = int(time.time()) + _TOKEN_S
        headers = {
            "X-Xet-Cas-Url": url,
            "X-Xet-Access-Token": token,
            "X-Xet-Token-Expiration": str(expires),
        }
        document = {"casUrl": url, "accessToken": token, "exp": expires}
        return web.json_response(document, headers=headers)

    async def handle(self, request: web.BaseRequest, mirror: str, path: str) -> web.StreamResponse:
        """Answer a request for ``path`` below `PATH`. Raises `EagleError`."""
        route = _ROUTE.fullmatch(path)
        if route is None or request.method != hdrs.METH_GET:
            return web.Response(status=404)
        if route["session"]:
            return await self._term(request, route["session"], int(route["index"]))
        ticket, session = await self._session(request, route["hash"])
        size = session.found.file.size
        try:
            wanted = resolve_range(request.headers.get(hdrs.RANGE), size) or ByteRange(0, size)
        except Unsatisfiable:
            return range_not_satisfiable(session.found)
        url = f"{mirror}{PATH}/terms/{ticket}"
        return web.json_response(_reconstruction(session, wanted, url, int(route["version"])))

    async def _session(self, request: web.BaseRequest, xet_hash: str) -> tuple[str, _Session]:
        token = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")[2]
        if (grant := self._grants.use(token)) is None:
            raise _expired()
        path = await self._path_of(grant, xet_hash)
        found = await self._files.models.find(grant.commit, path, grant.client)
        blob = await self._files.blob(found)
        ticket = grant.sessions.get(xet_hash, "")
        session = self._sessions.use(ticket)
        is_start = request.headers.get(hdrs.RANGE, "bytes=0-").startswith("bytes=0-")
        if session is None or (is_start and self._has_failed(session)):
            session = _Session(found, blob, self._files.mismatches.count(blob.digest))
            ticket = grant.sessions[xet_hash] = self._sessions.issue(session, client_of(request))
        return ticket, session

    async def _path_of(self, grant: _Grant, xet_hash: str) -> str:
        """Only a file's first request needs the listing, so a later failure of that ends none."""
        if (session := self._sessions.use(grant.sessions.get(xet_hash, ""))) is not None:
            return session.found.file.path
        snapshot = await self._files.models.snapshot(grant.commit, grant.client)
        for each in filter(None, snapshot.tree.files.values()) if snapshot else ():
            if xet_hash in (each.xet_hash, each.etag):
                return each.path
        raise Denied(f"{grant.commit} has no file {xet_hash}", status=404, code="EntryNotFound")

    def _has_failed(self, session: _Session) -> bool:
        return self._files.mismatches.count(session.blob.digest) != session.mismatches

    async def _term(self, request: web.BaseRequest, ticket: str, index: int) -> web.StreamResponse:
        if (session := self._sessions.use(ticket)) is None:
            raise _expired()
        found = session.found
        wanted = _term_range(index, found.file.size)
        if wanted.start >= found.file.size:
            return web.Response(status=404)
        if session.keeping_open is None or session.keeping_open.done():
            session.keeping_open = self._tasks.spawn(self._keep_open(session), name="xet session")
        length = _stored_length(wanted)
        headers = {hdrs.CONTENT_RANGE: content_range(ByteRange(0, length), length)}
        response = web.StreamResponse(status=206, headers=headers)
        response.content_length = length
        name = str(self._files.models.name_of(found.commit))
        with self._files.pulls.model(request, name) as progress:
            if self._has_failed(session):
                text = f"{found.file.path} of {found.commit} had wrong bytes; download it again"
                raise Denied(text, status=410, code="DIGEST_INVALID")
            progress.note_blob(session.blob.digest)
            async with self._files.reading(request, found, session.blob, is_whole=True) as reader:
                await send(request, response, reader, wanted, progress, partial(_Chunks, wanted))
        if not progress.error:
            session.sent.add(wanted)
            session.changed.set()
        return response

    async def _keep_open(self, session: _Session) -> None:
        """Keep a cursor at the first term that is not sent, so the download runs ahead of it."""
        manager = self._files.manager
        try:
            wish = await manager.request(session.blob, session.found.client.credentials)
            with await manager.open(wish) as opened:
                file = opened.file
                rest = ByteRange(session.sent.end_of(0), file.size)
                with file.window.cursor(Reading.CLIENT, rest, is_whole=True) as cursor:
                    while cursor.unread.length and await wait_for_event(session.changed, _IDLE_S):
                        session.changed.clear()
                        file.window.advance(
                            cursor, session.sent.end_of(cursor.offset) - cursor.offset
                        )
        except EagleError as error:
            log.debug("%s is not kept open: %s", session.blob, error)  # its terms tell the client


def _expired() -> Denied:
    why = "this Xet token has expired, or the node was restarted; download the file again"
    return Denied(why, status=401, code="UNAUTHORIZED")


def _term_range(index: int, size: int) -> ByteRange:
    return ByteRange(min(size, index * _TERM), min(size, (index + 1) * _TERM))


def _chunk_count(term: ByteRange) -> int:
    return -(-term.length // _CHUNK)


def _stored_length(term: ByteRange) -> int:
    return term.length + _CHUNK_HEAD.size * _chunk_count(term)


def _reconstruction(session: _Session, wanted: ByteRange, url: str, version: int) -> dict[str, Any]:
    terms = []
    xorbs = {}
    for index in range(wanted.start // _TERM, -(-wanted.stop // _TERM)):
        term = _term_range(index, session.found.file.size)
        name = hashlib.sha256(f"{session.blob.digest} {index}".encode()).hexdigest()
        chunks = {"start": 0, "end": _chunk_count(term)}
        stored = {"start": 0, "end": _stored_length(term) - 1}
        terms.append({"hash": name, "unpacked_length": term.length, "range": chunks})
        place: dict[str, Any] = {"range": chunks, "url_range": stored}
        if version == 2:
            place = {"ranges": [{"chunks": chunks, "bytes": stored}]}
        xorbs[name] = [{"url": f"{url}/{index}", **place}]
    key = "xorbs" if version == 2 else "fetch_info"
    return {"offset_into_first_range": wanted.start % _TERM, "terms": terms, key: xorbs}


class _Chunks:
    """A `Write` that puts a head before each chunk of a term."""

    def __init__(self, term: ByteRange, write: Write) -> None:
        self._write = write
        self._left = term.length
        self._left_in_chunk = 0

    def __call__(self, data: memoryview) -> None:
        while data:
            if not self._left_in_chunk:
                length = self._left_in_chunk = min(_CHUNK, self._left)
                self._write(memoryview(_CHUNK_HEAD.pack(length << 8, length << 8)))
            part = data[: self._left_in_chunk]
            self._write(part)
            self._left -= len(part)
            self._left_in_chunk -= len(part)
            data = data[len(part) :]
