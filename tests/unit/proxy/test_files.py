"""Files of any server: what a request may name, and trust on first use."""

from __future__ import annotations

import json
from typing import Any

import pytest

from eagle_node.common.errors import Denied, EagleError, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.config.values import RegistryConfig
from eagle_node.peer.protocol import Heartbeat
from eagle_node.proxy.files import HEADER, PATH, RESOLVE_PATH, parse_url
from eagle_node.registry.files import FileDigest
from eagle_node.registry.names import BadName
from tests.unit.proxy.builders import RunningProxy, oci_error

REGISTRIES = (RegistryConfig(name="files", url="http://10.0.0.1:8080"),)
MARKED = {HEADER: "get"}
FILE = {"url": "https://files.example/a?sig=secret"}
OLD, NEW = (FileDigest(digest=digest_of(text), size=3) for text in (b"old", b"new"))
HEARTBEAT = Heartbeat(received=2)
DOWN = Unavailable("down")


@pytest.mark.parametrize(
    ("url", "registry", "path"),
    [
        ("https://r.example/a%20b/c.bin?v=1", "r.example", "/a%20b/c.bin?v=1"),
        ("http://10.0.0.1:8080/x", "files", "/x"),
    ],
)
def test_a_url_is_a_file_of_its_host_or_configured_name(url: str, registry: str, path: str) -> None:
    file, _ = parse_url({"url": url}, MARKED, REGISTRIES)
    assert (file.registry, file.url_path) == (registry, path)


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
        pytest.param("https://r.example/" + "x" * 5000, 400, id="long"),
    ],
)
def test_unconfigured_plain_http_and_invalid_urls_are_refused(url: str, status: int) -> None:
    with pytest.raises(BadName) as caught:
        parse_url({"url": url}, MARKED, REGISTRIES)
    assert caught.value.status == status


@pytest.mark.parametrize(
    ("method", "path", "headers", "error"),
    [
        ("GET", PATH, {}, (403, "DENIED")),
        ("POST", RESOLVE_PATH, {}, (403, "DENIED")),
        ("GET", PATH, MARKED, (400, "DIGEST_INVALID")),
        ("GET", RESOLVE_PATH, MARKED, (404, "NAME_UNKNOWN")),
    ],
)
async def test_the_custom_header_a_digest_and_the_right_method_are_required(
    proxy: RunningProxy, method: str, path: str, headers: dict[str, str], error: tuple[int, str]
) -> None:
    """A web page cannot send the header to another origin."""
    assert oci_error(await proxy.request(method, path, params=FILE, headers=headers)) == error


async def resolve(
    proxy: RunningProxy, *replies: Heartbeat | FileDigest | EagleError, **query: str
) -> Any:
    """The lines of the answer when the resolver sends ``replies``, or the status of an error."""
    proxy.resolver.replies = list(replies)
    answer = await proxy.request("POST", RESOLVE_PATH, params=FILE | query, headers=MARKED)
    lines = answer.body.splitlines()
    return list(map(json.loads, lines)) if answer.status == 200 else answer.status


def line(found: FileDigest, trust: str) -> dict[str, object]:
    return {"digest": found.digest, "size": found.size, "trust": trust}


async def test_the_first_digest_is_trusted_until_a_new_one_is_accepted(proxy: RunningProxy) -> None:
    assert await resolve(proxy, HEARTBEAT, OLD) == [{"received": 2}, line(OLD, "first")]
    assert await resolve(proxy, OLD) == [line(OLD, "recorded")]
    assert await resolve(proxy, NEW) == 409
    assert await resolve(proxy, NEW, accept="new") == [line(NEW, "new")]
    assert await resolve(proxy, NEW) == [line(NEW, "recorded")]


async def test_the_recorded_digest_is_used_in_an_outage_but_not_after_a_denial(
    proxy: RunningProxy,
) -> None:
    assert await resolve(proxy, DOWN) == 502
    await resolve(proxy, OLD)
    assert await resolve(proxy, DOWN) == [line(OLD, "recorded")]
    assert await resolve(proxy, DOWN, accept="new") == 502
    assert await resolve(proxy, Denied("no", status=403, code="DENIED")) == 403


async def test_a_changed_file_reports_both_digests_and_the_options_without_the_query(
    proxy: RunningProxy,
) -> None:
    await resolve(proxy, OLD)
    _, last = await resolve(proxy, HEARTBEAT, NEW)
    assert last["status"] == 409
    for word in (OLD.digest, NEW.digest, " UTC", "--trust-new", "--digest", "files.example/a"):
        assert word in last["error"]
    assert "secret" not in last["error"]
