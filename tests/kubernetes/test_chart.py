"""The chart with the packaged image, on three hosts.

Tests that only need a running release share one. The hosts have no pods of other tests.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
import pytest_asyncio
import yaml

from eagle_node import __version__
from eagle_node.common.values import digest_of
from tests.chart.manifests import CHART, EXAMPLE
from tests.kubernetes.cluster import (
    HOSTS,
    PRIVATE,
    PUBLIC,
    Cluster,
    Document,
    conditions,
    kubernetes,
)
from tests.kubernetes.release import NAME, REPOSITORY, App, Release, eventually
from tests.kubernetes.tools import IMAGE, obstacle
from tests.support import GIB, MIB, http, write
from tests.support.hub import TOKEN, Hub, running_hub
from tests.support.images import copy_image
from tests.support.layers import random_bytes
from tests.support.process import CommandFailed, run
from tests.support.pulls import PROBE_SIZE
from tests.support.registry import USER

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(obstacle()), reason=f"no cluster here: {obstacle()}"),
]
shared = partial(pytest_asyncio.fixture, loop_scope="module")

FIRST = HOSTS[:3]
ZONE = "topology.kubernetes.io/zone"
ZONES = 2
"""Of the first hosts. Each zone probes an origin at the first pull after the nodes have started."""
GPU = {"example.com/gpu": "true"}
TAINT = yaml.safe_load((CHART / "values.yaml").read_text())["startupTaint"]["key"]
MIRROR = "eagle-node/Mirror"
KEPT = "eagle-node/Kept"
ALL_AT_ONCE = {"updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}}}
MODEL = "org/model"
WEIGHTS = random_bytes(4 * MIB)
ONE_COPY = pytest.approx(1, abs=0.1)


@shared(scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """host1 and host2 are in zone a, and host3 is in zone b and has a GPU."""
    async with kubernetes(tmp_path_factory.mktemp("cluster")) as made, AsyncExitStack() as stack:
        await _push_packaged(made, f"oci-archive:{IMAGE}", __version__)
        labels = [{ZONE: "a"}, {ZONE: "a"}, {ZONE: "b", **GPU}]
        for name, own in zip(FIRST, labels, strict=True):
            await stack.enter_async_context(made.host(name, labels=own))
        await made.tool("kubectl", "create", "namespace", NAME)
        for namespace in (NAME, "default"):
            await made.tool(
                *("kubectl", "create", "secret", "docker-registry", "login", "-n", namespace),
                f"--docker-server={PRIVATE}",
                f"--docker-username={USER.user}",
                f"--docker-password={USER.password}",
            )
        yield made


@shared
async def release(cluster: Cluster) -> AsyncIterator[Release]:
    """Installed or not. The test's pods are removed afterwards."""
    yield Release(cluster)
    await cluster.tool("kubectl", "delete", "deployments,pods", "--all", "--wait=false")


@shared(scope="class")
async def defaults(cluster: Cluster) -> AsyncIterator[None]:
    await Release(cluster).install({})
    yield
    await Release(cluster).helm("uninstall", "--wait")


@shared(scope="class")
async def hub(cluster: Cluster) -> AsyncIterator[Hub]:
    """It has a gated model, and the release's namespace has the token for it."""
    async with running_hub(on=cluster.net["public"]) as made:
        made.commit(MODEL, {"model.safetensors": WEIGHTS, "other.bin": b"other"}, access="gated")
        token = f"--from-literal=token={TOKEN}"
        await Release(cluster).kubectl("create", "secret", "generic", "hub", token)
        yield made


@shared(scope="class")
async def kept(cluster: Cluster, hub: Hub) -> AsyncIterator[dict[str, App]]:
    """A release with all features. Returns the images of ``keep``."""
    release = Release(cluster)
    apps = {
        "all": await release.app("all"),
        "gpu": await release.app("gpu", registry=PRIVATE),
    }
    await release.install(
        {
            "keep": [
                {"name": apps["all"].reference},
                {"name": f"hf://{MODEL}", "include": ["*.safetensors"], "tokenSecret": "hub"},
                {"name": apps["gpu"].reference, "nodeSelector": GPU, "pullSecrets": ["login"]},
                {
                    "name": f"{PUBLIC}/missing:1",
                    "nodeSelector": {"kubernetes.io/hostname": "host2"},
                },
            ],
            "preheat": {"pullSecrets": ["absent", "login"]},
            "startupTaint": {"enabled": True, "replicas": 1, "timeoutSeconds": 3600},
            "models": {"enabled": True},
            "metrics": {"enabled": True, "dashboard": {"enabled": True}},
            "podLabels": {"team": "platform"},
            "extraEnv": [{"name": "EAGLE_NODE_RACK", "value": "seven"}],
            "config": {"page-cache-ttl": 1, "hub-url": hub.url},
        }
    )
    yield apps
    await release.helm("uninstall", "--wait")


async def _push_packaged(cluster: Cluster, source: str, tag: str) -> None:
    registry = cluster.registries[PUBLIC]
    target = f"docker://{registry.address}/eagle-node:{tag}"
    await copy_image(source, target, namespace=registry.namespace)


async def _taints(cluster: Cluster, host: str) -> list[str]:
    spec = (await cluster.get(f"/api/v1/nodes/{host}"))["spec"]
    return [each["key"] for each in spec.get("taints", ())]


async def _reasons(cluster: Cluster) -> list[str]:
    """Reason and message of each warning about the tests' pods."""
    found = await cluster.get("/api/v1/namespaces/default/events?fieldSelector=type=Warning")
    return [f"{each['reason']}: {each['message']}" for each in found["items"]]


async def _assert_one_copy(release: Release, name: str, *, probes: int = ZONES) -> None:
    app = await release.app(name)
    await app.run(len(FIRST))
    assert await app.copies(probes=probes) == ONE_COPY


def _runtime_files(cluster: Cluster) -> list[object]:
    return [host.runtime_files() for host in cluster.hosts.values()]


@pytest.mark.usefixtures("defaults")
class TestDefaults:
    async def test_a_cold_image_on_three_hosts_costs_one_copy(self, release: Release) -> None:
        """The registry's CA is only in the hosts' system stores."""
        await _assert_one_copy(release, "cold")
        await _assert_one_copy(release, "second", probes=0)

    async def test_nodes_have_the_zones_of_their_hosts(self, release: Release) -> None:
        zones = [(await release.status(host))["node"]["zone"] for host in FIRST]
        assert zones == ["a", "a", "b"]

    async def test_a_private_image_is_shared_with_pods_that_have_the_secret(
        self, release: Release
    ) -> None:
        app = await release.app("private", registry=PRIVATE)
        await app.run(len(FIRST), imagePullSecrets=[{"name": "login"}])
        assert await app.copies(probes=ZONES) == ONE_COPY

    async def test_commands_in_the_pod_judge_the_running_node(self, release: Release) -> None:
        """kubectl does not have to choose a container either."""
        await release.until_condition(MIRROR, {"host1": "True"})
        assert "are pulled through the node" in await release.execute("host1", "mirror", "check")
        assert "any user" not in await release.execute("host1", "mirror", "check")
        assert not json.loads(await release.execute("host1", "status", "--json"))["restricted"]
        namespace = release.cluster.net["host1"].namespace
        assert (await http.get("http://127.0.0.1:32/v2/", namespace=namespace)).status == 200
        refusal = await http.get("http://127.0.0.1:14303/v1/images", namespace=namespace)
        assert refusal.status == 403
        only = "--only-configured-registries"  # Docker Hub is out of reach
        assert "/run/eagle-node/config.toml is read" in await release.execute(
            "host1", "doctor", "--all", only
        )
        said = await release.cluster.tool(
            "sh", "-c", f"kubectl -n {NAME} exec daemonset/{NAME} -- eagle-node version 2>&1"
        )
        assert re.fullmatch(rf"eagle-node {re.escape(__version__)}(\+\d+\.g[0-9a-f]+)?\n", said)

    async def test_the_node_has_no_token_and_its_helpers_change_no_host(
        self, release: Release
    ) -> None:
        node, _ = (await release.pods())["host1"]["spec"]["containers"]
        assert {"token", "socket"}.isdisjoint(each["name"] for each in node["volumeMounts"])
        account = f"--as=system:serviceaccount:{NAME}:{NAME}"
        listed = await release.kubectl("auth", "can-i", "--list", "--no-headers", account)
        rights = re.findall(r"^(?!selfsubject)(\S+) .*\[(.*)\]$", listed, re.MULTILINE)
        assert dict(rights) == {"nodes": "get", "pods/status": "get patch"}

    async def test_pulls_are_shared_while_the_clusters_dns_is_down(self, release: Release) -> None:
        await release.cluster.stop_dns()
        try:
            await _assert_one_copy(release, "no-dns")
        finally:
            await release.cluster.start_dns()

    async def test_a_host_whose_containerd_needs_a_restart_is_reported(
        self, release: Release
    ) -> None:
        """By ``helm test``, the pod's condition, ``status``, ``doctor`` and ``mirror check``."""
        async with release.cluster.host("host5", labels=GPU, has_config_path=False) as host:
            await release.until_condition(MIRROR, {"host5": "False"})
            with pytest.raises(CommandFailed, match=r"host5 +pulls bypass the node"):
                await release.helm("test", "--logs")
            assert "bypass the node" in await release.execute("host5", "status")
            for command in (["doctor", "--only-configured-registries"], ["mirror", "check"]):
                with pytest.raises(CommandFailed, match=r"(?s)status 1.*restart containerd"):
                    await release.execute("host5", *command)
            await host.restart_containerd()
            await release.until_condition(MIRROR, {"host5": "True"})
            assert "bypass the node" not in await release.execute("host5", "status")
            passed = await release.helm("test", "--logs")
            assert {*re.findall(r"(host\d) +a pod has pulled its", passed)} == {*FIRST, "host5"}

    async def test_a_host_keeps_its_files_group_and_its_ca_in_dockers_directory(
        self, release: Release
    ) -> None:
        """``install`` shortens ``config_path`` to one directory."""
        host = release.cluster.hosts["host2"]
        config = "/etc/containerd/config.toml"
        await host.run(
            "mkdir -p /etc/docker/certs.d/other.example; "
            "cp /etc/ssl/certs/ca-certificates.crt /etc/docker/certs.d/other.example/ca.crt; "
            f"sed -i 's|/etc/containerd/certs.d|&:/etc/docker/certs.d|' {config}; chgrp 4 {config}"
        )
        before = (await release.pods())[host.name]["metadata"]["name"]
        await release.kubectl("delete", "pod", before)
        await release.until_ready()
        assert await host.run(f"stat -c %g {config}") == "4\n"
        made = await host.run("cat /etc/containerd/certs.d/other.example/hosts.toml")
        assert "/etc/docker/certs.d/other.example/ca.crt" in made

    async def test_the_cache_is_gone_before_the_kubelet_sees_pressure(
        self, release: Release
    ) -> None:
        """Others fill the disk until it would be under pressure with the cache."""
        host = release.cluster.hosts["host1"]
        on_host = {"nodeSelector": {"kubernetes.io/hostname": host.name}}
        app = await release.app("large", 256 * MIB)
        await app.run(1, **on_host)
        assert app.layer in await release.blobs(host.name)
        size, free = map(int, (await host.run("df -B1 --output=size,avail /var/lib")).split()[2:])
        left = int(size * 0.15) - 128 * MIB
        await host.run(f"fallocate -l {free - left - GIB} /var/lib/others")
        try:
            await eventually(partial(release.blobs, host.name), lambda blobs: not blobs)
            await host.run(f"fallocate -l {GIB} /var/lib/more")
            later = await release.app("later")
            await later.run(1, **on_host)
            assert await release.blobs(host.name) == set()
            await asyncio.sleep(25)  # the kubelet looks every ten seconds
            found = await release.cluster.get(f"/api/v1/nodes/{host.name}")
            assert conditions(found)["DiskPressure"] == "False"
            assert [pod["status"]["phase"] for pod in await app.pods()] == ["Running"]
        finally:
            await host.run("rm -f /var/lib/others /var/lib/more")

    async def test_an_upgrade_during_pulls_fails_none(self, release: Release) -> None:
        """The kubelet pulls one image at a time. No node stops before its host has the new one."""
        cluster = release.cluster
        await _push_packaged(cluster, await _other_image(cluster.directory), "next")
        before = await release.pods()
        slow = await release.app("slow", 24 * MIB)
        during = await release.app("during", 48 * MIB)
        await cluster.net.shape("public", 8_000_000)
        try:
            await slow.deploy(len(FIRST))
            await eventually(
                partial(release.ask, "host1", "/v1/transfers"), lambda e: e["transfers"]
            )
            await release.helm("upgrade", values={"image": {"tag": "next"}})
            await slow.until_running(len(FIRST))
            await during.deploy(len(FIRST))
            await release.until_ready()
            await during.until_running(len(FIRST))
        finally:
            await cluster.net.shape("public", None)
        assert await slow.copies(probes=ZONES) == ONE_COPY
        assert not [each for each in await _reasons(cluster) if "Failed to pull" in each]
        events = (await cluster.get(f"/api/v1/namespaces/{NAME}/events"))["items"]
        for host, pod in (await release.pods()).items():
            assert pod["metadata"]["uid"] != before[host]["metadata"]["uid"]
            own = [
                e["reason"] for e in events if e["involvedObject"]["uid"] == pod["metadata"]["uid"]
            ]
            assert "Started" in own
            assert "Pulling" not in own


async def _other_image(directory: Path) -> str:
    """The packaged image with a label, so with another digest. Returns its name for skopeo."""
    layout = directory / "next"
    layout.mkdir()
    await run(["tar", "-xf", str(IMAGE), "-C", str(layout)])
    index = json.loads((layout / "index.json").read_text())

    def change(descriptor: Document, edit: Callable[[Document], None]) -> None:
        document = json.loads(
            (layout / "blobs" / descriptor["digest"].replace(":", "/")).read_text()
        )
        edit(document)
        text = json.dumps(document)
        descriptor["digest"] = digest_of(text.encode())
        descriptor["size"] = len(text)
        write(layout / "blobs" / descriptor["digest"].replace(":", "/"), text)

    def label(config: Document) -> None:
        config["config"]["Labels"]["next"] = "true"

    change(index["manifests"][0], lambda manifest: change(manifest["config"], label))
    write(layout / "index.json", json.dumps(index))
    return f"oci:{layout}"


@pytest.mark.usefixtures("kept")
class TestFeatures:
    async def test_kept_images_are_on_the_matching_hosts(
        self, release: Release, kept: dict[str, App], hub: Hub
    ) -> None:
        """Each costs one copy, and kubectl shows what is missing."""
        await release.until_condition(KEPT, {"host1": "True", "host2": "False", "host3": "True"})
        for name, hosts in (("all", FIRST), ("gpu", ("host3",))):
            for host in FIRST:
                listed = [each["name"] for each in (await release.status(host))["kept"]]
                assert (kept[name].reference in listed) == (host in hosts)
            await eventually(partial(_holders, release, kept[name]), set(hosts).issubset)
            assert await kept[name].copies(probes=ZONES) == ONE_COPY
        assert len(WEIGHTS) <= hub.sent <= len(WEIGHTS) + ZONES * PROBE_SIZE
        column = f'KEPT:.status.conditions[?(@.type=="{KEPT}")].message'
        shown = partial(release.kubectl, "get", "pods", f"-o=custom-columns={column}")
        await eventually(shown, lambda text: f"2 of 3; {PUBLIC}/missing:1: " in text)

    async def test_pull_secrets_serve_preheat_but_no_pod(self, release: Release) -> None:
        app = await release.app("preheated", registry=PRIVATE)
        await release.execute("host1", "preheat", app.reference)
        assert await _holders(release, app) == set(FIRST)
        assert await app.copies() == ONE_COPY
        await app.deploy(1)
        refused = f'Failed to pull image "{app.reference}"'
        await eventually(partial(_reasons, release.cluster), lambda found: refused in str(found))

    async def test_a_new_host_shares_from_its_first_pod(
        self, release: Release, kept: dict[str, App], hub: Hub
    ) -> None:
        """A pod is pending when it joins. It also gets the kept images and the kept model.

        Its zone has a seeder already, so no origin is measured again.
        """
        app = await release.app("pending")
        await app.deploy(len(FIRST) + 1)
        await app.until_running(len(FIRST))
        registry = release.cluster.registries[PUBLIC]
        before = await registry.blob_bytes()
        hub_before = hub.sent
        async with release.cluster.host("host4", labels={ZONE: "a", **GPU}, taint=TAINT):
            await app.until_running(len(FIRST) + 1)
            await release.until_condition(KEPT, {"host4": "True"})
            assert {kept["all"].layer, kept["gpu"].layer} <= await release.blobs("host4")
        after = await registry.blob_bytes()
        assert after[app.layer] == before[app.layer]
        assert after[kept["all"].layer] == before[kept["all"].layer]
        assert hub.sent == hub_before
        assert await kept["gpu"].copies(probes=ZONES) == ONE_COPY

    async def test_a_pod_gets_a_kept_model_with_its_own_token_and_nothing_else(
        self, release: Release, hub: Hub
    ) -> None:
        """It has a network of its own, and uses the address of the guide."""
        await release.until_condition(KEPT, {"host1": "True", "host3": "True"})
        before = hub.sent
        curl = await release.app("curl", MIB, command=("/usr/bin/curl",))
        port = "http://$(HOST_IP):14308"
        weights = f"{port}/hf/{MODEL}/resolve/main/model.safetensors"
        requests = [
            ["-H", f"Authorization: Bearer {TOKEN}", weights],
            [weights],
            [f"{port}/v2/all/manifests/latest?ns={PUBLIC}"],
            ["--proxy", port, f"{hub.url}/hf/"],
        ]
        each = ["--next", "-s", "-o", "/dev/null", "-w", "%{http_code}:%{size_download} "]
        script = ["/usr/bin/curl", *[word for one in requests for word in (*each, *one)][1:]]
        host_ip = {"name": "HOST_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}
        container = {"name": "curl", "image": curl.reference, "command": script, "env": [host_ip]}
        metadata = {"name": "curl", "labels": {"app": curl.name}}
        spec = {"containers": [container], "restartPolicy": "Never"}
        await release.cluster.apply(
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
        )
        await eventually(curl.pods, lambda pods: pods[0]["status"]["phase"] == "Succeeded")
        output = await release.cluster.tool("kubectl", "logs", "curl")
        assert re.fullmatch(rf"200:{len(WEIGHTS)} 401:\d+ 403:\d+ 403:\d+ ", output)
        assert hub.sent == before

    async def test_metrics_need_no_token_and_their_port_steers_nothing(
        self, release: Release
    ) -> None:
        net = release.cluster.net
        url = f"http://{net['host1'].address}:14305"
        plain = {"Accept-Encoding": "identity"}
        get = partial(http.get, namespace=net["control"].namespace, headers=plain)
        assert "eagle_" in (await get(f"{url}/metrics")).text
        assert (await get(f"{url}/v1/status")).status == 404
        found = await release.cluster.get(f"/api/v1/namespaces/{NAME}/configmaps/{NAME}-dashboard")
        assert json.loads(found["data"]["eagle-node.json"])["panels"]

    async def test_labels_and_variables_reach_the_pod(self, release: Release) -> None:
        assert (await release.pods())["host1"]["metadata"]["labels"]["team"] == "platform"
        assert (await release.status("host1"))["node"]["rack"] == "seven"

    async def test_idle_blobs_leave_the_pods_page_cache(self, release: Release) -> None:
        host = release.cluster.hosts["host1"]
        app = await release.app("pages", 32 * MIB)
        await app.run(1, nodeSelector={"kubernetes.io/hostname": host.name})
        name = app.layer.removeprefix("sha256:")
        script = f"fincore -bno RES /var/lib/eagle-node/cache/{name[:2]}/{name}/data"
        await eventually(partial(host.run, script), lambda resident: int(resident) == 0)

    async def test_the_taint_goes_after_the_time_limit_if_no_node_runs(
        self, release: Release
    ) -> None:
        """Only that taint goes."""
        cluster = release.cluster
        limit = ["--reuse-values", "--set=startupTaint.timeoutSeconds=20"]
        await release.helm("upgrade", *limit, values={})
        await release.kubectl("rollout", "status", f"deployment/{NAME}-untaint")
        taints = [{"key": key, "effect": "NoSchedule"} for key in ("example.com/other", TAINT)]
        head = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "broken"}}
        await cluster.apply({**head, "spec": {"taints": taints}})
        try:
            left = await eventually(partial(_taints, cluster, "broken"), lambda e: TAINT not in e)
            assert "example.com/other" in left
        finally:
            await cluster.tool("kubectl", "delete", "node", "broken")
        assert "by the time limit" in await release.kubectl("logs", f"deployment/{NAME}-untaint")


async def _holders(release: Release, app: App) -> set[str]:
    return {host for host in FIRST if app.layer in await release.blobs(host)}


class TestWaysToInstall:
    @shared(autouse=True)
    async def restores_the_hosts(self, cluster: Cluster) -> AsyncIterator[None]:
        before = _runtime_files(cluster)
        assert not any("hosts.toml" in str(each) for each in before)
        yield
        assert _runtime_files(cluster) == before
        await eventually(Release(cluster).pods, lambda pods: not pods)

    async def test_helm_install_mirrors_and_shares_containerds_store(
        self, release: Release
    ) -> None:
        await release.install({"containerdStore": {"enabled": True}})
        await _assert_one_copy(release, "by-helm")
        await eventually(partial(release.status, "host1"), lambda e: e["containerd"]["blobs"])
        await release.helm("uninstall", "--wait")

    async def test_a_replaced_key_outlives_a_rollback_and_an_uninstall(
        self, release: Release
    ) -> None:
        """The release may also name that Secret as an existing one."""
        values = {"mirror": {"action": "none"}, "nodeSelector": {"example.com/none": "true"}}
        await release.helm("install", values=values)
        replaced = base64.b64encode(base64.b64encode(bytes(32))).decode()
        patch = json.dumps({"data": {"cluster.key": replaced}})
        await release.kubectl("patch", "secret", NAME, "--patch", patch)
        await release.helm("upgrade", values=values | {"clusterKey": {"existingSecret": NAME}})
        await release.helm("rollback")
        await release.helm("uninstall")
        secret = json.loads(await release.kubectl("get", "secret", NAME, "--output=json"))
        assert secret["data"] == {"cluster.key": replaced}

    async def test_a_release_whose_pods_cannot_start_is_uninstalled(self, release: Release) -> None:
        """Its pods have run before, on another port."""
        await release.install({"config": {"peer-port": 15301}, **ALL_AT_ONCE})
        await release.helm("upgrade", values={"config": {"tag-ttl": "5min0"}, **ALL_AT_ONCE})
        await release.helm("uninstall", "--wait")

    async def test_the_hook_of_a_second_release_restores_no_host(self, release: Release) -> None:
        await release.install(ALL_AT_ONCE)
        helm = partial(release.cluster.tool, "helm", "--namespace", NAME)
        await helm("install", "second", str(CHART), f"--set=image.repository={REPOSITORY}")
        with pytest.raises(CommandFailed, match="second-uninstall not ready"):
            await helm("uninstall", "second", "--timeout=45s")
        hosts = await release.kubectl(
            "get",
            "pods",
            "-l",
            "app.kubernetes.io/instance=second,!job-name",
            "-o",
            "jsonpath={.items[*].spec.nodeName}",
        )
        await helm("uninstall", "second", "--no-hooks")
        await release.kubectl("delete", "jobs", "--all")
        await release.helm("uninstall", "--wait")
        assert not hosts.strip()

    async def test_a_release_without_its_daemon_set_is_uninstalled(self, release: Release) -> None:
        with pytest.raises(CommandFailed, match="memory limit"):
            await release.helm("install", values={"resources": {"limits": {"memory": "100Mi"}}})
        await release.helm("uninstall", "--wait")

    async def test_helm_template_and_kubectl_apply_mirror(self, release: Release) -> None:
        path = release.cluster.directory / "rendered.yaml"
        values = {"clusterKey": {"existingSecret": "key"}, **ALL_AT_ONCE}
        await _create_key(release, "key")
        write(path, await release.helm("template", values=values))
        await release.kubectl("apply", "-f", str(path))
        await release.until_ready()
        await _assert_one_copy(release, "by-template")
        removing = {**values, "mirror": {"action": "uninstall"}}
        await _remove(release, write(path, await release.helm("template", values=removing)))

    async def test_the_plain_manifests_mirror(self, release: Release) -> None:
        """The steps of examples/kubernetes/README.md."""
        await _create_key(release, NAME)
        await release.kubectl("apply", "-f", str(EXAMPLE))
        await release.until_ready()
        await _assert_one_copy(release, "by-manifests")
        removing = EXAMPLE.read_text().replace('"install"', '"uninstall"')
        await _remove(release, write(release.cluster.directory / "removing.yaml", removing))


async def _create_key(release: Release, name: str) -> None:
    key = base64.b64encode(bytes(range(32))).decode()
    await release.kubectl("delete", "secret", name, "--ignore-not-found")
    await release.kubectl("create", "secret", "generic", name, f"--from-literal=cluster.key={key}")


async def _remove(release: Release, manifests: Path) -> None:
    await release.kubectl("apply", "-f", str(manifests))
    await release.kubectl("rollout", "status", f"daemonset/{NAME}")
    await release.kubectl("delete", "-f", str(manifests))
