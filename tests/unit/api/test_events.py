"""The event log and the event stream."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

import pytest
from aiohttp import web

from eagle_node.api.client import ApiClient, ApiRefused
from eagle_node.api.events import MAX_BACKLOG, MAX_EVENTS, EventLog, Subscription, log_events
from eagle_node.api.schema import Event, LogLine
from eagle_node.api.server import build_api
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, bound_address, listen_tcp
from tests.unit.api.documents import FixedNode


def event(number: int) -> Event:
    """An event as a part of the node makes it."""
    return Event(kind="log", subject=str(number), text="")


def filled(count: int) -> EventLog:
    """A log with events 1 to ``count``."""
    events = EventLog(clock=lambda: "2026-01-02T03:04:05.678Z")
    for number in range(1, count + 1):
        events.publish(event(number))
    return events


async def waiting(subscription: Subscription) -> list[Event]:
    """The queued events of a subscriber."""
    found = []
    while (received := await subscription.next(0.0)) is not None:
        found.append(received)
    return found


async def subjects(events: EventLog, *, after: str = "", replay: bool = False) -> list[str]:
    """The subjects that a new subscriber gets at once."""
    with events.subscribed(after=after, replay=replay) as subscription:
        return [received.subject or received.kind for received in await waiting(subscription)]


async def test_a_new_subscriber_gets_old_events_only_with_replay() -> None:
    events = filled(2)
    assert await subjects(events) == []
    assert await subjects(events, replay=True) == ["1", "2"]
    with events.subscribed() as subscription:
        events.publish(event(3))
        received = await subscription.next(30.0)
    assert received is not None
    assert (received.subject, received.time) == ("3", "2026-01-02T03:04:05.678Z")


async def test_a_subscriber_resumes_after_its_last_event() -> None:
    events = filled(4)
    with events.subscribed(replay=True) as subscription:
        ids = [received.id for received in await waiting(subscription)]
    assert len(set(ids)) == 4
    for position, last in enumerate(ids):
        assert await subjects(events, after=last) == ["2", "3", "4"][position:]


async def test_an_unknown_or_expired_id_gives_events_missed() -> None:
    events = filled(1)
    with events.subscribed(replay=True) as subscription:
        (first,) = await waiting(subscription)
    for number in range(2, MAX_EVENTS + 2):
        events.publish(event(number))
    assert len(await subjects(events, after=first.id)) == MAX_EVENTS
    events.publish(event(0))
    assert await subjects(events, after=first.id) == ["events-missed"]
    boot = first.id.partition("-")[0]
    for unknown in (
        "0-1",
        "nonsense",
        f"{boot}-99999999",
        f"{boot}--1",
        f"{boot}-{5000 * '9'}",
        f"{boot}-",
    ):
        assert await subjects(events, after=unknown) == ["events-missed"]


async def test_a_subscriber_can_resume_after_events_missed() -> None:
    events = filled(3)
    with events.subscribed(after="0-1") as subscription:
        (gap,) = await waiting(subscription)
    assert await subjects(events, after=gap.id) == []


async def test_a_slow_subscriber_gets_events_missed() -> None:
    events = EventLog()
    with events.subscribed() as slow, events.subscribed() as quick:
        for number in range(MAX_BACKLOG + 1):
            events.publish(event(number))
            await quick.next(30.0)
        assert [received.kind for received in await waiting(slow)] == ["events-missed"]


async def test_progress_events_are_not_replayed() -> None:
    events = filled(1)
    with events.subscribed() as subscription:
        events.publish(event(9), keep=False)
        (received,) = await waiting(subscription)
    assert received.id == ""
    assert await subjects(events, replay=True) == ["1"]


async def test_closing_the_log_ends_all_subscriptions() -> None:
    events = EventLog()
    with events.subscribed() as subscription:
        waits = asyncio.ensure_future(subscription.next(30.0))
        await asyncio.sleep(0)
        events.close()
        assert await waits is None
        assert subscription.ended
    with events.subscribed() as late:
        assert late.ended


async def test_a_log_line_is_an_event_unless_it_has_one() -> None:
    events = filled(0)
    log = logging.getLogger("eagle_node.cluster.swim.service")
    log.setLevel(logging.INFO)
    with events.subscribed() as subscription, log_events(events):
        log.info("web-1 joined", extra={"has_event": True})
        log.info("alone")
        received = await subscription.next(30.0)
        assert received is not None
        assert (received.kind, received.subject, received.text) == (
            "log",
            "cluster.swim.service",
            "alone",
        )


def line(text: str, kind: str = "log") -> Event:
    """A log line, or something that is none."""
    log = LogLine(level="info", logger="tests", request="r1") if kind == "log" else None
    return Event(kind=kind, subject="s", text=text, log=log)


@asynccontextmanager
async def node(events: EventLog, port: int = 0) -> AsyncIterator[int]:
    """Serve ``events``; yields the port."""
    runner = web.AppRunner(build_api(FixedNode(), Metrics(), events=events))
    await runner.setup()
    listener = listen_tcp(Address("127.0.0.1", port), flag="--api-listen")
    try:
        await web.SockSite(runner, listener).start()
        yield bound_address(listener).port
    finally:
        await runner.cleanup()


async def test_events_arrive_unchanged_and_in_order() -> None:
    events = EventLog()
    for text in ("first\nline", "zweite Zeile: ü", ""):
        events.publish(line(text))
    async with (
        node(events) as port,
        ApiClient(f"http://127.0.0.1:{port}") as client,
        aclosing(client.events(replay=True)) as received,
    ):
        found = [await anext(received) for _ in range(3)]
    assert [event.text for event in found] == ["first\nline", "zweite Zeile: ü", ""]
    assert found[0].log == LogLine(level="info", logger="tests", request="r1")


async def test_events_are_filtered_by_kind() -> None:
    events = EventLog()
    for kind in ("log", "lease-changed", "log", "blob-added"):
        events.publish(line("", kind))
    async with node(events) as port, ApiClient(f"http://127.0.0.1:{port}") as client:
        kinds = ("blob-added", "lease-changed")
        async with aclosing(client.events(kinds=kinds, replay=True)) as received:
            assert [(await anext(received)).kind for _ in kinds] == ["lease-changed", "blob-added"]
        async with aclosing(client.events(kinds=("nonsense",))) as received:
            with pytest.raises(ApiRefused, match="'nonsense' is not one of") as caught:
                await anext(received)
    assert caught.value.status == 400


async def test_the_client_resumes_a_broken_stream() -> None:
    events = EventLog()
    states: list[bool] = []
    client = None
    async with node(events) as port:
        client = ApiClient(f"http://127.0.0.1:{port}")
        await client.__aenter__()
        received = client.events(replay=True, state=lambda lost: states.append(lost is None))
        events.publish(line("1"))
        assert (await anext(received)).text == "1"
    events.publish(line("2"))
    again = EventLog()
    again.__dict__.update(events.__dict__, _closed=False)
    async with node(again, port):
        assert (await anext(received)).text == "2"
        again.publish(line("3"))
        assert (await anext(received)).text == "3"
        await received.aclose()
    await client.__aexit__(None, None, None)
    assert states[0]
    assert False in states
    assert states[-1]


async def test_a_restart_of_the_node_gives_events_missed() -> None:
    async with node(first := EventLog()) as port:
        first.publish(line("1"))
        client = ApiClient(f"http://127.0.0.1:{port}")
        await client.__aenter__()
        received = client.events(replay=True)
        assert (await anext(received)).text == "1"
    async with node(EventLog(), port):
        assert (await anext(received)).kind == "events-missed"
        await received.aclose()
    await client.__aexit__(None, None, None)
