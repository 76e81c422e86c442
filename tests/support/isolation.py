"""Isolates the tests from the machine.

As root, `isolate` moves the calling process and its future children into new mount, network, UTS
and IPC namespaces (namespaces(7)). Inside them:

- the network is loopback alone, so every port is free, IPv6 works and the internet is out of reach;
- ``/etc`` is a copy without any container runtime's configuration, where no name resolves;
- ``/run``, ``/dev/shm``, the home directory and the runtimes' state in ``/var/lib`` are empty;
- the machine's administrator has added no certificate authority.

The namespaces end with their last process. Without root, only the environment is cleaned.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from multiprocessing.util import get_temp_dir

KEPT = ("PATH", "TERM")
"""Environment variables that tests and their children keep, besides pytest's own."""

SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

SCRIPT = """
hide() { [ ! -d $1 ] || mount -t tmpfs -o mode=755 tests $1; }
mount --make-rprivate /
mount -t tmpfs -o mode=755 tests /run
mkdir /run/etc /run/home /run/lock
cp -a /etc/. /run/etc
cd /run/etc
rm -rf cni containerd containers docker eagle-node netns resolv.conf hosts
echo 'nameserver 127.0.0.1' >resolv.conf
sed -i '/^hosts:/d' nsswitch.conf
echo 'hosts: files dns' >>nsswitch.conf
printf '127.0.0.1 localhost tests\\n::1 localhost\\n' >hosts
mkdir containers
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >containers/policy.json
mount --bind /run/etc /etc
mount -t tmpfs -o mode=1777 tests /dev/shm
for name in cni containerd containers docker eagle-node; do
    hide /var/lib/$name
done
hide /usr/local/share/ca-certificates
hostname tests
ip link set lo up
"""


def isolate() -> None:
    """Isolate this process. Call it once, before threads start: running threads stay outside."""
    _clean_environment()
    if os.geteuid() != 0:
        return
    try:
        os.unshare(os.CLONE_NEWNS | os.CLONE_NEWUTS | os.CLONE_NEWIPC | os.CLONE_NEWNET)
    except OSError as error:
        raise OSError(error.errno, f"no namespaces for the tests: {error.strerror}") from error
    subprocess.run(["sh", "-euc", SCRIPT], check=True)
    tempfile.tempdir = "/run"
    get_temp_dir()  # of `multiprocessing`, which workers of pytest-xdist do not remove
    tempfile.tempdir = os.environ["TMPDIR"]


def _clean_environment() -> None:
    """Keep only the needed variables. Put temporary files where most space is free."""
    for name in os.environ.keys() - KEPT:
        if not name.startswith("PYTEST_"):
            del os.environ[name]
    places = ("/tmp", "/var/tmp")
    tempfile.tempdir = max(places, key=lambda place: shutil.disk_usage(place).free)
    os.environ |= {
        "HOME": "/run/home",
        "LANG": "C.UTF-8",
        "PATH": f"{os.environ['PATH']}:{SYSTEM_PATH}",
        "TMPDIR": tempfile.tempdir,
    }
    os.umask(0o022)
