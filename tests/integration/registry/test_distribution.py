"""Against Debian's docker-registry: plain, with passwords, with TLS."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationMemory
from eagle_node.registry.credentials import NODE_CREDENTIALS, ClientCredentials, basic
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import parse_reference
from eagle_node.registry.responses import OCI_MANIFEST, Manifest
from tests.integration.registry.builders import (
    BLOB,
    CONTENT,
    Servers,
    at,
    check,
    joined,
    manifest,
    push_blob,
    read,
    with_login,
)
from tests.support.certificates import issue
from tests.support.origin import NAME
from tests.support.registry import Credentials, docker_registry
from tests.support.upload import upload_manifest

USER = Credentials(user="user", password="pass:word")


async def test_a_blob_is_pushed_and_pulled_over_tls(servers: Servers, tmp_path: Path) -> None:
    tls = issue(tmp_path / "tls")
    registry = await servers.enter_async_context(docker_registry(tmp_path / "registry", tls=tls))
    client = await servers.client(replace(at(registry), ca_file=tls.authority))
    await push_blob(client, BLOB)
    assert (await check(client), await read(client)) == (len(CONTENT), CONTENT)
    assert await read(client, start=10, stop=20) == CONTENT[10:20]
    assert await read(client, start=69_990) == CONTENT[69_990:]
    with pytest.raises(Denied) as beyond:
        await read(client, start=len(CONTENT))
    assert beyond.value.status == 416


async def test_manifests_are_found_by_tag_digest_and_list(servers: Servers, tmp_path: Path) -> None:
    registry = await servers.enter_async_context(docker_registry(tmp_path))
    client = await servers.client(at(registry))
    await push_blob(client, BLOB)
    config = {"mediaType": "a/b", "digest": BLOB.digest, "size": len(CONTENT)}
    body = json.dumps({"schemaVersion": 2, "config": config, "layers": []}).encode()
    for tag in ("v1", "v2", "v3"):
        await upload_manifest(registry, BLOB.repository.name, body, OCI_MANIFEST, tag)
    for reference in map(parse_reference, ("v1", digest_of(body))):
        for method, sent in (("HEAD", b""), ("GET", body)):
            query = ManifestQuery(BLOB.repository, reference, method, (OCI_MANIFEST,))
            assert await client.manifest(query) == Manifest(
                digest=digest_of(body), media_type=OCI_MANIFEST, size=len(body), body=sent
            )
    path, tags = "/v2/team/app/tags/list?n=2&ns=ignored.test", []
    while path:
        async with client.forward("GET", NAME, path, {}, None, NODE_CREDENTIALS) as page:
            tags += json.loads(await joined(page.chunks()))["tags"]
        path = page.headers.get("Link", "").partition(">")[0].removeprefix("<")
        assert not path or f"ns={NAME}" in path
    assert tags == ["v1", "v2", "v3"]


async def test_missing_content_has_the_registrys_codes(servers: Servers, tmp_path: Path) -> None:
    client = await servers.client(at(await servers.enter_async_context(docker_registry(tmp_path))))
    for attempt, kind in ((check, "BLOB"), (read, "BLOB"), (manifest, "MANIFEST")):
        with pytest.raises(Denied) as caught:
            await attempt(client)
        assert (caught.value.status, caught.value.code) == (404, f"{kind}_UNKNOWN")


async def test_a_clients_password_has_priority_over_the_nodes_login_which_never_writes(
    servers: Servers, tmp_path: Path
) -> None:
    registry = await servers.enter_async_context(docker_registry(tmp_path / "registry", auth=USER))
    config = with_login(tmp_path, at(registry), username=USER.user, password=USER.password)
    client, node = await servers.client(at(registry)), await servers.client(config=config)
    await push_blob(client, BLOB, USER.header)
    assert await read(client, USER.header) == await read(node) == await read(node) == CONTENT
    wrong = basic(USER.user, "wrong").authorization
    for caller, authorization in ((client, None), (client, wrong), (node, wrong)):
        with pytest.raises(Denied) as caught:
            await check(caller, authorization)
        assert (caught.value.status, caught.value.challenge) == (401, 'Basic realm="tests"')
    async with node.forward("DELETE", NAME, BLOB.path, {}, None, NODE_CREDENTIALS) as reply:
        assert reply.status == 401
    refused = [a.path for a in await registry.accesses() if (a.status, a.method) == (401, "GET")]
    assert refused.count(BLOB.path) == 1


async def test_a_permission_outlasts_the_registry(servers: Servers, tmp_path: Path) -> None:
    registry = await servers.enter_async_context(docker_registry(tmp_path, auth=USER))
    client, user = await servers.client(at(registry)), ClientCredentials(USER.header)
    authorizations = AuthorizationCache(client, AuthorizationMemory(0, 0, 3600))
    await push_blob(client, BLOB, USER.header)
    assert not (await authorizations.check(BLOB, user)).stale
    await registry.process.terminate()
    assert (await authorizations.check(BLOB, user)).stale
    with pytest.raises(Unavailable):
        await authorizations.check(BLOB, NODE_CREDENTIALS)
