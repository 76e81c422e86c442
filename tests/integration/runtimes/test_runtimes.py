"""Real runtimes after install, with a stopped node, and after uninstall."""

from __future__ import annotations

import json
import os
import platform
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from eagle_node.common.values import digest_of
from eagle_node.registry.responses import OCI_INDEX
from eagle_node.runtimes.clients import docker_info
from tests.integration.content.documents import OCI_CONFIG, SIGNATURE, artifact, entry, index
from tests.integration.runtimes.host import Host, containerd_config, host
from tests.support.certificates import issue
from tests.support.go_program import CONTAINERDS, DOCKERD, containerd
from tests.support.images import ARCHITECTURES, Image, files_image, push
from tests.support.netns import network
from tests.support.node import EAGLE_NODE, Node, eagle_node
from tests.support.origin import NAME
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, traffic
from tests.support.registry import Registry, docker_registry
from tests.support.site import Site, site
from tests.support.waiting import until

APP = f"{NAME}/{REPOSITORY}"
PRIVATE = "priv.example:5443"
TABLE = '[plugins."io.containerd.grpc.v1.cri"'
LAYOUTS: dict[str, tuple[str, list[str]]] = {
    "default": ("docker/certs.d", []),
    "list": (
        "docker/certs.d",
        [f'{TABLE}.registry]\nconfig_path = "/etc/containerd/certs.d:/etc/docker/certs.d"\n'],
    ),
    "merged": (
        "site/certs",
        [
            f'{TABLE}.registry]\nconfig_path = "/etc/site/certs"\n',
            f"{TABLE}]\nmax_concurrent_downloads = 5\n",
        ],
    ),
}
"""Where the registry's directory is, and imported files, in the order in which they are read."""


@pytest.fixture
def images(tmp_path: Path) -> list[Image]:
    return [files_image(tmp_path / seed, [1 << 20], seed=seed) for seed in "abc"]


async def push_all(images: list[Image], registry: Registry, repository: str = REPOSITORY) -> None:
    """The tags are 0, 1 and 2."""
    for number, image in enumerate(images):
        await push(image, registry, repository, str(number))


@pytest.fixture
async def here(tmp_path: Path, images: list[Image]) -> AsyncIterator[Site[Registry]]:
    async with site(tmp_path) as made:
        await push_all(images, made.registry)
        yield made


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Host]:
    async with host(tmp_path / "host") as made:
        made.write("containerd/config.toml", containerd_config(made))
        yield made


async def assert_mirrored(image: Image, node: Node, registry: Registry) -> None:
    """The node has served ``image``, and the registry has sent it once and nothing else."""
    assert (await traffic(node))["served_bytes"] >= image.size
    assert await registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}


async def test_containerd_uses_the_node_and_falls_back(
    here: Site[Registry], machine: Host, images: list[Image]
) -> None:
    node = await here.node("node")
    machine.write(f"containerd/certs.d/{NAME}/hosts.toml", f'server = "{here.registry.url}"\n')
    before = machine.tree()
    flags = ("--registry", NAME, "--runtime", "containerd", "--proxy", node.proxy_url)
    async with machine.containerd() as process:
        assert "systemctl restart containerd" in await machine.mirror("install", *flags)
        output = await machine.failing("check", *flags)
        assert "started before /etc/containerd/config.toml was last changed" in output
        assert f"images of {NAME} are pulled from the registry itself" in output
        await process.terminate()
    async with machine.containerd():
        output = await machine.mirror("check", *flags)
        assert f"images of {NAME} are pulled through the node (CRI)" in output
        assert f"the node reaches {NAME}" in output
        await machine.kubelet_pull(f"{APP}:0")
        await assert_mirrored(images[0], node, here.registry)
        assert f"the node gets {APP}:0 from the registry" in await machine.mirror("check", *flags)
        await node.kill()
        await machine.kubelet_pull(f"{APP}:1")
        assert "no node answers at" in await machine.failing("check", *flags)
    await machine.mirror("uninstall", "--runtime", "containerd")
    assert machine.tree() == before


@pytest.mark.slow
async def test_containerd_mirrors_all_registries_by_default(
    here: Site[Registry], machine: Host, images: list[Image]
) -> None:
    node = await here.node("node")
    flags = ("--runtime", "containerd", "--proxy", node.proxy_url)
    await machine.mirror("install", *flags)
    async with machine.containerd():
        output = await machine.mirror("check", *flags)
        assert "images of any registry are pulled through the node (CRI)" in output
        await machine.kubelet_pull(f"{APP}:0")
    await assert_mirrored(images[0], node, here.registry)


@pytest.mark.slow
async def test_containerd_without_cri_is_checked_with_ctr(tmp_path: Path, machine: Host) -> None:
    off = 'disabled_plugins = ["io.containerd.grpc.v1.cri"]\n'
    machine.write("containerd/config.toml", off + containerd_config(machine))
    async with eagle_node(tmp_path / "node") as node, machine.containerd():
        flags = ("--runtime", "containerd", "--proxy", node.proxy_url)
        assert "switches CRI off" in await machine.mirror("install", *flags)
        output = await machine.mirror("check", *flags)
    assert "images of any registry are pulled through the node (ctr --hosts-dir" in output


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("version", CONTAINERDS)
async def test_a_registry_with_a_private_ca_works_with_and_without_the_node(
    tmp_path: Path, machine: Host, images: list[Image], version: str, layout: str
) -> None:
    """With containerd 1.7 and 2.x, built from Go modules."""
    machine.env["PATH"] = f"{containerd(version)}:/usr/sbin:/usr/bin:/sbin:/bin"
    (certs, imports), tls = LAYOUTS[layout], issue(tmp_path / "tls", "127.0.0.1")
    text = f'imports = ["conf.d/*.toml"]\n{containerd_config(machine)}\n'
    machine.write("containerd/config.toml", text)
    for number, part in enumerate(imports):
        machine.write(f"containerd/conf.d/{number}.toml", "version = 2\n" + part)
    settings = machine.write("eagle-node/config.toml", "")
    async with (
        docker_registry(tmp_path / "registry", tls=tls) as registry,
        eagle_node(tmp_path / "node", "--config", str(settings)) as node,
    ):
        await push_all(images, registry)
        hosts = f'server = "{registry.url}"\nca = "{tls.authority}"\n'
        machine.write(f"{certs}/{PRIVATE}/hosts.toml", hosts)
        before, flags = machine.tree(), ("--runtime", "containerd", "--proxy")
        await machine.mirror("install", *flags, node.proxy_url)
        assert str(tls.authority) in (settings.parent / "conf.d/20-runtimes.toml").read_text()
        await node.restart()
        await machine.mirror("install", *flags, node.proxy_url)
        async with machine.containerd():
            output = await machine.mirror("check", *flags, node.proxy_url)
            assert f"images of {PRIVATE} are pulled through the node (CRI)" in output
            assert f"the node reaches {PRIVATE}" in output
            await machine.kubelet_pull(f"{PRIVATE}/{REPOSITORY}:0")
            await assert_mirrored(images[0], node, registry)
            await node.kill()
            await machine.kubelet_pull(f"{PRIVATE}/{REPOSITORY}:1")
    await machine.mirror("uninstall", "--runtime", "containerd")
    assert machine.tree() == before


async def test_podman_and_skopeo_use_the_node_and_fall_back(
    here: Site[Registry], machine: Host, images: list[Image]
) -> None:
    address = here.registry.address
    node = await here.enter(
        eagle_node(here.directory / "a", "--registry", f"{address}=http://{address}")
    )
    table = f'[[registry]]\nprefix = "{NAME}"\nlocation = "{address}"\ninsecure = true'
    machine.write("containers/registries.conf", f"# ours\n{table}")
    before = machine.tree()
    flags = ("--runtime", "podman", "--registry", NAME, "--proxy", node.proxy_url)
    assert "does not pull through the node" in await machine.failing("check", *flags)
    await machine.mirror("install", *flags)
    output = await machine.mirror("check", *flags)
    assert f"images of {NAME} are pulled through the node (podman)" in output
    machine.env["CONTAINERS_STORAGE_CONF"] += ".missing"
    assert "podman does not work for this user" in await machine.mirror("check", *flags)
    machine.env["CONTAINERS_STORAGE_CONF"] = str(machine.directory / "storage.conf")
    await machine.run("podman", "pull", "--quiet", f"{APP}:0")
    await assert_mirrored(images[0], node, here.registry)
    assert await machine.skopeo_digest(f"{APP}:1") == images[1].digest
    await node.kill()
    await machine.run("podman", "pull", "--quiet", f"{APP}:1")
    await machine.mirror("uninstall", "--runtime", "crio")
    assert machine.tree() == before
    assert await machine.skopeo_digest(f"{APP}:0") == images[0].digest


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        'location = "{address}"\ninsecure = true\nmirror-by-digest-only = true',
        'location = "{name}"\nblocked = true\n[[registry.mirror]]\nlocation = "{address}"\n'
        'insecure = true\npull-from-mirror = "digest-only"',
    ],
    ids=["all mirrors", "the mirror of a blocked registry"],
)
async def test_a_table_that_allows_mirrors_only_by_digest_is_named_and_no_error(
    here: Site[Registry], machine: Host, images: list[Image], setting: str
) -> None:
    address = here.registry.address
    node = await here.enter(
        eagle_node(here.directory / "a", "--registry", f"{address}=http://{address}")
    )
    table = f'[[registry]]\nprefix = "{NAME}"\n{setting.format(address=address, name=NAME)}'
    machine.write("containers/registries.conf", table)
    flags = ("--runtime", "podman", "--registry", NAME, "--proxy", node.proxy_url)
    for action in ("install", "check"):
        output = await machine.mirror(action, *flags)
        assert f"pulls from {NAME} do not use the node, except by digest" in output
    await machine.run("podman", "pull", "--quiet", f"{APP}@{images[0].digest}")
    await assert_mirrored(images[0], node, here.registry)


async def test_apptainer_does_not_need_the_node_that_podman_uses(
    here: Site[Registry], machine: Host, images: list[Image]
) -> None:
    """It was installed after the mirror, which ``check`` notices."""
    address = here.registry.address
    app = f"{address}/{REPOSITORY}"
    node = await here.node("a", "--registry", f"{address}=http://{address}")
    table = f'[[registry]]\nlocation = "{address}"\ninsecure = true\n'
    machine.write("containers/registries.conf", table)
    flags = ("--runtime", "podman", "--registry", address, "--proxy", node.proxy_url)
    if not shutil.which("apptainer"):
        await machine.mirror("install", *flags)
        machine.write("apptainer/apptainer.conf", "")
        assert "apptainer cannot pull without" in await machine.mirror("check", *flags)
    assert "apptainer reads these files too" in await machine.mirror("install", *flags)
    assert "apptainer cannot" not in await machine.mirror("check", *flags)
    await machine.run("podman", "pull", "--quiet", f"{app}:0")
    await assert_mirrored(images[0], node, here.registry)
    await node.kill()
    await machine.run("podman", "pull", "--quiet", f"{app}@{images[1].digest}")
    if not shutil.which("apptainer"):
        pytest.skip("the rest needs apptainer, which Debian 12 does not have")
    sandbox = str(machine.directory / "sandbox")
    await machine.run("apptainer", "build", "--sandbox", sandbox, f"docker://{app}:2")


@pytest.mark.slow
async def test_the_library_of_crio_reads_the_drop_in_for_well_known_registries(
    here: Site[Registry], machine: Host, images: list[Image]
) -> None:
    route = f"ghcr.io={here.registry.url}"
    node = await here.enter(eagle_node(here.directory / "a", "--registry", route))
    await machine.mirror("install", "--runtime", "crio", "--proxy", node.proxy_url)
    assert await machine.skopeo_digest(f"ghcr.io/{REPOSITORY}:0") == images[0].digest
    assert (await traffic(node))["served_bytes"] > 0


async def sign(image: Image, registry: Registry) -> None:
    """Push a sigstore attachment, as cosign does."""
    payload = ("application/vnd.dev.cosign.simplesigning.v1+json", b'{"critical": {}}')
    attachment = artifact(SIGNATURE, OCI_CONFIG, payload)
    await attachment.push(registry, REPOSITORY, f"{image.digest.replace(':', '-')}.sig")


async def copied_signatures(machine: Host, tag: str) -> int:
    """Copy an image with skopeo; the number of its signatures."""
    target = machine.directory / "copy"
    await machine.run("skopeo", "copy", f"docker://{APP}:{tag}", f"dir:{target}")
    return len(list(target.glob("signature-*")))


async def test_skopeo_gets_the_same_signatures_with_the_mirror(
    here: Site[Registry], machine: Host, images: list[Image]
) -> None:
    """A sigstore attachment comes through the node. A lookaside store keeps the node out."""

    await sign(images[0], here.registry)
    node = await here.node("a")
    flags = ("--runtime", "podman", "--proxy", node.proxy_url, "--registry", NAME)
    await machine.mirror("install", *flags)
    settings = machine.write(
        "containers/registries.d/site.yaml",
        f"docker:\n  {APP}:\n    use-sigstore-attachments: true",
    )
    assert "it finds no signatures through the node" in await machine.failing("check", *flags)
    assert await copied_signatures(machine, "0") == 0
    await machine.mirror("install", *flags)
    assert await copied_signatures(machine, "0") == 1
    settings.write_text(f"docker:\n  {NAME}:\n    use-sigstore-attachments: true")
    await machine.mirror("install", *flags)
    assert f"images of {NAME} are pulled through the node" in await machine.mirror("check", *flags)
    assert not any("mirror-check" in str(each) for each in await here.registry.accesses())
    settings.write_text(f"docker:\n  {APP}:\n    lookaside: https://signatures.example")
    assert "are in a lookaside store" in await machine.mirror("install", *flags)
    assert "does not pull through the node" in await machine.mirror("show", *flags[:4])


@pytest.mark.parametrize("way", ["preheat", "keep"])
async def test_a_cached_image_has_its_signatures_in_an_outage(
    here: Site[Registry], machine: Host, images: list[Image], way: str
) -> None:
    """skopeo asks for those of its platform's manifest, and needs a 404 if there are none."""
    await sign(images[0], here.registry)
    await push_attested(images[0], here.registry, "signed")
    names = [f"{APP}:signed", f"{APP}:1"]
    node = await here.node("a", *(f"--keep={name}" for name in names if way == "keep"))
    for name in names if way == "preheat" else ():
        await run([*EAGLE_NODE, "preheat", name, "--api", node.api_url])
    await node.until_status(lambda now: all(each["state"] == "kept" for each in now["kept"]))
    await here.registry.process.kill()
    await node.restart()  # it forgets the answers that are still fresh
    settings = f"docker:\n  {APP}:\n    use-sigstore-attachments: true"
    machine.write("containers/registries.d/site.yaml", settings)
    flags = ("--runtime", "podman", "--proxy", node.proxy_url, "--registry", NAME)
    await machine.mirror("install", *flags)
    assert await copied_signatures(machine, "signed") == 1
    assert await copied_signatures(machine, "1") == 0


async def test_docker_uses_the_node_and_falls_back(tmp_path: Path, images: list[Image]) -> None:
    """Docker Hub is a local registry on port 443 in a network namespace."""

    async def check_output() -> str:
        with suppress(CommandFailed):
            return await machine.mirror("check", *flags)
        return ""

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        net = (await enter(network(["host"])))["host"]
        tls = issue(tmp_path / "tls", "127.0.0.1", "registry-1.docker.io")
        hub = await enter(
            docker_registry(tmp_path / "hub", port=443, tls=tls, namespace=net.namespace)
        )
        await push_all(images, hub, "library/app")
        (config := tmp_path / "node.toml").write_text(hub.table("docker.io"))
        node = await enter(eagle_node(tmp_path / "node", "--config", str(config), on=net))
        machine = await enter(host(tmp_path / "host", namespace=net.namespace))
        machine.write("hosts", "127.0.0.1 localhost registry-1.docker.io\n")
        machine.write("docker/daemon.json", '{"debug":false,\n "log-level": "warn"}')
        before, flags = machine.tree(), ("--runtime", "docker", "--proxy", node.proxy_url)
        env = {"SSL_CERT_FILE": str(tls.authority), "NO_PROXY": "*"}
        process, docker = await enter(machine.dockerd(env))

        assert "does not pull through the node" in await machine.failing("check", *flags)
        assert "systemctl reload docker" in await machine.mirror("install", *flags)
        output = await machine.failing("check", *flags)
        assert "dockerd has not read /etc/docker/daemon.json since it was changed" in output
        os.kill(process.pid, signal.SIGHUP)
        output = await until(check_output, what="dockerd to reload", timeout=60)
        assert "images of docker.io are pulled through the node (dockerd)" in output
        assert await docker.pull("library/app:0") == images[0].digest
        await assert_mirrored(images[0], node, hub)
        await node.kill()
        assert await docker.pull("library/app:1") == images[1].digest
        output = await machine.mirror("uninstall", "--runtime", "docker")
        assert "docker was reloaded" in output
        assert "systemctl" not in output
        assert not (await docker_info(machine.env))["RegistryConfig"]["Mirrors"]
        after = machine.tree()
        after.pop("docker/key.json", None)  # older releases of dockerd make it at their first start
        assert after == before
        assert await docker.pull("library/app:2") == images[2].digest


async def test_the_flags_of_a_running_dockerd_count(machine: Host) -> None:
    """Its service may have them from any file."""
    machine.write("docker/daemon.json", "{}")
    machine.write("docker/other.json", "{}")
    async with machine.dockerd({}, "--registry-mirror", "https://mirror.example"):
        output = await machine.failing("install", "--runtime", "docker")
        assert "the running dockerd has --registry-mirror as a flag" in output
    async with machine.dockerd({}, config="/etc/docker/other.json"):
        del machine.env["DOCKER_HOST"]  # the daemon's own flag names its socket
        await machine.mirror("install", "--runtime", "docker")
        output = await machine.failing("check", "--runtime", "docker")
        assert "dockerd reads /etc/docker/other.json, and not /etc/docker/daemon.json" in output


async def test_a_dockerd_with_another_file_needs_its_hosts_file_too(
    here: Site[Registry], machine: Host
) -> None:
    node = await here.node("node", f"--registry=docker.io={here.registry.url}")
    flags = ("--runtime", "docker", "--proxy", node.proxy_url)
    machine.write("docker/other.json", json.dumps({"registry-mirrors": [node.proxy_url]}))
    async with machine.dockerd({}, config="/etc/docker/other.json"):
        output = await machine.mirror("check", *flags)
        assert "are pulled through the node" in output
        assert "Docker 28 and later need it" in output
        machine.write("docker/certs.d/docker.io/hosts.toml", f'[host."{node.proxy_url}"]\n')
        assert "Docker 28 and later need it" not in await machine.mirror("check", *flags)


async def test_a_containerd_with_another_file_is_judged_by_its_pulls(
    here: Site[Registry], machine: Host
) -> None:
    """As in k0s, which also has a socket of its own."""
    node = await here.node("node")
    flags = ("--registry", NAME, "--runtime", "containerd", "--proxy", node.proxy_url)
    other = "/etc/k0s/containerd.toml"
    named = f"containerd reads {other}, and not /etc/containerd/config.toml"
    del machine.env["CONTAINERD_ADDRESS"]
    machine.write("k0s/containerd.toml", containerd_config(machine))
    async with machine.containerd(other):
        assert named in await machine.mirror("install", *flags)
        assert named in await machine.failing("check", *flags)
    await machine.mirror("uninstall", "--runtime", "containerd")
    machine.write(f"k0s/certs.d/{NAME}/hosts.toml", f'[host."{node.proxy_url}"]\n')
    setting = f'\n{TABLE}.registry]\nconfig_path = "/etc/k0s/certs.d"\n'
    machine.write("k0s/containerd.toml", containerd_config(machine) + setting)
    async with machine.containerd(other):
        assert f"{NAME} are pulled through the node" in await machine.mirror("check", *flags)


async def test_check_names_the_proxy_that_a_runtime_has_and_the_node_lacks(
    here: Site[Registry], machine: Host
) -> None:
    """The host has no image of Docker Hub yet."""
    node = await here.enter(eagle_node(here.directory / "a", "--registry=docker.io=http://[::1]:9"))
    flags = ("--runtime", "podman", "--proxy", node.proxy_url)
    await machine.mirror("install", *flags)
    assert "cannot pull from docker.io" not in await machine.mirror("check", *flags)
    machine.write("environment", "HTTPS_PROXY=http://proxy.example:3128\n")
    output = await machine.mirror("check", *flags)
    assert "cannot pull from docker.io" in output
    assert "/etc/environment gives podman a proxy" in output


def use_docker_29(
    machine: Host, settings: dict[str, object], *, has_containerd_store: bool
) -> None:
    """It is built from its Go module."""
    programs = f"{DOCKERD.directory()}:{containerd(max(CONTAINERDS))}"
    machine.env["PATH"] = f"{programs}:/usr/sbin:/usr/bin:/sbin:/bin"
    features = {"containerd-snapshotter": has_containerd_store}
    document = {"features": features, "userland-proxy": False, **settings}
    machine.write("docker/daemon.json", json.dumps(document))


async def push_attested(image: Image, registry: Registry, tag: str) -> str:
    """Push an index with ``image`` and its attestation, as official images have; its digest."""
    kind = "application/vnd.in-toto+json"
    attestation = artifact(kind, OCI_CONFIG, (kind, b'{"_type": "Statement"}'))
    await attestation.push(registry, REPOSITORY)
    notes = {"vnd.docker.reference.type": "attestation-manifest"}
    notes["vnd.docker.reference.digest"] = image.digest
    host_platform = {"os": "linux", "architecture": ARCHITECTURES[platform.machine()]}
    own = image.manifest.to_json() | {"platform": host_platform}
    document = index(OCI_INDEX, own, entry(attestation, "unknown", annotations=notes))
    await document.push(registry, REPOSITORY, tag)
    return digest_of(document.body)


@pytest.mark.slow
@pytest.mark.parametrize("has_containerd_store", [True, False])
async def test_docker_29_needs_no_docker_hub_beside_the_node_or_its_other_mirror(
    here: Site[Registry], machine: Host, images: list[Image], has_containerd_store: bool
) -> None:
    """Docker Hub cannot be reached from a test."""
    settings: dict[str, object] = {"registry-mirrors": [here.registry.url]}
    use_docker_29(machine, settings, has_containerd_store=has_containerd_store)
    route = f"docker.io={here.registry.url}"
    node = await here.enter(eagle_node(here.directory / "a", "--registry", route))
    flags = ("--runtime", "docker", "--proxy", node.proxy_url)
    await machine.mirror("install", *flags)
    attested = await push_attested(images[0], here.registry, "attested")
    async with machine.dockerd({}) as (_, docker):
        assert "outdated" not in await machine.mirror("check", *flags)
        assert await docker.pull(f"{REPOSITORY}:attested") == attested
        assert (await traffic(node))["served_bytes"] >= images[0].size
        await node.kill()
        assert await docker.pull(f"{REPOSITORY}:1") == images[1].digest
        await machine.mirror("uninstall", "--runtime", "docker")
        mirrors = (await docker_info(machine.env))["RegistryConfig"]["Mirrors"]
        assert mirrors == [f"{here.registry.url}/"]


@pytest.mark.slow
@pytest.mark.parametrize("has_containerd_store", [True, False])
async def test_check_knows_whether_docker_reads_a_hosts_file(
    here: Site[Registry], machine: Host, images: list[Image], has_containerd_store: bool
) -> None:
    """The file is that of docs/runtimes.md."""
    use_docker_29(machine, {}, has_containerd_store=has_containerd_store)
    node = await here.node("a")
    flags = ("--runtime", "docker", "--proxy", node.proxy_url)
    await machine.mirror("install", *flags)
    async with machine.dockerd({}) as (_, docker):
        output = await machine.mirror("check", *flags, "--registry", NAME)
        assert f"images of {NAME} bypass the node" in output
        assert ("write a hosts.toml" in output) == has_containerd_store
        hosts = f'[host."{node.proxy_url}"]\ncapabilities = ["pull", "resolve"]\n'
        machine.write(f"docker/certs.d/{NAME}/hosts.toml", hosts)
        output = await machine.mirror("check", *flags, "--registry", NAME)
        assert ("bypass the node" not in output) == has_containerd_store
        if has_containerd_store:
            assert f"images of {NAME} are pulled through the node (dockerd)" in output
            assert await docker.pull(f"{APP}:0") == images[0].digest
            await assert_mirrored(images[0], node, here.registry)


async def test_a_read_only_etc_is_left_alone(machine: Host) -> None:
    machine.write("docker/daemon.json", "{}")
    before = machine.tree()
    bind = 'mount --bind "$0" /etc && mount -o remount,bind,ro /etc && exec "$@"'
    argv = ["unshare", "--mount", "--propagation", "private", "sh", "-c", bind, str(machine.etc)]
    with pytest.raises(CommandFailed, match=r"status 1[^$]*Read-only file system.*--root"):
        await run([*argv, *EAGLE_NODE, "mirror", "install", "--runtime", "docker"], env=machine.env)
    assert machine.tree() == before
