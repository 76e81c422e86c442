"""``mirror install`` names the lazy snapshotters that bypass the node."""

from __future__ import annotations

import re

import pytest

from eagle_node.runtimes.system_files import Runtime
from tests.unit.runtimes.files import plan_for

STARGZ = "/etc/containerd-stargz-grpc/config.toml"
PLUGIN = 'version = 2\n[proxy_plugins.lazy]\naddress = "/run/containerd-nydus/grpc.sock"\n'


@pytest.mark.parametrize(
    ("runtime", "contents", "named"),
    [
        (Runtime.CONTAINERD, {}, []),
        (Runtime.CONTAINERD, {STARGZ: ""}, ["stargz"]),
        (Runtime.CONTAINERD, {STARGZ: 'host = "127.0.0.1:14302"'}, []),
        (Runtime.CONTAINERD, {"/etc/containerd/config.toml": PLUGIN}, ["nydus"]),
        (Runtime.DOCKER, {"/usr/bin/soci-snapshotter-grpc": ""}, ["soci"]),
        (Runtime.K3S, {"/etc/rancher/k3s/config.yaml": "snapshotter: stargz\n"}, ["stargz"]),
        (Runtime.PODMAN, {STARGZ: ""}, []),
    ],
)
def test_a_snapshotter_without_the_node_is_named(
    runtime: Runtime, contents: dict[str, str], named: list[str]
) -> None:
    notes = "\n".join(plan_for(runtime, contents).notes)
    assert re.findall(r"the (\w+) snapshotter", notes) == named
