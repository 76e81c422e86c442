"""A Kubernetes cluster of namespaces. It changes no setting of the machine.

There is no kube-proxy: the two service addresses that pods need belong to the control plane's
host. So headless services work, and others do not.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp

from tests.kubernetes.tools import PATH, TOOLS
from tests.support import http, netns, write
from tests.support.certificates import issue
from tests.support.dns import dns_server
from tests.support.images import push, runnable_image
from tests.support.process import Process, run, running
from tests.support.registry import USER, Registry, TlsFiles, docker_registry
from tests.support.waiting import until

PUBLIC = "registry.example"
PRIVATE = "private.example"
"""It wants the login `USER`. The CAs of both registries are only in the hosts' system stores."""
HOSTS = ("host1", "host2", "host3", "host4", "host5")
SLEEP = ("/bin/sleep", "infinity")
WAIT_S = 600.0
"""For anything in the cluster, on a busy machine."""
_API_ADDRESS = "10.96.0.1"
_DNS_ADDRESS = "10.96.0.10"
_DISK_BYTES = 100 << 30
"""A sparse file."""
_REMOVE_CGROUPS = """
trap "" INT TERM HUP
read -r _
for group in "$@"; do
    for _ in $(seq 300); do
        [ -d "$group" ] && ! find "$group" -depth -type d -delete || break
        sleep 0.2
    done
done
"""
"""Runs when its input ends, so also after a crash."""
_CONTAINERD = """\
version = 3

[plugins.'io.containerd.cri.v1.images'.pinned_images]
  sandbox = '{sandbox}'

[plugins.'io.containerd.cri.v1.images'.registry]
  config_path = '{config_path}'

[plugins.'io.containerd.cri.v1.runtime']
  restrict_oom_score_adj = true
  disable_apparmor = true

[plugins.'io.containerd.cri.v1.runtime'.cni]
  bin_dirs = ['{plugins}']

[plugins.'io.containerd.internal.v1.opt']
  path = '/var/lib/opt'
"""
"""Without CAP_SYS_RESOURCE nobody may lower an OOM score."""

Document = dict[str, Any]


@dataclass(frozen=True)
class Host:
    """A running host."""

    name: str
    address: str
    directory: Path
    process: Process

    async def run(self, script: str) -> str:
        """The output of a shell script on this host."""
        first = (await run(["pgrep", "--parent", str(self.process.pid)])).stdout.strip()
        enter = ["nsenter", "--target", first, "--mount", "--net", "--uts", "--pid", "--cgroup"]
        return (await run([*enter, "bash", "-euc", script])).stdout

    async def restart_containerd(self) -> None:
        """Its containers keep running."""
        log = self.directory / "log/containerd.log"
        starts = log.read_text().count("successfully booted")
        await self.run('kill "$(cat /run/containerd.pid)"')
        await until(lambda: log.read_text().count("successfully booted") > starts, timeout=WAIT_S)

    def runtime_files(self) -> dict[Path, bytes | None]:
        """All that the chart may change, with None for directories."""
        found = [*self.directory.glob("etc/containerd/**/*")]
        found += self.directory.glob("etc/eagle-node/**/*")
        return {path: path.read_bytes() if path.is_file() else None for path in found}


@dataclass
class Cluster:
    """The control plane, and the hosts that have joined."""

    directory: Path
    net: netns.Network
    stack: AsyncExitStack
    tls: TlsFiles
    """The API server's."""
    registries: dict[str, Registry] = field(default_factory=dict)
    hosts: dict[str, Host] = field(default_factory=dict)
    _token: str = field(default_factory=secrets.token_hex)
    _dns: Process | None = None

    async def tool(self, *argv: str) -> str:
        """Run kubectl or helm as the administrator. Raises `CommandFailed`."""
        namespace = self.net["control"].namespace
        return (await run(argv, namespace=namespace, env=self._env, timeout=WAIT_S)).stdout

    async def apply(self, *documents: Document) -> None:
        """``kubectl apply``."""
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": documents})
        await self.tool("kubectl", "apply", "-f", str(write(self.directory / "apply.json", text)))

    async def get(self, path: str) -> Any:
        """A document of the API. It is much cheaper than kubectl."""
        return (await self._request(path)).json()

    async def start_dns(self) -> None:
        """Start CoreDNS, which runs beside the cluster. The site's DNS server is another one."""
        corefile = write(
            self.directory / "Corefile",
            f". {{\n bind {_DNS_ADDRESS}\n forward . {self.net['control'].address}\n"
            f" kubernetes cluster.local {{\n  kubeconfig {self._kubeconfig} tests\n }}\n}}\n",
        )
        self._dns = await self._daemon("coredns", "-conf", str(corefile))

    async def stop_dns(self) -> None:
        """Kill CoreDNS."""
        assert self._dns is not None
        await self._dns.kill()

    @asynccontextmanager
    async def host(
        self, name: str, *, labels: Mapping[str, str], taint: str = "", has_config_path: bool = True
    ) -> AsyncIterator[Host]:
        """A host that joins, and is deleted at the end.

        With ``has_config_path`` it is as on EKS and AKS. Without, containerd needs a restart.
        """
        at = self.net[name]
        home = self.directory / name
        await self._write_etc(home / "etc", name, taint, has_config_path)
        (home / "log").mkdir()
        with (home / "disk").open("wb") as disk:
            disk.truncate(_DISK_BYTES)
        lazy = "lazy_itable_init,lazy_journal_init"
        await run(["mkfs.ext4", "-q", "-m", "0", "-E", lazy, str(home / "disk")])
        await self.net["control"].ip(f"route replace {_pod_network(name)} via {at.address}")
        await at.ip(f"route replace default via {self.net['control'].address}")
        argv = [str(Path(__file__).with_name("host.sh")), str(home), name, "--node-ip", at.address]
        argv += ["--node-labels", ",".join(f"{key}={value}" for key, value in labels.items())]
        log = home / "host.log"
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._forget, name)
            await stack.enter_async_context(_cgroups(name, home / "cgroups"))
            started = running(argv, log=log, namespace=at.namespace, env=self._env, grace=0)
            process = await stack.enter_async_context(started)
            self.hosts[name] = Host(name, at.address, home, process)
            await until(lambda: self._is_ready(name), what=name, timeout=WAIT_S, interval=0.5)
            yield self.hosts[name]

    async def _forget(self, name: str) -> None:
        self.hosts.pop(name, None)
        (self.directory / name / "disk").unlink()
        await self.tool("kubectl", "delete", "node", name)
        on_host = f"--field-selector=spec.nodeName={name}"
        await self.tool("kubectl", "delete", "pods", "--all-namespaces", "--force", on_host)

    async def start(self) -> None:
        """Start everything but the hosts."""
        await self._start_site()
        await self._start_api_server()
        common = ("--kubeconfig", str(self._kubeconfig), "--secure-port=0", "--leader-elect=false")
        await self._daemon("kube-scheduler", *common)
        await self._daemon(
            "kube-controller-manager",
            *common,
            f"--root-ca-file={self.tls.authority}",
            f"--flex-volume-plugin-dir={self.directory}/flex",
            "--node-monitor-grace-period=300s",
        )
        await self.start_dns()

    @property
    def _kubeconfig(self) -> Path:
        return self.directory / "kubeconfig"

    @property
    def _url(self) -> str:
        return f"https://{_API_ADDRESS}"

    @property
    def _env(self) -> dict[str, str]:
        return {"PATH": f"{PATH}:{os.environ['PATH']}", "KUBECONFIG": str(self._kubeconfig)}

    async def _request(self, path: str) -> http.Response:
        return await http.get(
            self._url + path,
            namespace=self.net["control"].namespace,
            headers={"Authorization": f"Bearer {self._token}", "Accept-Encoding": "identity"},
            ssl=ssl.create_default_context(cafile=self.tls.authority),
        )

    async def _daemon(self, *argv: str) -> Process:
        log = self.directory / f"{argv[0]}.log"
        namespace = self.net["control"].namespace
        started = running(argv, log=log, namespace=namespace, env=self._env, grace=0)
        return await self.stack.enter_async_context(started)

    async def _start_site(self) -> None:
        """Routes, DNS, and the registries with the sandbox image."""
        enter = self.stack.enter_async_context
        control = self.net["control"]
        await control.ip(*(f"addr add {each}/32 dev lo" for each in (_API_ADDRESS, _DNS_ADDRESS)))
        await run(
            ["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"], namespace=control.namespace
        )
        records = []
        for name, at, auth in ((PUBLIC, "public", None), (PRIVATE, "private", USER)):
            host = self.net[at]
            tls = issue(self.directory / at, host.address, name)
            started = docker_registry(self.directory / at, on=host, port=443, tls=tls, auth=auth)
            self.registries[name] = await enter(started)
            records.append(f"host-record={name},{host.address}")
        site_dns = dns_server(
            self.directory, control.address, 53, records, namespace=control.namespace
        )
        await enter(site_dns)
        await push(
            runnable_image(self.directory / "pause", SLEEP), self.registries[PUBLIC], "pause"
        )

    async def _start_api_server(self) -> None:
        tls = self.tls
        cluster = {"server": self._url, "certificate-authority": str(tls.authority)}
        kubeconfig = {
            "current-context": "tests",
            "contexts": [{"name": "tests", "context": {"cluster": "tests", "user": "admin"}}],
            "clusters": [{"name": "tests", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
        }
        write(self._kubeconfig, json.dumps(kubeconfig)).chmod(0o600)
        tokens = write(self.directory / "tokens.csv", f"{self._token},admin,1,system:masters\n")
        # In memory: with a busy disk the API server times out.
        await self._daemon("etcd", f"--data-dir=/run/etcd-{secrets.token_hex(4)}")
        await self._daemon(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--secure-port=443",
            f"--advertise-address={self.net['control'].address}",
            "--service-cluster-ip-range=10.96.0.0/16",
            f"--tls-cert-file={tls.certificate}",
            f"--tls-private-key-file={tls.key}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--kubelet-preferred-address-types=InternalIP",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={tls.certificate}",
            f"--service-account-signing-key-file={tls.key}",
        )

        async def answers() -> bool:
            try:
                return (await self._request("/readyz")).status == 200
            except aiohttp.ClientError:
                return False

        await until(answers, what="the API server", timeout=WAIT_S, interval=0.5)

    async def _is_ready(self, name: str) -> bool:
        host = self.hosts[name]
        assert host.process.status is None, host.process.log_tail()
        found = await self.get(f"/api/v1/nodes/{name}")
        return found["kind"] == "Node" and conditions(found).get("Ready") == "True"

    async def _write_etc(self, etc: Path, name: str, taint: str, has_config_path: bool) -> None:
        await asyncio.to_thread(shutil.copytree, "/etc", etc, symlinks=True)
        write(etc / "resolv.conf", f"nameserver {self.net['control'].address}\n")
        write(etc / "hosts", f"127.0.0.1 localhost\n{self.net[name].address} {name}\n")
        write(etc / "machine-id", secrets.token_hex(16) + "\n")
        with (etc / "ssl/certs/ca-certificates.crt").open("a") as bundle:
            bundle.writelines(
                e.tls.authority.read_text() for e in self.registries.values() if e.tls
            )
        ipam = {"type": "host-local", "subnet": _pod_network(name)}
        bridge = {"type": "bridge", "bridge": "pods", "isDefaultGateway": True, "ipam": ipam}
        network = {"cniVersion": "1.0.0", "name": "tests", "plugins": [bridge]}
        write(etc / "cni/net.d/10-tests.conflist", json.dumps(network))
        config = _CONTAINERD.format(
            sandbox=f"{PUBLIC}/pause:latest",
            config_path="/etc/containerd/certs.d" if has_config_path else "",
            plugins=TOOLS / "lib/cni",
        )
        write(etc / "containerd/config.toml", config)
        shutil.copy(self._kubeconfig, write(etc / "kubernetes/kubeconfig", ""))
        write(etc / "kubernetes/kubelet.json", json.dumps(_kubelet_config(taint)))


def _kubelet_config(taint: str) -> Document:
    """Its thresholds of eviction and of image collection are the defaults."""
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [_DNS_ADDRESS],
        "clusterDomain": "cluster.local",
        "cgroupDriver": "cgroupfs",
        "failSwapOn": False,
        "protectKernelDefaults": True,
        "oomScoreAdj": 0,
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        "registerWithTaints": [{"key": taint, "effect": "NoSchedule"}] if taint else [],
    }


def _pod_network(name: str) -> str:
    return f"10.244.{HOSTS.index(name) + 1}.0/24"


def conditions(document: Document) -> dict[str, str]:
    """The status of each condition of a pod or a Node."""
    return {each["type"]: each["status"] for each in document["status"].get("conditions", ())}


@asynccontextmanager
async def _cgroups(name: str, listed_in: Path) -> AsyncIterator[None]:
    """A new group below this process's in each hierarchy of cgroup v1."""
    groups = _cgroup_paths(name)
    cleaner = await asyncio.create_subprocess_exec(
        *["sh", "-c", _REMOVE_CGROUPS, "sh", *map(str, groups)],
        stdin=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        for group in groups:
            _make_cgroup(group)
        write(listed_in, "".join(f"{group}\n" for group in groups))
        yield
    finally:
        await asyncio.shield(cleaner.communicate(b""))


def _cgroup_paths(name: str) -> list[Path]:
    groups: list[Path] = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        parent = Path("/sys/fs/cgroup", controllers.removeprefix("name=") or "unified", path[1:])
        if parent.is_dir():
            groups.append(parent / f"eagle-{os.getpid()}-{name}")
    return groups


def _make_cgroup(group: Path) -> None:
    group.mkdir()
    for setting in ("cpuset.cpus", "cpuset.mems"):
        if (group / setting).exists():
            (group / setting).write_text((group.parent / setting).read_text())
    if (group / "cpu.shares").exists():
        (group / "cpu.shares").write_text("4096")  # a host is several processes


@asynccontextmanager
async def kubernetes(directory: Path) -> AsyncIterator[Cluster]:
    """A cluster without hosts. Its logs are in ``directory``."""
    machines: Sequence[str] = ("control", "public", "private", *HOSTS)
    async with AsyncExitStack() as stack:
        net = await stack.enter_async_context(netns.network(machines))
        cluster = Cluster(directory, net, stack, issue(directory / "api", _API_ADDRESS))
        await cluster.start()
        yield cluster
