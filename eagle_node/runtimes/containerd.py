"""containerd: ``hosts.toml`` files in one directory, and ``config_path`` that names it. No IO.

Hosts are tried in the order of ``hosts.toml``, then the registry itself, which ``server`` names or
else the directory does (containerd, docs/hosts.md). Our host goes first and nothing else changes.

The CRI plugin reads the directory that ``config_path`` names. ``ctr`` and nerdctl take it from
flags or look at ``/etc/containerd/certs.d`` themselves. ``config_path`` may be a list of
directories, but from containerd 2.1 on most pulls take the list for the name of one (containerd
issue 12808). So the first directory gets what the others have.

containerd 2.x merges an imported file into the others key by key; 1.x puts each plugin's table of
an imported file in the place of the whole earlier one. Both read each file by its own ``version``
(containerd, cmd/containerd/server/config/config.go, ``LoadConfig`` and ``mergeConfig``).
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from glob import escape
from typing import Any

from msgspec import Struct

from eagle_node.common.net import is_host_local
from eagle_node.runtimes import toml_blocks
from eagle_node.runtimes.node_tables import file_names, is_registry, quoted, upstream_of
from eagle_node.runtimes.system_files import (
    Change,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
)

CAPABILITIES = ["pull", "resolve"]
"""A mirror serves content and resolves tags."""


def with_host(base: bytes | None, url: str, path: str) -> bytes:
    """``base`` with ``url`` as its first host; unchanged if it has that host already."""
    body = [f'[host."{url}"]', '  capabilities = ["pull", "resolve"]']
    if base is None:
        return toml_blocks.new_file(body)
    document = toml_blocks.parse(base, path)
    hosts = document.get("host", {})
    if not isinstance(hosts, dict):
        raise MirrorError(f"{path}: `host` is not a table, so containerd cannot read it; fix it")
    if has_host(base, url, path):
        return base
    expected = {**document, "host": {**hosts, url: {"capabilities": CAPABILITIES}}}
    text = base.decode()
    changed = toml_blocks.merged(text, _blocks(toml_blocks.split(text), body), expected)
    if changed is None or next(iter(toml_blocks.parse(changed.encode(), path)["host"])) != url:
        raise MirrorError(
            f"{path}: cannot put a host before the others, which are not written as tables; write "
            f'each as [host."URL"], or add [host."{url}"] before them by hand'
        )
    return changed.encode()


def new_hosts_toml(text: bytes, url: str | None, path: str) -> bytes:
    """A new file with the settings of ``text`` and ``url`` as its first host."""
    content = with_host(text, url, path) if url else text
    marks = (toml_blocks.BEGIN, toml_blocks.END)
    return toml_blocks.new_file(
        [line for line in content.decode().splitlines() if not line.startswith(marks)]
    )


def hosts_toml_from_certificates(files: HostFiles, directory: str) -> bytes | None:
    """The ``hosts.toml`` that is equivalent to the certificates in a registry's directory.

    They are named as Docker has it (containerd, core/remotes/docker/config, ``loadCertFiles``):
    ``*.crt`` are CAs, ``*.cert`` and ``*.key`` of one name belong together.
    """
    found = {kind: files.glob(f"{escape(directory)}/*.{kind}") for kind in ("crt", "cert", "key")}
    keys = [path.removesuffix(".cert") + ".key" for path in found["cert"]]
    pairs = [
        f"[{quoted(path)}, {quoted(key if key in found['key'] else path)}]"
        for path, key in zip(found["cert"], keys, strict=True)
    ]
    lines = []
    if found["crt"]:
        lines.append(f"ca = [{', '.join(map(quoted, found['crt']))}]")
    if pairs:
        lines.append(f"client = [{', '.join(pairs)}]")
    return "".join(f"{line}\n" for line in lines).encode() if lines else None


def check_movable(content: bytes, path: str) -> None:
    """Raise `MirrorError` if the file has relative paths, which break when it is copied."""
    document = toml_blocks.parse(content, path)
    hosts = document.get("host", {})
    for table in (document, *(hosts.values() if isinstance(hosts, dict) else ())):
        for name in file_names(table):
            if not posixpath.isabs(name):
                raise MirrorError(
                    f"{path} has the relative path {name}, and must be copied because most pulls "
                    "of containerd 2 ignore its directory; make the path absolute and run this "
                    "again"
                )


def has_host(content: bytes, url: str, path: str) -> bool:
    """Whether the file names ``url`` as a host that images are pulled from."""
    hosts = toml_blocks.parse(content, path).get("host", {})
    host = next(
        (each for name, each in hosts.items() if name.rstrip("/").removesuffix("/v2") == url), None
    )
    return host is not None and "pull" in host.get("capabilities", CAPABILITIES)


def _blocks(lines: Sequence[str], body: Sequence[str]) -> Iterator[toml_blocks.Block]:
    """Before the first line that is a table's header, or after the keys when there is none."""
    for number, _ in toml_blocks.headers(lines):
        for line in toml_blocks.above_comments(lines, number):
            yield toml_blocks.Block(line=line, body=body)
    yield toml_blocks.Block(line=len(lines), body=body)


CONFIG = "/etc/containerd/config.toml"
CERTS = "/etc/containerd/certs.d"
DEFAULT_ROOTS = (CERTS, "/etc/docker/certs.d")
"""Where containerd looks from 2.2 on when ``config_path`` is not set (plugins/cri/images)."""
_PLUGINS = {1: "cri", 2: "io.containerd.grpc.v1.cri", 3: "io.containerd.cri.v1.images"}
"""The plugin that pulls images for CRI, by the version of the file; 3 is containerd 2.x's."""
_MAX_FILES = 100
"""Imported files that are read: more than any host has."""


class ConfigFile(Struct, frozen=True, kw_only=True):
    """One file of the configuration."""

    path: str
    content: bytes | None
    """Without our block, unless it was asked for; None: there is no file."""
    document: toml_blocks.Document
    plugin: str
    """The CRI plugin's name in this file."""

    @property
    def table(self) -> dict[str, Any] | None:
        """The CRI plugin's table."""
        return _table(self.document, self.plugin)

    @property
    def registry(self) -> dict[str, Any]:
        """The ``registry`` table in it."""
        found = (self.table or {}).get("registry", {})
        return found if isinstance(found, dict) else {}


class ContainerdConfig(Struct, frozen=True, kw_only=True):
    """The merged registry configuration."""

    files: Sequence[ConfigFile]
    """In the order in which containerd reads them; ``config.toml`` is the first."""
    merges: bool
    """Whether containerd merges tables key by key (2.x), as far as is known."""

    @property
    def registry(self) -> dict[str, Any]:
        """The ``registry`` tables of all files, merged."""
        merged: dict[str, Any] = {}
        for file in self.files:
            merged |= {key: value for key, value in file.registry.items() if value}
        return merged

    @property
    def roots(self) -> list[str]:
        """Directories that ``config_path`` names."""
        return split_roots(self.registry.get("config_path"))

    @property
    def effective_file(self) -> ConfigFile:
        """The file in which ``config_path`` takes effect, whether it is there yet or not.

        The last one that has the key decides, also with an empty text.
        """
        tables = [file for file in self.files if file.table is not None]
        setting = [file for file in tables if "config_path" in file.registry]
        if setting and (self.merges or setting[-1] is tables[-1]):
            return setting[-1]
        return (tables or self.files[:1])[-1]

    @property
    def cri_is_off(self) -> bool:
        """Nothing pulls through CRI here, so no ``config_path`` is needed."""
        off = {"cri", *_PLUGINS.values()}
        lists = [file.document.get("disabled_plugins", []) for file in self.files]
        return any(isinstance(each, list) and not off.isdisjoint(each) for each in lists)


def read_configuration(files: HostFiles, *, with_ours: bool = False) -> ContainerdConfig:
    """The configuration as it is without what we have put in, or ``with_ours``."""
    found = _read_files(files, with_ours=with_ours)
    dumped = files.containerd_dump()
    documents = [dumped] if dumped is not None else [file.document for file in found]
    is_2x = any(_is_2x(document.get("version")) for document in documents)
    return ContainerdConfig(files=found, merges=is_2x)


def _read_files(files: HostFiles, *, with_ours: bool) -> Sequence[ConfigFile]:
    """``config.toml`` and what it imports, in containerd's order."""
    found: dict[str, ConfigFile] = {}
    pending = [CONFIG]
    while pending and len(found) < _MAX_FILES:
        path = pending.pop(0)
        if path in found:
            continue
        content = files.read(path)
        if content is not None and not with_ours:
            content = toml_blocks.stripped(content, path)
        document = toml_blocks.parse(content or b"", path)
        plugin = _plugin(document, found[CONFIG].document if found else None)
        found[path] = ConfigFile(path=path, content=content, document=document, plugin=plugin)
        pending += _imports(files, path, document)
    return list(found.values())


def containerd_roots(dump: Mapping[str, Any]) -> list[str]:
    """Directories that containerd itself says it reads (``containerd config dump``)."""
    for plugin in (_PLUGINS[3], _PLUGINS[2]):
        table = _table(dict(dump), plugin)
        if table is not None:
            return split_roots(table.get("registry", {}).get("config_path"))
    return []


def configured_root(files: HostFiles) -> str | None:
    """containerd's ``root``, where its configuration names one."""
    roots = [file.document.get("root") for file in _read_files(files, with_ours=True)]
    named = [root for root in roots if isinstance(root, str) and root.startswith("/")]
    return named[-1] if named else None


def split_roots(value: object) -> list[str]:
    """The directories of a ``config_path``."""
    return [root for root in value.split(":") if root] if isinstance(value, str) else []


def check_old_tables(configuration: ContainerdConfig) -> None:
    """Refuse the deprecated registry tables: CRI does not start with them and ``config_path``."""
    for file in configuration.files:
        configs = file.registry.get("configs") or {}
        if not isinstance(configs, dict) or not all(isinstance(c, dict) for c in configs.values()):
            raise MirrorError(f"{file.path}: `registry.configs` is not a table of tables; fix it")
        old = [f"registry.configs.{name}.tls" for name, each in configs.items() if "tls" in each]
        old += ["registry.mirrors"] if file.registry.get("mirrors") else []
        if old:
            raise MirrorError(
                f"{file.path} configures registries in the old way ({', '.join(old)}), and "
                f"containerd refuses that beside config_path; move it to {CERTS}/NAME/hosts.toml "
                "(containerd, docs/hosts.md) and run this again"
            )


def with_config_path(configuration: ContainerdConfig, root: str) -> bytes | None:
    """The content of `ContainerdConfig.effective_file` with ``config_path`` set to ``root``."""
    file = configuration.effective_file
    if file.registry.get("config_path") == root:
        return file.content
    line = f'config_path = "{root}"'
    table = f'[plugins."{file.plugin}".registry]'
    if file.content is None:
        return toml_blocks.new_file(["version = 2", table, f"  {line}"])
    text = file.content.decode()
    changed = toml_blocks.merged(
        text,
        _config_blocks(text, file.plugin, table, line),
        _expected(file.document, file.plugin, root),
    )
    if changed is None:
        raise MirrorError(
            f'{file.path}: cannot set config_path in its plugins."{file.plugin}".registry, '
            f"which is not written as a table; set it there by hand: {line}"
        )
    return changed.encode()


def _is_2x(version: object) -> bool:
    """Only containerd 2.x has files of version 3 and later, and prints no earlier one."""
    return isinstance(version, int) and version >= 3


def _plugin(document: toml_blocks.Document, main: toml_blocks.Document | None) -> str:
    """The CRI plugin's name in a file: by its version, unless only another one's table is there."""
    # Without a version a file is of version 1, and an imported one as the main file. A new file is
    # written as version 2, which containerd 1.x and 2.x both read.
    version = document.get("version", (main or {}).get("version", 1 if document else 2))
    first = _PLUGINS[min(max(version, 1), 3)] if isinstance(version, int) else _PLUGINS[2]
    existing = [name for name in (first, *_PLUGINS.values()) if _table(document, name) is not None]
    return existing[0] if existing and version != 1 else first


def _imports(files: HostFiles, path: str, document: toml_blocks.Document) -> list[str]:
    patterns = document.get("imports", [])
    found: list[str] = []
    for pattern in patterns if isinstance(patterns, list) else []:
        found += files.glob(posixpath.normpath(posixpath.join(posixpath.dirname(path), pattern)))
    return found


def _table(document: toml_blocks.Document, plugin: str) -> dict[str, Any] | None:
    plugins = document.get("plugins", {})
    table = plugins.get(plugin) if isinstance(plugins, dict) else None
    return table if isinstance(table, dict) else None


def _expected(document: toml_blocks.Document, plugin: str, root: str) -> toml_blocks.Document:
    """``document`` with ``config_path`` set."""
    plugins = document.get("plugins", {})
    table = plugins.get(plugin, {})
    registry = {**table.get("registry", {}), "config_path": root}
    return {**document, "plugins": {**plugins, plugin: {**table, "registry": registry}}}


def _config_blocks(text: str, plugin: str, table: str, line: str) -> Iterator[toml_blocks.Block]:
    lines = toml_blocks.split(text)
    for number, each in enumerate(lines):
        if each.lstrip().startswith("config_path"):
            body = [toml_blocks.indent_of(each) + line]
            yield toml_blocks.Block(line=number, body=body, replaces=True)
    for number, header in toml_blocks.headers(lines):
        if header == {"plugins": {plugin: {"registry": {}}}}:
            body = [f"{toml_blocks.indent_of(lines[number])}  {line}"]
            yield toml_blocks.Block(line=number + 1, body=body)
    yield toml_blocks.Block(line=len(lines), body=[table, f"  {line}"])


RESTART = "systemctl restart containerd   # containers keep running"
DEFAULT = "_default"
"""The directory that stands for all registries without one of their own."""


class _Hosts(Struct, frozen=True, kw_only=True):
    """containerd's settings for one registry."""

    path: str
    """The ``hosts.toml`` to write, in the first directory of ``config_path``."""
    base: bytes | None
    """That file's content without our block."""
    text: bytes | None
    """The registry's existing settings, from any directory."""
    source: str
    """The path that ``text`` comes from."""

    @property
    def is_elsewhere(self) -> bool:
        """Whether ``source`` is in a later directory, which most pulls ignore."""
        own = posixpath.dirname(posixpath.dirname(self.path))
        return not self.source.startswith(f"{own}/")


def install(files: HostFiles, mirror: Mirror) -> InstallPlan:
    """The plan; `MirrorError` when a file cannot be merged with ours.

    Mirrors ``mirror.registries``, or all if that is empty. Earlier installs are kept.
    """
    configuration = read_configuration(files)
    roots = configuration.roots or list(DEFAULT_ROOTS)
    changes, notes, upstreams = [], [], []
    restart: dict[str, str] = {}
    if configuration.cri_is_off:
        notes.append(
            f"{CONFIG} switches CRI off, so only ctr and nerdctl pull here: "
            f"ctr images pull --hosts-dir {roots[0]} …"
        )
    else:
        check_old_tables(configuration)
        effective_file = configuration.effective_file
        current, after = files.read(effective_file.path), with_config_path(configuration, roots[0])
        changes.append(_change(effective_file.path, current, effective_file.content, after))
        restart = {Runtime.CONTAINERD: RESTART} if after != current else {}
    selected = set(mirror.registries or [DEFAULT])
    for name in sorted({*_registries(files, roots), *selected}):
        hosts = _hosts(files, roots, name)
        upstream = _upstream(name, hosts, mirror)
        is_mirrored = name in selected or _is_ours(files, hosts.path)
        if not is_mirrored and not mirror.registries:
            is_mirrored = not (upstream.unsupported or is_host_local(name))
            notes += [] if is_mirrored else [_bypass_note(upstream)]
        if is_mirrored:
            upstreams.append(upstream)
            notes += [_unreachable_note(upstream)] if upstream.unsupported else []
        if is_mirrored or hosts.is_elsewhere:
            changes.append(_host_change(files, hosts, mirror.url if is_mirrored else None))
    return InstallPlan(
        changes=tuple(changes),
        notes=tuple(notes),
        activations=restart,
        upstreams=tuple(upstreams),
    )


def config_files(files: HostFiles) -> Sequence[str]:
    """Every file that could hold a block of ours."""
    configuration = read_configuration(files)
    roots = {*DEFAULT_ROOTS, *configuration.roots}
    hosts = [path for root in sorted(roots) for path in files.glob(f"{root}/*/hosts.toml")]
    return [*hosts, *(file.path for file in configuration.files)]


def unread_files(files: HostFiles, changes: Sequence[Change]) -> Iterator[str]:
    """Notes about ``hosts.toml`` files that containerd ignores after uninstall."""
    after = {change.path: change.after for change in changes}
    before = read_configuration(files, with_ours=True)
    if before.effective_file.path not in after or read_configuration(files).roots:
        return
    for root in before.roots:
        for path in files.glob(f"{root}/*/hosts.toml"):
            if after.get(path, b"") is not None:
                yield (
                    f"{path} is not read any more: {before.effective_file.path} had no "
                    "config_path before; "
                    f'to change that, set config_path = "{root}" there'
                )


def confirm(files: HostFiles) -> None:
    """Verify ``config_path`` with ``containerd config dump``. Raises `MirrorError`."""
    configuration, dumped = read_configuration(files, with_ours=True), files.containerd_dump()
    if (
        dumped is None
        or configuration.cri_is_off
        or containerd_roots(dumped) == configuration.roots
    ):
        return
    roots = ":".join(containerd_roots(dumped)) or "none"
    wanted = ":".join(configuration.roots)
    raise MirrorError(
        f"containerd does not take config_path from {configuration.effective_file.path}: "
        "`containerd "
        f"config dump` shows {roots}; change that to {wanted} and run this again"
    )


def has_directory(files: HostFiles, registry: str) -> bool:
    """Whether containerd looks at a directory of the registry's own, and not at ``_default``."""
    roots = read_configuration(files, with_ours=True).roots
    return any(
        name in files.directories(root) for root in roots for name in directory_names(registry)
    )


def directory_names(registry: str) -> Sequence[str]:
    """Directories that stand for a registry, in containerd's order."""
    host, colon, port = registry.rpartition(":")
    return [f"{host}_{port}_", registry] if colon and host and port.isdecimal() else [registry]


def registry_of(directory: str) -> str:
    """The registry that a directory stands for."""
    host, _, port = directory.removesuffix("_").rpartition("_")
    return f"{host}:{port}" if directory.endswith("_") and port.isdecimal() else directory


def _base(files: HostFiles, path: str) -> bytes | None:
    content = files.read(path)
    return None if content is None else toml_blocks.stripped(content, path)


def _is_ours(files: HostFiles, path: str) -> bool:
    """Whether the file has a block of an earlier install."""
    return files.read(path) != _base(files, path)


def _registries(files: HostFiles, roots: Sequence[str]) -> set[str]:
    """Registries that have a directory which containerd looks at."""
    found: set[str] = set()
    for root in roots:
        names = files.directories(root)
        found |= {registry_of(name) for name in names if is_registry(registry_of(name))}
        if DEFAULT in names:
            found.add(DEFAULT)
            if _base(files, f"{root}/{DEFAULT}/hosts.toml") is not None:
                break  # it stands for whatever the next directories have
    return found


def _hosts(files: HostFiles, roots: Sequence[str], registry: str) -> _Hosts:
    """A registry's settings, from the first directory that has any."""
    names = directory_names(registry)
    existing = [name for name in names if name in files.directories(roots[0])]
    path = f"{roots[0]}/{(existing or names)[0]}/hosts.toml"
    base = _base(files, path)
    if base is not None:
        return _Hosts(path=path, base=base, text=base, source=path)
    for directory in (f"{root}/{name}" for root in roots for name in names):
        source = f"{directory}/hosts.toml"
        text = _base(files, source)
        if text is not None:
            check_movable(text, source)
            return _Hosts(path=path, base=None, text=text, source=source)
        text = hosts_toml_from_certificates(files, directory)
        if text is not None:
            return _Hosts(path=path, base=None, text=text, source=directory)
    return _Hosts(path=path, base=None, text=None, source=path)


def _host_change(files: HostFiles, hosts: _Hosts, url: str | None) -> Change:
    """The file with the node before all others, or without it."""
    if hosts.base is None:
        after = new_hosts_toml(hosts.text or b"", url, hosts.path)
    else:
        after = with_host(hosts.base, url, hosts.path) if url else hosts.base
    return _change(hosts.path, files.read(hosts.path), hosts.base, after)


def _upstream(registry: str, hosts: _Hosts, mirror: Mirror) -> RuntimeRegistry:
    if registry == DEFAULT:
        return RuntimeRegistry(name=registry)
    document = toml_blocks.parse(hosts.text or b"", hosts.source)
    try:
        return upstream_of(registry, document, hosts.source, node=mirror.url)
    except ValueError as error:
        raise MirrorError(f"{hosts.source} has an invalid host ({error}); fix it") from error


def _unreachable_note(upstream: RuntimeRegistry) -> str:
    return (
        f"the node may not reach {upstream.name}: {_difference(upstream)}; if so, containerd "
        "pulls directly, and `eagle-node mirror check` shows why"
    )


def _difference(upstream: RuntimeRegistry) -> str:
    return f"containerd {' and '.join(upstream.unsupported)} ({upstream.source}), unlike the node"


def _bypass_note(upstream: RuntimeRegistry) -> str:
    why = _difference(upstream) if upstream.unsupported else "it is a registry of this host"
    return (
        f"pulls from {upstream.name} do not use the node: {why}; to change that, run: eagle-node "
        f"mirror install --registry {upstream.name}"
    )


def _change(path: str, current: bytes | None, base: bytes | None, after: bytes | None) -> Change:
    return Change(
        path=path, runtime=Runtime.CONTAINERD, current=current, without_ours=base, after=after
    )
