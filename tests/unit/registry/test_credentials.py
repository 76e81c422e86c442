"""docker's config.json and credential helpers."""

from __future__ import annotations

import base64
import json
import logging
import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from eagle_node.common.errors import Unavailable
from eagle_node.common.net import Address
from eagle_node.common.values import digest_of
from eagle_node.registry.credentials import (
    ANONYMOUS,
    HELPER_TTL_S,
    NODE_CREDENTIALS,
    ClientCredentials,
    CredentialForwarding,
    DockerCredentials,
    RegistryLogin,
    basic,
    parse_docker_config,
    parse_helper_reply,
    token_expiry,
)
from eagle_node.registry.files import FileRef
from eagle_node.registry.names import BlobRef, Repository
from tests.support.origin import all_are_public

Install = Callable[[str], None]
KEYS = st.sampled_from(["auths", "credHelpers", "credsStore", "auth", "a.test", "username"])
TREES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner),
    max_leaves=12,
)


def auth(text: str) -> dict[str, str]:
    return {"auth": base64.b64encode(text.encode()).decode()}


def write(path: Path, text: str = "", **tree: Any) -> None:
    """Replace the configuration by renaming, as docker does."""
    path.with_suffix(".new").write_text(text or json.dumps(tree))
    path.with_suffix(".new").rename(path)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return tmp_path / "config.json"


@pytest.fixture
def helper(config: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Installs a shell script as the credential helper ``test``, and configures it."""
    monkeypatch.setenv("PATH", str(config.parent), prepend=os.pathsep)
    write(config, credsStore="test")
    program = config.with_name("docker-credential-test")

    def install(script: str) -> None:
        program.write_text(f"#!/bin/sh\n{script}")
        program.chmod(0o755)

    return install


def test_each_form_of_credential_is_read() -> None:
    """``auth``, plain user and password, identity token; entries without any are none."""
    auths = {
        "a.test": auth("user:pass:word"),
        "https://b.test/v2/": {"username": "user", "password": "päss"},
        "c.test:5000": auth("x:y") | {"identitytoken": "token"},
        "d.test": {},
        "latin1.test": {"auth": "dTpw5HNz"},
        "https://index.docker.io/v1/": auth("hub:secret"),
        "e.test/only/one/repository": auth("x:y"),
    }
    assert parse_docker_config(json.dumps({"auths": auths})).logins == {
        "a.test": basic("user", "pass:word"),
        "b.test": basic("user", "päss"),
        "c.test:5000": RegistryLogin(identity_token="token"),
        "docker.io": basic("hub", "secret"),
        "latin1.test": RegistryLogin(authorization="Basic dTpw5HNz"),
    }


@pytest.mark.parametrize(
    ("registry", "user"),
    [
        ("a.corp.test", "one"),
        ("b.corp.test", "any"),
        ("b.corp.test:5000", "port"),
        ("corp.test", None),
        ("a.b.corp.test", None),
    ],
)
def test_an_asterisk_stands_for_a_label(registry: str, user: str | None) -> None:
    """As in Kubernetes' pull secrets; a registry's own entry goes first."""
    users = {"*.corp.test": "any", "a.corp.test": "one", "*.corp.test:5000": "port"}
    auths = {key: auth(f"{name}:x") for key, name in users.items()}
    found = parse_docker_config(json.dumps({"auths": auths})).login(registry)
    assert found == (None if user is None else basic(user, "x"))


async def test_an_entry_with_a_repository_path_is_reported_as_unused(
    config: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """podman keeps such entries; here they would leave a 401 without a reason."""
    write(config, auths={"a.test/team": auth("user:secret")})
    assert await DockerCredentials(config).get("a.test") is None
    assert "a.test/team is not used" in caplog.text
    assert "secret" not in caplog.text


def test_repr_and_errors_contain_no_secrets() -> None:
    assert "secret" not in repr(RegistryLogin(identity_token="secret"))
    assert auth("user:secret")["auth"] not in repr(basic("user", "secret"))
    with pytest.raises(ValueError, match=r"a\.test") as caught:
        parse_docker_config('{"auths": {"a.test": {"auth": "no base64, a secret"}}}')
    assert "secret" not in str(caught.value)


def test_a_login_is_either_basic_or_an_identity_token() -> None:
    for fields in ({}, {"authorization": "Basic x", "identity_token": "y"}):
        with pytest.raises(ValueError, match="either"):
            RegistryLogin(**fields)


@pytest.mark.parametrize(
    "text",
    [
        "{",
        "[]",
        '{"auths": []}',
        '{"auths": {"a.test": 1}}',
        '{"auths": {"a.test": {"username": 1, "password": "x"}}}',
        '{"auths": {"a.test": {"auth": "YQ=="}}}',
        '{"credsStore": "../evil"}',
        '{"credHelpers": {"a.test": 3}}',
    ],
)
async def test_a_malformed_file_is_named(config: Path, text: str) -> None:
    """Asking anonymously instead would hide the mistake; it is read again once it changes."""
    credentials = DockerCredentials(config)
    write(config, text)
    with pytest.raises(Unavailable, match=r"malformed credentials file .*config\.json"):
        await credentials.get("a.test")
    write(config, auths={})
    assert await credentials.get("a.test") is None


@given(st.text() | TREES.map(json.dumps))
def test_any_text_is_parsed_or_a_value_error(text: str) -> None:
    for parse in (parse_docker_config, parse_helper_reply):
        with suppress(ValueError):
            parse(text)


async def test_the_file_is_reloaded_when_it_changes_and_may_be_missing(config: Path) -> None:
    credentials = DockerCredentials(config)
    assert await credentials.get("a.test") is await DockerCredentials(None).get("a.test") is None
    for password in ("one", "two"):
        write(config, auths={"a.test": auth(f"user:{password}")})
        assert await credentials.get("a.test") == basic("user", password)
    os.remove(config)
    assert await credentials.get("a.test") is None


async def test_an_unreadable_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="Is a directory"):
        await DockerCredentials(tmp_path).get("a.test")


async def test_a_helper_gets_the_server_and_gives_the_login(config: Path, helper: Install) -> None:
    """The protocol of docker-credential-helpers; Docker Hub goes by its legacy name."""
    helper("""[ "$1" = get ] && printf '{"Username": "user", "Secret": "for %s"}' "$(cat)" """)
    credentials = DockerCredentials(config)
    assert await credentials.get("a.test:5000") == basic("user", "for a.test:5000")
    assert await credentials.get("docker.io") == basic("user", "for https://index.docker.io/v1/")


async def test_a_registrys_own_helper_comes_before_the_store(config: Path, helper: Install) -> None:
    """The user ``<token>`` marks an identity token. An empty helper name selects the file."""
    helper("""printf '{"Username": "<token>", "Secret": "refresh"}'""")
    helpers = {"a.test": "test", "c.test": ""}
    write(config, credHelpers=helpers, credsStore="missing", auths={"c.test": auth("u:p")})
    credentials = DockerCredentials(config)
    assert await credentials.get("a.test") == RegistryLogin(identity_token="refresh")
    assert await credentials.get("c.test") == basic("u", "p")
    with pytest.raises(Unavailable, match="cannot run docker-credential-missing"):
        await credentials.get("b.test")
    assert await credentials.effective("b.test", NODE_CREDENTIALS) == NODE_CREDENTIALS


@pytest.mark.parametrize(
    "script",
    [
        "echo 'credentials not found in native keychain'; exit 1",
        """echo '{"ServerURL": "a.test", "Username": "", "Secret": ""}'""",
    ],
)
async def test_the_file_is_used_if_the_helper_has_no_login(
    config: Path, helper: Install, script: str
) -> None:
    helper(script)
    write(config, credsStore="test", auths={"a.test": auth("user:file")})
    credentials = DockerCredentials(config)
    assert await credentials.get("a.test") == basic("user", "file")
    assert await credentials.get("b.test") is None


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("echo secret; exit 1", r"failed for a\.test \(status 1\)"),
        ("echo secret", r"gave no credential for a\.test"),
        ("exec sleep 3600", r"no answer for a\.test within 0\.3 s"),
    ],
)
async def test_a_helper_that_fails_is_named_and_its_output_is_not_shown(
    config: Path, helper: Install, script: str, reason: str
) -> None:
    """It may have printed a secret; one that hangs is killed."""
    helper(script)
    timeout_s = 0.3 if "sleep" in script else 3600
    with pytest.raises(Unavailable, match=reason) as caught:
        await DockerCredentials(config, helper_timeout_s=timeout_s).get("a.test")
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(("failure", "reason"), [("sleep 3600", "no answer"), ("exit 1", "failed")])
async def test_a_helper_that_fails_or_hangs_in_a_child_is_waited_for_once(
    config: Path, helper: Install, failure: str, reason: str
) -> None:
    fails_once = f"[ -e $0.ran ] || {{ touch $0.ran; {failure}; }}"
    helper(fails_once + """; echo '{"Username": "u", "Secret": "s"}'""")
    now = 0.0
    credentials = DockerCredentials(config, helper_timeout_s=1.0, clock=lambda: now)
    for _ in range(2):
        with pytest.raises(Unavailable, match=reason):
            await credentials.get("a.test")
    now += 1.0
    assert await credentials.get("a.test") == basic("u", "s")


async def test_a_missing_helper_is_logged_at_the_start(
    config: Path, helper: Install, caplog: pytest.LogCaptureFixture
) -> None:
    helper("exit 1")
    write(config, credsStore="test", credHelpers={"a.test": "absent", "b.test": ""})
    await DockerCredentials(config).check_config()
    (message,) = caplog.messages
    assert "docker-credential-absent is not in PATH" in message


async def test_a_helpers_answer_is_reused_for_a_while(config: Path, helper: Install) -> None:
    """One process per minute and registry, unless the file changes."""
    helper("""echo >> $0.runs; printf '{"Username": "user", "Secret": "%s"}' $(wc -l < $0.runs)""")
    now = 0.0
    credentials = DockerCredentials(config, clock=lambda: now)
    assert await credentials.get("a.test") == await credentials.get("a.test") == basic("user", "1")
    now += HELPER_TTL_S
    assert await credentials.get("a.test") == basic("user", "2")
    write(config, credsStore="test", auths={})
    assert await credentials.get("a.test") == basic("user", "3")
    assert await credentials.renew("a.test") == basic("user", "3")
    now += 1
    assert await credentials.renew("a.test") == basic("user", "4")


async def test_problems_with_the_file_are_logged_at_the_start_and_a_missing_one_once(
    config: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    credentials = DockerCredentials(config)
    await credentials.check_config()
    await credentials.check_config()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert f"there is no {config} (--docker-config)" in caplog.text
    write(config, auths={})
    await credentials.check_config()
    assert caplog.messages[1:] == [f"{config} (--docker-config) exists now"]
    write(config, "{")
    await credentials.check_config()
    assert "malformed credentials file" in caplog.text


async def test_while_the_file_hangs_its_last_content_counts(config: Path) -> None:
    """A FIFO hangs as a network file system does."""
    write(config, auths={"a.test": {"username": "user", "password": "1"}})
    credentials = DockerCredentials(config)
    await credentials.check_config()
    os.mkfifo(fifo := config.with_name("fifo"))
    os.replace(fifo, config)
    try:
        assert await credentials.get("a.test") == basic("user", "1")
        with pytest.raises(Unavailable, match="its file system does not answer"):
            await DockerCredentials(config).get("a.test")
    finally:
        os.close(os.open(config, os.O_RDWR))


HERE, THERE = Address("127.0.0.1", 1), Address("192.0.2.1", 1)
OWN = basic("node", "own")
BLOB = BlobRef(Repository("r.test", "team/app"), digest_of(b""))


def trust_of(own: RegistryLogin | None = None, *, encrypted: bool = False) -> CredentialForwarding:
    """The trust of a node with this login and two configured seeders."""

    async def credential(registry: str) -> RegistryLogin | None:
        assert registry == "r.test"
        return own

    return CredentialForwarding(
        own_login=credential, is_public=all_are_public, is_encrypted=encrypted, named=(HERE, THERE)
    )


@pytest.mark.parametrize(("encrypted", "node"), [(True, THERE), (False, HERE)])
async def test_credentials_are_forwarded_over_protected_connections(
    encrypted: bool, node: Address
) -> None:
    """They are the client's, or else the node's login."""
    for own, shown, expected in (
        (None, NODE_CREDENTIALS, ANONYMOUS),
        (OWN, NODE_CREDENTIALS, ClientCredentials(OWN.authorization)),
        (OWN, ClientCredentials("Bearer x"), ClientCredentials("Bearer x")),
    ):
        ours = trust_of(own, encrypted=encrypted)
        assert await ours.credentials_for(node, BLOB, shown) == expected
        assert await ours.credentials_for_blob(node, BLOB, shown) == expected


async def test_credentials_are_not_forwarded_in_clear_text_and_this_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    nobody = trust_of()
    for nothing in (NODE_CREDENTIALS, ANONYMOUS):
        assert await nobody.credentials_for(THERE, BLOB, nothing) == ANONYMOUS
    assert not caplog.records
    ours = trust_of(OWN)
    for shown in (NODE_CREDENTIALS, ClientCredentials("Basic x"), ClientCredentials("Bearer x")):
        assert await ours.credentials_for(THERE, BLOB.repository, shown) is None
        assert await ours.credentials_for_blob(THERE, BLOB, shown) == ANONYMOUS
    (reported,) = caplog.records
    assert "with a cluster key" in reported.getMessage()


def test_a_signed_url_is_a_credential() -> None:
    """It is not sent to untrusted seeders."""
    signed = FileRef("files.example", "/a?X-Amz-Signature=5f")
    trust = trust_of()
    assert [trust.may_see_name(each, signed) for each in (HERE, THERE)] == [True, False]
    assert trust.may_see_name(THERE, FileRef("files.example", "/a?version=2"))
    assert trust_of(encrypted=True).may_see_name(THERE, signed)


async def test_an_identity_token_goes_to_no_other_node() -> None:
    for encrypted in (True, False):
        ours = trust_of(RegistryLogin(identity_token="refresh"), encrypted=encrypted)
        assert await ours.credentials_for(HERE, BLOB, NODE_CREDENTIALS) is None
        assert await ours.credentials_for_blob(HERE, BLOB, NODE_CREDENTIALS) == ANONYMOUS


def test_without_a_key_a_seeder_from_the_gossip_is_untrusted_even_on_loopback() -> None:
    own, gossip = Address("192.0.2.7", 2), Address("127.0.0.1", 2)
    trust = replace(trust_of(), is_own=own.__eq__)
    reported = (own, HERE, THERE, gossip)
    assert [each for each in reported if trust.may_see_credentials(each)] == [own, HERE]
    encrypted = trust_of(encrypted=True)
    assert all(map(encrypted.may_see_credentials, reported))


@pytest.mark.parametrize(
    ("claims", "expected"),
    [
        (b'{"exp": 1800000000, "sub": "???>>>"}', 1_800_000_000),
        (b'{"exp":1.5}', 1.5),
        (b"{}", math.inf),
        (b'{"exp": "soon"}', math.inf),
        (b"[1]", math.inf),
        (b"\xff", math.inf),
    ],
)
def test_a_jwt_says_when_it_expires(claims: bytes, expected: float) -> None:
    encoded = base64.urlsafe_b64encode(claims).decode().rstrip("=")
    assert token_expiry(ClientCredentials(f"Bearer e30.{encoded}.signature")) == expected


@given(st.text())
def test_any_other_token_has_no_known_expiry(text: str) -> None:
    for header in (f"Bearer {text}", f"Bearer e30.{text}.signature"):
        assert token_expiry(ClientCredentials(header)) == math.inf
