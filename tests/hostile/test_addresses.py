"""Server-side request forgery: other hosts cannot make a node connect to its local services."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path

from eagle_node.common.errors import EagleError
from eagle_node.common.net import parse_address
from eagle_node.common.values import NodeId, digest_of
from eagle_node.peer.client import SeederClient
from eagle_node.peer.protocol import (
    BlobName,
    Call,
    CheckCall,
    FetchCall,
    HubCall,
    ManifestCall,
    PrefetchBlob,
    PrefetchCall,
    ResolveCall,
)
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.tracker.messages import NodeInfo
from tests.support import http
from tests.support.netns import network
from tests.support.node import eagle_node
from tests.support.origin import Behaviour, scripted_origin
from tests.support.pulls import blob_url, pull_blob, refusal
from tests.support.site import scripted_site

DIGEST = digest_of(b"local")
SPELLED = [
    *("127.0.0.1", "localhost", "127.1", "0x7f000001", "2130706433", "0.0.0.0"),
    *("[::ffff:127.0.0.1]", "[::ffff:7f00:1]"),
]
REDIRECT = (307, "Location", "http://{local}/x")
REALM = (401, "WWW-Authenticate", 'Bearer realm="http://{local}/token",service="s"')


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
    async with (
        network(["node", "client"]) as net,
        scripted_origin(namespace=net["node"].namespace) as local,
    ):
        place, client = net["node"], net["client"].namespace
        flags = ("--proxy-listen", f"{place.address}:14302", "--allow-connect", "any")
        get = partial(http.get, namespace=client, proxy=f"http://{place.address}:14302")
        async with eagle_node(tmp_path, *flags, on=place) as node:
            for target in (f"{name}:{local.port}" for name in SPELLED):
                assert (await get(f"http://{target}/")).status in (403, 502), target
                assert await _connected((place.address, 14302), client, target) in (400, 403)
            assert (await get(f"http://{node.seeder_address}/")).status == 403
            assert local.requests == []
            assert (await get(f"http://{place.address}:{local.port}/v2/")).body == b"{}"


async def test_a_tracker_replaces_a_false_address_with_the_source_address(tmp_path: Path) -> None:
    async with network(["a", "b"]) as net, eagle_node(tmp_path, on=net["a"]) as node:
        url, caller = f"{node.tracker_url}/v1", net["b"]
        named = (caller.address, "127.0.0.1", "::1", "0.0.0.0", "224.0.0.1", "10.77.9.9")
        for number, address in enumerate(named):
            sender = {"node_id": f"{number:032x}", "host": address, "port": 22}
            sent = {"node": sender, "replaces_all": True, "blobs": [{"digest": DIGEST, "size": 5}]}
            answer = await http.request(
                "POST", f"{url}/announce", json=sent, namespace=caller.namespace
            )
            assert answer.status == 200
        holders = await http.get_json(f"{url}/holders/{DIGEST}", namespace=caller.namespace)
        assert {each["peer"]["host"] for each in holders} == {caller.address}
        asked = {"node": sender | {"node_id": "f" * 32}, "digest": DIGEST, "size": 5}
        await http.request("POST", f"{url}/plan", json=asked, namespace=caller.namespace)
        nodes = await http.get_json(f"{url}/nodes", namespace=caller.namespace)
        assert [each["host"] for each in nodes if each["node_id"] == "f" * 32] == [caller.address]


async def test_redirects_and_token_realms_cannot_point_to_local_services(tmp_path: Path) -> None:
    async with (
        network(["node", "registry"]) as net,
        scripted_origin(namespace=net["node"].namespace) as local,
        scripted_origin(namespace=net["registry"].namespace) as registry,
    ):
        place = net["node"]
        url = f"http://{net['registry'].address}:{registry.port}"
        async with eagle_node(tmp_path, *("--registry", f"there={url}"), on=place) as node:

            async def pull(repository: str, head: tuple[int, str, str], where: str) -> int:
                """The status of a blob's GET, while the registry answers with ``head``."""
                status, name, value = head
                headers = {name: value.format(local=f"{where}:{local.port}")}
                registry.always(DIGEST, Behaviour(status=status, headers=headers))
                blob = blob_url(node, DIGEST, repository=repository, ns="there")
                return (await http.get(blob, namespace=place.namespace)).status

            for number, (head, name) in enumerate(product((REDIRECT, REALM), SPELLED)):
                assert await pull(f"team/app{number}", head, name) in (403, 502)
                assert any(f"team/app{number}/" in each.path for each in registry.requests)
            assert local.requests == []
            for number, head in enumerate((REDIRECT, REALM)):
                await pull(f"team/other{number}", head, place.address)
            assert {each.path.partition("?")[0] for each in local.requests} == {"/x", "/token"}


def _calls(registry: str) -> Iterator[Call]:
    """Each call to a seeder that names a server."""
    blob = BlobName(registry=registry, repository="a/b", digest=DIGEST)
    file = BlobName(registry=registry, url_path="/file", digest=DIGEST)
    node = NodeInfo(node_id=NodeId("f" * 32), host="127.0.0.1", port=9)
    for name in (blob, file):
        yield CheckCall(blob=name)
        yield FetchCall(blob=name, node=node)
        yield FetchCall(blob=name, node=node, stop=1)
    yield PrefetchCall(registry=registry, repository="a/b", blobs=(PrefetchBlob(DIGEST, 5),))
    yield ManifestCall(registry=registry, repository="a/b", reference="latest")
    yield HubCall(registry=registry, path="/api/models/a/b")
    yield ResolveCall(registry=registry, url_path="/file")


async def test_other_nodes_cannot_probe_a_seeders_local_ports(tmp_path: Path) -> None:
    async with scripted_origin() as local, eagle_node(tmp_path) as node, SeederClient() as client:
        seeder = parse_address(node.seeder_address)
        for host in ("127.0.0.1", "localhost", "sub.localhost"):
            for call in _calls(f"{host}:{local.port}"):
                with suppress(EagleError):
                    async for _ in client.stream(seeder, call, ANONYMOUS):
                        pass
        assert "is a loopback, link-local or metadata address" in node.log()
        assert local.requests == []


async def test_registries_that_are_not_configured_can_be_refused(tmp_path: Path) -> None:
    """``ns`` is a look-up key: the origin's own address is no registry's name here."""
    async with scripted_site(tmp_path, "--only-configured-registries") as here:
        node, digest = await here.node("a"), here.registry.add(b"local")
        for name in (here.registry.host, "169.254.169.254", "other.test"):
            assert "not configured" in await refusal(blob_url(node, digest, ns=name), status=404)
        assert here.registry.requests == []
        await pull_blob(node, digest)
        assert not re.search(r"ERROR|WARNING.*(not configured|other\.test)", node.log())
