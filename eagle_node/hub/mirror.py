"""The mirror of a Hugging Face hub: ``HF_ENDPOINT=http://127.0.0.1:14302/hf``.

The node answers the requests of a download: revisions, trees, refs and files. It forwards all
others. No answer of its own leads to the hub's storage, or clients would go there past the node.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

import msgspec
from aiohttp import hdrs, web
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.errors import EagleError, Unverifiable
from eagle_node.hub import xet
from eagle_node.hub.files import FileSender
from eagle_node.hub.models import EntryNotFound, HubClient, ModelFile, Snapshot
from eagle_node.hub.names import (
    MIRROR_PATH,
    ApiRoute,
    FileRoute,
    parse_hub_route,
    repository_of_call,
)
from eagle_node.hub.xet import MAX_PLAIN_SIZE, XetServer, xet_hash_of
from eagle_node.proxy.blobs import client_location, head_response
from eagle_node.proxy.reverse_proxy import ReverseProxy
from eagle_node.registry.credentials import forwarded_credentials
from eagle_node.registry.endpoints import with_hub_links
from eagle_node.registry.names import READ_METHODS, BadName, oci_error

log = logging.getLogger(__name__)
_HOST = re.compile(r"[A-Za-z0-9._:\[\]-]{1,300}")
_MAX_CACHED_QUERY = 512
_TRUE = ("true", "True", "1")
_PLAIN_TREE_QUERY = {"recursive", "expand", "limit"}


def is_hub_path(path: str) -> bool:
    """Whether a request is for the mirror of the hub."""
    return path == MIRROR_PATH or path.startswith(f"{MIRROR_PATH}/")


class HubHandler:
    """Answers the requests below `MIRROR_PATH`."""

    def __init__(self, files: FileSender, reverse_proxy: ReverseProxy) -> None:
        self._files = files
        self._models = files.models
        self._reverse_proxy = reverse_proxy
        self._xet = XetServer(files)

    async def aclose(self) -> None:
        """Close the files that are kept open."""
        await self._xet.aclose()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Raises `EagleError`, which `error_response` renders."""
        path = request.raw_path.partition("?")[0].removeprefix(MIRROR_PATH)
        if path.startswith((f"{xet.PATH}/v1/", f"{xet.PATH}/v2/", f"{xet.PATH}/terms/")):
            return await self._xet.handle(request, _mirror_url(request), path[len(xet.PATH) :])
        credentials = forwarded_credentials(request.headers.get(hdrs.AUTHORIZATION, ""))
        client = HubClient(credentials, client_location(request))
        response = None
        match parse_hub_route(path) if request.method in READ_METHODS else None:
            case FileRoute(reference, name):
                response = await self._file(
                    request, await self._models.find(reference, name, client)
                )
            case ApiRoute() as route if request.method == hdrs.METH_GET:
                response = await self._api(request, route, client)
        return await self._forward(request, path, client) if response is None else response

    async def _file(self, request: web.BaseRequest, found: ModelFile) -> web.StreamResponse:
        file = found.file
        headers = {
            hdrs.CONTENT_TYPE: "application/octet-stream",
            hdrs.ETAG: f'"{file.etag}"',
            hdrs.ACCEPT_RANGES: "bytes",
            "X-Repo-Commit": found.commit.revision,
        }
        if request.method == hdrs.METH_GET:
            return await self._files.get(request, found, headers)
        # The client's GET goes there. So it gets this file, though the branch may move meanwhile.
        headers[hdrs.LOCATION] = _mirror_url(request) + found.commit.file_path(file.path)
        if file.size > MAX_PLAIN_SIZE:
            token = f"{found.commit.repository.api_path}/xet-read-token/{found.commit.revision}"
            headers["X-Xet-Hash"] = xet_hash_of(file)
            headers[hdrs.LINK] = f'<{_mirror_url(request)}{token}>; rel="xet-auth"'
        return head_response(headers, file.size)

    async def _api(
        self, request: web.BaseRequest, route: ApiRoute, client: HubClient
    ) -> web.StreamResponse | None:
        """None: the hub has to answer."""
        if route.what not in ("tree", "xet-read-token"):
            return await self._document(request, route, client)
        query = request.query
        if route.what == "tree" and (query.get("expand") in _TRUE or {*query} - _PLAIN_TREE_QUERY):
            return None
        if (snapshot := await self._models.snapshot(route.reference, client)) is None:
            return None
        if route.what == "xet-read-token":
            return self._xet.token(request, _mirror_url(request), snapshot, client)
        entries = _listing(snapshot, route.path, is_recursive=query.get("recursive") in _TRUE)
        return _json_response(msgspec.json.encode(entries))

    async def _document(
        self, request: web.BaseRequest, route: ApiRoute, client: HubClient
    ) -> web.StreamResponse | None:
        path = request.raw_path.removeprefix(MIRROR_PATH).removesuffix("?")
        if route.path or len(request.query_string) > _MAX_CACHED_QUERY:
            return None
        try:
            return _json_response(await self._models.document(path, client))
        except Unverifiable as error:
            log.debug("%s; forwarding the request to the hub", error)
            return None

    async def _forward(
        self, request: web.BaseRequest, path: str, client: HubClient
    ) -> web.StreamResponse:
        hub = self._models.hub
        self._reverse_proxy.registry_client.endpoints.of(hub.registry)  # or it is not allowed
        base = str(hub.url).rstrip("/")
        url = URL(base + request.raw_path.removeprefix(MIRROR_PATH), encoded=True)
        mirror = URL(_mirror_url(request))
        repository = None if request.method in READ_METHODS else repository_of_call(path)

        def rewrite(headers: Mapping[str, str]) -> CIMultiDict[str]:
            if repository is not None:  # before the client has the answer
                self._models.changed(repository, client)
            return with_hub_links(headers, hub=hub.url, mirror=mirror)

        return await self._reverse_proxy.to_url(request, url, rewrite)


def _mirror_url(request: web.BaseRequest) -> str:
    """The client's ``HF_ENDPOINT``."""
    if not _HOST.fullmatch(request.host):
        raise BadName(f"{request.host[:100]!r} is not a host")
    return f"http://{request.host}{MIRROR_PATH}"


def _listing(snapshot: Snapshot, directory: str, *, is_recursive: bool) -> list[dict[str, Any]]:
    """The entries below ``directory``, on one page: llama.cpp reads no other.

    Only a file that needs Xet has a Xet hash.
    """
    prefix = f"{directory}/" if directory else ""
    listed = []
    for entry in snapshot.tree.entries:
        path = entry["path"]
        if path.startswith(prefix) and (is_recursive or "/" not in path[len(prefix) :]):
            plain = {key: value for key, value in entry.items() if key != "xetHash"}
            file = snapshot.tree.files.get(path)
            if file is not None and file.size > MAX_PLAIN_SIZE:
                plain["xetHash"] = xet_hash_of(file)
            listed.append(plain)
    if directory and not listed:
        raise EntryNotFound(snapshot.commit, directory)
    return listed


def _json_response(body: bytes) -> web.Response:
    return web.Response(body=body, content_type="application/json")


def error_response(error: EagleError) -> tuple[int, dict[str, str], bytes]:
    """Status, headers and body of an error, as a hub sends them. An outage is never a 4xx."""
    status, oci_headers, _ = oci_error(error)
    kept = (hdrs.CONTENT_TYPE, hdrs.WWW_AUTHENTICATE, hdrs.RETRY_AFTER)
    headers = {str(name): oci_headers[name] for name in kept if name in oci_headers}
    headers["X-Error-Message"] = quote(str(error), safe=bytes(range(0x20, 0x7F)))
    if not (code := getattr(error, "code", "")).isupper() and code.isalnum():
        headers["X-Error-Code"] = code
    if isinstance(error, EntryNotFound):
        headers["X-Repo-Commit"] = error.commit
    return status, headers, msgspec.json.encode({"error": str(error)})
