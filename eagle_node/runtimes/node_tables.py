"""Converts a runtime's registry settings into ``[[registry]]`` tables of the node. No I/O.

If a runtime reaches a registry at another URL or with a private CA, the node must do the same.
"""

from __future__ import annotations

import json
import posixpath
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from eagle_node.common.errors import UsageError
from eagle_node.common.net import is_loopback
from eagle_node.config.load import parse_toml
from eagle_node.config.values import parse_registry_name
from eagle_node.runtimes import toml_blocks
from eagle_node.runtimes.system_files import Change, HostFiles, MirrorError, RuntimeRegistry

CONFIG = "/etc/eagle-node/config.toml"
"""The configuration of the node that is a service of this host."""
CA_DIRECTORY = "/etc/eagle-node/ca"
RESTART = "systemctl restart eagle-node"
_HUB = ("docker.io", "registry-1.docker.io", "index.docker.io")
"""Aliases of Docker Hub."""


def upstream_of(
    name: str, hosts: toml_blocks.Document, source: str, *, node: str
) -> RuntimeRegistry:
    """How containerd reaches the registry ``name`` by its ``hosts.toml`` (docs/hosts.md).

    That is by ``server``, unless one of the hosts before it is the same server, or a path on a
    server that was made for this registry (``override_path``: a project of Harbor, for example).
    ``node`` is the node's own URL.
    """
    server = _url(hosts.get("server") or f"https://{name}")
    entries = hosts.get("host", {})
    found = hosts
    for url, entry in entries.items() if isinstance(entries, dict) else ():
        host = urlsplit(_url(url))
        if _url(url).rstrip("/") == node or not _serves(entry):
            continue
        is_server = host.netloc in (name, urlsplit(server).netloc)
        if is_server or (entry.get("override_path") and not is_loopback(host.hostname or "")):
            server, found = _url(url), entry
            break
    base = _base_url(server, overrides=bool(found.get("override_path")))
    directory = posixpath.dirname(source)
    ca_files = [posixpath.join(directory, each) for each in _strings(found.get("ca"))]
    pairs = _pairs(found.get("client"), directory)
    checks = {
        "does not verify the certificate": found.get("skip_verify") and server.startswith("https:"),
        "sends custom headers": found.get("header"),
        "uses a path without /v2": base is None,
        "has several client certificates": len(pairs) > 1,
    }
    return RuntimeRegistry(
        name=name,
        source=source,
        url="" if base is None or _is_default_url(name, base) else base,
        ca_files=ca_files,
        client=pairs[0] if pairs else (),
        unsupported=[text for text, is_so in checks.items() if is_so],
    )


def table_of(upstream: RuntimeRegistry) -> Sequence[str]:
    """The lines of the node's table; none when the node needs no table."""
    client = [*upstream.client, "", ""]
    if not (upstream.url or upstream.ca_files or upstream.client):
        return []
    pairs = {
        "name": upstream.name,
        "url": upstream.url or f"https://{upstream.name}",
        "ca-file": _bundle(upstream) if len(upstream.ca_files) > 1 else "".join(upstream.ca_files),
        "client-cert-file": client[0],
        "client-key-file": client[1],
    }
    return ["[[registry]]", *(f"{key} = {quoted(text)}" for key, text in pairs.items() if text)]


def import_registries(
    files: HostFiles, upstreams: Iterable[RuntimeRegistry]
) -> tuple[Sequence[Change], Sequence[str]]:
    """Changes to the node's configuration, and notes for the user. Existing tables are kept."""
    upstreams = list(upstreams)
    bundles = [_bundled(files, each) for each in upstreams if len(each.ca_files) > 1]
    current = files.read(CONFIG)
    base = None if current is None else toml_blocks.stripped(current, CONFIG)
    theirs = _names(toml_blocks.parse(base or b"", CONFIG))
    tables = {each.name: table_of(each) for each in upstreams if each.name not in theirs}
    wanted = {name: lines for name, lines in tables.items() if lines}
    if current is None or base is None:
        return bundles, [
            f"there is no {CONFIG}; give the node this configuration, so that it reaches {name} as "
            f"the runtime does:\n  " + "\n  ".join(lines)
            for name, lines in wanted.items()
        ]
    for table in _tables(toml_blocks.parse(current, CONFIG)):
        if table.get("name") not in theirs:
            lines = [f"{key} = {quoted(str(value))}" for key, value in table.items()]
            wanted.setdefault(str(table.get("name")), ["[[registry]]", *lines])
    after = base
    if wanted:
        text = base.decode()
        body = [line for name in sorted(wanted) for line in wanted[name]]
        block = toml_blocks.Block(line=len(toml_blocks.split(text)), body=body)
        after = toml_blocks.inserted(text, block).encode()
        try:
            parse_toml(after.decode(), Path(CONFIG))
        except UsageError as error:
            raise MirrorError(
                f"the node cannot use the runtimes' registry settings: {error}"
            ) from error
    change = Change(path=CONFIG, runtime=None, current=current, without_ours=base, after=after)
    return [*bundles, change], []


def is_registry(name: str) -> bool:
    """Whether image names can begin with ``name``."""
    try:
        return parse_registry_name(name) == name
    except ValueError:
        return False


def file_names(table: Mapping[str, Any]) -> Sequence[str]:
    """Files that a table of ``hosts.toml`` names as certificates and keys."""
    client = table.get("client")
    pairs = client if isinstance(client, list) else [client]
    return [*_strings(table.get("ca")), *(name for pair in pairs for name in _strings(pair))]


def quoted(text: str) -> str:
    """A string in TOML."""
    return json.dumps(text, ensure_ascii=False)


def _bundle(upstream: RuntimeRegistry) -> str:
    return f"{CA_DIRECTORY}/{upstream.name}.pem"


def _bundled(files: HostFiles, upstream: RuntimeRegistry) -> Change:
    """Concatenate several CA files: the node takes only one."""
    path = _bundle(upstream)
    after = b"\n".join(files.read(each) or b"" for each in upstream.ca_files)
    return Change(path=path, runtime=None, current=files.read(path), without_ours=None, after=after)


def _names(document: toml_blocks.Document) -> set[str]:
    return {str(table.get("name")) for table in _tables(document)}


def _tables(document: toml_blocks.Document) -> Sequence[Mapping[str, Any]]:
    tables = document.get("registry", [])
    return [each for each in tables if isinstance(each, dict)] if isinstance(tables, list) else []


def _url(text: object) -> str:
    url = str(text)
    return url if url.startswith("http") else f"https://{url}"


def _serves(entry: object) -> bool:
    """Whether images are pulled from a host, by tags as well."""
    if not isinstance(entry, dict):
        return False
    return {"pull", "resolve"} <= set(_strings(entry.get("capabilities")) or ("pull", "resolve"))


def _base_url(url: str, *, overrides: bool) -> str | None:
    """The base URL in the node's syntax; None if the node cannot express it.

    containerd appends ``/v2`` to a path unless ``override_path`` is set.
    """
    parts = urlsplit(url)
    path = parts.path.rstrip("/")
    if overrides and "/v2/" not in f"{path}/":
        return None
    return f"{parts.scheme}://{parts.netloc}{path.removesuffix('/v2')}"


def _is_default_url(name: str, base: str) -> bool:
    return base == f"https://{name}" or (
        name in _HUB and urlsplit(base).netloc in _HUB and not urlsplit(base).path
    )


def _strings(value: object) -> list[str]:
    """One file name or a list of them."""
    each = [value] if isinstance(value, str) else value if isinstance(value, list) else []
    return [name for name in each if isinstance(name, str)]


def _pairs(value: object, directory: str) -> list[tuple[str, str]]:
    """Certificates with their keys, which one file may hold together."""
    each = [value] if isinstance(value, str) else value if isinstance(value, list) else []
    files = [_strings(one) for one in each]
    return [
        (posixpath.join(directory, one[0]), posixpath.join(directory, one[-1]))
        for one in files
        if one
    ]
