"""The control API client of the command line and the dashboard."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack, suppress
from copy import copy
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote

import aiohttp
import msgspec
from msgspec import Struct

from eagle_node.api import schema
from eagle_node.api.rollouts import PullExplanations, Rollout, Rollouts
from eagle_node.api.schema import PreheatJob
from eagle_node.common.errors import NoAnswer, Unavailable, UsageError
from eagle_node.common.local_sockets import socket_name
from eagle_node.common.net import error_text, new_session
from eagle_node.common.tasks import map_concurrently
from eagle_node.common.text import format_names, printable

_EVENTS_TIMEOUT = aiohttp.ClientTimeout(total=None, sock_connect=5.0, sock_read=30.0)
"""Three missed keep-alives."""
_MAX_EVENT_BYTES = 4 << 20
"""A preheat event has about 200 bytes per node."""
_BACKOFF_S = (0.2, 0.5, 1.0, 2.0, 5.0)
"""Reconnect delays; the last one repeats."""
_DONE = {"pin": "pinned", "unpin": "unpinned", "evict": "evicted"}
_TRACKER_FACTOR = 6
"""A request gets so many timeouts if the node must ask trackers, which may be frozen."""
_MAX_PARALLEL_NODES = 16
_MAX_LISTED = 3
"""Reasons that an error message lists."""
_CANNOT_BE_ASKED = "only nodes with elected roles ask each other; run this on each of these hosts"


def labels(members: Iterable[schema.MemberStatus]) -> Mapping[str, str]:
    """Display names by node id. Duplicates get an id prefix; nodes without a name are omitted."""
    names = {member.id: member.name for member in members if member.name}
    many = Counter(names.values())
    return {node: name if many[name] == 1 else f"{name}·{node[:4]}" for node, name in names.items()}


def non_members(
    summary: schema.ClusterSummary, members: Iterable[schema.MemberStatus]
) -> list[schema.MemberStatus]:
    """The nodes that only the tracker lists, as with static roles."""
    known = {member.id for member in members}
    return [
        schema.MemberStatus(id=each.id, address=each.address, state="alive", roles=(), zone="")
        for each in summary.nodes
        if each.id not in known
    ]


def with_id(nodes: str, names: Mapping[str, str]) -> str:
    """Replace the name in ``node=NAME`` by its id in ``names``: trackers know only ids."""
    return next((f"node={node}" for node, name in names.items() if nodes == f"node={name}"), nodes)


class ApiRefused(Unavailable):
    """The node answered with an error status."""

    def __init__(self, message: str, *, status: int, detail: str) -> None:
        super().__init__(message)
        self.status = status
        self.detail = detail


class ApiClient:
    """A client of the control API at ``url``; an async context manager. `routes` has the details.

    Every call raises `NoAnswer` when no node answers within ``timeout_s``, and `ApiRefused` when
    it answers an error. With ``read_only``, what would change something raises `UsageError`.
    With ``socket``, requests go to that Unix socket, and ``url`` only names the node.
    """

    def __init__(
        self,
        url: str,
        *,
        timeout_s: float = 5.0,
        token: str | None = None,
        socket: Path | None = None,
        read_only: bool = False,
        why_read_only: str = "--read-only",
    ) -> None:
        self._socket = socket
        self._why_read_only = why_read_only
        self._own_url = url.rstrip("/")
        self.url = self._own_url
        self.read_only = read_only
        self._timeout_s = timeout_s
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}

    def of_node(self, node: str) -> ApiClient:
        """A client for another node (name, address or id), through this node and its session."""
        other = copy(self)
        other.url = f"{self._own_url}/v1/nodes/{quote(printable(node), safe='')}"
        return other

    @property
    def _is_forwarded(self) -> bool:
        return self.url != self._own_url

    async def __aenter__(self) -> Self:
        self._resources = AsyncExitStack()
        connector = None
        if self._socket is not None:
            try:
                name = self._resources.enter_context(socket_name(self._socket))
            except OSError as error:
                raise NoAnswer(f"no node answers at {self._socket}: {error.strerror}") from error
            connector = aiohttp.UnixConnector(name)
        self._session = new_session(connector, headers=self._headers)
        self._resources.push_async_callback(self._session.close)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._resources.aclose()

    async def status(self) -> schema.Status:
        """The node's identity, cluster, traffic, cache and problems."""
        return await self._request("/v1/status", schema.Status)

    async def ready(self) -> schema.Readiness:
        """Whether the node is ready. The 503 of a node that is not is an answer, not an error."""
        return await self._request("/readyz", schema.Readiness, also=503)

    async def members(self) -> schema.Members:
        """The members of the cluster, as this node sees them."""
        return await self._request("/v1/members", schema.Members)

    async def cluster(self) -> schema.ClusterSummary:
        """The summaries of the cluster's nodes."""
        return await self._request("/v1/cluster", schema.ClusterSummary, asks_tracker=True)

    async def transfers(self) -> schema.Transfers:
        """The node's active transfers, with their rates and peers."""
        return await self._request("/v1/transfers", schema.Transfers)

    async def rollouts(self) -> Rollouts:
        """The cluster's running and recent roll-outs, without their hosts."""
        return await self._request("/v1/rollouts", Rollouts, asks_tracker=True)

    async def rollout(self, name: str) -> Rollout:
        """The roll-out with this id and its hosts; `ApiRefused` with 404 if it is unknown."""
        return await self._request(f"/v1/rollouts/{name}", Rollout, asks_tracker=True)

    async def pulls(self) -> PullExplanations:
        """Where the time of the node's recent pulls went."""
        return await self._request("/v1/pulls", PullExplanations)

    async def history(self) -> schema.History:
        """The node's rates of the last minutes."""
        return await self._request("/v1/history", schema.History)

    async def blobs(self, *, text: str = "", **query: str | int) -> schema.Blobs:
        """Blobs whose digest or image name contains ``text``; `routes.BlobQuery` has the rest."""
        return await self._request("/v1/blobs", schema.Blobs, params={"q": text, **query})

    async def act(self, digest: str, action: str) -> schema.BlobAction:
        """``pin``, ``unpin``, ``evict`` or ``verify`` a blob; waits until it is done."""
        return await self._post(f"/v1/blobs/{digest}/{action}", {}, schema.BlobAction, waits=True)

    async def images(self, text: str = "") -> schema.Images:
        """Cached images whose name contains ``text``."""
        return await self._request("/v1/images", schema.Images, params={"q": text})

    async def act_on_image(self, image: str, action: str) -> schema.ImageAction:
        """``pin``, ``unpin`` or ``evict`` the blobs of an image; waits until it is done."""
        request = schema.ImageRequest(image=image)
        return await self._post(f"/v1/images/{action}", request, schema.ImageAction, waits=True)

    async def imports(self, text: str = "") -> schema.Imports:
        """The cluster's imports whose name contains ``text``; waits for their holders."""
        return await self._request("/v1/imports", schema.Imports, params={"q": text}, waits=True)

    async def upload(self, path: str, body: AsyncIterable[bytes]) -> schema.Imports:
        """Send an import; waits until its replicas are made."""
        self._require_writable()
        return await self._request(path, schema.Imports, "PUT", waits=True, data=body)

    async def remove_import(self, image: str) -> schema.ImageAction:
        """Remove an imported name; waits until the members know."""
        request = schema.ImageRequest(image=image)
        return await self._post("/v1/imports/remove", request, schema.ImageAction, waits=True)

    async def settings(self) -> schema.Settings:
        """The settings of the node and the cluster, with their current values."""
        return await self._request("/v1/settings", schema.Settings)

    async def change(self, key: str, value: str) -> schema.Settings:
        """Change one setting and return all of them; waits without a timeout."""
        change = schema.SettingChange(key=key, value=value)
        return await self._post("/v1/settings", change, schema.Settings, waits=True)

    async def preheat(
        self,
        image: str,
        *,
        nodes: str = "all",
        platform: str = "",
        include: Sequence[str] = (),
        token: str = "",
        login: str = "",
    ) -> PreheatJob:
        """Start a job that brings ``image`` to ``nodes``; returns before the job ends.

        An empty ``platform`` means that of the node. ``include`` and ``token`` are for a model,
        ``login`` is the ``Authorization`` for an image.
        """
        request = schema.PreheatRequest(
            image=image,
            nodes=nodes,
            platform=platform,
            include=tuple(include),
            token=token,
            login=login,
        )
        return await self._post("/v1/preheat", request, PreheatJob)

    async def preheat_jobs(self) -> schema.PreheatJobs:
        """The preheat jobs that were started at this node, the newest first."""
        return await self._request("/v1/preheat", schema.PreheatJobs)

    async def preheat_job(self, number: int) -> PreheatJob:
        """The current state of one job; `ApiRefused` with 404 if the node does not know it."""
        return await self._request(f"/v1/preheat/{number}", PreheatJob)

    async def cancel_preheat(self, number: int) -> PreheatJob:
        """Cancel a job and return its last state; `ApiRefused` with 409 if it has ended."""
        return await self._post(f"/v1/preheat/{number}/cancel", {}, PreheatJob)

    async def act_on_image_everywhere(self, image: str, action: str) -> schema.ImageAction:
        """`act_on_image` on all live nodes that have the image; `Unavailable` if one fails."""
        done, failed = await self._everywhere(lambda node: node.act_on_image(image, action))
        if not done:
            raise Unavailable(_reasons(failed) or f"no node has {image} in its cache")
        text = f"{_DONE[action]} on {len(done):,} {'node' if len(done) == 1 else 'nodes'}"
        if failed:
            raise Unavailable(f"{text}, failed on {len(failed):,}: {_reasons(failed)}")
        text += f" ({_reasons({name: each.text for name, each in done.items()})})"
        return schema.ImageAction(image=next(iter(done.values())).image, action=action, text=text)

    async def images_everywhere(self, text: str = "") -> tuple[Mapping[str, schema.Images], str]:
        """`images` of all live nodes by name, and an error text for those that failed."""
        found, failed = await self._everywhere(lambda node: node.images(text))
        return found, _reasons(failed)

    async def _everywhere[D: Struct](
        self, ask: Callable[[ApiClient], Awaitable[D]]
    ) -> tuple[Mapping[str, D], Mapping[str, str]]:
        """Ask all nodes but dead ones. Returns answers and errors by node name; 404 is ignored."""
        known = (await self.members()).members
        members = [each for each in known if each.state in ("alive", "suspect")]
        names = labels(members)
        answers: dict[str, D] = {}
        failed = {each.id: _CANNOT_BE_ASKED for each in non_members(await self.cluster(), known)}

        async def ask_one(node: str) -> None:
            try:
                answers[names.get(node, node)] = await ask(self.of_node(node))
            except Unavailable as error:
                if not (isinstance(error, ApiRefused) and error.status == 404):
                    failed[names.get(node, node)] = str(error)

        await map_concurrently(ask_one, [each.id for each in members], limit=_MAX_PARALLEL_NODES)
        return dict(sorted(answers.items())), dict(sorted(failed.items()))

    async def events(
        self,
        *,
        kinds: Iterable[str] = (),
        replay: bool = False,
        after: str = "",
        on_connection: Callable[[], None] = lambda: None,
    ) -> AsyncGenerator[schema.Event]:
        """Stream events, reconnecting and resuming as needed; only `ApiRefused` ends it.

        ``events-missed`` marks lost events. The stream starts after the id ``after``, or else with
        ``replay`` at the oldest event. ``on_connection`` runs when a connection opens or fails.
        """
        query = {"kinds": ",".join(kinds), "replay": str(replay).lower()}
        attempt = 0
        while True:
            with suppress(aiohttp.ClientError, TimeoutError, ValueError):
                async with self._session.get(
                    f"{self.url}/v1/events",
                    params=query | {"after": after},
                    timeout=_EVENTS_TIMEOUT,
                    read_bufsize=_MAX_EVENT_BYTES,
                ) as response:
                    if response.status != 200:
                        raise self._refusal("/v1/events", response.status, await response.read())
                    on_connection()
                    async for line in response.content:
                        if line.startswith(b"data: "):
                            event = schema.decode(line.removeprefix(b"data: "), schema.Event)
                            after = event.id or after
                            attempt = 0
                            yield event
            on_connection()
            await asyncio.sleep(_BACKOFF_S[min(attempt, len(_BACKOFF_S) - 1)])
            attempt += 1

    async def _post[D: Struct](
        self, path: str, body: object, kind: type[D], *, waits: bool = False
    ) -> D:
        """A request that ``waits`` has no timeout."""
        self._require_writable()
        json = msgspec.to_builtins(body)
        return await self._request(path, kind, "POST", also=202, waits=waits, json=json)

    def _require_writable(self) -> None:
        if self.read_only:
            raise UsageError(f"nothing can be changed here ({self._why_read_only})")

    async def _request[D: Struct](
        self,
        path: str,
        kind: type[D],
        method: str = "GET",
        *,
        also: int = 200,
        waits: bool = False,
        asks_tracker: bool = False,
        **options: Any,
    ) -> D:
        """The document in a response with the status 200 or ``also``."""
        timeout_s = self._timeout_s * (_TRACKER_FACTOR if asks_tracker else 1)
        try:
            async with (
                asyncio.timeout(None if waits else timeout_s),
                self._session.request(method, self.url + path, **options) as response,
            ):
                status = response.status
                body = await response.read()
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            raise self._no_answer(error, timeout_s) from error
        try:
            if status not in (200, also):
                raise self._refusal(path, status, body)
            return schema.decode(body, kind)
        except ValueError as error:
            raise Unavailable(f"{self.url}{path} is not a node's API: {error}") from error

    def _no_answer(self, error: Exception, timeout_s: float) -> NoAnswer:
        if self._is_forwarded and isinstance(error, TimeoutError):
            return NoAnswer(f"no answer within {timeout_s:g} s, asked through {self._own_url}")
        where = f"{self.url} ({self._socket})" if self._socket else self.url
        return NoAnswer(f"no node answers at {where}: {error_text(error)}")

    def _refusal(self, path: str, status: int, body: bytes) -> ApiRefused:
        """Raises `ValueError` unless ``body`` is a problem document."""
        detail = schema.decode(body, schema.Problem).detail
        text = detail if self._is_forwarded else f"{self.url}{path} answered {status}: {detail}"
        return ApiRefused(text, status=status, detail=detail)


def _reasons(failed: Mapping[str, str]) -> str:
    """Each reason once, after the nodes that gave it."""
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for name, reason in failed.items():
        nodes[reason].append(name)
    first = list(nodes.items())[:_MAX_LISTED]
    return "; ".join(f"{format_names(names)}: {reason}" for reason, names in first)
