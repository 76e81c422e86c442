"""Tests see nothing of what this machine runs, and of what its administrator has configured."""

from __future__ import annotations

import json
import os
import socket
import sys
from pathlib import Path

import pytest

from tests.support.clients.registries_conf import PERMISSIVE
from tests.support.process import run

LOOK = """
import glob, json
from tests.support.isolation import isolate
isolate()
places = ("/run/docker*", "/run/containerd*", "/run/podman*", "/run/crio*", "/run/home/*",
          "/run/home/.*", "/etc/docker*", "/etc/containerd*", "/etc/cni*", "/etc/containers",
          "/etc/containers/*")
print(json.dumps([path for place in places for path in glob.glob(place)]))
"""
"""What a process that has just been isolated finds of container runtimes."""


async def test_the_network_is_loopback_alone() -> None:
    """Nobody listens anywhere, so that ports which nodes have by default are free."""
    links = json.loads((await run(["ip", "-j", "address"])).stdout)
    assert [link["ifname"] for link in links] == ["lo"]
    assert {address["local"] for address in links[0]["addr_info"]} == {"127.0.0.1", "::1"}
    listening = (await run(["ss", "-Hltn", "sport", "=", ":43002"])).stdout
    assert listening == ""


async def test_container_runtimes_are_as_just_installed() -> None:
    """No daemon's socket, no configuration, and nobody's credentials, when tests begin."""
    left = json.loads((await run([sys.executable, "-c", LOOK])).stdout)
    assert left == ["/etc/containers", "/etc/containers/policy.json"]


def test_podman_and_skopeo_take_any_image() -> None:
    assert json.loads(Path("/etc/containers/policy.json").read_text()) == PERMISSIVE


def test_the_environment_is_clean() -> None:
    """Proxies, credentials and options of eagle-node that a user has set do not reach the tests."""
    own = {"HOME", "LANG", "PATH", "TERM", "TMPDIR"}
    assert {name for name in os.environ if not name.startswith("PYTEST_")} <= own


def test_no_name_resolves() -> None:
    """With or without the internet, and at once."""
    with pytest.raises(socket.gaierror):
        socket.getaddrinfo("example.com", 443)
    assert socket.gethostbyname(socket.gethostname()) == "127.0.0.1"
