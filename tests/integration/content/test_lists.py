"""Tags, referrers and signatures are asked for once, and are served in an outage."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.registry.endpoints import next_link
from eagle_node.registry.responses import OCI_MANIFEST
from tests.differential.odd_registry import OddRegistry, RegistryHabits, odd_registry
from tests.support import http
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME

HABITS = replace(
    RegistryHabits.of(0), repository="team/app", login="token", page_size=2, tags_status=200
)


def add_signed_image(registry: OddRegistry) -> list[str]:
    """Returns the paths that a client reads to verify it, below the repository."""
    blob = registry.add_blob(b"layer" * 20_000, "application/octet-stream")
    manifest = {"mediaType": OCI_MANIFEST, "config": blob, "layers": []}
    subject = registry.add_manifest(manifest, "v1")
    for number in range(3):
        registry.add_manifest(
            manifest | {"subject": subject, "artifactType": f"a/{number}"}, f"s{number}"
        )
    tag = subject["digest"].replace(":", "-")
    lists = ["tags/list", f"referrers/{subject['digest']}"]
    return [*lists, "manifests/v1", f"manifests/{tag}.sig", f"blobs/{blob['digest']}"]


async def read(node: Node, path: str) -> list[tuple[int, bytes]]:
    """Status and content of each page."""
    pages = []
    link: str | None = f"/v2/team/app/{path}?ns={NAME}"
    while link is not None:
        page = await http.get(node.proxy_url + link)
        assert b"NAME_UNKNOWN" not in page.body, "oras would not look for the tag"
        pages.append((page.status, page.body if page.status == 200 else b""))
        link = next_link([page.headers.get("Link", "")])
    return pages


@pytest.mark.parametrize("is_redirected", [False, True], ids=["direct", "redirected"])
async def test_a_second_node_asks_the_registry_nothing(tmp_path: Path, is_redirected: bool) -> None:
    """Also if the registry's name redirects to another one, which wants an anonymous token."""
    habits = replace(HABITS, is_redirected=is_redirected, has_referrers_api=True)
    async with odd_registry(habits) as registry:
        paths = add_signed_image(registry)
        flags = (f"--registry={NAME}={registry.url}", "--tag-ttl=3600")
        async with (
            eagle_node(tmp_path / "seeder", *flags) as seeder,
            eagle_node(tmp_path / "host", *flags, *seeder.pins) as host,
        ):
            answers = [await read(host, path) for path in paths]
            statuses = [[status for status, _ in pages] for pages in answers]
            assert statuses == [[200, 200], [200, 200], [200], [404], [200]]
            registry.requests.clear()
            assert [await read(seeder, path) for path in paths] == answers
            assert [each for each in registry.requests if "/blobs/" not in each] == []


@pytest.mark.parametrize("has_api", [True, False], ids=["referrers API", "referrers tag"])
async def test_a_signed_image_is_verified_in_an_outage(tmp_path: Path, has_api: bool) -> None:
    """The 404s are part of it. A host that has never asked gets the lists too."""
    async with odd_registry(replace(HABITS, has_referrers_api=has_api)) as registry:
        paths = add_signed_image(registry)
        flags = (f"--registry={NAME}={registry.url}", "--tag-ttl=0.2")
        async with (
            eagle_node(tmp_path / "seeder", *flags) as seeder,
            eagle_node(tmp_path / "host", *flags, *seeder.pins) as host,
        ):
            answers = [await read(host, path) for path in paths]
            registry.is_down = True
            await asyncio.sleep(0.3)
            assert [await read(host, path) for path in paths] == answers
            assert [await read(seeder, path) for path in paths[:2]] == answers[:2]
