"""Docker: ``registry-mirrors`` in ``daemon.json``, and the settings of the HTTPS proxy.

dockerd asks these mirrors in their order, then Docker Hub; they serve docker.io only. From
Docker 28 on, builds and the containerd image store prefer a ``hosts.toml``, so that is written too.

Private registries reach the node only if it is dockerd's HTTPS proxy. That setting is for all
hosts, and ``no-proxy`` lists the exceptions: there is no list of the hosts that use the proxy.
"""

from __future__ import annotations

import json
import re
import socket
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Any

from msgspec import MsgspecError, convert, to_builtins
from msgspec.structs import replace
from yarl import URL

from eagle_node.common.net import is_host_local, parse_address
from eagle_node.config.values import HTTPS_PORT, default_registry_url
from eagle_node.registry.endpoints import in_no_proxy
from eagle_node.runtimes import containerd, proxy_variables, toml_blocks
from eagle_node.runtimes.node_tables import is_own_node, upstream_of, with_mirrors
from eagle_node.runtimes.proxy_variables import EXCEPTIONS, HTTP, HTTPS, Variable, is_node
from eagle_node.runtimes.system_files import (
    BACKUP_DIRECTORY,
    BackedUpFile,
    Backup,
    Change,
    Daemon,
    HostFiles,
    HttpsProxy,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
    sha256,
)
from eagle_node.runtimes.toml_blocks import Block, quoted, strings
from eagle_node.security import trust_stores

CONFIG = "/etc/docker/daemon.json"
CERTS = "/etc/docker/certs.d"
DROP_IN = "/etc/systemd/system/docker.service.d/zz-eagle-node.conf"
"""Drop-ins are read in the order of their names, and this one must override the site's."""
PROXY_RECORD = f"{BACKUP_DIRECTORY}/https-proxy.json"
"""The installed `HttpsProxy`."""
OWN_FILES = (DROP_IN, PROXY_RECORD)
"""These files hold nothing but our settings."""
KEY = "registry-mirrors"
HUB = "docker.io"
HUB_HOSTS = f"{CERTS}/{HUB}/hosts.toml"
"""Docker 28 and later need it to use the node safely. The classic image store ignores it."""
_FIRST_WITH_REFERRERS = (29, 1)
"""Older releases ignore a whole ``hosts.toml`` that has this capability."""
_ANYWAY = f"to change that, run: eagle-node mirror install --runtime docker --registry {HUB}"
_HUB_URL = default_registry_url(HUB)
_PROXIES = "proxies"
_DIRECT = (
    *("0.0.0.0/0", "::/0", "com", "io", "net", "org", "dev", "aws"),
    *("docker.io", "docker.com", "cloudflarestorage.com", "cloudfront.net", "amazonaws.com"),
    *("ghcr.io", "githubusercontent.com", "quay.io", "k8s.io", "gcr.io", "googleapis.com"),
    *("pkg.dev", "ecr.aws", "microsoft.com", "nvcr.io", "gitlab.com"),
)
"""Networks and domains that dockerd reaches without the node, unless they hold a proxied registry.

After the top-level domains come the large public registries and their storage. They stay direct
when a private registry is in the same top-level domain.
"""
_FLAG_FILES = (
    "/etc/default/docker",
    "/etc/sysconfig/docker",
    "/etc/conf.d/docker",
    *(
        f"{directory}/systemd/system/docker.service{drop_ins}"
        for directory in ("/etc", "/run", "/usr/lib", "/lib")
        for drop_ins in ("", ".d/*.conf")
    ),
)
"""Where distributions and people give dockerd its flags."""
_ENVIRONMENT_FILE = re.compile(r"\s*EnvironmentFile\s*=\s*-?(/\S+)")


def install(files: HostFiles, mirror: Mirror, runtime: Runtime, backup: Backup) -> InstallPlan:
    """The plan; `MirrorError` when dockerd would not start with the result.

    The HTTPS proxy of an earlier install is kept.
    """
    proxy = mirror.https_proxy or installed_proxy(files)
    if proxy is None and HUB not in mirror.names([HUB]) and not is_installed(backup):
        others = ", ".join(mirror.registries)
        note = f"docker gets a mirror for {HUB} only: nothing to do for {others}"
        return InstallPlan(notes=[f"{note}; to change that, add --https-proxy"])
    _check_flag(files, "--registry-mirror")
    base = original(files, backup)
    document = _parse(base)
    if not isinstance(mirrors := document.get(KEY, []), list):
        raise MirrorError(f"{CONFIG}: {KEY} is not a list, so dockerd cannot read it; fix it")
    if mirror.url not in urls_of(mirrors):
        document[KEY] = [mirror.url, *mirrors]
    plan = _plan_hub(files, mirror.url, document)
    is_wanted = HUB in mirror.registries or is_installed(backup) or mirror.url in urls_of(mirrors)
    if plan.notes and proxy is None and not is_wanted:
        return InstallPlan(notes=[f"docker does not get the node: {plan.notes[0]}; {_ANYWAY}"])
    if proxy is not None:
        plan.changes.append(_own_file(files, PROXY_RECORD, _rendered(to_builtins(proxy))))
        plan.upstreams.extend(_upstream(files, name, mirror.url) for name in proxy.registries)
        intercepted = [*proxy.registries, *_with_local_ca(files)]
        site = site_proxy(files, backup, mirror.url)
        settings = _proxy_settings(site, intercepted, _direct(document), mirror.url)
        if proxy.has_drop_in:
            plan.changes.append(_own_file(files, DROP_IN, _drop_in(settings)))
        else:
            for name in settings:
                _check_flag(files, f"--{name}")
            document[_PROXIES] = _proxies(document) | settings
    after = base if document == _parse(base) else _rendered(document)
    plan.changes.append(Change(CONFIG, runtime, files.read(CONFIG), base, after))
    if any(map(changes_proxy, plan.needed)):
        plan.restarts.append(runtime)
    return plan


def is_installed(backup: Backup) -> bool:
    """Whether an install has given Docker the node. ``daemon.json`` may have named it already."""
    return any(each.runtime is Runtime.DOCKER for each in backup.values())


def _plan_hub(files: HostFiles, url: str, document: Mapping[str, Any]) -> InstallPlan:
    """The change of `HUB_HOSTS`, and the other mirrors of Docker Hub as the node is to ask them.

    The file's hosts take the place of ``registry-mirrors`` and ``insecure-registries``. So it gets
    these too, unless the site has put hosts there. The notes name what the node cannot do.
    """
    theirs = [each.rstrip("/") for each in strings(document[KEY]) if not is_own_node(each, url)]
    if not all(each.isprintable() for each in theirs):
        raise MirrorError(f"{CONFIG}: {KEY} has an entry that is no URL; fix it")
    mirrors = [containerd.mirror_at(files, each, CONFIG, [CERTS]) for each in dict.fromkeys(theirs)]
    entries = strings(document.get("insecure-registries"))
    unverified = [each for each in (*theirs, _HUB_URL) if _is_unverified(each, entries)]
    upstreams = [with_mirrors(RuntimeRegistry(name=HUB, source=CONFIG), mirrors)] if mirrors else []
    path, source, content = containerd.find_hosts(files, [CERTS], HUB)
    hosts = toml_blocks.parse(content, source)
    if hosts.get("host") or hosts.get("server"):
        upstreams.append(upstream_of(HUB, hosts, source, node=url))
    capabilities = _capabilities(files)
    if "host" in hosts:
        content = containerd.with_host(content, url, path, capabilities)
    else:
        servers = [RuntimeRegistry(name="", url=url), *mirrors]
        content = toml_blocks.appended(content, [*_host_tables(servers, capabilities, unverified)])
        if _HUB_URL in unverified and not hosts.keys() & {"server", "skip_verify"}:
            content = toml_blocks.inserted(content, Block(0, ["skip_verify = true"]))
    if toml_blocks.original(files, path) is None:
        content = containerd.as_new_file(content, containerd.FOR_DOCKER)
    change = replace(toml_blocks.change(files, path, Runtime.DOCKER, content), copy_of=source)
    with_ca = [each.url for each in mirrors if each.ca_files]
    differences = [f"does not verify {each}" for each in unverified if each not in with_ca]
    differences += [text for each in upstreams for text in each.unsupported]
    notes = [f"for {HUB}, docker {text}, unlike the node" for text in differences]
    return InstallPlan(changes=[change], upstreams=upstreams, notes=notes)


def _capabilities(files: HostFiles) -> list[str]:
    """Without ``referrers``, a pull of an attested image fails while Docker Hub is down."""
    has_referrers = (files.docker_release() or (0, 0)) >= _FIRST_WITH_REFERRERS
    return [*containerd.CAPABILITIES, "referrers"] if has_referrers else containerd.CAPABILITIES


def _is_unverified(url: str, insecure_registries: Sequence[str]) -> bool:
    """Whether dockerd takes any certificate of the server at ``url``.

    Each entry is a host or a network, and loopback always counts (dockerd(8)).
    """
    with suppress(ValueError, OSError):
        parts = URL(url)
        if parts.scheme != "https":
            return False
        names = [entry.rpartition("://")[2] for entry in insecure_registries]
        if parts.raw_authority in names or is_host_local(parts.raw_authority):
            return True
        networks = [ip_network(name, strict=False) for name in names if "/" in name.rstrip("/")]
        found = socket.getaddrinfo(parts.host, None) if networks else []
        return any(ip_address(where[0]) in each for *_, where in found for each in networks)
    return False


def _host_tables(
    servers: Sequence[RuntimeRegistry], capabilities: list[str], unverified: Collection[str]
) -> Iterator[str]:
    """The lines of a ``hosts.toml``.

    dockerd tries an ``unverified`` URL by TLS, and then by plain HTTP. In this file that is written
    as ``http://`` with ``skip_verify`` (containerd, core/remotes/docker/config/hosts.go).
    """
    tables: dict[str, dict[str, object]] = {}
    for server in servers:
        url = server.url.replace("https:", "http:", 1) if server.url in unverified else server.url
        settings: dict[str, object] = {
            "ca": server.ca_files,
            "client": [server.client] if server.client else [],
            "skip_verify": server.url in unverified,
        }
        tables.setdefault(url, settings)
    for url, settings in tables.items():
        yield f"[host.{quoted(url)}]"
        yield f"  capabilities = {quoted(capabilities)}"
        yield from (f"  {key} = {quoted(value)}" for key, value in settings.items() if value)


def config_files(files: HostFiles, runtime: Runtime) -> list[str]:
    """Every file that could hold something of ours, whether it exists or not."""
    return [CONFIG, HUB_HOSTS, *OWN_FILES]


def mirrored(files: HostFiles, url: str, runtime: Runtime) -> dict[str, str]:
    """Docker Hub if it has the mirror, and the registries that the HTTPS proxy intercepts.

    Raises `MirrorError` if ``daemon.json`` cannot be read or parsed.
    """
    found = {HUB: CONFIG} if url in mirrors_in(files.read(CONFIG)) else {}
    variables = _variables(files, files.read(CONFIG))
    if HTTPS not in variables or not is_node(variables[HTTPS].value, [url]):
        return found
    exceptions = variables[EXCEPTIONS].value if EXCEPTIONS in variables else ""
    for name in _with_local_ca(files):
        if not _covers(exceptions, name):
            found.setdefault(name, variables[HTTPS].path)
    return found


def mirrored_by_hand(files: HostFiles, url: str) -> dict[str, str]:
    """The ``hosts.toml`` of each registry that names ``url``; `install` writes only `HUB_HOSTS`.

    Only the containerd image store pulls by them. A file that cannot be read names nothing.
    """
    found = {}
    for registry, path in containerd.hosts_files(files, CERTS):
        with suppress(MirrorError):
            if containerd.names_mirror(files, path, url):
                found[registry] = path
    return found


def running(files: HostFiles) -> list[Daemon]:
    """The processes of dockerd that read `CONFIG`."""
    return [each for each in files.daemons("dockerd") if config_of(each) == CONFIG]


def config_of(dockerd: Daemon) -> str:
    """The ``daemon.json`` that a process reads."""
    return dockerd.value_of("--config-file") or CONFIG


def socket_of(files: HostFiles, dockerd: Daemon) -> str | None:
    """The Unix socket that a process has in its flags or its file, if any."""
    hosts = [dockerd.value_of("--host", "-H") or ""]
    with suppress(MirrorError):
        hosts += toml_blocks.strings(_parse(files.read(config_of(dockerd))).get("hosts"))
    return next((x.removeprefix("unix://") for x in hosts if x.startswith("unix://")), None)


def mirrors_in(content: bytes | None) -> set[str]:
    """The URLs of the mirrors in this ``daemon.json``. Raises `MirrorError`."""
    return urls_of(_parse(content).get(KEY))


def with_mirrors_key(content: bytes | None) -> bytes:
    """``daemon.json`` with ``registry-mirrors``, also if it is empty. Raises `MirrorError`."""
    return _rendered({KEY: [], **_parse(content)})


def installed_proxy(files: HostFiles) -> HttpsProxy | None:
    """The HTTPS proxy of an earlier install, if any. Raises `MirrorError`."""
    if (content := files.read(PROXY_RECORD)) is None:
        return None
    try:
        return convert(json.loads(content), HttpsProxy)
    except (ValueError, MsgspecError) as error:
        raise MirrorError(f"{PROXY_RECORD} is damaged ({error}); remove it") from error


def site_proxy(files: HostFiles, backup: Backup, url: str) -> dict[str, Variable]:
    """dockerd's proxy settings without ours, and without those that name the node at ``url``.

    Raises `MirrorError`.
    """
    variables = _variables(files, original(files, backup), ignored=DROP_IN)
    return {name: each for name, each in variables.items() if not is_node(each.value, [url])}


def changes_proxy(change: Change) -> bool:
    """Whether dockerd needs a restart for ``change``: a reload does not read its proxy."""
    if change.path == CONFIG:
        with suppress(MirrorError):
            return _proxies(_parse(change.current)) != _proxies(_parse(change.after))
    return change.path == DROP_IN


def without_node(content: bytes | None, node_urls: Collection[str]) -> bytes | None:
    """``daemon.json`` without the proxies that name the node. Raises `MirrorError`."""
    if not content or f'"{_PROXIES}"'.encode() not in content:
        return content
    document = _parse(content)
    proxies = _proxies(document)
    kept = {name: value for name, value in proxies.items() if not is_node(value, node_urls)}
    if kept == proxies:
        return content
    document[_PROXIES] = kept
    if kept.keys() <= {EXCEPTIONS}:
        del document[_PROXIES]
    return _rendered(document)


def is_containerd_store_enabled(files: HostFiles) -> bool | None:
    """Whether ``daemon.json`` chooses the containerd image store; None: it does not say.

    Raises `MirrorError` if the file cannot be read or parsed.
    """
    features = toml_blocks.table(_parse(files.read(CONFIG)), "features")
    value = features.get("containerd-snapshotter")
    return value if isinstance(value, bool) else None


def original(files: HostFiles, backup: Backup) -> bytes | None:
    """``daemon.json`` without our settings; later changes by others are kept.

    Raises `MirrorError`.
    """
    current = files.read(CONFIG)
    backed_up = backup.get(CONFIG)
    if current and backed_up and backed_up.after != sha256(current) and installed_proxy(files):
        current = _without_proxy(current, backed_up)
    return stripped(current, backed_up)


def urls_of(mirrors: object) -> set[str]:
    """The items of a list of mirrors, without their last slashes; none of any other JSON value."""
    return {str(each).rstrip("/") for each in mirrors} if isinstance(mirrors, list) else set()


def stripped(current: bytes | None, backed_up: BackedUpFile | None) -> bytes | None:
    """``current`` without our mirror; later changes by others are kept.

    Raises `MirrorError` if a version of the file cannot be parsed.
    """
    if current is None or backed_up is None:
        return current
    if backed_up.after == sha256(current):
        return backed_up.before
    if current == with_mirrors_key(backed_up.before):  # an uninstall was killed during its reload
        return backed_up.before
    document = _parse(current)
    before = _parse(backed_up.before)
    mirrors = document.get(KEY)
    if not isinstance(mirrors, list) or backed_up.url not in mirrors:
        return current
    document[KEY] = [each for each in mirrors if each != backed_up.url]
    if not document[KEY] and KEY not in before:
        del document[KEY]
    if not document and not (backed_up.before or b"").strip():
        return backed_up.before
    return _rendered(document)


def _parse(content: bytes | None) -> dict[str, Any]:
    """Parse ``daemon.json``, which may be empty. Raises `MirrorError`."""
    try:
        text = (content or b"").decode()
        document = json.loads(text, object_pairs_hook=_unique) if text.strip() else {}
    except (ValueError, RecursionError) as error:
        raise MirrorError(f"{CONFIG} is not JSON ({error}); fix it first") from error
    if not isinstance(document, dict):
        raise MirrorError(f"{CONFIG} is not a JSON object; fix it first")
    return document


def _rendered(document: dict[str, Any]) -> bytes:
    return (json.dumps(document, indent=2) + "\n").encode()


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            raise ValueError(f"the key {key!r} appears twice")
    return dict(pairs)


def _proxies(document: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(proxies := document.get(_PROXIES) or {}, dict):
        raise MirrorError(f"{CONFIG}: {_PROXIES} is not an object, as dockerd needs it; fix it")
    return proxies


def _variables(files: HostFiles, config: bytes | None, *, ignored: str = "") -> dict[str, Variable]:
    """dockerd's proxy settings. Those of ``config`` override its environment."""
    variables = proxy_variables.read(files, Runtime.DOCKER, ignored=ignored)
    for name, value in _proxies(_parse(config)).items():
        if value:
            variables[name] = Variable(str(value), CONFIG)
    return variables


def _with_local_ca(files: HostFiles) -> list[str]:
    """The registries for which dockerd trusts the node's CA."""
    paths = files.glob(f"{CERTS}/*/{trust_stores.NAME}")
    names = [path.split("/")[-2] for path in paths]
    return [name for name in names if containerd.is_registry(name)]


def _proxy_settings(
    site: Mapping[str, Variable], registries: Collection[str], direct: Sequence[str], url: str
) -> dict[str, str]:
    """The settings that send ``registries`` to the node, and as few other hosts as possible.

    If the site has a proxy, its exceptions stay: other hosts may not be reachable directly.
    """
    if HTTPS in site or HTTP in site:
        return {HTTPS: url}
    entries = _entries(site[EXCEPTIONS].value) if EXCEPTIONS in site else []
    for entry in direct:
        is_needed = entry not in entries and not in_no_proxy(",".join(entries), entry, None)
        if is_needed and not any(_covers(entry, name) for name in registries):
            entries.append(entry)
    return {HTTPS: url, EXCEPTIONS: ",".join(entries)}


def _direct(document: Mapping[str, object]) -> list[str]:
    """The hosts that dockerd is to reach without the node.

    With a proxy, it would not fall back from HTTPS to plain HTTP for its insecure registries.
    """
    insecure = toml_blocks.strings(document.get("insecure-registries"))
    return [*_DIRECT, *(each.rpartition("://")[2] for each in insecure)]


def _entries(exceptions: object) -> list[str]:
    return str(exceptions or "").replace(",", " ").split()


def _covers(exceptions: str, registry: str) -> bool:
    address = parse_address(registry, default_port=HTTPS_PORT)
    return in_no_proxy(exceptions, address.host, address.port)


def _without_proxy(current: bytes, backed_up: BackedUpFile) -> bytes:
    """``current`` with the earlier HTTPS proxy, and without the exceptions that we have added."""
    document = _parse(current)
    proxies = _proxies(document)
    if proxies.get(HTTPS) != backed_up.url:
        return current
    former = _parse(backed_up.before)
    before = _proxies(former)
    ours = {*_direct(document), *_direct(former)} - set(_entries(before.get(EXCEPTIONS)))
    exceptions = [entry for entry in _entries(proxies.get(EXCEPTIONS)) if entry not in ours]
    restored = proxies | {HTTPS: before.get(HTTPS), EXCEPTIONS: ",".join(exceptions)}
    document[_PROXIES] = {name: value for name, value in restored.items() if value}
    if not document[_PROXIES]:
        del document[_PROXIES]
    return _rendered(document)


def _drop_in(settings: Mapping[str, str]) -> bytes:
    lines = ["# Made by eagle-node mirror install; mirror uninstall removes it.", "[Service]"]
    for name, value in settings.items():
        lines.append(f'Environment="{name.upper().replace("-", "_")}={value}"')
    return "".join(f"{line}\n" for line in lines).encode()


def _own_file(files: HostFiles, path: str, content: bytes) -> Change:
    return Change(path, Runtime.DOCKER, files.read(path), None, content)


def _upstream(files: HostFiles, registry: str, url: str) -> RuntimeRegistry:
    """How dockerd reaches a registry: with the certificates in its directory."""
    directory = f"{CERTS}/{registry}"
    hosts = toml_blocks.parse(containerd.hosts_toml_from_certificates(files, directory), directory)
    return upstream_of(registry, hosts, directory, node=url)


def _check_flag(files: HostFiles, flag: str) -> None:
    """dockerd does not start when a setting is both a flag and in the file."""
    conflict = f"{flag} as a flag, and dockerd does not start when {CONFIG} has it too"
    for path, line in _service_lines(files):
        if flag in line:
            remedy = "move the flag's value there and run this again"
            raise MirrorError(f"{path} gives dockerd {conflict}; {remedy}")
    if any(each.value_of(flag) is not None for each in running(files)):
        remedy = "move the flag's value there, restart Docker, and run this again"
        raise MirrorError(f"the running dockerd has {conflict}; {remedy}")


def _service_lines(files: HostFiles) -> Iterator[tuple[str, str]]:
    """Each line that may give dockerd a flag, after the path of its file."""
    for path in files.glob(*_FLAG_FILES):
        for line in _without_comments(files.read(path)):
            yield path, line
            if found := _ENVIRONMENT_FILE.match(line):
                with suppress(MirrorError):  # it may hold passwords, so that only root reads it
                    for named in files.glob(found[1]):
                        yield from ((named, each) for each in _without_comments(files.read(named)))


def _without_comments(content: bytes | None) -> list[str]:
    lines = (content or b"").decode(errors="replace").splitlines()
    return [line for line in lines if not line.lstrip().startswith(("#", ";"))]
