"""``doctor``: checks the host, its node, other nodes and registries. It changes nothing."""

from __future__ import annotations

import argparse
import asyncio
import datetime
import email.utils
import logging
import os
from collections.abc import Mapping

import aiohttp
from yarl import URL

from eagle_node import __version__
from eagle_node.api.client import ApiClient
from eagle_node.api.schema import Readiness, Status
from eagle_node.api.server import read_token
from eagle_node.cli.arguments import given_options
from eagle_node.cli.doctor_host import (
    RunningNode,
    check_advertised,
    check_clock,
    check_content,
    check_data_dir,
    check_file_limit,
    check_ports,
    check_secrets,
    readable,
    running_node,
)
from eagle_node.cli.output import Exit, report
from eagle_node.common.dial import DialPolicy, NamedBy
from eagle_node.common.errors import EagleError, Finding, Level, Unavailable, error, ok, warning
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, error_text
from eagle_node.common.tasks import RateLimit
from eagle_node.common.text import format_size
from eagle_node.config.config import Config
from eagle_node.config.load import load, service_file
from eagle_node.config.values import Role
from eagle_node.registry.endpoints import Endpoints, RegistryEndpoint
from eagle_node.registry.transport import RegistryRequest, Transport
from eagle_node.runtimes.check import check
from eagle_node.runtimes.mirrors import installed_runtimes
from eagle_node.runtimes.system_files import HostFiles, Mirror

_TIMEOUT_S = 10.0
_MAX_SKEW_S = 60.0
"""Tokens and certificates are commonly allowed a minute; the Date header counts whole seconds."""


async def check_registries(config: Config) -> list[Finding]:
    """Whether each configured registry, and the default one, answers (OCI, "Endpoints", end-1)."""
    names = [registry.name for registry in config.registry]
    if not config.only_configured_registries:
        names.append(config.default_registry)
    endpoints = Endpoints(config)
    transport = Transport(
        metrics=Metrics(),
        download=RateLimit(0),
        timeout_s=_TIMEOUT_S,
        user_agent=f"eagle-node/{__version__}",
        targets=DialPolicy(),
        endpoints=endpoints,
    )
    async with transport:
        found = await asyncio.gather(
            *(_registry(endpoints.of(name), transport, endpoints) for name in dict.fromkeys(names))
        )
    return [finding for findings in found for finding in findings]


async def check_nodes(config: Config) -> list[Finding]:
    """Whether static seeders and trackers accept connections."""
    seeders = [("seeder", address) for address in config.seeder]
    trackers = [("tracker", _address(url)) for url in config.tracker]
    return list(await asyncio.gather(*(_connects(*each) for each in [*seeders, *trackers])))


async def _registry(
    endpoint: RegistryEndpoint, transport: Transport, endpoints: Endpoints
) -> list[Finding]:
    subject, url = f"registry {endpoint.name}", endpoint.url("/v2/")
    request = RegistryRequest(
        endpoint=endpoint, method="GET", url=url, follow=False, named_by=NamedBy.THIS_HOST
    )
    proxy = endpoints.proxy_to(url, endpoint)
    where = str(url.origin()) if proxy is None else f"{url.origin()} through proxy {proxy}"
    try:
        async with transport.send(request) as reply:
            status, date = reply.status, reply.headers.get("Date", "")
    except Unavailable as failure:
        return _unreachable(endpoint, where, failure)
    if status >= 500 or status == 404:
        text = f"{url} answers {status}: it is not a working registry"
        return [error(subject, text, f"correct --registry {endpoint.name}=URL, or tell its owner")]
    return [ok(subject, f"{where} answers"), *_skew(subject, date)]


def _unreachable(endpoint: RegistryEndpoint, where: str, failure: Unavailable) -> list[Finding]:
    """A finding with the remedy for the cause of ``failure``."""
    subject = f"registry {endpoint.name}"
    _, _, reason = str(failure).partition(": ")  # it begins with the registry's name
    match failure.__cause__:
        case aiohttp.ClientConnectorCertificateError() as cause:
            remedy = _trust_remedy(endpoint, str(cause.certificate_error))
            return [error(subject, f"{endpoint.base.host}: {reason}", remedy)]
        case aiohttp.ClientError() | TimeoutError():
            text, _, remedy = reason.partition("; ")
            remedy = remedy or (
                f"check DNS, routes and firewalls from here (curl -v {endpoint.url('/v2/')}); "
                f"if it has another URL: --registry {endpoint.name}=URL"
            )
            return [error(subject, f"{where} does not answer: {text}", remedy)]
    if not readable(endpoint):
        return []  # `check_secrets` reports this
    remedy = "correct client-cert-file and client-key-file: the key must match the certificate"
    return [error(subject, str(failure), remedy)]


def _skew(subject: str, date: str) -> list[Finding]:
    """Compare this host's clock with the registry's ``Date`` header."""
    try:
        theirs = email.utils.parsedate_to_datetime(date)
    except ValueError:
        return []
    if theirs.tzinfo is None:
        return []
    ahead = (datetime.datetime.now(datetime.UTC) - theirs).total_seconds()
    if abs(ahead) <= _MAX_SKEW_S:
        return []
    way = "ahead of" if ahead > 0 else "behind"
    text = f"this host's clock is {abs(ahead):.0f} s {way} that of {subject}"
    return [warning("clock", text, "timedatectl set-ntp true (or run chrony, ntpd)")]


def _trust_remedy(endpoint: RegistryEndpoint, reason: str) -> str:
    if "not yet valid" in reason:
        return "set this host's clock: timedatectl set-ntp true (or run chrony, ntpd)"
    if "expired" in reason:
        return "have its owner renew it; until then cached images are served"
    if endpoint.ca_file is not None:
        return f"{endpoint.ca_file} does not contain the CA that signed it: add that CA"
    return f"if its CA is a private one: ca-file in the [[registry]] table of {endpoint.name}"


async def _connects(what: str, address: Address) -> Finding:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except (OSError, TimeoutError) as failure:
        text = f"{address} does not accept connections: {error_text(failure)}"
        remedy = f"start the node there, open its port in the firewall, or correct --{what}"
        return error(what, text, remedy)
    writer.close()
    return ok(what, f"{address} accepts connections")


def _address(url: str) -> Address:
    parsed = URL(url)
    return Address(parsed.host or "", parsed.port or 6969)


async def check_status(config: Config, running: RunningNode | None) -> list[Finding]:
    """The running node's readiness, problems and members."""
    if running is None:
        text = f"no node runs on {config.data_dir}"
        return [warning("node", text, "start it: eagle-node run, or systemctl start eagle-node")]
    port = running.ports.get("api") or config.api_listen.port
    url = f"http://{Address(_connect_host(config.api_listen.host), port)}"
    try:
        token = read_token(config.api_token_file) if config.api_token_file else None
        async with ApiClient(url, token=token) as api:
            status, readiness = await api.status(), await api.ready()
    except EagleError as failure:
        return [error("node", str(failure), "read its log; restart it if it hangs")]
    return [*_node(status, readiness), *_containerd(status), *_cluster(status)]


def _connect_host(host: str) -> str:
    """The address to connect to for a bind address."""
    return "127.0.0.1" if host in ("0.0.0.0", "::", "") else host


def _node(status: Status, readiness: Readiness) -> list[Finding]:
    """The problems that the node reports."""
    errors = [
        error(each.subject, f"the node is not ready: {each.text}", each.remedy)
        for each in readiness.problems
        if each.level == "error"
    ]
    warnings = [
        warning(each.subject, _strip_subject(each.subject, each.text), each.remedy)
        for each in readiness.problems
        if each.level != "error"
    ]
    if not readiness.ready:
        return [*errors, *warnings]
    roles = ", ".join(status.node.roles)
    return [ok("node", f"version {status.node.version} is ready; roles: {roles}"), *warnings]


def _strip_subject(subject: str, text: str) -> str:
    """Remove ``subject`` from the start of ``text``."""
    return text.removeprefix(f"{subject}: ").removeprefix(f"{subject} ")


def _containerd(status: Status) -> list[Finding]:
    """The state of containerd's content store, as the node reports it."""
    store = status.containerd
    if store is None or store.error:
        return []
    findings = [
        ok(
            "content store",
            f"{store.blobs} blobs, {format_size(store.bytes)}, are offered from {store.path}; "
            f"{store.unverified} are not verified yet",
        )
    ]
    if store.corrupt:
        text = f"{store.corrupt} files in {store.path} do not match their digests"
        findings.append(warning("content store", text, "the node's log names them: ctr content rm"))
    return findings


def _cluster(status: Status) -> list[Finding]:
    members = status.cluster.members
    alive = sum(each.state == "alive" for each in members)
    lost = [
        warning(
            "cluster",
            f"{each.name or each.id} at {each.address} is {each.state}",
            "start it, or open the gossip port (UDP and TCP) in both directions",
        )
        for each in members
        if each.state in ("suspect", "dead")
    ]
    if alive < 2:
        return lost
    return [ok("cluster", f"{alive} nodes are alive"), *lost]


async def check_host(
    config: Config, environment: Mapping[str, str], *, runtimes: bool = True
) -> list[Finding]:
    """Run all checks."""
    running = await asyncio.to_thread(running_node, config.data_dir)
    now = datetime.datetime.now(datetime.UTC)
    local, registries, nodes, status, mirrors = await asyncio.gather(
        asyncio.to_thread(_local, config, running, now),
        check_registries(config),
        check_nodes(config),
        check_status(config, running),
        _runtimes(config, running, environment if runtimes else None),
    )
    return [*status, *local, *registries, *nodes, *mirrors]


def _local(config: Config, running: RunningNode | None, now: datetime.datetime) -> list[Finding]:
    return [
        *check_ports(config, running),
        *check_advertised(config),
        *check_data_dir(config),
        *check_content(config, running),
        check_file_limit(running),
        check_clock(),
        *check_secrets(config, now=now),
    ]


async def _runtimes(
    config: Config, running: RunningNode | None, environment: Mapping[str, str] | None
) -> list[Finding]:
    """Check the container runtimes. A missing node is reported by `check_status` only."""
    if environment is None or Role.PROXY not in config.roles:
        return []
    files = HostFiles()
    installed = installed_runtimes(files)
    if not installed:
        return [ok("runtimes", "no container runtime is installed on this host")]
    listen = config.proxy_listen
    port = (running.ports.get("proxy") if running else 0) or listen.port
    host = _connect_host(listen.host)
    findings = await check(
        files, installed, Mirror(url=f"http://{Address(host, port)}"), environment
    )
    if running is None:
        return [each for each in findings if each.subject != "node" or each.level is Level.OK]
    return findings


def doctor(arguments: argparse.Namespace) -> Exit:
    """Print what is found; FAILURE when something does not work."""
    file = service_file(arguments.config, os.environ)
    config = load(given_options(arguments), file=file, environment=os.environ)

    logging.getLogger("eagle_node").addHandler(
        logging.NullHandler()
    )  # the findings replace the log
    findings = asyncio.run(check_host(config, os.environ, runtimes=not arguments.no_runtimes))
    if file:
        findings.insert(0, ok("configuration", f"{file} is read"))
    return report(findings, as_json=arguments.json)
