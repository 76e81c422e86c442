"""A node serves all kinds of registry content unchanged.

This includes the OCI conformance suite's pull cases, and the first requests of lazy pullers.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from eagle_node.common.values import digest_of
from eagle_node.registry.responses import DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST
from tests.integration.content.documents import (
    OCI_CONFIG,
    Document,
    artifact,
    descriptor,
    entry,
    image,
    index,
    referring,
)
from tests.support import MIB, http
from tests.support.layers import random_bytes
from tests.support.node import Node
from tests.support.origin import NAME, scripted_origin
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, refusal
from tests.support.registry import Registry
from tests.support.site import pair, site
from tests.support.upload import upload_blob

pytestmark = pytest.mark.asyncio(loop_scope="module")

SIZE = 3000
LAZY_SIZE = 3 * MIB + 17
"""The size of an uncached blob that a lazy puller reads."""
ABSENT = "sha256:" + "0" * 64
EVERY_TYPE = ", ".join((OCI_INDEX, DOCKER_LIST, OCI_MANIFEST, DOCKER_MANIFEST, "*/*"))
COMPARED = ("Content-Length", "Content-Range", "Docker-Content-Digest", "Content-Encoding", "Link")
"""Headers that clients act on, beside ``Content-Type``."""


@dataclass(frozen=True, slots=True)
class Cluster:
    registry: Registry
    seeder: Node
    peer: Node

    async def ask(
        self, path: str, server: Node | Registry | None = None, method: str = "GET", **headers: str
    ) -> http.Response:
        """The response of ``server``, by default the peer."""
        server = server or self.peer
        if isinstance(server, Node):
            url = f"{server.proxy_url}/v2/{path}{'&' if '?' in path else '?'}ns={NAME}"
        else:
            url = f"{server.url}/v2/{path}"
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        return await http.request(method, url, headers=sent, skip_auto_headers=["Accept-Encoding"])

    async def agree(self, path: str, method: str = "GET", **headers: str) -> http.Response:
        """Assert that cold and cached responses of both nodes equal the registry's."""
        expected = await self.ask(path, self.registry, method, **headers)
        for node in (self.peer, self.seeder, self.peer):
            found = await self.ask(path, node, method, **headers)
            assert found.status == expected.status, path
            assert media_type(found) == media_type(expected), path
            if expected.status < 300:
                assert found.body == expected.body, path
                for name in COMPARED:
                    assert found.headers.get(name) == expected.headers.get(name), (path, name)
            elif found.body != expected.body:
                code, theirs = (each.json()["errors"][0]["code"] for each in (found, expected))
                assert code == theirs if expected.status == 404 else code.isupper()
        return expected

    async def upload(self, size: int, seed: str) -> tuple[str, bytes]:
        """Path and content of a new blob."""
        content = random_bytes(size, seed)
        digest = await upload_blob(self.registry, REPOSITORY, content)
        return f"{REPOSITORY}/blobs/{digest}", content


def media_type(response: http.Response) -> str:
    return response.headers.get("Content-Type", "").partition(";")[0]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with site(tmp_path_factory.mktemp("content")) as made:
        await image("first").push(made.registry, REPOSITORY, "first")
        seeder, peer = await made.nodes("seeder", "peer")
        yield Cluster(made.registry, seeder, peer)
        assert "Traceback" not in seeder.log() + peer.log()


async def round_trip(here: Cluster, document: Document, tag: str = "") -> None:
    """Push it, then pull it by tag and digest with all of its blobs, each by HEAD and by GET."""
    await document.push(here.registry, REPOSITORY, tag)
    for reference in filter(None, (tag, digest_of(document.body))):
        path = f"{REPOSITORY}/manifests/{reference}"
        for method in ("HEAD", "GET"):
            answer = await here.agree(path, method, Accept=EVERY_TYPE)
            assert answer.status == 200
            assert answer.headers["Content-Type"] == document.media_type
            assert answer.headers["Docker-Content-Digest"] == digest_of(document.body)
        assert answer.body == document.body
    for blob in document.blobs:
        path = f"{REPOSITORY}/blobs/{digest_of(blob)}"
        for method in ("HEAD", "GET"):
            answer = await here.agree(path, method, Accept_Encoding="zstd, gzip, deflate")
        assert answer.body == blob


@pytest.mark.parametrize("docker", [False, True], ids=["OCI", "docker"])
@pytest.mark.parametrize("compression", ["gzip", "zstd"])
async def test_an_image_is_byte_identical(here: Cluster, docker: bool, compression: str) -> None:
    """Nobody unpacks or encodes a layer, whatever the client accepts."""
    tag = f"image-{docker}-{compression}".lower()
    await round_trip(here, image(tag, docker=docker, compression=compression), tag)


@pytest.mark.parametrize("docker", [False, True], ids=["OCI", "docker"])
async def test_an_index_is_served_with_all_of_its_manifests(here: Cluster, docker: bool) -> None:
    """BuildKit adds attestations to an OCI index."""
    name = f"multi-{docker}".lower()
    documents = [image(f"{name}-{each}", docker=docker) for each in ("amd64", "arm64")]
    entries = [entry(documents[0], "amd64"), entry(documents[1], "arm64")]
    if not docker:
        kind, statement = "application/vnd.in-toto+json", b'{"_type": "Statement"}'
        documents.append(artifact(kind, OCI_CONFIG, (kind, statement)))
        notes = {"vnd.docker.reference.type": "attestation-manifest"}
        notes["vnd.docker.reference.digest"] = digest_of(documents[0].body)
        entries.append(entry(documents[2], "unknown", annotations=notes))
    for document in documents:
        await round_trip(here, document)
    await round_trip(here, index(DOCKER_LIST if docker else OCI_INDEX, *entries), name)


async def test_artifacts_are_content_like_any_other(here: Cluster) -> None:
    """Signatures, Helm charts and files that ORAS has pushed: unknown types, tiny configs."""
    await round_trip(here, referring(image("first"), b"signature"))
    helm = "application/vnd.cncf.helm"
    for size in (100_000, 1_700_000):
        content = (f"{helm}.chart.content.v1.tar+gzip", b"\x1f\x8b" + bytes(size))
        layers = (content, (f"{helm}.chart.provenance.v1.prov", b"signed"), ("text/plain", b""))
        chart = artifact(f"{helm}.chart.v1", f"{helm}.config.v1+json", *layers)
        await round_trip(here, chart, f"chart-{size}")


@pytest.mark.parametrize("stored", [DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST])
async def test_content_negotiation_matches_the_registry(here: Cluster, stored: str) -> None:
    docker = stored in (DOCKER_LIST, DOCKER_MANIFEST)
    tag = "for-" + stored.rpartition("/")[2].replace("+", "-")
    document = image(tag, docker=docker)
    if stored in (DOCKER_LIST, OCI_INDEX):
        await document.push(here.registry, REPOSITORY)
        document = index(stored, entry(document, "amd64"))
    await document.push(here.registry, REPOSITORY, tag)
    path = f"{REPOSITORY}/manifests/{tag}"
    for accept in (EVERY_TYPE, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, "*/*"):
        first, again = [await here.ask(path, here.registry, Accept=accept) for _ in range(2)]
        if first.body == again.body:
            await here.agree(path, Accept=accept)
            continue
        # For clients of 2015 distribution signs a manifest anew each time.
        found = await here.ask(path, Accept=accept)
        assert found.status == 200
        assert found.headers["Content-Type"] == media_type(first)
        assert "manifest.v1" in found.headers["Content-Type"]


async def test_foreign_layers_are_left_to_the_client(tmp_path: Path) -> None:
    async with pair(tmp_path) as nodes, scripted_origin() as elsewhere:
        foreign, own = b"a base layer of another vendor", image("own", docker=True)
        kind = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
        document, url = json.loads(own.body), f"{elsewhere.url}/{elsewhere.add(foreign)}"
        document["layers"].insert(0, descriptor(kind, foreign, urls=[url]))
        _, layer = map(nodes.origin.add, own.blobs)
        digest = nodes.origin.add_manifest("latest", json.dumps(document).encode())
        await http.download(manifest_url(nodes.child, "latest"), digest=digest)
        await pull_blob(nodes.child, layer)
        assert "404" in await refusal(blob_url(nodes.child, digest_of(foreign)), status=404)
        assert (elsewhere.requests, len(nodes.origin.gets(layer))) == ([], 1)


async def test_a_sha512_blob_is_forwarded_and_never_cached(here: Cluster) -> None:
    content = b"content of another algorithm" * 1000
    digest = f"sha512:{hashlib.sha512(content).hexdigest()}"
    await upload_blob(here.registry, REPOSITORY, content, digest=digest)
    path = f"{REPOSITORY}/blobs/{digest}"
    for method in ("HEAD", "GET"):
        assert (await here.agree(path, method)).status == 200
    part = await here.agree(path, Range="bytes=5-9")
    assert (part.status, part.body) == (206, content[5:10])
    absent = f"sha512:{'0' * 128}"
    for kind in ("blobs", "manifests"):
        assert (await here.agree(f"{REPOSITORY}/{kind}/{absent}", method="HEAD")).status == 404


@pytest.mark.parametrize("method", ["HEAD", "GET"])
@pytest.mark.parametrize(
    "path",
    [
        f"{REPOSITORY}/blobs/{ABSENT}",
        f"{REPOSITORY}/manifests/{ABSENT}",
        f"{REPOSITORY}/manifests/absent",
        f"team/absent/blobs/{ABSENT}",
        "team/absent/manifests/latest",
        "team/absent/tags/list",
    ],
)
async def test_missing_content_is_a_404(here: Cluster, method: str, path: str) -> None:
    method = "GET" if path.endswith("list") else method
    assert (await here.agree(path, method, Accept=OCI_MANIFEST)).status == 404


async def test_pagination_links_lead_through_the_node(here: Cluster) -> None:
    names = [f"pages/{number}" for number in range(3)]
    for name in names:
        await image("first").push(here.registry, name, "latest")
    found: list[str] = []
    path = "_catalog?n=1"
    while path:
        answer = await here.ask(path)
        assert answer.status == 200
        page = answer.json()["repositories"]
        assert len(page) <= 1
        found += page
        match = re.search(r'<[^>]*/v2/([^>]*)>; *rel="next"', answer.headers.get("Link", ""))
        path = re.sub(r"[?&]ns=[^&]*", "", match[1]) if match else ""
    assert set(names) < set(found)
    assert len(found) == len(set(found))


@pytest.mark.parametrize("size", [SIZE, 1000 * SIZE])
async def test_a_range_is_the_same_cold_and_cached_at_peer_and_seeder(
    here: Cluster, size: int
) -> None:
    sixth = size // 6
    closed = (f"{sixth}-{3 * sixth - 1}", f"{4 * sixth}-{10 * sixth}", "0-0")
    for wanted in (*closed, f"{sixth}-", f"-{sixth}", "0-"):
        path, _ = await here.upload(size, f"{wanted}{size}")
        assert (await here.agree(path, Range=f"bytes={wanted}")).status == 206


@pytest.mark.parametrize("wanted", [f"{SIZE}-", f"{SIZE}-{SIZE + 10}", "-0"])
async def test_an_unsatisfiable_range_is_a_416(here: Cluster, wanted: str) -> None:
    """Cold and again; with the size that there is."""
    path, _ = await here.upload(SIZE, wanted)
    for _ in range(2):
        answer = await here.ask(path, Range=f"bytes={wanted}")
        assert answer.status == 416
        assert answer.headers["Content-Range"] == f"bytes */{SIZE}"


async def test_stargz_and_soci_begin_with_two_bytes(here: Cluster) -> None:
    """``bytes=0-1``, a HEAD for the size, then the footer at the end; identity all the way."""
    path, content = await here.upload(LAZY_SIZE, "stargz")
    first = await here.ask(path, Range="bytes=0-1", Accept_Encoding="identity")
    assert (first.status, first.body) == (206, content[:2])
    assert first.headers["Content-Range"] == f"bytes 0-1/{LAZY_SIZE}"
    assert first.headers["Content-Type"] == "application/octet-stream"
    size = await here.ask(path, method="HEAD")
    assert size.headers["Content-Length"] == str(LAZY_SIZE)
    footer = await here.ask(path, Range=f"bytes={LAZY_SIZE - 51}-{LAZY_SIZE - 1}")
    assert (footer.status, footer.body) == (206, content[-51:])


async def test_a_manifest_has_no_ranges(here: Cluster) -> None:
    """containerd 2.1.0 asks for ``bytes=0-`` of everything: all of it comes, as a 200."""
    document, path = image("first"), f"{REPOSITORY}/manifests/first"
    for node in (here.peer, here.seeder, here.peer):
        answer = await here.ask(path, node, Accept=OCI_MANIFEST, Range="bytes=0-")
        assert (answer.status, answer.body) == (200, document.body)
        assert answer.headers["Content-Length"] == str(len(document.body))
