"""What every kind of origin does. `kinds` has the servers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

import pytest
import pytest_asyncio

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.config.values import RegistryConfig
from eagle_node.hub.upstream import HubUpstream
from eagle_node.peer.protocol import BlobName
from eagle_node.peer.server import Caller
from eagle_node.registry.credentials import ANONYMOUS, Credentials, client_credentials
from eagle_node.registry.responses import RequestedRange, chunks_of
from eagle_node.upstream.interface import Name
from eagle_node.upstream.upstreams import Upstreams
from tests.integration.registry.builders import CONTENT, client_for, joined
from tests.integration.upstream.kinds import ABSENT, DIGEST, KINDS, OWNER, Server

pytestmark = pytest.mark.asyncio(loop_scope="module")
RIGHT = client_credentials(OWNER.header)
WRONG = client_credentials(replace(OWNER, password="wrong").header)
SIZE = len(CONTENT)
WHOLE = RequestedRange()


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=KINDS)
async def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Server]:
    async with KINDS[request.param](tmp_path_factory.mktemp(request.param)) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def upstreams(server: Server) -> AsyncIterator[Upstreams]:
    async with client_for(server.config) as client:
        yield Upstreams(client, HubUpstream(client))


async def read(upstreams: Upstreams, name: Name, credentials: Credentials = RIGHT) -> bytes:
    async with upstreams.source(name, credentials)(WHOLE) as stream:
        return await joined(chunks_of(stream.read_into))


def requests(
    upstreams: Upstreams, server: Server, credentials: Credentials
) -> list[Callable[[], Awaitable[object]]]:
    """All ways to learn something about the content."""
    return [
        lambda: upstreams.of(server.file).resolve(server.file, credentials),
        lambda: upstreams.check_blob(server.blob, credentials),
        lambda: read(upstreams, server.blob, credentials),
        lambda: read(upstreams, server.file, credentials),
    ]


async def test_a_name_is_served_by_its_own_kind(
    upstreams: Upstreams, server: Server, request: pytest.FixtureRequest
) -> None:
    """Its key in `KINDS` is the name of its module."""
    kind = request.node.callspec.params["server"]
    assert type(upstreams.of(server.blob)).__name__.lower() == f"{kind}upstream"


async def test_a_url_resolves_to_its_size_and_to_something_that_tells_a_change(
    upstreams: Upstreams, server: Server
) -> None:
    kind = upstreams.of(server.file)
    state = await kind.resolve(server.file, RIGHT)
    assert state.size == SIZE
    assert state.digest in (None, DIGEST)
    assert state.validator
    assert await kind.resolve(server.file, RIGHT) == state


async def test_a_permission_is_fresh_and_has_the_size(upstreams: Upstreams, server: Server) -> None:
    permission = await upstreams.check_blob(server.blob, RIGHT)
    assert (permission.size, permission.age_s, permission.stale) == (SIZE, 0, False)


async def test_a_url_and_its_blob_have_the_same_bytes(upstreams: Upstreams, server: Server) -> None:
    for name in (server.file, server.blob, server.file.blob(DIGEST)):
        assert await read(upstreams, name) == CONTENT


@pytest.mark.parametrize(
    ("start", "stop"), [(0, None), (0, 1), (0, SIZE), (5, 70_000), (9, None), (SIZE - 1, SIZE)]
)
async def test_a_range_comes_with_the_size_of_the_whole(
    upstreams: Upstreams, server: Server, start: int, stop: int | None
) -> None:
    async with upstreams.source(server.blob, RIGHT)(RequestedRange(start, stop)) as stream:
        assert stream.size == SIZE
        expected = CONTENT if stream.ignores_range else CONTENT[start:stop]
        assert await joined(chunks_of(stream.read_into)) == expected


async def test_a_stream_that_is_left_unread_disturbs_no_other(
    upstreams: Upstreams, server: Server
) -> None:
    for _ in range(3):
        async with upstreams.source(server.blob, RIGHT)(RequestedRange(7)):
            pass
    assert await read(upstreams, server.blob) == CONTENT


@pytest.mark.parametrize("credentials", [ANONYMOUS, WRONG], ids=["anonymous", "wrong password"])
async def test_a_client_is_denied_also_after_the_owner_was_served(
    upstreams: Upstreams, server: Server, credentials: Credentials
) -> None:
    await read(upstreams, server.blob)
    for request in requests(upstreams, server, credentials):
        with pytest.raises(Denied) as raised:
            await request()
        assert raised.value.status in (401, 403)


async def test_what_the_origin_lacks_is_denied_with_404(
    upstreams: Upstreams, server: Server
) -> None:
    absent = Server(
        config=server.config,
        blob=server.absent.blob(ABSENT),
        file=server.absent,
        absent=server.file,
    )
    for request in requests(upstreams, absent, RIGHT):
        with pytest.raises(Denied) as raised:
            await request()
        assert raised.value.status == 404


async def test_an_origin_that_is_down_is_unavailable(server: Server) -> None:
    async with client_for(
        RegistryConfig(name=server.config.name, url="http://127.0.0.1:1")
    ) as down:
        for request in requests(Upstreams(down, HubUpstream(down)), server, RIGHT):
            with pytest.raises(Unavailable):
                await request()


async def test_a_blob_has_the_same_origin_on_the_node_that_is_called(
    upstreams: Upstreams, server: Server
) -> None:
    at_seeder = Caller("192.0.2.7").blob(BlobName.of(server.blob))
    assert upstreams.origins(at_seeder) == upstreams.origins(server.blob) != ()
    assert await read(upstreams, at_seeder) == CONTENT


async def test_the_permission_of_another_server_opens_no_copy(
    upstreams: Upstreams, server: Server
) -> None:
    kind = upstreams.of(server.blob)
    assert kind.origin(server.blob, "other.test") not in upstreams.origins(server.blob)


async def test_a_url_that_only_claims_a_digest_is_of_another_origin(
    upstreams: Upstreams, server: Server
) -> None:
    """Otherwise the owner of any file on a server could read all cached ones of that server."""
    claim = server.absent.blob(DIGEST)
    assert not set(upstreams.origins(claim)) & set(upstreams.origins(server.blob))
