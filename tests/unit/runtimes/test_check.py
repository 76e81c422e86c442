"""Whether the node reaches the registries that a host's images come from."""

from __future__ import annotations

import socket
import sys
import time
from pathlib import Path
from socket import gethostname

import pytest
from aiohttp import web
from yarl import URL

from eagle_node.common.errors import Level
from eagle_node.runtimes.check import (
    check_upstream,
    image_per_registry,
    listener_started,
    split_image,
)
from eagle_node.runtimes.system_files import Runtime, RuntimeRegistry
from tests.integration.registry.origin import NAME
from tests.support.clients.route import short_directory
from tests.support.process import running
from tests.unit.proxy.rig import proxying


async def nothing(request: web.Request) -> web.StreamResponse:
    """A registry without images."""
    return web.json_response({"errors": [{"code": "MANIFEST_UNKNOWN"}]}, status=404)


async def test_the_missing_setting_is_named(tmp_path: Path) -> None:
    """It comes from the runtime's files, or else from the node's error."""
    async with proxying(tmp_path, nothing) as rig:
        # By its name: at loopback addresses registries are output to speak plain HTTP.
        image, plain = "team/app:v1", f"{gethostname()}:{URL(rig.origin.url).port}"
        reached = await check_upstream(Runtime.CONTAINERD, rig.url, NAME, image, [])
        guessed = await check_upstream(Runtime.CONTAINERD, rig.url, plain, image, [])
        theirs = RuntimeRegistry(name=plain, url="http://r.example", ca_files=["/tls/ca.pem"])
        reported = await check_upstream(Runtime.CONTAINERD, rig.url, plain, image, [theirs])
    assert (reached.level, reached.text) == (Level.OK, f"the node reaches {NAME}")
    assert guessed.level is Level.ERROR
    assert f'with name = "{plain}", url = "http://{plain}"; then' in guessed.remedy
    assert 'url = "http://r.example", ca-file = "/tls/ca.pem"; then' in reported.remedy


async def test_a_failing_registry_is_not_blamed_on_a_setting(tmp_path: Path) -> None:
    for status, reported in ((429, "docker-config"), (500, "curl -v")):

        async def failing(_: web.Request, status: int = status) -> web.StreamResponse:
            return web.Response(status=status)

        async with proxying(tmp_path / str(status), failing) as rig:
            found = await check_upstream(Runtime.CONTAINERD, rig.url, NAME, "team/app:v1", [])
        assert reported in found.remedy
        assert "[[registry]]" not in found.remedy


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("alpine:3", ("docker.io", "library/alpine:3")),
        ("grafana/loki:3", ("docker.io", "grafana/loki:3")),
        ("docker.io/library/alpine:3", ("docker.io", "library/alpine:3")),
        ("r.example:5000/a/b:c", ("r.example:5000", "a/b:c")),
        ("localhost/a:b", ("localhost", "a:b")),
    ],
)
def test_short_image_names_belong_to_docker_hub(name: str, parts: tuple[str, str]) -> None:
    assert split_image(name) == parts


def test_one_tagged_image_per_registry_is_tested() -> None:
    images = ["r.example/a:<none>", "r.example/b:1", "r.example/c:2", "other.example/d:3"]
    found = image_per_registry(images, ["r.example", "new.example"])
    assert found["r.example"] == "b:1"
    assert list(found) == ["r.example", "new.example"]


SERVE = """
import socket, sys
listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
while True:
    listener.accept()
"""


async def test_the_start_time_of_a_listener_is_found(tmp_path: Path) -> None:
    with short_directory() as directory:
        path = directory / "a b.sock"

        async def is_up() -> bool:
            return listener_started(path) is not None

        before = time.time()
        async with running(
            [sys.executable, "-c", SERVE, str(path)], log=tmp_path / "log", ready=is_up
        ):
            started = listener_started(path)
            after = time.time()
    assert started is not None
    assert before - 0.05 <= started <= after


def test_a_socket_without_listener_has_no_start_time(tmp_path: Path) -> None:
    assert listener_started(tmp_path / "none") is None
    with short_directory() as directory:
        path = directory / "dead.sock"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
        assert listener_started(path) is None
