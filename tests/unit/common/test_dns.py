"""DNS lookups: sharing, timeouts and errors."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator, Sequence

import pytest

from eagle_node.common.dial import (
    LATE_RESULT_TTL_S,
    DnsError,
    DnsTimeout,
    ResolvedAddress,
    Resolver,
)
from tests.support.waiting import until

HERE: ResolvedAddress = (socket.AF_INET, ("192.0.2.1", 0))
SHORT_S = 0.05


class Server:
    """Answers on demand, and counts the lookups."""

    def __init__(self) -> None:
        self.go = threading.Event()
        self.asked: list[str] = []
        self.error: OSError | None = None

    def ask(self, host: str) -> Sequence[ResolvedAddress]:
        """As ``getaddrinfo`` does: blocks."""
        self.asked.append(host)
        assert self.go.wait(60)
        if self.error is not None:
            raise self.error
        return [HERE]


@pytest.fixture
def server() -> Iterator[Server]:
    """A silent one; its threads end with the test."""
    made = Server()
    yield made
    made.go.set()


async def test_concurrent_callers_share_one_lookup(server: Server) -> None:
    resolver = Resolver(ask=server.ask)
    asking = [asyncio.create_task(resolver.addresses("r.test")) for _ in range(3)]
    await asyncio.sleep(0)
    server.go.set()
    assert await asyncio.gather(*asking) == [[HERE]] * 3
    assert server.asked == ["r.test"]
    assert await resolver.addresses("r.test") == [HERE]
    assert len(server.asked) == 2


@pytest.mark.parametrize("literal", ["192.0.2.7", "2001:db8::7", "::1"])
async def test_an_ip_literal_needs_no_lookup(server: Server, literal: str) -> None:
    [(_, where)] = await Resolver(ask=server.ask).addresses(literal)
    assert where[0] == literal
    assert server.asked == []


async def test_a_slow_lookup_times_out_and_serves_the_next_caller(server: Server) -> None:
    resolver = Resolver(timeout_s=SHORT_S, ask=server.ask)
    for _ in range(2):
        with pytest.raises(DnsTimeout) as caught:
            await resolver.addresses("r.test")
    reported = str(caught.value)
    assert reported.startswith("host name r.test cannot be looked up: no answer from ")
    assert "/etc/resolv.conf" in reported
    server.go.set()

    async def has_ended() -> bool:
        return all(each.name != "look-up-r.test" for each in threading.enumerate())

    await until(has_ended, what="the late answer")
    await asyncio.sleep(0)
    assert await resolver.addresses("r.test") == [HERE]
    assert server.asked == ["r.test"]


async def test_a_late_result_expires(server: Server) -> None:
    now = 10.0
    resolver = Resolver(timeout_s=SHORT_S, ask=server.ask, clock=lambda: now)
    with pytest.raises(DnsTimeout):
        await resolver.addresses("r.test")
    server.go.set()
    assert await resolver.addresses("other.test") == [HERE]
    now += LATE_RESULT_TTL_S
    while len(server.asked) < 3:
        assert await resolver.addresses("r.test") == [HERE]


async def test_the_number_of_lookups_is_bounded(server: Server) -> None:
    """Each is a thread that cannot be stopped."""
    resolver = Resolver(timeout_s=SHORT_S, ask=server.ask)
    async with asyncio.TaskGroup() as group:
        asking = [group.create_task(_error(resolver, f"r{n}.test")) for n in range(50)]
    assert sum("others still wait" in str(each.result()) for each in asking) == 50 - 32

    async def have_begun() -> bool:
        return len(server.asked) == 32

    await until(have_begun, what="32 questions")


@pytest.mark.parametrize(
    ("number", "kind", "said"),
    [
        (socket.EAI_NONAME, DnsError, "host name r.test does not resolve (DNS server"),
        (socket.EAI_AGAIN, DnsTimeout, "cannot be looked up: no answer from DNS server"),
    ],
    ids=["absent", "unanswered"],
)
async def test_an_unknown_name_and_a_timeout_are_different_errors(
    server: Server, number: int, kind: type[DnsError], said: str
) -> None:
    server.error = socket.gaierror(number, "why")
    server.go.set()
    error = await _error(Resolver(ask=server.ask), "r.test")
    assert type(error) is kind
    assert said in str(error).replace("any DNS server", "DNS server")


async def test_an_invalid_name_does_not_resolve() -> None:
    """A label has at most 63 characters."""
    error = await _error(Resolver(), f"{'a' * 64}.test")
    assert type(error) is DnsError


async def _error(resolver: Resolver, host: str) -> DnsError:
    with pytest.raises(DnsError) as caught:
        await resolver.addresses(host)
    return caught.value
