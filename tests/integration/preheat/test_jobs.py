"""Images at nodes before anybody pulls them: real nodes, a real registry, the real command."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest

from eagle_node.api.client import ApiClient, ApiRefused
from eagle_node.api.schema import PreheatJob, decode
from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from eagle_node.preheat.jobs import MAX_HISTORY
from eagle_node.preheat.targets import ENDED
from eagle_node.registry.responses import OCI_INDEX
from tests.integration.cluster.hosts import Hosts
from tests.integration.content import documents
from tests.integration.tracker.support import tracker
from tests.support import MIB, http, write
from tests.support.fleet import fleet, until_converged
from tests.support.images import MANIFEST_TYPE, Image, many_layers_image, push, random_image
from tests.support.node import DEFAULT_PORT, EAGLE_NODE, UNMEASURED, Node, cluster_key, eagle_node
from tests.support.origin import NAME
from tests.support.process import CommandFailed, run, running
from tests.support.pulls import REPOSITORY, manifest_url, pull_blob, pull_image, until_traffic
from tests.support.registry import USER, Registry, free_port
from tests.support.site import Site, site
from tests.support.waiting import until, until_value

IMAGE = f"{NAME}/{REPOSITORY}:latest"
SLOW = ("--download-limit", "100KB")
"""The image takes more than a minute."""


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return many_layers_image(tmp_path / "image", count=4, size=8 << 20)


@pytest.fixture
async def here(tmp_path: Path, image: Image) -> AsyncIterator[Site[Registry]]:
    """Nodes ask for preheat tasks every four seconds, and expire after ten."""
    async with site(tmp_path, "--announce-interval", "5", image=image) as made:
        yield made


def command(node: Node, *arguments: str) -> list[str]:
    return [*EAGLE_NODE, "preheat", *arguments, "--api", node.api_url]


async def has_bytes(node: Node) -> bool:
    """Whether bytes of a job have arrived."""
    jobs = (await node.api("/v1/preheat"))["jobs"]
    return any(target["have_bytes"] for job in jobs for target in job["targets"])


def are_three_complete(holders: list[dict[str, object]]) -> bool:
    return [each["segments"] for each in holders] == [None] * 3


async def test_a_reinstalled_host_pulls_and_is_preheated_as_one_node(
    tmp_path: Path, image: Image
) -> None:
    """It has a new id at its old address."""
    key = cluster_key(tmp_path / "cluster.key")
    flags = ("--role=auto", DEFAULT_PORT, UNMEASURED, *key)
    async with site(tmp_path, *flags, image=image, hosts=["a", "b", "c"]) as here:
        first = await here.node("a")
        join = f"--join={first.host}"
        second = await here.node("b", join)
        host = await here.node("c", join, "--exclude-role=seeder,tracker")
        await until_converged(first, second, host, excluded=1)
        await pull_image(host, image)
        for node in (first, second):
            await node.until_holders(image.layers[0].digest, 2)
        await host.kill()
        shutil.rmtree(host.directory / "data")
        await host.start()
        await pull_image(host, image)
        assert f"node {host.host}" not in host.log(), "it was its own parent"
        done = await run(command(first, IMAGE, "--json"), namespace=first.namespace)
        assert [each.state for each in decode(done.stdout, PreheatJob).targets] == ["succeeded"] * 3
        assert "a copy" not in host.log(), "its raft has dialled the former id"
        await first.until_status(lambda status: len(status["cluster"]["members"]) == 3)


async def test_a_wave_after_a_preheat_asks_the_registry_for_no_blob(
    here: Site[Registry], image: Image
) -> None:
    """Every node has verified every blob when the command ends."""
    nodes = await here.nodes("a", "b", "c")
    url = f"{nodes[0].tracker_url}/v1/nodes"
    await until_value(partial(http.get_json, url), lambda known: len(known) == 3)
    job = decode((await run(command(nodes[1], IMAGE, "--json"))).stdout, PreheatJob)
    assert (job.state, job.digest, job.error) == ("succeeded", image.digest, "")
    assert (job.blobs, job.size_bytes) == (len(image.blobs), image.size)
    targets = [(each.state, each.have_bytes) for each in job.targets]
    assert targets == [("succeeded", image.size)] * 3
    for layer in image.layers:  # a node caches the count, also one that is too low
        await until_value(partial(nodes[0].holders, layer.digest), are_three_complete)
    async with ApiClient(nodes[2].api_url) as api:
        (row,) = (await until_value(api.images, lambda found: found.images[0].nodes == 3)).images
    assert (row.image, row.have_layers, row.layers, row.last_pulled_s) == (IMAGE, 4, 4, None)
    for node in nodes:
        await pull_image(node, image)
        await node.until_status(lambda now: now["traffic"]["served_from"]["cache"] >= image.size)
    assert await here.registry.blob_bytes() == {blob.digest: blob.size for blob in image.blobs}
    assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}


@pytest.mark.slow
async def test_preheat_and_get_use_the_callers_login(tmp_path: Path, image: Image) -> None:
    login = {"auths": {NAME: {"username": USER.user, "password": USER.password}}}
    logged_in = {"DOCKER_CONFIG": str(write(tmp_path / "me/config.json", json.dumps(login)).parent)}
    async with site(tmp_path, *cluster_key(tmp_path / "key"), image=image, auth=USER) as here:
        node = await here.node("a")
        get = [*EAGLE_NODE, "get", IMAGE, "--format=cache", f"--proxy={node.proxy_url}"]
        for argv in (get, command(node, IMAGE)):
            with pytest.raises(CommandFailed, match=f"docker login {NAME}"):
                await run(argv)
            await run(argv, env=logged_in)
        assert USER.password not in node.log() + json.dumps(await node.api("/v1/preheat"))
        await here.registry.process.kill()
        for reference in ("latest", image.digest):
            url = manifest_url(node, reference)
            accept = {"Accept": MANIFEST_TYPE}
            assert (await http.get(url, headers=accept)).status in (401, 502)
            await http.download(url, headers=accept | {"Authorization": USER.header})


@pytest.mark.parametrize("registry", [NAME, "docker.io"])
async def test_a_short_name_gets_only_the_login_for_the_nodes_default_registry(
    tmp_path: Path, image: Image, registry: str
) -> None:
    """The command cannot read the flags of the node."""
    login = {"auths": {registry: {"username": USER.user, "password": USER.password}}}
    logged_in = {"DOCKER_CONFIG": str(write(tmp_path / "me/config.json", json.dumps(login)).parent)}
    async with site(tmp_path, image=image, auth=USER) as here:
        node = await here.node("a", f"--default-registry={NAME}")
        with nullcontext() if registry == NAME else pytest.raises(CommandFailed, match="401"):
            await run(command(node, REPOSITORY), env=logged_in)


async def test_a_job_resumes_after_a_crash_of_its_node(here: Site[Registry], image: Image) -> None:
    """A cancelled job does not. Ctrl-C ends the command, not the job."""
    node, log = await here.node("a", *SLOW), here.directory / "log"
    async with running(command(node, IMAGE), log=log, ready=partial(has_bytes, node)) as child:
        child.signal(signal.SIGINT)
        assert await until(lambda: child.status) == 130
        assert "preheat job 1 continues" in child.log()
    await node.kill()
    await node.start()
    async with ApiClient(node.api_url) as api:
        assert (await api.preheat_job(1)).state in ("pending", "running")
        other = await api.preheat(IMAGE, platform="all")
        assert (await api.cancel_preheat(other.id)).state == "cancelled"
        with pytest.raises(ApiRefused, match="has ended: cancelled"):
            await api.cancel_preheat(other.id)
        await api.change("download-limit", "0")
        read = partial(api.preheat_job, 1)
        await until_value(read, lambda job: job.state == "succeeded", timeout=60)
        assert (await api.preheat_job(other.id)).state == "cancelled"
        assert (await api.blobs()).total == len(image.blobs)


async def test_a_node_ignores_forged_reports_about_itself(here: Site[Registry]) -> None:
    node = await here.node("a", *SLOW)
    async with ApiClient(node.api_url) as api:
        await api.preheat(IMAGE)
        await until(partial(has_bytes, node))
        (target,) = (job := await api.preheat_job(1)).targets
        report = {"blobs": job.blobs, "have_bytes": job.size_bytes, "ended": True}
        url = f"{node.tracker_url}/v1/preheat-tasks/claim"
        claim: dict[str, object] = {"node_id": target.node, "reports": []}
        (task,) = (await http.request("POST", url, json=claim)).json()
        claim["reports"] = [report | {"preheat_task": task["id"]}]
        assert (await http.request("POST", url, json=claim)).status == 200
        job = await until_value(partial(api.preheat_job, 1), lambda now: now.targets != (target,))
        assert job.state == "running"


async def test_a_new_job_waits_for_a_tracker(here: Site[Registry]) -> None:
    port = free_port()
    flags = ("--role", "proxy,peer,seeder", "--tracker", f"http://127.0.0.1:{port}")
    node = await here.node("a", *flags, "--log-level", "debug")
    async with ApiClient(node.api_url) as api:
        await api.preheat(IMAGE)
        await node.until_logged("preheat job 1: no tracker answers")
        assert (await api.preheat(IMAGE)).id == 2, "the tag may have moved since job 1 resolved it"
        async with tracker(port=port):
            await until_value(partial(api.preheat_job, 1), lambda job: job.targets)


async def test_a_job_includes_a_node_that_its_tracker_learns_of_later(
    here: Site[Registry],
) -> None:
    """So it is after a restart of the tracker."""
    first = await here.node("a", *SLOW)
    async with ApiClient(first.api_url) as api:
        await api.preheat(IMAGE)
        await until(partial(has_bytes, first))
        late = await here.node("b", *first.pins)
        await until_value(partial(api.preheat_job, 1), lambda job: len(job.targets) == 2)
        await api.change("download-limit", "0")
        job = await until_value(partial(api.preheat_job, 1), lambda now: now.state != "running")
    assert (job.state, (await late.status())["cache"]["blobs"]) == ("succeeded", job.blobs)


@pytest.mark.slow
async def test_a_job_just_after_a_restart_of_the_cluster_is_for_all_its_nodes(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, 3, *cluster_key(tmp_path / "key"), blobs=1) as cluster:
        nodes = list(cluster.nodes.values())
        await cluster.agreed()
        await asyncio.gather(*map(Node.terminate, nodes))
        for node in nodes:
            for path in (node.directory / "data").glob("tracker.sqlite*"):
                path.unlink()
        await asyncio.gather(*map(Node.start, nodes))
        done = await run(command(nodes[0], IMAGE, "--json"), namespace=nodes[0].namespace)
        assert len(decode(done.stdout, PreheatJob).targets) == 3
        assert [status["cache"]["blobs"] for status in await cluster.statuses()] == [2] * 3


async def test_invalid_images_nodes_and_platforms_are_reported(here: Site[Registry]) -> None:
    node = await here.node("a")
    for arguments, output in (
        ((f"{NAME}/{REPOSITORY}:absent",), r"1.*job 1: \S+:absent failed.*absent"),
        ((IMAGE, "--nodes", "zone=x"), "1.*none of the 1 nodes matches zone=x"),
        ((IMAGE, "--nodes", "some"), "2.*none of all, seeders"),
        ((IMAGE, "--platform", "linux/s390x"), "1.*is not made for linux/s390x, but for linux/"),
        (("NO:IMAGE:AT/ALL",), "2.*is not a re"),
    ):
        with pytest.raises(CommandFailed, match=f"(?s)status {output}"):
            await run(command(node, *arguments))


async def test_a_job_without_blobs_fails_at_once(here: Site[Registry]) -> None:
    await documents.index(OCI_INDEX).push(here.registry, REPOSITORY, "empty")
    node = await here.node("a")
    with pytest.raises(CommandFailed, match="has no blobs"):
        await run(command(node, f"{NAME}/{REPOSITORY}:empty", "--platform=all"))


async def test_a_running_node_forgets_its_oldest_jobs(tmp_path: Path) -> None:
    flag = "--only-configured-registries"
    async with eagle_node(tmp_path, flag) as node, ApiClient(node.api_url) as api:
        for number in range(MAX_HISTORY + 5):
            await api.preheat(f"{NAME}/app:{number}")
        assert len((await api.preheat_jobs()).jobs) == MAX_HISTORY


async def test_a_job_with_the_number_of_a_lost_one_is_run_anew(
    here: Site[Registry], image: Image
) -> None:
    other = random_image(here.directory / "other", [MIB])
    await push(other, here.registry, REPOSITORY, "other")
    target, owner = await here.nodes("a", "b")
    only_target = f"--nodes=node={(await target.status())['node']['id']}"
    await run(command(owner, IMAGE, only_target))
    await owner.terminate()
    (owner.directory / "data" / "preheat.sqlite").unlink()
    await owner.start()
    done = await run(command(owner, f"{NAME}/{REPOSITORY}:other", only_target))
    assert done.stdout.startswith("job 1:")
    assert (await target.status())["cache"]["blobs"] == len(image.blobs) + len(other.blobs)


async def test_an_image_that_exceeds_the_cache_fails_before_any_download(tmp_path: Path) -> None:
    """Each of its layers would fit."""
    image = random_image(tmp_path / "image", [MIB] * 12)
    async with site(tmp_path, image=image) as here:
        node = await here.node("a", "--cache-size=8MiB")
        with pytest.raises(CommandFailed, match=r"it needs 12\.0 MiB, but the cache has room for"):
            await run(command(node, IMAGE))
        assert (await here.registry.blob_requests()).keys() <= {image.config.digest}


async def test_a_new_layer_does_not_evict_the_base_of_its_image(tmp_path: Path) -> None:
    """The base layer is the oldest one in a full cache."""
    image = random_image(tmp_path / "image", [2 * MIB] * 2)
    other = random_image(tmp_path / "other", [2 * MIB], seed="other")
    async with site(tmp_path, image=image) as here:
        await push(other, here.registry, REPOSITORY, "other")
        node = await here.node("a", "--cache-size=5MiB")
        for each in (image, other):
            await pull_blob(node, each.layers[0].digest)
        await run(command(node, IMAGE))
        cached = {each["digest"] for each in (await node.api("/v1/blobs"))["blobs"]}
        assert cached == {blob.digest for blob in image.blobs}


@pytest.mark.parametrize("sizes", [[8 * MIB], [MIB] * 8], ids=["large layer", "small layers"])
async def test_a_job_evicts_a_blob_that_a_peer_reads_slowly(
    tmp_path: Path, sizes: list[int]
) -> None:
    """Else a large layer would become a window, and small ones would evict each other."""
    image = random_image(tmp_path / "image", sizes)
    other = random_image(tmp_path / "other", [8 * MIB], seed="other")
    digest = other.layers[0].digest
    async with site(tmp_path, image=image) as here:
        await push(other, here.registry, REPOSITORY, "other")
        node = await here.node("a", "--cache-size=14MiB", "--upload-limit=100KiB")
        child = await here.node("b", *node.pins)
        await pull_blob(node, digest)
        async with background(pull_blob(child, digest), name="pull") as pulling:
            await until_traffic(node, "peer_upload_bytes", 1)
            await run(command(node, IMAGE, "--nodes=seeders"))
            async with ApiClient(node.api_url) as api:
                await api.change("upload-limit", "0")
            await pulling


async def test_a_job_fails_if_a_blob_is_evicted_before_its_end(
    here: Site[Registry], image: Image
) -> None:
    node = await here.node("a", *SLOW)
    async with ApiClient(node.api_url) as api:
        await pull_blob(node, image.config.digest)
        await api.preheat(IMAGE)
        await until(partial(has_bytes, node))
        await api.act(image.config.digest, "evict")
        await api.change("download-limit", "0")
        job = await until_value(partial(api.preheat_job, 1), lambda now: now.state != "running")
    assert "a part of it was evicted meanwhile" in job.error


async def test_no_job_waits_for_a_host_that_has_left(tmp_path: Path, image: Image) -> None:
    """It leaves during the first job, and trackers still list it at the start of the second."""
    async with site(tmp_path, image=image) as here:
        hosts = Hosts(here)
        (node,) = await hosts.cluster("a")
        await hosts.run("b", "join", *await hosts.invitation("a"))
        leaving = await hosts.start("b", *SLOW, "--exclude-role=seeder,tracker")
        await until_converged(node, leaving, excluded=1)
        async with ApiClient(node.api_url) as api:
            read = partial(api.preheat_job, (await api.preheat(IMAGE)).id)
            await until_value(read, lambda job: len(job.targets) == 2)
            await hosts.run("b", "leave")
            await until_value(read, lambda job: job.state == "succeeded")
        assert "on 1/1 nodes" in (await run(command(node, IMAGE))).stdout


async def test_a_pinned_image_whose_tag_has_moved_is_unpinned_as_it_is_listed(
    here: Site[Registry],
) -> None:
    hosts = Hosts(here)
    (node,) = await hosts.cluster("a")
    await run(command(node, IMAGE))
    await hosts.run("a", "images", IMAGE, "--pin")
    await push(random_image(here.directory / "new", [MIB]), here.registry, REPOSITORY)
    await run(command(node, IMAGE))
    (row,) = (line for line in (await hosts.run("a", "images")).splitlines() if "yes" in line)
    repository, short_digest, *_ = row.split()
    await hosts.run("a", "images", repository + short_digest, "--unpin")
    assert not any(each["pinned"] for each in (await node.api("/v1/blobs"))["blobs"])


async def test_a_preheated_image_is_pulled_while_its_registry_is_down(
    here: Site[Registry], image: Image
) -> None:
    """A new job fails then: it cannot know what the tag stands for."""
    nodes = await here.nodes("a", "b", "c", flags=["--tag-ttl=0.001", "--authorization-ttl=0.001"])
    await until_value(partial(nodes[0].tracker, "/v1/nodes"), lambda known: len(known) == 3)
    await run(command(nodes[1], IMAGE))
    await here.registry.process.kill()
    await asyncio.gather(*(pull_image(node, image) for node in nodes))
    with pytest.raises(CommandFailed, match="cannot connect"):
        await run(command(nodes[1], IMAGE))


async def test_a_preheat_after_a_push_does_not_join_the_job_for_the_former_image(
    here: Site[Registry],
) -> None:
    new = random_image(here.directory / "new", [MIB], seed="new")
    node = await here.node("a", *SLOW)
    async with ApiClient(node.api_url) as api:
        await api.preheat(IMAGE)
        await until(partial(has_bytes, node))
        await push(new, here.registry, REPOSITORY)
        read = partial(api.preheat_job, (await api.preheat(IMAGE)).id)
        await api.change("download-limit", "0")
        job = await until_value(read, lambda now: now.state == "succeeded")
    assert job.digest == new.digest


async def test_a_job_resolves_its_tag_at_a_site_that_reaches_only_a_mirror(
    here: Site[Registry],
) -> None:
    registry = f'[[registry]]\nname = "{NAME}"\nurl = "http://127.0.0.1:{free_port()}"\n'
    mirror = f'[[registry.mirror]]\nurl = "{here.registry.url}"\n'
    config = write(here.directory / "config.toml", registry + mirror)
    async with eagle_node(here.directory / "a", f"--config={config}") as node:
        await run(command(node, IMAGE))


async def test_a_job_sees_a_push_at_once_if_the_registry_has_a_mirror(here: Site[Registry]) -> None:
    registry = f'[[registry]]\nname = "{NAME}"\nurl = "http://127.0.0.1:{free_port()}"\n'
    mirror = f'[[registry.mirror]]\nurl = "{here.registry.url}"\n'
    config = write(here.directory / "config.toml", registry + mirror)
    new = random_image(here.directory / "new", [MIB])
    async with eagle_node(here.directory / "a", f"--config={config}", "--tag-ttl=60") as node:
        await run(command(node, IMAGE))
        await push(new, here.registry, REPOSITORY)
        await run(command(node, IMAGE))
        assert (await node.api("/v1/preheat/2"))["digest"] == new.digest


async def test_a_preheated_host_needs_no_seeder_in_an_outage(
    here: Site[Registry], image: Image
) -> None:
    seeder, host = await here.nodes("a", "b", flags=cluster_key(here.directory / "key"))
    await until_value(partial(seeder.tracker, "/v1/nodes"), lambda known: len(known) == 2)
    await run(command(seeder, IMAGE))
    await seeder.terminate()
    await here.registry.process.kill()
    await pull_image(host, image)


@pytest.mark.parametrize("platform", ["linux/s390x", "all"])
async def test_another_platform_is_prepared_for_an_outage(tmp_path: Path, platform: str) -> None:
    images = {each: documents.image(each, architecture=each) for each in ("amd64", "s390x")}
    index = documents.index(OCI_INDEX, *(documents.entry(images[each], each) for each in images))
    async with site(tmp_path) as here:
        for document in images.values():
            await document.push(here.registry, REPOSITORY)
        await index.push(here.registry, REPOSITORY, "latest")
        node = await here.node("a")
        await run(command(node, IMAGE, f"--platform={platform}"))
        await here.registry.process.kill()
        other = images["s390x"]
        found = await http.get(manifest_url(node, digest_of(other.body)))
        assert found.body == other.body


@pytest.mark.parametrize("way", ["preheat", "keep"])
async def test_layers_that_were_cached_for_another_image_are_served_in_an_outage(
    here: Site[Registry], image: Image, way: str
) -> None:
    await push(image, here.registry, "team/base")
    config = write(here.directory / "config.toml", "")
    node = await here.node("a", f"--config={config}")
    await run(command(node, f"{NAME}/team/base:latest"))
    before = len(await here.registry.accesses())
    if way == "keep":
        write(config, f'keep = ["{IMAGE}"]')
        await node.restart()
    else:
        await run(command(node, IMAGE))
    await until_value(
        here.registry.accesses,
        lambda seen: sum("/blobs/" in each.path for each in seen[before:]) > len(image.layers),
    )
    await here.registry.process.kill()
    await pull_image(node, image)


async def test_a_preheat_with_a_login_does_not_join_a_job_without_one(
    tmp_path: Path, image: Image
) -> None:
    async with site(tmp_path, image=image, auth=USER) as here:
        node = await here.node("a")
        async with ApiClient(node.api_url) as api:
            here.registry.process.signal(signal.SIGSTOP)
            logins = ("", USER.header, USER.header)
            jobs = [await api.preheat(IMAGE, login=login) for login in logins]
            here.registry.process.signal(signal.SIGCONT)
            assert [job.id for job in jobs] == [1, 2, 2]
            for number, state in ((1, "failed"), (2, "succeeded")):
                read = partial(api.preheat_job, number)
                assert (await until_value(read, lambda now: now.state in ENDED)).state == state


async def test_a_public_image_that_was_preheated_with_a_login_needs_none_in_an_outage(
    here: Site[Registry], image: Image
) -> None:
    seeder, host = await here.nodes("a", "b", flags=cluster_key(here.directory / "key"))
    await until_value(partial(seeder.tracker, "/v1/nodes"), lambda known: len(known) == 2)
    async with ApiClient(seeder.api_url) as api:
        await api.preheat(IMAGE, login=USER.header)
        await until_value(partial(api.preheat_job, 1), lambda job: job.state == "succeeded")
    await seeder.terminate()
    await here.registry.process.kill()
    await pull_image(host, image)
