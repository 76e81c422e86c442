"""Invalid requests and garbage on every port: the node refuses them and goes on."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from yarl import URL

from tests.support import MIB, http
from tests.support.origin import NAME
from tests.support.pulls import blob_url, pull_blob, refusal, traffic
from tests.support.site import Pair, pair

pytestmark = pytest.mark.asyncio(loop_scope="module")

DIGEST = "sha256:" + "0" * 64


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    """The nodes still work after all tests, and have logged no client's mistake as a warning."""
    async with pair(tmp_path_factory.mktemp("pair"), "--only-configured-registries") as made:
        yield made
        await pull_blob(made.seeder, made.origin.add_random(MIB, seed=99))
        warnings = re.findall(".*(?:WARNING|ERROR|CRITICAL).*", made.seeder.log())
        assert [line for line in warnings if "no --cluster-key-file" not in line] == []


@pytest.mark.parametrize(
    ("path", "status", "reason"),
    [
        (f"/v2/team/app/blobs/sha256:{'0' * 63}?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/blobs/sha256:{'G' * 64}?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/blobs/Sha512:{'0' * 128}?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/blobs/latest?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/manifests/sha256:12?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/manifests/{'x' * 200}?ns={NAME}", 404, "not a tag"),
        (f"/v2/Team/app/blobs/{DIGEST}?ns={NAME}", 400, "not a repository name"),
        (f"/v2/team//app/blobs/{DIGEST}?ns={NAME}", 400, "empty or a relative element"),
        (f"/v2/../../etc/passwd?ns={NAME}", 400, "relative element"),
        (f"/v2/team/%2e%2e/blobs/{DIGEST}?ns={NAME}", 400, "characters that no registry name"),
        (f"/v2/{'a' * 300}/blobs/{DIGEST}?ns={NAME}", 400, "longer than 255"),
        (f"/v2/{'a/' * 2000}blobs/{DIGEST}?ns={NAME}", 400, "longer than 2048"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=http://{NAME}", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns={NAME}/../x", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=user:pw@{NAME}", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns={NAME}:99999", 400, "port out of range"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=169.254.169.254", 404, "not configured"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=other.test", 404, "not configured"),
        (f"/v2/team/app/blobs/{DIGEST}?ns={NAME}", 404, "404"),
        ("/", 404, "not a registry endpoint"),
        ("/v1/_ping", 404, "not a registry endpoint"),
    ],
)
async def test_a_bad_target_is_an_oci_error(
    here: Pair, path: str, status: int, reason: str
) -> None:
    assert reason in await refusal(URL(here.seeder.proxy_url + path, encoded=True), status=status)


async def test_names_from_outside_are_never_dialled(here: Pair) -> None:
    """``ns`` is a look-up key: the origin's own address is no registry's name here."""
    digest, before = here.origin.add_random(1000), len(here.origin.requests)
    url = blob_url(here.seeder, digest, ns=here.origin.url.removeprefix("http://"))
    assert "not configured" in await refusal(url, status=404)
    assert len(here.origin.requests) == before


async def test_unfinished_requests_do_not_delay_a_client(here: Pair) -> None:
    node = here.seeder
    held = [await asyncio.open_connection(node.host, node.port("proxy")) for _ in range(200)]
    for _, writer in held:
        writer.write(b"GET /v2/ HTTP/1.1\r\nX: unfinished")
    await pull_blob(node, here.origin.add_random(MIB))
    for _, writer in held:
        writer.close()


def _garbage() -> list[bytes]:
    """Noise, silence, protocols of others, and beginnings of the right ones."""
    noise = random.Random(7)
    return [
        b"",
        b"\x00" * 70_000,
        noise.randbytes(100_000),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + noise.randbytes(300),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + noise.randbytes(5_000),
        b"\x13BitTorrent protocol" + noise.randbytes(48) + b"\xff" * 5_000,
        b"GET /announce?info_hash=%ff&port=-1&compact=x HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"POST /v1/announcement HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n{{{{{",
        b"GET /" + b"a" * 200_000 + b" HTTP/1.1\r\n\r\n",
        b"\r\n" * 10_000,
    ]


async def _send(host: str, port: int, data: bytes) -> None:
    """Send ``data``, and disconnect once the other side has had a moment to answer."""
    reader, writer = await asyncio.open_connection(host, port)
    with contextlib.suppress(ConnectionError, TimeoutError):
        writer.write(data)
        await writer.drain()
        async with asyncio.timeout(0.3):
            await reader.read()
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


async def test_nodes_pull_after_garbage_on_every_port(tmp_path: Path) -> None:
    async with pair(tmp_path) as here:
        node, digest = here.seeder, here.origin.add_random(3 * MIB)
        ports = map(node.port, ("proxy", "api", "seeder", "tracker", "torrent"))
        await asyncio.gather(
            *(_send(node.host, port, data) for port in ports for data in _garbage())
        )
        assert await http.answers(f"{node.api_url}/readyz")
        await pull_blob(here.child, digest)
        await pull_blob(node, digest)
        assert (await traffic(here.child))["registry_bytes"] == 0
        assert len(node.log().splitlines()) < 200
