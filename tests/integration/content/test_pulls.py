"""A node serves all kinds of registry content unchanged.

This includes the OCI conformance suite's pull cases, and the first requests of lazy pullers.
"""

from __future__ import annotations

import hashlib
import json
import random
import re
from collections.abc import AsyncIterator
from email import message_from_bytes
from pathlib import Path

import pytest
import pytest_asyncio

from eagle_node.common.values import digest_of
from tests.integration.content.cluster import REPOSITORY, Cluster, cluster
from tests.integration.content.documents import (
    DOCKER_LIST,
    DOCKER_MANIFEST,
    EMPTY,
    OCI_INDEX,
    OCI_MANIFEST,
    Document,
    artifact,
    descriptor,
    entry,
    image,
    index,
    referring,
)
from tests.support import http
from tests.support.layers import random_bytes
from tests.support.node import eagle_node
from tests.support.origin import scripted_origin
from tests.support.pulls import blob_url, manifest_url, pull_blob, refusal
from tests.support.upload import upload_blob

pytestmark = pytest.mark.asyncio(loop_scope="module")

MIB = 1 << 20
SIZE = 3000
LAZY_SIZE = 3 * MIB + 17
"""The size of an uncached blob that a lazy puller reads."""
ABSENT = "sha256:" + "0" * 64
EVERY_TYPE = ", ".join((OCI_INDEX, DOCKER_LIST, OCI_MANIFEST, DOCKER_MANIFEST, "*/*"))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """One cluster for all tests of this file."""
    async with cluster(tmp_path_factory.mktemp("content")) as made:
        yield made


async def pull(here: Cluster, document: Document, tag: str) -> None:
    """By tag, by digest, and every blob of it, each by HEAD and by GET."""
    for reference in (tag, digest_of(document.body)):
        path = f"{REPOSITORY}/manifests/{reference}"
        for method in ("HEAD", "GET"):
            answer = await here.agree(path, method=method, Accept=EVERY_TYPE)
            assert answer.status == 200
            assert answer.headers["Content-Type"] == document.media_type
            assert answer.headers["Docker-Content-Digest"] == digest_of(document.body)
        assert answer.body == document.body
    for blob in document.blobs:
        path = f"{REPOSITORY}/blobs/{digest_of(blob)}"
        for method in ("HEAD", "GET"):
            answer = await here.agree(path, method=method, Accept_Encoding="zstd, gzip, deflate")
        assert answer.body == blob


@pytest.mark.parametrize("docker", [False, True], ids=["OCI", "docker"])
@pytest.mark.parametrize("compression", ["gzip", "zstd"])
async def test_an_image_is_byte_identical(here: Cluster, docker: bool, compression: str) -> None:
    """Nobody unpacks or encodes a layer, whatever the client accepts."""
    tag = f"image-{docker}-{compression}".lower()
    document = image(tag, docker=docker, compression=compression)
    await document.push(here.registry, REPOSITORY, tag)
    await pull(here, document, tag)


@pytest.mark.parametrize(
    ("media_type", "docker"), [(OCI_INDEX, False), (DOCKER_LIST, True)], ids=["OCI", "docker"]
)
async def test_an_index_is_served_with_all_platforms_and_attestations(
    here: Cluster, media_type: str, docker: bool
) -> None:
    name = f"multi-{docker}".lower()
    images = {each: image(f"{name}-{each}", docker=docker) for each in ("amd64", "arm64")}
    entries = [entry(each, architecture) for architecture, each in images.items()]
    documents = [*images.values()]
    if not docker:
        statement = json.dumps({"_type": "https://in-toto.io/Statement/v0.1"}).encode()
        attestation = artifact(
            "application/vnd.in-toto+json",
            "application/vnd.oci.image.config.v1+json",
            ("application/vnd.in-toto+json", statement),
        )
        notes = {
            "vnd.docker.reference.type": "attestation-manifest",
            "vnd.docker.reference.digest": digest_of(images["amd64"].body),
        }
        entries.append(entry(attestation, "unknown", annotations=notes))
        documents.append(attestation)
    for document in documents:
        await document.push(here.registry, REPOSITORY)
    whole = index(media_type, *entries)
    await whole.push(here.registry, REPOSITORY, name)
    await pull(here, whole, name)
    for document in documents:
        await pull(here, document, digest_of(document.body))


@pytest.mark.parametrize("config", [EMPTY, b'{"name":"eagle","version":"1.0.0"}'])
async def test_artifacts_are_content_like_any_other(here: Cluster, config: bytes) -> None:
    """Helm charts and files that ORAS has pushed: unknown types, tiny configs."""
    chart = artifact(
        "application/vnd.cncf.helm.chart.v1",
        "application/vnd.cncf.helm.config.v1+json",
        ("application/vnd.cncf.helm.chart.content.v1.tar+gzip", b"\x1f\x8b" + config * 50_000),
        ("application/vnd.cncf.helm.chart.provenance.v1.prov", b"signed" + config),
        ("text/plain", b""),
    )
    tag = f"chart-{len(config)}"
    await chart.push(here.registry, REPOSITORY, tag)
    await pull(here, chart, tag)


async def test_referrers_are_found_as_the_registry_lists_them(here: Cluster) -> None:
    """By the API where there is one, else (as with this registry) by the fallback tag."""
    subject = image("signed")
    await subject.push(here.registry, REPOSITORY, "signed")
    signature = referring(subject, b"signature")
    await signature.push(here.registry, REPOSITORY)
    await pull(here, signature, digest_of(signature.body))
    digest = digest_of(subject.body)
    answer = await here.agree(f"{REPOSITORY}/referrers/{digest}")
    assert answer.status == 404
    tag = digest.replace(":", "-")
    listing = index(OCI_INDEX, descriptor(OCI_MANIFEST, signature.body))
    await listing.push(here.registry, REPOSITORY, tag)
    await pull(here, listing, tag)


@pytest.mark.parametrize("stored", [DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST])
async def test_content_negotiation_matches_the_registry_in_any_order_of_clients(
    here: Cluster, stored: str
) -> None:
    docker = stored in (DOCKER_LIST, DOCKER_MANIFEST)
    tag = "for-" + stored.rpartition("/")[2].replace("+", "-")
    document = image(tag, docker=docker)
    if stored in (DOCKER_LIST, OCI_INDEX):
        await document.push(here.registry, REPOSITORY)
        document = index(stored, entry(document, "amd64"))
    await document.push(here.registry, REPOSITORY, tag)
    path = f"{REPOSITORY}/manifests/{tag}"
    for accept in (EVERY_TYPE, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, "*/*"):
        first, again = [await here.direct(path, Accept=accept) for _ in range(2)]
        if first.body == again.body:
            await here.agree(path, Accept=accept)
            continue
        # For clients of 2015 distribution signs a manifest anew each time.
        found = await here.through(path, Accept=accept)
        assert found.status == 200
        assert found.headers["Content-Type"] == first.headers["Content-Type"].partition(";")[0]
        assert "manifest.v1" in found.headers["Content-Type"]


async def test_foreign_layers_are_left_to_the_client(
    tmp_path: Path,
) -> None:
    async with scripted_origin() as origin, scripted_origin() as elsewhere:
        foreign = b"a base layer of another vendor"
        url = f"{elsewhere.url}/{elsewhere.add(foreign)}"
        config, layer = b"{}", b"\x1f\x8b" + b"x" * 300_000
        for blob in (config, layer):
            origin.add(blob)
        kind = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
        document = {
            "schemaVersion": 2,
            "mediaType": DOCKER_MANIFEST,
            "config": descriptor("application/vnd.docker.container.image.v1+json", config),
            "layers": [
                descriptor(kind, foreign, urls=[url]),
                descriptor("application/vnd.docker.image.rootfs.diff.tar.gzip", layer),
            ],
        }
        body = json.dumps(document).encode()
        origin.add_manifest("latest", body)
        async with (
            eagle_node(tmp_path / "a", *origin.flags) as seeder,
            eagle_node(tmp_path / "b", *origin.flags, *seeder.pins) as peer,
        ):
            await http.download(manifest_url(peer, "latest"), digest=digest_of(body))
            await pull_blob(peer, digest_of(layer))
            missing = blob_url(peer, digest_of(foreign))
            assert "404" in await refusal(missing, status=404)
        assert elsewhere.requests == []
        assert len(origin.gets(digest_of(layer))) == 1


async def test_a_sha512_blob_is_forwarded_and_never_cached(here: Cluster) -> None:
    content = b"content of another algorithm" * 1000
    digest = f"sha512:{hashlib.sha512(content).hexdigest()}"
    await upload_blob(here.registry, REPOSITORY, content, digest=digest)
    path = f"{REPOSITORY}/blobs/{digest}"
    for method in ("HEAD", "GET"):
        assert (await here.agree(path, method=method)).status == 200
    part = await here.agree(path, Range="bytes=5-9")
    assert (part.status, part.body) == (206, content[5:10])
    absent = f"sha512:{'0' * 128}"
    for kind in ("blobs", "manifests"):
        assert (await here.agree(f"{REPOSITORY}/{kind}/{absent}", method="HEAD")).status == 404


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def document(here: Cluster) -> Document:
    """An image in the registry."""
    made = image("conformance")
    await made.push(here.registry, REPOSITORY, "conformance")
    return made


async def test_the_version_check_succeeds(here: Cluster) -> None:
    """``GET /v2/`` is a 200, with the header that old clients look for."""
    answer = await here.through("")
    assert answer.status == 200
    assert answer.headers["Docker-Distribution-Api-Version"] == "registry/2.0"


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
async def test_missing_content_is_a_404_with_an_oci_error(
    here: Cluster, document: Document, method: str, path: str
) -> None:
    if method == "HEAD" and path.endswith("list"):
        method = "GET"
    assert (await here.agree(path, method=method, Accept=OCI_MANIFEST)).status == 404


async def test_pagination_links_lead_through_the_node(here: Cluster, document: Document) -> None:
    names = [f"pages/{number}" for number in range(3)]
    for name in names:
        await document.push(here.registry, name, "latest")
    found: list[str] = []
    path = "_catalog?n=1"
    while path:
        answer = await here.through(path)
        assert answer.status == 200
        page = json.loads(answer.body)["repositories"]
        assert len(page) <= 1
        found += page
        match = re.search(r'<[^>]*/v2/([^>]*)>; *rel="next"', answer.headers.get("Link", ""))
        path = re.sub(r"[?&]ns=[^&]*", "", match[1]) if match else ""
    assert set(names) < set(found)
    assert len(found) == len(set(found))


@pytest.mark.parametrize(
    ("wanted", "first", "last"),
    [
        ("500-1499", 500, 1499),
        ("500-", 500, SIZE - 1),
        ("-500", SIZE - 500, SIZE - 1),
        ("2000-5000", 2000, SIZE - 1),
        ("0-0", 0, 0),
        ("0-", 0, SIZE - 1),
    ],
)
@pytest.mark.parametrize("scale", [1, 1000], ids=["small", "large"])
async def test_a_range_is_the_same_cold_and_cached_at_peer_and_seeder(
    here: Cluster, wanted: str, first: int, last: int, scale: int
) -> None:
    size = SIZE * scale
    content = random.Random(f"{wanted}{scale}").randbytes(size)
    digest = await upload_blob(here.registry, REPOSITORY, content)
    if scale > 1:
        scaled = [str(int(each) * scale) if each else "" for each in wanted.split("-")]
        wanted, first = "-".join(scaled), first * scale
        last = size - 1 if last == SIZE - 1 else last * scale
    for node in (here.peer, here.seeder, here.peer):
        answer = await here.through(f"{REPOSITORY}/blobs/{digest}", node, Range=f"bytes={wanted}")
        assert answer.status == 206
        assert answer.headers["Content-Range"] == f"bytes {first}-{last}/{size}"
        assert answer.headers["Content-Length"] == str(last - first + 1)
        assert answer.body == content[first : last + 1]


@pytest.mark.parametrize("wanted", [f"{SIZE}-", f"{SIZE}-{SIZE + 10}", "-0"])
async def test_an_unsatisfiable_range_is_a_416(here: Cluster, wanted: str) -> None:
    """Cold and again; with the size that there is."""
    content = random.Random(wanted).randbytes(SIZE)
    digest = await upload_blob(here.registry, REPOSITORY, content)
    for node in (here.peer, here.peer):
        answer = await here.through(f"{REPOSITORY}/blobs/{digest}", node, Range=f"bytes={wanted}")
        assert answer.status == 416
        assert answer.headers["Content-Range"] == f"bytes */{SIZE}"


async def _blob(here: Cluster, seed: str) -> tuple[str, bytes]:
    """Path and content of a new blob."""
    content = random_bytes(LAZY_SIZE, seed)
    digest = await upload_blob(here.registry, REPOSITORY, content)
    return f"{REPOSITORY}/blobs/{digest}", content


async def test_stargz_and_soci_begin_with_two_bytes(here: Cluster) -> None:
    """``bytes=0-1``, a HEAD for the size, then the footer at the end; identity all the way."""
    path, content = await _blob(here, "stargz")
    first = await here.through(path, Range="bytes=0-1", Accept_Encoding="identity")
    assert (first.status, first.body) == (206, content[:2])
    assert first.headers["Content-Range"] == f"bytes 0-1/{LAZY_SIZE}"
    assert first.headers["Content-Type"] == "application/octet-stream"
    size = await here.through(path, method="HEAD")
    assert size.headers["Content-Length"] == str(LAZY_SIZE)
    footer = await here.through(path, Range=f"bytes={LAZY_SIZE - 51}-{LAZY_SIZE - 1}")
    assert (footer.status, footer.body) == (206, content[-51:])


async def test_several_ranges_are_one_multipart_response(here: Cluster) -> None:
    path, content = await _blob(here, "several")
    wanted = [(0, 99), (MIB, MIB + 4095), (LAZY_SIZE - 10, LAZY_SIZE - 1)]
    header = "bytes=" + ",".join(f"{first}-{last}" for first, last in wanted)
    for _ in range(2):
        answer = await here.through(path, Range=header)
        assert answer.status == 206
        kind = answer.headers["Content-Type"]
        assert kind.startswith("multipart/byteranges; boundary=")
        parts = message_from_bytes(f"Content-Type: {kind}\r\n\r\n".encode() + answer.body)
        found = [
            (part["Content-Range"], part.get_payload(decode=True))
            for part in parts.walk()
            if not part.is_multipart()
        ]
        assert found == [
            (f"bytes {first}-{last}/{LAZY_SIZE}", content[first : last + 1])
            for first, last in wanted
        ]


async def test_a_manifest_has_no_ranges(here: Cluster) -> None:
    """containerd 2.1.0 asks for ``bytes=0-`` of everything: all of it comes, as a 200."""
    document = image("ranged")
    await document.push(here.registry, REPOSITORY, "ranged")
    path = f"{REPOSITORY}/manifests/ranged"
    for node in (here.peer, here.seeder, here.peer):
        answer = await here.through(path, node, Accept=OCI_MANIFEST, Range="bytes=0-")
        assert (answer.status, answer.body) == (200, document.body)
        assert answer.headers["Content-Length"] == str(len(document.body))
