"""Whether the node reaches the registries that a host's images come from."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from socket import create_server, gethostname

import pytest
from aiohttp import web
from yarl import URL

from eagle_node.common.errors import Level
from eagle_node.proxy.blobs import API_VERSION
from eagle_node.runtimes import check
from eagle_node.runtimes.clients import listener_started
from eagle_node.runtimes.system_files import Runtime, RuntimeRegistry
from tests.integration.registry.builders import respond
from tests.support import http
from tests.support.clients.route import short_directory
from tests.support.origin import NAME
from tests.support.process import running
from tests.unit.proxy.builders import proxying


@pytest.mark.slow
async def test_pulls_hang_at_a_stopped_node_and_bypass_one_that_has_ended() -> None:
    """The kernel accepts connections for a stopped process, so runtimes do not fall back."""
    with create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        stopped = await check.check_node(url)
    ended = await check.check_node(url)
    assert stopped.text.endswith("so pulls hang")
    assert stopped.remedy.startswith("restart it")
    assert ended.text.endswith("so runtimes pull from the registries")
    assert ended.remedy.startswith("start it")


async def test_the_missing_setting_is_named(tmp_path: Path) -> None:
    """It comes from the runtime's files, or else from the node's error."""
    async with proxying(tmp_path, respond(404, API_VERSION)) as proxy:
        # By its name: at loopback addresses registries are assumed to speak plain HTTP.
        image, plain = "team/app:v1", f"{gethostname()}:{URL(proxy.origin.url).port}"
        reached = await check.check_upstream(Runtime.CONTAINERD, proxy.url, NAME, image, [])
        guessed = await check.check_upstream(Runtime.CONTAINERD, proxy.url, plain, image, [])
        theirs = RuntimeRegistry(name=plain, url="http://r.example", ca_files=["/tls/ca.pem"])
        reported = await check.check_upstream(Runtime.CONTAINERD, proxy.url, plain, image, [theirs])
    assert (reached.level, reached.text) == (Level.OK, f"the node reaches {NAME}")
    assert guessed.level is Level.ERROR
    assert f'with name = "{plain}", url = "http://{plain}"; then' in guessed.remedy
    assert 'url = "http://r.example", ca-file = "/tls/ca.pem"; then' in reported.remedy


@pytest.mark.parametrize(
    ("status", "remedy"), [(429, "docker-config"), (500, "curl -v"), (400, "speaks TLS")]
)
async def test_the_status_of_a_failing_registry_decides_the_remedy(
    tmp_path: Path, status: int, remedy: str
) -> None:
    async with proxying(tmp_path, respond(status)) as proxy:
        found = await check.check_upstream(Runtime.CONTAINERD, proxy.url, NAME, "team/app:v1", [])
    assert remedy in found.remedy


async def test_a_registry_that_refuses_the_name_with_its_own_error_is_reached(
    tmp_path: Path,
) -> None:
    async def refuse(_: web.Request) -> web.Response:
        return web.json_response({"errors": [{"code": "NAME_INVALID"}]}, status=400)

    async with proxying(tmp_path, refuse) as proxy:
        found = await check.check_upstream(Runtime.CONTAINERD, proxy.url, NAME, "team/app:v1", [])
    assert found.level is Level.OK


@pytest.mark.parametrize(("withholds_login", "level"), [(False, Level.OK), (True, Level.WARNING)])
async def test_a_private_registry_is_bypassed_if_the_runtime_withholds_its_login(
    withholds_login: bool, level: Level
) -> None:
    async with http.web_server(web.route("*", "/{path:.*}", respond(401))) as url:
        found = await check.check_upstream(
            Runtime.K3S, url, NAME, "team/app:v1", [], withholds_login=withholds_login
        )
    assert found.level is level


async def test_the_remedy_for_docker_hub_names_its_registry_and_not_its_web_site() -> None:
    async with http.web_server(web.route("*", "/{path:.*}", respond(502))) as url:
        found = await check.check_upstream(Runtime.DOCKER, url, "docker.io", "team/app:v1", [])
    assert "curl -v https://registry-1.docker.io/v2/" in found.remedy
    assert "[[registry]]" not in found.remedy


def test_one_tagged_image_per_registry_is_tested() -> None:
    names = ["<none>:<none>", "r.test:5/a:<none>", "r.test:5/a/b:1", "r.test:5/c:2", "alpine:3"]
    assert check.image_per_registry(names) == {"r.test:5": "a/b:1", "docker.io": "library/alpine:3"}
    assert check.image_per_registry(names[:2]) == {"r.test:5": "a:latest"}, "pulled by digest"


async def test_the_start_time_of_a_listener_is_found(tmp_path: Path) -> None:
    with short_directory() as directory:
        path, before = directory / "a b.sock", time.time()
        assert listener_started(path) is None
        listen = f"s = socket(AF_UNIX); s.bind({str(path)!r}); s.listen()"
        argv = [sys.executable, "-c", f"from socket import *; {listen}\nwhile True: s.accept()"]
        async with running(argv, log=tmp_path / "log", ready=lambda: listener_started(path)):
            assert before - 0.05 <= (listener_started(path) or 0) <= time.time()
        assert path.exists()
        assert listener_started(path) is None
