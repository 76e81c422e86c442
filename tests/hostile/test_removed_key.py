"""A member has lied, and its key is removed. Nothing of it stays: no connection and no answer."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.common.errors import Unreachable
from eagle_node.common.net import parse_address
from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from eagle_node.peer.client import SeederClient
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import load_key_file, new_key, replace_key_file
from tests.support import MIB, http
from tests.support.hub import Hub, running_hub
from tests.support.node import Node, cluster_key, eagle_node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob
from tests.support.site import scripted_site
from tests.support.waiting import until

TRUE = {"weights.bin": b"true" * 1000, "config.json": b"true"}
FALSE = {"weights.bin": b"lies" * 1000, "config.json": b"lies"}
MODEL = "org/model"
LOGIN = {"Authorization": "Bearer mine"}


@dataclass
class Cluster:
    """A node, and its seeder, which is given other servers under the names of the true ones."""

    node: Node
    seeder: Node
    key_file: Path
    origin: Origin
    false_origin: Origin
    hub: Hub
    false_hub: Hub

    async def remove_key(self, *, while_stopped: bool = False) -> None:
        if while_stopped:
            await self.node.terminate()
        await replace_key(self.node, self.key_file, is_running=not while_stopped)

    def add_model(self, false_files: dict[str, bytes]) -> str:
        """Both hubs have the same commit, with different files."""
        commit = self.hub.commit(MODEL, TRUE)
        false_commit = self.false_hub.commit(MODEL, false_files)
        repository = self.false_hub.repositories[MODEL]
        repository.commits[commit] = repository.commits[false_commit]
        repository.branches["main"] = commit
        return commit

    async def model_file(self, revision: str, path: str) -> http.Response:
        return await http.get(f"{self.node.proxy_url}/hf/{MODEL}/resolve/{revision}/{path}")

    async def digest_of_url(self, name: str) -> str | None:
        url = f"{self.node.proxy_url}/eagle/v1/resolve?url=https://{NAME}/manifests/{name}"
        answer = await http.request("POST", url, headers={"X-Eagle-Node": "1"})
        digest: str | None = json.loads(answer.body.splitlines()[-1]).get("digest")
        return digest


async def replace_key(node: Node, key_file: Path, *, is_running: bool = True) -> None:
    replace_key_file(key_file, new_key())
    if not is_running:
        await node.start()
    await node.until_logged("this node forgets what other nodes have said")


def _hub_flags(hub: Hub) -> tuple[str, ...]:
    return *hub.flags, "--registry", f"hub.test={hub.url}"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    common = ("--registry-retries=0", "--measure-bandwidth=false")
    shared_key = cluster_key(tmp_path / "seeder.key")
    own_key = cluster_key(tmp_path / "node.key")
    replace_key_file(tmp_path / "node.key", load_key_file(tmp_path / "seeder.key"))
    async with (
        scripted_site(tmp_path, *common) as here,
        scripted_origin() as false_origin,
        running_hub() as hub,
        running_hub() as false_hub,
    ):
        flags = (*common, *shared_key, *false_origin.flags, *_hub_flags(false_hub))
        seeder = await here.enter(eagle_node(tmp_path / "seeder", *flags))
        node = await here.node("node", *own_key, *seeder.pins, *_hub_flags(hub))
        key_file = tmp_path / "node.key"
        yield Cluster(node, seeder, key_file, here.registry, false_origin, hub, false_hub)
        assert "Traceback" not in node.log()


@pytest.mark.parametrize("while_stopped", [False, True])
async def test_no_answer_of_a_member_outlives_its_key(
    cluster: Cluster, while_stopped: bool
) -> None:
    node = cluster.node
    origin = cluster.origin
    false_origin = cluster.false_origin
    commit = cluster.add_model(FALSE)
    false_origin.add_manifest("latest", b"lies")
    origin.add_manifest("latest", b"true")
    private = false_origin.add(b"a private blob")
    origin.always(private, Behaviour(status=403))
    refused = origin.add(b"a public blob")
    large = origin.add_random(8 * MIB)
    false_origin.add(origin.content(large))
    false_origin.always(large, Behaviour(wrong=True))

    async def first_bytes() -> bytes:
        return (await http.get(blob_url(node, large), headers={"Range": "bytes=0-99"})).body

    assert (await http.get(manifest_url(node, "latest"))).body == b"lies"
    assert (await http.get(blob_url(node, private))).status == 200
    assert (await http.request("HEAD", blob_url(node, refused))).status == 404
    assert await cluster.digest_of_url("latest") == digest_of(b"lies")
    assert await first_bytes() != origin.content(large)[:100]
    for path, content in FALSE.items():
        assert (await cluster.model_file("main", path)).body == content

    await cluster.remove_key(while_stopped=while_stopped)
    asked = len(false_origin.requests)

    for name in ("latest", private):
        origin.always(name, Behaviour(status=503))
    cluster.hub.status = 503
    assert (await http.get(manifest_url(node, "latest"))).status == 502
    assert (await http.get(blob_url(node, private))).status == 502
    assert await cluster.digest_of_url("latest") is None
    for revision in ("main", commit):
        assert (await cluster.model_file(revision, "config.json")).status == 502

    origin.always("latest", Behaviour())
    cluster.hub.status = 0
    assert (await http.get(manifest_url(node, "latest"), headers=LOGIN)).body == b"true"
    await pull_blob(node, refused)
    assert await cluster.digest_of_url("latest") == digest_of(b"true")
    assert await first_bytes() == origin.content(large)[:100]
    for revision in (commit, "main"):
        for path, content in TRUE.items():
            assert (await cluster.model_file(revision, path)).body == content
    assert len(false_origin.requests) == asked


async def test_what_a_digest_has_proved_stays(cluster: Cluster) -> None:
    digest = cluster.origin.add_random(MIB)
    cluster.false_origin.add(cluster.origin.content(digest))
    await pull_blob(cluster.node, digest)
    await cluster.node.until_cached(1)
    await cluster.remove_key()
    await pull_blob(cluster.node, digest)
    assert not cluster.origin.gets(digest)


@pytest.mark.parametrize("path", TRUE)
async def test_the_hubs_answer_about_a_file_corrects_a_members_list(
    cluster: Cluster, path: str
) -> None:
    """The member is gone, but its key stays. The false file is the largest, which is asked for."""
    false = {path: b"lies" * 2000}
    commit = cluster.add_model(TRUE | false)
    assert (await cluster.model_file(commit, path)).body == false[path]
    await cluster.seeder.kill()
    await cluster.node.restart()
    for revision in (commit, "main"):
        assert (await cluster.model_file(revision, path)).body == TRUE[path]


async def test_running_calls_to_a_former_seeder_and_tracker_end(tmp_path: Path) -> None:
    """The other end sends nothing, and would keep them open for ever."""
    key = cluster_key(tmp_path / "key")
    tls = NodeIdentity(load_key_file(tmp_path / "key")).ssl_context(server=True)
    running: dict[str, asyncio.Transport] = {}

    async def stall(request: web.Request) -> web.StreamResponse:
        assert request.transport is not None
        running[request.path] = request.transport
        response = web.StreamResponse()
        await response.prepare(request)
        while request.path != "/v1/announce":
            await response.write(b'{"type": "Heartbeat", "is_queued": true}\n')
            await asyncio.sleep(0.2)
        await former.closing.wait()
        return response

    async with scripted_origin(stall, tls=tls) as former, scripted_site(tmp_path) as here:
        here.registry.add_manifest("latest", b"true")
        pins = ("--role=proxy,peer", f"--seeder={former.host}", f"--tracker={former.url}")
        node = await here.node("node", *key, *pins)
        async with background(http.get(manifest_url(node, "latest")), name="pull") as pull:
            await until(lambda: len(running) >= 2, what="a call of each kind")
            before = list(running.values())
            await replace_key(node, tmp_path / "key")
            assert (await pull).body == b"true"
        await until(lambda: all(each.is_closing() for each in before))


async def test_a_running_response_to_a_former_member_ends(tmp_path: Path) -> None:
    async def never(_: web.Request) -> web.StreamResponse:
        await origin.closing.wait()
        return web.Response()

    key = cluster_key(tmp_path / "key")
    former = NodeIdentity(load_key_file(tmp_path / "key"))
    blob = BlobRef(Repository(NAME, REPOSITORY), digest_of(b"blob"))
    async with (
        scripted_origin(never) as origin,
        eagle_node(tmp_path / "node", *key, *origin.flags, "--registry-timeout=3600") as node,
        SeederClient(identity=former) as client,
    ):
        call = client.check_blob(parse_address(node.seeder_address), blob, ANONYMOUS)
        async with background(call, name="call") as running:
            await until(lambda: origin.requests, what="the request to the registry")
            await replace_key(node, tmp_path / "key")
            with pytest.raises(Unreachable, match="closed"):
                await running
