"""A real eagle-node process on ports of its own."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from eagle_node.config.values import PEER_PORT
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile, create_key_file
from tests.support import http
from tests.support.netns import Host
from tests.support.process import Process, running
from tests.support.waiting import until_value

EAGLE_NODE = (sys.executable, "-m", "eagle_node")
"""The command."""
ANY_PORT = (
    *("--proxy-listen", "127.0.0.1:0", "--api-listen", "127.0.0.1:0"),
    *("--torrent-port", "0"),
    *("--seeder-port", "0", "--peer-port", "0"),
)
ELECTED = ("--role", "auto", "--join", "127.0.0.1:1")
"""Flags of a node that is a cluster of one."""
DEFAULT_PORT = f"--peer-port={PEER_PORT}"
"""The flag of a node on its own host that others find by its address alone."""
PATIENT = "--source-timeout=15"
"""The flag of a node that does not replace a source because the machine is busy."""
UNMEASURED = "--measure-bandwidth=false"
"""The flag of a node whose link does not seem slow because the machine is busy."""
_KEY = "--cluster-key-file"


@dataclass(eq=False)
class Node:
    """A node that runs, and can be killed and started again on the same data directory."""

    directory: Path
    """Holds ``data`` (the data directory) and the log."""
    argv: Sequence[str]
    host: str
    """Address that other nodes reach it at."""
    namespace: str | None
    env: Mapping[str, str] | None = None
    process: Process = field(init=False)
    """The process of the latest start."""
    _run: AsyncExitStack = field(default_factory=AsyncExitStack)
    _ports: dict[str, int] = field(default_factory=dict)

    @property
    def proxy_address(self) -> str:
        """``host:port`` of the mirror and forward proxy, on the node's loopback."""
        return f"127.0.0.1:{self._ports['proxy']}"

    @property
    def proxy_url(self) -> str:
        """Base URL of the mirror and forward proxy."""
        return f"http://{self.proxy_address}"

    @property
    def api_url(self) -> str:
        """Base URL of the control API."""
        return f"http://127.0.0.1:{self._ports['api']}"

    @property
    def seeder_address(self) -> str:
        """``host:port`` of its peer port, as ``--seeder`` takes it."""
        return f"{self.host}:{self._ports['seeder']}"

    @property
    def tracker_url(self) -> str:
        """Base URL of the tracker, as ``--tracker`` takes it."""
        return f"http://{self.host}:{self._ports['tracker']}"

    def port(self, name: str) -> int:
        """A listener's port, as ``ports.json`` names it."""
        return self._ports[name]

    @property
    def torrent_port(self) -> int:
        """The port that serves blobs to other nodes."""
        return self._ports["torrent"]

    @property
    def pins(self) -> tuple[str, ...]:
        """Flags of a node that is proxy and peer only and uses this seeder and tracker."""
        roles = ("--role", "proxy,peer")
        return (*roles, "--seeder", self.seeder_address, "--tracker", self.tracker_url)

    @property
    def key_flags(self) -> tuple[str, ...]:
        """The flags that give it its cluster key; none if it has no key."""
        if _KEY not in self.argv:
            return ()
        return _KEY, self.argv[self.argv.index(_KEY) + 1]

    def log(self) -> str:
        """All output of all starts."""
        return self.process.log()

    async def until_logged(self, text: str, *, count: int = 1, timeout: float = 30.0) -> None:
        """Wait until the log has ``text``, ``count`` times."""
        await self.process.until_logged(text, count=count, timeout=timeout)

    async def api(self, path: str) -> Any:
        """The document at a path of the control API."""
        return await http.get_json(self.api_url + path, namespace=self.namespace)

    async def status(self) -> dict[str, Any]:
        """The document of ``/v1/status``."""
        return dict(await self.api("/v1/status"))

    async def holders(self, digest: str) -> Any:
        """The holders of a blob that the node's tracker knows."""
        return await self.tracker(f"/v1/holders/{digest}")

    async def tracker(self, path: str) -> Any:
        """The document at a path of the node's tracker."""
        url, options = self.tracker_url + path, {}
        if self.key_flags:
            keys = ClusterKeyFile(Path(self.key_flags[1])).keys
            url = url.replace("http:", "https:")
            options["ssl"] = NodeIdentity(keys).ssl_context(server=False)
        return await http.get_json(url, namespace=self.namespace, **options)

    async def until_holders(self, digest: str, count: int) -> None:
        """Wait until the node's tracker knows ``count`` holders of the whole blob."""
        await until_value(
            lambda: self.holders(digest),
            lambda holders: [each["segments"] for each in holders] == [None] * count,
        )

    async def until_status(
        self, fact: Callable[[dict[str, Any]], object], *, timeout: float = 30.0
    ) -> dict[str, Any]:
        """The first status that satisfies ``fact``."""
        return await until_value(self.status, fact, timeout=timeout)

    async def until_cached(self, count: int) -> None:
        """Wait until the cache has exactly ``count`` blobs."""
        await self.until_status(lambda status: status["cache"]["blobs"] == count)

    async def start(self, *, timeout: float = 60.0, ports: Mapping[str, int] | None = None) -> None:
        """Start the process and wait until ``/readyz`` succeeds.

        ``ports`` are those that its flags name, for a node that cannot write ``ports.json``.
        """
        ports_file = self.directory / "data" / "ports.json"
        ports_file.unlink(missing_ok=True)

        async def is_ready() -> bool:
            if not (found := dict(ports or _read_ports(ports_file))):
                return False
            self._ports = found
            return await http.answers(f"{self.api_url}/readyz", namespace=self.namespace)

        log = self.directory / "node.log"
        process = running(
            self.argv,
            log=log,
            namespace=self.namespace,
            env=self.env,
            ready=is_ready,
            timeout=timeout,
        )
        self.process = await self._run.enter_async_context(process)

    async def terminate(self) -> int:
        """SIGTERM; the exit status."""
        return await self.process.terminate()

    async def kill(self) -> int:
        """SIGKILL, as a crash; the exit status."""
        return await self.process.kill()

    async def restart(self) -> None:
        """Stop (unless it has ended) and start again; ports change."""
        await self.terminate()
        await self.start()

    async def aclose(self) -> None:
        """Stop the process."""
        await self._run.aclose()


@asynccontextmanager
async def eagle_node(
    directory: Path,
    *flags: str,
    on: Host | None = None,
    host: str = "127.0.0.1",
    namespace: str | None = None,
    program: Sequence[str] = EAGLE_NODE,
    env: Mapping[str, str] | None = None,
    advertise: bool = True,
    timeout: float = 60.0,
) -> AsyncIterator[Node]:
    """Run ``eagle-node run`` with ``flags`` during the block. The node is ready on entry.

    ``on`` selects a test network host's address and namespace. ``host`` is the address that peers
    use, and the node advertises it unless ``advertise`` is false. The proxy and the API stay on
    loopback (of ``namespace``, if given). ``program`` starts a packaged eagle-node. ``env`` is
    added to the environment. ``timeout`` is the readiness timeout in seconds.
    """
    if on is not None:
        host, namespace = on.address, on.namespace
    argv = [
        *[*program, "run", "--data-dir", str(directory / "data")],
        *(["--advertise", host] if advertise else []),
        *ANY_PORT,
        *flags,
    ]
    node = Node(directory, argv, host=host, namespace=namespace, env=env)
    try:
        await node.start(timeout=timeout)
        yield node
    finally:
        await node.aclose()


def cluster_key(path: Path) -> tuple[str, str]:
    """Create a cluster key at ``path``; the flags of a node that has it."""
    create_key_file(path)
    return _KEY, str(path)


def _read_ports(path: Path) -> dict[str, int]:
    try:
        return dict(json.loads(path.read_text()))
    except (FileNotFoundError, json.JSONDecodeError):
        return {}


def problems(status: Mapping[str, Any]) -> list[dict[str, str]]:
    """The problems in a status, but for the lack of a cluster key."""
    return [each for each in status["problems"] if not each["text"].startswith("no cluster key")]
