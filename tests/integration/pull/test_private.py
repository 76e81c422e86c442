"""Private registries and cluster keys: who may read what, and where secrets may be."""

from __future__ import annotations

import itertools
import json
import os
import stat
from collections.abc import Iterable
from pathlib import Path

import pytest

from eagle_node.registry.authenticator import BearerChallenge, parse_challenge
from tests.support import KIB, MIB, http, write
from tests.support.capture import capture
from tests.support.images import MANIFEST_TYPE, Image, random_image
from tests.support.node import Node, cluster_key
from tests.support.origin import NAME
from tests.support.pulls import (
    REPOSITORY,
    blob_url,
    manifest_url,
    pull_blob,
    pull_image,
    refusal,
    traffic,
)
from tests.support.registry import USER, Credentials
from tests.support.site import scripted_site, site
from tests.support.tokens import token_site

OWN = Credentials(user="robot", password="marked-secret-of-the-node-8830")
RIGHT = {"Authorization": USER.header}
WRONG = {"Authorization": Credentials(user=USER.user, password="guess").header}
WITHHELD = "credentials stay on this node"
HOSTS = ("seeder", "node")
PROTOCOL = b"\x13BitTorrent protocol"
"""How a BitTorrent handshake begins (BEP 3)."""


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return random_image(tmp_path / "image", [2 * MIB])


def _secrets(credentials: Credentials) -> list[str]:
    """The password, and its form in a header."""
    return [credentials.password, credentials.header.removeprefix("Basic ").rstrip("=")]


def _written(node: Node) -> list[bytes]:
    """All that a node has written, its log among it."""
    paths = [path for path in node.directory.rglob("*") if path.is_file()]
    assert node.process.log_path in paths
    assert any(path.suffix == ".sqlite" for path in paths)
    return [path.read_bytes() for path in paths]


def _leaked(secrets: Iterable[str], contents: list[bytes]) -> list[str]:
    return [secret for secret in secrets if any(secret.encode() in each for each in contents)]


async def test_a_cached_private_blob_needs_the_password_on_every_node(
    tmp_path: Path, image: Image
) -> None:
    """Missing and wrong credentials get the registry's 401 and challenge, before and after."""
    digest = image.layers[0].digest

    async def assert_refused() -> None:
        for node, headers in itertools.product((child, first), ({}, WRONG)):
            answer = await http.get(blob_url(node, digest), headers=headers)
            assert answer.status == 401
            assert answer.headers["WWW-Authenticate"].startswith("Basic realm=")
            await refusal(manifest_url(node, "latest"), status=401, headers=headers)

    async with site(tmp_path, "--log-level", "debug", image=image, auth=USER) as here:
        first, child = await here.nodes("a", "b")
        await assert_refused()
        await pull_image(child, image, headers=RIGHT)
        await pull_image(first, image, headers=RIGHT)
        await assert_refused()
        assert (await traffic(child))["registry_bytes"] <= 2 * image.manifest.size + 4096
        elsewhere = blob_url(first, digest, repository="team/other")
        assert "team/other" in await refusal(elsewhere, status=404, headers=RIGHT)
        for node in (first, child):
            await node.terminate()
            assert not _leaked(_secrets(USER), _written(node))
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}


async def test_permissions_survive_a_restart_during_an_outage(tmp_path: Path, image: Image) -> None:
    """Other clients are still denied, and no secret is on disk."""
    async with site(tmp_path, image=image, auth=USER) as here:
        node = await here.node("a")
        await pull_image(node, image, headers=RIGHT)
        await here.registry.process.terminate()
        await node.restart()
        await pull_image(node, image, headers=RIGHT)
        accept = {"Accept": MANIFEST_TYPE, **RIGHT}
        stale = await http.download(manifest_url(node, "latest"), headers=accept)
        assert stale.headers["Warning"].startswith("110 ")
        for url in (blob_url(node, image.layers[0].digest), manifest_url(node, image.digest)):
            for headers in ({}, WRONG):
                await refusal(url, status=502, headers=headers)
        await node.terminate()
        assert not _leaked(_secrets(USER), _written(node))
        assert stat.S_IMODE((node.directory / "data" / "permissions.key").stat().st_mode) == 0o600


async def test_without_a_key_credentials_go_to_the_registry_alone(
    tmp_path: Path, image: Image
) -> None:
    """The node fetches private blobs itself. The test captures its traffic to the seeder."""
    digest = image.layers[0].digest
    async with site(tmp_path, image=image, hosts=HOSTS, auth=USER) as here:
        seeder, node = await here.nodes(*HOSTS)
        async with capture(here.net["seeder"], other=here.net["node"]) as wire:
            await pull_image(node, image, headers=RIGHT)
            url, ranged = blob_url(node, digest), RIGHT | {"Range": "bytes=1000-1999"}
            await http.download(url, headers=ranged, status=206, namespace=node.namespace)
            assert (await traffic(node))["peer_download_bytes"] == 0
            assert (await seeder.status())["cache"]["blobs"] == 0
            assert (await traffic(seeder))["registry_bytes"] < 2048  # the registry's refusals
            await http.get(blob_url(node, digest, repository="any/name"), namespace=node.namespace)
        assert _leaked(["any/name"], wire)
        assert not _leaked([*_secrets(USER), REPOSITORY], wire)
        assert node.log().count(WITHHELD) == 1
        assert "credentials stay on this node" in node.log()


async def test_without_a_key_the_seeder_fetches_public_blobs_anonymously(
    tmp_path: Path, image: Image
) -> None:
    layer = image.layers[0]
    async with site(tmp_path, image=image, hosts=HOSTS) as here:
        _, node = await here.nodes(*HOSTS)
        async with capture(here.net["seeder"], other=here.net["node"]) as wire:
            await pull_blob(node, layer.digest, headers=RIGHT)
        assert (await traffic(node))["registry_bytes"] == 0
        assert (await traffic(node))["peer_download_bytes"] >= layer.size
        assert await here.registry.blob_requests() == {layer.digest: 1}
        assert not _leaked(_secrets(USER), wire)


async def test_with_a_key_credentials_reach_the_seeder_encrypted(
    tmp_path: Path, image: Image
) -> None:
    key = cluster_key(tmp_path / "key")
    async with site(tmp_path, *key, image=image, hosts=HOSTS, auth=USER) as here:
        _, node = await here.nodes(*HOSTS)
        async with capture(here.net["seeder"], other=here.net["node"]) as wire:
            await pull_image(node, image, headers=RIGHT)
        assert (await traffic(node))["registry_bytes"] <= 2 * image.manifest.size + 4096
        assert wire
        assert not _leaked([image.layers[0].digest, *_secrets(USER)], wire)
        assert WITHHELD not in node.log()


@pytest.mark.parametrize("is_cached", [False, True], ids=["cold", "cached"])
async def test_a_seeders_own_credentials_are_for_its_own_clients(
    tmp_path: Path, image: Image, is_cached: bool
) -> None:
    """An anonymous client of another node cannot read private blobs, cached or not.

    A node with its own login forwards it to the seeder.
    """
    digest, auths = image.layers[0].digest, {NAME: {"auth": USER.header.removeprefix("Basic ")}}
    login = f"--docker-config={write(tmp_path / 'config.json', json.dumps({'auths': auths}))}"
    async with site(tmp_path, "--authorization-ttl", "0.01", image=image, auth=USER) as here:
        seeder = await here.node("seeder", login)
        url = blob_url(await here.node("anonymous", *seeder.pins), digest)
        if is_cached:
            await pull_image(seeder, image)
        await refusal(url, status=401)
        await refusal(url, status=401, headers={"Range": "bytes=100-199"})
        await pull_image(await here.node("logged-in", login, *seeder.pins), image)
        assert (await here.registry.blob_requests())[digest] == 1
        await refusal(url, status=401)
        await pull_blob(seeder, digest)
        await refusal(blob_url(seeder, digest), status=401, headers=WRONG)
        await here.registry.process.terminate()
        await pull_blob(seeder, digest)
        assert (await http.get(url)).status in (401, 503)


async def test_secrets_are_written_nowhere(tmp_path: Path) -> None:
    """Private pulls through two nodes, with a client's password and with a credential helper.

    No password, header or token is in the debug log, a file, the status or a metric. Anonymous
    clients of the other node cannot use the helper's login.
    """
    image = random_image(tmp_path / "image", [300 * KIB])
    reply = json.dumps({"ServerURL": NAME, "Username": OWN.user, "Secret": OWN.password})
    script = f"#!/bin/sh\nread -r server\n[ \"$1 $server\" = 'get {NAME}' ] && echo '{reply}'\n"
    write(tmp_path / "docker-credential-marked", script).chmod(0o755)
    config = write(tmp_path / "config.json", json.dumps({"credHelpers": {NAME: "marked"}}))
    flags = ("--log-level", "debug", *cluster_key(tmp_path / "key"))
    env, contents = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}, []
    async with token_site(tmp_path, {"latest": image}, USER, OWN) as (here, service):
        seeder = await here.node("seeder", *flags)
        node = await here.node("node", *flags, f"--docker-config={config}", *seeder.pins, env=env)
        await pull_image(node, image, headers=RIGHT)
        await pull_image(node, image)
        await refusal(manifest_url(seeder, image.digest), status=401)
        await refusal(blob_url(seeder, image.layers[0].digest), status=401)
        for each in (node, seeder):
            for path in ("metrics", "v1/status", "v1/blobs", "v1/members", "v1/transfers"):
                answer = await http.get(f"{each.api_url}/{path}", auto_decompress=True)
                assert answer.status == 200
                contents.append(answer.body)
        for each in (node, seeder):
            await each.terminate()
            contents += _written(each)
    signatures = [token.rpartition(".")[2] for token in service.issued]
    assert signatures
    assert not _leaked([*_secrets(USER), *_secrets(OWN), *signatures], contents)


async def test_only_nodes_with_the_same_key_share_blobs(tmp_path: Path) -> None:
    """Other nodes use the registry."""
    ours, theirs, size = cluster_key(tmp_path / "ours"), cluster_key(tmp_path / "theirs"), 5 * MIB
    async with scripted_site(tmp_path) as here:
        digest = here.registry.add_random(size)
        first = await here.node("a", *ours)
        second = await here.node("b", *ours, *first.pins)
        outsider = await here.node("c", *theirs, *first.pins)
        keyless = await here.node("d", *first.pins)
        await pull_blob(second, digest)
        assert (await traffic(second))["registry_bytes"] == 0
        for other in (outsider, keyless):
            await pull_blob(other, digest)
            counters = await traffic(other)
            assert (counters["registry_bytes"], counters["peer_download_bytes"]) == (size, 0)
        assert (await traffic(first))["peer_upload_bytes"] < 1.2 * size
        assert len(here.registry.gets(digest)) == 3


async def test_in_an_outage_a_new_token_opens_what_its_login_has_pulled_in_its_scope(
    tmp_path: Path,
) -> None:
    """The token service still answers."""

    async def token(user: Credentials, repository: str = REPOSITORY) -> dict[str, str]:
        agent = {"User-Agent": "containerd/v2", "Accept": MANIFEST_TYPE}
        refused = await http.get(url, headers=agent)
        challenge = parse_challenge(refused.headers["WWW-Authenticate"])
        assert isinstance(challenge, BearerChallenge)
        asked = f"{challenge.realm}?scope=repository:{repository}:pull"
        issued = await http.get(asked, headers={"Authorization": user.header})
        return {"Authorization": f"Bearer {issued.json()['token']}"}

    image = random_image(tmp_path / "image", [MIB])
    async with token_site(tmp_path, {"latest": image}, USER, OWN) as (here, _):
        _seeder, node = await here.nodes("s", "a", flags=cluster_key(tmp_path / "key"))
        url = manifest_url(node, image.digest)
        await pull_image(node, image, headers=await token(USER))
        await here.registry.process.kill()
        await pull_image(node, image, headers=await token(USER))
        await refusal(url, status=502, headers=await token(OWN))
        await refusal(url, status=502, headers=await token(USER, "team/other"))
