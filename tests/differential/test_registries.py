"""The clients of registries. None of them can go past the node."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from eagle_node.common.values import digest_hex
from eagle_node.registry.responses import DOCKER_MANIFEST, OCI_MANIFEST
from tests.differential.builders import (
    EACH_SEED,
    Outcomes,
    differences,
    is_error,
    reader_and_seeder,
)
from tests.differential.clients import DOCKER
from tests.differential.odd_registry import OddRegistry, RegistryHabits, odd_registry
from tests.integration.models.test_other_clients import OLLAMA, OLLAMA_MODEL, ORAS, ollama
from tests.support import KIB, write
from tests.support.clients.containerd import containerd
from tests.support.clients.dockerd import DOCKER_HUB, dockerd
from tests.support.clients.route import Route
from tests.support.images import random_image
from tests.support.layers import random_bytes
from tests.support.model_clients import files_in, sha256_of
from tests.support.origin import NAME
from tests.support.process import CommandFailed, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.asyncio(loop_scope="module")]
_WEIGHTS = random_bytes(300 * KIB, "weights")
_ERRORS = {
    "refused": r"forbidden|denied|unauthorized|method not allowed|(code:?|status) 40[135]\b",
    "not found": r"not found|(manifest|name) unknown|does not exist|unsupported|\b404\b",
}
"""The classes of errors, by words in the messages of all these clients."""


@dataclass(frozen=True)
class Way:
    """Where a client sends its requests."""

    host: str
    is_node: bool
    habits: RegistryHabits
    home: Path

    @property
    def repository(self) -> str:
        return f"{self.host}/{self.habits.repository}"


@dataclass(frozen=True)
class Site:
    registry: OddRegistry
    node: str
    """``host:port``."""
    right: Outcomes


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=EACH_SEED)
async def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Site]:
    directory = tmp_path_factory.mktemp("nodes")
    async with odd_registry(RegistryHabits.of(request.param)) as registry:
        right = _fill(registry, directory / "image")
        names = [f"--registry={name}={registry.url}" for name in (NAME, DOCKER_HUB)]
        async with reader_and_seeder(directory, *names, f"--default-registry={NAME}") as node:
            yield Site(registry, node.proxy_address, right)


def _fill(registry: OddRegistry, layout: Path) -> Outcomes:
    """Add an image with signatures, and a model. Returns the results of the steps that get them."""
    image = random_image(layout, [10 * KIB, 600 * KIB])
    config, *layers = [
        registry.add_blob(image.content(each).read_bytes(), each.media_type) for each in image.blobs
    ]
    manifest = {"mediaType": OCI_MANIFEST, "config": config, "layers": layers}
    subject = registry.add_manifest(manifest, registry.habits.tag)
    empty = registry.add_blob(b"{}", "application/vnd.oci.empty.v1+json")
    signature = {"mediaType": OCI_MANIFEST, "config": empty, "layers": [empty], "subject": subject}
    signatures = [
        registry.add_manifest(signature | {"artifactType": f"application/x.{number}"})["digest"]
        for number in range(3)
    ]
    weights = registry.add_blob(_WEIGHTS, OLLAMA_MODEL)
    weights["annotations"] = {"org.opencontainers.image.title": "model.gguf"}
    about = registry.add_blob(b'{"model_format":"gguf"}', "application/json")
    model = {"config": about, "layers": [weights]}
    registry.add_manifest(model | {"mediaType": DOCKER_MANIFEST}, "model")
    registry.add_manifest(model | {"mediaType": OCI_MANIFEST}, "artifact")
    return {
        "absent": {"error": "not found"},
        "pull": subject["digest"],
        "model": digest_hex(weights["digest"]),
        "referrers": sorted(signatures),
        "no_referrers": [],
        "tags": registry.tags,
        "build": sorted(each.digest for each in image.layers),
    }


async def _outcomes(**steps: Callable[[], Awaitable[object]]) -> Outcomes:
    outcomes: Outcomes = {}
    for name, step in steps.items():
        try:
            outcomes[name] = await step()
        except CommandFailed as error:
            print(name, error)
            text = str(error).partition("\n")[2].lower()
            kinds = (kind for kind, words in _ERRORS.items() if re.search(words, text))
            outcomes[name] = {"error": next(kinds, "other")}
    return outcomes


async def _containerd(way: Way) -> Outcomes:
    route = Route(name=NAME if way.is_node else way.host, mirror=way.host, origin=way.host)
    name = f"{route.name}/{way.habits.repository}"
    async with containerd(way.home, route) as client:
        return await _outcomes(
            pull=lambda: client.pull(f"{name}:{way.habits.tag}"),
            absent=lambda: client.pull(f"{name}:absent"),
        )


async def _skopeo(way: Way) -> Outcomes:
    async def pull(tag: str) -> str:
        digest = write(way.home / "digest", "")
        options = ["--src-tls-verify=false", "--preserve-digests", f"--digestfile={digest}"]
        await run(
            ["skopeo", "copy", *options, f"docker://{way.repository}:{tag}", f"dir:{way.home}/to"]
        )
        return digest.read_text()

    async def tags() -> object:
        done = await run(
            ["skopeo", "list-tags", "--tls-verify=false", f"docker://{way.repository}"]
        )
        return json.loads(done.stdout)["Tags"]

    return await _outcomes(
        pull=lambda: pull(way.habits.tag), absent=lambda: pull("absent"), tags=tags
    )


async def _oras(way: Way) -> Outcomes:
    async def oras(*arguments: str) -> str:
        return (await run([ORAS, *arguments, "--plain-http"])).stdout

    async def model(tag: str) -> str:
        await oras("pull", "-o", str(way.home), f"{way.repository}:{tag}")
        return sha256_of(way.home / "model.gguf")

    async def referrers(tag: str) -> list[str]:
        found = json.loads(await oras("discover", "--format=json", f"{way.repository}:{tag}"))
        return sorted(each["digest"] for each in found["manifests"] or ())

    async def tags() -> list[str]:
        return (await oras("repo", "tags", way.repository)).split()

    return await _outcomes(
        model=lambda: model("artifact"),
        absent=lambda: model("absent"),
        referrers=lambda: referrers(way.habits.tag),
        no_referrers=lambda: referrers("artifact"),
        tags=tags,
    )


async def _ollama(way: Way) -> Outcomes:
    async with ollama(way.home, 11510 + way.is_node) as pull:

        async def model(tag: str) -> str:
            await pull(f"{way.repository}:{tag}")
            blobs = way.home / ".ollama" / "models" / "blobs"
            return sha256_of(blobs / max(files_in(blobs).items(), key=lambda each: len(each[1]))[0])

        return await _outcomes(model=lambda: model("model"), absent=lambda: model("absent"))


async def _buildkit(way: Way) -> Outcomes:
    """The registry is a mirror of Docker Hub in both cases, which cannot be reached."""
    async with dockerd(way.home, Route(name=DOCKER_HUB, mirror=way.host)) as daemon:
        env = {"DOCKER_HOST": daemon.url, "DOCKER_BUILDKIT": "1"}

        async def build() -> list[str]:
            base = f"{way.habits.repository}:{way.habits.tag}"
            file = write(way.home / "context" / "Dockerfile", f"FROM {base}\nLABEL built=yes\n")
            await run([DOCKER, "build", "--tag=built", str(file.parent)], env=env)
            done = await run(
                [DOCKER, "inspect", "--format={{json .RootFS.Layers}}", "built"], env=env
            )
            return sorted(json.loads(done.stdout))

        return await _outcomes(build=build)


_CLIENTS = {
    "containerd": ("/usr/bin/ctr", _containerd),
    "skopeo": ("/usr/bin/skopeo", _skopeo),
    "oras": (ORAS, _oras),
    "ollama": (OLLAMA, _ollama),
    "buildkit": (DOCKER, _buildkit),
}


@pytest.mark.parametrize("client", _CLIENTS)
async def test_a_registry_client_gets_the_same_through_nodes(
    site: Site, client: str, tmp_path: Path
) -> None:
    """And the registry sends blobs to nobody but nodes."""
    program, work = _CLIENTS[client]
    if not Path(program).exists():  # noqa: ASYNC240
        pytest.skip("make test-clients installs it")
    registry = site.registry
    direct = await work(Way(registry.host, False, registry.habits, tmp_path / "direct"))
    registry.readers_of_blobs.clear()
    through = await work(Way(site.node, True, registry.habits, tmp_path / "through"))
    print(registry.habits, direct, through, sep="\n")
    assert differences(direct, through, site.right) == {}
    if client != "ollama" and registry.habits.login == "none" and registry.habits.has_digest_header:
        assert not all(map(is_error, direct.values())), "the comparison says nothing"
    assert registry.readers_of_blobs <= {"eagle-node"}
