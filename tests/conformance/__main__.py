"""``python -m tests.conformance [REGISTRY …]``: OCI conformance with and without a node.

The distribution-spec suite pushes, pulls and deletes at each registry: directly, through the node's
mirror address, and through the node as HTTP proxy. The output lists tests that fail only through
the node. The suite and the registries are built from Go modules (`tests.support.go_program`).
Unavailable ones are reported and skipped.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from tests.support import http
from tests.support.go_program import GoProgram
from tests.support.netns import Host, network
from tests.support.node import eagle_node
from tests.support.process import running
from tests.support.registry import CONFIG, docker_registry, free_port

SUITE = GoProgram(
    package="github.com/opencontainers/distribution-spec/conformance",
    version="v0.0.0-20260831232431-97274622c111",
)
DISTRIBUTION = GoProgram(
    package="github.com/distribution/distribution/v3/cmd/registry", version="v3.1.3"
)
ZOT = GoProgram(
    package="zotregistry.dev/zot/cmd/zot",
    module="zotregistry.dev/zot",
    version="v1.4.4-0.20241020091450-edb549142830",  # of October 2024
)
OLAREG = GoProgram(package="github.com/olareg/olareg/cmd/olareg", version="v0.2.2")
SUITE_S = 3600.0
START_S = 300.0

RESULTS = {"passed": "passed", "skipped": "skipped", "disabled": "skipped"}
"""Maps the suite's result names. All other results are failures."""

Serve = Callable[[Path, Host], AbstractAsyncContextManager[str]]
"""Runs a registry in a directory, on a host; gives its ``host:port``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Missing:
    """A registry that is unavailable here."""

    why: str


async def main(argv: Sequence[str]) -> int:
    """Print a table. Return 1 if a test fails only through the node."""
    parser = argparse.ArgumentParser(prog="python -m tests.conformance")
    known: Mapping[str, Callable[[], Serve | Missing]] = {
        "docker-registry": _debians,
        "distribution": lambda: _built(DISTRIBUTION, _configure_distribution),
        "zot": lambda: _built(ZOT, _configure_zot),
        "olareg": lambda: _built(OLAREG, _configure_olareg),
    }
    parser.add_argument("registries", nargs="*", default=list(known), metavar="REGISTRY")
    arguments = parser.parse_args(argv)
    suite = _program(SUITE)
    if isinstance(suite, Missing):
        print(f"error: no conformance suite: {suite.why}", file=sys.stderr)
        return 1
    worse = 0
    print(f"OCI distribution-spec 1.1, suite {SUITE.version}", flush=True)
    print("| registry | way | passed | failed | skipped |\n|---|---|---|---|---|", flush=True)
    for name in arguments.registries:
        registry = known[name]()
        if isinstance(registry, Missing):
            print(f"{name} is left out: {registry.why}", file=sys.stderr, flush=True)
            continue
        worse += await _compare(name, suite, registry)
    return int(worse > 0)


async def _compare(name: str, suite: Path, serve: Serve) -> int:
    """Print a registry's rows; the number of tests that only fail through the node."""
    found: dict[str, Mapping[str, Counter[str]]] = {}
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="conformance-")))
        # Go sends nothing to loopback through a proxy, so the registry is on another host.
        net = await enter(network(["origin", "host"]))
        address = await enter(serve(directory / "registry", net["origin"]))
        node = await enter(
            eagle_node(
                directory / "node",
                *("--registry", f"{address}=http://{address}", "--default-registry", address),
                on=net["host"],
                timeout=START_S,
            )
        )
        for way, target, env in (
            ("direct", address, {}),
            ("mirror", node.proxy_address, {}),
            ("HTTP_PROXY", address, {"HTTP_PROXY": node.proxy_url, "NO_PROXY": ""}),
        ):
            found[way] = await _results(suite, target, directory / way, net["host"], env)
            count = sum(found[way].values(), Counter[str]())
            print(
                f"| {name} | {way} | {count['passed']} | {count['failed']} | {count['skipped']} |",
                flush=True,
            )
    worse = 0
    for way, results in found.items():
        for test, result in results.items():
            more = result["failed"] - found["direct"].get(test, Counter[str]())["failed"]
            if more > 0:
                worse += more
                print(f"{name}, {way}: fails only through the node: {test}", flush=True)
    return worse


async def _results(
    suite: Path, target: str, directory: Path, host: Host, env: Mapping[str, str]
) -> Mapping[str, Counter[str]]:
    """How many of the tests of each name are ``passed``, ``failed`` and ``skipped``.

    Tests of several tags share one name and run in any order.
    """
    repository = directory.name.lower()
    settings = {
        "OCI_REGISTRY": target,
        "OCI_TLS": "disabled",
        "OCI_VERSION": "1.1",
        "OCI_RESULTS_DIR": str(directory),
        "OCI_REPO1": f"{repository}/one",
        "OCI_REPO2": f"{repository}/two",
    }
    async with running(
        [str(suite)],
        log=directory / "output.log",
        namespace=host.namespace,
        env={**settings, **env},
    ) as process:
        await process.wait(timeout=SUITE_S)
    found: dict[str, Counter[str]] = {}
    for case in ElementTree.parse(directory / "junit.xml").iter("testcase"):
        result = RESULTS.get(case.get("status", ""), "failed")
        found.setdefault(case.get("name", ""), Counter())[result] += 1
    return found


def _debians() -> Serve | Missing:
    if shutil.which("docker-registry") is None:
        return Missing(why="apt install docker-registry")

    @asynccontextmanager
    async def serve(directory: Path, host: Host) -> AsyncIterator[str]:
        async with docker_registry(directory, on=host) as registry:
            yield registry.address

    return serve


def _configure_distribution(directory: Path, address: str) -> Sequence[str]:
    config = directory / "config.yml"
    config.write_text(
        CONFIG.format(root=directory / "blobs", address=address, tls="", auth="", notify="")
    )
    return ["serve", str(config)]


def _configure_zot(directory: Path, address: str) -> Sequence[str]:
    host, _, port = address.rpartition(":")
    settings = {
        "storage": {"rootDirectory": str(directory / "blobs")},
        "http": {"address": host, "port": port},
        "log": {"level": "error"},
    }
    config = directory / "config.json"
    config.write_text(json.dumps(settings))
    return ["serve", str(config)]


def _configure_olareg(directory: Path, address: str) -> Sequence[str]:
    host, _, port = address.rpartition(":")
    deletion = ["--api-delete", "--api-blob-delete"]
    return ["serve", "--addr", host, "--port", port, "--dir", str(directory), *deletion]


def _built(program: GoProgram, configure: Callable[[Path, str], Sequence[str]]) -> Serve | Missing:
    """Run a built registry. ``configure`` returns its arguments for a directory and an address."""
    path = _program(program)
    if isinstance(path, Missing):
        return path

    def command(directory: Path, address: str) -> Sequence[str]:
        directory.mkdir()
        return [str(path), *configure(directory, address)]

    @asynccontextmanager
    async def serve(directory: Path, host: Host) -> AsyncIterator[str]:
        address = f"{host.address}:{free_port(host.address, host.namespace)}"

        async def is_up() -> bool:
            return await http.answers(f"http://{address}/v2/", namespace=host.namespace)

        async with running(
            command(directory, address),
            log=directory / "registry.log",
            namespace=host.namespace,
            ready=is_up,
        ):
            yield address

    return serve


def _program(program: GoProgram) -> Path | Missing:
    if not program.path.exists():
        print(f"building {program.package}@{program.version}", file=sys.stderr, flush=True)
    try:
        return program.build()
    except (OSError, subprocess.CalledProcessError) as error:
        return Missing(why=str(error))


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
