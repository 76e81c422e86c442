"""``python -m tests.kubernetes.tools``: install the cluster's programs, or say why not.

Kubernetes, Helm, etcd, CoreDNS, runc and the CNI plug-ins come from conda-forge. containerd 2 is
built from its Go module.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT
from tests.support.go_program import CONTAINERDS, SHIM

TOOLS = ROOT / "build" / "kubernetes" / "tools"
IMAGE = ROOT / "dist" / "eagle-node.oci.tar"
CONTAINERD = CONTAINERDS[SHIM.version]
PACKAGES = (
    *(f"kubernetes-{part}=1.34" for part in ("server", "node", "client")),
    *("kubernetes-helm=4", "etcd", "runc", "cni-plugins", "coredns"),
)
PATH = f"{CONTAINERD.path.parent}:{SHIM.path.parent}:{TOOLS}/bin"


def obstacle() -> str:
    """Why this machine cannot run the cluster; empty if it can."""
    if os.geteuid() != 0:
        return "it needs root, for namespaces and mounts"
    if not Path("/sys/fs/cgroup/memory/tasks").exists():
        return "its hosts need cgroup v1 (boot with systemd.unified_cgroup_hierarchy=0)"
    if not Path("/dev/loop-control").exists():
        return "its hosts need loop devices for their disks"
    if not _has_packages() and not shutil.which("micromamba"):
        return "it needs micromamba in PATH, to install Kubernetes from conda-forge"
    if not (CONTAINERD.path.exists() and SHIM.path.exists()) and not shutil.which("go"):
        return "it needs Go 1.21 or later in PATH, to build containerd 2"
    return ""


def _has_packages() -> bool:
    return all((TOOLS / "bin" / name).exists() for name in ("kubelet", "helm", "coredns"))


def main() -> None:
    """Install what is missing. Exits with one sentence if that is impossible."""
    if why := obstacle():
        sys.exit(f"The Kubernetes suite cannot run here: {why}.")
    try:
        if not _has_packages():
            create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(TOOLS)]
            subprocess.run([*create, "--channel", "conda-forge", *PACKAGES], check=True)
        CONTAINERD.build()
        SHIM.build()
    except subprocess.CalledProcessError as error:
        sys.exit(f"The Kubernetes suite cannot run here: {error.cmd[0]} has failed (see above).")


if __name__ == "__main__":
    main()
