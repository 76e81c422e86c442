"""The mirror of Hugging Face hubs: ``HF_ENDPOINT=http://127.0.0.1:14302/hf``.

The node answers the reads of a repository (``docs/models.md`` lists them), and forwards all other
requests. It also forwards a read that it cannot answer, so the client gets the hub's own answer.
No answer of the node leads to the hub's storage, or clients would go there past the node.

Clients without a setting for the endpoint get the same answers if the node is their HTTPS proxy.
"""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
from aiohttp import hdrs, web
from msgspec import Struct
from msgspec.structs import replace
from multidict import CIMultiDict
from yarl import URL

from eagle_node.common.errors import Denied, EagleError, NoResponse, Unavailable, Unverifiable
from eagle_node.hub import xet
from eagle_node.hub.documents import (
    SHARE_BY_IMPORT,
    OnlyInXet,
    Tree,
    parse_tree,
    paths_in,
    split_paths_info,
)
from eagle_node.hub.files import FileSender
from eagle_node.hub.models import STALE_LISTING_S, EntryNotFound, HubClient, ModelFile, Snapshot
from eagle_node.hub.names import (
    MIRROR_PATH,
    ApiRoute,
    FileRoute,
    Hub,
    is_relative_path,
    mirror_path,
    parse_hub_route,
    repository_of_write,
    split_mirror_path,
    with_hub_links,
)
from eagle_node.hub.upstream import media_type_of
from eagle_node.hub.xet import MAX_PLAIN_SIZE, XetServer, xet_hash_of
from eagle_node.proxy.blobs import client_location, head_response, match_fails, none_match_fails
from eagle_node.proxy.front_ends import NO_STORE, base_url, is_direct
from eagle_node.proxy.reverse_proxy import ReverseProxy
from eagle_node.registry.authorization import DENIAL_STATUSES
from eagle_node.registry.credentials import forwarded_credentials
from eagle_node.registry.documents import MAX_QUESTION, Page
from eagle_node.registry.names import READ_METHODS, Repository, oci_error

log = logging.getLogger(__name__)
_TRUE = ("true", "True", "1")
_PLAIN_TREE_QUERY = {"recursive", "expand", "limit"}
_XET_PATHS = (f"{xet.PATH}/v1/", f"{xet.PATH}/v2/", f"{xet.PATH}/terms/")
_MAX_READ_BODY = 4 * MAX_QUESTION
"""Bytes of a client's read by POST. multi-storage-client 1.7 sends up to 240,000."""
_FromListing = Callable[[Snapshot], Awaitable[Page | None]]


class _Request(Struct, frozen=True):
    """A client's request to one hub."""

    http: web.BaseRequest
    hub: Hub
    path: str
    """At the hub, with the query; percent-encoded."""
    client: HubClient
    body: bytes | None
    """That of a read by POST."""
    proxied_endpoint: URL | None
    """The client's URL of the hub, if the node is its proxy."""

    @property
    def endpoint(self) -> URL:
        """The client's ``HF_ENDPOINT``. Raises `BadName`."""
        if self.proxied_endpoint is not None:
            return self.proxied_endpoint
        return URL(base_url(self.http) + mirror_path(self.hub.name), encoded=True)

    @property
    def is_proxied(self) -> bool:
        """Whether the client takes the node for the hub itself."""
        return self.proxied_endpoint is not None


class HubMirror:
    """The proxy's `Mirror` of all hubs."""

    path = MIRROR_PATH

    def __init__(self, files: FileSender, reverse_proxy: ReverseProxy) -> None:
        self._files = files
        self._models = files.models
        self._reverse_proxy = reverse_proxy
        self._xet = XetServer(files)

    async def aclose(self) -> None:
        """Close the files that are kept open."""
        await self._xet.aclose()

    async def handle(self, http: web.BaseRequest) -> web.StreamResponse:
        """Raises `EagleError`."""
        name, target = split_mirror_path(http.raw_path.removesuffix("?"))
        response = await self._answer(http, self._models.hub(name), target, proxied_endpoint=None)
        if not response.prepared:  # else it is a file, or `_forward` has marked it
            response.headers.update(NO_STORE)
        return response

    def serves(self, http: web.BaseRequest, url: URL, destination: URL) -> bool:
        """Whether a proxy request for ``url`` is a read or a write of a repository that is shared.

        The proxy would send it to ``destination``. A browser is not served: it needs the hub's own
        media types and CORS headers.
        """
        if (hub := self._models.hub_at(destination)) is None or "Sec-Fetch-Site" in http.headers:
            return False
        path = destination.raw_path.removeprefix(hub.prefix)
        if not url.raw_path.endswith(path):  # the client has no URL for the hub's root
            return False
        route = parse_hub_route(path)
        repository = route.reference.repository if route else repository_of_write(path)
        if repository is None:
            return path.startswith(_XET_PATHS)
        endpoints = self._reverse_proxy.registry_client.endpoints
        is_included = endpoints.serves(Repository(hub.registry, repository.path))
        return endpoints.allows(hub.registry) and is_included

    async def handle_proxied(
        self, http: web.BaseRequest, url: URL, destination: URL
    ) -> web.StreamResponse:
        """As `handle`, for a request that the mirror `serves`."""
        hub = self._models.hub_at(destination)
        assert hub is not None
        root = url.raw_path.removesuffix(destination.raw_path.removeprefix(hub.prefix))
        endpoint = URL(f"{url.origin()}{root}", encoded=True)
        target = destination.raw_path_qs.removeprefix(hub.prefix)
        return await self._answer(http, hub, target, proxied_endpoint=endpoint)

    def render(self, error: EagleError) -> tuple[int, dict[str, str], bytes]:
        """An error as a hub sends it. An outage is never a 4xx."""
        status, oci_headers, _ = oci_error(error)
        kept = (hdrs.CONTENT_TYPE, hdrs.WWW_AUTHENTICATE, hdrs.RETRY_AFTER)
        headers = {str(name): oci_headers[name] for name in kept if name in oci_headers}
        if wait_s := headers.get("Retry-After"):  # huggingface_hub 1.16 ignores Retry-After
            headers["RateLimit"] = f'"hub";r=0;t={wait_s}'
        headers["X-Error-Message"] = quote(str(error), safe=bytes(range(0x20, 0x7F)))
        if isinstance(error, Denied) and _has_code_of_hub(error):
            headers["X-Error-Code"] = error.code
        if isinstance(error, EntryNotFound):
            headers["X-Repo-Commit"] = error.commit
        return status, headers, msgspec.json.encode({"error": str(error)})

    def ignores_status(self, http: web.BaseRequest) -> bool:
        """hf-hub 1.0 for Rust checks the status of a file's HEAD, and caches any body of its GET.

        The node answers that HEAD from a listing, so in an outage only the GET fails.
        """
        is_hf_hub = http.headers.get(hdrs.USER_AGENT, "").startswith("hf-hub/1.")
        return is_hf_hub and http.method == hdrs.METH_GET and "/resolve/" in http.raw_path

    async def _answer(
        self, http: web.BaseRequest, hub: Hub, target: str, *, proxied_endpoint: URL | None
    ) -> web.StreamResponse:
        """``target`` is the path and query at ``hub``."""
        path = target.partition("?")[0]
        route = parse_hub_route(path, hub.name)
        authorization = http.headers.get(hdrs.AUTHORIZATION, "")
        client = HubClient(forwarded_credentials(authorization), client_location(http))
        body = await http.read() if _is_read_by_post(http, route) else None
        request = _Request(http, hub, target, client, body, proxied_endpoint)
        if route is None and path.startswith(_XET_PATHS):
            return await self._xet.handle(http, str(request.endpoint), path.removeprefix(xet.PATH))
        has_only_cookie = request.is_proxied and hdrs.COOKIE in http.headers and not authorization
        if has_only_cookie and not self._is_imported(request, route):
            return await self._forward_with_cookie(request, route)
        try:
            response = await self._read(request, route)
        except EagleError as error:
            is_imported_file = isinstance(route, FileRoute) and self._is_imported(request, route)
            if is_imported_file or not _may_hub_answer(error, request, route):
                raise
            log.debug("%s; forwarding the request to the hub", error)
            if isinstance(error, Unverifiable) and route is not None and _leads_to_bytes(route):
                return await self._forward_download(request, route, error)
            return await self._forward(request, error)
        return await self._forward(request) if response is None else response

    def _is_imported(self, request: _Request, route: ApiRoute | FileRoute | None) -> bool:
        return route is not None and self._models.is_imported(route.reference, request.client)

    async def _read(
        self, request: _Request, route: ApiRoute | FileRoute | None
    ) -> web.StreamResponse | None:
        """None: it is no read that the node answers."""
        method = request.http.method
        match route:
            case FileRoute() if method in READ_METHODS:
                return await self._file(request, route)
            case ApiRoute(what="xet-read-token") if method == hdrs.METH_GET:
                return await self._xet_token(request, route)
            case ApiRoute(what="tree") if method == hdrs.METH_GET and _is_first_page(request):
                listed = partial(_listed_page, route, request.http.query.get("recursive") in _TRUE)
                if request.http.query.get("expand") in _TRUE:
                    return _response(request, await self._page_or_listed(request, route, listed))
                ask = partial(self._page, request, route)
                page = await self._models.from_listing(route.reference, request.client, listed, ask)
                return _response(request, page)
            case ApiRoute(what="paths-info") if _has_plain_body(request):
                return _response(request, await self._paths_info(request, route))
            case ApiRoute(what="parquet") if route.path.endswith(".parquet"):
                return None  # no document: the hub redirects to a file
            case ApiRoute() if method == hdrs.METH_GET:
                return _response(request, await self._page(request, route))
        return None

    async def _xet_token(self, request: _Request, route: ApiRoute) -> web.StreamResponse:
        """Raises `Unverifiable` if the client needs the hub's own Xet server."""
        snapshot = await self._models.snapshot(route.reference, request.client)
        if snapshot is None:
            raise Unverifiable("a download by Xet needs a listing of the repository")
        if snapshot.tree.only_in_xet:
            raise OnlyInXet(snapshot.commit, min(snapshot.tree.only_in_xet))
        return self._xet.token(request.http, str(request.endpoint), snapshot, request.client)

    async def _paths_info(self, request: _Request, route: ApiRoute) -> Page:
        """Answer ``paths-info``. For a branch, ask at the commit whose files the node serves.

        @huggingface/hub stores the bytes of its next GET under the hash in this answer.
        """

        async def at_commit(snapshot: Snapshot) -> Page:
            commit = snapshot.commit
            _, mark, query = request.path.partition("?")
            path = f"{commit.repository.api_path}/paths-info/{commit.revision}{mark}{query}"
            moved = replace(route, reference=commit)
            return await self._ask_paths_info(replace(request, path=path), moved)

        ask = partial(self._ask_paths_info, request, route)
        if route.reference.is_commit:
            return await ask()
        return await self._models.from_listing(route.reference, request.client, at_commit, ask)

    async def _ask_paths_info(self, request: _Request, route: ApiRoute) -> Page:
        """A long list of paths is asked for in parts. Raises `Unverifiable` if that fails."""
        pages = []
        for body in split_paths_info(request.body or b""):
            part = replace(request, body=body)
            pages.append(await self._page_or_listed(part, route, partial(_listed_paths, body)))
        if len(pages) == 1:
            return pages[0]
        try:
            lists = [msgspec.json.decode(each.body, type=list[msgspec.Raw]) for each in pages]
        except (ValueError, RecursionError) as error:
            raise Unverifiable(f"the hub's answer to paths-info is no list: {error}") from error
        return Page(msgspec.json.encode([entry for each in lists for entry in each]))

    async def _page_or_listed(
        self, request: _Request, route: ApiRoute, listed: _FromListing
    ) -> Page:
        """In an outage the listing answers, without the files' last commits and security scans.

        A 429 is passed on: the client gets the whole answer if it waits.
        """
        try:
            return await self._page(request, route)
        except Unavailable:
            snapshot = await self._models.snapshot(route.reference, request.client, STALE_LISTING_S)
            if snapshot is None or (page := await listed(snapshot)) is None:
                raise
            return page

    async def _page(self, request: _Request, route: ApiRoute) -> Page:
        page = await self._models.read(route, request.path, request.client, request.body or b"")
        if route.what not in ("tree", "paths-info") or b'"xetHash"' not in page.body:
            return page
        tree = parse_tree(page.body)
        if len(tree.entries) != len(msgspec.json.decode(page.body, type=list[msgspec.Raw])):
            return page
        return replace(page, body=_list_of(tree, list(tree.entries)))

    async def _file(self, request: _Request, route: FileRoute) -> web.StreamResponse:
        found = await self._models.find(route.reference, route.path, request.client)
        headers = {
            hdrs.CONTENT_TYPE: "application/octet-stream",
            hdrs.ETAG: f'"{found.file.etag}"',
            hdrs.ACCEPT_RANGES: "bytes",
            "X-Repo-Commit": found.commit.revision,
        }
        if match_fails(request.http, found.file.etag):
            return web.Response(status=412)
        if none_match_fails(request.http, found.file.etag):
            return web.Response(status=304, headers=headers)
        if request.http.method == hdrs.METH_HEAD:
            return _head(request, route, found, headers)
        if route.reference != found.commit and "download" in request.http.query:
            return _redirect_to_commit(request, found, headers)
        return await self._files.get(request.http, found, headers)

    async def _forward_download(
        self, request: _Request, route: ApiRoute | FileRoute, failure: Unverifiable
    ) -> web.StreamResponse:
        """Let the hub answer, and report the model as not shared unless the hub refuses."""
        response = await self._forward(request)
        if response.status >= 400:
            return response
        why = failure.reason if isinstance(failure, OnlyInXet) else str(failure)
        remedy = SHARE_BY_IMPORT
        if error := self._models.listing_error(route.reference, request.client):
            why = f"{why}, and the listing has failed: {error}"
            remedy = f"if the listing keeps failing, {remedy}"
        self._files.pulls.not_shared(str(self._models.name_of(route.reference)), why, remedy)
        return response

    async def _forward_with_cookie(
        self, request: _Request, route: ApiRoute | FileRoute | None
    ) -> web.StreamResponse:
        """The cookie may be a login, and the node's own requests to the hub carry none."""
        response = await self._forward(request)
        if response.status < 400 and route is not None and _leads_to_bytes(route):
            name = str(self._models.name_of(route.reference))
            why = "its client sends a cookie and no token"
            self._files.pulls.not_shared(name, why, "give the client a token, or set HF_ENDPOINT")
        return response

    async def _forward(
        self, request: _Request, failure: EagleError | None = None
    ) -> web.StreamResponse:
        """``failure`` is why the node has not answered. It is raised if the hub fails too."""
        hub = request.hub
        self._reverse_proxy.registry_client.endpoints.of(hub.registry)  # or it is not allowed
        url = URL(str(hub.url).rstrip("/") + request.path, encoded=True)
        endpoint = request.endpoint
        is_write = request.http.method not in READ_METHODS
        repository = repository_of_write(request.path.partition("?")[0], hub.name)

        def on_status(status: int) -> None:
            is_lost = status >= 500 or (status >= 400 and self.ignores_status(request.http))
            if is_lost and isinstance(failure, Denied | Unavailable):
                raise failure
            if status < 400 and is_write and repository is not None:
                self._models.changed(repository, request.client)

        def rewrite(headers: Mapping[str, str]) -> CIMultiDict[str]:
            moved = with_hub_links(headers, hub=hub.url, mirror=endpoint)
            if not request.is_proxied:
                moved.update(NO_STORE)
            return moved

        return await self._reverse_proxy.to_url(
            request.http, url, rewrite, on_status=on_status, read=request.body
        )


def _is_read_by_post(http: web.BaseRequest, route: ApiRoute | FileRoute | None) -> bool:
    is_small = 0 < (http.content_length or 0) <= _MAX_READ_BODY and hdrs.EXPECT not in http.headers
    is_read = isinstance(route, ApiRoute) and route.what == "paths-info"
    return http.method == hdrs.METH_POST and is_read and is_small


def _leads_to_bytes(route: ApiRoute | FileRoute) -> bool:
    """Whether the hub's answer has a file, or sends the client to the hub's storage."""
    return isinstance(route, FileRoute) or route.what == "xet-read-token"


def _has_plain_body(request: _Request) -> bool:
    """Whether a seeder would send the body with the headers that the client has sent."""
    http = request.http
    if request.body is None or hdrs.CONTENT_ENCODING in http.headers:
        return False
    return http.content_type == media_type_of(request.body)


def _is_first_page(request: _Request) -> bool:
    """Whether a request for a tree has no cursor, and no unknown parameter."""
    return request.http.query.keys() <= _PLAIN_TREE_QUERY


def _has_code_of_hub(denial: Denied) -> bool:
    """A hub's own codes are in CamelCase. The node gives other errors those of OCI."""
    return denial.code.isalnum() and not denial.code.isupper()


def _may_hub_answer(
    error: EagleError, request: _Request, route: ApiRoute | FileRoute | None
) -> bool:
    """Whether the client's own request may fare better than the one that the node has sent."""
    if request.http.writer.output_size:
        return False
    if not isinstance(error, Denied):
        return isinstance(error, Unverifiable | Unavailable) and not isinstance(error, NoResponse)
    if request.is_proxied and (error.status in (401, 403) or error.code == "RepoNotFound"):
        return True  # the client may log in by another header, or have just made the repository
    if _has_code_of_hub(error) or error.status in (416, 429):
        return False
    is_same_request = isinstance(route, ApiRoute) or request.http.method == hdrs.METH_HEAD
    return not (is_same_request and error.status in DENIAL_STATUSES)


def _redirect_to_commit(
    request: _Request, found: ModelFile, headers: dict[str, str]
) -> web.Response:
    """Download managers send their further ranges there, so all are of one commit.

    The path is relative, because a front end may hide its own prefix.
    """
    directory = posixpath.dirname(request.path.partition("?")[0])
    path = posixpath.relpath(found.commit.file_path(found.file.path), directory)
    return web.Response(status=307, headers=headers | {hdrs.LOCATION: path})


def _head(
    request: _Request, route: FileRoute, found: ModelFile, headers: dict[str, str]
) -> web.StreamResponse:
    """The client's GET goes to the commit. So it gets this file, though the branch may move.

    huggingface_hub needs a whole URL in a 200. A front end may hide a part of that, so its clients
    get a relative redirect, as the hub sends for small files.
    """
    file = found.file
    commit = found.commit
    endpoint = request.endpoint
    if route.reference != commit:
        if not (request.is_proxied or is_direct(request.http)):
            headers[hdrs.LOCATION] = endpoint.raw_path + commit.file_path(file.path)
            return web.Response(status=307, headers=headers)
        headers[hdrs.LOCATION] = f"{endpoint}{commit.file_path(file.path)}"
    if file.size > MAX_PLAIN_SIZE:
        token = f"{commit.repository.api_path}/xet-read-token/{commit.revision}"
        headers["X-Xet-Hash"] = xet_hash_of(file)
        headers[hdrs.LINK] = f'<{endpoint}{token}>; rel="xet-auth"'
    return head_response(headers, file.size)


async def _listed_page(route: ApiRoute, is_recursive: bool, snapshot: Snapshot) -> Page | None:
    """The entries of a directory, on one page: llama.cpp reads no other. None: ask the hub."""
    if not snapshot.is_complete:
        return None
    prefix = f"{route.path}/" if route.path else ""
    below = (path for path in snapshot.tree.entries if path.startswith(prefix))
    paths = [path for path in below if is_recursive or "/" not in path[len(prefix) :]]
    if route.path in snapshot.tree.files:
        return None
    if route.path and not paths:
        raise EntryNotFound(snapshot.commit, route.path)
    return Page(_list_of(snapshot.tree, paths))


async def _listed_paths(body: bytes, snapshot: Snapshot) -> Page | None:
    """The answer to ``paths-info``, which omits absent paths. None: only the hub knows it.

    A path that ends in a slash names only a directory.
    """
    tree = snapshot.tree
    asked = paths_in(body)
    paths = dict.fromkeys(path.removesuffix("/") for path in asked)
    if not (snapshot.is_complete and paths and all(map(is_relative_path, paths))):
        return None
    files_with_slash = (paths.keys() & tree.files.keys()) - set(asked)
    found = [path for path in paths if path in tree.entries and path not in files_with_slash]
    return Page(_list_of(tree, found))


def _list_of(tree: Tree, paths: list[str]) -> bytes:
    """The JSON of these entries. Only a file that needs Xet has a Xet hash."""
    entries = []
    for path in paths:
        entry = tree.entries[path]
        file = tree.files.get(path)
        if file is not None and (file.xet_hash or file.size > MAX_PLAIN_SIZE):
            fields: dict[str, Any] = msgspec.json.decode(entry, type=dict[str, msgspec.Raw])
            fields.pop("xetHash", None)
            if file.size > MAX_PLAIN_SIZE:
                fields["xetHash"] = xet_hash_of(file)
            entry = msgspec.json.encode(fields)
        entries.append(entry)
    return b"[" + b",".join(entries) + b"]"


def _response(request: _Request, page: Page) -> web.Response:
    moved = with_hub_links(page.response_headers(), hub=request.hub.url, mirror=request.endpoint)
    return web.Response(body=page.body, headers=moved)
