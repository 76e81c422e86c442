"""BuildKit: ``mirrors`` in ``buildkitd.toml``. It reads no runtime's configuration.

buildkitd asks a registry's mirrors in their order, then the registry. A mirror's own settings are
in the table of its host (BuildKit, docs/buildkitd.toml.md). No table stands for all registries.

``docker build`` uses the BuildKit inside dockerd, and so Docker's mirrors. But a builder of
``docker buildx create`` is a buildkitd in a container. It gets a copy of a configuration when it is
made, and reaches the node only in the host's network.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from eagle_node.common.net import is_host_local
from eagle_node.runtimes import containerd, toml_blocks
from eagle_node.runtimes.node_tables import client_files, is_own_node, mirror_url, with_mirrors
from eagle_node.runtimes.registries_conf import WELL_KNOWN
from eagle_node.runtimes.system_files import (
    Backup,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
)
from eagle_node.runtimes.toml_blocks import Block, Document, quoted, strings, table

CONFIG = "/etc/buildkit/buildkitd.toml"
_INSTANCES = ("/root/.docker/buildx/instances/*", "/home/*/.docker/buildx/instances/*")
"""A JSON file for each builder of a user."""
_KEYS = ("registry", "mirrors", "http", "insecure", "ca", "keypair", "tlsconfigdir")
"""The keys that this module reads."""


def install(files: HostFiles, mirror: Mirror, runtime: Runtime, backup: Backup) -> InstallPlan:
    """The plan; `MirrorError` when the file cannot be merged. Earlier installs are kept."""
    urls = {each.url for each in backup.values() if each.runtime is runtime}
    earlier = sorted(name for url in urls for name in mirrored(files, url, runtime))
    names = list(dict.fromkeys([*mirror.names(WELL_KNOWN), *earlier]))
    content = toml_blocks.original(files, CONFIG)
    document = toml_blocks.parse(content, CONFIG)
    _refuse_capitals(document)
    tables = table(document, "registry")
    scheme, _, address = mirror.url.partition("://")
    new_tables = []
    for name in names:
        if name not in tables:
            new_tables += [f"[registry.{quoted(name)}]", f"  mirrors = {quoted([address])}"]
        elif address not in strings(table(tables, name).get("mirrors")):
            content = _with_mirror(content or b"", name, address)
    if scheme == "http" and address not in tables:
        new_tables += [f"[registry.{quoted(address)}]", "  http = true"]
    if new_tables:
        content = toml_blocks.appended(content, new_tables)
        _require_toml(content)
    notes = [
        f"the buildx builder {name} keeps the configuration with which it was made; {remake(name)}"
        for name in container_builders(files)
        if content != files.read(CONFIG)
    ]
    return InstallPlan(
        changes=[toml_blocks.change(files, CONFIG, runtime, content)],
        notes=notes,
        upstreams=[_upstream(files, name, tables, mirror.url) for name in names if name in tables],
    )


def config_files(files: HostFiles, runtime: Runtime) -> list[str]:
    """``buildkitd.toml``, whether it exists or not."""
    return [CONFIG]


def mirrored(files: HostFiles, url: str, runtime: Runtime) -> dict[str, str]:
    """The configuration file of each registry that has the node at ``url`` among its mirrors."""
    tables = table(toml_blocks.parse(files.read(CONFIG), CONFIG), "registry")
    address = url.partition("://")[2]
    return {
        name: CONFIG for name in tables if address in strings(table(tables, name).get("mirrors"))
    }


def container_builders(files: HostFiles) -> list[str]:
    """The names of the buildx builders that run in containers, of all users that may be read."""
    names = []
    for pattern in _INSTANCES:
        with suppress(MirrorError, ValueError):
            for path in files.glob(pattern):
                match json.loads(files.read_untrusted(path) or b"{}"):
                    case {"Driver": "docker-container", "Name": str(name)} if name.isprintable():
                        names.append(name)
    return list(dict.fromkeys(names))


def remake(builder: str) -> str:
    """The commands that give a buildx builder the node, and keep its build cache."""
    options = f"--driver-opt network=host --config {CONFIG}"
    return (
        "as its user, and with the options and settings that it has now, run: docker buildx rm "
        f"--keep-state {builder} && docker buildx create --use --name {builder} {options}"
    )


def _upstream(files: HostFiles, name: str, tables: Document, node: str) -> RuntimeRegistry:
    """How buildkitd reaches a registry."""
    mirrors = []
    for text in strings(table(tables, name).get("mirrors")):
        location = text.rpartition("://")[2]
        host = location.partition("/")[0]
        if not is_own_node(f"http://{host}", node):
            settings = table(tables, host)
            url = mirror_url(location, is_plain=_is_plain(host, settings))
            mirrors.append(replace(_server(files, host, settings), url=url))
    return with_mirrors(_server(files, name, table(tables, name)), mirrors)


def _is_plain(host: str, settings: Document) -> bool:
    return bool(settings.get("http", is_host_local(host)))


def _server(files: HostFiles, host: str, settings: Document) -> RuntimeRegistry:
    ca_files = strings(settings.get("ca"))
    pairs = [[str(each.get("cert")), str(each.get("key"))] for each in _key_pairs(settings)]
    for directory in strings(settings.get("tlsconfigdir")):
        text = containerd.hosts_toml_from_certificates(files, directory)
        found = toml_blocks.parse(text, directory)
        ca_files += strings(found.get("ca"))
        pairs += client_files(found)
    is_plain = _is_plain(host, settings)
    is_unverified = settings.get("insecure") and not is_plain
    return RuntimeRegistry(
        name=host,
        source=CONFIG,
        url=mirror_url(host, is_plain=is_plain) if is_plain or is_host_local(host) else "",
        ca_files=ca_files,
        client=tuple(pairs[0]) if pairs else (),
        unsupported=["does not verify the certificate"] if is_unverified else [],
    )


def _key_pairs(settings: Document) -> list[Document]:
    pairs = settings.get("keypair")
    return [each for each in pairs if isinstance(each, dict)] if isinstance(pairs, list) else []


def _refuse_capitals(document: Document) -> None:
    """buildkitd ignores the case of keys, so such a key would override the one that is added."""
    tables = table(document, "registry")
    keys = [*document, *(key for name in tables for key in table(tables, name))]
    for key in keys:
        if key != key.lower() and key.lower() in _KEYS:
            raise MirrorError(f"{CONFIG}: the key {key} has capitals; write it as {key.lower()}")


def _require_toml(content: bytes) -> None:
    try:
        toml_blocks.parse(content, CONFIG)
    except MirrorError:
        raise MirrorError(
            f"{CONFIG}: cannot add a table to `registry`, which is written inline; write it as "
            '[registry."NAME"] tables'
        ) from None


def _with_mirror(content: bytes, name: str, address: str) -> bytes:
    """``content`` with ``address`` as the first mirror in the table of the registry ``name``."""
    expected = toml_blocks.parse(content, CONFIG)
    mirrors = [address, *strings(table(expected, "registry", name).get("mirrors"))]
    expected["registry"][name] = table(expected, "registry", name) | {"mirrors": mirrors}
    blocks = _blocks(toml_blocks.split(content), name, mirrors)
    if (changed := toml_blocks.merged(content, blocks, expected)) is None:
        raise MirrorError(
            f"{CONFIG}: cannot add a mirror to {name}, which is not written as a table; write it "
            f"as [registry.{quoted(name)}], or set mirrors = {quoted(mirrors)} by hand"
        )
    return changed


def _blocks(lines: Sequence[str], name: str, mirrors: Sequence[str]) -> Iterator[Block]:
    """All places for the mirror: a new line, a replaced one, or a line within a list."""
    setting = f"mirrors = {quoted(mirrors)}"
    for number, header in toml_blocks.headers(lines):
        if header == {"registry": {name: {}}}:
            yield Block(number + 1, [f"{toml_blocks.indent_of(lines[number])}  {setting}"])
    for number, line in enumerate(lines):
        if line.lstrip().startswith("mirrors"):
            indent = toml_blocks.indent_of(line)
            yield Block(number, [indent + setting], replaces=True)
            yield Block(number + 1, [f"{indent}  {quoted(mirrors[0])},"])
    yield Block(len(lines), [f"[registry.{quoted(name)}]", f"  {setting}"])
