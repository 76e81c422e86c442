"""Converts a runtime's registry settings into ``[[registry]]`` tables of the node.

If a runtime reaches a registry at another URL or with a private CA, the node must do the same. The
node goes before the runtime's other mirrors, such as the company's cache, so it must ask those too.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from msgspec.structs import replace

from eagle_node.common.errors import UsageError
from eagle_node.common.net import is_loopback
from eagle_node.config.load import parse_toml
from eagle_node.config.values import ALL_OTHER_REGISTRIES, default_registry_url, parse_registry_name
from eagle_node.runtimes import toml_blocks
from eagle_node.runtimes.proxy_variables import is_node
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    DEFAULT_PROXY,
    FORMER_PROXIES,
    Change,
    HostFiles,
    InstallPlan,
    MirrorError,
    RuntimeRegistry,
)
from eagle_node.runtimes.toml_blocks import Document, quoted, strings

CONFIG = "/etc/eagle-node/config.toml"
"""The configuration of the node that is a service of this host."""
TABLES = "/etc/eagle-node/conf.d/20-runtimes.toml"
"""Its drop-in for the runtimes' settings. Release 0.2.0 has put them into `CONFIG`."""
_HUB = ("docker.io", "registry-1.docker.io", "index.docker.io")
"""Aliases of Docker Hub."""


def upstream_of(name: str, hosts: Document, source: str, *, node: str) -> RuntimeRegistry:
    """How containerd reaches the registry ``name`` by its ``hosts.toml`` (docs/hosts.md).

    That is by ``server``, unless one of the hosts before it is the same server, or a path on a
    server that was made for this registry (``override_path``: a project of Harbor, for example).
    The hosts before that are its mirrors. ``node`` is the node's own URL. Raises `MirrorError`.

    The servers in ``_default`` are all mirrors: they need ``?ns=`` to tell the registries apart.
    """
    is_for_all = name == ALL_OTHER_REGISTRIES or source.endswith("/_default/hosts.toml")
    server = _url(hosts.get("server") or f"https://{name}", source)
    found = hosts
    mirrors = []
    for text, entry in toml_blocks.table(hosts, "host").items():
        host = _url(text, source)
        capabilities = _capabilities(entry)
        if is_own_node(host.geturl(), node) or "pull" not in capabilities:
            continue
        is_same = host.netloc in (name, server.netloc) or (name in _HUB and host.netloc in _HUB)
        is_project = entry.get("override_path") and not is_loopback(host.hostname or "")
        if "resolve" in capabilities and (is_same or (is_project and not is_for_all)):
            server = host
            found = entry
            break
        if not is_same:
            mirror = _server(host.netloc, host, entry, source)
            mirrors.append(replace(mirror, resolves_tags="resolve" in capabilities))
    if name == ALL_OTHER_REGISTRIES or (is_for_all and server.netloc != name):
        # For no server, k3s writes an empty one, and Kubespray the name of the directory.
        if hosts.get("server") and server.netloc != "_default":
            mirrors.append(_server(server.netloc, server, found, source))
        return with_mirrors(RuntimeRegistry(name=name, source=source), mirrors)
    registry = _server(name, server, found, source)
    is_hub = name in _HUB and registry.url.partition("://")[2] in _HUB
    if is_hub or registry.url == f"https://{name}":
        registry = replace(registry, url="")
    return with_mirrors(registry, mirrors)


def with_mirrors(registry: RuntimeRegistry, mirrors: Sequence[RuntimeRegistry]) -> RuntimeRegistry:
    """``registry`` with these mirrors. One that the node cannot ask is an unsupported setting."""
    if registry.name in _HUB:  # as its own mirror, it would get no client's login
        mirrors = list(takewhile(lambda each: not (_is_hub(each) and each.resolves_tags), mirrors))
    mirrors = list(map(_with_name_checked, mirrors))
    unsupported = [
        f"asks the mirror {each.name}, for which it {' and '.join(each.unsupported)}"
        for each in mirrors
        if each.unsupported
    ]
    usable = [each for each in mirrors if not each.unsupported]
    return replace(registry, mirrors=usable, unsupported=[*registry.unsupported, *unsupported])


def _is_hub(server: RuntimeRegistry) -> bool:
    """Whether its URL is that of Docker Hub itself."""
    return _path_at_hub(server.url) in ("", "/")


def _path_at_hub(url: str) -> str | None:
    """None if ``url`` is malformed, or of another host than Docker Hub."""
    with suppress(ValueError):
        if (parts := urlsplit(url)).hostname in _HUB:
            return parts.path
    return None


def _with_name_checked(mirror: RuntimeRegistry) -> RuntimeRegistry:
    """The node does not start with a mirror whose host could not be a registry's."""
    try:
        parse_registry_name(mirror.name)
    except ValueError:
        return replace(mirror, unsupported=[*mirror.unsupported, "takes an invalid host name"])
    return mirror


def mirror_url(location: str, *, is_plain: bool) -> str:
    """The base URL of a mirror that is written as ``host[/prefix of the repositories]``."""
    host, _, prefix = location.strip("/").partition("/")
    return f"{'http' if is_plain else 'https'}://{host}" + (f"/v2/{prefix}" if prefix else "")


def is_own_node(url: str, node: str) -> bool:
    """Whether ``url`` is the node at ``node``, or an address that a node of this host has had."""
    with suppress(ValueError):
        parts = urlsplit(url)
        return is_node(f"{parts.scheme}://{parts.netloc}", [node, DEFAULT_PROXY, *FORMER_PROXIES])
    return False


def _server(name: str, url: SplitResult, settings: Document, source: str) -> RuntimeRegistry:
    """The server at ``url``, with the ``settings`` of a host in containerd's file."""
    # containerd appends /v2 to a path unless override_path is set.
    has_v2 = not settings.get("override_path") or "/v2/" in f"{url.path}/"
    path = url.path.rstrip("/").removesuffix("/v2")
    in_directory = partial(posixpath.join, posixpath.dirname(source))
    pairs = [(in_directory(pair[0]), in_directory(pair[-1])) for pair in client_files(settings)]
    # On port 443, containerd tries TLS first even for an http:// URL.
    tries_tls = url.scheme == "https" or url.netloc.endswith(":443")
    checks = {
        "does not verify the certificate": settings.get("skip_verify") and tries_tls,
        "sends custom headers": settings.get("header"),
        "uses a path without /v2": not has_v2,
        "has several client certificates": len(pairs) > 1,
    }
    return RuntimeRegistry(
        name=name,
        source=source,
        url=f"{url.scheme}://{url.netloc}{path}" if has_v2 else "",
        ca_files=[in_directory(each) for each in strings(settings.get("ca"))],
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


def _capabilities(host: object) -> list[str]:
    if not isinstance(host, dict):
        return []
    return strings(host.get("capabilities")) or ["pull", "resolve"]


def settings_of(upstream: RuntimeRegistry) -> list[str]:
    """The lines of the node's table, without its header; none when the node needs no table."""
    return _lines(_table_of(upstream))


def _table_of(upstream: RuntimeRegistry) -> Document:
    is_hub = upstream.name in _HUB
    if is_hub and _is_hub(upstream):
        upstream = replace(upstream, url="")
    own = _server_keys(upstream)
    if own:
        url = default_registry_url("docker.io") if is_hub else f"https://{upstream.name}"
        own = {"url": url, **own}
    if upstream.mirrors:
        own["mirror"] = [_server_keys(each) for each in upstream.mirrors]
    return {"name": upstream.name, **own} if own else {}


def _server_keys(server: RuntimeRegistry) -> Document:
    certificate, key = server.client or ("", "")
    texts = {
        "url": _with_tls_at_hub(server.url),
        "ca-file": _bundle(server) if len(server.ca_files) > 1 else "".join(server.ca_files),
        "client-cert-file": certificate,
        "client-key-file": key,
    }
    keys: Document = {key: text for key, text in texts.items() if text}
    return keys if server.resolves_tags else keys | {"resolves-tags": False}


def _with_tls_at_hub(url: str) -> str:
    """Docker Hub has only HTTPS. By plain HTTP, passwords would go out in the clear."""
    path = _path_at_hub(url)
    if path is None or not url.startswith("http:"):
        return url
    return default_registry_url("docker.io") + path


def _lines(table: Document) -> list[str]:
    lines = [f"{key} = {quoted(value)}" for key, value in table.items() if key != "mirror"]
    for mirror in table.get("mirror", ()):
        lines += ["[[registry.mirror]]", *_lines(mirror)]
    return lines


def install(
    files: HostFiles, upstreams: Sequence[RuntimeRegistry], *, is_complete: bool
) -> InstallPlan:
    """Plan the tables that the node's configuration lacks. The operator's tables are kept.

    If the list ``is_complete``, the tables of other registries are removed from `TABLES`.
    Raises `MirrorError` if the node would refuse the result.
    """
    plan = InstallPlan()
    for each in (server for upstream in upstreams for server in (upstream, *upstream.mirrors)):
        if len(each.ca_files) > 1:  # the node takes only one
            pem = b"\n".join(files.read(path) or b"" for path in each.ca_files)
            plan.changes.append(Change(_bundle(each), None, files.read(_bundle(each)), None, pem))
    base = toml_blocks.original(files, CONFIG)
    paths = (CONFIG, *files.glob(f"{posixpath.dirname(TABLES)}/[!.]*.toml"))
    theirs = _tables({path: toml_blocks.original(files, path) for path in paths})
    earlier = _tables({path: files.read(path) for path in paths})
    merged = _merged(upstreams)
    new = {each.name: _table_of(each) for each in merged if _table_of(each)}
    if ALL_OTHER_REGISTRIES in new:  # as in containerd, it is not for those that have a file
        new = {each.name: {"name": each.name} for each in merged if each.source} | new
    kept = _tables({CONFIG: files.read(CONFIG)}) if is_complete else earlier
    after = toml_blocks.original(files, TABLES)
    taken = _tables({TABLES: after})  # a file has one table for each registry
    added = {
        name: _addition(table, theirs.get(name, {}), earlier.get(name, {}))
        for name, table in sorted((kept | new).items())
        if name not in taken
    }
    wanted = {name: ["[[registry]]", *_lines(table)] for name, table in added.items() if table}
    if base is None:
        plan.notes.extend(
            f"there is no {CONFIG}; give the node this configuration, so that it reaches "
            f"{_shown(name)} as the runtime does:\n  " + "\n  ".join(lines)
            for name, lines in wanted.items()
        )
        return plan
    for each in merged:
        if each.url and each.url == added.get(each.name, {}).get("url"):
            plan.notes.extend(_url_notes(each, earlier.get(each.name, {})))
        is_adopted = "mirror" in added.get(each.name, {})
        plan.notes.extend(_mirror_notes(each, earlier.get(each.name), is_adopted=is_adopted))
    if wanted:
        after = toml_blocks.appended(after, [line for lines in wanted.values() for line in lines])
        try:
            parse_toml(after.decode(), Path(TABLES))
        except UsageError as error:
            raise MirrorError(
                f"the node cannot use the runtimes' registry settings: {error}"
            ) from error
    plan.changes.append(toml_blocks.change(files, TABLES, None, after))
    plan.changes.append(toml_blocks.change(files, CONFIG, None, base))
    return plan


def _addition(table: Document, theirs: Document, before: Document) -> Document:
    """``table`` without the keys that the operator has set in ``theirs``; empty if none is left.

    A table with a URL of their choice gets no key that the node has not had ``before``.
    """
    keys = [key for key in table if key not in theirs]
    if "url" in keys and table["url"] == default_registry_url(table["name"]):
        keys.remove("url")  # it would override the cluster's
    if "url" in theirs:
        keys = [key for key in keys if key in before]
    return {key: table[key] for key in ("name", *keys)} if keys else {}


def _merged(upstreams: Sequence[RuntimeRegistry]) -> list[RuntimeRegistry]:
    """One for each registry: the last settings of any runtime, and the mirrors of all."""
    merged: dict[str, RuntimeRegistry] = {}
    for each in upstreams:
        before = merged.get(each.name, each)
        known = {mirror.url for mirror in before.mirrors}
        mirrors = [*before.mirrors, *(new for new in each.mirrors if new.url not in known)]
        merged[each.name] = replace(each if _server_keys(each) else before, mirrors=mirrors)
    return list(merged.values())


def _url_notes(upstream: RuntimeRegistry, before: Document) -> Iterator[str]:
    """A URL that one runtime has for a registry counts for all clients of the node."""
    if upstream.url != before.get("url"):
        risk = ", also with their passwords" if upstream.url.startswith("http:") else ""
        yield f"the node will reach {upstream.name} at {upstream.url} for all its clients{risk}"
        url = urlsplit(upstream.url)
        if upstream.source.endswith("/hosts.toml") and url.netloc != upstream.name and not url.path:
            yield (
                f"unlike containerd, the node will not send {url.netloc} the registry's name (ns); "
                f"if it is a cache of several registries, make it a [host] in {upstream.source}"
            )


def _mirror_notes(
    upstream: RuntimeRegistry, before: Document | None, *, is_adopted: bool
) -> Iterator[str]:
    """What becomes of a runtime's mirrors, unless the node's table has had them ``before``."""
    known = [each.get("url") for each in (before or {}).get("mirror", ()) if isinstance(each, dict)]
    urls = [_with_tls_at_hub(each.url) for each in upstream.mirrors]
    name = _shown(upstream.name)
    if not (missing := [url for url in urls if url not in [*known, (before or {}).get("url")]]):
        return
    if is_adopted:
        order = ", then ".join(urls)
        yield f"for {name} the node will ask {order} first, but without the runtime's logins"
    else:
        yield (
            f"for {name} the node does not ask {' or '.join(missing)}, unlike the runtime: its "
            f"configuration has a table for that already; add [[registry.mirror]] there"
        )


def _shown(name: str) -> str:
    return ALL_OTHERS if name == ALL_OTHER_REGISTRIES else name


def _bundle(upstream: RuntimeRegistry) -> str:
    return f"/etc/eagle-node/ca/{upstream.name}.pem"


def _tables(contents: Mapping[str, bytes | None]) -> dict[str, Document]:
    """The ``[[registry]]`` tables in these files of the node, by name. They merge key by key."""
    tables: dict[str, Document] = {}
    for path, content in contents.items():
        found = toml_blocks.parse(content, path).get("registry")
        for table in found if isinstance(found, list) else []:
            if isinstance(table, dict):
                tables.setdefault(str(table.get("name")), {}).update(table)
    return tables
