"""Without a cluster key anybody can be a member. Clients get the registry's answer all the same."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from eagle_node.common.errors import (
    Denied,
    DigestMismatch,
    EagleError,
    NoResponse,
    NoSpace,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.values import Digest, NodeId, digest_of
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.tracker.client import TrackerClient
from eagle_node.tracker.messages import Announcement, NodeInfo, PreheatTask, TaskBlob
from tests.hostile.liar import LIAR, Liar, lying_member
from tests.support import MIB, http, write
from tests.support.clients import Route
from tests.support.clients.containerd import containerd
from tests.support.images import MANIFEST_TYPE, files_image
from tests.support.node import EAGLE_NODE, ELECTED, Node, eagle_node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.process import run
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, traffic
from tests.support.site import scripted_site, site
from tests.support.waiting import until

NO_ROLES = (*ELECTED, "--exclude-role", "seeder,tracker")
MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "layers": []}).encode()
ERRORS = [
    *(Denied("a lie", status=status, code="DENIED") for status in (400, 401, 403, 404, 429, 503)),
    *(kind("a lie") for kind in (DigestMismatch, NoResponse, NoSpace, Unavailable, Unverifiable)),
]


@dataclass
class Victim:
    """A node whose only seeder and tracker is the liar."""

    origin: Origin
    node: Node
    liar: Liar

    def add_manifest(self, tag: str) -> str:
        digest = digest_of(MANIFEST)
        for reference in (tag, digest):
            self.origin.add_manifest(reference, MANIFEST)
            self.origin.always(reference, Behaviour(headers={"Docker-Content-Digest": digest}))
        return digest

    async def assert_manifest(self, reference: str) -> None:
        for method in ("HEAD", "GET"):
            answer = await http.request(method, manifest_url(self.node, reference))
            assert answer.headers["Docker-Content-Digest"] == digest_of(MANIFEST)
            assert answer.headers["Content-Type"] == MANIFEST_TYPE
            assert "Warning" not in answer.headers
        assert answer.body == MANIFEST


@pytest.fixture
async def victim(tmp_path: Path) -> AsyncIterator[Victim]:
    async with scripted_site(tmp_path) as here:
        node = await here.node("victim", *NO_ROLES)
        async with lying_member(tmp_path / "liar", node) as liar:
            yield Victim(here.registry, node, liar)
        assert "Traceback" not in node.log()


async def test_a_false_manifest_is_not_served(victim: Victim) -> None:
    digest = victim.add_manifest("latest")
    await victim.assert_manifest("latest")
    await victim.assert_manifest(digest)
    assert victim.liar.asked["manifest"]


async def test_a_true_manifest_is_shared_and_the_registry_answers_only_heads(
    victim: Victim,
) -> None:
    victim.add_manifest("latest")
    victim.liar.manifest_body = MANIFEST
    await victim.assert_manifest("latest")
    assert set(victim.origin.methods) == {"HEAD"}


async def test_no_error_of_the_member_reaches_a_client(victim: Victim) -> None:
    error: EagleError
    for number, error in enumerate(ERRORS):
        victim.liar.error = error
        victim.add_manifest(f"tag-{number}")
        await victim.assert_manifest(f"tag-{number}")
        await pull_blob(victim.node, victim.origin.add_random(1000, seed=number))
    assert victim.liar.asked["fetch"] == len(ERRORS)
    assert (await victim.node.status())["registries"]["unavailable"] == []


async def test_false_bytes_of_any_size_are_not_served(victim: Victim) -> None:
    sizes = [(1000, 0), (1000, 999), (1000, 1000), (1000, 1001), (3 * MIB, 3 * MIB)]
    for number, (size, false_size) in enumerate(sizes):
        victim.liar.asked.clear()
        victim.liar.content = bytes(false_size)
        digest = victim.origin.add_random(size, seed=number)
        await asyncio.gather(*(pull_blob(victim.node, digest) for _ in range(3)))
        assert victim.liar.asked["fetch"]
        assert bool(victim.liar.asked["transfer"]) == (size == false_size)
        assert victim.origin.sent(digest) == size


async def test_true_bytes_are_shared(victim: Victim) -> None:
    digest = victim.origin.add_random(3 * MIB)
    victim.liar.content = victim.origin.content(digest)
    await pull_blob(victim.node, digest)
    assert not victim.origin.gets(digest)


async def test_a_range_comes_from_the_registry(victim: Victim) -> None:
    digest = victim.origin.add_random(3 * MIB)
    answer = await http.get(blob_url(victim.node, digest), headers={"Range": "bytes=70000-70099"})
    assert answer.body == victim.origin.content(digest)[70_000:70_100]


@pytest.mark.parametrize("status", [401, 404])
async def test_the_members_permission_opens_nothing(victim: Victim, status: int) -> None:
    """It has the right bytes, but the registry refuses them."""
    victim.liar.manifest_body = MANIFEST
    blob = digest_of(victim.liar.content)
    for url, digest in ((blob_url, blob), (manifest_url, digest_of(MANIFEST))):
        victim.origin.always(digest, Behaviour(status=status))
        for method in ("HEAD", "GET"):
            assert (await http.request(method, url(victim.node, digest))).status == status


@pytest.mark.slow
async def test_a_member_that_stalls_for_ever_is_given_up(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        node = await here.node("victim", *NO_ROLES, "--source-timeout=0.3")
        async with lying_member(tmp_path / "liar", node) as liar:
            liar.is_stalling = True
            await pull_blob(node, here.registry.add_random(len(liar.content)))
            assert liar.asked["fetch"]


async def test_the_member_does_not_say_what_a_url_means(victim: Victim, tmp_path: Path) -> None:
    digest = victim.origin.add(b"the file")
    command = ["get", f"https://{NAME}/files/{digest}", "-o", str(tmp_path / "file")]
    await run([*EAGLE_NODE, *command, "--proxy", victim.node.proxy_url])
    assert (tmp_path / "file").read_bytes() == b"the file"


async def test_jobs_settings_and_trackers_of_the_member_do_not_count(victim: Victim) -> None:
    liar = victim.liar
    digest = victim.origin.add_random(1000)
    liar.task = _task(digest, (await victim.node.status())["node"]["id"])
    await until(lambda: _has_set(victim, "seeders", "7"), timeout=60)
    await pull_blob(
        victim.node, victim.origin.add_random(MIB), headers={"Authorization": "Basic x"}
    )
    announces = liar.asked["/v1/announce"]
    await until(lambda: liar.asked["/v1/announce"] > announces)
    assert (await victim.node.status())["cluster"]["settings"] == []
    assert not liar.asked["/v1/preheat-tasks/claim"]
    assert not victim.origin.gets(digest)
    assert liar.credentials == {ANONYMOUS}


async def _has_set(victim: Victim, key: str, value: str) -> bool:
    """Write a setting through raft, once the liar and the node are one cluster."""
    liar = victim.liar
    leader = (await victim.node.status())["cluster"]["leader"]
    if leader is None or liar.cluster.state is None or liar.cluster.state.leader != leader:
        return False
    try:
        await liar.cluster.set_setting(key, value)
    except Unavailable:
        return False
    return True


def _task(digest: str, target: str) -> PreheatTask:
    return PreheatTask(
        id=f"{LIAR}-1",
        registry=NAME,
        repository=REPOSITORY,
        blobs=(TaskBlob(digest=Digest(digest), size=1000),),
        targets=(NodeId(target),),
    )


async def test_a_job_at_a_configured_tracker_runs_without_the_nodes_login(tmp_path: Path) -> None:
    """The tracker is trusted, but without a key it takes jobs from anybody."""
    login = write(tmp_path / "login.json", json.dumps({"auths": {NAME: {"auth": "YTpi"}}}))
    async with scripted_site(tmp_path, f"--docker-config={login}", "--announce-interval=1") as here:
        node = await here.node("node")
        digest = here.registry.add_random(1000)
        challenge = {"WWW-Authenticate": 'Basic realm="r"'}
        here.registry.always(digest, Behaviour(status=401, headers=challenge))
        task = _task(digest, (await node.status())["node"]["id"])
        async with TrackerClient([node.tracker_url]) as tracker:

            async def has_ended() -> bool:
                await tracker.announce(
                    Announcement(node=NodeInfo(node_id=LIAR, host="127.0.0.1", port=9))
                )
                return any(each.ended for each in (await tracker.add_task(task)).reports.values())

            await until(has_ended)
        assert set(here.registry.authorizations) == {None}


async def test_containerd_gets_the_right_image_beside_a_seeder_with_another_registry(
    tmp_path: Path,
) -> None:
    """The seeder is an unchanged node. It passes on false segments whose hashes agree."""
    image = files_image(tmp_path / "image", (3 * MIB,))
    async with site(tmp_path, image=image) as here, scripted_origin() as false:
        layer = image.layers[0]
        false.add(image.content(layer).read_bytes())
        false.always(layer.digest, Behaviour(wrong=True, rate=2 * MIB))
        false.add_manifest("latest", MANIFEST)
        node = await here.node("victim", *NO_ROLES)
        flags = (
            "--role=auto,seeder,tracker",
            f"--join=127.0.0.1:{node.port('gossip')}",
        )
        await here.enter(eagle_node(tmp_path / "other", *false.flags, *flags))
        await node.until_status(lambda status: len(status["cluster"]["members"]) == 2)
        await node.until_logged("tracker reachable again")
        route = Route(name=NAME, mirror=node.proxy_address)
        client = await here.enter(containerd(tmp_path / "containerd", route))
        await client.fetch(f"{NAME}/{REPOSITORY}:latest")
        assert {blob.digest for blob in image.blobs} <= client.stored()
        assert (await traffic(node))["peer_download_bytes"] > MIB


async def test_status_and_log_say_that_there_is_no_key(victim: Victim) -> None:
    line = "no cluster key: any host can join"
    assert line in (await run([*EAGLE_NODE, "status", "--api", victim.node.api_url])).stdout
    assert victim.node.log().count(line) == 1
