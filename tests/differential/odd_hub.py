"""A hub whose habits come from a seed. Each is valid, or is what some real server does."""

from __future__ import annotations

import asyncio
import hashlib
import json
import random
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from aiohttp import web

from tests.support.hub import Access, File, Hub, ObjectFormat, Repository

FORMER_NAME = "Former/name"
MODEL = "Team/Model_1.5-b"
_NAMES = (
    "Screenshot at 3.14.15\u202fPM.bin",
    "no\u00a0break.txt",
    "zero\u200bwidth.txt",
    "tab\there.txt",
    "100% sure.txt",
    "a%20b.txt",
    "plus+and&equal=.txt",
    "question?.txt",
    "hash#tag.bin",
    "semi;colon,comma.txt",
    "[brackets] (and) {braces}.txt",
    "données/模型.bin",
    "cafe\u0301.txt",
    "...dots/.hidden",
    "resolve/main/inner.txt",
    "api/models/tree.txt",
    "index.html",
    " leading and trailing .txt",
    f"{'deep/' * 40}{'long' * 50}.txt",
    'it\'s "quoted".txt',
)
_ROUTES = ("revision", "tree", "paths-info", "refs")
_SLOW = 1
"""In place of a status: the answer takes longer than a node waits for its own question."""
_SLOW_S = 1.5
_ROUTE = re.compile(r"/api/(?:models|datasets)/[^/]+/[^/]+/([a-z-]+)")


@dataclass(frozen=True)
class HubHabits:
    """How a hub differs from the public one."""

    prefix: str
    names: tuple[str, ...]
    revision: str
    access: Access
    is_renamed: bool
    page_size: int
    failures: Mapping[str, int]
    """The status of some routes of the API."""
    listing: str
    small_files: str
    large_files: str
    etag: str
    head: str
    has_empty_file: bool
    object_format: ObjectFormat

    @classmethod
    def of(cls, seed: int) -> Self:
        choices = random.Random(f"hub {seed}")

        def mostly(usual: str, *others: str) -> str:
            return choices.choice(others) if choices.random() < 0.55 else usual

        failing = choices.sample(_ROUTES, choices.choice([0, 0, 1, 1, 2]))
        return cls(
            prefix=choices.choice(["", "", "/artifactory/api/huggingfaceml/remote"]),
            names=tuple(choices.sample(_NAMES, 4)),
            revision=mostly("main", "refs/pr/1", "feature/a+b", "v1.0", "größer"),
            access=choices.choice(["public", "public", "gated", "private"]),
            is_renamed=choices.random() < 0.2,
            page_size=choices.choice([2, 5, 1000]),
            failures={each: choices.choice([400, 403, 404, 429, 501, _SLOW]) for each in failing},
            listing=mostly("whole", "lacks a file", "not recursive", "other hashes", "no siblings"),
            small_files=mostly("redirected", "direct", "chunked", "typed by name"),
            large_files=mostly("redirected", "direct", "redirected twice", "no linked size"),
            etag=mostly("git", "git", "weak", "unquoted", "plain sha1", "opaque"),
            head=choices.choice(["answered"] * 9 + ["refused"]),
            has_empty_file=choices.random() < 0.25,
            object_format=choices.choice(["sha1", "sha1", "sha256"]),
        )

    @property
    def is_understood(self) -> bool:
        """Whether nodes can verify the files, and so must share them."""
        if self.object_format == "sha256" and not self._is_listed:
            return False
        return self.etag != "opaque" and self.head == "answered"

    @property
    def _is_listed(self) -> bool:
        statuses = {self.failures.get(route, _SLOW) for route in ("revision", "tree")}
        return statuses == {_SLOW} and self.listing in ("whole", "no siblings")


class OddHub(Hub):
    """It records which programs have got bytes of files."""

    def __init__(self, habits: HubHabits) -> None:
        super().__init__(habits.prefix)
        self.habits = habits
        self.page_size = habits.page_size
        self.has_xet = False
        self.readers_of_files: set[str] = set()
        """Their ``User-Agent``."""

    async def serve(self, request: web.Request) -> web.StreamResponse:
        habits = self.habits
        if FORMER_NAME in request.raw_path:
            location = request.raw_path.replace(FORMER_NAME, MODEL)
            return web.Response(status=307, headers={"Location": location})
        if request.method == "HEAD" and habits.head == "refused":
            return web.Response(status=405)
        route = _ROUTE.search(request.path)
        failure = habits.failures.get(route[1]) if route else None
        if failure == _SLOW:
            await asyncio.sleep(_SLOW_S)
        elif failure is not None:
            return web.Response(status=failure)
        response = await super().serve(request)
        if route and route[1] == "revision" and habits.listing == "no siblings":
            assert isinstance(response, web.Response)
            return web.json_response(json.loads(response.text or "") | {"siblings": None})
        return response

    async def serve_storage(self, request: web.Request) -> web.StreamResponse:
        if self.habits.large_files == "redirected twice" and "edge" not in request.query:
            return web.Response(status=307, headers={"Location": f"{request.raw_path}&edge=a%2Fb"})
        if not request.headers.get("User-Agent", "").startswith("eagle-node"):
            headers = request.headers.copy()
            headers.popall("Authorization", None)  # hf-hub sends its token there too
            request = request.clone(headers=headers)
        return await super().serve_storage(request)

    def _entries(
        self, request: web.Request, repository: Repository, commit: str
    ) -> list[dict[str, Any]]:
        entries = super()._entries(request, repository, commit)
        files = repository.commits[commit]
        for entry in entries:
            entry["lastCommit"] = {"id": commit, "title": "x", "date": "2026-01-01T00:00:00.000Z"}
            if entry["type"] == "file" and "lfs" not in entry:
                entry["oid"] = self._etag(files[entry["path"]])
                if self.habits.listing == "other hashes":
                    entry["oid"] = f"v2-{entry['oid']}"
        if self.habits.listing == "lacks a file":
            return [each for each in entries if each["path"] != "tokenizer.json"]
        return entries

    def _tree(
        self, request: web.Request, entries: list[dict[str, Any]], directory: str
    ) -> web.Response:
        if self.habits.listing == "not recursive":
            request = request.clone(rel_url=request.rel_url.without_query_params("recursive"))
        return super()._tree(request, entries, directory)

    async def _file(
        self, request: web.Request, file: File, name: str, commit: str
    ) -> web.StreamResponse:
        habits = self.habits
        habit = habits.large_files if file.is_lfs else habits.small_files
        if habit in ("direct", "chunked", "typed by name"):
            return await self._send(request, file, {"X-Repo-Commit": commit})
        response = await super()._file(request, file, name, commit)
        response.headers["X-Linked-Etag"] = self._quoted(self._etag(file))
        if habit == "no linked size":
            del response.headers["X-Linked-Size"]
        return response

    async def _send(
        self, request: web.Request, file: File, headers: Mapping[str, str]
    ) -> web.StreamResponse:
        habit = "" if file.is_lfs else self.habits.small_files
        if "X-Repo-Commit" in headers:
            headers = {**headers, "ETag": self._quoted(self._etag(file))}
        if habit == "typed by name" and file.path.endswith(".html"):
            headers = {**headers, "Content-Type": "text/html"}
        if request.method == "GET":
            self.readers_of_files.add(request.headers.get("User-Agent", "").partition("/")[0])
        if habit != "chunked" or request.method != "GET" or "Range" in request.headers:
            return await super()._send(request, file, headers)
        response = web.Response(body=file.content[0 : len(file.content)], headers=headers)
        response.enable_chunked_encoding()
        return response

    def _etag(self, file: File) -> str:
        if file.is_lfs or self.habits.etag not in ("plain sha1", "opaque"):
            return file.etag
        algorithm = "sha1" if self.habits.etag == "plain sha1" else "md5"
        return hashlib.new(algorithm, file.content[0 : len(file.content)]).hexdigest()

    def _quoted(self, etag: str) -> str:
        return {"weak": f'W/"{etag}"', "unquoted": etag}.get(self.habits.etag, f'"{etag}"')
