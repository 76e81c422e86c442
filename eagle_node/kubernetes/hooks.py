"""The chart's hooks: for ``helm test``, before an upgrade, and before an uninstall."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, cast

from lightkube import ApiError, AsyncClient
from lightkube.resources.apps_v1 import DaemonSet
from lightkube.resources.core_v1 import Pod
from lightkube.types import PatchType

from eagle_node.common.check_image import REPOSITORY
from eagle_node.common.errors import Finding, Unavailable, error, ok
from eagle_node.common.tasks import monotonic
from eagle_node.kubernetes.client import pods_of

_POLL_S = 1.0
_MAX_TEST_PODS = 50
"""At a time."""
_PULL_FAILURES = ("ErrImagePull", "ImagePullBackOff")
_HELM_RELEASE = "meta.helm.sh/release-name"
"""Helm annotates what it has installed."""


async def check_hosts(
    client: AsyncClient, daemon_set: str, *, owner: str, registries: Sequence[str], timeout_s: float
) -> list[Finding]:
    """Start a pod on each host of the DaemonSet, with images that only that host's node has.

    The pod ``owner`` owns them, so none outlives it.
    """
    pods = await pods_of(client, daemon_set)
    hosts = sorted({pod.spec.nodeName for pod in pods if pod.spec and pod.spec.nodeName})
    if not hosts:
        return [error(daemon_set, "no host runs a node", "correct nodeSelector and tolerations")]
    own = await client.get(Pod, owner)
    slots = asyncio.Semaphore(_MAX_TEST_PODS)

    async def check(host: str) -> Finding:
        async with slots:
            created = await client.create(_test_pod(own, host, registries))
            assert created.metadata is not None
            name = created.metadata.name or ""
            try:
                return await _until_pulled(client, name, host, timeout_s)
            finally:
                await client.delete(Pod, name, grace_period=0)

    return await asyncio.gather(*map(check, hosts))


def _test_pod(owner: Pod, host: str, registries: Sequence[str]) -> Pod:
    """Its containers cannot start, because the check image is empty. Only their pulls count."""
    assert owner.metadata is not None
    containers = [
        {
            "name": f"check-{number}",
            "image": f"{registry}/{REPOSITORY}:check-{secrets.token_hex(8)}",
            "command": ["/none"],
        }
        for number, registry in enumerate(registries)
    ]
    name = owner.metadata.name
    reference = {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": owner.metadata.uid}
    document = {
        "metadata": {"generateName": f"{name}-", "ownerReferences": [reference]},
        "spec": {
            "nodeName": host,
            "containers": containers,
            "restartPolicy": "Never",
            "tolerations": [{"operator": "Exists"}],
            "automountServiceAccountToken": False,
        },
    }
    return cast(Pod, Pod.from_dict(document))


async def _until_pulled(client: AsyncClient, name: str, host: str, timeout_s: float) -> Finding:
    deadline = monotonic() + timeout_s
    while monotonic() < deadline:
        status = (await client.get(Pod, name)).status
        containers = (status and status.containerStatuses) or []
        if containers and all(each.imageID for each in containers):
            return ok(host, "a pod has pulled its image through the node")
        waiting = [each.state.waiting for each in containers if each.state and each.state.waiting]
        if any(each.reason in _PULL_FAILURES for each in waiting):
            remedy = (
                "restart the container runtime on this host; then: eagle-node doctor in its pod"
            )
            return error(host, "pulls bypass the node", remedy)
        if status and status.phase == "Failed":
            return error(host, f"the test pod has failed: {status.message}", "test again")
        await asyncio.sleep(_POLL_S)
    return error(host, f"no pod has started in {timeout_s:g} s", f"kubectl describe node {host}")


async def wait_for_rollout(client: AsyncClient, daemon_set: str, timeout_s: float) -> str:
    """Wait until each host has a ready pod of the current template. Returns what is missing."""
    deadline = monotonic() + timeout_s
    while True:
        found = await client.get(DaemonSet, daemon_set)
        status = found.status
        assert found.metadata is not None
        missing = "Kubernetes has not begun"
        if status is not None and status.observedGeneration == found.metadata.generation:
            wanted = status.desiredNumberScheduled
            done = min(status.updatedNumberScheduled or 0, status.numberReady)
            if done >= wanted:
                return ""
            missing = f"{wanted - done} of {wanted} hosts are not done"
        if monotonic() >= deadline:
            return f"{missing} after {timeout_s:g} s"
        await asyncio.sleep(_POLL_S)


async def uninstall(client: AsyncClient, daemon_set: str, timeout_s: float) -> None:
    """Restart all pods with ``mirror uninstall``. Raises `Unavailable` if a host does not follow.

    It does nothing unless Helm has installed the DaemonSet: kubectl starts hooks at once.
    """
    try:
        found = await client.get(DaemonSet, daemon_set)
    except ApiError as failure:
        if failure.status.code != HTTPStatus.NOT_FOUND:
            raise
        print(f"there is no DaemonSet {daemon_set}, so no pod can restore a host")
        return
    if _HELM_RELEASE not in ((found.metadata and found.metadata.annotations) or {}):
        print(f"Helm has not installed {daemon_set}, so this is no uninstall; nothing is changed")
        return
    spec = {
        "minReadySeconds": 0,
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "100%"}},
        "template": {"spec": _restoring(found.to_dict()["spec"]["template"]["spec"])},
    }
    await client.patch(DaemonSet, daemon_set, {"spec": spec}, patch_type=PatchType.MERGE)
    if missing := await wait_for_rollout(client, daemon_set, timeout_s):
        raise Unavailable(f"{missing}; to leave their files as they are: helm uninstall --no-hooks")
    print("the configuration of all hosts is restored")


def _restoring(pod: Mapping[str, Any]) -> dict[str, Any]:
    """The containers and volumes of a pod that only restores its host.

    It has no node, so it becomes ready even if the release's configuration is invalid. It keeps
    the node's ports, so it does not start on a host that another release serves.
    """
    mirror = next(each for each in pod["initContainers"] if each["name"] == "mirror")
    arguments = ["mirror", "uninstall"]
    for flag in ("--root", "--runtime"):
        arguments += [flag, mirror["args"][mirror["args"].index(flag) + 1]]
    mounted = {each["name"] for each in mirror["volumeMounts"]}
    ports = [port for each in pod["containers"] for port in each.get("ports", ())]
    idle = {
        "name": "eagle-node",
        "args": ["kubernetes", "idle"],
        "ports": ports,
        "volumeMounts": [],
    }
    return {
        "initContainers": [mirror | {"args": arguments}],
        "containers": [mirror | idle],
        "volumes": [each for each in pod["volumes"] if each["name"] in mounted],
    }
