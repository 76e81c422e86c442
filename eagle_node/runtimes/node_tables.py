"""Converts a runtime's registry settings into ``[[registry]]`` tables of the node.

If a runtime reaches a registry at another URL or with a private CA, the node must do the same.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from eagle_node.common.errors import UsageError
from eagle_node.common.net import is_loopback
from eagle_node.config.load import parse_toml
from eagle_node.runtimes import toml_blocks
from eagle_node.runtimes.system_files import (
    Change,
    HostFiles,
    InstallPlan,
    MirrorError,
    RuntimeRegistry,
)
from eagle_node.runtimes.toml_blocks import Document, quoted, strings

CONFIG = "/etc/eagle-node/config.toml"
"""The configuration of the node that is a service of this host."""
_HUB = ("docker.io", "registry-1.docker.io", "index.docker.io")
"""Aliases of Docker Hub."""


def upstream_of(name: str, hosts: Document, source: str, *, node: str) -> RuntimeRegistry:
    """How containerd reaches the registry ``name`` by its ``hosts.toml`` (docs/hosts.md).

    That is by ``server``, unless one of the hosts before it is the same server, or a path on a
    server that was made for this registry (``override_path``: a project of Harbor, for example).
    ``node`` is the node's own URL. Raises `MirrorError`.
    """
    server = _url(hosts.get("server") or f"https://{name}", source)
    found = hosts
    for text, entry in toml_blocks.table(hosts, "host").items():
        host = _url(text, source)
        if host.geturl().rstrip("/") == node or not _resolves_tags(entry):
            continue
        is_project = entry.get("override_path") and not is_loopback(host.hostname or "")
        if is_project or host.netloc in (name, server.netloc):
            server = host
            found = entry
            break
    # containerd appends /v2 to a path unless override_path is set.
    has_v2 = not found.get("override_path") or "/v2/" in f"{server.path}/"
    path = server.path.rstrip("/").removesuffix("/v2")
    url = f"{server.scheme}://{server.netloc}{path}"
    is_default = url == f"https://{name}" or (name in _HUB and server.netloc in _HUB and not path)
    in_directory = partial(posixpath.join, posixpath.dirname(source))
    pairs = [(in_directory(pair[0]), in_directory(pair[-1])) for pair in client_files(found)]
    checks = {
        "does not verify the certificate": found.get("skip_verify") and server.scheme == "https",
        "sends custom headers": found.get("header"),
        "uses a path without /v2": not has_v2,
        "has several client certificates": len(pairs) > 1,
    }
    return RuntimeRegistry(
        name=name,
        source=source,
        url=url if has_v2 and not is_default else "",
        ca_files=[in_directory(each) for each in strings(found.get("ca"))],
        client=pairs[0] if pairs else (),
        unsupported=[text for text, is_so in checks.items() if is_so],
    )


def client_files(host: Document) -> list[list[str]]:
    """A host's client certificates: for each its file and its key's, or one file with both."""
    client = host.get("client")
    pairs = map(strings, client if isinstance(client, list) else [client])
    return [pair for pair in pairs if pair]


def _url(value: object, source: str) -> SplitResult:
    try:
        return urlsplit(str(value) if str(value).startswith("http") else f"https://{value}")
    except ValueError as error:
        raise MirrorError(f"{source} has an invalid host ({error}); fix it") from error


def _resolves_tags(host: object) -> bool:
    """Whether images are pulled from a host, by tags as well."""
    needed = {"pull", "resolve"}
    return isinstance(host, dict) and needed <= set(strings(host.get("capabilities")) or needed)


def settings_of(upstream: RuntimeRegistry) -> list[str]:
    """The lines of the node's table, without its header; none when the node needs no table."""
    if not (upstream.url or upstream.ca_files or upstream.client):
        return []
    certificate, key = upstream.client or ("", "")
    pairs = {
        "name": upstream.name,
        "url": upstream.url or f"https://{upstream.name}",
        "ca-file": _bundle(upstream) if len(upstream.ca_files) > 1 else "".join(upstream.ca_files),
        "client-cert-file": certificate,
        "client-key-file": key,
    }
    return [f"{key} = {quoted(text)}" for key, text in pairs.items() if text]


def install(files: HostFiles, upstreams: Sequence[RuntimeRegistry]) -> InstallPlan:
    """Plan the tables that the node's configuration lacks. Existing tables are kept.

    Raises `MirrorError` if the node would refuse the result.
    """
    plan = InstallPlan()
    for each in upstreams:
        if len(each.ca_files) > 1:  # the node takes only one
            pem = b"\n".join(files.read(path) or b"" for path in each.ca_files)
            plan.changes.append(Change(_bundle(each), None, files.read(_bundle(each)), None, pem))
    base = toml_blocks.original(files, CONFIG)
    after = base
    earlier = {
        name: [f"{key} = {quoted(str(value))}" for key, value in table.items()]
        for name, table in _tables(files.read(CONFIG)).items()
    }
    new = {each.name: settings_of(each) for each in upstreams if settings_of(each)}
    wanted = {
        name: ["[[registry]]", *lines]
        for name, lines in sorted((earlier | new).items())
        if name not in _tables(base)
    }
    if base is None:
        plan.notes.extend(
            f"there is no {CONFIG}; give the node this configuration, so that it reaches {name} as "
            f"the runtime does:\n  " + "\n  ".join(lines)
            for name, lines in wanted.items()
        )
        return plan
    if wanted:
        after = toml_blocks.appended(base, [line for lines in wanted.values() for line in lines])
        try:
            parse_toml(after.decode(), Path(CONFIG))
        except UsageError as error:
            raise MirrorError(
                f"the node cannot use the runtimes' registry settings: {error}"
            ) from error
    plan.changes.append(toml_blocks.change(files, CONFIG, None, after))
    return plan


def _bundle(upstream: RuntimeRegistry) -> str:
    return f"/etc/eagle-node/ca/{upstream.name}.pem"


def _tables(content: bytes | None) -> dict[str, Document]:
    """The ``[[registry]]`` tables of the node's file, by name."""
    found = toml_blocks.parse(content, CONFIG).get("registry")
    tables = found if isinstance(found, list) else []
    return {str(table.get("name")): table for table in tables if isinstance(table, dict)}
