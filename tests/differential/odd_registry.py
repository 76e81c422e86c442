"""A registry whose habits come from a seed. Each is valid, or is what some real server does."""

from __future__ import annotations

import json
import random
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Self

from aiohttp import web

from eagle_node.common.values import digest_of
from eagle_node.registry.responses import OCI_INDEX
from tests.support import http

_ROUTE = re.compile(r"/v2/(?P<name>.+)/(?P<kind>manifests|blobs|tags|referrers)/(?P<last>[^/]+)")
_TOKEN = "anonymous.token_~+/="


@dataclass(frozen=True)
class RegistryHabits:
    """How a registry differs from distribution's."""

    repository: str
    tag: str
    is_redirected: bool
    """Whether its name is only that of a server that redirects to it."""
    login: str
    token_field: str
    blobs: str
    has_digest_header: bool
    media_type_suffix: str
    page_size: int
    has_absolute_links: bool
    tags_status: int
    has_referrers_api: bool

    @classmethod
    def of(cls, seed: int) -> Self:
        choices = random.Random(f"registry {seed}")
        return cls(
            repository=choices.choice(["team/app", "a__b/c--d.e", "blobs/tags", "v2/manifests"]),
            tag=choices.choice(["latest", "_V1.0-rc.1", "0" * 64, "list"]),
            is_redirected=choices.random() < 0.3,
            login=choices.choice(["none", "token", "token", "no scope", "query in realm"]),
            token_field=choices.choice(["token", "access_token"]),
            blobs=choices.choice(
                ["direct", "storage", "storage", "signed for GET", "two redirects"]
            ),
            has_digest_header=choices.random() < 0.7,
            media_type_suffix=choices.choice(["", "", "; charset=utf-8"]),
            page_size=choices.choice([1, 2, 100]),
            has_absolute_links=choices.random() < 0.4,
            tags_status=choices.choice([200, 200, 200, 403, 404, 405]),
            has_referrers_api=choices.random() < 0.6,
        )


class OddRegistry:
    """One repository. It records which programs have got bytes of blobs."""

    def __init__(self, habits: RegistryHabits) -> None:
        self.habits = habits
        self.url = ""
        """That of the name which clients use."""
        self.own_url = ""
        self.storage_url = ""
        self.is_down = False
        self.requests: list[str] = []
        self.readers_of_blobs: set[str] = set()
        """Their ``User-Agent``."""
        self.tags: list[str] = []
        self._blobs: dict[str, bytes] = {}
        self._manifests: dict[str, bytes] = {}
        self._referrers: dict[str, list[dict[str, Any]]] = {}

    @property
    def host(self) -> str:
        return self.url.removeprefix("http://")

    def add_blob(self, content: bytes, media_type: str) -> dict[str, Any]:
        """Returns its descriptor."""
        self._blobs[digest_of(content)] = content
        return {"mediaType": media_type, "digest": digest_of(content), "size": len(content)}

    def add_manifest(self, manifest: Mapping[str, Any], tag: str = "") -> dict[str, Any]:
        """Returns its descriptor. One with a subject is a referrer, also under the fallback tag."""
        body = json.dumps({"schemaVersion": 2, **manifest}).encode()
        self._manifests |= dict.fromkeys([digest_of(body), tag], body)
        self.tags = sorted({*self.tags, tag} - {""})
        described = {
            "mediaType": manifest["mediaType"],
            "digest": digest_of(body),
            "size": len(body),
        }
        if subject := manifest.get("subject", {}).get("digest"):
            referrers = self._referrers.setdefault(subject, [])
            referrers.append(described | {"artifactType": manifest["artifactType"]})
            if not self.habits.has_referrers_api:
                index = {"mediaType": OCI_INDEX, "manifests": referrers}
                self.add_manifest(index, subject.replace(":", "-"))
        return described

    async def redirect(self, request: web.Request) -> web.Response:
        return web.Response(status=307, headers={"Location": self.own_url + request.raw_path})

    async def serve(self, request: web.Request) -> web.StreamResponse:
        habits = self.habits
        self.requests.append(f"{request.method} {request.path}")
        route = _ROUTE.fullmatch(request.path)
        if self.is_down:
            return web.Response(status=503)
        if request.path == "/token":
            return web.json_response({habits.token_field: _TOKEN, "expires_in": 300})
        if habits.login != "none" and request.headers.get("Authorization") != f"Bearer {_TOKEN}":
            return _error(401, "UNAUTHORIZED", {"WWW-Authenticate": self._challenge(route)})
        if route is None:
            return web.json_response({}) if request.path == "/v2/" else _error(404, "UNSUPPORTED")
        if route["name"] != habits.repository:
            return _error(404, "NAME_UNKNOWN")
        match route["kind"]:
            case "manifests":
                return self._manifest(route["last"])
            case "blobs":
                return self._blob(request, route["last"])
            case "tags":
                return self._tags(request)
        return self._list_referrers(request, route["last"])

    async def serve_storage(self, request: web.Request) -> web.StreamResponse:
        if "Authorization" in request.headers or request.query.get("signature") != "a/b+c":
            return web.Response(status=400)
        if self.habits.blobs == "signed for GET" and request.method == "HEAD":
            return web.Response(status=403)
        if self.habits.blobs == "two redirects" and "edge" not in request.query:
            return web.Response(status=302, headers={"Location": f"{request.raw_path}&edge=1"})
        return self._content(request, request.match_info["path"])

    def _challenge(self, route: re.Match[str] | None) -> str:
        query = "?tenant=a%20b" if self.habits.login == "query in realm" else ""
        challenge = f'Bearer realm="{self.own_url}/token{query}",service="odd"'
        if route is None or self.habits.login == "no scope":
            return challenge
        return f'{challenge},scope="repository:{route["name"]}:pull"'

    def _manifest(self, reference: str) -> web.Response:
        if (body := self._manifests.get(reference)) is None:
            return _error(404, "MANIFEST_UNKNOWN")
        headers = {"Content-Type": json.loads(body)["mediaType"] + self.habits.media_type_suffix}
        if self.habits.has_digest_header:
            headers["Docker-Content-Digest"] = digest_of(body)
        return web.Response(body=body, headers=headers)

    def _blob(self, request: web.Request, digest: str) -> web.Response:
        if digest not in self._blobs:
            return _error(404, "BLOB_UNKNOWN")
        is_described = request.method == "HEAD" and self.habits.blobs == "storage"
        if self.habits.blobs == "direct" or is_described:
            return self._content(request, digest)
        location = f"{self.storage_url}/{digest}?signature=a%2Fb%2Bc"
        return web.Response(status=307, headers={"Location": location})

    def _content(self, request: web.Request, digest: str) -> web.Response:
        content = self._blobs[digest]
        if request.method == "GET":
            self.readers_of_blobs.add(request.headers.get("User-Agent", "").partition("/")[0])
        if "Range" not in request.headers:
            return web.Response(body=content)
        first, stop, _ = request.http_range.indices(len(content))
        headers = {"Content-Range": f"bytes {first}-{stop - 1}/{len(content)}"}
        return web.Response(status=206, body=content[first:stop], headers=headers)

    def _tags(self, request: web.Request) -> web.Response:
        if self.habits.tags_status != 200:
            return _error(self.habits.tags_status, "UNSUPPORTED")
        tags, headers = self._page(request, self.tags)
        return web.json_response({"name": self.habits.repository, "tags": tags}, headers=headers)

    def _list_referrers(self, request: web.Request, digest: str) -> web.Response:
        if not self.habits.has_referrers_api:
            return web.Response(status=404, text="404 page not found")
        manifests, headers = self._page(request, self._referrers.get(digest, []))
        index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests}
        return web.Response(
            body=json.dumps(index).encode(), headers=headers | {"Content-Type": OCI_INDEX}
        )

    def _page(
        self, request: web.Request, entries: Sequence[Any]
    ) -> tuple[Sequence[Any], dict[str, str]]:
        first = int(request.query.get("cursor", "at=0").removeprefix("at="))
        stop = first + self.habits.page_size
        if stop >= len(entries):
            return entries[first:], {}
        base = self.own_url if self.habits.has_absolute_links else ""
        return entries[first:stop], {
            "Link": f'<{base}{request.path}?cursor=at%3D{stop}>; rel="next"'
        }


def _error(status: int, code: str, headers: Mapping[str, str] | None = None) -> web.Response:
    errors = {"errors": [{"code": code, "message": code.lower().replace("_", " ")}]}
    return web.json_response(errors, status=status, headers=headers)


@asynccontextmanager
async def odd_registry(habits: RegistryHabits) -> AsyncIterator[OddRegistry]:
    """The registry, its storage and the server of its name, on three host names of loopback."""
    registry = OddRegistry(habits)
    async with AsyncExitStack() as stack:
        own, storage, name = [
            await stack.enter_async_context(http.web_server(web.route("*", "/{path:.*}", handler)))
            for handler in (registry.serve, registry.serve_storage, registry.redirect)
        ]
        registry.own_url = own
        registry.storage_url = storage.replace("127.0.0.1", "localhost")
        registry.url = name if habits.is_redirected else own
        yield registry
