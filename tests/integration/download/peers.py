"""Faults of other nodes: what they answer to a call, and to a transfer."""

from __future__ import annotations

import asyncio
import itertools
import socket
from contextlib import aclosing

import pytest

from eagle_node.common.errors import EagleError
from eagle_node.common.http_server import SocketHandler
from eagle_node.peer.protocol import FRAME_HEAD, FetchCall, Frame, Header, Heartbeat, Reply, Roots
from eagle_node.peer.server import Caller, Replies
from tests.integration.download.builders import Answer, LocalNode, for_ever, once

_PACE_S = 0.05
by_spans = pytest.mark.parametrize("transfers", ["spans"])


class Unknown(Reply, frozen=True):
    """A reply that only newer nodes know."""


def failing(error: EagleError) -> Answer:
    async def answer(call: FetchCall, caller: Caller) -> Replies:
        yield Heartbeat()
        raise error

    return answer


def repeating(*replies: Reply) -> Answer:
    """The last reply is sent for ever."""

    async def answer(call: FetchCall, caller: Caller) -> Replies:
        for reply in itertools.chain(replies, itertools.repeat(replies[-1])):
            yield reply
            await asyncio.sleep(_PACE_S)

    return answer


def after_header(node: LocalNode, size: int, *replies: Reply) -> Answer:
    return repeating(Header(size=size, node=node.peer, age_s=0.0), *replies)


def cut_short(node: LocalNode, roots: int | None, error: EagleError | None = None) -> Answer:
    """It ends after so many roots of a cached blob; None is all."""

    async def answer(call: FetchCall, caller: Caller) -> Replies:
        async with aclosing(node.roots.fetch(call, caller)) as replies:
            async for reply in replies:
                yield Roots(roots=reply.roots[:roots]) if isinstance(reply, Roots) else reply
        if error is not None:
            raise error

    return answer


async def silent(connection: socket.socket) -> None:
    """Its process lives."""
    await for_ever()


async def closing(connection: socket.socket) -> None:
    connection.close()


def sending(kind: Frame, payload: bytes = b"") -> SocketHandler:
    """It sends this frame again and again."""

    async def serve(connection: socket.socket) -> None:
        frame = FRAME_HEAD.pack(kind, len(payload)) + payload
        while True:
            await asyncio.get_running_loop().sock_sendall(connection, frame)
            await asyncio.sleep(_PACE_S)

    return serve


async def until_called(node: LocalNode, *, calls: int = 0, transfers: int = 0) -> None:
    await once(node.called, lambda: len(node.calls) >= calls and node.transfers >= transfers)
