"""``mirror install`` names the lazy snapshotters that bypass the node."""

from __future__ import annotations

import re

import pytest

from eagle_node.runtimes.system_files import Runtime
from tests.unit.runtimes.files import plan_for

STARGZ = "/etc/containerd-stargz-grpc/config.toml"
SOCI = "/etc/soci-snapshotter-grpc/config.toml"
MIRROR = '[[resolver.host."ghcr.io".mirrors]]\n'
BY_URL = f'{MIRROR}host = "http://127.0.0.1:32/v2/ghcr.io"\n'
NYDUS = {
    "/etc/nydus/config.toml": '[remote.mirrors_config]\ndir = "/etc/nydus/certs.d"',
    "/etc/nydus/certs.d/ghcr.io/hosts.toml": '[host."http://127.0.0.1:32"]',
}
PLUGIN = 'version = 2\n[proxy_plugins.lazy]\naddress = "/run/containerd-nydus/grpc.sock"\n'


@pytest.mark.parametrize(
    ("runtime", "contents", "named"),
    [
        (Runtime.CONTAINERD, {}, []),
        (Runtime.CONTAINERD, {STARGZ: ""}, ["stargz"]),
        (Runtime.CONTAINERD, {STARGZ: 'host = "127.0.0.1:14302"'}, []),
        (Runtime.CONTAINERD, {"/etc/containerd/config.toml": PLUGIN}, ["nydus"]),
        (Runtime.CONTAINERD, NYDUS, []),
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


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (BY_URL, ""),
        (f'{BY_URL}{MIRROR}host = "other.test"\ninsecure = true\n', ""),
        (f"{BY_URL}[pull_modes.parallel_pull_unpack]\nenable = false\n", ""),
        (f"{BY_URL}[pull_modes.parallel_pull_unpack]\nenable = true\n", "parallel pull mode"),
        (f'{MIRROR}host = "127.0.0.1:32"\n', "an http:// URL"),
        (BY_URL.replace("http:", "https:"), "an http:// URL"),
        (BY_URL.replace("[[", "[").replace("]]", "]"), "needs a mirror"),
        (BY_URL.replace(":32", ":3200"), "mirrors of its own"),
        (BY_URL.replace("host =", "# host ="), "mirrors of its own"),
        (f"{BY_URL}insecure = true\n", "without `insecure`"),
        (f"{BY_URL}[", "not TOML"),
    ],
)
def test_soci_is_named_if_it_cannot_use_the_node_that_its_file_names(
    content: str, why: str
) -> None:
    """With a wrong mirror, SOCI 0.16.1 stops pulling lazily, and only its log says so."""
    notes = plan_for(Runtime.CONTAINERD, {SOCI: content}).notes
    assert [why in each for each in notes if "soci" in each] == ([True] if why else [])
