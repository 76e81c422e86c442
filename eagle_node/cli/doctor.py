"""``doctor``: checks the host, its node, other nodes and registries. It changes nothing."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus

import aiohttp
from yarl import URL

from eagle_node.api.client import ApiRefused
from eagle_node.api.schema import Readiness, Status
from eagle_node.cli.arguments import given_options
from eagle_node.cli.doctor_host import (
    SET_CLOCK,
    check_clock,
    check_host,
    check_open_listeners,
    has_pem_files,
)
from eagle_node.cli.download_model import hub_home
from eagle_node.cli.node_api import (
    RunningNode,
    own_address,
    own_client,
    proxy_addresses,
    running_node,
)
from eagle_node.cli.output import Exit, report
from eagle_node.cli.service import how_to_start
from eagle_node.common.dial import DialPolicy, DnsError, NamedBy, Resolver
from eagle_node.common.errors import EagleError, Finding, Level, Unavailable, error, ok, warning
from eagle_node.common.files import read_findings
from eagle_node.common.local_sockets import tcp_listeners
from eagle_node.common.metrics import Metrics
from eagle_node.common.net import Address, address_of, error_text, is_host_local, is_local
from eagle_node.common.tasks import RateLimit
from eagle_node.common.text import format_size
from eagle_node.config.config import PUBLIC_HUB, Config
from eagle_node.config.load import load, service_file
from eagle_node.config.values import RegistryConfig, Role
from eagle_node.hub.names import MIRROR_PATH, hubs_of, mirror_path
from eagle_node.proxy.tls_intercept import InterceptPolicy
from eagle_node.registry.endpoints import RegistryEndpoint, in_no_proxy, same_origin
from eagle_node.registry.health import CHECK_REGISTRY, remedy_for
from eagle_node.registry.transport import RegistryRequest, Transport, translated
from eagle_node.runtimes import ports, proxy_variables
from eagle_node.runtimes.check import check
from eagle_node.runtimes.mirrors import installed_runtimes
from eagle_node.runtimes.system_files import (
    HostFiles,
    Mirror,
    Runtime,
)

_TIMEOUT_S = 10.0
_NO_CONNECTION = (aiohttp.ClientConnectorError, aiohttp.ClientHttpProxyError, TimeoutError)
_MAX_SKEW_S = 60.0
"""Tokens and certificates are commonly allowed a minute; the Date header counts whole seconds."""


def doctor(arguments: argparse.Namespace) -> Exit:
    """Print the problems and a count; FAILURE when something does not work."""
    file = service_file(arguments.config, os.environ)
    config = load(given_options(arguments), file=file, environment=os.environ)
    logging.getLogger("eagle_node").addHandler(logging.NullHandler())
    findings = [ok("configuration", f"{file} is read")] if file else []
    runtimes = not arguments.no_runtimes and Role.PROXY in config.roles
    check_all = _check_as_other_user if _is_of_another_user(config) else _check_all
    findings += asyncio.run(check_all(config, runtimes=runtimes))
    findings += check_hub_endpoint(config, os.environ)
    if arguments.json:
        return report(findings, as_json=True)
    shown = [
        x for x in findings if arguments.all or x.level is not Level.OK or x.subject == "access"
    ]
    code = report(shown, as_json=False) if shown else Exit.OK
    print(_count(findings, has_all=arguments.all))
    return code


def _count(findings: Sequence[Finding], *, has_all: bool) -> str:
    """``1 error, 2 warnings; 14 checks passed``."""
    levels = Counter(each.level for each in findings if each.subject != "access")
    words = {Level.ERROR: "error", Level.WARNING: "warning"}
    counts = [
        f"{levels[level]} {word}{'s' if levels[level] > 1 else ''}"
        for level, word in words.items()
        if levels[level]
    ]
    hint = "" if has_all else " (--all lists them)"
    return f"{', '.join(counts) or 'no problems'}; {levels[Level.OK]} checks passed{hint}"


async def _check_all(config: Config, *, runtimes: bool) -> list[Finding]:
    running = running_node(config.data_dir)
    groups = await asyncio.gather(
        check_status(config, running),
        asyncio.to_thread(check_host, config, running),
        check_registries(config),
        check_nodes(config),
        *([_check_runtimes(config, running)] if runtimes else []),
    )
    # The node repeats --mirror-check-file as warnings. The later finding has the true level.
    return list({(each.subject, each.text): each for group in groups for each in group}.values())


def _is_of_another_user(config: Config) -> bool:
    """Whether the node's files are closed to this user, or another user's process has its port."""
    user = os.geteuid()
    if user == 0 or running_node(config.data_dir):
        return False
    try:
        (config.data_dir / "lock").open("rb").close()
    except OSError as failure:
        if isinstance(failure, PermissionError):
            return True
    return any(each.uid != user for each in tcp_listeners(own_address(config, "api")))


async def _check_as_other_user(config: Config, *, runtimes: bool) -> list[Finding]:
    """The checks that need none of the node's files and no runtime's socket."""
    address = own_address(config, "api")
    findings = [warning("node", f"no node listens on {address}", _how_to_start(config))]
    if tcp_listeners(address):
        findings = await _ask_node(config)
    closed = [each.name for each in config.registry if not _can_read_files(each)]
    findings += await check_registries(config, skipped=closed)
    findings += await check_nodes(config)
    findings += [check_clock(), *check_open_listeners(config)]
    if runtimes:
        files = HostFiles()
        for url, group in _by_mirror_url(config, files, installed_runtimes(files)).items():
            findings += ports.check_runtimes(files, group, url)
    unseen = ["the node's ports, disk and keys", *(f"registry {name}" for name in closed)]
    if runtimes:
        unseen.append("pulls of the container runtimes")
    text = f"not checked, because that needs root (sudo eagle-node doctor): {'; '.join(unseen)}"
    return [*findings, ok("access", text)]


def _can_read_files(registry: RegistryConfig) -> bool:
    paths = (registry.ca_file, registry.client_cert_file, registry.client_key_file)
    is_readable = all(os.access(path, os.R_OK) for path in paths if path)
    return is_readable and all(map(_can_read_files, registry.mirror))


async def check_registries(config: Config, *, skipped: Sequence[str] = ()) -> list[Finding]:
    """Whether the configured registries, the default one and their mirrors answer (OCI, end-1)."""
    names = [registry.name for registry in config.registry]
    if not config.only_configured_registries:
        names.append(config.default_registry)
    names = [name for name in names if name not in skipped]
    config = replace(config, registry_timeout=_TIMEOUT_S)
    async with Transport(config, Metrics(), RateLimit(0), DialPolicy()) as transport:
        endpoints = transport.endpoints
        servers = {
            each.base: each
            for name in names
            for each in (*endpoints.mirrors_of(name), endpoints.of(name))
        }
        found = await asyncio.gather(*(_registry(each, transport) for each in servers.values()))
    by_url = dict(zip(servers, found, strict=True))
    working = {url for url in servers if any(each.level is Level.OK for each in by_url[url])}
    for name in names:
        if any(mirror.base in working for mirror in endpoints.mirrors_of(name)):
            url = endpoints.of(name).base
            by_url[url] = list(map(_with_working_mirror, by_url[url]))
    return [finding for findings in by_url.values() for finding in findings]


def _with_working_mirror(finding: Finding) -> Finding:
    """A registry's error is a warning then: a firewall may admit only the mirror."""
    if finding.level is not Level.ERROR:
        return finding
    text = f"{finding.text}; only what its mirrors have can be pulled"
    return warning(finding.subject, text, finding.remedy)


async def unreachable_registries(config: Config, names: Sequence[str]) -> dict[str, str]:
    """Why these registries take no connection, by name. One that has mirrors is not asked.

    A failed handshake proves that the name is right: the runtimes may know the registry's CA.
    """
    found = {}
    config = replace(config, registry_timeout=_TIMEOUT_S, only_configured_registries=False)
    async with Transport(config, Metrics(), RateLimit(0), DialPolicy()) as transport:
        for name in names:
            if transport.endpoints.mirrors_of(name):
                continue
            try:
                await _ping(transport.endpoints.of(name), transport)
            except Unavailable as failure:
                is_handshake = isinstance(failure.__cause__, aiohttp.ClientSSLError)
                if isinstance(failure.__cause__, _NO_CONNECTION) and not is_handshake:
                    found[name] = str(failure).partition(": ")[2].partition("; ")[0]
    return found


async def _ping(endpoint: RegistryEndpoint, transport: Transport) -> tuple[int, str]:
    """Status and ``Date`` of the answer at ``/v2/``. Raises `Unavailable`."""
    url = endpoint.url("/v2/")
    request = RegistryRequest(
        endpoint=endpoint, method="GET", url=url, follow=False, named_by=NamedBy.THIS_HOST
    )
    with translated(request.name, _TIMEOUT_S):
        async with asyncio.timeout(_TIMEOUT_S + 1), transport.send(request) as reply:
            return reply.status, reply.headers.get("Date", "")


async def _registry(endpoint: RegistryEndpoint, transport: Transport) -> list[Finding]:
    subject = f"registry {endpoint.name}"
    url = endpoint.url("/v2/")
    proxy = transport.endpoints.proxy_to(url, endpoint)
    where = str(url.origin()) if proxy is None else f"{url.origin()} through proxy {proxy}"
    try:
        status, date = await _ping(endpoint, transport)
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
            if " through proxy " in where and not remedy:
                remedy = remedy_for(str(failure))
            remedy = remedy or (
                f"check DNS, routes and firewalls from here (curl -v {endpoint.url('/v2/')}); "
                f"if it has another URL: --registry {endpoint.name}=URL"
            )
            return [error(subject, f"{where} does not answer: {text}", remedy)]
    if not has_pem_files(endpoint.config):
        return []  # `check_secrets` reports this
    text, _, remedy = str(failure).partition("; ")
    if not remedy and text.startswith("cannot use the TLS files"):
        remedy = "correct client-cert-file and client-key-file: the key must match the certificate"
    return [error(subject, text, remedy or remedy_for(text) or CHECK_REGISTRY)]


def _skew(subject: str, date: str) -> list[Finding]:
    """Compare this host's clock with the registry's ``Date`` header."""
    try:
        ahead = (datetime.now(UTC) - parsedate_to_datetime(date)).total_seconds()
    except (ValueError, TypeError):  # no date, or one without a time zone
        return []
    if abs(ahead) <= _MAX_SKEW_S:
        return []
    way = "ahead of" if ahead > 0 else "behind"
    text = f"this host's clock is {abs(ahead):.0f} s {way} that of {subject}"
    return [warning("clock", text, SET_CLOCK)]


def _trust_remedy(endpoint: RegistryEndpoint, reason: str) -> str:
    if "not yet valid" in reason:
        return f"set this host's clock: {SET_CLOCK}"
    if "expired" in reason:
        return "have its owner renew it; until then cached images are served"
    if (ca_file := endpoint.config.ca_file) is not None:
        return f"{ca_file} does not contain the CA that signed it: add that CA"
    return f"if its CA is a private one: ca-file in the [[registry]] table of {endpoint.name}"


def check_hub_endpoint(config: Config, environment: Mapping[str, str]) -> list[Finding]:
    """Whether this user's clients of Hugging Face use the node. Nothing, if there are none."""
    addresses = proxy_addresses(config)
    own = URL(f"http://{addresses[0]}{MIRROR_PATH}")
    remedy = f"export HF_ENDPOINT={own}"
    if not (endpoint := environment.get("HF_ENDPOINT", "")):
        if not os.access(hub_home(environment) / "hub", os.R_OK):
            return []
        if _is_public_hub_intercepted(config, environment):
            return [ok("models", f"HTTPS_PROXY is the node, and it is to intercept {PUBLIC_HUB}")]
        return [warning("models", "HF_ENDPOINT is not set: models come past the node", remedy)]
    try:
        url = URL(endpoint.rstrip("/"))
        is_here = url.host == own.host or is_host_local(url.host or "") or is_local(url.host or "")
        is_node = is_here and url.scheme == own.scheme and url.port in [x.port for x in addresses]
    except ValueError:
        return [error("models", f"HF_ENDPOINT={endpoint[:200]!r} is not a URL", remedy)]
    hubs = {mirror_path(name): hub.url for name, hub in hubs_of(config).items()}
    if is_node and url.path in hubs and url.port != own.port:
        text = "while no node runs, any user can listen at HF_ENDPOINT, and read your token"
        return [warning("models", text, remedy)]
    if is_node and url.path in hubs:
        return [ok("models", f"HF_ENDPOINT leads through the node to {hubs[url.path]}")]
    if is_node:
        return [error("models", f"HF_ENDPOINT={endpoint} lacks the path {MIRROR_PATH}", remedy)]
    if str(url) not in map(str, hubs.values()):
        remedy += "; if the old value is a hub of your own, give it to the node as --hub-url"
    return [warning("models", "HF_ENDPOINT is not this node: models come past it", remedy)]


def _is_public_hub_intercepted(config: Config, environment: Mapping[str, str]) -> bool:
    """By the settings alone: a plain user cannot read the local CA."""
    hub = URL(PUBLIC_HUB)
    target = address_of(hub)
    proxy = environment.get("https_proxy") or environment.get("HTTPS_PROXY", "")
    exceptions = environment.get("no_proxy") or environment.get("NO_PROXY", "")
    return (
        proxy_variables.is_node(proxy, [str(address) for address in proxy_addresses(config)])
        and not in_no_proxy(exceptions, target.host, target.port)
        and InterceptPolicy(config).is_listed(target)
        and any(same_origin(each.url, hub) for each in hubs_of(config).values())
    )


async def check_nodes(config: Config) -> list[Finding]:
    """Whether static seeders and trackers accept connections, and each seeder is one host."""
    trackers = [address_of(URL(url)) for url in config.tracker]
    return await asyncio.gather(
        *map(_check_seeder, config.seeder),
        *(_connects("tracker", address) for address in trackers),
    )


async def _check_seeder(seeder: Address) -> Finding:
    found = await _connects("seeder", seeder)
    if found.level is not Level.OK:
        return found
    with suppress(DnsError):
        families = Counter(family for family, _ in set(await Resolver().addresses(seeder.host)))
        if max(families.values()) > 1 and not is_host_local(seeder.host):
            text = f"{seeder.host} has several addresses; each seeder there may fetch each layer"
            return warning("seeder", text, "give --seeder one entry for each seeder")
    return found


async def _connects(what: str, address: Address) -> Finding:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except OSError as failure:
        text = f"{address} does not accept connections: {error_text(failure)}"
        remedy = f"start the node there, open its peer port in the firewall, or correct --{what}"
        return error(what, text, remedy)
    writer.close()
    return ok(what, f"{address} accepts connections")


async def check_status(config: Config, running: RunningNode | None) -> list[Finding]:
    """The running node's readiness, problems and members."""
    if running is None:
        return [warning("node", f"no node runs on {config.data_dir}", _how_to_start(config))]
    return await _ask_node(config)


def _how_to_start(config: Config) -> str:
    return f"start it: {how_to_start(has_key=config.cluster_key_file is not None)}"


async def _ask_node(config: Config) -> list[Finding]:
    try:
        async with own_client(config) as api:
            readiness = await api.ready()
            try:
                return list(_reported(await api.status(), readiness))
            except ApiRefused as refusal:
                if refusal.status != HTTPStatus.UNAUTHORIZED:
                    raise
            if readiness.ready:
                return [ok("node", "it is ready; its warnings need the API's token")]
            return list(_problems(readiness))
    except EagleError as failure:
        return [error("node", str(failure), "read its log; restart it if it hangs")]


def _problems(readiness: Readiness) -> Iterator[Finding]:
    for problem in sorted(readiness.problems, key=lambda each: each.level != "error"):
        subject = problem.subject
        text = problem.text
        if problem.level == "error":
            yield error(subject, f"the node is not ready: {text}", problem.remedy)
        else:
            text = text.removeprefix(f"{subject}: ").removeprefix(f"{subject} ")
            yield warning(subject, text, problem.remedy)


def _reported(status: Status, readiness: Readiness) -> Iterator[Finding]:
    if readiness.ready:
        roles = ", ".join(status.node.roles)
        yield ok("node", f"version {status.node.version} is ready; roles: {roles}")
    yield from _problems(readiness)
    for store in (status.containerd, *status.model_caches):
        if store is None or store.error:
            continue
        text = f"{format_size(store.bytes)} are offered from {store.path}"
        yield ok("content store", f"{text}; {store.unverified} are not verified yet")
        if store.corrupt:
            text = f"{store.corrupt} files in {store.path} do not match their digests"
            yield warning("content store", text, "the node's log names them, and the remedy")
    if (alive := status.cluster.count_alive()) > 1:
        yield ok("cluster", f"{alive} nodes are alive")
    for member in status.cluster.members:
        if member.state in ("suspect", "dead"):
            text = f"{member.name or member.id} at {member.address} is {member.state}"
            remedy = (
                "start it, or open the peer port (TCP and UDP) in both directions; if it is gone "
                f"for good: eagle-node remove {member.name or member.id}"
            )
            yield warning("cluster", text, remedy)


async def _check_runtimes(config: Config, running: RunningNode | None) -> list[Finding]:
    """A missing node is reported by `check_status` only."""
    if config.mirror_check_file is not None:
        return read_findings(config.mirror_check_file)
    files = HostFiles()
    if not (installed := installed_runtimes(files)):
        return [ok("runtimes", "no container runtime is installed on this host")]
    found = []
    for url, group in _by_mirror_url(config, files, installed).items():
        found += await check(files, group, Mirror(url=url), os.environ)
    return [each for each in found if running or each.subject != "node" or each.level is Level.OK]


def _by_mirror_url(
    config: Config, files: HostFiles, runtimes: Sequence[Runtime]
) -> dict[str, list[Runtime]]:
    """The runtimes by the node's address that they use, or else should use."""
    urls = [f"http://{each}" for each in proxy_addresses(config)]
    if config.mirror_address is not None:
        is_serving = bool(tcp_listeners(own_address(config, "proxy")))
        urls.insert(len(urls) if is_serving else 0, f"http://{config.mirror_address}")
        urls += ports.UNPRIVILEGED_URLS
    groups: dict[str, list[Runtime]] = {}
    for runtime in runtimes:
        groups.setdefault(ports.url_in_use(files, [runtime], urls), []).append(runtime)
    return groups
