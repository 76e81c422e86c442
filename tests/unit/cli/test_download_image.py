"""Resumed downloads, from a server that stands for the node's proxy."""

from __future__ import annotations

import json
from contextlib import aclosing
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.cli.download_image import Fetcher, ProgressBars, blob_source, resolve_with_referrers
from eagle_node.common.errors import Denied
from eagle_node.common.values import digest_of
from eagle_node.registry.names import ImageReference, Repository, Tag
from eagle_node.registry.responses import OCI_INDEX
from tests.support.http import web_server
from tests.support.images import MANIFEST_TYPE
from tests.support.origin import Behaviour, scripted_origin

CONTENT = bytes(range(256)) * 1000


@pytest.mark.parametrize(
    ("have", "behaviour"),
    [
        (0, Behaviour(cut=100_000)),
        (1000, Behaviour(status=503)),
        (1000, Behaviour(ranges=False)),
        (len(CONTENT), Behaviour(status=416)),
    ],
)
async def test_a_partial_file_is_completed(tmp_path: Path, have: int, behaviour: Behaviour) -> None:
    out, counts = tmp_path / "blob", list[int]()
    (tmp_path / ".blob.part").write_bytes(CONTENT[:have])
    async with scripted_origin() as origin, aclosing(Fetcher(origin.url)) as fetcher:
        digest = origin.add(CONTENT)
        origin.script(digest, behaviour)
        size = await fetcher.download(blob_source(Repository("a", "b"), digest), out, counts.append)
    assert (out.read_bytes(), size, sum(counts)) == (CONTENT, len(CONTENT), len(CONTENT))


async def referrers_despite(refused: str) -> int:
    """How many referrers are found if URLs with ``refused`` get a 403. The second page has one."""
    config = {"mediaType": "x/config", "digest": digest_of(b"{}"), "size": 2}
    fields = {"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": []}
    image = json.dumps(fields).encode()
    sbom = json.dumps(fields | {"artifactType": "x/sbom"}).encode()
    described = {"mediaType": MANIFEST_TYPE, "digest": digest_of(sbom), "size": len(sbom)}
    manifests = {"latest": image, digest_of(sbom): sbom}

    async def registry(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        if refused in request.path_qs:
            return web.Response(status=403)
        if request.match_info["kind"] == "referrers":
            is_last = "page" in request.query
            links = {} if is_last else {"Link": f'<{request.path}?page=2>; rel="next"'}
            index = {"mediaType": OCI_INDEX, "manifests": [described] if is_last else []}
            return web.json_response(index, headers=links)
        if name not in manifests:
            return web.Response(status=404)
        return web.Response(body=manifests[name], content_type=MANIFEST_TYPE)

    name = ImageReference(Repository("a", "b"), Tag("latest"))
    async with (
        web_server(web.get("/v2/b/{kind}/{name}", registry)) as url,
        aclosing(Fetcher(url)) as fetcher,
    ):
        _, content = await resolve_with_referrers(fetcher, name, "all")
    return len(content.manifests) - 1


@pytest.mark.parametrize(
    ("refused", "found", "notices"), [("nothing", 1, 0), ("/referrers/", 0, 1), ("/sha256-", 1, 1)]
)
async def test_the_user_is_told_once_if_a_refusal_may_hide_referrers(
    capsys: pytest.CaptureFixture[str], refused: str, found: int, notices: int
) -> None:
    assert await referrers_despite(refused) == found
    assert capsys.readouterr().err.count("may be missing") == notices


@pytest.mark.parametrize("refused", ["page=2", "/manifests/sha256:"])
async def test_a_refusal_of_referrers_that_exist_is_an_error(refused: str) -> None:
    with pytest.raises(Denied):
        await referrers_despite(refused)


def test_a_bar_has_no_control_characters_of_a_files_name() -> None:
    with ProgressBars(None, quiet=True) as bars, bars.bar("a\x1b[2Jb", 1):
        assert bars.tasks[-1].description == "a\ufffd[2Jb"
