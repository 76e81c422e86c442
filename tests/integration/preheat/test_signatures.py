"""Signatures are cached with an image, and trouble with them does not harm the image."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from eagle_node.common.values import digest_of
from eagle_node.registry.responses import MANIFESTS, OCI_INDEX
from tests.integration.content.documents import (
    OCI_CONFIG,
    SIGNATURE,
    Document,
    artifact,
    entry,
    image,
    index,
)
from tests.support import MIB, http
from tests.support.node import EAGLE_NODE, Node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.process import run
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, refusal
from tests.support.site import Site, scripted_site
from tests.support.waiting import until

APP = f"{NAME}/{REPOSITORY}:1"
IMAGE = image("signed")
INDEX = index(OCI_INDEX, entry(IMAGE, "amd64"), entry(IMAGE, "arm64"))
PAYLOAD = b'{"critical": {}}'
ATTACHMENT = artifact(SIGNATURE, OCI_CONFIG, (SIGNATURE, PAYLOAD))
LAYER = digest_of(IMAGE.blobs[1])


def signature_tag(subject: Document) -> str:
    return f"{digest_of(subject.body).replace(':', '-')}.sig"


@pytest.fixture
async def here(tmp_path: Path) -> AsyncIterator[Site[Origin]]:
    """The registry has an index without a signature, whose manifest has one."""
    async with scripted_site(tmp_path) as made:
        for tag, document in {"1": INDEX, "2": IMAGE, signature_tag(IMAGE): ATTACHMENT}.items():
            digest = digest_of(document.body)
            for blob in document.blobs:
                made.registry.add(blob)
            for name in (tag, digest):
                made.registry.add_manifest(name, document.body)
                made.registry.always(name, Behaviour(headers={"Docker-Content-Digest": digest}))
        yield made


async def until_kept(node: Node) -> None:
    await node.until_status(lambda now: [each["state"] for each in now["kept"]] == ["kept"])


async def listed(node: Node) -> set[str]:
    return {each["image"] for each in (await node.api("/v1/images"))["images"]}


async def begin_outage(registry: Origin, node: Node) -> None:
    """The node starts again, and so forgets the answers that are still fresh."""
    for name in {each.path.rpartition("/")[2] for each in registry.requests}:
        registry.always(name, Behaviour(status=503))
    await node.restart()


@pytest.mark.parametrize("way", ["preheat", "keep"])
@pytest.mark.parametrize(
    ("refused", "status"),
    [(signature_tag(IMAGE), 401), (digest_of(PAYLOAD), 403)],
    ids=["manifest", "blob"],
)
async def test_an_image_with_a_refused_signature_pulls_in_an_outage(
    here: Site[Origin], way: str, refused: str, status: int
) -> None:
    """The refusal revokes the layer's permission. The registry is slow to give it again."""
    here.registry.always(refused, Behaviour(status=status))
    here.registry.always(digest_of(IMAGE.blobs[0]), Behaviour(delay_s=1.0))
    if way == "keep":
        node = await here.node("a", f"--keep={APP}")
        await until_kept(node)
    else:
        node = await here.node("a")
        await run([*EAGLE_NODE, "preheat", APP, "--api", node.api_url])
    await begin_outage(here.registry, node)
    for reference in ("1", digest_of(IMAGE.body)):
        url = manifest_url(node, reference)
        assert (await http.get(url, headers={"Accept": ", ".join(MANIFESTS)})).status == 200
    await http.download(blob_url(node, LAYER), digest=LAYER)


async def test_a_kept_image_soon_asks_again_for_a_permission_that_it_lacks(
    here: Site[Origin],
) -> None:
    """The refusal revokes the layer's permission, and the registry fails at the first renewal."""
    node = await here.node("a", f"--keep={APP}")
    await until_kept(node)
    here.registry.always(signature_tag(IMAGE), Behaviour(status=401))
    here.registry.always(LAYER, Behaviour(status=500))
    await node.restart()
    await node.until_status(lambda now: now["kept"][0]["state"] == "failed")
    here.registry.always(LAYER, Behaviour())
    await until_kept(node)
    here.registry.always(LAYER, Behaviour(status=503))
    await http.download(blob_url(node, LAYER), digest=LAYER)
    assert f"keep {APP}: registry {NAME} answered 500" in node.log()


async def test_a_kept_image_does_not_wait_for_its_signature(here: Site[Origin]) -> None:
    here.registry.always(digest_of(PAYLOAD), Behaviour(stall=0))
    await here.node("a", f"--keep={APP}")
    await until(lambda: here.registry.gets(digest_of(PAYLOAD)))
    assert here.registry.sent(LAYER) == len(IMAGE.blobs[1])


async def test_a_kept_signature_outlasts_other_pulls_in_an_outage(here: Site[Origin]) -> None:
    async with scripted_origin() as other:
        flags = (f"--keep={APP}", "--cache-size=20MB", f"--registry=other.test={other.url}")
        node = await here.node("a", *flags)
        await until_kept(node)
        await begin_outage(here.registry, node)
        await until_kept(node)
        for seed in range(8):
            digest = other.add_random(4 * MIB, seed=seed)
            await http.download(blob_url(node, digest, ns="other.test"), digest=digest)
        await http.download(blob_url(node, digest_of(PAYLOAD)), digest=digest_of(PAYLOAD))


async def test_a_registry_that_hangs_does_not_hold_back_the_last_answer_for_a_signature(
    here: Site[Origin],
) -> None:
    """It answers pings. The index has no signature; the manifest has got one after a 404."""
    signed = signature_tag(IMAGE)
    answers = {signature_tag(INDEX): 404, signed: 200}
    accept = {"Accept": ", ".join(MANIFESTS)}
    here.registry.always(signed, Behaviour(status=404))
    node = await here.node("a", f"--keep={APP}", "--registry-timeout=2s")
    await until_kept(node)
    here.registry.always(signed, Behaviour())
    await node.restart()
    await until_kept(node)
    for tag in answers:
        here.registry.always(tag, Behaviour(delay_s=600))
    await node.restart()
    async with asyncio.timeout(20):  # without a stale answer, the node waits for 80 s
        for tag, status in answers.items():
            assert (await http.get(manifest_url(node, tag), headers=accept)).status == status
        await until_kept(node)
    assert "its signatures may be missing" not in node.log()


@pytest.mark.parametrize("method", ["HEAD", "PUT"])
async def test_the_404_for_a_signature_ends_when_the_client_sees_or_pushes_one(
    here: Site[Origin], method: str
) -> None:
    """After a 404, cosign would replace the signatures instead of adding one."""
    tag = signature_tag(IMAGE)
    node = await here.node("a", "--tag-ttl=0")
    url = manifest_url(node, tag)
    here.registry.always(tag, Behaviour(status=404))
    assert (await http.get(url)).status == 404
    here.registry.always(tag, Behaviour(status=503))
    assert "answered 503" in await refusal(url, status=404)
    digest = digest_of(ATTACHMENT.body)
    here.registry.always(tag, Behaviour(headers={"Docker-Content-Digest": digest}))
    assert (await http.request(method, url)).status == 200
    here.registry.always(tag, Behaviour(status=503))
    assert (await http.get(url)).status == 502


async def test_a_500_for_a_signature_is_a_problem_only_if_a_client_gets_it(
    here: Site[Origin],
) -> None:
    """The layers are cached, so no later response ends a failure of the registry."""
    node = await here.node("a")
    for blob in IMAGE.blobs:
        await pull_blob(node, digest_of(blob))
    here.registry.always(signature_tag(INDEX), Behaviour(status=500))
    await run([*EAGLE_NODE, "preheat", APP, "--api", node.api_url])
    await node.until_logged("its signatures may be missing")
    assert not (await node.status())["registries"]["unavailable"]
    await http.get(manifest_url(node, signature_tag(INDEX)))
    assert "answers 500" in str((await node.status())["problems"])


async def test_a_503_for_a_signature_is_a_problem_if_it_blocks_other_requests(
    here: Site[Origin],
) -> None:
    node = await here.node("a")
    for blob in IMAGE.blobs:
        await pull_blob(node, digest_of(blob))
    busy = Behaviour(status=503, headers={"Retry-After": "600"})
    here.registry.always(signature_tag(INDEX), busy)
    await run([*EAGLE_NODE, "preheat", APP, "--api", node.api_url])
    await node.until_logged("its signatures may be missing")
    assert "answers 503" in str((await node.status())["problems"])


async def test_a_signature_that_is_larger_than_it_says_is_not_fetched(here: Site[Origin]) -> None:
    large = here.registry.add_random(5 * MIB)
    body = ATTACHMENT.body.replace(digest_of(PAYLOAD).encode(), large.encode())
    here.registry.add_manifest(signature_tag(IMAGE), body)
    here.registry.always(signature_tag(IMAGE), Behaviour())
    await until_kept(await here.node("a", f"--keep={APP}"))
    assert here.registry.gets(signature_tag(IMAGE))
    assert not here.registry.gets(large)


async def test_a_signature_is_listed_as_an_image_only_if_pinned_or_searched_for(
    here: Site[Origin],
) -> None:
    node = await here.node("a")
    signature = f"{NAME}/{REPOSITORY}:{signature_tag(IMAGE)}"
    images = [*EAGLE_NODE, "images", "--api", node.api_url]
    await run([*EAGLE_NODE, "preheat", APP, "--api", node.api_url])
    await http.get(
        manifest_url(node, signature_tag(IMAGE)), headers={"Accept": ", ".join(MANIFESTS)}
    )
    await http.download(blob_url(node, digest_of(PAYLOAD)), digest=digest_of(PAYLOAD))
    assert await listed(node) == {APP}
    assert signature in (await run([*images, "--json", signature])).stdout
    await run([*images, "--pin", signature])
    assert await listed(node) == {APP, signature}
