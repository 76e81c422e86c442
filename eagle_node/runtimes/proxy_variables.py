"""``HTTPS_PROXY``, ``HTTP_PROXY`` and ``NO_PROXY`` in the files of a runtime's environment."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress

from msgspec import Struct
from yarl import URL

from eagle_node.common.net import is_host_local
from eagle_node.runtimes.system_files import RESTARTS, Change, HostFiles, InstallPlan, Runtime

HTTPS = "https-proxy"
HTTP = "http-proxy"
EXCEPTIONS = "no-proxy"
"""The variables, by their names in Docker's ``daemon.json``."""
ENVIRONMENT_FILES = ("/etc/default/", "/etc/sysconfig/")
"""Directories of ``EnvironmentFile=``, which overrides ``Environment=`` (systemd.exec(5))."""
_ALL_SERVICES = ("/etc/systemd/system.conf", "/etc/systemd/system.conf.d/*.conf")
"""``DefaultEnvironment=`` is set there (systemd-system.conf(5))."""
_ASSIGNMENT = re.compile(r"""\b(https?[_-]proxy|no[_-]proxy)=["']?([^\s"']*)""", re.IGNORECASE)
"""A variable, or the flag of dockerd with the same meaning."""
_WITHOUT_ASSIGNMENTS = re.compile(r"""\s*((Default)?Environment\s*=|export\b)?[\s"']*""")
"""What is left of a line that only sets such variables."""
_DISABLED = "# disabled by eagle-node mirror uninstall: "


class Variable(Struct, frozen=True):
    """The value of a proxy variable, and the file that sets it."""

    value: str
    path: str


def read(files: HostFiles, runtime: Runtime, *, ignored: str = "") -> dict[str, Variable]:
    """The last value of `HTTPS`, `HTTP` and `EXCEPTIONS` in all files but ``ignored``.

    Variables that are unset or empty are left out. Raises `MirrorError`.
    """
    found = {}
    for path in paths(files, runtime):
        if path == ignored:
            continue
        for line in _lines(files.read(path)):
            for name, value in _assignments(line):
                found[name] = Variable(value, path)
    return {name: variable for name, variable in found.items() if variable.value}


def is_node(proxy: object, node_urls: Collection[str]) -> bool:
    """Whether a proxy setting names one of ``node_urls``. All names of loopback are one host."""
    with suppress(ValueError):
        return _host_and_port(str(proxy)) in map(_host_and_port, node_urls)
    return False


def without_node(
    files: HostFiles, runtime: Runtime, node_urls: Collection[str], *, ignored: str = ""
) -> InstallPlan:
    """Plan to comment out the lines that make the node the proxy of ``runtime``.

    A line that sets anything else too stays, and a note names it. Raises `MirrorError`.
    """
    plan = InstallPlan()
    for path in paths(files, runtime):
        if path == ignored:
            continue
        current = files.read(path)
        lines = _lines(current)
        for number, line in enumerate(lines):
            proxies = [value for name, value in _assignments(line) if name != EXCEPTIONS]
            to_node = [value for value in proxies if is_node(value, node_urls)]
            if not to_node:
                continue
            is_continuation = number > 0 and lines[number - 1].rstrip().endswith("\\")
            is_alone = _WITHOUT_ASSIGNMENTS.fullmatch(_ASSIGNMENT.sub("", line))
            if is_alone and to_node == proxies and not is_continuation:
                lines[number] = _DISABLED + line
            else:
                plan.notes.append(
                    f"{path}, line {number + 1}, makes the node the proxy of {runtime}, which then "
                    f"cannot pull without it; remove that setting by hand{_then_restart(runtime)}"
                )
        if lines != _lines(current):
            after = "".join(lines).encode(errors="surrogateescape")
            plan.changes.append(Change(path, runtime, current, after, after))
            plan.restarts.append(runtime)
    return plan


def paths(files: HostFiles, runtime: Runtime) -> list[str]:
    """The files that exist. Later ones override earlier ones."""
    if runtime not in RESTARTS:
        return files.glob("/etc/environment")
    patterns = [*_ALL_SERVICES]
    for unit in RESTARTS[runtime].units:
        service = f"/etc/systemd/system/{unit}.service"
        patterns += [service, f"{service}.d/*.conf", f"{service}.env"]
        patterns += [directory + unit for directory in ENVIRONMENT_FILES]
    return files.glob(*patterns)


def _lines(content: bytes | None) -> list[str]:
    return (content or b"").decode(errors="surrogateescape").splitlines(keepends=True)


def _assignments(line: str) -> list[tuple[str, str]]:
    if line.lstrip().startswith(("#", ";")):
        return []
    return [(name.lower().replace("_", "-"), value) for name, value in _ASSIGNMENT.findall(line)]


def _host_and_port(proxy: str) -> tuple[str, int | None]:
    """Go adds a missing ``http://``. Raises `ValueError`."""
    url = URL(proxy if "://" in proxy else f"http://{proxy}")
    host = url.host or ""
    return "localhost" if is_host_local(host) else host, url.port


def _then_restart(runtime: Runtime) -> str:
    if runtime not in RESTARTS:
        return ""
    return f", then run: systemctl daemon-reload; {RESTARTS[runtime]}"
