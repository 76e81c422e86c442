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
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from xml.etree import ElementTree

from tests.support import http, write
from tests.support.go_program import GoProgram
from tests.support.netns import Host, network
from tests.support.node import eagle_node
from tests.support.process import running
from tests.support.registry import CONFIG, free_port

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

KNOWN = frozenset(
    ("zot", "HTTP_PROXY", f"OCI Conformance Test/{test}")
    for test in (
        "sha256 blobs/empty/blob-patch-chunked",
        "sha256 blobs/empty/blob-patch-stream",
        "sha512 blobs/empty/blob-post-only",
        "sha512 blobs/empty/blob-post-put",
    )
)
"""These fail only through a node: this zot deletes an empty blob at a HEAD (docs/tested.md)."""

Configure = Callable[[Path, str], Sequence[str]]
"""A registry's arguments, for a directory and a ``host:port``."""


async def main(argv: Sequence[str]) -> int:
    """Print a table. Return 1 if a test that is not `KNOWN` fails only through the node."""
    known: Mapping[str, tuple[GoProgram | None, Configure]] = {
        "docker-registry": (None, _configure_distribution),
        "distribution": (DISTRIBUTION, _configure_distribution),
        "zot": (ZOT, _configure_zot),
        "olareg": (OLAREG, _configure_olareg),
    }
    parser = argparse.ArgumentParser(prog="python -m tests.conformance")
    parser.add_argument("registries", nargs="*", default=list(known), metavar="REGISTRY")
    arguments = parser.parse_args(argv)
    if (suite := _built(SUITE)) is None:
        return 1
    worse = 0
    print(f"OCI distribution-spec 1.1, suite {SUITE.version}", flush=True)
    print("| registry | route | passed | failed | skipped |\n|---|---|---|---|---|", flush=True)
    for name in arguments.registries:
        source, configure = known[name]
        if program := _built(source) if source else shutil.which(name):
            worse += await _compare(name, suite, program, configure)
        else:
            print(f"{name} is left out: it is neither built nor installed", file=sys.stderr)
    return int(worse > 0)


async def _compare(name: str, suite: str, program: str, configure: Configure) -> int:
    """Print a registry's rows; the number of tests that only fail through the node."""
    found: dict[str, Mapping[str, Counter[str]]] = {}
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="conformance-")))
        # Go sends nothing to loopback through a proxy, so the registry is on another host.
        net = await enter(network(["origin", "host"]))
        origin, data = net["origin"], directory / "registry"
        address = f"{origin.address}:{free_port(origin.address, origin.namespace)}"
        data.mkdir()
        registry = running(
            [program, *configure(data, address)],
            log=directory / "registry.log",
            namespace=origin.namespace,
            ready=lambda: http.answers(f"http://{address}/v2/", namespace=origin.namespace),
        )
        await enter(registry)
        flags = ("--registry", f"{address}=http://{address}", "--default-registry", address)
        node = await enter(eagle_node(directory / "node", *flags, on=net["host"], timeout=START_S))
        for route, target, env in (
            ("direct", address, {}),
            ("mirror", node.proxy_address, {}),
            ("HTTP_PROXY", address, {"HTTP_PROXY": node.proxy_url, "NO_PROXY": ""}),
        ):
            found[route] = await _results(suite, target, directory / route, net["host"], env)
            count = sum(found[route].values(), Counter[str]())
            cells = [name, route, count["passed"], count["failed"], count["skipped"]]
            print("|", " | ".join(map(str, cells)), "|", flush=True)
    worse = 0
    for route, results in found.items():
        for test, result in results.items():
            more = result["failed"] - found["direct"].get(test, Counter[str]())["failed"]
            if more > 0 and (name, route, test) in KNOWN:
                print(f"{name}, {route}: known to fail: {test}", flush=True)
            elif more > 0:
                worse += more
                print(f"{name}, {route}: fails only through the node: {test}", flush=True)
    return worse


async def _results(
    suite: str, target: str, directory: Path, host: Host, env: Mapping[str, str]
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
    log, env = directory / "output.log", {**settings, **env}
    async with running([suite], log=log, namespace=host.namespace, env=env) as process:
        await process.wait(timeout=SUITE_S)
    found: dict[str, Counter[str]] = {}
    for case in ElementTree.parse(directory / "junit.xml").iter("testcase"):
        result = RESULTS.get(case.get("status", ""), "failed")
        found.setdefault(case.get("name", ""), Counter())[result] += 1
    return found


def _configure_distribution(directory: Path, address: str) -> Sequence[str]:
    text = CONFIG.format(root=directory / "blobs", address=address, tls="", auth="", notify="")
    return ["serve", str(write(directory / "config.yml", text))]


def _configure_zot(directory: Path, address: str) -> Sequence[str]:
    host, _, port = address.rpartition(":")
    settings = {
        "storage": {"rootDirectory": str(directory / "blobs")},
        "http": {"address": host, "port": port},
        "log": {"level": "error"},
    }
    return ["serve", str(write(directory / "config.json", json.dumps(settings)))]


def _configure_olareg(directory: Path, address: str) -> Sequence[str]:
    host, _, port = address.rpartition(":")
    deletion = ["--api-delete", "--api-blob-delete"]
    return ["serve", "--addr", host, "--port", port, "--dir", str(directory), *deletion]


def _built(program: GoProgram) -> str | None:
    """The program's path; None, and a message, if it cannot be built."""
    if not program.path.exists():
        print(f"building {program.package}@{program.version}", file=sys.stderr, flush=True)
    try:
        return str(program.build())
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"{program.package} cannot be built: {error}", file=sys.stderr, flush=True)
        return None


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:])))
