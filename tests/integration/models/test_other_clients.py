"""ollama, llama.cpp and oras."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from yarl import URL

from eagle_node.common.values import Digest, digest_hex
from eagle_node.registry.responses import DOCKER_MANIFEST, OCI_MANIFEST
from eagle_node.security import local_ca
from tests.integration.models.builders import command, mirrors
from tests.support import MIB, http, write
from tests.support.images import random_image
from tests.support.layers import random_bytes
from tests.support.model_clients import conda_program, sha256_of
from tests.support.node import EAGLE_NODE, Node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.process import CommandFailed, run, running
from tests.support.pulls import blob_url
from tests.support.registry import Credentials
from tests.support.site import scripted_site, site

OLLAMA, LLAMA, ORAS = (str(conda_program(name)) for name in ("ollama", "llama-cli", "oras"))
OLLAMA_MODEL = "application/vnd.ollama.image.model"
FROM_CONDA = pytest.mark.skipif(not Path(OLLAMA).exists(), reason="make test-slow installs it")


def add_artifact(origin: Origin, kind: str, layer_type: str, size: int) -> Digest:
    """Add a manifest of one file as ``v1``. Returns the digest of the file."""
    layer = origin.add_random(size)
    config = b'{"model_format":"gguf"}'
    title = {"org.opencontainers.image.title": "model.gguf"}
    manifest = {
        "schemaVersion": 2,
        "mediaType": kind,
        "config": {
            "mediaType": "application/json",
            "digest": origin.add(config),
            "size": len(config),
        },
        "layers": [{"mediaType": layer_type, "digest": layer, "size": size, "annotations": title}],
    }
    body = json.dumps(manifest).encode()
    origin.add_manifest(origin.add_manifest("v1", body), body)
    return layer


@asynccontextmanager
async def ollama(
    home: Path, port: int, **more: str
) -> AsyncIterator[Callable[[str], Awaitable[object]]]:
    """A server. Yields the function that pulls a name."""
    env = {"HOME": str(home), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1", **more}
    url = f"http://127.0.0.1:{port}/"
    plain = () if "HTTPS_PROXY" in env else ("--insecure",)
    async with running(
        [OLLAMA, "serve"], log=home / "log", env=env, ready=lambda: http.answers(url)
    ):
        yield lambda name: run([OLLAMA, "pull", *plain, name], env=env)


async def test_the_location_of_a_private_blob_opens_that_blob_alone(tmp_path: Path) -> None:
    """ollama asks for its ranges there, without credentials."""
    owner = Credentials(user="owner", password="secret")
    image = random_image(tmp_path / "image", [4096, 8192])
    wanted, other = (each.digest for each in image.layers)
    async with site(tmp_path, image=image, auth=owner) as here:
        node = await here.node("a")
        url = URL(blob_url(node, wanted))
        first = await http.get(
            url, headers={"Authorization": owner.header, "User-Agent": "ollama/0.24"}
        )
        location = url.join(URL(first.headers["Location"]))
        assert (await http.get(location, headers={"Range": "bytes=1-9"})).body == first.body[1:10]
        assert (await http.get(URL(blob_url(node, other)).with_query(location.query))).status == 401
        assert (await http.get(url.update_query(ticket="0" * 32))).status == 401


@pytest.mark.parametrize(("version", "status"), [("0.34.4", 200), ("0.40.4", 307), ("1.0.0", 307)])
async def test_an_ollama_that_ignores_its_proxy_gets_the_redirect_of_the_registry(
    tmp_path: Path, version: str, status: int
) -> None:
    """It would ask the registry itself for the node's location, and the node fetch in vain."""
    async with scripted_site(tmp_path) as here, scripted_origin() as storage:
        layer = storage.add_random(MIB)
        here.registry.always(layer, Behaviour(redirect=storage.url))
        node = await here.node("a")
        url = f"{here.registry.url}/v2/team/model/blobs/{layer}"
        agent = {"User-Agent": f"ollama/{version} (amd64 linux) Go/go1.26.8"}
        found = await http.get(url, proxy=node.proxy_url, headers=agent, allow_redirects=False)
        assert (found.status, storage.sent(layer)) == (status, MIB if status == 200 else 0)
        if status == 307:
            await node.until_status(lambda now: "team/model is not shared" in str(now["problems"]))


@pytest.mark.slow
@FROM_CONDA
async def test_ollama_pulls_through_a_node_and_from_another_ones_directory(tmp_path: Path) -> None:
    """The blob is large enough for parallel ranges."""
    size = 210 * MIB
    async with scripted_site(tmp_path, f"--default-registry={NAME}") as here:
        layer = add_artifact(here.registry, DOCKER_MANIFEST, OLLAMA_MODEL, size)
        seeder = await here.node("seeder")
        for number in (1, 2):
            home = tmp_path / f"home-{number}"
            models = home / ".ollama" / "models"
            node = await here.node(f"host-{number}", *seeder.pins, f"--model-cache={models}")
            async with ollama(home, 11500 + number) as pull:
                await pull(f"{node.proxy_address}/team/model:v1")
            assert sha256_of(models / "blobs" / layer.replace(":", "-")) == digest_hex(layer)
            await node.until_status(lambda status: status["cache"]["used_bytes"] < MIB, timeout=60)
            await http.request("POST", f"{seeder.api_url}/v1/blobs/{layer}/evict", json={})
            await seeder.until_status(lambda status: status["cache"]["used_bytes"] < MIB)
        assert here.registry.sent(layer) < 1.1 * size


@pytest.mark.slow
@FROM_CONDA
async def test_oras_pulls_an_artifact_that_is_larger_than_the_caches(tmp_path: Path) -> None:
    size = 200 * MIB
    async with scripted_site(tmp_path, "--cache-size=64MiB") as here:
        layer = add_artifact(
            here.registry, OCI_MANIFEST, "application/vnd.cncf.model.weight.v1.raw", size
        )
        _, node = await here.nodes("seeder", "host")
        name = f"{node.proxy_address}/{NAME}/team/model:v1"
        await run([ORAS, "pull", "--plain-http", "-o", str(tmp_path / "out"), name])
        assert sha256_of(tmp_path / "out" / "model.gguf") == digest_hex(layer)
        assert here.registry.sent(layer) < 1.1 * size


async def llama_download(node: Node, model: str) -> bytes:
    """The file that llama.cpp downloads. It then fails to load the random bytes."""
    home = node.directory / "hf"
    env = {"HF_ENDPOINT": f"{node.proxy_url}/hf", "HF_HOME": str(home)}
    with suppress(CommandFailed):
        await run([LLAMA, "-hf", model, "-p", "x", "-n", "1"], env=env)
    (found,) = home.glob("hub/*/snapshots/*/*.gguf")
    return found.read_bytes()


@pytest.mark.slow
@FROM_CONDA
async def test_llama_cpp_finds_a_file_on_the_second_page_of_the_tree(tmp_path: Path) -> None:
    weights = random_bytes(20 * MIB, "gguf")
    async with mirrors(tmp_path, 2) as here:
        notes = {f"note-{number}": b"x" for number in range(10)}
        here.hub.commit("Team/Tiny-GGUF", notes | {"tiny-Q4_K_M.gguf": weights})
        for node in here.nodes:
            assert await llama_download(node, "Team/Tiny-GGUF") == weights
        assert here.hub.sent == len(weights)


@pytest.mark.slow
@FROM_CONDA
async def test_llama_cpp_gets_a_preheated_model_in_an_outage(tmp_path: Path) -> None:
    weights = random_bytes(MIB, "gguf")
    async with mirrors(tmp_path, 1) as here:
        (node,) = here.nodes
        here.hub.commit("Team/Tiny-GGUF", {"tiny-Q4_K_M.gguf": weights})
        await command(node, "preheat", "hf://Team/Tiny-GGUF")
        here.hub.status = 503
        await node.restart()
        assert await llama_download(node, "Team/Tiny-GGUF") == weights


@pytest.mark.slow
@FROM_CONDA
async def test_ollama_keeps_the_name_with_the_node_as_its_https_proxy(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        layer = add_artifact(here.registry, DOCKER_MANIFEST, OLLAMA_MODEL, 5 * MIB)
        intercept = f"--intercept-host={NAME}"
        data = f"--data-dir={tmp_path / 'a' / 'data'}"
        await run([*EAGLE_NODE, "ca", "init", intercept, data])
        file = tmp_path / "a" / "data" / local_ca.FILE_NAME
        ca = local_ca.load(file)
        assert ca is not None
        local_ca.mark_trusted(ca, file)
        authority = tmp_path / "authority.pem"
        write(authority, (await run([*EAGLE_NODE, "ca", "show", data])).stdout)
        env = {"SSL_CERT_FILE": str(authority)}
        node = await here.node("a", intercept)
        async with ollama(tmp_path, 11503, HTTPS_PROXY=node.proxy_url, **env) as pull:
            await pull(f"{NAME}/team/model:v1")
        models = tmp_path / ".ollama" / "models"
        assert (models / "manifests" / NAME / "team" / "model" / "v1").exists()
        assert here.registry.sent(layer) == 5 * MIB
