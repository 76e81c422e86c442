"""A seeder's server, as other clients than ours see it."""

from __future__ import annotations

from typing import Any

import grpc.aio
import pytest

from eagle_node.common.errors import StartError, Unavailable
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.rpc.messages import AUTHORIZATION, FetchRequest
from eagle_node.rpc.server import RpcCaller
from tests.unit.rpc.examples import (
    BLOB,
    METAINFO,
    REPLIES,
    Handler,
    generated_modules,
    raw_call,
    serving,
)

NAMED = {"registry": BLOB.repository.registry, "repository": "library/eagle", "digest": BLOB.digest}


async def refusal(name: str, request: Any, **options: Any) -> str:
    """The status of a call that does not reach the handler."""
    handler = Handler()
    async with serving(handler) as seeder:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await raw_call(seeder, name, request, **options)
    assert handler.asked == []
    return str(raised.value.code().name)


@pytest.mark.parametrize(
    ("name", "sent"),
    [
        ("Fetch", {"blob": NAMED | {"digest": "md5"}, "layout_version": LAYOUT_VERSION}),
        ("Fetch", {"blob": NAMED | {"digest": ""}, "layout_version": LAYOUT_VERSION}),
        ("Read", {"blob": NAMED | {"registry": ""}}),
        ("Read", {"blob": NAMED | {"repository": ""}}),
        ("Read", {"blob": NAMED | {"url_path": "no/path"}}),
        ("CheckBlob", NAMED | {"registry": "http://r.test"}),
        ("Prefetch", {"registry": "r.test", "repository": "../etc"}),
        ("Prefetch", {"registry": "r.test", "repository": "a", "blobs": [{"digest": ""}]}),
        ("Manifest", {"registry": "r.test", "repository": "a", "reference": "a b"}),
        ("ResolveFile", {"registry": "r.test", "url_path": "/a\nb"}),
        *((name, b"\xff") for name in ("Fetch", "Prefetch", "GetMetaInfo")),
    ],
)
async def test_invalid_names_and_garbage_are_refused(name: str, sent: Any) -> None:
    assert await refusal(name, sent) == "INVALID_ARGUMENT"


async def test_oversized_credentials_are_refused() -> None:
    metadata = ((AUTHORIZATION, bytes(17 << 10)),)
    assert await refusal("CheckBlob", NAMED, metadata=metadata) == "INVALID_ARGUMENT"


async def test_another_layout_version_is_unavailable() -> None:
    """The peer then asks another seeder."""
    assert await refusal("Fetch", {"blob": NAMED, "layout_version": 99}) == "UNAVAILABLE"


@pytest.mark.parametrize("host", ["192.0.2.7", "2001:db8::7"])
def test_another_host_cannot_ask_for_a_registry_on_loopback(host: str) -> None:
    with pytest.raises(Unavailable, match="localhost:5000 is another registry on each host"):
        RpcCaller(host, ANONYMOUS).registry("localhost:5000")
    assert RpcCaller(host, ANONYMOUS).registry("registry.example") == "registry.example"
    assert RpcCaller("127.0.0.1", ANONYMOUS).registry("localhost:5000") == "localhost:5000"


async def test_generated_clients_are_answered_as_anonymous_ones() -> None:
    (messages, stubs), handler, url = generated_modules(), Handler(*REPLIES), "https://r/v2/a"
    fetch = messages.FetchRequest(blob=NAMED, layout_version=LAYOUT_VERSION, urgent_segments=[3])
    options = [("grpc.max_receive_message_length", 64 << 20)]
    async with serving(handler) as at, grpc.aio.insecure_channel(str(at), options) as channel:
        reply = await stubs.MetaInfoStub(channel).GetMetaInfo(messages.MetaInfoRequest(url=url))
        events = [event async for event in stubs.SeederStub(channel).Fetch(fetch)]
        check = await stubs.SeederStub(channel).CheckBlob(fetch.blob)
    request = FetchRequest(blob=BLOB, credentials=ANONYMOUS, urgent_segments=(3,))
    assert handler.asked == [url, request, (BLOB, ANONYMOUS)]
    assert [e.WhichOneof("event") for e in events] == ["layout", "heartbeat", "segment", "inline"]
    assert (reply.metainfo, events[0].layout.size, check.size) == (METAINFO, 1 << 33, 1 << 33)


async def test_a_port_in_use_is_an_error() -> None:
    """gRPC would let two servers share a port by default."""
    async with serving(Handler()) as seeder:
        with pytest.raises(StartError, match="--seeder-port"):
            await serving(Handler(), port=seeder.port).__aenter__()
