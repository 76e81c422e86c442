"""Whether another user of the host could answer in the node's place.

A runtime believes whatever listens at its mirror's address: that program resolves tags, and gets
the runtime's passwords. While no node runs, any user can listen on an unprivileged port.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from yarl import URL

from eagle_node.common.errors import Finding, warning
from eagle_node.common.local_sockets import (
    DEFAULT_FIRST_UNPRIVILEGED,
    UNPRIVILEGED_PORTS,
    first_unprivileged_port,
    tcp_listeners,
)
from eagle_node.common.net import is_host_local
from eagle_node.config.values import MIRROR_ADDRESS, PROXY_ADDRESS
from eagle_node.runtimes import mirrors, proxy_variables, snapshotters
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    DEFAULT_PROXY,
    FORMER_PROXIES,
    HostFiles,
    Mirror,
    MirrorError,
    Runtime,
    read_backup,
)

SUBJECT = "mirror port"
UNPRIVILEGED_URLS = tuple(
    f"http://{x}:{PROXY_ADDRESS.port}" for x in ("127.0.0.1", "localhost", "[::1]")
)
"""The spellings of the address that release 0.2.0 has given to runtimes."""
_HARM = "choose the images that are pulled, and read registry passwords"
_FORMER_PORTS = "|".join(str(URL(each).port) for each in FORMER_PROXIES)
_FORMER_ADDRESS = re.compile(rf"(127\.0\.0\.1|localhost|\[::1\]):({_FORMER_PORTS})\b")


def is_former(url: str) -> bool:
    """Whether ``url`` is a default of earlier versions, by any name of loopback."""
    return proxy_variables.is_node(url, FORMER_PROXIES)


def node_lacks_mirror_port() -> bool:
    """Whether a proxy listens at the default port of this host, but not at the privileged one."""
    return bool(tcp_listeners(PROXY_ADDRESS)) and not tcp_listeners(MIRROR_ADDRESS)


def check_port(url: str, *, is_this_host: bool = True, move: str = "") -> Iterator[Finding]:
    """A warning if a user can take the port of ``url``.

    Another system is assumed to have the kernel's default. ``move`` is the command that points
    the runtimes to `DEFAULT_PROXY`.
    """
    address = URL(url)
    if address.scheme == "https":  # the certificate identifies the mirror
        return
    port = address.port or 0
    is_local = is_host_local(address.host_port_subcomponent or "")
    first = first_unprivileged_port() if is_this_host and is_local else DEFAULT_FIRST_UNPRIVILEGED
    if port < first:
        return
    host = "this host" if is_local else address.host
    text = f"while no node runs, any user of {host} can listen at {url}, {_HARM}"
    move = move or "eagle-node mirror install --restart"
    if port < DEFAULT_FIRST_UNPRIVILEGED:
        text += f": {UNPRIVILEGED_PORTS} is {first}"
        remedy = f"set that to {port + 1} or more, with sysctl and in /etc/sysctl.d"
    elif is_former(url):
        remedy = move
        if is_this_host and node_lacks_mirror_port():
            remedy = f"restart the node, as the service or with CAP_NET_BIND_SERVICE; then: {move}"
    else:
        remedy = (
            f"give proxy-listen a port below {DEFAULT_FIRST_UNPRIVILEGED}, or the default "
            f"{PROXY_ADDRESS.port}; then: {move} --proxy URL (by default {DEFAULT_PROXY})"
        )
    yield warning(SUBJECT, text, remedy)


def check_runtimes(files: HostFiles, runtimes: Sequence[Runtime], url: str) -> list[Finding]:
    """Warnings about the port of ``url``, and about former ports in files that people wrote.

    Files that cannot be read are skipped: other checks report them.
    """
    using = [each for each in runtimes if uses(files, each, url)]
    findings: list[Finding] = []
    if using:
        move = _move_command(files, using, url)
        findings += check_port(url, is_this_host=files.is_this_host, move=move)
    if using and not is_former(url):
        findings += _check_leftovers(files, using)
    return findings


def uses(files: HostFiles, runtime: Runtime, url: str) -> bool:
    """Whether a runtime's files name ``url`` as a mirror; False if they cannot be read."""
    with suppress(MirrorError):
        return bool(mirrors.show(files, runtime, Mirror(url=url)).registries)
    return False


def url_in_use(files: HostFiles, runtimes: Sequence[Runtime], urls: Sequence[str]) -> str:
    """The first of ``urls`` that one of ``runtimes`` uses, or else the first."""
    used = (url for url in urls if any(uses(files, each, url) for each in runtimes))
    return next(used, urls[0])


def _move_command(files: HostFiles, runtimes: Sequence[Runtime], url: str) -> str:
    """The install that changes the address, and adds no runtime and no registry."""
    words = ["eagle-node mirror install", *(f"--runtime {each}" for each in runtimes)]
    if not _has_defaults(files, runtimes, url):  # with one --registry, the others stay as they are
        views = [mirrors.show(files, each, Mirror(url=url)) for each in runtimes]
        views.sort(key=lambda view: (view.runtime is Runtime.DOCKER, len(view.registries)))
        names = [name for view in views for name in view.registries if name != ALL_OTHERS]
        words += [f"--registry {name}" for name in names[:1]]
    words.append("--restart" if files.is_this_host else f"--root {files.root}")
    return " ".join(words)


def _has_defaults(files: HostFiles, runtimes: Sequence[Runtime], url: str) -> bool:
    """Whether an install without ``--registry`` is known to add nothing."""
    with suppress(MirrorError):  # only root reads the backup
        backup, _ = read_backup(files)
        return not mirrors.install(files, runtimes, Mirror(url=url), backup).needed
    return False


def _check_leftovers(files: HostFiles, runtimes: Sequence[Runtime]) -> Iterator[Finding]:
    """A runtime tries its second mirror when the node is down, which is when the port is free."""
    paths = list(snapshotters.CONFIG_FILES)
    for runtime in runtimes:
        with suppress(MirrorError):
            paths += mirrors.show(files, runtime, Mirror()).files
            paths += proxy_variables.paths(files, runtime)
    for path in dict.fromkeys(paths):
        if address := _former_address_in(files, path):
            text = f"{path} names {address}: while no node runs, any user can listen there, {_HARM}"
            remedy = f"remove that entry, or write {URL(DEFAULT_PROXY).authority} in its place"
            yield warning(SUBJECT, text, remedy)


def _former_address_in(files: HostFiles, path: str) -> str:
    with suppress(MirrorError):
        for line in (files.read(path) or b"").decode(errors="replace").splitlines():
            if found := _FORMER_ADDRESS.search(line.partition("#")[0]):
                return found[0]
    return ""
