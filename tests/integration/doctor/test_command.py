"""``eagle-node doctor`` against real registries and a real node."""

from __future__ import annotations

import json
import socket
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from eagle_node.api.schema import NodeProblem, Readiness
from eagle_node.cli.doctor import check_nodes, check_registries, check_status
from eagle_node.cli.doctor_host import RunningNode
from eagle_node.common.errors import Level, error, warning
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from tests.integration.registry.origin import serving, well_behaved
from tests.support.certificates import issue
from tests.support.fake_node import FakeNode
from tests.support.node import eagle_node
from tests.support.process import CommandFailed, run
from tests.support.registry import docker_registry

COMMAND = [sys.executable, "-m", "eagle_node", "doctor", "--no-runtimes"]


def registries(*given: RegistryConfig) -> Config:
    """A node that reaches these, and no other."""
    return Config(registry=given, only_configured_registries=True)


async def test_registries_are_checked(tmp_path: Path, unused_tcp_port: int) -> None:
    """A registry that asks for credentials counts as reachable."""
    tls, other = issue(tmp_path / "tls"), issue(tmp_path / "other")
    async with (
        docker_registry(tmp_path / "registry", tls=tls) as registry,
        serving(well_behaved) as plain,
    ):
        findings = await check_registries(
            registries(
                RegistryConfig(name="trusted", url=registry.url, ca_file=tls.authority),
                RegistryConfig(name="foreign", url=registry.url),
                RegistryConfig(name="gone", url=f"http://127.0.0.1:{unused_tcp_port}"),
                RegistryConfig(name="plain", url=f"https://{plain.host}"),
                RegistryConfig(name="no-pem", url=registry.url, ca_file=tls.key),
                RegistryConfig(name="other", url=registry.url, ca_file=other.authority),
                RegistryConfig(
                    name="unlike",
                    url=registry.url,
                    client_cert_file=tls.certificate,
                    client_key_file=other.key,
                ),
            )
        )
    found = {each.subject.removeprefix("registry "): each for each in findings}
    assert found["trusted"].level is Level.OK
    assert "is not trusted" in found["foreign"].text
    assert "ca-file" in found["foreign"].remedy
    assert "does not answer" in found["gone"].text
    assert "--registry gone=URL" in found["gone"].remedy
    assert found["plain"].remedy.endswith(f"--registry plain=http://{plain.host}")
    assert found["other"].remedy.startswith(f"{other.authority} does not contain the CA")
    assert "client-key-file" in found["unlike"].remedy
    assert "no-pem" not in found, "the file checks report this"


async def test_clock_skew_is_detected_from_the_registry() -> None:

    async def in_1999(request: web.Request) -> web.Response:
        return web.Response(headers={"Date": "Fri, 31 Dec 1999 23:59:59 GMT"})

    async with serving(in_1999) as origin:
        findings = await check_registries(registries(RegistryConfig(name="old", url=origin.url)))
    assert [each.level for each in findings] == [Level.OK, Level.WARNING]
    assert "ahead of that of registry old" in findings[1].text


async def test_static_seeders_and_trackers_are_checked(unused_tcp_port: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        there = Address(*listener.getsockname())
        findings = await check_nodes(
            Config(
                seeder=(there, Address("127.0.0.1", unused_tcp_port)), tracker=(f"http://{there}",)
            )
        )
    assert [each.level for each in findings] == [Level.OK, Level.ERROR, Level.OK]
    assert findings[1].remedy.endswith("--seeder")


async def test_the_nodes_problems_are_shown_with_their_remedies() -> None:
    full = NodeProblem(level="error", subject="disk", text="it is full", remedy="make room")
    alone = NodeProblem(level="warning", subject="cluster", text="alone", remedy="correct --join")
    reported = Readiness(ready=False, reasons=("it is full",), problems=(full, alone))

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/v1/status":
            return web.json_response(msgspec.to_builtins(await FakeNode().status()))
        return web.json_response(
            msgspec.to_builtins(reported), status=200 if reported.ready else 503
        )

    async with serving(answer) as node:
        running = RunningNode(pid=1, ports={"api": int(node.host.partition(":")[2])})
        first, *rest = await check_status(Config(), running)
        reported = Readiness(ready=True, reasons=(), problems=(alone,))
        ready, *_ = await check_status(Config(), running)
    assert first == error("disk", "the node is not ready: it is full", "make room")
    assert warning("cluster", "alone", "correct --join") in rest
    assert ready.level is Level.OK


async def test_a_healthy_node_is_status_0(tmp_path: Path) -> None:
    async with docker_registry(tmp_path / "registry") as registry:
        flags = [
            *["--registry", f"r.example={registry.url}"],
            *["--only-configured-registries", "true", "--cache-reserve", "0"],
        ]
        program = ("env", sys.executable, "-m", "eagle_node")  # with a command line of its own
        async with eagle_node(tmp_path / "node", *flags, program=program) as node:
            argv = [*COMMAND, "--data-dir", str(tmp_path / "node" / "data"), *flags]
            # The flags that the node was given on any port: those of doctor agree with all.
            ports = [
                part
                for name in ("proxy-listen", "api-listen")
                for part in (f"--{name}", "127.0.0.1:0")
            ]
            shown = (await run([*argv, *ports])).stdout
            document: dict[str, Any] = json.loads((await run([*argv, *ports, "--json"])).stdout)
            pid = node.process.pid
            beside = ["--data-dir", str(tmp_path / "other"), *flags]
            beside += ["--api-listen", node.api_url.removeprefix("http://")]
            with pytest.raises(CommandFailed, match="status 1") as caught:
                await run([*COMMAND, *beside])
    reported = " ".join(str(caught.value).split())
    assert f"another node (process {pid}) has" in reported
    assert f"eagle-node doctor --data-dir {tmp_path / 'node' / 'data'};" in reported
    assert f"the node (process {pid}) listens on" in shown
    assert "is ready; roles: peer, proxy, seeder, tracker" in shown
    assert f"{registry.url} answers" in shown
    assert document["ok"] is True
    assert {"level", "subject", "text", "remedy"} == set(document["findings"][0])


async def test_an_error_finding_is_status_1(tmp_path: Path, unused_tcp_port: int) -> None:
    url = f"http://127.0.0.1:{unused_tcp_port}"
    flags = ["--registry", f"r.example={url}", "--only-configured-registries", "true"]
    with pytest.raises(CommandFailed, match="status 1") as caught:
        await run([*COMMAND, "--data-dir", str(tmp_path), *flags])
    reported = str(caught.value)
    assert f"no node runs on {tmp_path}" in reported
    assert "✗ registry r.example" in reported
    assert "→ check DNS, routes and firewalls" in reported
