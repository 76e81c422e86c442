"""Checks of this host: ports, disk, clock, limits, secret files, containerd's content store."""

from __future__ import annotations

import asyncio
import ctypes
import datetime
import errno
import os
import re
import resource
import socket
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from eagle_node.app.identity import LATE_LISTENERS, ON_PEER_PORT, check_late_address
from eagle_node.cli.node_api import RunningNode
from eagle_node.cli.service import is_closed_to_service
from eagle_node.cluster.virtual_ip import find_interface
from eagle_node.common.errors import EagleError, Finding, StartError, error, ok, warning
from eagle_node.common.local_sockets import tcp_listeners
from eagle_node.common.net import Address, bind_address, is_of_this_host
from eagle_node.common.text import format_size
from eagle_node.config.config import Config
from eagle_node.config.shared import is_shared_certificate
from eagle_node.config.values import RegistryConfig, Role
from eagle_node.runtimes.external_files import StoreUnreadable
from eagle_node.runtimes.model_caches import configured_stores
from eagle_node.security.cluster_key import SERVICE_USER, load_key_file
from eagle_node.security.rotation import check_single
from eagle_node.security.trust import GET_A_KEY, Trust

SET_CLOCK = "timedatectl set-ntp true (or run chrony, ntpd)"
_REMOTE = ("nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "fuse.sshfs", "fuse.glusterfs")
_MIN_FREE_BYTES = 1 << 30
"""Few images fit into less."""
_MIN_FREE_INODES = 10_000
_MIN_OPEN_FILES = 16384
"""Each peer connection and open blob needs a descriptor; a busy seeder has thousands."""
_TIME_ERROR = 5
"""adjtimex(2): the clock is not synchronised."""
_TIMEX_BYTES = 512
"""More than ``struct timex`` has on any architecture (208 on x86-64); all zero only reads."""
_PEM_KEY = "PRIVATE KEY-----"


def check_host(config: Config, running: RunningNode | None) -> list[Finding]:
    """All checks of this module. A running node reports on the content store itself."""
    return [
        *(_check_running_ports(config, running) if running else _check_free_ports(config)),
        *_check_advertised(config.advertise),
        *_check_vip(config),
        *_check_data_dir(config),
        *(() if running else _check_content_store(config)),
        _check_file_limit(running.pid if running else None),
        check_clock(),
        *check_open_listeners(config),
        *check_secrets(config, now=datetime.datetime.now(datetime.UTC), is_running=bool(running)),
    ]


def _read(path: Path | str) -> str:
    """A file's text; empty if it cannot be read."""
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def _listeners(config: Config) -> Iterator[tuple[str, str, Address]]:
    """Name in ``ports.json``, flag and address of each port, including those of elected roles."""
    roles = config.roles | config.elected
    host = config.bind or "0.0.0.0"
    yield "api", "--api-listen", config.api_address
    yield "peer", "--peer-port", config.listen_address(config.peer_port)
    if config.uses_bittorrent:
        yield "torrent", "--torrent-port", Address(host, config.torrent_port)
    if Role.PROXY in roles:
        yield "proxy", "--proxy-listen", config.proxy_listen
    if config.metrics_listen:
        yield "metrics", "--metrics-listen", config.metrics_listen
    if config.models_listen:
        yield "models", "--models-listen", config.models_listen
    if config.webhook_listen:
        yield "webhook", "--webhook-listen", config.webhook_listen
    if config.uses_bittorrent and Role.SEEDER in roles:
        yield "grpc", "--seeder-port", config.listen_address(config.seeder_port)


def _check_running_ports(config: Config, running: RunningNode) -> Iterator[Finding]:
    node = f"the node (process {running.pid})" if running.pid else "the node"
    if not running.ports:
        remedy = "wait if it is starting; make room if its disk is full; else read its log"
        yield warning("ports", f"{node} runs and has not listed its ports", remedy)
        return
    ports = {name: port for name, port in running.ports.items() if name not in ON_PEER_PORT}
    where = ", ".join(f"{port} ({name})" for name, port in ports.items() if port)
    yield ok("ports", f"{node} listens on {where}")
    for name, flag, address in _listeners(config):
        if (port := running.ports.get(name)) and address.port not in (0, port):
            text = f"the running node has {name} on {port}, not {address.port}"
            remedy = f"give doctor the node's own --config and flags, or restart it ({flag})"
            yield warning("ports", text, remedy)


def _check_free_ports(config: Config) -> list[Finding]:
    """One finding for all free ports, one for each other node, and one for each other conflict."""
    findings = []
    free = []
    nodes: dict[int, list[str]] = {}
    for name, flag, address in _listeners(config):
        if name in LATE_LISTENERS and (late := list(check_late_address(name, address.host))):
            findings += late
        elif not (reason := _bind_error(address, with_udp=name == "peer")):
            free.append(f"{address.port} ({name})")
        elif reason == os.strerror(errno.EADDRNOTAVAIL):
            text = f"cannot listen on {address} ({name}): this host has no address {address.host}"
            host_flag = "--bind" if flag.endswith("-port") else flag
            findings.append(error("ports", text, f"choose another with {host_flag}"))
        elif (pid := _process_at(address)) and _node_flags(pid):
            nodes.setdefault(pid, []).append(f"{address.port} ({name})")
        else:
            program = _read(f"/proc/{pid}/comm").strip() or "a program"
            by = f", which {program} (process {pid}) uses" if pid else ""
            text = f"cannot listen on {address} ({name}){by}: {reason}"
            remedy = f"stop what uses it, or choose another with {flag}"
            findings.append(error("ports", text, remedy))
    for pid, ports in nodes.items():
        text = f"another node (process {pid}) has {', '.join(ports)}"
        remedy = f"to check that node: eagle-node doctor {_node_flags(pid)}"
        findings.append(error("ports", text, f"{remedy}; a second one needs ports of its own"))
    return [ok("ports", f"free: {', '.join(free)}"), *findings] if free else findings


def _bind_error(address: Address, *, with_udp: bool) -> str:
    """Why the port cannot be opened; empty if it can."""
    try:
        family, where = bind_address(address, socket.SOCK_STREAM)
        with socket.socket(family) as tcp, socket.socket(family, socket.SOCK_DGRAM) as udp:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind(where)
            tcp.listen(1)
            if with_udp:
                udp.bind(where)
    except OSError as failure:
        return failure.strerror or str(failure)
    return ""


def _process_at(address: Address) -> int | None:
    """The process that listens at a TCP address, if it can be found."""
    return next(filter(None, (each.process() for each in tcp_listeners(address))), None)


def _node_flags(pid: int) -> str:
    """``--config`` and ``--data-dir`` of a process; empty if it is not a node or not readable."""
    line = _read(f"/proc/{pid}/cmdline")
    words = line.split("\0")
    if "run" not in words or not re.search(r"eagle[-_]node", " ".join(words[:4])):
        return ""
    flags = re.findall(r"\0(--(?:config|data-dir)[\0=][^\0]*)", line)
    return " ".join(flags).replace("\0", " ") or "--data-dir DIR"


def check_open_listeners(config: Config) -> Iterator[Finding]:
    """A warning for each listener through which any user of the host can change something."""
    if config.api_listen is not None and config.api_token_file is None:
        text = f"every user of this host can steer the node and its cluster at {config.api_listen}"
        yield warning("control API", text, "remove api-listen, or set api-token-file")
    if config.webhook_listen is not None and config.webhook_token_file is None:
        text = f"every user of this host can preheat images at {config.webhook_listen}"
        yield warning("webhooks", text, "set webhook-token-file")


def _check_advertised(address: str) -> Iterator[Finding]:
    if address and is_of_this_host(address):
        yield ok("advertise", f"{address} is an address of this host")
    elif address:
        text = f"{address} (--advertise) is not an address of this host"
        yield warning("advertise", text, "correct it, unless NAT forwards it to this host")


def _check_vip(config: Config) -> Iterator[Finding]:
    if config.vip is None:
        return
    try:
        asyncio.run(find_interface(config.vip))
    except StartError as failure:
        yield error("virtual IP", str(failure), "correct vip; the node does not start with it")


def _check_data_dir(config: Config) -> Iterator[Finding]:
    """Whether the node can keep its data there, safely and with room for the cache."""
    directory = config.data_dir
    remedy = "mount a local disk there, or choose another --data-dir"
    present = next(filter(os.path.exists, (directory, *directory.parents)), Path("/"))
    yield _check_permissions(directory, present)
    kind = file_system_of(present)
    where = f"{directory} is on {kind}"
    if kind in ("tmpfs", "ramfs"):
        text = f"{where}: the cache takes memory, and is gone after a restart"
        yield warning("disk", text, remedy)
    elif kind in _REMOTE:
        yield warning("disk", f"{where}: slow, and its locks are unreliable", remedy)
    elif kind == "overlay":
        text = f"{where}, a container's own layer: it is gone with the container"
        yield warning("disk", text, "mount a volume there")
    try:
        yield from _check_free_space(config, os.statvfs(present))
    except OSError as failure:
        text = f"cannot access {present}: {failure.strerror}"
        yield error("disk", text, "check the mount, or choose another --data-dir")


def file_system_of(path: Path) -> str:
    """The type of the file system that a path is on, as mount(8) names it; empty: not known."""
    kinds = {}
    real = path.resolve()
    for line in _read("/proc/self/mountinfo").splitlines():
        # Field 5 is the mount point; the type follows the lone hyphen (proc_pid_mountinfo(5)).
        before, _, after = line.partition(" - ")
        kinds[Path(before.split()[4].replace("\\040", " "))] = after.split()[0]
    return next((kinds[each] for each in (real, *real.parents) if each in kinds), "")


def _check_permissions(directory: Path, present: Path) -> Finding:
    """``present`` is the directory, or its nearest existing parent."""
    info = present.stat()
    user = os.geteuid()
    other = "choose another with --data-dir"
    if not stat.S_ISDIR(info.st_mode):
        return error("data", f"{present} is not a directory", other)
    if not os.access(present, os.W_OK | os.X_OK):
        remedy = f"run this as the node's user, chown {present}, or {other}"
        return error("data", f"user {user} may not write in {present}", remedy)
    if present != directory:
        return ok("data", f"{directory} does not exist yet; it can be created")
    if info.st_mode & stat.S_IWOTH:
        return error("data", f"every user may write in {directory}", f"chmod 700 {directory}")
    if user not in (info.st_uid, 0):
        remedy = f"run the node as that user, or {other}"
        return warning("data", f"{directory} belongs to user {info.st_uid}", remedy)
    return ok("data", f"{directory} is writable")


def _check_free_space(config: Config, usage: os.statvfs_result) -> Iterator[Finding]:
    free = max(0, usage.f_bavail * usage.f_frsize - config.cache_reserve)
    used = 0
    for directory, _, names in os.walk(config.data_dir / "cache"):
        for name in names:
            with suppress(OSError):  # evicted meanwhile
                used += os.lstat(os.path.join(directory, name)).st_blocks * 512
    room = f"{format_size(free)} free for the cache, after --cache-reserve"
    text = f"{room}, with {format_size(used)} in it"
    if free + used < _MIN_FREE_BYTES:
        remedy = "make room, lower --cache-reserve, or choose another --data-dir"
        yield error("disk", f"only {room}", remedy)
    elif free + used < config.cache_size:
        remedy = "make room, or lower --cache-size: the cache will be smaller than that"
        yield warning("disk", f"{text}; --cache-size is {format_size(config.cache_size)}", remedy)
    else:
        yield ok("disk", text)
    if usage.f_files > 0 and usage.f_favail < _MIN_FREE_INODES:
        text = f"only {usage.f_favail} inodes are free on this file system"
        yield error("disk", text, "make room, or choose another --data-dir")


def _check_content_store(config: Config) -> Iterator[Finding]:
    for store in configured_stores(config):
        try:
            listing = store.scan(None, full_scan=True)
        except StoreUnreadable as failure:
            yield failure.finding()
            continue
        if (skipped := listing.finding(store)) is not None:
            yield skipped
        files = listing.files
        total = format_size(sum(each.size for each in files.values()))
        text = f"user {os.geteuid()} reads {store.path}: {len(files)} files, {total}"
        yield ok("content store", text)


def _check_file_limit(pid: int | None) -> Finding:
    """A node that does not run would get this process's limit."""
    found = re.search(r"Max open files\s+\d+\s+(\d+)", _read(f"/proc/{pid}/limits") if pid else "")
    limit = int(found[1]) if found else resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if limit == resource.RLIM_INFINITY:
        return ok("files", "the node may open any number of files")
    if limit >= _MIN_OPEN_FILES:
        return ok("files", f"the node may open {limit} files")
    text = f"the node may open {limit} files only; a busy one needs {_MIN_OPEN_FILES}"
    remedy = "LimitNOFILE=1048576 in its systemd unit, or ulimit -Hn 1048576 before it starts"
    return warning("files", text, remedy)


def check_clock() -> Finding:
    """Certificates and tokens depend on it."""
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    except (OSError, AttributeError):
        state = -1
    if state == _TIME_ERROR:
        return warning("clock", "the clock is not synchronised", SET_CLOCK)
    if state < 0:
        text = "cannot check whether the clock is synchronised"
        return warning("clock", text, "compare with another host: date -u")
    return ok("clock", "the clock is synchronised")


def check_secrets(
    config: Config, *, now: datetime.datetime, is_running: bool = False
) -> Iterator[Finding]:
    """Findings about each file that the configuration names, and about the local CA.

    A running node reports a missing cluster key itself.
    """
    from eagle_node.security import local_ca

    if config.cluster_key_file:
        yield from _check_cluster_key(config.cluster_key_file)
    elif not is_running and (
        no_key := Trust.of(has_key=False, uses_gossip=config.in_cluster).finding()
    ):
        yield no_key
    if config.api_token_file:
        yield _check_private_file("api token", config.api_token_file)
    if config.docker_config:
        yield _check_private_file("credentials", config.docker_config)
    for registry in config.registry:
        for server in (registry, *registry.mirror):
            yield from _check_certificates(server, now)
    path = config.data_dir / local_ca.FILE_NAME
    remedy = f"eagle-node ca init --replace --data-dir {config.data_dir}, and ca trust"
    try:
        authority = local_ca.load(path)
        if authority and (problem := authority.why_not_yet_valid(now)):
            yield error("local CA", f"{path} {problem}", f"{SET_CLOCK}; or else {remedy}")
        elif authority:
            yield _expiry("local CA", path, authority.expires, now, remedy)
    except EagleError as failure:
        yield error("local CA", str(failure), remedy)


def _check_cluster_key(path: Path) -> Iterator[Finding]:
    try:
        keys = load_key_file(path)
    except EagleError as failure:
        remedy = f"correct that; if there is no such file, {GET_A_KEY}"
        yield error("cluster key", str(failure), remedy)
        return
    if is_closed_to_service(path):
        yield error(
            "cluster key", f"the service cannot read {path}", f"chown {SERVICE_USER} {path}"
        )
        return
    yield check_single(keys) or ok("cluster key", f"{path}: key {keys.key_id()} is in use")
    if path.stat().st_mode & stat.S_IWGRP:
        yield warning("cluster key", f"{path} is writable by its group", f"chmod g-w {path}")


def _check_private_file(subject: str, path: Path) -> Finding:
    try:
        path.open("rb").close()
    except OSError as failure:
        remedy = "create it, or correct the node's configuration"
        return error(subject, f"cannot read {path}: {failure.strerror}", remedy)
    if path.stat().st_mode & stat.S_IRWXO:
        remedy = f"let the node's user own it, then: chmod o= {path}"
        return warning(subject, f"{path} is open to every user", remedy)
    return ok(subject, f"{path} exists and is not open to every user")


def has_pem_files(registry: RegistryConfig) -> bool:
    """Whether a registry's certificate and key files are readable PEM files."""
    certificates = (registry.ca_file, registry.client_cert_file)
    key = registry.client_key_file
    has_key = key is None or _PEM_KEY in _read(key)
    return has_key and all("CERTIFICATE-----" in _read(path) for path in certificates if path)


def _check_certificates(registry: RegistryConfig, now: datetime.datetime) -> Iterator[Finding]:
    from cryptography import x509

    subject = f"registry {registry.name}"
    key = registry.client_key_file
    for path, is_bundle in ((registry.ca_file, True), (registry.client_cert_file, False)):
        if path is None:
            continue
        remedy = f"put a valid PEM certificate into {path}"
        if is_shared_certificate(path):
            remedy = "repeat eagle-node config set --cluster registry NAME with a valid ca-file"
        try:
            certificates = x509.load_pem_x509_certificates(path.read_bytes())
        except OSError as failure:
            yield error(subject, f"cannot read {path}: {failure.strerror}", remedy)
        except ValueError as failure:
            yield error(subject, f"{path} holds no PEM certificates: {failure}", remedy)
        else:
            ends = [each.not_valid_after_utc for each in certificates]
            if is_bundle and max(ends) > now:  # it may keep former CAs
                ends = [each for each in ends if each > now]
            yield _expiry(subject, path, min(ends), now, remedy)
    if key and _PEM_KEY not in _read(key):
        text = f"{key} is missing, cannot be read, or holds no PEM key"
        yield error(subject, text, "correct client-key-file, or let the node's user read it")


def _expiry(
    subject: str, path: Path, ends: datetime.datetime, now: datetime.datetime, remedy: str
) -> Finding:
    if ends <= now:
        return error(subject, f"{path} has expired on {ends:%Y-%m-%d}", remedy)
    if ends <= now + datetime.timedelta(days=30):
        return warning(subject, f"{path} expires on {ends:%Y-%m-%d}", remedy)
    return ok(subject, f"{path} is valid until {ends:%Y-%m-%d}")
