"""``eagle-node import`` at real nodes, with the archives of real tools."""

from __future__ import annotations

import asyncio
import io
import json
import signal
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web
from yarl import URL

from eagle_node.api.client import ApiClient
from eagle_node.api.routes import SOCKET_FILE
from eagle_node.catalog.contents import model_content
from eagle_node.catalog.messages import UPLOAD_PATH, Upload, UploadedName
from eagle_node.common.values import digest_of
from eagle_node.peer.health import SILENCE_S
from eagle_node.registry.endpoints import next_link
from eagle_node.registry.images import parse_platform
from eagle_node.registry.responses import OCI_INDEX
from eagle_node.security.cluster_key import ClusterKeyFile
from tests.integration.catalog.commands import command, holders, imported
from tests.integration.cluster.hosts import Hosts
from tests.support import MIB, http, write
from tests.support.clients.containerd import containerd
from tests.support.clients.dockerd import dockerd
from tests.support.clients.podman import podman
from tests.support.clients.route import Route
from tests.support.fleet import until_converged
from tests.support.hub import ObjectFormat, Repository, running_hub
from tests.support.images import MANIFEST_TYPE, Image, copy_image, push, random_image
from tests.support.model_clients import HuggingFace, files_in
from tests.support.node import (
    DEFAULT_PORT,
    EAGLE_NODE,
    ELECTED,
    UNMEASURED,
    Node,
    cluster_key,
    eagle_node,
)
from tests.support.origin import NAME
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, pull_image, traffic
from tests.support.referrers_registry import referrers_registry
from tests.support.registry import Registry
from tests.support.site import scripted_site, site
from tests.support.waiting import until, until_value

IMAGE = f"{NAME}/{REPOSITORY}:latest"


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return random_image(tmp_path / "image", [2 * MIB, 10240])


@pytest.fixture
def member(tmp_path: Path) -> tuple[str, ...]:
    """The flags of a cluster of one, with a key."""
    return (*ELECTED, UNMEASURED, *cluster_key(tmp_path / "key"))


@pytest.fixture
async def node(tmp_path: Path, member: tuple[str, ...]) -> AsyncIterator[Node]:
    """It reaches no registry."""
    async with eagle_node(tmp_path / "node", *member) as started:
        yield started
        assert "Traceback" not in started.log()


def damage(node: Node, digest: str, offset: int = 0) -> None:
    """Change some bytes of a cached blob."""
    (data,) = node.directory.rglob(f"*{digest[-40:]}/data")
    with data.open("r+b") as file:
        file.seek(offset)
        file.write(b"damage")


async def test_runtimes_pull_what_real_tools_have_exported(
    tmp_path: Path, node: Node, image: Image
) -> None:
    """Docker and podman ask ``/v2/`` first, which no registry answers here."""
    by_skopeo = tmp_path / "skopeo.tar"
    await copy_image(image.source, f"oci-archive:{by_skopeo}:docker.io/team/app:1")
    await run(["zstd", "--quiet", str(by_skopeo)])
    (row,) = await imported(node, f"{by_skopeo}.zst")
    assert (row["image"], row["digest"]) == ("docker.io/team/app:1", image.digest)
    await copy_image(image.source, f"dir:{tmp_path}/app")
    await run(["tar", "--create", f"--file={tmp_path}/app.tar", f"--directory={tmp_path}", "app"])
    (row,) = await imported(node, tmp_path / "app.tar", "team/from-dir:1")
    assert row["digest"] == image.digest
    route = Route(name="docker.io", mirror=node.proxy_address)

    async with dockerd(tmp_path / "docker", route) as docker:
        assert await docker.pull("team/app:1") == image.digest
        await docker.save("team/app:1", tmp_path / "docker.tar")
    (saved,) = await imported(node, tmp_path / "docker.tar", "team/saved:1")

    async with containerd(tmp_path / "containerd", route) as ctr:
        assert await ctr.pull(saved["image"]) == saved["digest"]
        await ctr.export(saved["image"], tmp_path / "ctr.tar")
    (exported,) = await imported(node, tmp_path / "ctr.tar", "team/exported:1")
    assert exported["digest"] == saved["digest"]

    async with podman(tmp_path / "podman", route) as client:
        assert await client.pull(exported["image"]) == saved["digest"]


async def test_each_page_of_a_registrys_tags_has_the_imported_ones_that_sort_into_it(
    tmp_path: Path, member: tuple[str, ...], image: Image
) -> None:
    async def pages(request: web.Request) -> web.Response:
        if "last" in request.query:
            return web.json_response({"tags": ["f", "h"]})
        link = {"Link": f'<{request.path}?last=d>; rel="next"'}
        return web.json_response({"tags": ["b", "d"]}, headers=link)

    path = f"/v2/{REPOSITORY}/tags/list"
    async with (
        http.web_server(web.get(path, pages)) as url,
        eagle_node(tmp_path / "node", *member, "--registry", f"{NAME}={url}") as node,
    ):
        for tag in "ce":
            await imported(node, image.layout, f"{NAME}/{REPOSITORY}:{tag}")
        first = await http.get(f"{node.proxy_url}{path}?ns={NAME}")
        second = await http.get_json(f"{node.proxy_url}{next_link([first.headers['Link']])}")
    assert (first.json()["tags"], second["tags"]) == (["b", "c", "d"], ["e", "f", "h"])


async def test_only_an_imported_name_outlasts_its_deletion(
    tmp_path: Path, member: tuple[str, ...], image: Image
) -> None:
    """One name is imported before the registry deletes it, and one from the cache afterwards."""
    later = random_image(tmp_path / "later", [MIB], seed="later")
    async with site(tmp_path, *member, "--tag-ttl=0", image=image) as here:
        await push(later, here.registry, REPOSITORY, "later")
        node = await here.node("a")
        await imported(node, IMAGE)
        await pull_image(node, later, tag="later")
        for each in (image, later):
            url = f"{here.registry.url}/v2/{REPOSITORY}/manifests/{each.digest}"
            assert (await http.request("DELETE", url)).status == 202
        await pull_image(node, image)
        assert (await http.get(manifest_url(node, "later"))).status == 404

        rescue = await command(node, "import", f"{NAME}/{REPOSITORY}:later")
        assert "taken from this node's cache" in rescue.stderr
        await pull_image(node, later, tag="later")
        assert (await http.get_json(f"{node.proxy_url}/v2/{REPOSITORY}/tags/list?ns={NAME}"))[
            "tags"
        ] == ["later", "latest"]
        await command(node, "preheat", IMAGE)
        with pytest.raises(CommandFailed, match=r"404.*does not have all of"):
            await command(node, "import", f"{NAME}/{REPOSITORY}:never")


async def test_an_import_opens_only_its_own_name_and_only_while_it_lasts(
    tmp_path: Path, member: tuple[str, ...], image: Image
) -> None:
    layer = image.layers[0].digest
    async with site(tmp_path, *member) as here:
        node = await here.node("a")
        assert (await http.get(blob_url(node, layer))).status == 404
        await imported(node, image.layout, IMAGE)
        await pull_image(node, image)
        assert (await http.get(blob_url(node, layer, repository="other"))).status == 404
        with pytest.raises(CommandFailed, match="is a replica of the imported"):
            await command(node, "images", IMAGE, "--evict")
        await command(node, "images", IMAGE, "--remove")
        for url in (blob_url(node, layer), manifest_url(node, "latest")):
            assert (await http.get(url)).status == 404


@pytest.mark.parametrize("has_api", [True, False], ids=["referrers API", "referrers tag"])
async def test_signatures_and_referrers_cross_the_air_gap(
    tmp_path: Path, node: Node, has_api: bool
) -> None:
    image = random_image(tmp_path / "image", [10240])
    manifest = image.content(image.manifest).read_bytes()
    body = json.loads(manifest)
    signature = json.dumps(body | {"layers": [], "annotations": {"signed": "yes"}}).encode()
    about = {"layers": [], "artifactType": "x/sbom", "subject": image.manifest.to_json()}
    sbom = json.dumps(body | about).encode()
    described = {"mediaType": MANIFEST_TYPE, "digest": digest_of(sbom), "size": len(sbom)}
    tag = image.digest.replace(":", "-")
    pushed = {"latest": manifest, f"{tag}.sig": signature, digest_of(sbom): sbom}
    sbom_name = f"{NAME}/{REPOSITORY}@{digest_of(sbom)}"
    if not has_api:
        index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [described]}
        pushed[tag] = json.dumps(index).encode()
    archive = tmp_path / "app.tar"
    async with (
        referrers_registry(referrers=has_api) as registry,
        eagle_node(tmp_path / "connected", "--registry", f"{NAME}={registry.url}") as connected,
    ):
        for blob in image.blobs:
            url = f"{registry.url}/v2/{REPOSITORY}/blobs/uploads/1?digest={blob.digest}"
            stream = io.BytesIO(image.content(blob).read_bytes())
            assert (await http.request("PUT", url, data=stream)).status == 201
        for reference, data in pushed.items():
            url = f"{registry.url}/v2/{REPOSITORY}/manifests/{reference}"
            headers = {"Content-Type": json.loads(data)["mediaType"]}
            assert (await http.request("PUT", url, data=data, headers=headers)).status == 201
        await command(connected, "get", IMAGE, "--referrers", "--format=oci-archive", "-o", archive)
        await command(connected, "get", sbom_name, "--referrers", "-o", tmp_path / "sbom")
    await imported(node, archive)
    for reference, data in pushed.items():
        await http.download(manifest_url(node, reference), digest=digest_of(data))
    referrers = f"{node.proxy_url}/v2/{REPOSITORY}/referrers/{image.digest}?ns={NAME}"
    assert (await http.get_json(referrers))["manifests"] == [described | {"artifactType": "x/sbom"}]
    assert (await http.get_json(f"{referrers}&artifactType=x/other"))["manifests"] == []
    assert (await http.get(manifest_url(node, f"{tag}.att"))).status == 404

    assert len(json.loads((tmp_path / "sbom/index.json").read_text())["manifests"]) == 1
    (alone,) = await imported(node, tmp_path / "sbom")
    assert alone["image"] == sbom_name


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
async def test_a_model_keeps_its_commit_and_opens_no_other_one(
    tmp_path: Path, member: tuple[str, ...], object_format: ObjectFormat
) -> None:
    files = {"config.json": b"{}", "empty": b"", "sub/model.bin": b"w" * MIB}
    async with (
        running_hub() as hub,
        eagle_node(tmp_path / "node", *member, *hub.flags) as node,
    ):
        hub.repositories["acme/model"] = Repository(object_format=object_format)
        commit = hub.commit("acme/model", files)
        digest = f"{object_format}:{commit}"
        other = hub.commit("acme/model", files | {"secret": b"s"}, branch="next")
        assert (await imported(node, "hf://acme/model"))[0]["digest"] == digest
        hub.repositories.clear()
        client = HuggingFace(tmp_path / "hf", f"{node.proxy_url}/hf")
        snapshot = await client.snapshot("acme/model", revision=commit)
        assert files_in(snapshot) == files
        refused = await http.get(f"{node.proxy_url}/hf/acme/model/resolve/{other}/sub/model.bin")
        assert refused.status in (401, 404)
        assert (await imported(node, snapshot, "hf://acme/copy"))[0]["digest"] == digest
        await imported(node, snapshot, "hf://Acme/Model")
        assert list(await holders(node)) == ["hf://acme/copy", "hf://acme/model"]


async def test_a_model_tells_its_hashes_and_its_size(tmp_path: Path, node: Node) -> None:
    """model-mirror takes its hashes from the revision. hubdl compares its list with the size."""
    write(tmp_path / "model" / "config.json", "{}")
    write(tmp_path / "model" / "sub" / "weights", "12345")
    await imported(node, tmp_path / "model", "hf://acme/model")
    api = f"{node.proxy_url}/hf/api/models/acme/model"
    [listed] = (await http.get(f"{api}/tree/main/sub")).json()
    lfs = {"sha256": listed["lfs"].pop("oid"), **listed["lfs"]}
    assert f"sha256:{lfs['sha256']}" == digest_of(b"12345")
    expected = {"rfilename": "sub/weights", "size": 5, "blobId": listed["oid"], "lfs": lfs}
    for url in (f"{api}?blobs=true", f"{api}/revision/main?blobs=True"):
        assert expected in (await http.get(url)).json()["siblings"]
    assert (await http.get(f"{api}/treesize/main")).json()["size"] == 7
    assert (await http.get(f"{api}/treesize/main/sub")).json()["size"] == 5


async def test_a_model_has_one_commit_with_the_time_of_its_import(
    tmp_path: Path, node: Node
) -> None:
    """dlt lists files with ``expand_info``, and needs the date of each."""
    write(tmp_path / "set" / "data" / "train.csv", "a,b")
    started = int(time.time())
    [row] = await imported(node, tmp_path / "set", "hf://datasets/acme/set")
    client = HuggingFace(tmp_path / "home", f"{node.proxy_url}/hf")
    commits = "hub.list_repo_commits('acme/set', repo_type='dataset')"
    listed = "hub.HfFileSystem(expand_info=True).glob('datasets/acme/set/**', detail=True)"
    [[commit, date]], last_commits, modified, last_modified = await client.call(
        f"[[(each.commit_id, each.created_at.timestamp()) for each in {commits}],"
        f" [(each['last_commit'].oid, each['last_commit'].date.timestamp())"
        f"  for each in {listed}.values()],"
        " hub.HfFileSystem().modified('datasets/acme/set/data/train.csv').timestamp(),"
        " hub.dataset_info('acme/set').last_modified.timestamp()]"
    )
    assert row["digest"] == f"sha1:{commit}"
    assert started <= date <= time.time()
    assert last_commits == 3 * [[commit, date]]
    assert modified == last_modified == date


@pytest.mark.parametrize("encoding", ["json", "data"])
async def test_a_model_describes_many_paths_at_once(
    tmp_path: Path, node: Node, encoding: str
) -> None:
    """multi-storage-client lists a directory by ``paths-info``, with 240 kB of paths in a call."""
    paths = [f"audio/{number:0200}" for number in range(1100)]
    for path in paths[::100]:
        write(tmp_path / "set" / path, "a")
    await imported(node, tmp_path / "set", "hf://datasets/acme/set")
    url = f"{node.proxy_url}/hf/api/datasets/acme/set/paths-info/main"
    body: dict[str, Any] = {encoding: {"paths": paths, "expand": True}}
    answer = await http.request("POST", url, **body)
    assert answer.status == 200
    assert [each["path"] for each in answer.json()] == paths[::100]


async def test_a_node_without_room_is_skipped_and_too_few_replicas_are_an_error(
    tmp_path: Path, member: tuple[str, ...]
) -> None:
    """A node with fixed roles has no catalog, like one of release 0.2.0. Its seeder serves it."""
    image = random_image(tmp_path / "image", [24 * MIB, 10240])
    key = member[-2:]
    async with eagle_node(tmp_path / "a", *member, "--name=a") as first:
        join = ("--role=auto", UNMEASURED, *key, f"--join=127.0.0.1:{first.port('peer')}")
        async with (
            eagle_node(tmp_path / "b", *join, "--name=b") as second,
            eagle_node(tmp_path / "c", *join, "--name=c", "--cache-size=20M") as small,
        ):
            await until_converged(first, second, small)
            with pytest.raises(CommandFailed, match=r"has 24\.0 MiB, but the node's cache"):
                await imported(small, image.layout, IMAGE)
            with pytest.raises(CommandFailed, match="the cluster has 3 now"):
                await imported(first, image.layout, IMAGE, "--replicas=4")
            assert await holders(second) == {}

            (row,) = await imported(first, image.layout, IMAGE, "--replicas=2")
            assert row["holders"] == ["a", "b"]
            with pytest.raises(CommandFailed, match=r"only 2 of 3 replicas: c: it needs 24\.0 MiB"):
                await imported(second, IMAGE)
            await first.until_status(lambda s: "import" in [p["subject"] for p in s["problems"]])
            async with eagle_node(tmp_path / "d", *key, *small.pins) as outside:
                await pull_image(outside, image)


async def test_the_copy_of_a_replica_is_one_rollout(
    tmp_path: Path, member: tuple[str, ...], node: Node
) -> None:
    image = random_image(tmp_path / "image", [2 * MIB] * 3)
    join = ("--role=auto", UNMEASURED, *member[-2:], f"--join=127.0.0.1:{node.port('peer')}")
    async with eagle_node(tmp_path / "b", *join) as second, ApiClient(second.api_url) as api:
        await until_converged(node, second)
        await imported(node, image.layout, IMAGE)
        found = await until_value(
            api.rollouts, lambda found: any(each.ended_s for each in found.rollouts)
        )
    assert [(each.image, each.digest) for each in found.rollouts] == [(IMAGE, image.digest)]


async def test_a_replica_survives_a_smaller_cache_and_repairs_itself(
    tmp_path: Path, member: tuple[str, ...], image: Image
) -> None:
    layer = image.layers[0].digest
    async with eagle_node(tmp_path / "a", *member, "--name=a") as first:
        join = ("--role=auto", UNMEASURED, *member[-2:], f"--join=127.0.0.1:{first.port('peer')}")
        await imported(first, image.layout, IMAGE)
        async with eagle_node(tmp_path / "b", *join, "--name=b") as second:
            await until_value(lambda: holders(first), {IMAGE: ["a", "b"]}.__eq__)
            damage(second, layer)
            verify = partial(http.request, "POST", f"{second.api_url}/v1/blobs/{layer}/verify")
            assert (await verify(json={})).status == 409
            await until_value(partial(verify, json={}), lambda answer: answer.status == 200)
    async with eagle_node(tmp_path / "b", *member, "--cache-size=1M") as alone:
        await pull_blob(alone, layer)


async def test_a_replica_is_copied_again_if_the_cache_of_a_running_node_is_deleted(
    tmp_path: Path, member: tuple[str, ...], image: Image
) -> None:
    """Otherwise the import would be lost host by host, while all count as its holders."""
    async with eagle_node(tmp_path / "a", *member, "--name=a") as first:
        join = ("--role=auto", UNMEASURED, *member[-2:], f"--join=127.0.0.1:{first.port('peer')}")
        await imported(first, image.layout, IMAGE)
        async with eagle_node(tmp_path / "b", *join, "--name=b") as second:
            await until_value(lambda: holders(first), {IMAGE: ["a", "b"]}.__eq__)
            cache = second.directory / "data" / "cache"
            cache.rename(tmp_path / "moved")
            await second.until_status(lambda status: "were deleted" in str(status["problems"]))
            await until(lambda: second.log().count("this node is a replica") == 2)
            await first.terminate()
            await pull_image(second, image)


async def test_another_import_repairs_the_only_replica_while_it_is_in_use(
    tmp_path: Path, member: tuple[str, ...]
) -> None:
    """A client that reads slowly holds the blob open. It then gets the repaired pieces."""
    image = random_image(tmp_path / "large", [40 * MIB + 512])
    layer = image.layers[0]
    async with eagle_node(tmp_path / "a", *member) as node, http.client() as session:
        await imported(node, image.layout, IMAGE)
        await node.restart()  # fresh pieces are not verified again
        for offset in (32 * MIB - 3, layer.size - 6):
            damage(node, layer.digest, offset)
        async with session.get(blob_url(node, layer.digest)) as answer:
            (row,) = await imported(node, image.layout, IMAGE)
            assert digest_of(await answer.read()) == layer.digest
        assert len(row["holders"]) == 1
        await node.restart()
        await pull_blob(node, layer.digest)


async def test_another_import_repairs_all_replicas_though_each_waits_for_the_others(
    tmp_path: Path,
) -> None:
    image = random_image(tmp_path / "large", [64 * MIB])
    layer = image.layers[0].digest
    async with scripted_site(tmp_path) as here:
        nodes = await Hosts(here).cluster("a", "b", "c")
        await imported(nodes[0], image.layout, IMAGE)
        for node in nodes:
            damage(node, layer, 60 * MIB)
        (row,) = await imported(nodes[0], image.layout, IMAGE)
        assert row["holders"] == ["a", "b", "c"]
        for node in nodes:
            url = f"{node.api_url}/v1/blobs/{layer}/verify"
            assert (await http.request("POST", url, json={})).status == 200


async def test_the_hub_does_not_answer_for_an_imported_file_that_no_replica_has(
    tmp_path: Path, member: tuple[str, ...]
) -> None:
    """It has other bytes under that name, and curl checks nothing."""
    model = write(tmp_path / "model" / "weights", "imported").parent
    async with running_hub() as hub, eagle_node(tmp_path / "node", *member, *hub.flags) as node:
        hub.commit("acme/model", {"weights": b"of the hub"})
        await imported(node, model, "hf://acme/model")
        for data in node.directory.rglob("cache/*/*/data"):
            data.unlink()
        await node.restart()
        answer = await http.get(f"{node.proxy_url}/hf/acme/model/resolve/main/weights")
        assert (answer.status, "no replica of the imported" in answer.text) == (502, True)


async def test_the_refs_of_an_imported_model_are_sorted_by_kind(tmp_path: Path, node: Node) -> None:
    model = write(tmp_path / "model" / "weights", "w").parent
    revisions = ("main", "refs/pr/1", "refs/tags/v1")
    await imported(node, model, *(f"hf://acme/model@{each}" for each in revisions))
    client = HuggingFace(tmp_path / "hf", f"{node.proxy_url}/hf")
    refs = "vars(hub.list_repo_refs('acme/model', include_pull_requests=True))"
    found = await client.call(f"{{kind: [e.ref for e in each] for kind, each in {refs}.items()}}")
    assert (found["branches"], found["pull_requests"]) == (["refs/heads/main"], ["refs/pr/1"])
    for revision in ("v1", "refs%2Ftags%2Fv1", "refs%2Fheads%2Fmain"):
        url = URL(f"{node.proxy_url}/hf/acme/model/resolve/{revision}/weights", encoded=True)
        assert (await http.get(url)).body == b"w"


async def test_an_import_outlasts_a_rotation_of_the_key(node: Node, image: Image) -> None:
    await imported(node, image.layout, IMAGE)
    key_file = Path(node.key_flags[1])
    new = node.directory / "new.key"
    cluster_key(new)
    key_id = ClusterKeyFile(new).keys.key_id()
    new.replace(key_file)
    await node.until_status(lambda status: status["node"]["key_id"] == key_id)
    await node.restart()
    await pull_image(node, image)


async def test_a_failed_upload_changes_nothing(node: Node) -> None:
    """The node does not rely on the command's checks."""
    good, other = b"good" * 100_000, b"other"
    content = model_content({"a": (digest_of(good), len(good)), "b": (digest_of(other), 5)})
    head = msgspec.json.encode(Upload(names=(UploadedName("hf://acme/model", content),)))
    start = b"\n".join([head, digest_of(good).encode(), good])
    path = str(node.directory / "data" / SOCKET_FILE)
    for rest, reason in [
        (f"{digest_of(other)}\nwrong", "but the bytes are"),
        (f"{digest_of(other)}\not", "ended early"),
        (f"{digest_of(b'')}\n", "no name needs"),
        ("", "lacks"),
    ]:
        async with (
            aiohttp.ClientSession(connector=aiohttp.UnixConnector(path)) as session,
            session.put(node.api_url + UPLOAD_PATH, data=start + rest.encode()) as answer,
        ):
            assert reason in await answer.text()
        assert await holders(node) == {}
        assert (await node.status())["cache"]["blobs"] == 0


async def test_imports_need_the_key_and_the_right_to_steer(
    tmp_path: Path, member: tuple[str, ...], image: Image
) -> None:
    async with eagle_node(tmp_path / "open", *ELECTED) as keyless:
        with pytest.raises(CommandFailed, match="imports need a cluster key"):
            await imported(keyless, image.layout, IMAGE)
    token = write(tmp_path / "token", "a-long-secret-token")
    async with eagle_node(tmp_path / "node", *member, f"--api-token-file={token}") as node:
        for method, path in [("PUT", UPLOAD_PATH), ("POST", "/v1/imports/remove")]:
            assert (await http.request(method, node.api_url + path, json={})).status == 401
        await imported(node, image.layout, IMAGE, f"--api-token-file={token}")


async def test_only_root_and_the_nodes_user_import_without_a_token(node: Node) -> None:
    """The group of the socket may steer, as may all users at ``--api-listen``."""
    assert (await http.request("PUT", node.api_url + UPLOAD_PATH, data=b"{}")).status == 403
    data = node.directory / "data"
    data.chmod(0o750)
    curl = ["curl", "--silent", "--unix-socket", SOCKET_FILE, "-X", "PUT", f"http://n{UPLOAD_PATH}"]
    of_group = ["setpriv", "--reuid=65534", f"--regid={data.stat().st_gid}", "--clear-groups"]
    assert "may not import" in (await run(["env", "-C", str(data), *of_group, *curl])).stdout


async def test_a_node_that_calls_from_another_address_than_it_listens_on_gets_replicas(
    tmp_path: Path, image: Image
) -> None:
    archive = tmp_path / "app.tar"
    await copy_image(image.source, f"oci-archive:{archive}:{IMAGE}")
    flags = ("--role=auto", DEFAULT_PORT, UNMEASURED, *cluster_key(tmp_path / "key"))
    async with site(tmp_path, *flags, "--join=10.77.5.1", hosts=["a", "b"]) as here:
        await here.net["a"].ip("address add 10.77.5.1/16 dev eth0")
        first = await here.node("a", "--name=a", "--bind=10.77.5.1", advertise=False)
        second = await here.node("b", "--name=b")
        await until_converged(first, second)
        await imported(first, archive)
        assert sorted((await holders(second))[IMAGE]) == ["a", "b"]


async def test_the_list_waits_for_a_frozen_member_only_until_it_is_dead(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        node, _, frozen = await Hosts(here).cluster("a", "b", "c")
        await imported(node, write(tmp_path / "model" / "weights", "1").parent, "hf://org/model")
        frozen.process.signal(signal.SIGSTOP)
        listing = asyncio.create_task(holders(node))
        try:
            await node.until_status(
                lambda s: "dead" in (m["state"] for m in s["cluster"]["members"])
            )
            (names,) = (await asyncio.wait_for(listing, 2 * SILENCE_S)).values()
        finally:
            frozen.process.signal(signal.SIGCONT)
        assert sorted(names) == ["a", "b"]


async def push_index(registry: Registry, own: Image, other: Image) -> str:
    """Make `IMAGE` an index for this host's platform and another one. Returns its digest."""
    listed = []
    for architecture, each in {parse_platform("").split("/")[1]: own, "mips": other}.items():
        await push(each, registry, REPOSITORY, architecture)
        platform = {"os": "linux", "architecture": architecture}
        listed.append(each.manifest.to_json() | {"platform": platform})
    return await push_manifests(registry, listed)


async def push_manifests(registry: Registry, listed: list[dict[str, Any]]) -> str:
    """Make `IMAGE` an index with these entries. Returns its digest."""
    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed}).encode()
    url = f"{registry.url}/v2/{REPOSITORY}/manifests/latest"
    pushed = await http.request("PUT", url, data=index, headers={"Content-Type": OCI_INDEX})
    assert pushed.status == 201
    return digest_of(index)


@pytest.mark.parametrize(
    ("form", "transport"), [("oci-archive", "oci-archive"), ("docker", "docker-archive")]
)
async def test_the_digest_of_an_index_crosses_the_air_gap(
    tmp_path: Path, node: Node, image: Image, form: str, transport: str
) -> None:
    archive = tmp_path / "app.tar"
    async with site(tmp_path) as here:
        digest = await push_index(here.registry, image, random_image(tmp_path / "other", [10240]))
        name = f"{NAME}/{REPOSITORY}@{digest}"
        await command(await here.node("a"), "get", name, "--format", form, "-o", archive)
    (row,) = await imported(node, archive)
    assert (row["image"], row["digest"]) == (name, digest)
    await pull_image(node, image, tag=image.digest)
    await run(["skopeo", "inspect", f"{transport}:{archive}"])


@pytest.mark.parametrize("platform", ["all", "linux/mips"])
async def test_an_import_of_an_import_keeps_its_platforms(
    tmp_path: Path, member: tuple[str, ...], image: Image, platform: str
) -> None:
    """That is how an operator changes the replicas, or keeps a tag's content under its digest."""
    async with site(tmp_path, *member) as here:
        digest = await push_index(here.registry, image, random_image(tmp_path / "other", [10240]))
        node = await here.node("a")
        (first,) = await imported(node, IMAGE, "--platform", platform)
        for name in (f"{NAME}/{REPOSITORY}@{digest}", IMAGE):
            (again,) = await imported(node, name, "--replicas=1")
            assert again == first | {"image": name, "replicas": 1}


async def test_an_erofs_image_beside_the_usual_one_is_imported_too_but_not_chosen_by_get(
    tmp_path: Path, member: tuple[str, ...], image: Image
) -> None:
    """containerd 2.4 marks such an image with ``os.features``. Docker cannot load it."""
    erofs = random_image(tmp_path / "erofs", [10240])
    own = {"os": "linux", "architecture": parse_platform("").split("/")[1]}
    listed = [
        erofs.manifest.to_json() | {"platform": own | {"os.features": ["erofs"]}},
        image.manifest.to_json() | {"platform": own},
    ]
    async with site(tmp_path, *member) as here:
        await push(erofs, here.registry, REPOSITORY, "erofs")
        await push(image, here.registry, REPOSITORY, "usual")
        await push_manifests(here.registry, listed)
        node = await here.node("a")
        await command(node, "get", IMAGE, "-o", tmp_path / "layout")
        (chosen,) = json.loads((tmp_path / "layout" / "index.json").read_text())["manifests"]
        assert chosen["digest"] == image.digest
        (row,) = await imported(node, IMAGE)
        assert row["omitted_platforms"] == []


async def test_an_import_of_an_import_says_that_it_does_not_follow_the_origin(
    tmp_path: Path, member: tuple[str, ...]
) -> None:
    async with running_hub() as hub, eagle_node(tmp_path / "node", *member, *hub.flags) as node:
        hub.commit("acme/model", {"config.json": b"{}", "model.bin": b"w"})
        assert not (await command(node, "import", "hf://acme/model", "--include=*.json")).stderr
        again = await command(node, "import", "hf://acme/model")
        assert "eagle-node images hf://acme/model --remove" in again.stderr
        await command(node, "images", "hf://acme/model", "--remove")
        assert (await imported(node, "hf://acme/model"))[0]["size"] == 3


async def test_one_commit_cannot_have_two_lists_of_files(tmp_path: Path, node: Node) -> None:
    """Clients resolve a branch, and then ask for its commit."""
    commit = "c" * 40
    snapshot = write(tmp_path / "cache" / "snapshots" / commit / "config.json", "{}").parent
    names = ("hf://acme/model", f"hf://acme/model@{commit}")
    await imported(node, snapshot, *names)
    write(snapshot / "model.bin", "weights")
    client = HuggingFace(tmp_path / "hf", f"{node.proxy_url}/hf")
    with pytest.raises(CommandFailed, match=f"{names[1]} has other files"):
        await imported(node, snapshot, names[0])
    await imported(node, snapshot, "hf://acme/copy")
    await imported(node, snapshot, *names)
    assert files_in(await client.snapshot("acme/model")) == files_in(snapshot)


@pytest.mark.parametrize("is_local", [True, False], ids=["local-dir", "snapshot"])
async def test_the_files_that_an_unfinished_hf_download_lacks_are_named(
    tmp_path: Path, node: Node, is_local: bool
) -> None:
    """A download that has failed leaves the same files as one of a chosen part."""
    async with running_hub() as hub:
        hub.has_xet = False
        hub.commit("acme/model", {"config.json": b"{}", "model.bin": b"w"})
        local_dir = str(tmp_path / "model") if is_local else None
        client = HuggingFace(tmp_path / "hf", hub.url)
        path = await client.snapshot("acme/model", local_dir=local_dir, allow_patterns="*.json")
        run_import = partial(command, node, "import", path, "hf://acme/model")
        assert "lacks files of its commit: model.bin;" in (await run_import()).stderr
        assert not (await run_import("--include=*.json")).stderr
        await client.snapshot("acme/model", local_dir=local_dir)
        assert not (await run_import()).stderr


async def test_one_platform_of_an_index_by_digest_is_whole_for_other_tools(
    tmp_path: Path, node: Node, image: Image
) -> None:
    layout = tmp_path / "layout"
    async with site(tmp_path) as here:
        digest = await push_index(here.registry, random_image(tmp_path / "own", [10240]), image)
        name = f"{NAME}/{REPOSITORY}@{digest}"
        await command(await here.node("a"), "get", name, "--platform=linux/mips", "-o", layout)
    for flags in ([], ["--all"]):
        copy = ["skopeo", "--insecure-policy", "copy", *flags]
        await run([*copy, f"oci:{layout}", f"dir:{tmp_path}/copy"])
    (row,) = await imported(node, layout)
    assert row["digest"] == digest


async def test_an_import_without_its_attestations_is_imported_again_in_the_air_gap(
    node: Node, image: Image
) -> None:
    """An export of one platform has the whole index, which also names the others' attestations."""
    own = {"os": "linux", "architecture": parse_platform("").split("/")[1]}
    absent = {"digest": digest_of(b""), "platform": {"os": "unknown", "architecture": "unknown"}}
    listed = [image.manifest.to_json() | each for each in ({"platform": own}, absent)]
    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": listed})
    digest = digest_of(index.encode())
    write(image.layout / "blobs" / digest.replace(":", "/"), index)
    write(image.layout / "index.json", json.dumps({"manifests": [{"digest": digest}]}))
    (first,) = await imported(node, image.layout, "127.0.0.1:9/team/app:1")
    (again,) = await imported(node, first["image"], "--replicas=1")
    assert again == first | {"replicas": 1}


async def test_a_data_set_may_have_more_json_than_an_image(tmp_path: Path, node: Node) -> None:
    """The command keeps the JSON files of an image in memory, up to 256 MiB."""
    first = write(tmp_path / "data" / "0.jsonl", "{}\n" * MIB)
    for number in range(1, 90):
        first.with_stem(str(number)).hardlink_to(first)
    await imported(node, first.parent, "hf://datasets/acme/rows")
    url = f"{node.proxy_url}/hf/datasets/acme/rows/resolve/main/89.jsonl"
    await http.download(url, digest=digest_of(first.read_bytes()))


async def test_an_import_that_cannot_succeed_pulls_nothing(
    tmp_path: Path, member: tuple[str, ...]
) -> None:
    large = random_image(tmp_path / "image", [10 * MIB, 10 * MIB])
    async with running_hub() as hub, site(tmp_path, image=large) as here:
        hub.commit("team/model", {"a.bin": b"a" * 10 * MIB, "b.bin": b"b" * 10 * MIB})
        node = await here.node("node", *member, *hub.flags, "--cache-size=16MiB")
        for name in (IMAGE, "hf://team/model"):
            with pytest.raises(CommandFailed, match="this caller may not import"):
                await run([*EAGLE_NODE, "import", name, f"--api={node.api_url}"])
            with pytest.raises(CommandFailed, match="2 replicas need as many nodes"):
                await imported(node, name, "--replicas=2")
            with pytest.raises(CommandFailed, match=r"cache has 16.* on another host$"):
                await imported(node, name)
        assert (await traffic(node))["served_bytes"] < MIB
