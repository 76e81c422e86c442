"""A seeder's handling of invalid calls."""

from __future__ import annotations

import grpc.aio
import pytest

from eagle_node.common.errors import Unavailable
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.rpc.messages import AUTHORIZATION, message, methods
from eagle_node.rpc.server import RpcCaller
from tests.unit.rpc.examples import BLOB, Handler, serving

_NAMED = {"registry": "r.test", "repository": "a/b", "digest": BLOB.digest}


async def _code(handler: Handler, name: str, raw: bytes, authorization: bytes = b"") -> str:
    """The status code of a call."""
    async with serving(handler) as seeder, grpc.aio.insecure_channel(str(seeder)) as channel:
        call = channel.unary_stream(methods()[name].path)(
            raw, metadata=((AUTHORIZATION, authorization),)
        )
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            async for _ in call:
                pass
    return str(raised.value.code().name)


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("Fetch", {"blob": _NAMED | {"digest": "md5"}, "layout_version": LAYOUT_VERSION}),
        ("Fetch", {"blob": _NAMED | {"digest": ""}, "layout_version": LAYOUT_VERSION}),
        ("Read", {"blob": _NAMED | {"registry": ""}}),
        ("Read", {"blob": _NAMED | {"repository": ""}}),
        ("Read", {"blob": _NAMED | {"url_path": "no/path"}}),
        ("CheckBlob", _NAMED | {"registry": "http://r.test"}),
        ("Prefetch", {"registry": "r.test", "repository": "../etc"}),
        ("Prefetch", {"registry": "r.test", "repository": "a", "blobs": [{"digest": ""}]}),
        ("Manifest", {"registry": "r.test", "repository": "a", "reference": "a b"}),
        ("ResolveFile", {"registry": "r.test", "url_path": "/a\nb"}),
    ],
)
async def test_invalid_names_are_refused_before_the_handler_runs(
    name: str, fields: dict[str, object]
) -> None:
    handler = Handler()
    request = message(methods()[name].request, **fields)
    assert await _code(handler, name, request.SerializeToString()) == "INVALID_ARGUMENT"
    assert handler.asked == []


@pytest.mark.parametrize("name", ["Fetch", "Prefetch", "GetMetaInfo"])
async def test_garbage_is_an_invalid_argument_for_every_method(name: str) -> None:
    handler = Handler()
    assert await _code(handler, name, b"\xff") == "INVALID_ARGUMENT"
    assert handler.asked == []


async def test_oversized_credentials_are_refused() -> None:
    handler = Handler()
    request = message("Blob", **_NAMED).SerializeToString()
    assert await _code(handler, "CheckBlob", request, bytes(17 << 10)) == "INVALID_ARGUMENT"
    assert handler.asked == []


async def test_another_layout_version_is_refused() -> None:
    """The peer then asks another seeder."""
    handler = Handler()
    request = message("FetchRequest", blob=_NAMED, layout_version=99)
    assert await _code(handler, "Fetch", request.SerializeToString()) == "UNAVAILABLE"
    assert handler.asked == []


def test_another_host_cannot_ask_for_a_registry_on_loopback() -> None:
    """Each host has its own localhost. Other registries are allowed."""
    for host in ("192.0.2.7", "2001:db8::7"):
        caller = RpcCaller(host, ANONYMOUS)
        with pytest.raises(Unavailable, match="localhost:5000 is another registry on each host"):
            caller.registry("localhost:5000")
        assert caller.registry("registry.example") == "registry.example"
    assert RpcCaller("127.0.0.1", ANONYMOUS).registry("localhost:5000") == "localhost:5000"
