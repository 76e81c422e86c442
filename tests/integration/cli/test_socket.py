"""The proxy's socket from systemd. ``tests/artefacts/systemd.py`` restarts the real service."""

from __future__ import annotations

from pathlib import Path

from eagle_node.config.config import Config
from eagle_node.config.values import MIRROR_ADDRESS
from tests.support import http
from tests.support.netns import network
from tests.support.node import ANY_PORT, EAGLE_NODE
from tests.support.origin import NAME, scripted_origin
from tests.support.process import running
from tests.support.pulls import REPOSITORY
from tests.support.registry import free_port
from tests.support.waiting import until


async def test_a_pull_waits_at_the_socket_until_the_node_has_started(tmp_path: Path) -> None:
    """The socket replaces ``--proxy-listen``."""
    address = f"127.0.0.1:{free_port()}"
    async with scripted_origin() as origin:
        digest = origin.add_random(1000)
        node = [*EAGLE_NODE, "run", f"--data-dir={tmp_path}/data", *ANY_PORT, *origin.flags]
        argv = ["systemd-socket-activate", f"--listen={address}", *node]
        async with running(argv, log=tmp_path / "log") as process:
            await process.until_logged("Listening on")
            url = f"http://{address}/v2/{REPOSITORY}/blobs/{digest}?ns={NAME}"
            await http.download(url, digest=digest)
            assert f"the socket at {address} from systemd" in process.log()


async def test_a_socket_unit_passes_the_privileged_port_too(tmp_path: Path) -> None:
    async with network(["a"]) as net:
        namespace = net["a"].namespace
        addresses = (MIRROR_ADDRESS, "127.0.0.1:5001")
        node = [*EAGLE_NODE, "run", f"--data-dir={tmp_path}/data", *ANY_PORT]
        argv = ["systemd-socket-activate", *(f"--listen={each}" for each in addresses), *node]
        async with running(argv, log=tmp_path / "log", namespace=namespace) as process:
            await process.until_logged("Listening on", count=2)
            for address in addresses:
                assert (await http.get(f"http://{address}/v2/", namespace=namespace)).status == 200


async def test_status_warns_if_another_program_has_the_privileged_port(tmp_path: Path) -> None:
    async with network(["a"]) as net:
        namespace = net["a"].namespace
        holder = ["systemd-socket-activate", f"--listen={MIRROR_ADDRESS}", "true"]
        node = [*EAGLE_NODE, "run", f"--data-dir={tmp_path}/data"]
        async with running(holder, log=tmp_path / "holder.log", namespace=namespace) as other:
            await other.until_logged("Listening on")
            async with running(node, log=tmp_path / "log", namespace=namespace):
                url = f"http://{Config().api_address}"
                await until(lambda: http.answers(f"{url}/readyz", namespace=namespace))
                status = (await http.get(f"{url}/v1/status", namespace=namespace)).json()
                assert "mirror port" in [each["subject"] for each in status["problems"]]
