"""Files of any server through the swarm: what a request may name."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.errors import BadDigest, Denied, Unavailable
from eagle_node.common.values import digest_of, parse_digest
from eagle_node.config.values import RegistryConfig
from eagle_node.proxy.files import HEADER, parse_url
from eagle_node.proxy.files import _check_trust as check_trust
from eagle_node.registry.files import FileDigest, FileRef, TrustedDigest
from eagle_node.registry.names import BadName
from eagle_node.rpc.messages import HeartbeatEvent
from tests.unit.proxy.rig import Rig, proxying

DIGEST = "sha256:" + "0" * 64
REGISTRIES = (RegistryConfig(name="files", url="http://10.0.0.1:8080"),)
MARKED = {HEADER: "get"}


def parse_file(query: Any, headers: Any, registries: Any) -> Any:
    return parse_url(query, headers, registries)[0].blob(parse_digest(query.get("digest", "")))


def test_a_url_is_a_blob_of_its_host() -> None:
    """The path and query are kept as they are; a configured server has its configured name."""
    query = {"url": "https://r.example/a%20b/c.bin?v=1", "digest": DIGEST}
    blob = parse_file(query, MARKED, REGISTRIES)
    assert (blob.repository.registry, blob.path) == ("r.example", "/a%20b/c.bin?v=1")
    query = {"url": "http://10.0.0.1:8080/x", "digest": DIGEST}
    assert parse_file(query, MARKED, REGISTRIES).repository.registry == "files"


@pytest.mark.parametrize(
    ("url", "status"),
    [
        ("http://10.0.0.2/x", 403),
        ("http://169.254.169.254/latest", 403),
        ("file:///etc/passwd", 400),
        ("https://me:secret@r.example/x", 400),
        ("https:///x", 400),
        ("r.example/x", 400),
        ("", 400),
        ("https://r.example/" + "x" * 5000, 400),
    ],
)
def test_other_urls_are_refused(url: str, status: int) -> None:
    """This covers unconfigured plain HTTP, other schemes, credentials and an empty URL."""
    with pytest.raises(BadName) as caught:
        parse_file({"url": url, "digest": DIGEST}, MARKED, REGISTRIES)
    assert caught.value.status == status


def test_the_custom_header_is_required() -> None:
    """A web page cannot send it to another origin."""
    with pytest.raises(BadName, match=HEADER):
        parse_file({"url": "https://r.example/x", "digest": DIGEST}, {}, REGISTRIES)


def test_a_digest_is_required() -> None:
    with pytest.raises(BadDigest):
        parse_file({"url": "https://r.example/x"}, MARKED, REGISTRIES)


OLD, NEW = (FileDigest(digest=digest_of(text), size=3) for text in (b"old", b"new"))
FILE = FileRef("files.example", "/a?sig=secret")


async def nothing(_: Any) -> Any:
    """An origin that these tests never reach."""
    raise AssertionError


async def resolve_url(rig: Rig, **more: str) -> tuple[int, list[Any]]:
    """Status and lines of an answer."""
    query = {"url": "https://files.example/a", **more}
    url, headers = f"{rig.url}/eagle/v1/resolve", {"X-Eagle-Node": "test"}
    async with rig.client.post(url, params=query, headers=headers) as answer:
        return answer.status, [json.loads(line) async for line in answer.content]


async def test_the_first_digest_is_trusted_until_a_new_one_is_accepted(tmp_path: Path) -> None:
    async with proxying(tmp_path, nothing) as rig:
        rig.resolver.says = [HeartbeatEvent(received=2), OLD]
        reported = {"digest": OLD.digest, "size": 3}
        assert await resolve_url(rig) == (200, [{"received": 2}, {**reported, "trust": "first"}])
        assert await resolve_url(rig) == (200, [{"received": 2}, {**reported, "trust": "recorded"}])
        rig.resolver.says = [NEW]
        status, (refusal,) = await resolve_url(rig)
        assert status == 409
        assert "--trust-new" in refusal["errors"][0]["message"]
        rig.resolver.says = [HeartbeatEvent(received=2), NEW]
        _, (_, late) = await resolve_url(rig)
        assert late["status"] == 409
        rig.resolver.says = [Unavailable("down")]
        assert await resolve_url(rig) == (200, [{**reported, "trust": "recorded"}])
        assert (await resolve_url(rig, accept="new"))[0] == 502
        rig.resolver.says = [NEW]
        reported = {"digest": NEW.digest, "size": 3}
        assert await resolve_url(rig, accept="new") == (200, [{**reported, "trust": "new"}])
        assert await resolve_url(rig) == (200, [{**reported, "trust": "recorded"}])


async def test_an_outage_is_reported_and_a_denial_overrides_the_recorded_digest(
    tmp_path: Path,
) -> None:
    async with proxying(tmp_path, nothing) as rig:
        rig.resolver.says = [Unavailable("down")]
        assert (await resolve_url(rig))[0] == 502
        rig.resolver.says = [OLD]
        await resolve_url(rig)
        rig.resolver.says = [Denied("no", status=403, code="DENIED")]
        assert (await resolve_url(rig))[0] == 403


async def test_resolve_requires_post_and_the_custom_header(tmp_path: Path) -> None:
    async with proxying(tmp_path, nothing) as rig:
        rig.resolver.says = [OLD]
        url = f"{rig.url}/eagle/v1/resolve?url=https://files.example/a"
        async with rig.client.post(url) as answer:
            assert answer.status == 403
        async with rig.client.get(url, headers={"X-Eagle-Node": "test"}) as answer:
            assert answer.status == 404


def test_a_changed_file_reports_both_digests_and_the_options_without_the_query() -> None:
    trusted = TrustedDigest(digest=OLD.digest, size=3, at="2026-11-21 12:00 UTC")
    found = FileDigest(digest=NEW.digest, size=5)
    with pytest.raises(Denied) as raised:
        check_trust(FILE, trusted, found, trust_new=False)
    reported = str(raised.value)
    for word in (
        OLD.digest,
        NEW.digest,
        "2026-11-21",
        "--trust-new",
        "--digest",
        "files.example/a",
    ):
        assert word in reported
    assert "secret" not in reported
