"""Server-side request forgery: other hosts cannot make a node connect to its local services."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.values import digest_of
from eagle_node.rpc.messages import message, methods
from tests.support import http
from tests.support.netns import Host, network
from tests.support.node import eagle_node

DIGEST = digest_of(b"local")
SPELLED = [
    *("127.0.0.1", "localhost", "127.1", "0x7f000001", "2130706433", "0.0.0.0"),
    *("[::ffff:127.0.0.1]", "[::ffff:7f00:1]"),
]
REDIRECT = "307 Temporary Redirect\r\nLocation: http://{local}/x"
REALM = '401 Unauthorized\r\nWWW-Authenticate: Bearer realm="http://{local}/token",service="s"'


@dataclass(slots=True)
class Service:
    """A tiny web server, and the request lines that it has had."""

    port: int
    head: str = "200 OK"
    """Status and further headers of each answer."""
    asked: list[str] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One request."""
        self.asked.append((await reader.readline()).decode())
        await reader.readuntil(b"\r\n\r\n")
        body = "" if self.asked[-1].startswith("HEAD") else "local"
        head = f"HTTP/1.1 {self.head}\r\nContent-Length: 5\r\nConnection: close\r\n\r\n"
        writer.write((head + body).encode())
        await writer.drain()
        writer.close()


@asynccontextmanager
async def service(host: Host | None = None) -> AsyncIterator[Service]:
    """On all IPv4 addresses of a host; on this machine's loopback without one."""
    with http.entered(host.namespace if host else None):
        listener = socket.create_server(("0.0.0.0" if host else "127.0.0.1", 0))
    made = Service(listener.getsockname()[1])
    async with await asyncio.start_server(made.serve, sock=listener):
        yield made


async def _got(url: str, namespace: str, *, proxy: str | None = None) -> tuple[int, bytes]:
    """Status and body of a GET from a host."""
    async with http.client(namespace=namespace) as client, client.get(url, proxy=proxy) as answer:
        return answer.status, await answer.read()


async def _connected(proxy: tuple[str, int], namespace: str, target: str) -> int:
    """The status of a CONNECT."""
    with http.entered(namespace):
        made = socket.create_connection(proxy, 10)
    reader, writer = await asyncio.open_connection(sock=made)
    writer.write(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
    status = int((await reader.readline()).split()[1])
    writer.close()
    return status


async def test_remote_clients_cannot_reach_local_services(tmp_path: Path) -> None:
    """This holds for plain HTTP and for tunnels. Local clients can reach them."""
    async with network(["node", "client"]) as net, service(net["node"]) as local:
        place, client = net["node"], net["client"].namespace
        with http.entered(place.namespace), socket.create_server((place.address, 0)) as probe:
            port = probe.getsockname()[1]
        proxy = f"http://{place.address}:{port}"
        async with eagle_node(
            tmp_path,
            *("--proxy-listen", f"{place.address}:{port}", "--allow-connect", "any"),
            on=place,
        ) as node:
            for name in SPELLED:
                status, _ = await _got(f"http://{name}:{local.port}/", client, proxy=proxy)
                assert status in (403, 502), name
                target = f"{name}:{local.port}"
                assert await _connected((place.address, port), client, target) in (400, 403)
            assert (await _got(f"http://{node.metainfo}/", client, proxy=proxy))[0] == 403
            assert local.asked == []
            reached = f"http://{place.address}:{local.port}/"
            assert await _got(reached, client, proxy=proxy) == (200, b"local")


async def test_a_tracker_replaces_a_false_address_with_the_source_address(tmp_path: Path) -> None:
    async with network(["tracker", "client"]) as net:
        place, caller = net["tracker"], net["client"]
        host, namespace = place.address, place.namespace
        async with (
            eagle_node(tmp_path, host=host, namespace=namespace) as node,
            http.client(namespace=caller.namespace) as session,
        ):
            named = (caller.address, "127.0.0.1", "::1", "0.0.0.0", "224.0.0.1", "10.77.9.9")
            for number, address in enumerate(named):
                sender = {"node_id": f"{number:032x}", "host": address, "port": 22}
                held = [{"digest": DIGEST, "size": 5}]
                announcement = {"node": sender, "replaces_all": True, "blobs": held}
                async with session.post(
                    f"{node.tracker_url}/v1/announce", json=announcement
                ) as answer:
                    assert answer.status == 200
            url = f"{node.tracker_url}/v1/holders/{DIGEST}"
            holders = await http.get_json(url, namespace=caller.namespace)
            assert {each["peer"]["host"] for each in holders} == {caller.address}


async def test_redirects_and_token_realms_cannot_point_to_local_services(tmp_path: Path) -> None:
    async with (
        network(["node", "registry"]) as net,
        service(net["node"]) as local,
        service(net["registry"]) as registry,
    ):
        place = net["node"]
        url = f"http://{net['registry'].address}:{registry.port}"
        async with eagle_node(tmp_path, *("--registry", f"there={url}"), on=place) as node:

            async def pull(repository: str, head: str, where: str) -> int:
                """The status of a blob's GET, while the registry answers so."""
                registry.head = head.format(local=f"{where}:{local.port}")
                blob = f"{node.proxy_url}/v2/{repository}/blobs/{DIGEST}?ns=there"
                return (await _got(blob, place.namespace))[0]

            for number, (head, name) in enumerate(product((REDIRECT, REALM), SPELLED)):
                assert await pull(f"team/app{number}", head, name) in (403, 502)
                assert f"team/app{number}/" in registry.asked[-1]
            assert local.asked == []
            for number, head in enumerate((REDIRECT, REALM)):
                await pull(f"team/other{number}", head, place.address)
            assert {each.split("?")[0].split()[1] for each in local.asked} == {"/x", "/token"}


def _calls(registry: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Each call to a seeder that names a server."""
    about = {"registry": registry, "repository": "a/b"}
    blob = {**about, "digest": DIGEST}
    yield "GetMetaInfo", {"url": f"https://{registry}/v2/a/b/blobs/{DIGEST}"}
    yield "CheckBlob", blob
    yield "Manifest", {**about, "reference": "latest"}
    yield "Fetch", {"blob": blob, "layout_version": LAYOUT_VERSION}
    yield "Read", {"blob": blob, "stop": 1}
    yield "Prefetch", {**about, "blobs": [{"digest": DIGEST, "size": 5}]}
    yield "ResolveFile", {"registry": registry, "url_path": "/file"}


async def test_other_nodes_cannot_probe_a_seeders_local_ports(tmp_path: Path) -> None:
    async with service() as local, eagle_node(tmp_path) as node:
        async with grpc.aio.insecure_channel(node.metainfo) as channel:
            for name in ("127.0.0.1", "localhost", "sub.localhost"):
                for called, fields in _calls(f"{name}:{local.port}"):
                    method = methods()[called]
                    request = message(method.request, **fields).SerializeToString()
                    with suppress(grpc.aio.AioRpcError):
                        async for _ in channel.unary_stream(method.path)(request):
                            pass
        assert "is a loopback, link-local or metadata address" in node.log()
        assert local.asked == []
