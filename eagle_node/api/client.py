"""The control API client of the command line and the dashboard."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from copy import copy
from typing import Any, Self, TypeVar
from urllib.parse import quote

import aiohttp
import msgspec
from msgspec import Struct
from yarl import URL

from eagle_node.api.schema import (
    BlobAction,
    Blobs,
    ClusterSummary,
    Event,
    History,
    ImageAction,
    ImageRequest,
    Images,
    Members,
    MemberStatus,
    PreheatJob,
    PreheatJobs,
    PreheatRequest,
    Problem,
    Readiness,
    SettingChange,
    Settings,
    Status,
    Transfers,
    decode,
)
from eagle_node.common.errors import NoAnswer, Unavailable, UsageError
from eagle_node.common.net import error_text

_ID_SUFFIX_LENGTH = 4


def labels(members: Iterable[MemberStatus]) -> Mapping[str, str]:
    """Display names by node id. Duplicates get an id prefix; nodes without a name are omitted."""
    named = [member for member in members if member.name]
    many = Counter(member.name for member in named)
    return {
        member.id: member.name
        if many[member.name] == 1
        else f"{member.name}·{member.id[:_ID_SUFFIX_LENGTH]}"
        for member in named
    }


def with_id(nodes: str, names: Mapping[str, str]) -> str:
    """Replace the name in ``node=NAME`` by its id in ``names``: trackers know only ids."""
    kind, _, wanted = nodes.partition("=")
    found = [node for node, name in names.items() if name == wanted] if kind == "node" else []
    return f"node={found[0]}" if found else nodes


D = TypeVar("D", bound=Struct)
R = TypeVar("R")
_EVENT_TIMEOUT_S = 30.0
"""Three missed keep-alives."""
_MAX_EVENT_BYTES = 4 << 20
"""A preheat event has about 200 bytes per node."""
_DONE = {"pin": "pinned", "unpin": "unpinned", "evict": "evicted"}
_MAX_PARALLEL_NODES = 16
_MAX_LISTED = 3
"""Reasons that an error message lists, and nodes per reason."""
_BACKOFF_S = (0.2, 0.5, 1.0, 2.0, 5.0)
"""Reconnect delays; the last one repeats."""


def _reasons(failed: Mapping[str, str]) -> str:
    """Each reason once, after the nodes that gave it."""
    nodes = defaultdict[str, list[str]](list)
    for name, reason in failed.items():
        nodes[reason].append(name)
    failures = []
    for reason, names in list(nodes.items())[:_MAX_LISTED]:
        more = len(names) - _MAX_LISTED
        who = ", ".join(names[:_MAX_LISTED]) + (f" and {more:,} more" if more > 0 else "")
        failures.append(f"{who}: {reason}")
    return "; ".join(failures)


class ApiRefused(Unavailable):
    """The node answered with an error status."""

    def __init__(self, message: str, *, status: int, detail: str) -> None:
        super().__init__(message)
        self.status = status
        self.detail = detail


class ApiClient:
    """A client of the control API at ``url``; an async context manager.

    Every call raises `Unavailable` when no node answers within ``timeout_s``, and `ApiRefused` when
    it answers an error. With ``read_only``, what would change something raises `UsageError`.
    """

    def __init__(
        self,
        url: str,
        *,
        timeout_s: float = 5.0,
        token: str | None = None,
        read_only: bool = False,
    ) -> None:
        self._read_only = read_only
        self.url = url.rstrip("/")
        self._timeout = aiohttp.ClientTimeout(total=timeout_s)
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._session: aiohttp.ClientSession | None = None

    def of_node(self, node: str) -> ApiClient:
        """A client for another node (name, address or id), through this node and its session."""
        other = copy(self)
        other.url = f"{self.url}/v1/nodes/{quote(node, safe='')}"
        return other

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(timeout=self._timeout, headers=self._headers)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._session is not None:
            await self._session.close()

    async def status(self) -> Status:
        return await self._get("/v1/status", Status)

    async def members(self) -> Members:
        return await self._get("/v1/members", Members)

    async def cluster(self) -> ClusterSummary:
        """Traffic, cache and health of all nodes."""
        return await self._get("/v1/cluster", ClusterSummary)

    async def transfers(self) -> Transfers:
        """Running downloads and uploads."""
        return await self._get("/v1/transfers", Transfers)

    async def history(self) -> History:
        """Transfer rates of the last minutes."""
        return await self._get("/v1/history", History)

    async def blobs(
        self,
        *,
        text: str = "",
        sort: str = "recency",
        limit: int | None = None,
        offset: int = 0,
    ) -> Blobs:
        """Cached blobs whose digest or image name contains ``text``.

        ``sort``: ``recency``, ``size``, ``image`` or ``digest``, with a minus for the reverse.
        """
        query: dict[str, str] = {"sort": sort, "offset": str(offset)}
        query |= {"q": text} if text else {}
        query |= {"limit": str(limit)} if limit is not None else {}
        return await self._get("/v1/blobs", Blobs, query=query)

    async def act(self, digest: str, action: str) -> BlobAction:
        """``pin``, ``unpin``, ``evict`` or ``verify`` a blob; waits until it is done."""
        path = f"/v1/blobs/{digest}/{action}"
        return await self._post(path, None, BlobAction, no_timeout=True)

    async def images(self, text: str = "") -> Images:
        """Cached images whose name contains ``text``."""
        query = {"q": text} if text else None
        return await self._get("/v1/images", Images, query=query)

    async def act_on_image(self, image: str, action: str) -> ImageAction:
        """``pin``, ``unpin`` or ``evict`` the blobs of an image."""
        path, request = f"/v1/images/{action}", ImageRequest(image=image)
        return await self._post(path, request, ImageAction, no_timeout=True)

    async def act_on_image_everywhere(self, image: str, action: str) -> ImageAction:
        """`act_on_image` on all live nodes that have the image; `Unavailable` if one fails."""
        done, failed = await self._everywhere(lambda node: node.act_on_image(image, action))
        if not done:
            raise Unavailable(_reasons(failed) or f"no node has {image} in its cache")
        nodes = "1 node" if len(done) == 1 else f"{len(done):,} nodes"
        text = f"{_DONE[action]} on {nodes}"
        if failed:
            raise Unavailable(f"{text}, failed on {len(failed):,}: {_reasons(failed)}")
        return ImageAction(image=next(iter(done.values())).image, action=action, text=text)

    async def images_everywhere(self, text: str = "") -> tuple[Mapping[str, Images], str]:
        """`images` of all live nodes by name, and an error text for those that failed."""
        found, failed = await self._everywhere(lambda node: node.images(text))
        return found, _reasons(failed)

    async def _everywhere(
        self, ask: Callable[[ApiClient], Awaitable[R]]
    ) -> tuple[Mapping[str, R], Mapping[str, str]]:
        """Ask all live nodes. Returns answers and errors by node name; 404 is ignored."""
        members = [each for each in (await self.members()).members if each.state == "alive"]
        names, slots = labels(members), asyncio.Semaphore(_MAX_PARALLEL_NODES)
        answers, failed = dict[str, R](), dict[str, str]()

        async def one(member: MemberStatus) -> None:
            name = names.get(member.id) or member.id
            async with slots:
                try:
                    answers[name] = await ask(self.of_node(member.id))
                except Unavailable as error:
                    if not (isinstance(error, ApiRefused) and error.status == 404):
                        failed[name] = str(error)

        await asyncio.gather(*map(one, members))
        return dict(sorted(answers.items())), dict(sorted(failed.items()))

    async def settings(self) -> Settings:
        return await self._get("/v1/settings", Settings)

    async def change(self, key: str, value: str) -> Settings:
        change = SettingChange(key=key, value=value)
        return await self._post("/v1/settings", change, Settings, no_timeout=True)

    async def preheat(self, image: str, *, nodes: str = "all", platform: str = "") -> PreheatJob:
        """Start a preheat job."""
        request = PreheatRequest(image=image, nodes=nodes, platform=platform)
        return await self._post("/v1/preheat", request, PreheatJob)

    async def preheat_jobs(self) -> PreheatJobs:
        """The node's preheat jobs, newest first."""
        return await self._get("/v1/preheat", PreheatJobs)

    async def preheat_job(self, number: int) -> PreheatJob:
        return await self._get(f"/v1/preheat/{number}", PreheatJob)

    async def cancel_preheat(self, number: int) -> PreheatJob:
        return await self._post(f"/v1/preheat/{number}/cancel", None, PreheatJob)

    async def ready(self) -> Readiness:
        """Whether it can serve clients, and why not."""
        return await self._get("/readyz", Readiness, accept_status=503)

    async def events(
        self,
        *,
        kinds: Iterable[str] = (),
        replay: bool = False,
        state: Callable[[str | None], None] | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Stream events, reconnecting and resuming as needed.

        ``events-missed`` marks lost events. ``replay`` starts with the buffered ones. ``state`` is
        called with None on connecting, and with the reason on each failure.
        """
        last, attempt = "", 0
        while True:
            query = {"kinds": ",".join(kinds), "replay": "true" if replay else "false"}
            try:
                async for event in self._stream(query, last, state):
                    attempt = 0
                    last = event.id or last
                    yield event
                reason = "the node has ended the stream"
            except ApiRefused:
                raise
            except Unavailable as error:
                reason = str(error)
            if state is not None:
                state(reason)
            await asyncio.sleep(_BACKOFF_S[min(attempt, len(_BACKOFF_S) - 1)])
            attempt += 1

    async def _stream(
        self, query: Mapping[str, str], after: str, state: Callable[[str | None], None] | None
    ) -> AsyncGenerator[Event, None]:
        """The events of one connection."""
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=5.0, sock_read=_EVENT_TIMEOUT_S)
        headers = {"Last-Event-ID": after} if after else {}
        url = URL(f"{self.url}/v1/events").with_query(query)
        try:
            async with self._opened().get(
                url, timeout=timeout, headers=headers, read_bufsize=_MAX_EVENT_BYTES
            ) as response:
                if response.status != 200:
                    raise _refused(url.path, self.url, response.status, await response.read())
                if state is not None:
                    state(None)
                async for line in response.content:
                    if line.startswith(b"data: "):
                        yield decode(line.removeprefix(b"data: "), Event)
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise Unavailable(f"no events come from {self.url}: {error_text(error)}") from error

    def _opened(self) -> aiohttp.ClientSession:
        assert self._session is not None, "used outside of its `async with`"
        return self._session

    async def _get(
        self,
        path: str,
        kind: type[D],
        *,
        accept_status: int = 200,
        query: Mapping[str, str] | None = None,
    ) -> D:
        return await self._request("GET", path, kind, accept_status=accept_status, params=query)

    async def _post(
        self, path: str, body: Struct | None, kind: type[D], *, no_timeout: bool = False
    ) -> D:
        if self._read_only:
            raise UsageError("nothing can be changed here (--read-only)")
        timeout = aiohttp.ClientTimeout(total=None if no_timeout else self._timeout.total)
        data = b"{}" if body is None else msgspec.json.encode(body)
        headers = {"Content-Type": "application/json"}
        return await self._request(
            "POST", path, kind, accept_status=202, data=data, headers=headers, timeout=timeout
        )

    async def _request(
        self, method: str, path: str, kind: type[D], *, accept_status: int, **options: Any
    ) -> D:
        try:
            async with self._opened().request(method, self.url + path, **options) as response:
                body, status = await response.read(), response.status
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise NoAnswer(f"no node answers at {self.url}: {error_text(error)}") from error
        if status not in (200, accept_status):
            raise _refused(path, self.url, status, body)
        return _decoded(path, self.url, body, kind)


def _decoded(path: str, url: str, body: bytes, kind: type[D]) -> D:
    try:
        return decode(body, kind)
    except ValueError as error:
        raise Unavailable(f"{url}{path} is not a node's API: {error}") from error


def _refused(path: str, url: str, status: int, body: bytes) -> ApiRefused:
    detail = _decoded(path, url, body, Problem).detail
    text = f"{url}{path} answered {status}: {detail}"
    if "/v1/nodes/" in url:  # forwarded: the URL would only confuse
        text = detail
    return ApiRefused(text, status=status, detail=detail)
