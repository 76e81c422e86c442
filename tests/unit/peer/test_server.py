"""A seeder's server, as other clients than ours see it."""

from __future__ import annotations

import base64
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.errors import EagleError, Unavailable
from eagle_node.config.values import RegistryConfig
from eagle_node.peer.protocol import (
    MAX_CALL,
    MAX_HEARTBEAT_S,
    BlobName,
    CheckCall,
    Error,
    ManifestReply,
    Reply,
    decode_reply,
)
from eagle_node.peer.server import Caller, HeartbeatPace
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.security.trust import Trust
from tests.support import http
from tests.unit.peer.examples import BLOB, FIRST, Seeder, serving

NAME: dict[str, Any] = {
    "registry": BLOB.registry,
    "repository": BLOB.repository.name,
    "digest": BLOB.digest,
}
CHECK = {"versions": [1, 200], "blob": NAME}


async def last_reply(seeder: Seeder, call: Any) -> Reply | None:
    """That of a `CheckCall`, which is given as bytes or as fields."""
    body = call if isinstance(call, bytes) else json.dumps(call).encode()
    async with serving(seeder) as at:
        response = await http.request("POST", f"http://{at}{CheckCall.PATH}", data=body)
    assert response.status == 200
    return decode_reply(response.body.splitlines()[-1])


async def test_a_call_without_credentials_is_anonymous_and_may_have_newer_fields() -> None:
    seeder = Seeder(FIRST)
    assert await last_reply(seeder, CHECK | {"newer": [1]}) == FIRST
    assert seeder.calls[0][1].credentials == ANONYMOUS


@pytest.mark.parametrize(
    ("call", "why"),
    [
        pytest.param(b"", "Content-Length", id="empty"),
        pytest.param(b"\xff", "malformed", id="garbage"),
        pytest.param(b" " * (MAX_CALL + 1), "at most", id="long"),
        pytest.param(CHECK | {"blob": NAME | {"digest": "md5"}}, "digest", id="digest"),
        pytest.param(
            CHECK | {"authorization": base64.b64encode(bytes(129 << 10)).decode()},
            "authorization",
            id="long credentials",
        ),
        pytest.param({"versions": [200, 201]}, "upgrade the older one", id="newer"),
        pytest.param({"blob": NAME}, "version 0", id="no version"),
    ],
)
async def test_an_invalid_call_is_not_answered_and_not_a_denial(call: Any, why: str) -> None:
    """The caller then asks another seeder."""
    seeder = Seeder()
    error = await last_reply(seeder, call)
    assert isinstance(error, Error)
    assert type(error.exception()) is Unavailable
    assert why in error.text
    assert not seeder.calls


async def test_a_reply_with_a_header_that_is_not_unicode_becomes_an_error() -> None:
    assert isinstance(await last_reply(Seeder(ManifestReply(media_type="\udcff")), CHECK), Error)


@pytest.mark.parametrize(
    "fields",
    [
        {"registry": ""},
        {"registry": "http://r.test"},
        {"repository": ""},
        {"repository": "../etc"},
        {"url_path": "no/path"},
        {"url_path": "/a\nb"},
    ],
)
def test_invalid_names_are_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(EagleError):
        Caller("192.0.2.7").blob(BlobName(**(NAME | fields)))


@pytest.mark.parametrize("host", ["192.0.2.7", "2001:db8::7"])
def test_another_host_cannot_ask_for_a_registry_on_loopback(host: str) -> None:
    with pytest.raises(Unavailable, match="localhost:5000 is another registry on each host"):
        Caller(host).registry("localhost:5000")
    assert Caller(host).registry("registry.example") == "registry.example"
    assert Caller("127.0.0.1").registry("localhost:5000") == "localhost:5000"


@pytest.mark.parametrize("name", ["alias.test", "real.test:8443"])
def test_only_a_member_may_cause_use_of_a_client_certificate(name: str) -> None:
    registry = RegistryConfig(
        name="alias.test",
        url="https://real.test",
        client_cert_file=Path("client.pem"),
        client_key_file=Path("client.key"),
    )
    assert Caller("192.0.2.7", trust=Trust.KEY, registries=[registry]).registry(name) == name
    with pytest.raises(Unavailable, match="client certificate"):
        Caller("192.0.2.7", registries=[registry]).registry(name)


@pytest.mark.parametrize(("calls", "ticks"), [(0, 1), (499, 1), (500, 2), (60_000, 2)])
def test_many_calls_take_turns_for_heartbeats_but_no_caller_gives_up(
    calls: int, ticks: int
) -> None:
    pace = HeartbeatPace()
    pace.open_calls = calls
    now = 1000.1
    hosts = Counter(pace.next_at(f"host {number}", now) for number in range(3000))
    assert len(hosts) == ticks
    assert max(hosts.values()) < 1.25 * hosts.total() / ticks
    assert now < min(hosts) <= max(hosts) < now + pace.interval_s
    assert pace.interval_s < MAX_HEARTBEAT_S
