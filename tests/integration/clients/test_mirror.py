"""Unmodified container clients pull real images through a node's mirror."""

from __future__ import annotations

import asyncio
import itertools
import json
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from tests.integration.registry.builders import server_context
from tests.support import KIB, MIB, ROOT, http, write
from tests.support.certificates import issue
from tests.support.clients import CLIENTS, Route, containerd, dockerd, skopeo
from tests.support.clients.registries_conf import write_policy, write_registries_conf
from tests.support.clients.route import OFFLINE, short_directory
from tests.support.dns import dns_server, with_resolv_conf
from tests.support.faults import Fault, link
from tests.support.images import (
    CONFIG_TYPE,
    LAYER_TYPE,
    MANIFEST_TYPE,
    Descriptor,
    Image,
    files_image,
    many_layers_image,
    push,
    random_image,
    runnable_image,
)
from tests.support.node import EAGLE_NODE, cluster_key, problems
from tests.support.origin import NAME, Behaviour, scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, traffic
from tests.support.registry import docker_registry
from tests.support.site import scripted_site, site
from tests.support.waiting import until, until_value

REFERENCE = f"{NAME}/{REPOSITORY}:latest"
LINUX_CLIENTS = ("containerd", "podman", "skopeo")
"""Those that take any registry's name."""


async def _compressed(image: Image, kind: str) -> Image:
    """The image with its layers compressed in another format."""
    made = replace(image, layout=image.layout.with_name("compressed"))
    copy = ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-compress"]
    await run([*copy, f"--dest-compress-format={kind}", image.source, made.source])
    [named] = json.loads((made.layout / "index.json").read_text())["manifests"]
    manifest = replace(image.manifest, digest=named["digest"])
    document = json.loads(made.content(manifest).read_text())
    config, layer = (
        Descriptor(media_type=each["mediaType"], digest=each["digest"], size=each["size"])
        for each in (document["config"], *document["layers"])
    )
    assert layer.media_type.endswith("+zstd")
    return replace(made, manifest=manifest, config=config, layers=(layer,))


@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=() if n == "containerd" else pytest.mark.slow) for n in LINUX_CLIENTS],
)
async def test_a_client_tells_registries_apart_and_outlives_the_node(
    name: str, tmp_path: Path
) -> None:
    """By ``ns`` or by path, when repositories have the same name; layers may be zstd.

    With the node killed, the client goes to the registry that is its fallback.
    """
    first, second, late = (files_image(tmp_path / seed, [MIB], seed=seed) for seed in "abc")
    second = await _compressed(second, "zstd")
    async with site(tmp_path, image=first) as here, docker_registry(tmp_path / "two") as two:
        await push(second, two, REPOSITORY)
        node = await here.node("node", f"--registry=two.example={two.url}")
        routes = [
            Route(name=each, mirror=node.proxy_address, origin=registry.address)
            for each, registry in ((NAME, here.registry), ("two.example", two))
        ]
        client = await here.enter(CLIENTS[name](tmp_path / name, *routes))
        for route, image in zip(routes, (first, second), strict=True):
            before = (await traffic(node))["served_bytes"]
            assert await client.pull(f"{route.name}/{REPOSITORY}:latest") == image.digest
            assert (await traffic(node))["served_bytes"] - before > MIB // 2
        await push(late, here.registry, REPOSITORY, "late")
        await node.kill()
        assert await client.pull(f"{NAME}/{REPOSITORY}:late") == late.digest


async def test_skopeo_inspect_and_ranges_start_no_prefetch(tmp_path: Path) -> None:
    """Prefetches run in order, so those of a later image come after any of the first."""
    read, pulled = (files_image(tmp_path / seed, [MIB, MIB], seed=seed) for seed in "ab")
    async with site(tmp_path, image=read) as here:
        await push(pulled, here.registry, REPOSITORY, "pulled")
        node = await here.node("node")
        inspect = ["skopeo", "inspect", "--tls-verify=false", "--no-tags"]
        for tag in ("latest", "pulled"):
            await run([*inspect, f"docker://{node.proxy_address}/{NAME}/{REPOSITORY}:{tag}"])
        await http.get(blob_url(node, read.layers[0].digest), headers={"Range": "bytes=0-1"})
        await pull_blob(node, pulled.layers[0].digest)
        await until_value(here.registry.blob_bytes, lambda sent: pulled.layers[1].digest in sent)
        sent = await here.registry.blob_bytes()
        assert sent[read.layers[0].digest] < MIB
        assert read.layers[1].digest not in sent


@pytest.mark.parametrize("name", ["containerd", "dockerd", "podman"])
async def test_the_registry_sends_no_layer_of_a_base_that_the_runtime_has(
    name: str, tmp_path: Path
) -> None:
    """No node has the base. Prefetches run in order, so those of a later image come last."""
    base = random_image(tmp_path / "base", [MIB] * 2)
    app = random_image(tmp_path / "app", [MIB] * 2 + [20 * KIB] * 4)
    later = random_image(tmp_path / "later", [20 * KIB] * 2, seed="later")
    async with site(tmp_path, *cluster_key(tmp_path / "key"), image=app) as here:
        registry = here.registry
        await push(later, registry, REPOSITORY, "later")
        hub = [f"--registry=docker.io={registry.url}", "--default-registry=docker.io"]
        _, node = await here.nodes("seeder", "child", flags=hub)
        mirrored = Route(name="docker.io", mirror=node.proxy_address)
        direct = Route(name=registry.address, origin=registry.address)
        client = await here.enter(CLIENTS[name](tmp_path / name, mirrored, direct))
        await client.pull(await push(base, registry, REPOSITORY, "base"))
        assert await client.pull(f"docker.io/{REPOSITORY}:latest") == app.digest
        await http.get(manifest_url(node, "later"), headers={"Accept": MANIFEST_TYPE})
        await pull_blob(node, later.layers[0].digest)
        await until_value(registry.blob_bytes, lambda sent: later.layers[1].digest in sent)
        blobs = (*base.blobs, *app.blobs, *later.layers)
        assert await registry.blob_bytes() == {blob.digest: blob.size for blob in blobs}


async def test_a_container_starts_from_a_pulled_image(tmp_path: Path) -> None:
    image = runnable_image(tmp_path / "image")
    async with site(tmp_path, image=image) as here:
        route = Route(name=NAME, mirror=(await here.node("node")).proxy_address)
        client = await here.enter(containerd(tmp_path / "containerd", route))
        assert await client.pull(REFERENCE) == image.digest
        await client.run(REFERENCE)


@pytest.mark.slow
async def test_different_clients_share_one_swarm(tmp_path: Path) -> None:
    """containerd, podman and skopeo on three nodes pull at once; the registry sends one copy."""
    image = many_layers_image(tmp_path / "image")
    async with site(tmp_path, image=image) as here:
        nodes, clients = await here.nodes("a", "b", "c"), []
        for name, node in zip(LINUX_CLIENTS, nodes, strict=True):
            route = Route(name=NAME, mirror=node.proxy_address)
            clients.append(await here.enter(CLIENTS[name](tmp_path / name, route)))
        digests = await asyncio.gather(*(client.pull(REFERENCE) for client in clients))
        assert digests == [image.digest] * 3
        assert await here.registry.blob_bytes() == {blob.digest: blob.size for blob in image.blobs}
        for node in nodes[1:]:
            assert (await traffic(node))["peer_download_bytes"] >= image.size


@pytest.mark.slow
async def test_clients_read_the_example_files(tmp_path: Path) -> None:
    """A node listens on its default port, before Docker Hub. Each blob is sent to it once."""
    image, mirror = files_image(tmp_path / "image", [MIB]), "127.0.0.1:32"
    reference, examples = f"docker.io/{REPOSITORY}:latest", ROOT / "examples"
    async with site(tmp_path, image=image, hosts=["host"]) as here:
        hub = f"--registry=docker.io={here.registry.url}"
        namespace = (await here.node("host", hub, "--proxy-listen=127.0.0.1:14302")).namespace
        for name, example, target in (
            ("containerd", "containerd/hosts.toml", "hosts/_default/hosts.toml"),
            ("podman", "podman/eagle-node.conf", "registries.conf"),
            ("skopeo", "podman/eagle-node.conf", "registries.conf"),
        ):
            async with CLIENTS[name](tmp_path / name, namespace=namespace) as client:
                write(tmp_path / name / target, (examples / example).read_text())
                assert await client.pull(reference) == image.digest
        route = Route(name="docker.io", mirror=mirror)
        async with dockerd(tmp_path / "docker", route, namespace=namespace) as client:
            shown, used = (at / "docker" / "daemon.json" for at in (examples, tmp_path))
            assert json.loads(shown.read_text()).items() <= json.loads(used.read_text()).items()
            assert await client.pull(reference) == image.digest
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}


async def test_pull_from_mirror_selects_the_references_that_the_node_sees(tmp_path: Path) -> None:
    """The setting is of registries.conf(5). All else comes from the registry, the same image."""
    image = files_image(tmp_path / "image", [20 * KIB])
    async with site(tmp_path, image=image) as here:
        node = await here.node("node")
        route = Route(name=NAME, mirror=node.proxy_address, origin=here.registry.address)
        client = await here.enter(skopeo(tmp_path / "skopeo"))
        for kind, by in itertools.product(("all", "digest-only", "tag-only"), ("digest", "tag")):
            conf = write_registries_conf(client.directory, [route])
            conf.write_text(f'{conf.read_text()}pull-from-mirror = "{kind}"\n')
            before = (await traffic(node))["served_bytes"]
            await client.pull(REFERENCE if by == "tag" else f"{NAME}/{REPOSITORY}@{image.digest}")
            is_asked = (await traffic(node))["served_bytes"] > before
            assert is_asked == (kind in ("all", f"{by}-only")), (kind, by)


async def test_skopeo_follows_a_redirect_to_plain_storage_that_the_node_refuses(
    tmp_path: Path,
) -> None:
    """It does not fall back after the manifest. The node says how to share such images."""
    image = files_image(tmp_path / "image", [MIB])
    tls = issue(tmp_path)
    async with scripted_origin(tls=server_context(tls)) as origin, scripted_site(tmp_path) as here:
        storage = here.registry
        origin.add_manifest("latest", image.content(image.manifest).read_bytes())
        for blob in image.blobs:
            origin.always(
                storage.add(image.content(blob).read_bytes()), Behaviour(redirect=storage.url)
            )
        table = (
            f'[[registry]]\nname = "r.test"\nurl = "{origin.url}"\nca-file = "{tls.authority}"\n'
        )
        flags = (
            f"--config={write(tmp_path / 'config.toml', table)}",
            *cluster_key(tmp_path / "key"),
        )
        here.flags = flags
        seeder = await here.node("seeder")
        node = await here.node("node", *seeder.pins)
        route = Route(name="r.test", mirror=node.proxy_address, origin=origin.host)
        client = await here.enter(skopeo(tmp_path / "skopeo", route))
        assert await client.pull(f"r.test/{REPOSITORY}:latest") == image.digest
        (problem,) = problems(await node.status())
    assert f"r.test/{REPOSITORY} is not shared" in problem["text"]
    assert "plain-http-storage = true" in problem["remedy"]


STORAGE = """\
[storage]
driver = "overlay"
graphroot = "{root}"
runroot = "{run}"
[storage.options]
pull_options = {{enable_partial_images = "true"}}
"""


async def test_podman_gets_the_files_of_a_chunked_layer_by_ranges(tmp_path: Path) -> None:
    """One part for each range, though files touch: else podman pulls the whole layer once more."""
    image = await _compressed(files_image(tmp_path / "image", [3 * MIB]), "zstd:chunked")
    async with site(tmp_path, image=image) as here:
        route = Route(name=NAME, mirror=(await here.node("node")).proxy_address)
        storage = STORAGE.format(
            root=tmp_path / "root", run=here.stack.enter_context(short_directory())
        )
        env = OFFLINE | {
            "CONTAINERS_STORAGE_CONF": str(write(tmp_path / "storage.conf", storage)),
            "CONTAINERS_REGISTRIES_CONF": str(write_registries_conf(tmp_path, [route])),
        }
        policy = f"--signature-policy={write_policy(tmp_path)}"
        pulled = await run(["podman", "--log-level=debug", "pull", policy, REFERENCE], env=env)
        assert "Retrieved partial blob" in pulled.stderr
        sent = await here.registry.blob_bytes()
        assert sent.keys() == {blob.digest for blob in image.blobs}
        # A range that is asked for before the rest is on its way is sent with it once more.
        assert max(sent[blob.digest] / blob.size for blob in image.blobs) <= 2


async def test_containerd_goes_on_at_the_registry_where_the_node_broke_off(tmp_path: Path) -> None:
    """The node loses its registry in a layer. containerd asks the next host for the rest."""
    size = 6 * MIB
    async with scripted_site(tmp_path) as here:
        origin, relay = here.registry, await here.enter(link(here.registry.port))
        layer = origin.add_random(size)
        document = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": {"mediaType": CONFIG_TYPE, "digest": origin.add(b"{}"), "size": 2},
            "layers": [{"mediaType": LAYER_TYPE, "digest": layer, "size": size}],
        }
        body = json.dumps(document).encode()
        origin.add_manifest(origin.add_manifest("latest", body), body)
        origin.always(layer, Behaviour(stall=size // 2))
        here.flags = (f"--registry={NAME}={relay.url}", "--registry-retries=1")
        mirror = (await here.node("node")).proxy_address
        route = Route(name=NAME, mirror=mirror, origin=f"127.0.0.1:{origin.port}")
        client = await here.enter(containerd(tmp_path / "containerd", route))
        fetching = asyncio.create_task(client.fetch(REFERENCE))
        await until(lambda: client.received() > MIB)
        origin.always(layer, Behaviour())
        await relay.set(Fault.DOWN)
        await fetching
        assert layer in client.stored()
        [rest] = origin.gets(f"{layer}?ns={NAME}")
        assert rest.first >= MIB
        assert rest.sent == size - rest.first


@pytest.mark.slow
async def test_errors_name_a_frozen_dns_server(tmp_path: Path) -> None:
    """By mirror, proxy and doctor. A second server is asked after 5 s, which is in time."""
    image = files_image(tmp_path / "image", [20 * KIB])

    async def curl(*arguments: str) -> str:
        argv = ["sh", "-c", '"$@" || true', "sh", "curl", "--silent", "--max-time", "60"]
        return (await run([*argv, *arguments], namespace=node.namespace)).stdout

    async with site(tmp_path, image=image, hosts=("dns", "other", "host")) as here:
        (address, port), dns = here.registry.address.split(":"), here.net["dns"].address
        records = [f"host-record=registry.lan,{address}"]
        server, _ = [
            await here.enter(
                dns_server(tmp_path / at.name, at.address, 53, records, namespace=at.namespace)
            )
            for at in (here.net["dns"], here.net["other"])
        ]
        conf = write(tmp_path / "resolv.conf", f"nameserver {dns}\n")
        enter = with_resolv_conf(conf)
        flag = f"--registry=registry.lan=http://registry.lan:{port}"
        node = await here.node("host", flag, program=(*enter, *EAGLE_NODE))
        manifest = f"{node.proxy_url}/v2/team/app/manifests/latest?ns=registry.lan"
        tunnel = ("--proxytunnel", "--proxy", node.proxy_url, "--include", "http://registry.lan/")
        server.signal(signal.SIGSTOP)
        for answer in await asyncio.gather(curl(manifest), curl(*tunnel)):
            assert "host name registry.lan cannot be looked up" in answer
            assert f"DNS server {dns}" in answer
        doctor = [*enter, *EAGLE_NODE, "doctor", "--no-runtimes", f"--data-dir={tmp_path}", flag]
        with pytest.raises(CommandFailed, match=r"cannot be looked up.*\n +→ check DNS"):
            await run(doctor, namespace=node.namespace)
        conf.write_text(f"nameserver {dns}\nnameserver {here.net['other'].address}\n")
        await until_value(
            lambda: curl("--header", f"Accept: {MANIFEST_TYPE}", manifest),
            lambda answer: image.layers[0].digest in answer,
            timeout=60,
            interval=0.5,
        )
        conf.write_text(f"nameserver {dns}\n")
        server.signal(signal.SIGCONT)
        absent = await curl(manifest.replace("registry.lan", "mistyped.lan"))
        assert "host name mistyped.lan does not resolve" in absent
