"""Against Debian's docker-registry: plain, with passwords, with TLS."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from eagle_node.common.errors import Denied, Unavailable
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.registry.authorization import (
    AuthorizationCache,
    AuthorizationMemory,
    BlobPermission,
)
from eagle_node.registry.client import RegistryClient
from eagle_node.registry.credentials import (
    NODE_CREDENTIALS,
    ClientCredentials,
    basic,
    client_credentials,
)
from eagle_node.registry.manifests import ManifestQuery
from eagle_node.registry.names import BlobRef, Repository, Tag, parse_reference
from tests.integration.registry.content import MANIFEST_TYPE, push_blob, push_manifest
from tests.integration.registry.origin import client_for
from tests.support.certificates import issue
from tests.support.registry import Credentials, Registry, docker_registry

NAME = "registry.test"
REPOSITORY = Repository(NAME, "team/app")
CONTENT = b"a layer" * 10_000
BLOB = BlobRef(REPOSITORY, digest_of(CONTENT))
USER = Credentials(user="user", password="pass:word")


def mapped(registry: Registry, ca_file: Path | None = None) -> RegistryConfig:
    """The registry under its name."""
    return RegistryConfig(name=NAME, url=registry.url, ca_file=ca_file)


async def fetched(
    client: RegistryClient, authorization: str | None = None, **interval: int
) -> bytes:
    """The bytes of the blob."""
    async with client.open_blob(
        BLOB, credentials=client_credentials(authorization), **interval
    ) as stream:
        return b"".join([chunk async for chunk in stream.chunks()])


async def test_an_image_can_be_pushed_and_pulled(tmp_path: Path) -> None:
    """Upload, check, whole and ranged fetch, manifest by tag and digest, lists."""
    async with docker_registry(tmp_path) as registry, client_for(mapped(registry)) as client:
        assert await push_blob(client, REPOSITORY, CONTENT) == BLOB.digest
        for tag in ("v1", "v2", "v3"):
            manifest = await push_manifest(client, REPOSITORY, tag, BLOB.digest, len(CONTENT))
        assert await client.check_blob(BLOB, NODE_CREDENTIALS) == BlobPermission(size=len(CONTENT))
        assert await fetched(client) == CONTENT
        assert await fetched(client, start=10, stop=20) == CONTENT[10:20]
        assert await fetched(client, start=69_990) == CONTENT[69_990:]
        with pytest.raises(Denied) as beyond:
            await fetched(client, start=len(CONTENT))
        assert beyond.value.status == 416

        digest = digest_of(manifest)
        for reference in ("v1", digest):
            for method in ("HEAD", "GET"):
                query = ManifestQuery(
                    repository=REPOSITORY,
                    reference=parse_reference(reference),
                    method=method,
                    accept=(MANIFEST_TYPE,),
                )
                reply = await client.manifest(query)
                assert (reply.digest, reply.size) == (digest, len(manifest))
                assert reply.media_type == MANIFEST_TYPE
                assert reply.body == (manifest if method == "GET" else b"")

        path, tags = "/v2/team/app/tags/list?n=2&ns=ignored.test", []
        while path:
            async with client.forward("GET", NAME, path, {}, None, NODE_CREDENTIALS) as page:
                tags += json.loads(b"".join([c async for c in page.chunks()]))["tags"]
                path = page.headers.get("Link", "").partition(">")[0].removeprefix("<")
                assert not path or f"ns={NAME}" in path
        assert tags == ["v1", "v2", "v3"]


async def test_missing_content_has_the_registrys_error_codes(tmp_path: Path) -> None:
    async with docker_registry(tmp_path) as registry, client_for(mapped(registry)) as client:
        for attempt in (client.check_blob(BLOB, NODE_CREDENTIALS), fetched(client)):
            with pytest.raises(Denied) as caught:
                await attempt
            assert caught.value.status == 404
            assert caught.value.code in ("BLOB_UNKNOWN", "NAME_UNKNOWN")
        with pytest.raises(Denied) as caught:
            await client.manifest(
                ManifestQuery(repository=REPOSITORY, reference=Tag("v1"), method="GET")
            )
        assert (caught.value.status, caught.value.code) == (404, "MANIFEST_UNKNOWN")


async def test_the_clients_password_has_priority_over_the_nodes_login(tmp_path: Path) -> None:
    auth = tmp_path / "config.json"
    own = tmp_path / "own.json"
    own.write_text(
        json.dumps({"auths": {NAME: {"username": USER.user, "password": USER.password}}})
    )
    auth.write_text("{}")
    async with docker_registry(tmp_path / "registry", auth=USER) as registry:
        small_node = Config(registry=(mapped(registry),), docker_config=auth)
        large_node = Config(registry=(mapped(registry),), docker_config=own)
        async with client_for(config=small_node) as client, client_for(config=large_node) as node:
            await push_blob(client, REPOSITORY, CONTENT, USER.header)
            assert await fetched(client, USER.header) == CONTENT
            assert await fetched(node) == CONTENT
            assert await fetched(node) == CONTENT
            wrong = basic(USER.user, "wrong").authorization
            for caller, authorization in ((client, None), (client, wrong), (node, wrong)):
                with pytest.raises(Denied) as caught:
                    await caller.check_blob(BLOB, client_credentials(authorization))
                assert caught.value.status == 401
                assert caught.value.challenge == 'Basic realm="tests"'
            async with node.forward("DELETE", NAME, BLOB.path, {}, None, NODE_CREDENTIALS) as reply:
                assert reply.status == 401
        refused = [a for a in await registry.accesses() if a.status == 401 and a.method == "GET"]
        assert [a.path for a in refused].count(BLOB.path) == 1


async def test_a_cached_permission_is_used_while_the_registry_is_down(tmp_path: Path) -> None:
    now = 0.0
    memory = AuthorizationMemory(300, 10, 3600, lambda: now)
    async with (
        docker_registry(tmp_path, auth=USER) as registry,
        client_for(mapped(registry)) as client,
    ):
        authorizations = AuthorizationCache(client, memory)
        await push_blob(client, REPOSITORY, CONTENT, USER.header)
        permission = await authorizations.check(BLOB, ClientCredentials(USER.header))
        assert (permission.size, permission.stale) == (len(CONTENT), False)
        with pytest.raises(Denied):
            await authorizations.check(BLOB, NODE_CREDENTIALS)
        await registry.process.terminate()
        now += 301
        assert (await authorizations.check(BLOB, ClientCredentials(USER.header))).stale
        with pytest.raises(Unavailable):
            await authorizations.check(BLOB, NODE_CREDENTIALS)


async def test_tls_is_verified_against_the_registrys_own_ca(tmp_path: Path) -> None:
    """With its CA it is trusted; without, or with another one, the message says why not."""
    tls = issue(tmp_path / "tls")
    other = issue(tmp_path / "other")
    async with docker_registry(tmp_path / "registry", tls=tls) as registry:
        async with client_for(mapped(registry, tls.authority)) as client:
            await push_blob(client, REPOSITORY, CONTENT)
            assert await fetched(client) == CONTENT
        for ca_file in (None, other.authority):
            async with client_for(mapped(registry, ca_file)) as client:
                with pytest.raises(Unavailable, match=r"registry\.test: .*certificate is not trus"):
                    await fetched(client)
        async with client_for(mapped(registry, tmp_path / "missing.pem")) as client:
            with pytest.raises(Unavailable, match=r"missing\.pem.*No such file"):
                await fetched(client)
