"""Real clients that push through a node: to its mirror, and by its forward proxy."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import KIB, http
from tests.support.clients import Route, dockerd, podman
from tests.support.images import MANIFEST_TYPE, Image, copy_image, files_image
from tests.support.origin import NAME
from tests.support.process import CommandFailed
from tests.support.pulls import manifest_url, traffic
from tests.support.registry import USER
from tests.support.site import site

LOGIN = f"--dest-creds={USER.login}"
ACCEPT = {"Accept": f"{MANIFEST_TYPE}, application/vnd.docker.distribution.manifest.v2+json"}


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return files_image(tmp_path / "image", [300 * KIB, 20 * KIB])


async def test_skopeo_pushes_to_the_mirror(tmp_path: Path, image: Image) -> None:
    """The registry comes in the path; a second repository is filled without a second upload."""
    async with site(tmp_path) as here:
        node = await here.node("node")
        at = f"docker://{node.proxy_address}/{NAME}"
        await copy_image(image.source, f"{at}/team/app:v1")
        await copy_image(f"{at}/team/app:v1", f"{at}/team/copy:v1")
        url = manifest_url(node, "v1", repository="team/copy")
        await http.download(url, digest=image.digest, headers=ACCEPT)
        answered = {(each.method, each.status) for each in await here.registry.accesses()}
        assert answered >= {("PATCH", 202), ("PUT", 201)}


async def test_a_private_push_to_the_mirror_fails_with_a_remedy(
    tmp_path: Path, image: Image
) -> None:
    """Clients send a mirror no password; what they print names the registry and HTTPS_PROXY.

    So does a pull. Clients that name the registry by ``ns`` get its own challenge.
    """
    async with site(tmp_path, auth=USER) as here:
        node = await here.node("node")
        with pytest.raises(
            CommandFailed, match=f"use {NAME} itself, with this node as HTTPS_PROXY"
        ):
            await copy_image(image.source, f"docker://{node.proxy_address}/{NAME}/a/b:v1", LOGIN)
        for method, path in (
            ("POST", "blobs/uploads/"),
            ("GET", "manifests/v1"),
            ("HEAD", "manifests/v1"),
            ("GET", "tags/list"),
        ):
            by_path = await http.request(method, f"{node.proxy_url}/v2/{NAME}/a/b/{path}")
            by_ns = await http.request(method, f"{node.proxy_url}/v2/a/b/{path}?ns={NAME}")
            assert by_path.status == by_ns.status == 401
            assert "HTTPS_PROXY" in by_path.headers["WWW-Authenticate"]
            assert by_ns.headers["WWW-Authenticate"] == 'Basic realm="tests"'
        assert USER.password not in node.log()


async def test_clients_push_to_a_private_registry_by_the_proxy(
    tmp_path: Path, image: Image
) -> None:
    """skopeo, podman and dockerd, each with its own credentials; the node sends none of its own.

    Go's clients use no proxy for loopback addresses, so the registry is a host of its own.
    """
    async with site(tmp_path, image=image, hosts=["host"], auth=USER) as here:
        at, url = here.registry.address, here.registry.url
        here.flags = (f"--registry={at}={url}", "--log-level=debug")
        node = await here.node("host")
        env = {"HTTP_PROXY": node.proxy_url, "HTTPS_PROXY": node.proxy_url, "NO_PROXY": ""}
        inside, reference = node.namespace, f"{at}/team/app:latest"
        await copy_image(image.source, f"docker://{at}/skopeo:v1", LOGIN, namespace=inside, env=env)
        for name, start in (("podman", podman), ("docker", dockerd)):
            async with start(tmp_path / name, Route(name=at), namespace=inside, env=env) as client:
                await client.pull(reference, user=USER.login)
                await client.push(reference, f"{at}/{name}:v1", user=USER.login)
        headers = ACCEPT | {"Authorization": USER.header}
        for name in ("skopeo", "podman", "docker"):
            got = await http.get(f"{url}/v2/{name}/manifests/v1", headers=headers, namespace=inside)
            assert all(layer.digest in got.text for layer in image.layers)
        assert (await traffic(node))["served_bytes"] >= 2 * image.size, "they pulled by the node"
        agents = {each.agent.split("/")[0] for each in await here.registry.accesses()}
        assert {"docker", "containers"} <= agents
        assert USER.password not in node.log()
