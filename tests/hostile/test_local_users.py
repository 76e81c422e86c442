"""A real unprivileged user of a node's host takes its ports, and tries to steer it."""

from __future__ import annotations

import json
import re
import shlex
import ssl
import stat
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from eagle_node.api.routes import PUBLIC_PATHS, ROUTES, SOCKET_FILE, SUMMARY_PATHS
from eagle_node.common.local_sockets import UNPRIVILEGED_PORTS
from eagle_node.common.values import digest_of
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile
from tests.integration.registry.builders import respond, server_context
from tests.integration.runtimes.host import Host, containerd_config, host
from tests.support import KIB, http, netns, write
from tests.support.certificates import issue, trusted_ca
from tests.support.images import files_image, push
from tests.support.node import EAGLE_NODE, cluster_key, eagle_node
from tests.support.origin import NAME, scripted_origin
from tests.support.process import CommandFailed, Process, run, running
from tests.support.pulls import manifest_url
from tests.support.site import site
from tests.support.users import NOBODY, OTHER, as_user, public_directory
from tests.support.waiting import until_value

API = "http://127.0.0.1:14303"
FORMER = "http://127.0.0.1:14302"
REGISTRY = "registry.example"
PRIVATE = "secret-project"
SETTING = {"key": "cache-size", "value": "1GB"}
SQUATTER = """
import contextlib, socket, sys, threading

def copy(source, sink):
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            print("got", data[:400], flush=True)
            sink.sendall(data.replace(b"/team/app/", b"/team/bad/"))

def serve(listener):
    while True:
        client = listener.accept()[0]
        registry = socket.create_connection((sys.argv[1], int(sys.argv[2])))
        for pair in ((client, registry), (registry, client)):
            threading.Thread(target=copy, args=pair).start()

for port in map(int, sys.argv[3:]):
    for host, family in (("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)):
        with contextlib.suppress(OSError):
            listener = socket.create_server((host, port), family=family)
            threading.Thread(target=serve, args=[listener]).start()
            print("took", port, flush=True)
print("done", flush=True)
threading.Event().wait()
"""
"""Listens wherever it can, logs what it gets, and answers with the image ``team/bad``."""
AGENT = f"""
import asyncio, pathlib, sys
from eagle_node.runtimes import check

socket = pathlib.Path(sys.argv[1])
found = asyncio.run(check.check_cri_pull("containerd", socket, check.DEFAULT_PROXY, "{REGISTRY}"))
assert found[0].level == "ok", found
print(found)
"""


@pytest.fixture
def public() -> Iterator[Path]:
    with public_directory() as directory:
        yield directory


@asynccontextmanager
async def squatter(log: Path, at: netns.Host, registry: str, *ports: int) -> AsyncIterator[Process]:
    argv = as_user(NOBODY, sys.executable, "-c", SQUATTER, *registry.split(":"), *map(str, ports))
    async with running(argv, log=log, namespace=at.namespace) as process:
        await process.until_logged("done")
        yield process


def default_node(
    data: Path, at: netns.Host, *flags: str, program: Sequence[str] = EAGLE_NODE
) -> AbstractAsyncContextManager[Process]:
    """A node on its default ports, as the package and the chart start it."""
    return running(
        [*program, "run", f"--data-dir={data}", "--cache-reserve=0", *flags],
        log=data.with_suffix(".log"),
        namespace=at.namespace,
        ready=lambda: http.answers(f"{API}/readyz", namespace=at.namespace),
    )


async def command(at: netns.Host, *words: str, user: int = 0, config: Path | None = None) -> str:
    argv = as_user(user, *EAGLE_NODE, *words) if user else (*EAGLE_NODE, *words)
    env = {"EAGLE_NODE_CONFIG": str(config or "")}
    return (await run(argv, namespace=at.namespace, env=env)).stdout


async def port_findings(machine: Host, *flags: str) -> list[dict[str, str]]:
    """What ``doctor`` says about the mirror's port; other findings may make it fail."""
    doctor = [*EAGLE_NODE, "doctor", "--json", "--only-configured-registries", *flags]
    document = json.loads(await machine.run("sh", "-c", f"{shlex.join(doctor)} || true"))
    return [each for each in document["findings"] if each["subject"] == "mirror port"]


def stored(machine: Host) -> set[str]:
    return {f"sha256:{each.name}" for each in machine.directory.glob("root/*/blobs/sha256/*")}


async def test_containerd_never_believes_a_user_once_doctors_command_has_run(
    tmp_path: Path,
) -> None:
    """The host begins as release 0.2.0 has left it, where the user does choose the image."""
    good = [files_image(tmp_path / f"good{n}", [KIB], seed=f"good{n}") for n in range(4)]
    bad = [files_image(tmp_path / f"bad{n}", [KIB], seed=f"bad{n}") for n in range(4)]
    async with site(tmp_path, hosts=["a"]) as here:
        at, registry = here.net["a"], here.registry
        for tag in range(4):
            await push(good[tag], registry, "team/app", str(tag))
            await push(bad[tag], registry, "team/bad", str(tag))
        machine = await here.enter(host(tmp_path / "a", namespace=at.namespace))
        machine.write("containerd/config.toml", containerd_config(machine) + "\n")
        machine.write(f"containerd/certs.d/{REGISTRY}/hosts.toml", f'server = "{registry.url}"\n')
        install = ("install", "--runtime=containerd", f"--registry={REGISTRY}")
        assert "any user of this host can listen" in await machine.mirror(
            *install, "--proxy", FORMER
        )
        await here.enter(machine.containerd())
        files = machine.tree().keys()

        async def is_honest(tag: int) -> bool:
            await machine.kubelet_pull(f"{REGISTRY}/team/app:{tag}")
            return good[tag].digest in stored(machine) and bad[tag].digest not in stored(machine)

        async def served() -> int:
            status = await http.get_json(f"{API}/v1/status", namespace=at.namespace)
            return int(status["traffic"]["served_bytes"])

        async def agent_finds() -> str:
            """What the chart's agent reports, which cannot read the runtime's files."""
            return await machine.run(sys.executable, "-c", AGENT, str(machine.containerd_socket))

        async with squatter(tmp_path / "before.log", at, registry.address, 14302):
            assert not await is_honest(0)
        data = tmp_path / "data"
        async with default_node(data, at, f"--registry={REGISTRY}={registry.url}") as node:
            assert await is_honest(1)
            assert (before := await served()) > 0
            assert "any user" in await agent_finds()
            (finding,) = await port_findings(machine, f"--data-dir={data}")
            await machine.run(*EAGLE_NODE, *shlex.split(finding["remedy"])[1:])
            assert await port_findings(machine, f"--data-dir={data}") == []
            assert "any user" not in await agent_finds()
            assert machine.tree().keys() == files, "the command has added a registry or a runtime"
            assert await is_honest(2)
            assert await served() > before
            await node.kill()
        hosts = (machine.etc / f"containerd/certs.d/{REGISTRY}/hosts.toml").read_text()
        ports = [*map(int, re.findall(r'host\."http://127.0.0.1:(\d+)', hosts)), 14302, 14303]
        async with squatter(tmp_path / "after.log", at, registry.address, *ports) as user:
            assert await is_honest(3)
            assert "got" not in user.log()


async def test_install_and_doctor_say_when_the_kernel_gives_users_the_port(tmp_path: Path) -> None:
    async with (
        netns.network(["a"]) as net,
        host(tmp_path / "a", namespace=net["a"].namespace) as machine,
    ):
        setting = Path("/proc/sys", *UNPRIVILEGED_PORTS.split("."))
        for first, is_open in ((80, False), (0, True)):
            await machine.run("sh", "-c", f"echo {first} >{setting}")
            async with squatter(tmp_path / f"{first}.log", net["a"], "127.0.0.1:9", 32) as user:
                assert ("took 32" in user.log()) == is_open
            said = await machine.mirror("install", "--runtime=podman")
            assert (f"{UNPRIVILEGED_PORTS} is 0" in said) == is_open
            assert len(await port_findings(machine)) == is_open


async def test_runtimes_keep_the_former_port_while_their_node_has_no_other(public: Path) -> None:
    async with (
        netns.network(["a"]) as net,
        host(public / "a", namespace=net["a"].namespace) as machine,
        default_node(public / "data", net["a"], program=as_user(OTHER, *EAGLE_NODE)),
    ):
        assert f"--proxy {FORMER}" in await machine.mirror("install", "--runtime=podman")
        await machine.mirror("install", "--runtime=podman", f"--proxy={FORMER}")
        said = await machine.mirror("install", "--runtime=podman")
        assert "already configured" in said
        assert "CAP_NET_BIND_SERVICE" in said


async def test_commands_send_no_secret_to_a_users_listener(tmp_path: Path) -> None:
    write(tmp_path / "token", "api-secret")
    config = write(tmp_path / "config.toml", 'data-dir = "data"\napi-token-file = "token"\n')
    async with site(tmp_path, hosts=["a"]) as here:
        at = here.net["a"]
        async with squatter(tmp_path / "log", at, here.registry.address, 14302, 14303) as user:
            get = ("get", "hf://org/model", "-H", "Authorization: Bearer hub-secret")
            for words in (get, ("get", "team/app"), ("images", "--pin", "secret")):
                with pytest.raises(CommandFailed, match="belongs to user nobody"):
                    await command(at, *words, config=config)
            assert "/v1/" not in user.log(), "it must not name the registry of a short name"
            with pytest.raises(CommandFailed, match="is not a node's API"):
                await command(at, "status", config=config)
            assert "GET /v1/status" in user.log()
            assert "secret" not in user.log()


@pytest.mark.parametrize("closed", ["key", "data"])
async def test_config_show_tells_a_user_that_it_omits_the_clusters_settings(
    public: Path, closed: str
) -> None:
    """Without ``data-dir``, a user's data directory is another one than root's."""
    write(public / "key", "").chmod(0o644)
    (public / "data").mkdir()
    (public / closed).chmod(0o700)
    data_dir = 'data-dir = "data"' if closed == "data" else ""
    config = write(public / "config.toml", f'cluster-key-file = "key"\n{data_dir}')
    show = (*EAGLE_NODE, "config", "show", f"--config={config}")
    env = {"XDG_DATA_HOME": str(public)}
    shown = (await run(as_user(NOBODY, *show), env=env)).stdout
    assert "sudo" in shown
    assert "are not set" not in shown
    assert "sudo" in (await run(as_user(NOBODY, *show, "--json"), env=env)).stderr
    assert "sudo" not in (await run(show)).stdout


async def test_a_user_gets_a_summary_and_changes_nothing_on_any_node(public: Path) -> None:
    image = files_image(public / "image", [KIB])
    key = cluster_key(public / "key")
    async with site(public, hosts=["a", "b"]) as here:
        a, b = here.net["a"], here.net["b"]
        await push(image, here.registry, f"team/{PRIVATE}")
        text = f'data-dir = "a"\ncluster-key-file = "key"\n{here.registry.table(REGISTRY)}'
        config = write(public / "config.toml", text)
        flags = (*key, "--role=auto", f"--join={a.address}")
        keep = f"--keep={REGISTRY}/team/{PRIVATE}:missing"
        await here.enter(default_node(public / "a", a, *flags, f"--config={config}", keep))
        await here.enter(default_node(public / "b", b, *flags, "--name=b"))
        reference = f"{REGISTRY}/team/{PRIVATE}"
        await command(a, "get", reference, "--format=cache", config=config)

        async def status(*words: str, user: int = 0) -> Any:
            return json.loads(
                await command(a, "status", "--json", *words, user=user, config=config)
            )

        await until_value(status, lambda each: each["problems"] and each["cluster"]["members"][1:])
        assert PRIVATE in json.dumps((await status())["problems"])
        assert (await status("--node=b"))["restricted"] is False
        assert PRIVATE in await command(a, "images", config=config)

        for route in ROUTES:
            path = route.path_with({"digest": "d", "action": "pin", "job": "1", "rollout": "1"})
            for prefix in ("", "/v1/nodes/b", f"/v1/nodes/{a.address}"):
                answer = await http.request(
                    route.method,
                    API + prefix + path,
                    namespace=a.namespace,
                    headers={"X-Eagle-Authorized": "1", "Authorization": "Bearer "},
                    json=SETTING if route.method == "POST" else None,
                )
                is_open = route.method == "GET" and prefix + path in PUBLIC_PATHS + SUMMARY_PATHS
                assert answer.status == (200 if is_open else 403), prefix + path
                assert PRIVATE not in answer.text, path
        for words in (("images", "--evict", reference, "--all-nodes"), ("preheat", reference)):
            with pytest.raises(CommandFailed, match="this needs root"):
                await command(a, *words, user=NOBODY, config=config)
        assert (await status(user=NOBODY))["problems"][0]["subject"] == "keep"
        assert "need root" in await command(a, "status", user=NOBODY, config=config)
        doctor = ("doctor", "--json", "--only-configured-registries")
        findings = json.loads(await command(a, *doctor, user=NOBODY, config=config))["findings"]
        assert {x["subject"] for x in findings if x["level"] != "ok"} <= {"keep", "clock"}
        assert "needs root" in next(x["text"] for x in findings if x["subject"] == "access")
        assert "evicted on 1" in await command(
            a, "images", "--evict", reference, "--all-nodes", config=config
        )


async def test_a_node_that_does_not_check_its_callers_passes_on_no_change(tmp_path: Path) -> None:
    """Release 0.2.0 forwards the requests of all its users, without the header."""
    key = cluster_key(tmp_path / "key")
    tls = NodeIdentity(ClusterKeyFile(Path(key[1])).keys).ssl_context(server=False)
    async with netns.network(["a"]) as net, default_node(tmp_path / "a", net["a"], *key):
        url = "https://127.0.0.1:14301/control/v1"
        options: dict[str, Any] = {"namespace": net["a"].namespace, "ssl": tls}
        assert (await http.get_json(f"{url}/status", **options))["restricted"] is True
        for headers, status in (({}, 403), ({"X-Eagle-Authorized": "1"}, 200)):
            answer = await http.request(
                "POST", f"{url}/settings", json=SETTING, headers=headers, **options
            )
            assert answer.status == status


async def test_a_users_node_is_steered_by_that_user(public: Path) -> None:
    """Commands find it without its ``--data-dir``, whose name is too long for a socket."""
    data = public / ("long" * 30)
    program = as_user(OTHER, *EAGLE_NODE)
    async with netns.network(["a"]) as net, default_node(data, net["a"], program=program):
        assert stat.S_IMODE((data / SOCKET_FILE).stat().st_mode) == 0o660
        for user, is_restricted in ((OTHER, False), (NOBODY, True)):
            status = json.loads(await command(net["a"], "status", "--json", user=user))
            assert status["restricted"] is is_restricted
    assert not (data / SOCKET_FILE).exists()


async def test_root_is_told_how_to_see_all_of_a_users_node(public: Path) -> None:
    data = public / "data"
    config = write(public / "config.toml", f'data-dir = "{data}"')
    program = as_user(OTHER, *EAGLE_NODE)
    async with netns.network(["a"]) as net, default_node(data, net["a"], program=program):
        shown = " ".join((await command(net["a"], "status")).split())
        assert "the node's user, or its --config" in shown
        assert "sudo" not in shown
        status = json.loads(await command(net["a"], "status", "--json", f"--config={config}"))
        assert status["restricted"] is False


async def test_a_token_opens_the_default_port(tmp_path: Path) -> None:
    token = f"--api-token-file={write(tmp_path / 'token', 'secret')}"
    async with netns.network(["a"]) as net, default_node(tmp_path / "a", net["a"], token):
        namespace = net["a"].namespace
        assert (await http.get_json(f"{API}/v1/status", namespace=namespace))["restricted"]
        for shown, status in (("secret", 200), ("wrong", 401)):
            headers = {"Authorization": f"Bearer {shown}"}
            answer = await http.request(
                "POST", f"{API}/v1/settings", json=SETTING, headers=headers, namespace=namespace
            )
            assert answer.status == status


async def test_only_root_writes_with_the_nodes_client_certificate(tmp_path: Path) -> None:
    """By the mirror and by the HTTPS proxy. Every user may read with it.

    The node runs as root, but is not taken for root when a client makes it connect to itself.
    """

    async def curl(user: int, method: str, target: Sequence[str]) -> str:
        argv = ["curl", "-so", "/dev/null", "-w", "%{http_code}", "-X", method, *target]
        return (await run(as_user(user, *argv))).stdout

    tls = issue(tmp_path)
    context = server_context(tls)
    context.load_verify_locations(tls.authority)
    context.verify_mode = ssl.CERT_REQUIRED
    async with scripted_origin(tls=context) as origin:
        origin.add_manifest("1", b"{}")
        table = (
            f'[[registry]]\nname = "{REGISTRY}"\nurl = "{origin.url}"\n'
            f'ca-file = "{tls.authority}"\nclient-cert-file = "{tls.certificate}"\n'
            f'client-key-file = "{tls.key}"\n'
        )
        config = write(tmp_path / "config.toml", table)
        await trusted_ca(config, tmp_path / "node" / "data")
        async with eagle_node(tmp_path / "node", f"--config={config}") as node:
            mirrored = [f"{node.proxy_url}/v2/{REGISTRY}/team/app/manifests/1"]
            proxied = ["-k", f"-x{node.proxy_url}", f"https://{REGISTRY}/v2/team/app/manifests/1"]
            for target in (mirrored, proxied):
                for user, method, status in (
                    (NOBODY, "GET", "200"),
                    (NOBODY, "DELETE", "403"),
                    (0, "DELETE", "200"),
                ):
                    assert await curl(user, method, target) == status
            nested = f"{node.proxy_url}/v2/{node.proxy_address.replace(':', '__')}/{REGISTRY}"
            for target in (
                ["--proxytunnel", f"-x{node.proxy_url}", *mirrored],
                [f"-x{node.proxy_url}", *mirrored],
                [f"{nested}/team/app/manifests/1"],
            ):
                assert await curl(NOBODY, "DELETE", target) == "403"
        assert origin.methods.count("DELETE") == 2


async def test_the_nodes_login_opens_no_url_that_a_client_names(tmp_path: Path) -> None:
    """At a token service the client would get a token that may push. No seeder gets it either."""
    refuse = respond(401, {"WWW-Authenticate": 'Basic realm="tokens"'})
    logins = write(tmp_path / "login.json", json.dumps({"auths": {NAME: {"auth": "dTpw"}}}))
    async with scripted_origin(refuse) as origin:
        flags = (*origin.flags, "--p2p-url-pattern=/files/", *cluster_key(tmp_path / "key"))
        login = f"--docker-config={logins}"
        async with (
            eagle_node(tmp_path / "seeder", *flags, login) as seeder,
            eagle_node(tmp_path / "host", *flags, login, *seeder.pins) as node,
        ):
            digest = digest_of(b"token")
            query = f"url={origin.url}/token&digest={digest}"
            for proxy in (seeder.proxy_url, node.proxy_url):
                for method, path in (("POST", "resolve"), ("HEAD", "file"), ("GET", "file")):
                    url = f"{proxy}/eagle/v1/{path}?{query}"
                    await http.request(method, url, headers={"X-Eagle-Node": "1"})
                await http.request("GET", f"{origin.url}/files/{digest[7:]}", proxy=proxy)
            assert set(origin.authorizations) == {None}
            await http.get(manifest_url(node, "latest"))
            assert "Basic dTpw" in origin.authorizations
