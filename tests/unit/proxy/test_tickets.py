"""A flood of tickets ends none that another client needs."""

from __future__ import annotations

from eagle_node.common.budget import current_budget
from eagle_node.proxy.tickets import Tickets


async def test_a_flood_costs_its_own_tickets() -> None:
    """On the same host, a ticket that is in use stays too."""
    tickets = Tickets[str](3600.0)
    other = tickets.issue("other", "192.0.2.1")
    in_use = tickets.issue("in use", "192.0.2.2")
    tickets.use(in_use)
    flood = [tickets.issue("x" * 100_000, "192.0.2.2") for _ in range(200)]
    assert (tickets.use(other), tickets.use(in_use)) == ("other", "in use")
    kept = sum(tickets.use(each) is not None for each in flood)
    assert 0 < kept * 100_000 <= current_budget().tickets.share
