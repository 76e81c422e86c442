"""The event log and the event stream."""

from __future__ import annotations

import logging
from contextlib import aclosing

import aiohttp
import pytest
from msgspec.structs import replace

from eagle_node.api.client import ApiClient, ApiRefused
from eagle_node.api.events import MAX_EVENTS, MAX_KEPT_TARGETS, EventLog, Subscription, log_events
from eagle_node.api.schema import Event
from tests.support.fake_node import JOBS, FakeNode, event, log_event


def publish(events: EventLog, *texts: object) -> EventLog:
    for text in texts:
        events.publish(log_event("info", "tests", str(text), "r1"))
    return events


def queued(queue: Subscription) -> list[Event]:
    return [each for _ in range(queue.qsize()) if (each := queue.get_nowait())]


def replayed(events: EventLog, after: str = "") -> list[Event]:
    """What a new subscriber gets at once."""
    with events.subscribed(after=after, replay=True) as queue:
        return queued(queue)


def test_without_replay_a_subscriber_gets_only_new_events() -> None:
    events = publish(EventLog(clock=lambda: "noon"), 1, 2)
    with events.subscribed() as queue:
        publish(events, 3)
        assert [(each.text, each.time) for each in queued(queue)] == [("3", "noon")]


def test_a_subscriber_resumes_after_its_last_event() -> None:
    every = replayed(events := publish(EventLog(), 1, 2, 3, 4))
    assert [each.text for each in every] == ["1", "2", "3", "4"]
    for position, last in enumerate(every, start=1):
        assert replayed(events, last.id) == every[position:]


def test_an_unknown_or_expired_id_gives_events_missed_to_resume_after() -> None:
    (first,) = replayed(events := publish(EventLog(), 1))
    assert len(replayed(publish(events, *range(MAX_EVENTS)), first.id)) == MAX_EVENTS
    publish(events, "one too many")
    boot = first.id.partition("-")[0]
    numbers = [f"{boot}-{number}" for number in ("99999999", "-1", 5000 * "9", "")]
    for unknown in (first.id, "0-1", "nonsense", *numbers):
        (missed,) = replayed(events, unknown)
        assert (missed.kind, replayed(events, missed.id)) == ("events-missed", [])


def test_a_slow_subscriber_gets_events_missed() -> None:
    events = EventLog()
    with events.subscribed() as slow, events.subscribed() as quick:
        publish(events, *range(MAX_EVENTS))
        assert len(queued(quick)) == MAX_EVENTS
        publish(events, "one too many")
        assert [each.kind for each in queued(slow) + queued(quick)] == ["events-missed", "log"]


def test_progress_events_have_no_id_and_are_not_replayed() -> None:
    events = EventLog()
    with events.subscribed() as queue:
        events.publish(event("download-progress"), keep=False)
        assert [each.id for each in queued(queue)] == [""]
    assert replayed(events) == []


def test_closing_the_log_ends_all_subscriptions() -> None:
    events = EventLog()
    with events.subscribed() as early:
        events.close()
        with events.subscribed() as late:
            assert (early.get_nowait(), late.get_nowait()) == (None, None)


async def test_a_log_line_is_an_event_unless_it_has_one() -> None:
    events, log = EventLog(), logging.getLogger("eagle_node.cluster.swim")
    with events.subscribed() as queue, log_events(events):
        log.warning("web-1 joined", extra={"has_event": True})
        log.warning("alone", exc_info=OSError("no route"))
        found = await queue.get()
    assert found
    assert (found.kind, found.subject) == ("log", "cluster.swim")
    assert found.text == "alone: OSError: no route"


async def test_events_arrive_unchanged_and_in_order(node: FakeNode, client: ApiClient) -> None:
    sent = replayed(publish(node.events, "first\nline", "zweite Zeile: ü", ""))
    async with aclosing(client.events(replay=True)) as received:
        assert [await anext(received) for _ in sent] == sent


async def test_events_are_filtered_by_kind(node: FakeNode, client: ApiClient) -> None:
    for kind in ("log", "lease-changed", "log", "blob-added"):
        node.events.publish(event(kind))
    async with aclosing(client.events(kinds=("blob-added", "lease-changed"), replay=True)) as found:
        assert [(await anext(found)).kind for _ in range(2)] == ["lease-changed", "blob-added"]
    with pytest.raises(ApiRefused, match="400: kinds: 'nonsense' is not one of"):
        await anext(client.events(kinds=("nonsense",)))


async def test_a_browser_resumes_with_last_event_id(node: FakeNode) -> None:
    first, second = replayed(publish(node.events, 1, 2))
    headers = {"Last-Event-ID": first.id}
    async with aiohttp.request("GET", f"{node.url}/v1/events", headers=headers) as answer:
        start = await answer.content.readuntil(b"{")
    assert start.decode() == f": beat\n\nid: {second.id}\nevent: log\ndata: {{"


async def test_the_client_resumes_a_broken_stream(node: FakeNode, client: ApiClient) -> None:
    calls: list[None] = []
    publish(node.events, 1)
    found = client.events(replay=True, on_connection=lambda: calls.append(None))
    async with aclosing(found):
        assert (await anext(found)).text == "1"
        assert node.runner.server
        node.runner.server.connections[0].force_close()
        for text in "23":
            publish(node.events, text)
            assert (await anext(found)).text == text
    assert len(calls) == 3, "opened, failed, opened"


async def test_a_restart_of_the_node_gives_events_missed(node: FakeNode, client: ApiClient) -> None:
    publish(node.events, 1)
    async with aclosing(client.events(kinds=["log"], replay=True)) as found:
        assert (await anext(found)).text == "1"
        await node.stop()
        node.events = EventLog()
        await node.start()
        assert (await anext(found)).kind == "events-missed"


def test_a_job_for_many_nodes_reaches_subscribers_but_is_kept_without_them() -> None:
    small = JOBS[0]
    large = replace(small, targets=small.targets[:1] * (MAX_KEPT_TARGETS + 1))
    events = EventLog()
    with events.subscribed() as queue:
        for job in (small, large):
            events.publish(Event(kind="preheat-changed", subject="1", text="", job=job))
        assert [each.job for each in queued(queue)] == [small, large]
    assert [each.job for each in replayed(events)] == [small, replace(large, targets=())]
