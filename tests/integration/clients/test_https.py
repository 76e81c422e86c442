"""Unmodified clients pull from a private registry with HTTPS_PROXY, and trust the local CA."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import pytest_asyncio

from eagle_node.common.values import digest_of
from tests.support import MIB, write
from tests.support.certificates import issue, trusted_ca
from tests.support.clients import CLIENTS, skopeo
from tests.support.images import MANIFEST_TYPE, Image, files_image, push
from tests.support.netns import network
from tests.support.node import Node, eagle_node
from tests.support.process import CommandFailed, run
from tests.support.pulls import metric, traffic
from tests.support.registry import USER, Registry, docker_registry

pytestmark = pytest.mark.asyncio(loop_scope="module")

NAME = "registry.test"
"""The registry's name in image references; no DNS knows it, only the node."""
BASE = f"https://{NAME}/v2/team/app"


@dataclass
class Proxy:
    """A node that intercepts HTTPS to a private registry with a CA of its own."""

    registry: Registry
    node: Node
    config: Path
    ca: Path
    """The local CA's certificate."""

    @property
    def env(self) -> dict[str, str]:
        """The environment of a client."""
        proxies = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), self.node.proxy_url)
        return proxies | {"NO_PROXY": "", "SSL_CERT_FILE": str(self.ca)}

    async def curl(self, *arguments: str, login: str = USER.login) -> str:
        """What curl prints when it goes through the proxy and trusts the local CA alone."""
        argv = ["curl", "--silent", "--show-error", "--proxy", self.node.proxy_url]
        argv += ["--cacert", str(self.ca), "--header", f"Accept: {MANIFEST_TYPE}"]
        return (await run([*argv, *(["--user", login] if login else []), *arguments])).stdout

    async def status(self, url: str, login: str = USER.login) -> str:
        """The status of a GET."""
        return await self.curl("--output", os.devnull, "-w", "%{http_code}", url, login=login)


@asynccontextmanager
async def intercepting(directory: Path) -> AsyncIterator[Proxy]:
    tls = issue(directory / "tls")
    async with docker_registry(directory / "registry", tls=tls, auth=USER) as registry:
        config = write(directory / "node.toml", registry.table(NAME))
        ca = await trusted_ca(config, directory / "node" / "data")
        async with eagle_node(directory / "node", f"--config={config}") as node:
            yield Proxy(registry, node, config, ca)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def proxy(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Proxy]:
    """One for all tests that leave it as it is."""
    async with intercepting(tmp_path_factory.mktemp("site")) as made:
        yield made


@pytest_asyncio.fixture(loop_scope="module")
async def image(proxy: Proxy, tmp_path: Path) -> Image:
    """A new image in the registry's repository ``team/app``."""
    made = files_image(tmp_path / "image", [MIB, 3 * MIB], seed=tmp_path.name)
    await push(made, proxy.registry, "team/app")
    return made


async def test_clients_pull_with_their_own_credentials(
    proxy: Proxy, image: Image, tmp_path: Path
) -> None:
    """The registry sends each blob to the first client only. Nobody else gets the cached blobs."""
    for name in ("skopeo", "podman", "containerd", "dockerd"):
        async with CLIENTS[name](tmp_path / name, env=proxy.env) as client:
            assert await client.pull(f"{NAME}/team/app:latest", user=USER.login) == image.digest
    assert (await traffic(proxy.node))["served_from"]["cache"] >= 3 * image.size
    for blob in image.blobs:
        url, target = f"{BASE}/blobs/{blob.digest}", tmp_path / blob.digest
        await proxy.curl("--output", str(target), url)
        assert digest_of(target.read_bytes()) == blob.digest
        assert await proxy.status(url, "") == await proxy.status(url, "mallory:guess") == "401"
    requests, sent = await proxy.registry.blob_requests(), await proxy.registry.blob_bytes()
    for blob in image.blobs:
        assert (requests[blob.digest], sent[blob.digest]) == (1, blob.size)
    assert USER.password not in proxy.node.log()


async def test_another_node_gets_a_blob_from_the_swarm(
    proxy: Proxy, image: Image, tmp_path: Path
) -> None:
    blob = image.layers[1]
    await proxy.status(f"{BASE}/blobs/{blob.digest}")
    ca = await trusted_ca(proxy.config, tmp_path / "data")
    async with eagle_node(tmp_path, f"--config={proxy.config}", *proxy.node.pins) as node:
        await replace(proxy, node=node, ca=ca).status(f"{BASE}/blobs/{blob.digest}")
        assert (await traffic(node))["peer_download_bytes"] >= blob.size
    assert (await proxy.registry.blob_requests())[blob.digest] == 1


async def test_a_push_reaches_the_registry(proxy: Proxy, image: Image, tmp_path: Path) -> None:
    copy = ["skopeo", "copy", "--quiet", "--insecure-policy", f"--src-creds={USER.login}"]
    source, target = f"docker://{NAME}/team/app:latest", f"docker://{NAME}/team/other:new"
    await run([*copy, f"--dest-creds={USER.login}", source, target], env=proxy.env)
    await run([*copy, target, f"dir:{tmp_path}/pulled"], env=proxy.env)
    pushed = [each for each in await proxy.registry.accesses() if "/team/other/" in each.path]
    assert {"POST", "PUT"} <= {each.method for each in pushed}
    assert (tmp_path / "pulled" / "manifest.json").exists()


async def test_a_pull_can_be_repeated_while_the_registry_is_down(tmp_path: Path) -> None:
    image = files_image(tmp_path / "image", [MIB])
    tag, blob = f"{BASE}/manifests/latest", f"{BASE}/blobs/{image.config.digest}"
    async with intercepting(tmp_path) as proxy:
        await push(image, proxy.registry, "team/app")
        manifest = await proxy.curl(tag)
        await proxy.status(blob)
        await proxy.registry.process.kill()
        assert await proxy.curl(tag) == manifest
        assert await proxy.status(blob) == "200"
        assert await proxy.status(f"https://{NAME}/v2/") == "502"


async def test_other_hosts_are_tunnelled_untouched(tmp_path: Path) -> None:
    """A client of theirs sees their own certificate; nothing of it is kept."""
    image = files_image(tmp_path / "image", [MIB])
    async with network(["origin", "host"]) as net:
        tls = issue(tmp_path / "tls", net["origin"].address)
        async with (
            docker_registry(tmp_path / "remote", on=net["origin"], tls=tls) as remote,
            eagle_node(tmp_path / "node", on=net["host"]) as node,
        ):
            await push(image, remote, "team/app")
            env = {
                "HTTPS_PROXY": node.proxy_url,
                "NO_PROXY": "",
                "SSL_CERT_FILE": str(tls.authority),
            }
            async with skopeo(tmp_path / "skopeo", namespace=node.namespace, env=env) as client:
                assert await client.pull(f"{remote.address}/team/app:latest") == image.digest
            counters = await traffic(node)
    assert counters["served_bytes"] == counters["registry_bytes"] == 0


async def test_go_clients_show_the_reason_in_the_status_line(proxy: Proxy, tmp_path: Path) -> None:
    async with skopeo(tmp_path / "skopeo", env=proxy.env) as client:
        with pytest.raises(CommandFailed, match=r"host name nowhere\.invalid"):
            await client.pull("nowhere.invalid/team/app:latest")


TRUST = """
for directory in /etc/ssl /usr/local/share/ca-certificates /etc/docker /etc/containers; do
    [ -d $directory ] || continue
    copy={scratch}/$(echo $directory | tr / _)
    cp -a $directory $copy
    mount --bind $copy $directory
done
grep --max-count=3 ^mozilla /etc/ca-certificates.conf >{scratch}/few
mount --bind {scratch}/few /etc/ca-certificates.conf
trust="{python} -m eagle_node ca trust --config {config} --data-dir {data}"
request="curl --silent --show-error --proxy {proxy} --output /dev/null https://{name}/v2/"
[ ! -d /etc/ca-certificates/update.d ] || mount -t tmpfs none /etc/ca-certificates/update.d
before=$(find /etc/docker /etc/containers /usr/local/share/ca-certificates | sort)
if $request; then exit 91; else [ $? = 60 ] || exit 92; fi
$trust
$request
[ ! -d /etc/docker ] || ls /etc/docker/certs.d/{name}/eagle-node-local-ca.crt
EAGLE_NODE_HUB_URL=https://hub.{name} $trust --intercept-host {name} --intercept-host hub.{name}
[ "$(ls /etc/containers/certs.d | grep {name})" = {name} ]
$trust --remove
if $request; then exit 93; else [ $? = 56 ] || exit 94; fi
[ "$before" = "$(find /etc/docker /etc/containers /usr/local/share/ca-certificates | sort)" ]
[ -z "$(find /etc/ssl/certs -name 'eagle-node*' -o -lname '*eagle-node*')" ]
$trust
mkdir {scratch}/kept
cp -a {data}/local-ca.* {scratch}/kept
echo 'data-dir = "kept"' >{scratch}/kept.toml
{python} -m eagle_node uninstall --keep-data --config {scratch}/kept.toml
[ ! -e {scratch}/kept/local-ca.trusted ] || exit 97
$trust --manual
if $request; then exit 95; else [ $? = 60 ] || exit 96; fi
"""
"""In a mount namespace of its own, on copies of the machine's directories, and without what other
packages do when CAs change (Java's key store); with few CAs, since updating takes a while for each.
60: curl(1), the certificate is not trusted. A hub gets no directory, which would make it a registry
for ``mirror check``."""


async def test_trust_is_given_and_taken_back(proxy: Proxy, tmp_path: Path) -> None:
    """By the system's own means: curl trusts the CA in between, and everything is as it was."""
    script = TRUST.format(
        scratch=tmp_path,
        python=sys.executable,
        config=proxy.config,
        data=proxy.node.directory / "data",
        proxy=proxy.node.proxy_url,
        name=NAME,
    )
    await run(["unshare", "--mount", "--propagation", "private", "sh", "-exc", script])


async def test_a_response_with_tls_has_one_first_byte(proxy: Proxy, tmp_path: Path) -> None:
    """For a small new layer the node tries sendfile first, which sends nothing."""
    image = files_image(tmp_path / "image", [3 * MIB // 2], seed=tmp_path.name, cuts_files=True)
    await push(image, proxy.registry, "team/app")
    name = "eagle_proxy_first_byte_seconds_count"
    before = await metric(proxy.node, name)
    assert await proxy.status(f"{BASE}/blobs/{image.layers[-1].digest}") == "200"
    assert await metric(proxy.node, name) == before + 1
