"""Tests the lifecycle of the Debian package under systemd, installed by apt.

It covers the unit's user, capabilities and sandbox, start, restart, stop and removal,
and the ssh installer.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.artefacts.machine import Machine, debian_with_systemd, machine
from tests.artefacts.system import PURGED, READY, TIMEOUT_S, Dist, root_over, until_ready
from tests.support import ROOT, http, write
from tests.support.images import files_image, push
from tests.support.netns import Network, network
from tests.support.process import CommandFailed, run
from tests.support.registry import docker_registry
from tests.support.waiting import until, until_value

DROP_INS = ROOT / "examples" / "systemd"
NAME = "eagle-node"
CONFIG = "etc/eagle-node/config.toml"
PROXY = "http://127.0.0.1:32/v2/"
NET_BIND_SERVICE = 1 << 10
"""The capability that the unit has without a drop-in."""
ADDRESS = "10.77.200.1"
MAX_EXPOSURE = 2.0
"""The highest accepted score of ``systemd-analyze security``, out of ten."""

PROBE = """\
[Service]
ExecStartPre=/bin/sh -c 'exec >%S/eagle-node/seen 2>&1; id -un; \\
    for path in /etc/x /usr/x /var/lib/x /run/x /dev/x; do touch $$path && echo wrote; done; \\
    ls /home /root; ls -d /proc/[0-9]* | wc -l; ls /tmp; \\
    touch %S/eagle-node/mine && echo wrote mine'
"""
"""Attempts forbidden operations inside the service's sandbox."""

PROBE_OUTPUT = re.compile(
    r"eagle-node\n"
    r"(touch: cannot touch '/[a-z/]+/x': (Read-only file system|Permission denied)\n){5}"
    r"(ls: cannot open directory '/(home|root)': Permission denied\n){2}"
    r"[1-5]\n"
    r"wrote mine\n"
)
KILLER = """\
#!/bin/sh
[ "$1" = {verb} ] && kill -KILL $PPID && exit 1
exec /usr/bin/systemctl "$@"
"""
"""A ``systemctl`` that kills the caller of one verb."""


async def lifecycle(dist: Dist, directory: Path) -> None:
    """Install, start, pull, kill, upgrade, reboot, stop, remove, purge."""
    base = await debian_with_systemd(dist.work)
    deb = dist.file("eagle-node_*.deb")
    async with network(["host", "registry"]) as net:
        namespace = net["host"].namespace
        with root_over(base, directory) as root:
            async with machine(root, namespace=namespace, log=directory / "boot.log") as host:
                await _installs(host, deb)
                await _starts(host)
                await _pulls(host, net, directory)
                await _check_restart(host)
                await check_open_port(host)
                await _check_other_users(host)
                await _check_sandbox(host)
                await _check_virtual_ip(host)
                await _check_pending_data_dir(host)
                await _check_config_error(host)
                await _check_run_as_root(host)
                await _check_own_key_file(host)
                await _check_interrupted_init(host)
                await _check_single_executable(host, dist.file(NAME))
                await _is_upgraded(host, deb)
                await _check_former_socket_unit(host, deb)
            async with machine(root, namespace=namespace, log=directory / "boot.log") as host:
                await until_ready(host.namespace)  # enabled: it starts with the machine
                await _stops(host)
                await _check_removal(host, deb)


async def installer(dist: Dist, directory: Path) -> None:
    """The example's installer runs twice, with a script as its ssh; each host counts three."""
    base, hosts = await debian_with_systemd(dist.work), {}
    async with network(["a", "b", "c"]) as net, AsyncExitStack() as stack:
        for at in net.hosts:
            root = stack.enter_context(root_over(base, directory / at.address))
            booting = machine(root, namespace=at.namespace, log=directory / f"{at.name}.log")
            hosts[at.address] = await stack.enter_async_context(booting)
        cases = "".join(
            f'{a}) exec {shlex.join(h.enter)} sh -c "$2" ;;\n' for a, h in hosts.items()
        )
        script = f'#!/bin/sh\ncase $1 in\n{cases}*) echo "no host $1" >&2; exit 255 ;;\nesac\n'
        write(directory / "remote", script).chmod(0o755)
        env = {"REMOTE": f"{directory}/remote", "DEB": str(dist.file("eagle-node_*.deb"))}
        command = [str(ROOT / "examples" / "three-hosts" / "install.sh"), *hosts]
        invocations = []
        for _ in range(2):
            output = (await run(command, env=env, timeout=600)).stdout
            assert output.count("== ") == len(hosts) + 1, output
            invocations.append([await host.shows(NAME, "InvocationID") for host in hosts.values()])
        assert invocations[0] == invocations[1], "the second run restarts a node"
        await until_members(list(hosts.values()))


async def until_members(hosts: Sequence[Machine]) -> None:
    """Wait until each host is ready, and counts all as live members."""

    async def are_one_cluster() -> bool:
        with suppress(CommandFailed):
            views = [(await status(host))["cluster"]["members"] for host in hosts]
            return all(sum(m["state"] == "alive" for m in view) == len(hosts) for view in views)
        return False

    await until(are_one_cluster, what="all members everywhere", timeout=TIMEOUT_S, interval=0.2)
    for host in hosts:
        await until_ready(host.namespace)


async def run_until_killed(host: Machine, command: str, *, at: str) -> None:
    """Run ``command``, and kill it when it calls ``systemctl`` with the verb ``at``."""
    killer = write(host.root / "usr/local/bin/systemctl", KILLER.format(verb=at))
    killer.chmod(0o755)
    assert await host.run("sh", "-c", f"{command} >/dev/null; echo $?") == "137\n"
    killer.unlink()


async def reload(host: Machine, result: str) -> None:
    """Reload the service, and wait until ``systemctl status`` shows ``result``."""
    await host.run("systemctl", "reload", NAME)
    shown = partial(host.run, "systemctl", "status", "--full", "--lines=0", NAME)
    await _until(shown, lambda text: result in text)


async def _installs(host: Machine, deb: Path) -> None:
    """apt installs the dependencies. The service is neither started nor enabled."""
    shutil.copy(deb, host.root / "root")
    await host.run("apt-get", "install", "--yes", f"/root/{deb.name}", timeout=300)
    for package in (NAME, "adduser", "ca-certificates"):
        state = await host.run("dpkg-query", "--show", "--showformat=${db:Status-Status}", package)
        assert state == "installed", f"{package}: {state}"
    assert "inactive" in await host.refuses("systemctl", "is-active", NAME)
    assert "disabled" in await host.refuses("systemctl", "is-enabled", NAME)


async def _starts(host: Machine) -> None:
    await host.run("systemctl", "enable", "--now", NAME)
    await until_ready(host.namespace)
    text = await host.run("systemctl", "status", NAME)
    assert "Active: active (running)" in text, text
    assert " enabled; " in text, text
    journal = await _journal(host, "--output", "cat")
    assert "advertising " in journal, journal
    await host.run("eagle-node", "status")
    pid = await host.shows(NAME, "MainPID")
    assert (await host.run("stat", "--format=%U", f"/proc/{pid}")).strip() == NAME


async def _pulls(host: Machine, net: Network, directory: Path) -> None:
    """An image comes from a registry on another host, and stays in the cache and the store."""
    there = net["registry"]
    image = files_image(directory / "image", (1 << 20, 64 << 10))
    async with docker_registry(directory / "registry", on=there) as registry:
        await push(image, registry, "library/app")
        configure(host, 'blob-store = "file:///var/lib/eagle-node/store"\n', first=True)
        configure(host, registry.table("registry.example"))
        await host.run("systemctl", "restart", NAME)
        await until_ready(host.namespace)
        reference = "registry.example/library/app:latest"
        await host.run("eagle-node", "get", reference, "--output", "/root/app")
        traffic = (await status(host))["traffic"]
        assert traffic["registry_bytes"] >= sum(layer.size for layer in image.layers)
        store = host.root / "var/lib/eagle-node/store"
        names = {blob.digest.removeprefix("sha256:") for blob in image.layers}
        await until(lambda: names <= {path.name for path in store.rglob("*")}, timeout=TIMEOUT_S)


async def _check_restart(host: Machine) -> None:
    """systemd restarts a killed or frozen node, and the cache survives."""
    ends = (("KILL", "code=killed, status=9/KILL"), ("STOP", "Watchdog timeout"))
    for count, (signal, text) in enumerate(ends, 1):
        old = await host.shows(NAME, "MainPID")
        # Signal all processes, because the single executable's first one is only a loader.
        await host.run("systemctl", "kill", f"--signal={signal}", NAME)

        async def is_another(old: str = old) -> bool:
            now = await host.shows(NAME, "MainPID")
            return now not in ("0", old) and await http.answers(READY, namespace=host.namespace)

        await until(is_another, what=f"a node after {signal}", timeout=TIMEOUT_S, interval=0.2)
        assert await host.shows(NAME, "NRestarts") == str(count)
        journal = await _journal(host)
        assert text in journal, journal
    assert (await status(host))["cache"]["blobs"] > 0


async def check_open_port(host: Machine) -> None:
    """The proxy's port is open during a restart and after a crash, but not without a node."""
    await _stays_open(host, "restart")
    await _stays_open(host, "kill", "--signal=KILL")
    for address in ("0.0.0.0:14302", "127.0.0.1:14312"):
        old = configure(host, f'proxy-listen = "{address}"\n', first=True)
        await _restarts(host)
        assert re.findall(r"\S+:143[01]2\b", await host.run("ss", "-Hltn")) == [address]
        (host.root / CONFIG).write_text(old)
    await _restarts(host)
    old = configure(host, 'api-listen = "192.0.2.1:1"\n', first=True)
    await host.refuses("systemctl", "restart", NAME)
    assert not await _is_proxy_open(host), "a node that cannot start holds its port"
    (host.root / CONFIG).write_text(old)
    await _restarts(host)
    await host.run("systemctl", "stop", NAME)
    assert not await _is_proxy_open(host), "a stopped node holds its port"
    await host.run("systemctl", "start", f"{NAME}.socket")
    assert (await http.get(PROXY, namespace=host.namespace)).status == 200
    await _stays_open(host, "restart")
    await host.run("systemctl", "stop", f"{NAME}.socket", NAME)
    await host.run("systemctl", "reset-failed", NAME)
    await _restarts(host)


async def _stays_open(host: Machine, *command: str) -> None:
    """The next process of the service has the same socket, and answers."""

    async def inode() -> list[str]:
        return re.findall(
            r"ino:\d+", await host.run("ss", "-Hltne", "sport = :32 or sport = :14302")
        )

    await until_ready(host.namespace)
    before = await inode()
    old = await host.shows(NAME, "MainPID")
    await host.run("systemctl", *command, NAME)
    await _until(lambda: host.shows(NAME, "MainPID"), lambda pid: pid != old)
    assert (await http.get(PROXY, namespace=host.namespace)).status == 200
    assert len(before) == 2
    assert await inode() == before


async def _is_proxy_open(host: Machine) -> bool:
    return bool(await host.run("ss", "-Hltn", "sport = :32 or sport = :14302"))


async def _check_other_users(host: Machine) -> None:
    """They get a summary and no false fault. The service's group steers the node."""
    nobody = ("runuser", "--user=nobody", "--", NAME)
    assert "need root" in await host.run(*nobody, "status")
    assert "this needs root" in await host.refuses(*nobody, "images")
    await host.run("runuser", "--user=nobody", f"--group={NAME}", "--", NAME, "images")
    command = "runuser --user=nobody -- eagle-node doctor --json || true"
    findings = json.loads(await host.run("sh", "-c", command))["findings"]
    errors = [each["subject"] for each in findings if each["level"] == "error"]
    assert all(subject.startswith("registry ") for subject in errors), findings  # all are offline
    assert any(each["subject"] == "access" for each in findings), findings


async def _check_sandbox(host: Machine) -> None:
    """The service has one capability, sees only its processes, and writes only its directory."""
    _drop_in(host, "probe.conf", PROBE)
    await _restarts(host)
    seen = (host.root / "var/lib/eagle-node/seen").read_text()
    assert PROBE_OUTPUT.fullmatch(seen), seen
    await _has_capabilities(host, 0)
    text = await host.run("systemd-analyze", "security", "--no-pager", NAME)
    level = re.search(r"exposure level for eagle-node.service: ([\d.]+)", text)
    assert level is not None, text
    assert float(level[1]) <= MAX_EXPOSURE, text
    _drop_in(host, "probe.conf", None)


async def _check_virtual_ip(host: Machine) -> None:
    """A drop-in grants the virtual IP's two capabilities. Without it, the node reports an error."""
    old = configure(host, f'vip = "{ADDRESS}/16@eth0"\n', first=True)
    await host.refuses("systemctl", "restart", NAME)
    await _until(lambda: _journal(host), lambda text: "with CAP_NET_ADMIN" in text)
    _drop_in(host, "vip.conf", (DROP_INS / "vip.conf").read_text())
    await _restarts(host)
    addresses = partial(host.run, "ip", "-4", "address", "show", "eth0")
    await _until(addresses, lambda text: f" {ADDRESS}/" in text)
    await _has_capabilities(host, 1 << 12 | 1 << 13)
    await host.run("systemctl", "stop", NAME)
    assert f" {ADDRESS}/" not in await addresses(), f"{ADDRESS} outlives its node"
    (host.root / CONFIG).write_text(old)
    _drop_in(host, "vip.conf", None)
    for name in ("limits.conf", "containerd-store.conf"):
        _drop_in(host, name, (DROP_INS / name).read_text())
    await _restarts(host)
    await _has_capabilities(host, 1 << 2)
    for name in ("limits.conf", "containerd-store.conf"):
        _drop_in(host, name, None)
    await _restarts(host)


async def _check_config_error(host: Machine) -> None:
    """The node reports the line of a configuration error, and systemd does not restart it."""
    old = configure(host, "cache-sise = 1\n", first=True)
    assert "or stop the node first" in await host.refuses(NAME, "uninstall")
    await host.refuses("systemctl", "restart", NAME)
    await _until(lambda: host.shows(NAME, "ActiveState"), lambda state: state == "failed")
    assert await host.shows(NAME, "ExecMainStatus") == "2"
    assert await host.shows(NAME, "NRestarts") == "0"
    journal = await _journal(host, "--lines", "10")
    assert "cache-sise" in journal, journal
    assert "cache-size" in journal, journal
    (host.root / CONFIG).write_text(old)
    await _restarts(host)


async def _check_pending_data_dir(host: Machine) -> None:
    """The command would look for the node's replicas and its id in the wrong directory."""
    drop_in = write(host.root / "etc/eagle-node/conf.d/moved.toml", 'data-dir = "/var/lib/moved"')
    assert "runs on another data-dir" in await host.refuses(NAME, "leave")
    drop_in.unlink()


async def _check_own_key_file(host: Machine) -> None:
    """The service reads a file of ``keys generate``, and cannot replace it."""
    assert "eagle-node init" in await host.run("sh", "-c", "eagle-node doctor || true")
    path = "/etc/eagle-node/cluster.key"
    await host.run("eagle-node", "keys", "generate", path)
    old = configure(host, f'cluster-key-file = "{path}"\n', first=True)
    await _restarts(host)
    key_id = (await status(host))["node"]["key_id"]
    assert key_id
    refusal = await host.refuses("eagle-node", "keys", "rotate")
    assert "Read-only file system" in refusal, refusal
    assert f"key {key_id} is still in use" in refusal, refusal
    await host.run("chown", "root:root", path)
    assert f"chown {NAME} {path}" in await host.run("sh", "-c", "eagle-node doctor || true")
    assert f"chown {NAME} {path}" in await host.refuses("eagle-node", "config", "check")
    await host.run("rm", path)
    (host.root / CONFIG).write_text(old)


async def _check_run_as_root(host: Machine) -> None:
    """It would serve without the service's key, and leave files that the service cannot use."""
    await host.run("systemctl", "stop", NAME)
    advice = await host.run("sh", "-c", "eagle-node doctor || true")
    assert f"start it: {NAME} init, or" in advice, advice
    assert "is that of the service" in await host.refuses("timeout", "20", "eagle-node", "run")
    await _restarts(host)


async def _check_interrupted_init(host: Machine) -> None:
    """``init`` finishes what a killed one has left: files of root, and a restart."""
    keys = "/etc/eagle-node/keys"
    await host.run("install", "--directory", "--mode=0700", keys)
    await host.run("eagle-node", "init")
    await host.run("install", "--mode=0600", "/dev/null", f"{keys}/.cluster.key.part")
    await host.run("eagle-node", "keys", "rotate")
    await run_until_killed(host, "eagle-node init --zone=z1", at="enable")
    await host.run("eagle-node", "init", "--zone=z1")
    assert (await status(host))["node"]["zone"] == "z1"


async def _check_single_executable(host: Machine, executable: Path) -> None:
    """systemd signals the executable's loader, which passes a reload on to the node."""
    shutil.copy(executable, host.root / "opt")
    command = f"/opt/{executable.name} run --config /{CONFIG}"
    _drop_in(host, "executable.conf", f"[Service]\nExecStart=\nExecStart={command}\n")
    await _restarts(host)
    await _stays_open(host, "restart")
    loader = await host.shows(NAME, "MainPID")
    await reload(host, "configuration reloaded")
    assert await host.shows(NAME, "MainPID") == loader
    _drop_in(host, "executable.conf", None)
    await _restarts(host)


async def _is_upgraded(host: Machine, deb: Path) -> None:
    """An upgrade restarts the node and keeps the host's configuration."""
    old, config = await host.shows(NAME, "MainPID"), (host.root / CONFIG).read_text()
    argv = ["apt-get", "install", "--yes", "--reinstall", f"/root/{deb.name}"]
    await host.run(*argv, timeout=300)
    await until_ready(host.namespace)
    assert await host.shows(NAME, "MainPID") not in ("0", old)
    assert (host.root / CONFIG).read_text() == config


async def _check_former_socket_unit(host: Machine, deb: Path) -> None:
    """An upgrade adds the privileged port to a socket unit that runs without it, as in 0.2.0."""
    unit = host.root / f"usr/lib/systemd/system/{NAME}.socket"
    unit.write_text(unit.read_text().replace("ListenStream=127.0.0.1:32\n", ""))
    _drop_in(host, "former.conf", "[Service]\nAmbientCapabilities=\n")
    await host.run("systemctl", "daemon-reload")
    await host.run("systemctl", "stop", NAME)
    await host.run("systemctl", "reset-failed")
    await host.run("systemctl", "start", f"{NAME}.socket", NAME)
    _drop_in(host, "former.conf", None)
    await _is_upgraded(host, deb)
    await host.run("systemctl", "is-active", f"{NAME}.socket")
    await host.run("systemctl", "stop", NAME)
    assert (await http.get(PROXY, namespace=host.namespace)).status == 200
    await host.run("systemctl", "stop", f"{NAME}.socket", NAME)
    await _restarts(host)


async def _stops(host: Machine) -> None:
    """The node stops cleanly and can restart at once."""
    await host.run("systemctl", "stop", NAME)
    assert await host.shows(NAME, "Result") == "success"
    assert await host.shows(NAME, "ExecMainStatus") == "0"
    journal = await _journal(host)
    assert "Traceback" not in journal, journal
    await host.run("systemctl", "start", NAME)


async def _check_removal(host: Machine, deb: Path) -> None:
    """A removal stops it and leaves configuration and cache; a purge leaves nothing.

    No runtime keeps a port that users could take afterwards.
    """
    await until_ready(host.namespace)
    write(host.root / "usr/local/bin/podman", "#!/bin/sh\n").chmod(0o755)
    await host.run(NAME, "mirror", "install", "--proxy=http://127.0.0.1:14302")
    mirrors = host.root / f"etc/containers/registries.conf.d/{NAME}.conf"
    assert mirrors.exists()
    await host.run("apt-get", "remove", "--yes", NAME, timeout=300)
    assert not mirrors.exists()
    assert not await http.answers(READY, namespace=host.namespace)
    assert (host.root / CONFIG).exists()
    assert (host.root / "var/lib/eagle-node").exists()
    links = await host.run("find", "/etc/systemd/system", "-name", f"{NAME}.service")
    assert links == "", f"a removal leaves it enabled: {links}"
    await host.run("apt-get", "install", "--yes", f"/root/{deb.name}", timeout=300)
    assert "disabled" in await host.refuses("systemctl", "is-enabled", NAME)
    advice = await host.run("sh", "-c", "eagle-node doctor || true")
    assert f"start it: systemctl enable --now {NAME}" in advice, advice
    assert "does not name http://127.0.0.1:14302" not in advice, advice
    await host.run("systemctl", "mask", NAME)
    assert f"systemctl unmask {NAME}" in await host.run(NAME, "init")
    await host.run("systemctl", "unmask", NAME)
    await host.run("apt-get", "purge", "--yes", NAME, timeout=300)
    left = [path for path in PURGED if (host.root / path).exists()]
    assert not left, f"a purge leaves {left}"
    await host.refuses("getent", "passwd", NAME)
    assert await host.shows(NAME, "LoadState") == "not-found"


async def _restarts(host: Machine) -> None:
    await host.run("systemctl", "daemon-reload")
    await host.run("systemctl", "restart", NAME)
    await until_ready(host.namespace)


async def _until(read: Callable[[], Awaitable[str]], fact: Callable[[str], bool]) -> None:
    await until_value(read, fact, timeout=TIMEOUT_S, interval=0.2)


async def _journal(host: Machine, *options: str) -> str:
    return await host.run("journalctl", "--unit", NAME, *options)


async def status(host: Machine) -> Any:
    """The document of ``eagle-node status``."""
    return json.loads(await host.run("eagle-node", "status", "--json"))


async def _has_capabilities(host: Machine, mask: int) -> None:
    """Check for the unit's capability and these, no way to gain more, and a system call filter."""
    pid = await host.shows(NAME, "MainPID")
    state = await host.run("cat", f"/proc/{pid}/status")
    held = f"{mask | NET_BIND_SERVICE:016x}"
    for line in (f"CapEff:\t{held}", f"CapBnd:\t{held}", "NoNewPrivs:\t1", "Seccomp:\t2"):
        assert f"\n{line}\n" in state, state


def configure(host: Machine, text: str, *, first: bool = False) -> str:
    """Prepend or append to the configuration. Return the previous content."""
    path = host.root / CONFIG
    old = path.read_text()
    path.write_text(text + old if first else f"{old}\n{text}")
    return old


def _drop_in(host: Machine, name: str, text: str | None) -> None:
    """Install or remove a drop-in."""
    path = host.root / "etc/systemd/system/eagle-node.service.d" / name
    if text is None:
        path.unlink()
    else:
        write(path, text)
