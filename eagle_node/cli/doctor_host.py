"""Checks of this host: ports, disk, clock, limits, secret files, containerd's content store."""

from __future__ import annotations

import ctypes
import datetime
import fcntl
import itertools
import json
import os
import re
import resource
import socket
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from eagle_node.common.errors import EagleError, Finding, error, ok, warning
from eagle_node.common.net import Address, bind_address, is_of_this_host
from eagle_node.common.text import format_size
from eagle_node.config.config import Config
from eagle_node.config.values import RegistryConfig, Role
from eagle_node.registry.endpoints import RegistryEndpoint
from eagle_node.runtimes.containerd_store import StoreUnreadable, configured_root, list_store
from eagle_node.security.cluster_key import load_key_file


class RunningNode(Struct, frozen=True, kw_only=True):
    """A node's process."""

    pid: int | None
    """None if the lock file has none."""
    ports: Mapping[str, int]
    """The content of ``ports.json``; empty while the node starts."""


def running_node(data_dir: Path) -> RunningNode | None:
    """The process that holds ``data_dir``; None: there is none, or it cannot be seen."""
    try:
        with (data_dir / "lock").open("rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                return None
            except BlockingIOError:
                text = lock.read(32).decode("ascii", "replace").strip()
    except OSError:
        return None
    return RunningNode(pid=int(text) if text.isdecimal() else None, ports=_ports(data_dir))


def _ports(data_dir: Path) -> Mapping[str, int]:
    try:
        ports: dict[str, int] = json.loads((data_dir / "ports.json").read_text())
    except (OSError, ValueError):
        return {}
    return ports


_MEMORY = ("tmpfs", "ramfs")
_REMOTE = ("nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "fuse.sshfs", "fuse.glusterfs")
_MIN_FREE_BYTES = 1 << 30
"""Few images fit into less."""
_MIN_FREE_INODES = 10_000


def check_data_dir(config: Config) -> list[Finding]:
    """Whether the node can keep its data there, safely and with room for the cache."""
    directory = config.data_dir
    present = _nearest(directory)
    findings = [*_permissions(directory, present)]
    try:
        usage = os.statvfs(present)
    except OSError as failure:
        text = f"cannot access {present}: {failure.strerror}"
        return [*findings, error("disk", text, "check the mount, or choose another --data-dir")]
    return [*findings, *_file_system(directory, present), *_free_space(config, usage)]


def file_system_of(path: Path) -> str:
    """The type of the file system that a path is on, as mount(8) names it; empty: not known."""
    try:
        lines = Path("/proc/self/mountinfo").read_text().splitlines()
    except OSError:
        return ""
    real = path.resolve()
    found, depth = "", -1
    for line in lines:
        # Field 5 is the mount point; the type follows the lone hyphen (proc_pid_mountinfo(5)).
        before, _, after = line.partition(" - ")
        point = Path(before.split()[4].replace("\\040", " "))
        if real.is_relative_to(point) and len(point.parts) >= depth:
            found, depth = after.split()[0], len(point.parts)
    return found


def _nearest(directory: Path) -> Path:
    """The directory, or its nearest existing parent."""
    return next((each for each in (directory, *directory.parents) if each.exists()), Path("/"))


def _permissions(directory: Path, present: Path) -> list[Finding]:
    flag = "choose another with --data-dir"
    try:
        info = present.stat()
    except OSError as failure:
        return [error("data", f"cannot access {present}: {failure.strerror}", flag)]
    if not stat.S_ISDIR(info.st_mode):
        return [error("data", f"{present} is not a directory", flag)]
    if not os.access(present, os.W_OK | os.X_OK):
        who = f"user {os.geteuid()}"
        text = f"{who} may not write in {present}"
        return [error("data", text, f"run this as the node's user, chown {present}, or {flag}")]
    if present != directory:
        return [ok("data", f"{directory} does not exist yet; it can be created")]
    if info.st_mode & stat.S_IWOTH:
        text = f"every user may write in {directory}"
        return [error("data", text, f"chmod 700 {directory}")]
    if info.st_uid != os.geteuid() and os.geteuid() != 0:
        text = f"{directory} belongs to user {info.st_uid}"
        return [warning("data", text, f"run the node as that user, or {flag}")]
    return [ok("data", f"{directory} is writable")]


def _file_system(directory: Path, present: Path) -> list[Finding]:
    kind = file_system_of(present)
    remedy = "mount a local disk there, or choose another --data-dir"
    if kind in _MEMORY:
        text = f"{directory} is on {kind}: the cache takes memory, and is gone after a restart"
        return [warning("disk", text, remedy)]
    if kind in _REMOTE:
        text = f"{directory} is on {kind}: slow, and its locks are unreliable"
        return [warning("disk", text, remedy)]
    if kind == "overlay":
        text = f"{directory} is on overlay, a container's own layer: it is gone with the container"
        return [warning("disk", text, "mount a volume there")]
    return []


def _free_space(config: Config, usage: os.statvfs_result) -> list[Finding]:
    free = max(0, usage.f_bavail * usage.f_frsize - config.cache_reserve)
    used = _used(config.data_dir / "cache")
    limit = config.cache_size
    shown = f"{format_size(free)} free for the cache, after --cache-reserve"
    findings: list[Finding] = []
    if free + used < _MIN_FREE_BYTES:
        remedy = "make room, lower --cache-reserve, or choose another --data-dir"
        findings.append(error("disk", f"only {shown}", remedy))
    elif limit and free + used < limit:
        remedy = "make room, or lower --cache-size: the cache will be smaller than that"
        text = f"{shown}, with {format_size(used)} in it; --cache-size is {format_size(limit)}"
        findings.append(warning("disk", text, remedy))
    else:
        findings.append(ok("disk", f"{shown}, with {format_size(used)} in it"))
    if usage.f_files > 0 and usage.f_favail < _MIN_FREE_INODES:
        text = f"only {usage.f_favail} inodes are free on this file system"
        findings.append(error("disk", text, "make room, or choose another --data-dir"))
    return findings


def _used(cache: Path) -> int:
    """Bytes on disk below a directory."""
    total = 0
    for directory, _, names in os.walk(cache):
        for name in names:
            try:
                total += os.lstat(os.path.join(directory, name)).st_blocks * 512
            except OSError:  # evicted meanwhile
                continue
    return total


MIN_OPEN_FILES = 16384
"""Each peer connection and open segment needs a descriptor; a busy seeder has thousands."""
_TIME_ERROR = 5
"""adjtimex(2): the clock is not synchronised."""
_TIMEX_BYTES = 512
"""More than ``struct timex`` has on any architecture (208 on x86-64); all zero only reads."""
_LIMIT = re.compile(r"^Max open files\s+\d+\s+(\d+|unlimited)", re.MULTILINE)


def check_clock() -> Finding:
    """Whether the clock is synchronised: certificates and tokens depend on it."""
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    except (OSError, AttributeError):
        state = -1
    if state == _TIME_ERROR:
        text = "the clock is not synchronised"
        return warning("clock", text, "timedatectl set-ntp true (or run chrony, ntpd)")
    if state < 0:
        text = "cannot check whether the clock is synchronised"
        return warning("clock", text, "compare with another host: date -u")
    return ok("clock", "the clock is synchronised")


def check_file_limit(running: RunningNode | None) -> Finding:
    """How many files the node may open; a node that does not run would get this process's limit."""
    pid = running.pid if running else None
    limit = _limit_of(pid) if pid else resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if limit == resource.RLIM_INFINITY or limit >= MIN_OPEN_FILES:
        shown = "any number of" if limit == resource.RLIM_INFINITY else f"{limit}"
        return ok("files", f"the node may open {shown} files")
    return warning(
        "files",
        f"the node may open {limit} files only; a busy one needs {MIN_OPEN_FILES}",
        "LimitNOFILE=1048576 in its systemd unit, or ulimit -Hn 1048576 before it starts",
    )


def _limit_of(pid: int) -> int:
    try:
        found = _LIMIT.search(Path(f"/proc/{pid}/limits").read_text())
    except OSError:
        found = None
    if found is None:
        return resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return resource.RLIM_INFINITY if found[1] == "unlimited" else int(found[1])


def check_advertised(config: Config) -> list[Finding]:
    """Whether ``--advertise`` is an address of this host."""
    address = config.advertise
    if not address:
        return []
    if not is_of_this_host(address):
        text = f"{address} (--advertise) is not an address of this host"
        return [warning("advertise", text, "correct it, unless NAT forwards it to this host")]
    return [ok("advertise", f"{address} is an address of this host")]


_LISTEN = "0A"
"""TCP_LISTEN, as /proc/net/tcp writes it (proc(5))."""
_IDENTITY_FLAGS = ("--config", "--data-dir")
_SOCKET = re.compile(r"socket:\[(\d+)\]\Z")


class Listener(Struct, frozen=True, kw_only=True):
    """A port that the node opens."""

    name: str
    """As in ``ports.json``."""
    flag: str
    address: Address
    udp: bool = False
    """Whether it uses UDP as well as TCP."""


def listeners(config: Config) -> Sequence[Listener]:
    """The ports of a node with this configuration, including those of elected roles."""
    roles = config.roles | config.elected
    port = config.torrent_tls_port if config.cluster_key_file else config.torrent_port
    flag = "--torrent-tls-port" if config.cluster_key_file else "--torrent-port"
    found = [
        Listener(name="api", flag="--api-listen", address=config.api_listen),
        Listener(name="torrent", flag=flag, address=Address(config.bind or "0.0.0.0", port)),
    ]
    if Role.PROXY in roles:
        found.append(Listener(name="proxy", flag="--proxy-listen", address=config.proxy_listen))
    if config.webhook_listen is not None:
        found.append(
            Listener(name="webhook", flag="--webhook-listen", address=config.webhook_listen)
        )
    if Role.SEEDER in roles:
        address = config.listen_address(config.seeder_port)
        found.append(Listener(name="seeder", flag="--seeder-port", address=address))
    if Role.TRACKER in roles:
        address = config.listen_address(config.tracker_port)
        found.append(Listener(name="tracker", flag="--tracker-port", address=address))
    if config.in_cluster:
        gossip = config.listen_address(config.gossip_port)
        found.append(Listener(name="gossip", flag="--gossip-port", address=gossip, udp=True))
        if config.lease_store is None:
            raft = config.listen_address(config.raft_port)
            found.append(Listener(name="raft", flag="--raft-port", address=raft))
    return found


def check_ports(config: Config, running: RunningNode | None) -> list[Finding]:
    """One finding for all usable ports, and one for each conflict."""
    wanted = listeners(config)
    if running is not None:
        return _running_ports(wanted, running)
    findings, free = [], []
    nodes: dict[int, list[str]] = {}
    for listener in wanted:
        reason, port = (
            _bind_error(listener),
            f"{listener.address.port} ({listener.name})",
        )
        pid = None if reason is None else _process_at(listener.address.port)
        if reason is None:
            free.append(port)
        elif pid is not None and other_node(pid) is not None:
            nodes.setdefault(pid, []).append(port)
        else:
            findings.append(_taken(listener, reason, pid))
    findings += [_taken_by_node(pid, ports) for pid, ports in nodes.items()]
    if free:
        findings.insert(0, ok("ports", f"free: {', '.join(free)}"))
    return findings


def other_node(pid: int) -> Sequence[str] | None:
    """``--config`` and ``--data-dir`` of a process; None if it is not a node or is not readable."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return None
    named = any(re.search(r"eagle[-_]node", word) for word in words[:4])
    if not named or "run" not in words:
        return None
    pairs = [" ".join(pair) for pair in itertools.pairwise(words) if pair[0] in _IDENTITY_FLAGS]
    joined = [
        word for word in words if word.startswith(tuple(f"{each}=" for each in _IDENTITY_FLAGS))
    ]
    return [*pairs, *joined]


def _process_at(port: int) -> int | None:
    """The process that listens on a TCP port, if it can be found."""
    inodes = set(_listening_inodes(port))
    for process in Path("/proc").glob("[0-9]*") if inodes else ():
        try:
            if not inodes.isdisjoint(_sockets(process)):
                return int(process.name)
        except OSError:  # it has ended, or access is denied
            continue
    return None


def _sockets(process: Path) -> Iterator[str]:
    """Inodes of the sockets that a process has open."""
    for link in (process / "fd").iterdir():
        try:
            found = _SOCKET.match(os.readlink(link))
        except FileNotFoundError:  # closed meanwhile
            continue
        if found is not None:
            yield found[1]


def _running_ports(wanted: Sequence[Listener], running: RunningNode) -> list[Finding]:
    pid = f" (process {running.pid})" if running.pid else ""
    if not running.ports:
        text = f"the node{pid} runs and does not listen yet"
        return [warning("ports", text, "wait a moment; if it stays so, read its log")]
    where = ", ".join(f"{port} ({name})" for name, port in running.ports.items() if port)
    findings = [ok("ports", f"the node{pid} listens on {where}")]
    for listener in wanted:
        port = running.ports.get(listener.name, 0)
        if listener.address.port not in (0, port) and port:
            name = listener.name
            text = f"the running node has {name} on {port}, not {listener.address.port}"
            remedy = (
                f"give doctor the node's own --config and flags, or restart it ({listener.flag})"
            )
            findings.append(warning("ports", text, remedy))
    return findings


def _taken(listener: Listener, reason: str, pid: int | None) -> Finding:
    by = "" if pid is None else f", which {_name_of(pid)} (process {pid}) uses"
    text = f"cannot listen on {listener.address} ({listener.name}){by}: {reason}"
    return error("ports", text, f"stop what uses it, or choose another with {listener.flag}")


def _taken_by_node(pid: int, ports: Sequence[str]) -> Finding:
    flags = " ".join(other_node(pid) or ("--data-dir", "DIR"))
    text = f"another node (process {pid}) has {', '.join(ports)}"
    remedy = f"to check that node: eagle-node doctor {flags}; a second one needs ports of its own"
    return error("ports", text, remedy)


def _name_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return "a program"


def _bind_error(listener: Listener) -> str | None:
    """Why the port cannot be opened; None: it can."""
    kinds = [socket.SOCK_STREAM, *([socket.SOCK_DGRAM] if listener.udp else [])]
    address = listener.address
    for kind in kinds:
        try:
            family, where = bind_address(address, kind)
            with socket.socket(family, kind) as probe:
                if kind == socket.SOCK_STREAM:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(where)
                if kind == socket.SOCK_STREAM:
                    probe.listen(1)
        except OSError as failure:
            return failure.strerror or str(failure)
    return None


def _listening_inodes(port: int) -> Iterator[str]:
    for table in ("tcp", "tcp6"):
        try:
            lines = Path(f"/proc/net/{table}").read_text().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            fields = line.split()
            if fields[3] == _LISTEN and int(fields[1].rpartition(":")[2], 16) == port:
                yield fields[9]


def check_content(config: Config, running: RunningNode | None) -> list[Finding]:
    """Whether containerd's content store is readable. A running node reports this itself."""
    chosen = config.containerd_store
    if chosen is None or running is not None:
        return []
    try:
        found = list_store(chosen.path or configured_root(), None, full_scan=True)
    except StoreUnreadable as failure:
        return [warning("content store", f"no blobs are offered: {failure.reason}", failure.remedy)]
    total = format_size(sum(identity.size for identity in found.files.values()))
    text = f"user {os.geteuid()} reads {found.directory}: {len(found.files)} blobs, {total}"
    return [ok("content store", text)]


_EXPIRY_WARNING = datetime.timedelta(days=30)


def check_secrets(config: Config, *, now: datetime.datetime) -> list[Finding]:
    """Findings about each file that the configuration names, and about the local CA."""
    findings = [*_cluster_key(config), *_secret_files(config)]
    for registry in config.registry:
        findings += _certificates(registry, now)
    return [*findings, *_local_ca(config, now)]


def _cluster_key(config: Config) -> Iterator[Finding]:
    path = config.cluster_key_file
    if path is None:
        if config.in_cluster or config.seeder or config.tracker:
            yield warning(
                "cluster key",
                "there is none: any host that reaches the nodes' ports can join and read blobs",
                "eagle-node keys generate FILE, copy it to every node, --cluster-key-file FILE",
            )
        return
    try:
        keys = load_key_file(path)
    except EagleError as failure:
        remedy = (
            f"chmod o= {path}; without one, copy that of another node, or make the first: "
            f"eagle-node keys generate {path}"
        )
        yield error("cluster key", str(failure), remedy)
        return
    others = f", {len(keys.others)} more accepted" if keys.others else ""
    yield ok("cluster key", f"{path}: key {keys.key_id()} is in use{others}")
    if path.stat().st_mode & stat.S_IWGRP:
        yield warning("cluster key", f"{path} is writable by its group", f"chmod g-w {path}")


def _secret_files(config: Config) -> Iterator[Finding]:
    """Secrets that only the node's user should read."""
    files = (("api token", config.api_token_file), ("credentials", config.docker_config))
    for subject, path in files:
        if path is None:
            continue
        try:
            mode = path.stat().st_mode
            with path.open("rb"):
                pass
        except OSError as failure:
            text = f"cannot read {path}: {failure.strerror}"
            yield error(subject, text, "create it, or correct the node's configuration")
            continue
        if mode & stat.S_IRWXO:
            yield warning(subject, f"{path} is open to every user", f"chmod o= {path}")
        else:
            yield ok(subject, f"{path} exists and is not open to every user")


def readable(registry: RegistryEndpoint | RegistryConfig) -> bool:
    """Whether a registry's certificate and key files are readable PEM files."""
    certificates = (registry.ca_file, registry.client_cert_file)
    return all(_contains(path, b"CERTIFICATE-----") for path in certificates) and _contains(
        registry.client_key_file, b"PRIVATE KEY-----"
    )


def _contains(path: Path | None, kind: bytes) -> bool:
    try:
        return path is None or kind in path.read_bytes()
    except OSError:
        return False


def _certificates(registry: RegistryConfig, now: datetime.datetime) -> Iterator[Finding]:
    subject, key = f"registry {registry.name}", registry.client_key_file
    for path in filter(None, (registry.ca_file, registry.client_cert_file)):
        yield _certificate_expiry(subject, path, now)
    if key is not None and not _contains(key, b"PRIVATE KEY-----"):
        text = f"{key} is missing, cannot be read, or holds no PEM key"
        yield error(subject, text, "correct client-key-file, or let the node's user read it")


def _certificate_expiry(subject: str, path: Path, now: datetime.datetime) -> Finding:
    """Whether every certificate of a PEM file is valid now and for a while."""
    from cryptography import x509

    remedy = f"put a valid PEM certificate into {path}"
    try:
        certificates = x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as failure:
        return error(subject, f"cannot read {path}: {failure.strerror}", remedy)
    except ValueError as failure:
        return error(subject, f"{path} holds no PEM certificates: {failure}", remedy)
    return _expiry(
        subject, str(path), min(each.not_valid_after_utc for each in certificates), now, remedy
    )


def _local_ca(config: Config, now: datetime.datetime) -> Iterator[Finding]:
    from eagle_node.security.local_ca import FILE_NAME, load

    path = config.data_dir / FILE_NAME
    remedy = f"eagle-node ca init --replace --data-dir {config.data_dir}, and ca trust"
    try:
        ca = load(path)
    except EagleError as failure:
        yield error("local CA", str(failure), remedy)
        return
    if ca is not None:
        yield _expiry("local CA", str(path), ca.expires, now, remedy)


def _expiry(
    subject: str, what: str, ends: datetime.datetime, now: datetime.datetime, remedy: str
) -> Finding:
    if ends <= now:
        return error(subject, f"{what} has expired on {ends:%Y-%m-%d}", remedy)
    if ends <= now + _EXPIRY_WARNING:
        return warning(subject, f"{what} expires on {ends:%Y-%m-%d}", remedy)
    return ok(subject, f"{what} is valid until {ends:%Y-%m-%d}")
