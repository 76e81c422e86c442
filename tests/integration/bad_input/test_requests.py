"""Requests that no registry would serve: the right status, a reason, and no harm done."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from yarl import URL

from tests.support.node import Node, eagle_node
from tests.support.origin import NAME, Origin, scripted_origin
from tests.support.pulls import blob_url, pull_blob, refusal

pytestmark = pytest.mark.asyncio(loop_scope="module")

MIB = 1 << 20
DIGEST = "sha256:" + "0" * 64
LOUD = re.compile("WARNING|ERROR|CRITICAL")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def origin() -> AsyncIterator[Origin]:
    """An origin for all tests of this file."""
    async with scripted_origin() as made:
        yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory, origin: Origin) -> AsyncIterator[Node]:
    """A node that knows this origin only; it must be well when all tests are over.

    What clients do wrong is no trouble of the node: nothing of it is logged as a warning.
    """
    directory = tmp_path_factory.mktemp("node")
    async with eagle_node(directory, *origin.flags, "--only-configured-registries") as made:
        yield made
        await pull_blob(made, origin.add_random(MIB, seed=99))
        assert "Traceback" not in made.log()
        warnings = [line for line in made.log().splitlines() if LOUD.search(line)]
        assert [line for line in warnings if "no --cluster-key-file" not in line] == []


@pytest.mark.parametrize(
    ("path", "status", "reason"),
    [
        (f"/v2/team/app/blobs/sha256:{'0' * 63}?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/blobs/sha256:{'G' * 64}?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/blobs/Sha512:{'0' * 128}?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/blobs/latest?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/manifests/sha256:12?ns={NAME}", 400, "not a digest"),
        (f"/v2/team/app/manifests/{'x' * 200}?ns={NAME}", 404, "not a tag"),
        (f"/v2/Team/app/blobs/{DIGEST}?ns={NAME}", 400, "not a repository name"),
        (f"/v2/team//app/blobs/{DIGEST}?ns={NAME}", 400, "empty or a relative element"),
        (f"/v2/../../etc/passwd?ns={NAME}", 400, "relative element"),
        (f"/v2/team/%2e%2e/blobs/{DIGEST}?ns={NAME}", 400, "characters that no registry name"),
        (f"/v2/{'a' * 300}/blobs/{DIGEST}?ns={NAME}", 400, "longer than 255"),
        (f"/v2/{'a/' * 2000}blobs/{DIGEST}?ns={NAME}", 400, "longer than 2048"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=http://{NAME}", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns={NAME}/../x", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=user:pw@{NAME}", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns={NAME}:99999", 400, "port out of range"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=", 400, "not a registry name"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=169.254.169.254", 404, "not configured"),
        (f"/v2/team/app/blobs/{DIGEST}?ns=other.test", 404, "not configured"),
        (f"/v2/team/app/blobs/{DIGEST}?ns={NAME}", 404, "404"),
        ("/", 404, "not a registry endpoint"),
        ("/v1/_ping", 404, "not a registry endpoint"),
    ],
)
async def test_a_bad_target_is_named(node: Node, path: str, status: int, reason: str) -> None:
    """An OCI error with the culprit in its message."""
    url = URL(node.proxy_url + path, encoded=True)
    assert reason in await refusal(url, status=status)


async def test_names_from_outside_are_never_dialled(node: Node, origin: Origin) -> None:
    """``ns`` is a look-up key: the origin's own address is no registry's name here."""
    digest = origin.add_random(1000)
    before = len(origin.requests)
    address = origin.url.removeprefix("http://")
    assert "not configured" in await refusal(blob_url(node, digest, ns=address), status=404)
    assert len(origin.requests) == before
