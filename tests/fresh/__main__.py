"""``python -m tests.fresh [--release NAME …] TARGET …``: ``make TARGET`` on bare Debians.

Each release gets a debootstrap root with git, make and a fresh clone of the last commit. It uses
this host's package mirror, proxy and certificates. Processes and mounts have their own namespaces,
so they always end with the command.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).parents[2]
RELEASES = ("bookworm", "trixie")
EXPECTED = {"demo": "verified digests", "test": " passed"}
"""Text that each target's output must contain."""

CLONE = "root/eagle-node"
CERTIFICATES = "/etc/ssl/host-certificates.crt"
PACKAGE_SETTINGS = r"(?i)(pip|uv)_(?!find_links)\w+|(https?|no|all)_proxy"
"""Environment variables that configure package downloads."""

ENTER = """
mount --bind "$0" "$0"
mount --rbind /dev "$0/dev"
mount --rbind /sys "$0/sys"
mount -t proc proc "$0/proc"
cd "$0"
mkdir .host
pivot_root . .host
umount --lazy .host
rmdir .host
exec "$@"
"""


def main(argv: Sequence[str]) -> int:
    """Run each target on each release; 1 if one fails."""
    parser = argparse.ArgumentParser(prog="python -m tests.fresh")
    parser.add_argument("--release", action="append", help=f"default: {', '.join(RELEASES)}")
    parser.add_argument("targets", nargs="*", default=["demo"], help="default: demo")
    arguments = parser.parse_args(argv)
    if os.geteuid() != 0 or shutil.which("debootstrap") is None:
        print("error: this needs root, and debootstrap (apt install debootstrap)", file=sys.stderr)
        return 1
    failed = []
    for release in arguments.release or RELEASES:
        with bare_debian(release) as root:
            failed += [
                f"make {target} on {release}"
                for target in arguments.targets
                if not succeeds(root, target)
            ]
    print("failed: " + ", ".join(failed) if failed else "all succeeded")
    return int(bool(failed))


@contextmanager
def bare_debian(release: str) -> Iterator[Path]:
    """The root directory of a minimal Debian with a clone of the project; removed at the end."""
    with tempfile.TemporaryDirectory(prefix=f"eagle-{release}-", dir="/var/tmp") as directory:
        root = Path(directory)
        root.chmod(0o755)
        print(f"== {release}: making a bare Debian …", flush=True)
        packages = "--include=ca-certificates,git,make,mount"
        command = ["debootstrap", "--variant=minbase", packages, release, str(root), *_mirror()]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        _copy_settings(root)
        subprocess.run(["git", "clone", "--quiet", "--no-local", ROOT, root / CLONE], check=True)
        yield root


def succeeds(root: Path, target: str) -> bool:
    """Whether ``make target`` succeeds there and prints the expected text."""
    print(f"== make {target}", flush=True)
    began = time.monotonic()
    enter = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-ec", ENTER, str(root)]
    command = ["env", "-i", *_environment(), "make", "-C", f"/{CLONE}", target]
    output = ""
    with subprocess.Popen(
        [*enter, *command],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            output += line
            print(line, end="", flush=True)
    print(f"== {time.monotonic() - began:.0f} s, exit status {process.returncode}", flush=True)
    return process.returncode == 0 and EXPECTED.get(target, "") in output


def _mirror() -> list[str]:
    """This host's Debian mirror; nothing if the host is not Debian."""
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian"]
    found = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()
    return found[:1]


def _copy_settings(root: Path) -> None:
    """Copy the package download settings that `_environment` does not cover."""
    apt = subprocess.run(["apt-config", "dump"], check=True, capture_output=True, text=True).stdout
    lines = re.findall(r"^Acquire::(?:https?|Check-).*\n", apt, re.MULTILINE)
    (root / "etc/apt/apt.conf.d/90host").write_text("".join(lines))
    authorities = ssl.get_default_verify_paths().cafile
    for source, target in (
        (authorities, CERTIFICATES),
        ("/etc/pip.conf",) * 2,
        ("/etc/hosts",) * 2,
    ):
        if source is not None and Path(source).exists():
            shutil.copy(source, root / target.lstrip("/"))


def _environment() -> list[str]:
    kept = {
        name: value for name, value in os.environ.items() if re.fullmatch(PACKAGE_SETTINGS, name)
    }
    if ssl.get_default_verify_paths().cafile is not None:
        kept |= {"PIP_CERT": CERTIFICATES, "SSL_CERT_FILE": CERTIFICATES}
    path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    return [f"{k}={v}" for k, v in {"HOME": "/root", "PATH": path, **kept}.items()]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
