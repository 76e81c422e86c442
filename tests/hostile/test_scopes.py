"""Refusals, paths, names and passwords stay within their scope."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import pytest
from aiohttp import web

from eagle_node.common.values import digest_of
from tests.hostile.liar import lying_member
from tests.support import MIB, certificates, http, write
from tests.support.hub import TOKEN, Access, Hub, running_hub
from tests.support.images import MANIFEST_TYPE
from tests.support.node import ELECTED, Node, eagle_node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob
from tests.support.waiting import until, until_value

READER = {"Authorization": f"Bearer {TOKEN}"}
MODEL = "org/secret"
FILES = {name: name.encode() * 1000 for name in ("1.bin", "2.bin", "3.bin", "config.json")}
NO_ROLES = (*ELECTED, "--exclude-role", "seeder,tracker")
DOTS = (
    *("..", "%2e%2e", "%2E.", ".%2e", "%252e%252e", "%u002e%u002e", "%ef%bc%8e%ef%bc%8e"),
    *("..;x", "..%00", "..%20", "x%2f..%2f..", "x%5c..%5c..", "x\\..\\..", "./.."),
)


@pytest.fixture
async def hub() -> AsyncIterator[Hub]:
    async with running_hub(prefix="/api/hub") as running:
        yield running


async def get_file(node: Node, revision: str, path: str, model: str = MODEL) -> http.Response:
    return await http.get(f"{node.proxy_url}/hf/{model}/resolve/{revision}/{path}", headers=READER)


# Refusals


@pytest.mark.parametrize(
    ("access", "refused", "ttl_s"),
    [
        ("gated", "1.bin", 0.001),
        ("gated", "3.bin", 3600),
        ("gated", "config.json", 3600),
        ("private", "1.bin", 0.001),
    ],
    ids=["cached", "not cached", "not in LFS", "private"],
)
async def test_a_refusal_of_one_file_closes_the_whole_model(
    tmp_path: Path, hub: Hub, access: Access, refused: str, ttl_s: float
) -> None:
    """Also its other commits, during an outage, and after a restart. Other models stay open."""
    earlier = hub.commit(MODEL, {"old.bin": b"old"}, access=access)
    commit = hub.commit(MODEL, FILES)
    hub.commit("org/other", {"1.bin": b"other"}, access=access)
    flags = (*hub.flags, f"--authorization-ttl={ttl_s}", "--registry-retries=0")
    async with eagle_node(tmp_path, *flags) as node:
        allowed = [(commit, "1.bin"), ("main", "2.bin"), (earlier, "old.bin")]
        for revision, path in allowed:
            assert (await get_file(node, revision, path)).status == 200
        assert (await get_file(node, "main", "1.bin", "org/other")).status == 200
        head = f"{node.proxy_url}/hf/{MODEL}/resolve/main/{refused}"
        assert (await http.request("HEAD", head, headers=READER)).status == 200

        hub.readers.clear()
        assert (await get_file(node, commit, refused)).status in (401, 403)
        hub.status = 503
        for _ in ("before a restart", "after it"):
            for revision, path in allowed:
                assert (await get_file(node, revision, path)).status >= 400
            assert (await get_file(node, "main", "1.bin", "org/other")).body == b"other"
            await node.restart()

        hub.status = 0
        hub.readers.add(READER["Authorization"])
        assert (await get_file(node, "main", "2.bin")).body == FILES["2.bin"]


# Paths


async def status_of(port: int, method: str, target: str) -> int:
    """The status of a request whose target no client library has normalized."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    head = f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nX-Eagle-Node: 1\r\n\r\n"
    writer.write(head.encode())
    line = await reader.readline()
    writer.close()
    return int(line.split()[1])


async def test_no_path_leaves_its_prefix(tmp_path: Path) -> None:
    async with scripted_origin() as origin:
        flags = (
            f"--hub-url={origin.url}/api/hub",
            f"--registry={NAME}={origin.url}/root/v2/team",
            "--models-listen=127.0.0.1:0",
        )
        async with eagle_node(tmp_path, *flags) as node:
            for dots in DOTS:
                outside = f"{dots}/{dots}/outside"
                file = quote(f"https://{NAME}/{outside}", safe="")
                for port, method, target in [
                    ("models", "GET", f"/hf/{outside}"),
                    ("models", "PUT", f"/hf/{outside}?a=b"),
                    ("models", "GET", f"/hf/api/models/org/m/tree/main/{outside}"),
                    ("models", "GET", f"/hf/org/m/resolve/main/{outside}"),
                    ("proxy", "POST", f"/hf/{dots}"),
                    ("proxy", "GET", f"/v2/{outside}/manifests/1?ns={NAME}"),
                    ("proxy", "PUT", f"/v2/app/blobs/uploads/{dots}?ns={NAME}"),
                    ("proxy", "GET", f"/eagle/v1/token/{outside}"),
                    ("proxy", "GET", f"/eagle/v1/file?url={file}&digest={digest_of(b'')}"),
                    ("proxy", "POST", f"/eagle/v1/resolve?url={file}"),
                ]:
                    assert await status_of(node.port(port), method, target) == 400, target
            assert not origin.requests
            await status_of(node.port("models"), "GET", "/hf/a..b/...?next=/../")
            assert [each.path for each in origin.requests] == ["/api/hub/a..b/...?next=/../"]


# Names


class PrivateRegistry:
    """`REPOSITORY` needs a token. All other repositories are public, and have the same image."""

    def __init__(self) -> None:
        self.content = Origin()
        self.blobs = [self.content.add_random(MIB, seed=seed) for seed in range(3)]
        layers = [{"mediaType": "layer", "digest": each, "size": MIB} for each in self.blobs]
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "layers": layers[1:],
            "config": layers[0] | {"mediaType": "application/vnd.oci.image.config.v1+json"},
        }
        body = json.dumps(manifest).encode()
        self.digest = digest_of(body)
        for reference in ("latest", self.digest):
            self.content.add_manifest(reference, body)
            self.content.always(
                reference, Behaviour(headers={"Docker-Content-Digest": self.digest})
            )

    async def __call__(self, request: web.Request) -> web.StreamResponse:
        if REPOSITORY in request.path and "Authorization" not in request.headers:
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="r"'})
        return await self.content.serve(request)


@pytest.mark.parametrize("has_own_login", [False, True])
async def test_without_a_key_a_member_learns_only_public_names(
    tmp_path: Path, hub: Hub, has_own_login: bool
) -> None:
    registry = PrivateRegistry()
    hub.commit(MODEL, FILES, access="private")
    logins = {NAME: {"auth": "YTpi"}} if has_own_login else {}
    docker_config = write(tmp_path / "login.json", json.dumps({"auths": logins}))
    headers = {} if has_own_login else READER
    async with scripted_origin(registry) as origin:
        flags = (*origin.flags, *hub.flags, *NO_ROLES, f"--docker-config={docker_config}")
        async with (
            eagle_node(tmp_path / "node", *flags) as node,
            lying_member(tmp_path / "liar", node) as liar,
        ):
            assert (await http.get(manifest_url(node, "latest"), headers=headers)).status == 200
            await http.get(blob_url(node, registry.blobs[0]))
            for digest in registry.blobs[:2]:
                await pull_blob(node, digest, headers=headers)
            for path, content in FILES.items():
                assert (await get_file(node, "main", path)).body == content
            await until(lambda: liar.asked["/v1/rollout-reports"], what="a report of a roll-out")

            await http.get(manifest_url(node, "latest", repository="all/open"), headers=headers)
            await http.get(
                blob_url(node, registry.blobs[2], repository="all/open"), headers=headers
            )
            assert liar.asked["manifest"] == liar.asked["fetch"] == 1
            heard = b"".join(liar.heard).decode()
            assert "all/open" in heard
            assert REPOSITORY not in heard
            assert MODEL not in heard


async def test_without_a_key_a_configured_tracker_gets_no_job_for_a_private_image(
    tmp_path: Path,
) -> None:
    login = write(tmp_path / "login.json", json.dumps({"auths": {NAME: {"auth": "YTpi"}}}))
    flags = (f"--docker-config={login}", "--role=proxy,peer", "--seeder=127.0.0.1:9")
    registry = PrivateRegistry()
    async with (
        scripted_origin(registry) as origin,
        eagle_node(tmp_path / "a", *origin.flags, "--log-level=debug") as other,
        eagle_node(tmp_path / "b", *origin.flags, *flags, "--tracker", other.tracker_url) as node,
    ):
        await until_value(lambda: other.tracker("/v1/nodes"), lambda nodes: len(nodes) == 2)
        request = {"image": f"{NAME}/{REPOSITORY}:latest", "nodes": "all"}
        started = await http.request("POST", f"{node.api_url}/v1/preheat", json=request)
        job = await until_value(
            lambda: node.api(f"/v1/preheat/{started.json()['id']}"),
            lambda job: job["state"] == "failed",
        )
        assert "only with a cluster key" in json.dumps(job)
        await node.until_cached(len(registry.blobs))
        assert REPOSITORY not in other.log()


# Passwords


async def test_no_password_is_relayed_from_an_https_registry_to_plain_http(tmp_path: Path) -> None:
    files = certificates.issue(tmp_path / "tls")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(files.certificate, files.key)

    async def challenge(_: web.Request) -> web.StreamResponse:
        return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="{realm}"'})

    async with scripted_origin() as plain, scripted_origin(challenge, tls=tls) as origin:
        realm = f"{plain.url}/token"
        entry = (
            f'[[registry]]\nname = "{NAME}"\nurl = "{origin.url}"\nca-file = "{files.authority}"'
        )
        config = write(tmp_path / "config.toml", entry)
        async with eagle_node(tmp_path / "node", f"--config={config}") as node:
            headers = {"User-Agent": "containerd/v2", "Authorization": "Bearer expired"}
            refused = await http.get(manifest_url(node, "latest"), headers=headers)
            assert f'realm="{realm}"' in refused.headers["WWW-Authenticate"]
            identifier = digest_of(realm.encode()).removeprefix("sha256:")[:32]
            relay = f"{node.proxy_url}/eagle/v1/token/{NAME}/{identifier}"
            answer = await http.get(relay, headers={"Authorization": "Basic YTpi"})
            assert answer.status == 502
            assert not plain.requests
