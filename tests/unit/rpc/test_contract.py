"""Code that protoc generates from ``metainfo.proto`` works with our client and server."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import grpc.aio
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from grpc_tools import protoc

import eagle_node.rpc
from eagle_node.common.errors import Denied
from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.net import Address
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.messages import (
    FetchRequest,
    LayoutEvent,
    Method,
    SegmentEvent,
    file_descriptor,
    methods,
)
from tests.support.modules import load_module
from tests.unit.rpc.examples import (
    BLOB,
    PERMISSION,
    REPLIES,
    REPOSITORY,
    REQUEST,
    Handler,
    serving,
)

_PROTO_DIRECTORY = Path(eagle_node.rpc.__file__).parent


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ModuleType, ModuleType]]:
    """Message and stub modules as protoc generates them."""
    target = tmp_path_factory.mktemp("generated")
    _protoc(f"--python_out={target}", f"--grpc_python_out={target}")
    names = ("metainfo_pb2", "metainfo_pb2_grpc")
    messages, stubs = (load_module(name, target / f"{name}.py") for name in names)
    yield messages, stubs
    for name in names:
        del sys.modules[name]


def _protoc(*arguments: str) -> None:
    assert protoc.main(["protoc", f"-I{_PROTO_DIRECTORY}", *arguments, "metainfo.proto"]) == 0


def test_the_file_is_read_as_protoc_reads_it(tmp_path: Path) -> None:
    """Names, numbers, types, oneofs and methods are the same."""
    _protoc(f"--descriptor_set_out={tmp_path / 'set'}")
    compiled = FileDescriptorSet.FromString((tmp_path / "set").read_bytes()).file[0]
    assert list(methods().values()) == [
        Method(
            f"/{compiled.package}.{service.name}/{method.name}",
            method.input_type.rpartition(".")[2],
            method.output_type.rpartition(".")[2],
            method.server_streaming,
        )
        for service in compiled.service
        for method in service.method
    ]
    compiled.ClearField("service")
    for described in compiled.message_type:
        for field in described.field:
            field.ClearField("json_name")
    assert compiled == file_descriptor()


async def test_generated_clients_are_answered(generated: tuple[ModuleType, ModuleType]) -> None:
    """Their calls are anonymous."""
    messages, stubs = generated
    metainfo = bytes(6 << 20)  # more than gRPC's default limit of 4 MiB
    handler = Handler(*REPLIES, metainfo=metainfo)
    options = [("grpc.max_receive_message_length", 64 << 20)]
    async with (
        serving(handler) as seeder,
        grpc.aio.insecure_channel(str(seeder), options=options) as channel,
    ):
        reply = await stubs.MetaInfoStub(channel).GetMetaInfo(
            messages.MetaInfoRequest(url="https://r/v2/a/blobs/sha256:0")
        )
        blob = messages.Blob(
            registry=REPOSITORY.registry, repository=REPOSITORY.name, digest=BLOB.digest
        )
        request = messages.FetchRequest(
            blob=blob, layout_version=LAYOUT_VERSION, urgent_segments=[3]
        )
        events = [event async for event in stubs.SeederStub(channel).Fetch(request)]
        check = await stubs.SeederStub(channel).CheckBlob(blob)
    assert reply.metainfo == metainfo
    assert handler.asked == [
        "https://r/v2/a/blobs/sha256:0",
        FetchRequest(blob=BLOB, credentials=ANONYMOUS, urgent_segments=(3,)),
        (BLOB, ANONYMOUS),
    ]
    kinds = [event.WhichOneof("event") for event in events]
    assert kinds == ["layout", "heartbeat", "segment", "inline"]
    assert events[0].layout.size == 1 << 33
    assert check.size == PERMISSION.size


async def test_generated_servers_are_understood(generated: tuple[ModuleType, ModuleType]) -> None:
    """Other implementations may send statuses without our trailer."""
    messages, stubs = generated

    async def fetch(request: Any, _: Any) -> AsyncIterator[Any]:
        yield messages.FetchReply(layout=messages.Layout(size=5, version=1))
        yield messages.FetchReply()  # an event of a later release
        yield messages.FetchReply(segment=messages.Segment(root=request.blob.digest[-32:].encode()))

    async def roots(request: Any, context: Any) -> None:
        await context.abort(grpc.StatusCode.NOT_FOUND, request.repository)

    server = grpc.aio.server()
    stubs.add_SeederServicer_to_server(
        SimpleNamespace(
            Fetch=fetch,
            Prefetch=None,
            Read=None,
            Roots=roots,
            Manifest=None,
            CheckBlob=None,
            ResolveFile=None,
        ),
        server,
    )
    seeder = Address("127.0.0.1", server.add_insecure_port("127.0.0.1:0"))
    await server.start()
    async with SeederClient() as client:
        assert [reply async for reply in client.fetch(seeder, REQUEST)] == [
            LayoutEvent(size=5, version=1),
            SegmentEvent(index=0, root=BLOB.digest[-32:].encode()),
        ]
        with pytest.raises(Denied, match=REPOSITORY.name) as raised:
            await client.roots(seeder, BLOB, ANONYMOUS)
    assert raised.value.status == 404
    await server.stop(None)


def test_messages_need_no_grpc() -> None:
    """The codec can be imported where grpc is not installed, and idle nodes do not pay for it."""
    program = (
        "import sys, eagle_node.rpc.messages, eagle_node.rpc.client,"
        " eagle_node.rpc.server; assert not {'grpc', 'google.protobuf'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
