"""``eagle-node doctor`` against real registries and a real node."""

from __future__ import annotations

import json
import socket
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from eagle_node.api.schema import NodeProblem
from eagle_node.cli.doctor import check_nodes, check_registries, check_status
from eagle_node.cli.node_api import RunningNode
from eagle_node.common.errors import Finding, error, warning
from eagle_node.common.net import Address
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig
from eagle_node.runtimes.check import check_upstream
from eagle_node.runtimes.system_files import Runtime
from tests.support import http
from tests.support.certificates import issue
from tests.support.fake_node import FakeNode
from tests.support.images import random_image
from tests.support.node import EAGLE_NODE
from tests.support.origin import NAME, scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, pull_image
from tests.support.registry import docker_registry
from tests.support.site import scripted_site, site
from tests.support.waiting import until_value

DOCTOR = (*EAGLE_NODE, "doctor", "--no-runtimes", "--only-configured-registries")
CLOSED = Address("127.0.0.1", 9)


async def check(url: str, **files: Any) -> list[Finding]:
    registry = RegistryConfig(name="r", url=url, **files)
    return await check_registries(Config(registry=(registry,), only_configured_registries=True))


async def test_each_tls_failure_has_its_remedy(tmp_path: Path) -> None:
    tls, other = issue(tmp_path / "tls"), issue(tmp_path / "other")
    async with docker_registry(tmp_path / "registry", tls=tls) as registry:
        (trusted,) = await check(registry.url, ca_file=tls.authority)
        (unknown_ca,) = await check(registry.url)
        (wrong_ca,) = await check(registry.url, ca_file=other.authority)
        pair = {"client_cert_file": tls.certificate, "client_key_file": other.key}
        (wrong_key,) = await check(registry.url, **pair)
        assert await check(registry.url, ca_file=tls.key) == [], "the file checks report this"
    assert trusted.level == "ok"
    assert "is not trusted" in unknown_ca.text
    assert "ca-file" in unknown_ca.remedy
    assert wrong_ca.remedy.startswith(f"{other.authority} does not contain the CA")
    assert "client-key-file" in wrong_key.remedy


async def test_a_registry_that_refuses_the_client_certificate_is_no_network_fault(
    tmp_path: Path,
) -> None:
    tls = issue(tmp_path / "tls")
    other = issue(tmp_path / "other")
    async with docker_registry(tmp_path / "registry", tls=tls, is_mutual=True) as registry:
        ask = partial(check, registry.url, ca_file=tls.authority)
        (right,) = await ask(client_cert_file=tls.certificate, client_key_file=tls.key)
        (wrong,) = await ask(client_cert_file=other.certificate, client_key_file=other.key)
        (missing,) = await ask()
    assert right.level == "ok"
    for finding in (wrong, missing):
        assert "TLS failed" in finding.text
        assert "client-cert-file" in finding.remedy


async def test_an_encrypted_client_key_is_named(tmp_path: Path) -> None:
    tls = issue(tmp_path)
    key = tmp_path / "encrypted.key"
    await run(["openssl", "pkey", "-aes128", "-passout=pass:word", f"-in={tls.key}", f"-out={key}"])
    url = f"https://{CLOSED}"
    (finding,) = await check(url, client_cert_file=tls.certificate, client_key_file=key)
    assert finding.text.endswith(f"{key} is encrypted")
    assert "passphrase" in finding.remedy


async def test_a_registry_without_tls_is_named_with_its_url() -> None:
    async with scripted_origin() as origin:
        (finding,) = await check(origin.url.replace("http:", "https:"))
    assert finding.remedy.endswith(f"--registry r={origin.url}")


async def test_clock_skew_is_detected_from_a_registry_that_asks_for_credentials() -> None:
    async def in_1999(_: web.Request) -> web.Response:
        return web.Response(status=401, headers={"Date": "Fri, 31 Dec 1999 23:59:59 GMT"})

    async with http.web_server(web.get("/v2/", in_1999)) as url:
        answers, skew = await check(url)
    assert (answers.level, skew.level) == ("ok", "warning")
    assert "ahead of that of registry r" in skew.text


async def test_static_seeders_and_trackers_are_checked() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        there = Address(*listener.getsockname())
        findings = await check_nodes(Config(seeder=(there, CLOSED), tracker=(f"http://{there}",)))
    assert [each.level for each in findings] == ["ok", "error", "ok"]
    assert findings[1].remedy.endswith("--seeder")


async def test_the_nodes_problems_are_shown_with_their_remedies() -> None:
    full = NodeProblem(level="error", subject="disk", text="it is full", remedy="make room")
    alone = NodeProblem(level="warning", subject="cluster", text="alone", remedy="correct --join")
    async with FakeNode() as fake:
        node = RunningNode(pid=1, ports={"api": int(fake.url.rpartition(":")[2])})
        config = Config(api_listen=Address("127.0.0.1", node.ports["api"]))
        fake.found_problems = [alone, full]
        first, second, *rest = await check_status(config, node)
        fake.found_problems = [alone]
        assert (await check_status(config, node))[0].level == "ok"
    assert first == error("disk", "the node is not ready: it is full", "make room")
    assert second == warning("cluster", "alone", "correct --join")
    assert any(each.text.endswith(" is dead") for each in rest)


async def test_a_healthy_node_is_status_0_and_is_recognised_by_its_ports(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, "--cache-reserve", "0") as here:
        node = await here.node("a", program=("env", *EAGLE_NODE))  # with its own command line
        doctor, data, pid = (*DOCTOR, *here.flags), str(tmp_path / "a/data"), node.process.pid
        shown = (await run([*doctor, "--data-dir", data, "--all"])).stdout
        brief = (await run([*doctor, "--data-dir", data])).stdout
        document = json.loads((await run([*doctor, "--data-dir", data, "--json"])).stdout)
        with pytest.raises(CommandFailed, match="status 1") as caught:
            await run([*doctor, "--data-dir", f"{tmp_path}/b", "--api-listen", node.api_url[7:]])
    assert f"another node (process {pid}) has" in str(caught.value)
    assert f"eagle-node doctor --data-dir {data};" in str(caught.value)
    assert f"the node (process {pid}) listens on" in shown
    assert "is ready; roles: peer, proxy, seeder, tracker" in shown
    assert f"{here.registry.url} answers" in shown
    assert "✓" not in brief
    assert f"; {shown.count('✓')} checks passed" in brief.splitlines()[-1]
    assert document["ok"] is True
    assert set(document["findings"][0]) == {"level", "subject", "text", "remedy"}


async def test_an_unreachable_registry_is_status_1(tmp_path: Path) -> None:
    with pytest.raises(CommandFailed, match="status 1") as caught:
        await run([*DOCTOR, "--data-dir", str(tmp_path), "--registry", f"r=http://{CLOSED}"])
    assert f"no node runs on {tmp_path}" in str(caught.value)
    caught.match(r"✗ registry r .*does not answer.*\n +→ check DNS, routes.*--registry r=URL")


async def test_a_registry_that_fails_is_a_warning_while_its_mirror_answers() -> None:
    """A firewall may admit only the mirror. Pulls work there."""
    closed = f"http://{CLOSED}"
    async with scripted_origin() as origin:
        mirror = RegistryConfig(name="m", url=origin.url)
        findings = await check(closed, mirror=(mirror,))
    assert [each.level for each in findings] == ["ok", "warning"]
    assert findings[1].text.endswith("only what its mirrors have can be pulled")
    assert [each.level for each in await check(closed, mirror=(mirror,))] == ["error", "error"]


async def test_its_request_for_an_image_is_not_the_last_pull(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [1 << 20])
    async with site(tmp_path, image=image) as here:
        node = await here.node("a")

        async def last_pulled_s() -> float:
            (row,) = (await node.api("/v1/images"))["images"]
            return float(row["last_pulled_s"])

        await pull_image(node, image)
        await node.until_cached(len(image.blobs))
        before = await until_value(last_pulled_s, lambda age_s: age_s > 1)
        found = await check_upstream(
            Runtime.CONTAINERD, node.proxy_url, NAME, f"{REPOSITORY}:latest", ()
        )
        assert "from the registry" in found.text
        assert await last_pulled_s() >= before
