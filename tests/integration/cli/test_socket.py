"""The proxy's socket from systemd. ``tests/artefacts/systemd.py`` restarts the real service."""

from __future__ import annotations

from pathlib import Path

from tests.support import http
from tests.support.node import ANY_PORT, EAGLE_NODE
from tests.support.origin import NAME, scripted_origin
from tests.support.process import running
from tests.support.pulls import REPOSITORY
from tests.support.registry import free_port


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
