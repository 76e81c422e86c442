"""How long a read waits for its registry. Slow is not dead.

While a response is overdue, the node pings the registry. What follows depends on how long the
registry has answered nothing at all, and on whether there is a stale answer. By default:

                      a stale answer is used after    without one, the request fails after
    pings answered    15 s                            10 min, if the client waits so long
    nothing answered  8 s: it is silent               30 s, as in containerd: it is down
    silent already    0.5 s                           30 s
    down already      0.5 s                           2 to 3 s, unless a ping is answered

While a request for a token is open, a ping counts only if the token service answers one too.
Only time in which this process runs counts.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any

from msgspec.structs import replace

from eagle_node.common import clock
from eagle_node.common.errors import Denied, EagleError, NoResponse
from eagle_node.common.tasks import TaskSet, background
from eagle_node.common.values import BoundedDict
from eagle_node.registry.health import RegistryHealth
from eagle_node.registry.names import Repository
from eagle_node.registry.transport import RegistryRequest, Reply, Transport

log = logging.getLogger(__name__)
Ask = Callable[[], Coroutine[Any, Any, Reply | None]]
"""Sends a request to one server. It returns None, or raises `EagleError`, without a reply."""
PING_AFTER_S = 2.0
"""A registry with an open request is pinged after this time without any response. One that works
answers within a second."""
_SILENT_PINGS = 4
"""A registry is silent after this many `PING_AFTER_S`. A second name server is asked after 5 s."""
_DOWN_TIMEOUTS = 2
"""A registry is down after this many ``--registry-timeout``, as containerd waits 30 s."""
_MAX_TIMEOUTS = 40
"""A registry that answers pings gets this many ``--registry-timeout``. A cache in front of it may
fetch a large blob before it answers."""
MIN_WAIT_S = 0.5
"""Even a silent registry gets this time. It may be back, or answer a seeder."""
_TICK_S = 0.25
"""Waits are counted in steps of this length, so a stall of this process costs at most one."""
_MAX_BACKGROUND = 256
_MAX_REGISTRIES = 256


class Waiter:
    """Waits for responses. It owns the pings, and the requests that no client waits for."""

    def __init__(
        self,
        transport: Transport,
        health: RegistryHealth,
        *,
        ping_after_s: float = PING_AFTER_S,
    ) -> None:
        self._transport = transport
        self._health = health
        self._ping_after_s = ping_after_s
        self._silent_s = min(_SILENT_PINGS * ping_after_s, transport.timeout_s)
        self._down_s = _DOWN_TIMEOUTS * transport.timeout_s
        self._pinged_at = BoundedDict[str, float](_MAX_REGISTRIES)
        self._pings = TaskSet()
        self._background = TaskSet()

    async def aclose(self) -> None:
        """Cancel what still runs."""
        await self._background.cancel()
        await self._pings.cancel()

    async def response(
        self, request: RegistryRequest, send: Callable[[], Coroutine[Any, Any, Reply]]
    ) -> Reply:
        """The reply that ``send`` gets for ``request``. Raises its error, or `NoResponse`.

        A single request may get stuck in a registry that works. So it is sent a second time when
        containerd would repeat it, and the first reply counts. Later clients may depend on it, so
        more repeats follow, one at a time. Only their success counts: the token may have expired.
        """
        await self._require_up(request)
        wait = _Wait(self._health, request.endpoint.name)
        attempts = [asyncio.create_task(send(), name="registry request")]
        repeat_at_s = self._down_s
        try:
            while not await self._tick(wait, request, attempts):
                if wait.quiet_s >= self._down_s:
                    self._transport.note_failure(request, _no_data(request, wait.quiet_s))
                    raise _no_data(request, wait.quiet_s)
                if wait.total_s >= _MAX_TIMEOUTS * self._transport.timeout_s:
                    raise _no_data(request, wait.total_s)
                if wait.total_s >= repeat_at_s and len(attempts) < 3:
                    attempt = send() if len(attempts) == 1 else self._repeat_until_success(send)
                    attempts.append(asyncio.create_task(attempt, name="registry request"))
                    repeat_at_s += self._down_s
            first = next(each for each in attempts if each.done())
            attempts.remove(first)
            return first.result()
        finally:
            for each in attempts:
                each.cancel()
                each.add_done_callback(_close_reply)

    async def _repeat_until_success(self, send: Callable[[], Coroutine[Any, Any, Reply]]) -> Reply:
        """Each attempt gets the time that containerd would give it."""
        while True:
            with suppress(TimeoutError):
                async with clock.timeout(self._down_s):
                    with suppress(EagleError):
                        if (reply := await send()).status < 400:
                            return reply
                        reply.close()
                    await asyncio.Event().wait()  # the next attempt begins at the timeout

    async def first_success(self, servers: Sequence[tuple[str, Ask]], registry: Ask) -> Reply:
        """The first successful reply of the named ``servers``, else the outcome of ``registry``.

        ``registry`` is one of them, and the others are its mirrors. The next server is asked after
        a failure, or after a server's head start. The earlier request then goes on, because a site
        may reach only that server. If the registry refuses, a mirror gets its time once more.
        A mirror that is overtaken counts as failing.
        """
        mirrors = {ask: name for name, ask in servers if ask is not registry}
        mirror_wait_s = max(map(self._head_start_s, mirrors.values()))
        asked: dict[Ask, asyncio.Task[Reply | None]] = {}
        tasks = asked.values()
        async with AsyncExitStack() as running:
            for name, ask in servers:
                asked[ask] = await running.enter_async_context(background(ask(), name="read"))
                wait_s = self._head_start_s(name)
                await _until_success(tasks, or_end_of=[asked[ask]], timeout_s=wait_s)
                if any(map(_has_succeeded, tasks)):
                    break
            else:
                await _until_success(tasks, or_end_of=[asked[registry]], timeout_s=None)
                last_wait_s = mirror_wait_s if _is_refused(asked[registry]) else None
                await _until_success(tasks, or_end_of=tasks, timeout_s=last_wait_s)
            final = next(filter(_has_succeeded, tasks), None) or asked[registry]
            for ask, task in asked.items():
                if task is final:
                    break
                if ask in mirrors and not task.done():
                    self._note_overtaken(mirrors[ask])
        reply = final.result()
        assert reply is not None
        return reply

    def _note_overtaken(self, mirror: str) -> None:
        if not self._health.is_failing(mirror):
            reason = f"mirror {mirror}: no data for {self._transport.timeout_s:.0f} s"
            log.info("%s; until it answers, the next server is asked sooner", reason)
            self._health.was_overtaken(mirror, reason)

    def _head_start_s(self, server: str) -> float:
        return self._ping_after_s if self._health.is_failing(server) else self._transport.timeout_s

    async def fresh_or_stale[T, S](
        self,
        repository: Repository,
        fresh: Coroutine[Any, Any, T],
        stale: Callable[[], Awaitable[S | None]],
        limit_s: float = math.inf,
    ) -> T | S:
        """The outcome of ``fresh``; or that of ``stale``, if the registry takes too long.

        That is the case if it is silent, or after ``limit_s`` or ``--registry-timeout``. ``fresh``
        then goes on, so that its answer counts for the next client. Raises what ``fresh`` raises.
        """
        try:
            endpoint = self._transport.endpoints.of(repository.registry)
        except Denied:  # a seeder may allow this registry
            return await fresh
        request = RegistryRequest(endpoint, "GET", endpoint.base, named_by=repository.named_by)
        registry = endpoint.name
        limit_s = min(limit_s, self._transport.timeout_s)
        task = asyncio.create_task(fresh, name="fresh answer")
        try:
            await asyncio.wait([task], timeout=MIN_WAIT_S)
            if task.done() or await stale() is None:
                return await task
            wait = _Wait(self._health, registry, MIN_WAIT_S)
            while wait.total_s < limit_s and not self._health.is_silent(registry):
                if await self._tick(wait, request, [task]):
                    break
            found = await stale()  # a denial may have revoked it meanwhile
            if found is None or task.done():
                return await task
        except BaseException:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            raise
        if len(self._background) >= _MAX_BACKGROUND:
            task.cancel()
        self._background.spawn(_finish(task), name="answer for the next client")
        return found

    async def _require_up(self, request: RegistryRequest) -> None:
        """Raise `NoResponse` if the registry is down, and does not answer a ping now.

        All requests share one ping in each interval. So a request waits for the next one, and gives
        it half an interval or more.
        """
        registry = request.endpoint.name
        arrived_at = clock.now()
        deadline = math.inf
        while (reason := self._health.why_down(registry)) is not None:
            if clock.now() >= deadline:
                raise NoResponse(reason)
            if deadline == math.inf and (pinged_at := self._ping(request)) >= arrived_at:
                deadline = max(arrived_at + self._ping_after_s, pinged_at + self._ping_after_s / 2)
            await asyncio.sleep(_TICK_S)

    async def _tick(
        self, wait: _Wait, request: RegistryRequest, tasks: Collection[asyncio.Task[Any]]
    ) -> bool:
        """Wait a moment. Returns whether one of ``tasks`` is done."""
        done, _ = await asyncio.wait(tasks, timeout=_TICK_S, return_when=asyncio.FIRST_COMPLETED)
        if done:
            return True
        wait.add(_TICK_S)
        if wait.quiet_s >= self._ping_after_s:
            self._ping(request)
        if wait.quiet_s >= self._silent_s:
            registry = request.endpoint.name
            overdue = self._transport.open_token_request(registry) or request
            self._health.fell_silent(registry, str(_no_data(overdue, wait.quiet_s)))
        return False

    def _ping(self, request: RegistryRequest) -> float:
        """Start a ping if one is due; it may be lost. Returns when the latest one has started."""
        registry = request.endpoint.name
        if clock.now() - self._pinged_at.get(registry, -math.inf) >= self._ping_after_s:
            self._pinged_at[registry] = clock.now()
            self._pings.spawn(self._send_ping(request), name="registry ping")
        return self._pinged_at[registry]

    async def _send_ping(self, request: RegistryRequest) -> None:
        with suppress(EagleError, TimeoutError):
            async with clock.timeout(self._down_s):
                (await self._transport.open(ping_of(request))).close()
                if overdue := self._transport.open_token_request(request.endpoint.name):
                    ping = replace(ping_of(overdue), url=overdue.url.with_query(None))
                    (await self._transport.open(ping)).close()
            self._health.heard(request.endpoint.name)


class _Wait:
    """How long one caller has waited: in all, and since the registry last answered anything."""

    def __init__(self, health: RegistryHealth, registry: str, waited_s: float = 0.0) -> None:
        self._health = health
        self._registry = registry
        self._heard_at = health.heard_at(registry)
        self.total_s = waited_s
        self.quiet_s = waited_s

    def add(self, seconds: float) -> None:
        self.total_s += seconds
        self.quiet_s += seconds
        if (heard_at := self._health.heard_at(self._registry)) != self._heard_at:
            self._heard_at = heard_at
            self.quiet_s = 0.0


def ping_of(request: RegistryRequest) -> RegistryRequest:
    """``GET /v2/`` to the registry of ``request``, without credentials, on a new connection."""
    ping = RegistryRequest(request.endpoint, "GET", request.endpoint.url("/v2/"))
    return replace(ping, named_by=request.named_by, follow=False, may_reuse=False)


def _no_data(request: RegistryRequest, seconds: float) -> NoResponse:
    return NoResponse(f"{request.name}: no data for {seconds:.0f} s")


async def _until_success(
    asked: Collection[asyncio.Task[Reply | None]],
    *,
    or_end_of: Collection[asyncio.Task[Reply | None]],
    timeout_s: float | None,
) -> None:
    with suppress(TimeoutError):
        async with clock.timeout(timeout_s):
            while not any(map(_has_succeeded, asked)) and not all(x.done() for x in or_end_of):
                running = [each for each in asked if not each.done()]
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)


def _has_succeeded(request: asyncio.Task[Reply | None]) -> bool:
    status = _status_of(request)
    return status is not None and status < 400


def _is_refused(request: asyncio.Task[Reply | None]) -> bool:
    """Whether the server works, and has no such content for this client."""
    return _status_of(request) in (401, 403, 404)


def _status_of(request: asyncio.Task[Reply | None]) -> int | None:
    """None while it runs, and without a response."""
    if not request.done():
        return None
    if isinstance(error := request.exception(), EagleError):
        return error.status if isinstance(error, Denied) else None
    reply = request.result()
    return None if reply is None else reply.status


def _close_reply(attempt: asyncio.Task[Reply]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()


async def _finish(task: asyncio.Task[Any]) -> None:
    with suppress(EagleError):
        await task
