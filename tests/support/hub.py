"""A Hugging Face hub of the tests' own, and its storage on another port.

It answers as the public one does: a file in LFS is a 302 to signed storage, any other a relative
307; trees have pages and Xet hashes; a gated repository shows its README and hides its hashes.
Repositories of git's SHA-256 and of Xet V2 are as huggingface_hub 2.9 describes them.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import re
import time
from base64 import b64decode
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import PurePosixPath
from typing import Any, Literal
from urllib.parse import quote, unquote

from aiohttp import web

from tests.support import MIB, http
from tests.support.layers import random_bytes
from tests.support.netns import Host

TOKEN = "hf_reader"
Access = Literal["public", "gated", "private"]
ObjectFormat = Literal["sha1", "sha256"]
Storage = Literal["LFS", "Xet V2", "Xet V2, named by pointers"]
"""Large files of Xet V2 have no SHA-256. Their ETag is the Xet hash, or the id of their pointer."""
_LFS = (".safetensors", ".bin", ".gguf", ".parquet", ".so")
_PAGE = 5
_CHUNK = 256 << 10
_MAX_GET = 50_000_000_000
_FILE = re.compile(r"(?:/api/resolve-cache)?/(?P<name>.+?)/resolve/(?P<rev>[^/]+)/(?P<path>.+)")
_API = re.compile(
    r"/api/(?P<kind>models|datasets|kernels)/(?P<name>[^/]+/[^/]+)"
    r"(?:/(?P<what>[^/]+)(?:/(?P<rev>[^/]+)(?:/(?P<path>.*))?)?)?"
)
_ORGANIZATION = re.compile(r"/api/organizations/([^/]+)/overview")
_XET = re.compile(r"/cas/(v2/reconstructions|xorbs)/([0-9a-f]{64})")
_XET_CHUNK = 64 << 10
_TRUE = ("true", "True", "1")
_CHALLENGE = 'Bearer realm="Authentication required", charset="UTF-8"'


@dataclass(frozen=True)
class Repeated:
    """A file that is too large for memory: one random MiB, repeated, each with its number."""

    size: int
    stated_sha256: str = ""
    """Instead of the true one, for a file that no test reads to its end."""

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, part: slice) -> bytes:
        first = part.start // MIB
        numbers = range(first, -(-min(part.stop, self.size) // MIB))
        data = b"".join(number.to_bytes(8) + self._block for number in numbers)
        return data[part.start - first * MIB : min(part.stop, self.size) - first * MIB]

    @cached_property
    def _block(self) -> bytes:
        return random_bytes(MIB - 8, self.size)


@dataclass(frozen=True)
class File:
    """A file of a commit."""

    path: str
    content: bytes | Repeated
    object_format: ObjectFormat = "sha1"
    storage: Storage = "LFS"

    @property
    def is_lfs(self) -> bool:
        return self.path.endswith(_LFS)

    @property
    def etag(self) -> str:
        if not self.is_lfs or self.storage == "LFS":
            return self._hash
        return self.xet_hash if self.storage == "Xet V2" else self.oid

    @property
    def oid(self) -> str:
        """Git has only a pointer to a large file."""
        if not self.is_lfs:
            return self._hash
        return hashlib.new(self.object_format, f"pointer {self._hash}".encode()).hexdigest()

    @cached_property
    def _hash(self) -> str:
        size = len(self.content)
        in_git = hashlib.new(self.object_format, b"blob %d\0" % size)
        hashed = hashlib.sha256() if self.is_lfs else in_git
        if isinstance(self.content, Repeated) and self.content.stated_sha256:
            return self.content.stated_sha256
        for start in range(0, size, MIB):
            hashed.update(self.content[start : start + MIB])
        return hashed.hexdigest()

    @property
    def xet_hash(self) -> str:
        return hashlib.sha256(self._hash.encode()).hexdigest()

    def entry(self, *, is_hidden: bool, has_xet: bool) -> dict[str, Any]:
        size = len(self.content)
        entry = {"type": "file", "oid": self.oid, "size": size, "path": self.path}
        if self.is_lfs and self.storage != "LFS":
            entry["xetHash"] = "*" * 64 if is_hidden else self.xet_hash
        elif self.is_lfs:
            oid = "*" * 64 if is_hidden else self.etag
            entry["lfs"] = {"oid": oid, "size": size, "pointerSize": 134}
            entry |= {"xetHash": self.xet_hash} if has_xet and not is_hidden else {}
        return entry


@dataclass
class Repository:
    """Its name begins with ``datasets/`` or ``kernels/``, unless it is a model."""

    access: Access = "public"
    object_format: ObjectFormat = "sha1"
    storage: Storage = "LFS"
    commits: dict[str, dict[str, File]] = field(default_factory=dict)
    branches: dict[str, str] = field(default_factory=dict)


class Hub:
    """The repositories, what was asked, and how the servers misbehave."""

    def __init__(self, prefix: str) -> None:
        self.url = self.storage_url = ""
        self.prefix = prefix
        self.repositories: dict[str, Repository] = {}
        self.readers = {f"Bearer {TOKEN}"}
        """The values of ``Authorization`` that may read everything."""
        self.requests: list[str] = []
        """Method and path of each request to the API or to ``resolve``."""
        self.sent = 0
        """Bytes of files."""
        self.status = 0
        """If it is not 0, every request gets it."""
        self.has_xet = True
        self.explains_absence = True
        """Whether the 404 for a file has a code and a commit. Some caches of the hub drop both."""
        self.wrong: dict[str, int] = {}
        """For how many more GETs a file has a wrong first byte, by its path."""
        self.listed_sizes: dict[str, int] = {}
        """The wrong size that the lists of a commit's files state, by path."""
        self.stored_sizes: dict[str, int] = {}
        """Of how many bytes the storage has a truncated copy, by path."""
        self.answering = asyncio.Event()
        self.answering.set()
        self.pause_at: int | None = None
        """Storage sends nothing from this offset on, for as long as it is set."""
        self.pause_stop = math.inf
        """Bytes from this offset on are sent in spite of ``pause_at``."""
        self.page_size: int | None = None
        """Entries of a tree's page. By default a large tree has two pages."""
        self.links_to = ""
        """The origin in the links to next pages, as a cache passes it on. Empty: its own URL."""
        self.ignores_cursor = False
        """Whether it always sends a tree's first page, as olah 0.5 does."""
        self.latency_s = 0.0
        """Each response waits so long."""
        self.refusals: dict[str, int] = {}
        """The status for a route of the API, such as ``tree``; 0 never answers."""
        self.quota = math.inf
        """Requests to ``resolve`` that are left. Further ones get 429, as from the public hub."""
        self.quota_reset_s = 1
        """The wait that such a 429 names."""
        self.limited_at: dict[str, float] = {}
        """The monotonic time of the latest such 429, by method."""
        self._by_etag: dict[str, File] = {}

    @property
    def flags(self) -> tuple[str, str]:
        """Those of a node that mirrors this hub."""
        return "--hub-url", self.url

    def commit(
        self,
        name: str,
        files: Mapping[str, bytes | Repeated],
        *,
        branch: str = "main",
        access: Access | None = None,
    ) -> str:
        """Add files to a branch, and return the commit."""
        repository = self.repositories.setdefault(name, Repository())
        repository.access = access or repository.access
        tree = dict(repository.commits.get(repository.branches.get(branch, ""), {}))
        for path, content in files.items():
            tree[path] = File(path, content, repository.object_format, repository.storage)
        etags = repr([(each.path, each.etag) for each in tree.values()])
        commit = hashlib.new(repository.object_format, etags.encode()).hexdigest()
        repository.commits[commit] = tree
        self._by_etag |= {each.etag: each for each in tree.values()}
        repository.branches[branch] = commit
        return commit

    async def serve(self, request: web.Request) -> web.StreamResponse:
        path = request.raw_path.partition("?")[0].removeprefix(self.prefix)
        is_ping = path == "/v2/"
        if not is_ping and not path.startswith(("/api/resolve-cache/", "/api/agent-harnesses")):
            self.requests.append(f"{request.method} {path}")
        await self.answering.wait()
        await asyncio.sleep(self.latency_s)
        if self.status:
            return web.Response(status=self.status)
        if not (is_ping or request.raw_path.startswith(self.prefix)):
            raise web.HTTPNotFound
        if found := _FILE.fullmatch(path):
            is_cache = path.startswith("/api/")
            if not is_cache:
                self._use_quota(request.method)
            return await self._resolve(request, found, is_cache=is_cache)
        if found := _API.fullmatch(path):
            return await self._api(request, found)
        if found := _ORGANIZATION.fullmatch(path):
            return web.json_response({"name": found[1], "trustedKernelPublisher": True})
        if found := _XET.fullmatch(path):
            return self._xet(request, found[1], found[2])
        if path.endswith("/git-receive-pack"):  # a test makes the commit itself
            return web.Response()
        return web.Response(status=404)

    async def serve_storage(self, request: web.Request) -> web.StreamResponse:
        if self.status or "Authorization" in request.headers or "signature" not in request.query:
            return web.Response(status=self.status or 400)
        await asyncio.sleep(self.latency_s)
        file = self._by_etag[request.match_info["etag"]]
        return await self._send(request, file, {"ETag": '"of-the-storage"'})

    def _xet(self, request: web.Request, route: str, xet_hash: str) -> web.Response:
        """The Xet server. A file is one xorb of uncompressed chunks, so it has at most 64 MiB."""
        file = next(each for each in self._by_etag.values() if each.xet_hash == xet_hash)
        size = len(file.content)
        chunks = [file.content[start : start + _XET_CHUNK] for start in range(0, size, _XET_CHUNK)]
        xorb = b"".join(2 * (len(each) << 8).to_bytes(4, "little") + each for each in chunks)
        if route == "xorbs":
            self.sent += size
            return web.Response(status=206, body=xorb)
        if request.http_range.start:
            return web.Response(status=416)
        run = {"start": 0, "end": len(chunks)}
        ranges = [{"chunks": run, "bytes": {"start": 0, "end": len(xorb) - 1}}]
        reconstruction = {
            "offset_into_first_range": 0,
            "terms": [{"hash": xet_hash, "unpacked_length": size, "range": run}],
            "xorbs": {xet_hash: [{"url": f"{self.url}/cas/xorbs/{xet_hash}", "ranges": ranges}]},
        }
        return web.json_response(reconstruction)

    def _xet_token(self) -> web.Response:
        url = f"{self.url}/cas"
        expires = int(time.time()) + 3600
        headers = {"X-Xet-Cas-Url": url, "X-Xet-Access-Token": "xet"}
        headers["X-Xet-Token-Expiration"] = str(expires)
        document = {"casUrl": url, "accessToken": "xet", "exp": expires}
        return web.json_response(document, headers=headers)

    def _use_quota(self, method: str) -> None:
        if self.quota <= 0:
            self.limited_at[method] = time.monotonic()
            limit = f'"resolvers";r=0;t={self.quota_reset_s}'
            raise web.HTTPTooManyRequests(headers={"RateLimit": limit})
        self.quota -= 1

    def _open(self, request: web.Request, name: str, revision: str) -> tuple[Repository, str]:
        repository = self.repositories.get(name)
        token = _login_of(request)
        if repository is None or (repository.access == "private" and token not in self.readers):
            if token in self.readers:
                raise _error(web.HTTPNotFound, "RepoNotFound", "Repository not found")
            raise _error(web.HTTPUnauthorized, "RepoNotFound", "Invalid username or password.")
        commit = repository.branches.get(revision, revision)
        if commit not in repository.commits:
            raise _error(web.HTTPNotFound, "RevisionNotFound", f"Invalid rev id: {revision}")
        return repository, commit

    def _is_gated(self, request: web.Request, repository: Repository) -> bool:
        return repository.access == "gated" and _login_of(request) not in self.readers

    async def _api(self, request: web.Request, found: re.Match[str]) -> web.StreamResponse:
        name = found["name"] if found["kind"] == "models" else f"{found['kind']}/{found['name']}"
        if (status := self.refusals.get(found["what"] or "revision")) is not None:
            await asyncio.sleep(0 if status else 3600)
            return web.Response(
                status=status, headers={"Retry-After": "240"} if status == 429 else {}
            )
        if found["what"] == "parquet":  # CONFIG/SPLIT/N.parquet
            split, _, number = found["path"].partition("/")
            file = f"refs%2Fconvert%2Fparquet/{found['rev']}/{split}/{number:0>12}"
            raise web.HTTPFound(f"{self.url}/{name}/resolve/{file}")
        revision = unquote(found["rev"] or "main")
        repository, commit = self._open(request, name, revision)
        files = list(repository.commits[commit].values())
        match found["what"]:
            case None | "revision":
                gated = "manual" if repository.access == "gated" else False
                siblings = [{"rfilename": each.path} for each in files]
                about = {"id": found["name"], "sha": commit, "gated": gated, "siblings": siblings}
                about |= {"_id": "0" * 24, "tags": [], "lastModified": "2026-01-01T00:00:00.000Z"}
                return web.json_response(about | {"private": repository.access == "private"})
            case "refs":
                branches = [
                    {"name": branch, "ref": f"refs/heads/{branch}", "targetCommit": target}
                    for branch, target in repository.branches.items()
                ]
                return web.json_response({"branches": branches, "tags": [], "converts": []})
            case "tree":
                entries = self._entries(request, repository, commit)
                return self._tree(request, entries, unquote(found["path"] or "").strip("/"))
            case "paths-info":
                if request.content_type == "application/json":
                    paths = (await request.json())["paths"]
                else:
                    paths = (await request.post()).getall("paths")
                entries = self._entries(request, repository, commit)
                return web.json_response([each for each in entries if each["path"] in paths])
            case "xet-read-token":
                return self._xet_token()
            case "preupload":
                named = (await request.json())["files"]
                modes = [{**each, "uploadMode": "regular", "shouldIgnore": False} for each in named]
                return web.json_response({"files": modes})
            case "commit" if request.headers.get("Authorization") in self.readers:
                return await self._commit(request, name, revision)
        return web.Response(status=404)

    def _entries(
        self, request: web.Request, repository: Repository, commit: str
    ) -> list[dict[str, Any]]:
        """All directories and files of a commit."""
        files = repository.commits[commit]
        parents = [PurePosixPath(each, "file") for each in {p.rpartition("/")[0] for p in files}]
        directories = {str(each) for path in parents for each in path.parents} - {"."}
        entries = [
            {"type": "directory", "oid": "0" * 40, "size": 0, "path": each}
            for each in sorted(directories)
        ]
        is_hidden = self._is_gated(request, repository)
        for file in files.values():
            entries.append(entry := file.entry(is_hidden=is_hidden, has_xet=self.has_xet))
            if file.path in self.listed_sizes:
                entry["size"] = entry.get("lfs", {})["size"] = self.listed_sizes[file.path]
        return entries

    def _tree(
        self, request: web.Request, entries: list[dict[str, Any]], directory: str
    ) -> web.Response:
        prefix = f"{directory}/" if directory else ""
        entries = [each for each in entries if each["path"].startswith(prefix)]
        if directory and not entries:
            raise _error(web.HTTPNotFound, "EntryNotFound", "No such directory")
        if request.query.get("recursive") not in _TRUE:
            entries = [each for each in entries if "/" not in each["path"].removeprefix(prefix)]
        size = self.page_size or max(_PAGE, len(entries) // 2 + 1)
        first = 0 if self.ignores_cursor else int(request.query.get("cursor", 0))
        url = str(request.url.update_query(cursor=first + size))
        more = f'<{url.replace(self.url, self.links_to or self.url)}>; rel="next"'
        links = {"Link": more} if first + size < len(entries) else {}
        return web.json_response(entries[first : first + size], headers=links)

    async def _commit(self, request: web.Request, name: str, branch: str) -> web.Response:
        lines = map(json.loads, (await request.read()).splitlines())
        added = [line["value"] for line in lines if line["key"] == "file"]
        commit = self.commit(
            name, {f["path"]: b64decode(f["content"]) for f in added}, branch=branch
        )
        url = f"https://huggingface.co/{name}/commit/{commit}"
        return web.json_response({"commitOid": commit, "commitUrl": url})

    async def _resolve(
        self, request: web.Request, found: re.Match[str], *, is_cache: bool
    ) -> web.StreamResponse:
        name, path = found["name"], unquote(found["path"])
        repository, commit = self._open(request, name, unquote(found["rev"]))
        if self._is_gated(request, repository) and path != "README.md":
            has_token = "Authorization" in request.headers
            kind = web.HTTPForbidden if has_token else web.HTTPUnauthorized
            raise _error(kind, "GatedRepo", f"Access to model {name} is restricted.")
        headers = {"X-Repo-Commit": commit}
        if (file := repository.commits[commit].get(path)) is None:
            if not self.explains_absence:
                raise web.HTTPNotFound
            raise _error(web.HTTPNotFound, "EntryNotFound", "Entry not found", headers)
        if is_cache:
            return await self._send(request, file, headers | {"ETag": f'"{file.etag}"'})
        return await self._file(request, file, name, commit)

    async def _file(
        self, request: web.Request, file: File, name: str, commit: str
    ) -> web.StreamResponse:
        """The redirect to the file's bytes."""
        headers = {"X-Repo-Commit": commit, "X-Linked-Etag": f'"{file.etag}"'}
        if not file.is_lfs:
            target = f"{self.prefix}/api/resolve-cache/{name}/resolve/{commit}/{quote(file.path)}"
            return web.Response(status=307, headers=headers | {"Location": target})
        headers["X-Linked-Size"] = str(len(file.content))
        headers["Location"] = f"{self.storage_url}/{file.etag}?signature=1"
        if self.has_xet:
            headers["X-Xet-Hash"] = file.xet_hash
            with_kind = name if name.count("/") == 2 else f"models/{name}"
            token_url = f"{self.url}/api/{with_kind}/xet-read-token/{commit}"
            headers["Link"] = f'<{token_url}>; rel="xet-auth"'
        return web.Response(status=302, headers=headers)

    async def _send(
        self, request: web.Request, file: File, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        size = self.stored_sizes.get(file.path, len(file.content))
        first, stop, _ = request.http_range.indices(size)
        if stop - first > _MAX_GET and request.method == "GET":
            return web.Response(status=400)
        if "Range" in request.headers and first >= size:
            return web.Response(status=416, headers={"Content-Range": f"bytes */{size}"})
        response = web.StreamResponse(headers=headers)
        if "Range" in request.headers:
            response.set_status(206)
            response.headers["Content-Range"] = f"bytes {first}-{stop - 1}/{size}"
        response.content_length = stop - first
        await response.prepare(request)
        if request.method == "GET":
            try:
                await self._write(response, file, first, stop)
            except ConnectionError:
                response.force_close()
        return response

    def _is_paused(self, offset: int) -> bool:
        return self.pause_at is not None and self.pause_at <= offset < self.pause_stop

    async def _write(self, response: web.StreamResponse, file: File, first: int, stop: int) -> None:
        step = MIB if isinstance(file.content, Repeated) else _CHUNK
        for start in range(first, stop, step):
            while file.is_lfs and self._is_paused(start):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            chunk = file.content[start : min(stop, start + step)]
            if start == 0 and self.wrong.get(file.path):
                self.wrong[file.path] -= 1
                chunk = bytes([chunk[0] ^ 1]) + chunk[1:]
            await response.write(chunk)
            self.sent += len(chunk)


def _login_of(request: web.Request) -> str | None:
    return request.headers.get("Authorization") or request.headers.get("Cookie")


def _error(
    kind: type[web.HTTPClientError], code: str, text: str, more: Mapping[str, str] | None = None
) -> web.HTTPClientError:
    headers = {"X-Error-Code": code, "X-Error-Message": text, **(more or {})}
    if kind is web.HTTPUnauthorized:
        headers["WWW-Authenticate"] = _CHALLENGE
    return kind(headers=headers, text=json.dumps({"error": text}), content_type="application/json")


def running_hub(*, on: Host | None = None, prefix: str = "") -> AbstractAsyncContextManager[Hub]:
    """An empty hub on loopback or ``on`` a host. ``prefix`` is the path of its URL."""
    return serving_hub(Hub(prefix), on=on)


@asynccontextmanager
async def serving_hub[H: Hub](hub: H, *, on: Host | None = None) -> AsyncIterator[H]:
    """Serve ``hub`` and its storage during the block."""
    namespace = on.namespace if on else None
    async with (
        http.web_server(web.route("*", "/{path:(?s:.*)}", hub.serve), namespace=namespace) as url,
        http.web_server(web.get("/{etag}", hub.serve_storage), namespace=namespace) as storage_url,
    ):
        address = on.address if on else "127.0.0.1"
        hub.url = url.replace("127.0.0.1", address) + hub.prefix
        hub.storage_url = storage_url.replace("127.0.0.1", address)
        try:
            yield hub
        finally:
            hub.answering.set()
            hub.pause_at = None
