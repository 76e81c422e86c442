"""Signatures and SBOMs of an image are found through a node as at the registry."""

from __future__ import annotations

import io
import json
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio

from eagle_node.common.values import digest_of
from eagle_node.registry.responses import OCI_INDEX, OCI_MANIFEST
from tests.integration.content.documents import (
    SIGNATURE,
    Document,
    descriptor,
    image,
    index,
    referring,
)
from tests.support import http
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME
from tests.support.pulls import REPOSITORY, manifest_url, refusal, resolve_and_pull
from tests.support.referrers_registry import ReferrersRegistry, referrers_registry
from tests.support.site import scripted_site

pytestmark = pytest.mark.asyncio(loop_scope="module")

OLDER = "older.test"
SUBJECT = image("signed")
DIGEST = digest_of(SUBJECT.body)
SIGNATURES = [referring(SUBJECT, b"signature %d" % number) for number in range(3)]
Cluster = tuple[ReferrersRegistry, Node, Node]


async def push(node: Node, registry: str, document: Document, reference: str = "") -> str | None:
    """Returns the ``OCI-Subject`` of the response."""
    base = f"{node.proxy_url}/v2/{registry}/{REPOSITORY}"
    for blob in document.blobs:
        location = (await http.request("POST", f"{base}/blobs/uploads/")).headers["Location"]
        url = f"{node.proxy_url}{location}&digest={digest_of(blob)}"
        assert (await http.request("PUT", url, data=io.BytesIO(blob))).status == 201
    url = f"{base}/manifests/{reference or digest_of(document.body)}"
    headers = {"Content-Type": document.media_type}
    answer = await http.request("PUT", url, data=document.body, headers=headers)
    assert answer.status == 201
    return answer.headers.get("OCI-Subject")


async def pages(node: Node, query: str = "") -> list[tuple[list[str], str]]:
    """The digests, and the filter applied, of each page of the referrers of `SUBJECT`."""
    path, found = f"/v2/{REPOSITORY}/referrers/{DIGEST}?ns={NAME}{query}", []
    while path:
        answer = await http.get(node.proxy_url + path)
        assert (answer.status, answer.headers["Content-Type"]) == (200, OCI_INDEX)
        digests = [each["digest"] for each in answer.json()["manifests"]]
        found.append((digests, answer.headers.get("OCI-Filters-Applied", "")))
        more = re.fullmatch(r'<(/[^>]*)>; rel="next"', answer.headers.get("Link", ""))
        path = more[1] if more else ""
    return found


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A registry with the API, a seeder and a peer. The registry `OLDER` has no such API."""
    directory = tmp_path_factory.mktemp("referrers")
    async with referrers_registry() as modern, referrers_registry(referrers=False) as older:
        at = ("--registry", f"{NAME}={modern.url}", "--registry", f"{OLDER}={older.url}")
        async with (
            eagle_node(directory / "a", *at) as seeder,
            eagle_node(directory / "b", *at, *seeder.pins) as peer,
        ):
            yield modern, seeder, peer


async def test_referrers_are_listed_by_filter_and_by_page(here: Cluster) -> None:
    """Query, ``Link`` and ``OCI-Filters-Applied`` pass; what was pushed just now is listed."""
    (registry, seeder, peer), listed = here, list[str]()
    assert await push(peer, NAME, SUBJECT, "v1") is None
    assert await pages(peer) == await pages(seeder) == [([], "")]
    for signature in SIGNATURES:
        assert await push(peer, NAME, signature) == DIGEST
        listed = sorted([*listed, digest_of(signature.body)])
        assert await pages(peer) == await pages(seeder) == [(listed, "")]
    for node in (peer, seeder):
        found = await pages(node, f"&n=2&artifactType={SIGNATURE}")
        assert found == [(listed[:2], "artifactType"), (listed[2:], "artifactType")]
        assert await pages(node, "&artifactType=other") == [([], "artifactType")]
    assert not any("ns=" in each for each in registry.asked)
    malformed = f"{peer.proxy_url}/v2/{REPOSITORY}/referrers/sha256:12?ns={NAME}"
    assert "not a digest" in await refusal(malformed, status=400)


async def test_a_referrer_is_not_listed_as_an_image_unless_it_is_searched_for(
    tmp_path: Path,
) -> None:
    """Clients fetch it by digest. An image with a subject is listed. A restart changes nothing."""
    converted = image("converted")
    body = json.loads(converted.body) | {"subject": descriptor(OCI_MANIFEST, SUBJECT.body)}
    converted = replace(converted, body=json.dumps(body).encode())

    async def listed(query: str = "") -> list[str]:
        return [each["digest"] for each in (await node.api(f"/v1/images?q={query}"))["images"]]

    async with scripted_site(tmp_path) as here:
        node = await here.node("a")
        for document in (SIGNATURES[0], converted):
            digest = digest_of(document.body)
            here.registry.add_manifest(digest, document.body)
            blobs = list(map(here.registry.add, document.blobs))
            await resolve_and_pull(node, digest, digest, blobs)
        assert await listed() == [digest_of(converted.body)]
        await node.restart()
        assert await listed() == [digest_of(converted.body)]
        signature = digest_of(SIGNATURES[0].body)
        assert await listed(signature) == [signature]


async def test_without_the_api_there_is_the_fallback_tag(here: Cluster) -> None:
    """The 404 sends the client to the tag, which includes a referrer that was just pushed."""
    peer, tag, entries = here[2], DIGEST.replace(":", "-"), []
    await push(peer, OLDER, SUBJECT, "v1")
    for path in (f"referrers/{DIGEST}", f"manifests/{tag}"):
        await refusal(f"{peer.proxy_url}/v2/{REPOSITORY}/{path}?ns={OLDER}", status=404)
    for signature in SIGNATURES[:2]:
        assert await push(peer, OLDER, signature) is None
        entries.append(descriptor(OCI_MANIFEST, signature.body))
        await push(peer, OLDER, listing := index(OCI_INDEX, *entries), tag)
        for reference in (tag, digest := digest_of(listing.body)):
            await http.download(manifest_url(peer, reference, ns=OLDER), digest=digest)
