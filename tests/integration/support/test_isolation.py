"""Tests see nothing of what this machine runs, and of what its administrator has configured."""

from __future__ import annotations

import json
import socket
import sys

import pytest

from tests.support.clients.registries_conf import PERMISSIVE
from tests.support.process import run

LOOK = """
import glob, json, os, subprocess
from tests.support.isolation import isolate
isolate()
places = ("/run/docker*", "/run/containerd*", "/run/podman*", "/run/crio*", "/run/home/*",
          "/run/home/.*", "/etc/docker*", "/etc/containerd*", "/etc/cni*", "/etc/containers/*")
files = {path: open(path).read() for place in places for path in glob.glob(place)}
links = json.loads(subprocess.check_output(["ip", "-j", "address"]))
print(json.dumps([files, links, [name for name in os.environ if not name.startswith("PYTEST_")]]))
"""
"""What a process finds that has just been isolated. This one has run other tests."""


async def test_an_isolated_process_has_loopback_and_no_runtimes_or_settings() -> None:
    """No daemon's socket, configuration, proxy or credentials; podman and skopeo take any image."""
    done = await run([sys.executable, "-c", LOOK], env={"HTTPS_PROXY": "http://proxy.example"})
    files, (link,), variables = json.loads(done.stdout)
    assert json.loads(files.pop("/etc/containers/policy.json")) == PERMISSIVE
    assert files == {}
    assert {address["local"] for address in link["addr_info"]} == {"127.0.0.1", "::1"}
    assert set(variables) <= {"HOME", "LANG", "PATH", "TERM", "TMPDIR"}


def test_no_name_resolves() -> None:
    """With or without the internet, and at once."""
    with pytest.raises(socket.gaierror):
        socket.getaddrinfo("example.com", 443)
    assert socket.gethostbyname(socket.gethostname()) == "127.0.0.1"
