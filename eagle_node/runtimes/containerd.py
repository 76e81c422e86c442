"""containerd: ``hosts.toml`` files in one directory, and ``config_path`` that names it.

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
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from glob import escape
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.net import is_host_local
from eagle_node.config.values import ALL_OTHER_REGISTRIES, parse_registry_name
from eagle_node.runtimes import toml_blocks
from eagle_node.runtimes.node_tables import client_files, upstream_of
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    Backup,
    Change,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
)
from eagle_node.runtimes.toml_blocks import Block, Document, original, quoted, strings, table
from eagle_node.security import trust_stores

CONFIG = "/etc/containerd/config.toml"
CERTS = "/etc/containerd/certs.d"
_DOCKER_CERTS = "/etc/docker/certs.d"
_DEFAULT_ROOTS = (CERTS, _DOCKER_CERTS)
"""Where nerdctl looks, and containerd from 2.2 on without ``config_path`` (plugins/cri/images)."""
_DEFAULT = "_default"
"""The directory that stands for all registries without one of their own."""
_FROM_DEFAULT = b"# With a copy of _default/hosts.toml; `eagle-node mirror install` renews it.\n"
_FOR_NERDCTL = "# A copy for nerdctl; `eagle-node mirror install` renews it."
FOR_DOCKER = "# For Docker, with its registry-mirrors; `eagle-node mirror install` renews it."
CAPABILITIES = ["pull", "resolve"]
"""A mirror serves content and resolves tags."""
_PLUGINS = {1: "cri", 2: "io.containerd.grpc.v1.cri", 3: "io.containerd.cri.v1.images"}
"""The plugin that pulls images for CRI, by the version of the file; 3 is containerd 2.x's."""
_MAX_FILES = 100
"""Imported files that are read: more than any host has."""


def install(files: HostFiles, mirror: Mirror, runtime: Runtime, backup: Backup) -> InstallPlan:
    """The plan; `MirrorError` when a file cannot be merged with ours.

    Mirrors ``mirror.registries``, and by default all others. Earlier installs are kept.
    """
    config = ContainerdConfig(files, with_ours=False)
    plan = InstallPlan()
    roots = config.roots or _DEFAULT_ROOTS
    if config.is_cri_off:
        plan.notes.append(
            f"{CONFIG} switches CRI off, so only ctr and nerdctl pull here: "
            f"ctr images pull --hosts-dir {roots[0]} …"
        )
    else:
        _check_old_tables(config)
        file = config.effective_file()
        after = _with_config_path(file, roots[0])
        plan.changes.append(toml_blocks.change(files, file.path, runtime, after))
    named = set(mirror.names([_DEFAULT]))
    contents = {}
    for name in sorted(_registries(files, roots) | named):
        path, source, content = find_hosts(files, roots, name)
        registry = ALL_OTHER_REGISTRIES if name == _DEFAULT else name
        hosts = toml_blocks.parse(content, source)
        upstream = upstream_of(registry, hosts, source, node=mirror.url)
        is_mirrored = name in mirror.registries or _has_our_host(files, path, backup)
        if not is_mirrored and mirror.has_defaults:
            is_mirrored = not (upstream.unsupported or is_host_local(name))
            if not is_mirrored:
                plan.notes.append(bypass_note(upstream))
        if is_mirrored:
            plan.upstreams.append(upstream)
            if upstream.unsupported:
                plan.notes.append(_unsupported_note(upstream))
            if name == _DEFAULT and hosts.get("server") and not _has_our_host(files, path, backup):
                plan.notes.append(_fallback_note(source))
            content = with_host(content, mirror.url, path)
        contents[name] = content
        # Other roots are copied, also without the node.
        if is_mirrored or not source.startswith(f"{roots[0]}/"):
            after = as_new_file(content) if original(files, path) is None else content
            change = toml_blocks.change(files, path, runtime, after)
            plan.changes.append(replace(change, copy_of=source))
    if files.has_program("nerdctl"):
        _plan_for_nerdctl(files, roots, contents, mirror.url, plan)
    planned = {each.path for each in plan.changes}
    for _, path in hosts_files(files, roots[0]):
        if _is_for_nerdctl(files, path) and path not in planned:
            plan.changes.append(toml_blocks.change(files, path, runtime, original(files, path)))
    return plan


def as_new_file(content: bytes, *first_lines: str) -> bytes:
    """A copy of ``content``, all of which is ours."""
    marks = (toml_blocks.BEGIN, toml_blocks.END)
    lines = [line for line in content.decode().splitlines() if not line.startswith(marks)]
    return toml_blocks.appended(None, [*first_lines, *lines])


def _plan_for_nerdctl(
    files: HostFiles,
    roots: Sequence[str],
    contents: Mapping[str, bytes],
    url: str,
    plan: InstallPlan,
) -> None:
    """Keep the settings that ``contents``, the planned files by registry, hide from nerdctl.

    CRI reads a copy too, for images that are named with port 443. So only CAs are copied from a
    directory that CRI does not read: no pod may get Docker's client certificate.
    """
    copied = dict(contents) if _DEFAULT in contents else {}
    hidden = _hidden_in_dockers_directory(files, roots, contents)
    for name, content in hidden.items():
        directory = f"{_DOCKER_CERTS}/{name}"
        settings = toml_blocks.parse(content, directory)
        if settings.keys() == {"host"} and table(settings, "host").keys() == {url}:
            continue  # the planned file has the same
        if settings.keys() == {"ca"} and _needs_copy(name, {*contents, *hidden}):
            copied[name] = content
            text = f"nerdctl bypasses the node for {name}: its CA is only in {directory}"
        else:
            text = f"nerdctl does not read {directory}: the mirror's files in {CERTS} hide it"
        plan.notes.append(
            f"{text}; to change that, copy that directory to {CERTS}, where it also counts for "
            "Kubernetes, and run this again"
        )
    plan.changes.extend(_copies_for_nerdctl(files, roots[0], copied))


def _hidden_in_dockers_directory(
    files: HostFiles, roots: Sequence[str], planned: Collection[str]
) -> dict[str, bytes]:
    """The settings that nerdctl took from Docker's directory, and that ``planned`` ones hide."""
    hidden: dict[str, bytes] = {}
    if roots[0] != CERTS:
        return hidden
    names: list[str] = []
    with suppress(MirrorError):  # that directory may be closed to this user
        names = list(filter(is_registry, _directories(files, _DOCKER_CERTS)))
    for name in names:
        with suppress(MirrorError):  # nerdctl cannot use an invalid file either
            is_planned = name in planned or _DEFAULT in planned
            if not is_planned or find_hosts(files, roots, name)[2]:
                continue
            directory = f"{_DOCKER_CERTS}/{name}"
            source = f"{directory}/hosts.toml"
            if content := original(files, source) or hosts_toml_from_certificates(files, directory):
                hidden[name] = _with_absolute_paths(content, source)
    return hidden


def _needs_copy(name: str, names: Collection[str]) -> bool:
    """Whether nerdctl looks for ``NAME:443`` first, and that is not among ``names``."""
    return ":" not in name and name not in (_DEFAULT, "docker.io") and f"{name}:443" not in names


def _copies_for_nerdctl(
    files: HostFiles, root: str, contents: Mapping[str, bytes]
) -> Iterator[Change]:
    """The ``hosts.toml`` of each registry once more, as ``NAME:443``.

    nerdctl looks for that name first, and then takes ``_default``. So it would lose the registry's
    CA and server (findings/nerdctl-default-hosts-hide-a-registrys-own.sh).
    """
    for name, content in contents.items():
        if not _needs_copy(name, contents):
            continue
        with_port = f"{name}:443"
        source = f"{root}/{name}/hosts.toml"
        path = f"{root}/{directory_names(with_port)[0]}/hosts.toml"
        copy = as_new_file(_with_absolute_paths(content, source), _FOR_NERDCTL)
        yield replace(toml_blocks.change(files, path, Runtime.CONTAINERD, copy), copy_of=source)


def _is_for_nerdctl(files: HostFiles, path: str) -> bool:
    return path.endswith("_443_/hosts.toml") and _FOR_NERDCTL.encode() in (files.read(path) or b"")


def config_files(files: HostFiles, runtime: Runtime) -> list[str]:
    """Every file that could hold something of ours: ``hosts.toml``, ``config.toml``, imports."""
    config = ContainerdConfig(files, with_ours=False)
    roots = sorted({*_DEFAULT_ROOTS, *config.roots})
    return [*(path for _, path in hosts_files(files, *roots)), *(f.path for f in config.files)]


def mirrored(files: HostFiles, url: str, runtime: Runtime) -> dict[str, str]:
    """The ``hosts.toml`` of each registry that containerd pulls from ``url``."""
    config = ContainerdConfig(files)
    return mirrored_below(files, url, *(config.roots or ([CERTS] if config.is_cri_off else [])))


def confirm(files: HostFiles) -> None:
    """Verify ``config_path`` with ``containerd config dump``. Raises `MirrorError`."""
    config = ContainerdConfig(files)
    dump = files.containerd_dump()
    if dump is None or config.is_cri_off:
        return
    plugin = _PLUGINS[3 if _PLUGINS[3] in table(dump, "plugins") else 2]
    roots = _roots(table(dump, "plugins", plugin, "registry").get("config_path"))
    if roots != config.roots:
        raise MirrorError(
            f"containerd does not take config_path from {config.effective_file().path}: "
            f"`containerd config dump` shows {':'.join(roots) or 'none'}; change that to "
            f"{':'.join(config.roots)} and run this again"
        )


def unread_files(files: HostFiles, changes: Sequence[Change]) -> list[str]:
    """Notes about ``hosts.toml`` files that containerd ignores after uninstall."""
    after = {change.path: change.after for change in changes}
    config = ContainerdConfig(files)
    file = config.effective_file().path
    if file not in after or ContainerdConfig(files, with_ours=False).roots:
        return []
    return [
        f"{path} is not read any more: {file} had no config_path before; to change that, set "
        f'config_path = "{root}" there'
        for root in config.roots
        for _, path in hosts_files(files, root)
        if after.get(path, b"") is not None
    ]


def logins(files: HostFiles) -> list[str]:
    """The hosts that have a login in containerd's configuration. Raises `MirrorError`."""
    tables = (table(file.registry, "configs") for file in ContainerdConfig(files).files)
    return [name for each in tables for name in each if table(each, name, "auth")]


def bypass_note(upstream: RuntimeRegistry) -> str:
    """Why a registry that the operator has not named gets no mirror, and the way out."""
    why = _difference(upstream) if upstream.unsupported else "it is a registry of this host"
    if upstream.name == ALL_OTHER_REGISTRIES:
        return (
            f"pulls from {ALL_OTHERS} do not use the node: {why}; to change that, give the mirror "
            "a CA file and no other settings, and run this again"
        )
    return (
        f"pulls from {upstream.name} do not use the node: {why}; to change that, run: eagle-node "
        f"mirror install --registry {upstream.name}"
    )


def _unsupported_note(upstream: RuntimeRegistry) -> str:
    if upstream.name == ALL_OTHER_REGISTRIES:
        return (
            f"the node asks the registries themselves: {_difference(upstream)}; to change that, "
            "give the mirror a CA file and no other settings"
        )
    return (
        f"the node may not reach {upstream.name}: {_difference(upstream)}; if so, containerd pulls "
        "directly, and `eagle-node mirror check` shows why"
    )


def _fallback_note(source: str) -> str:
    return (
        f"with the `server` in {source}, containerd asked no registry itself, but the node will if "
        "the mirrors fail; to forbid that, use a firewall"
    )


def _difference(upstream: RuntimeRegistry) -> str:
    return f"containerd {' and '.join(upstream.unsupported)} ({upstream.source}), unlike the node"


class ConfigFile(Struct, frozen=True):
    """``config.toml``, or a file that it imports."""

    path: str
    content: bytes | None
    document: Document
    plugin: str
    """The CRI plugin's name in this file."""

    @property
    def registry(self) -> Document:
        """The CRI plugin's table ``registry``; empty if the file has none."""
        return table(self.document, "plugins", self.plugin, "registry")


class ContainerdConfig:
    """containerd's configuration as it is, or without our blocks."""

    def __init__(self, host: HostFiles, *, with_ours: bool = True) -> None:
        self._host = host
        self.files: list[ConfigFile] = []
        """In the order in which containerd reads them."""
        paths = [CONFIG]
        for path in paths:  # grows by the imports
            content = host.read(path) if with_ours else original(host, path)
            document = toml_blocks.parse(content, path)
            main = self.files[0].document if self.files else {}
            plugin = self._plugin(document, main, is_new=content is None)
            self.files.append(ConfigFile(path, content, document, plugin))
            for name in strings(document.get("imports")):
                pattern = posixpath.normpath(posixpath.join(posixpath.dirname(path), name))
                paths += [each for each in host.glob(pattern) if each not in paths]
            del paths[_MAX_FILES:]

    @property
    def roots(self) -> list[str]:
        """The directories of the last ``config_path`` that is not empty."""
        values = (file.registry.get("config_path") for file in reversed(self.files))
        return _roots(next(filter(None, values), None))

    @property
    def is_cri_off(self) -> bool:
        """Nothing pulls through CRI here, so no ``config_path`` is needed."""
        disabled = (strings(file.document.get("disabled_plugins")) for file in self.files)
        return any(name in _PLUGINS.values() for names in disabled for name in names)

    def effective_file(self) -> ConfigFile:
        """The file in which ``config_path`` takes effect, whether it is there yet or not.

        The last one that has the key decides, also with an empty text. In containerd 1.x, which has
        no version 3, the last one that has the plugin's table does.
        """
        is_2x = self._is_2x()
        with_table = [file for file in self.files if file.plugin in table(file.document, "plugins")]
        with_key = [file for file in with_table if is_2x and "config_path" in file.registry]
        return (with_key or with_table or self.files[:1])[-1]

    def _is_2x(self) -> bool:
        """Whether the host's containerd is of 2.0 or later. Without the program, the files tell."""
        dump = self._host.containerd_dump()
        documents = [dump] if dump is not None else [file.document for file in self.files]
        versions = [document.get("version") for document in documents]
        return any(isinstance(version, int) and version >= 3 for version in versions)

    def _plugin(self, document: Document, main: Document, *, is_new: bool) -> str:
        """The CRI plugin's name in a file: by its version, unless it has only another one's table.

        Without a version a file is of version 1, also an empty one, and an imported one as the main
        file. A new file is written as version 2, which containerd 1.x and 2.x both read.

        In version 1, containerd 1.x reads only the short name. 2.x reads each name, but of two in
        one file it takes one at random. From version 3 on, the other names are other plugins.
        """
        version = document.get("version", main.get("version", 2 if is_new else 1))
        first = _PLUGINS[min(max(version, 1), 3)] if isinstance(version, int) else _PLUGINS[2]
        if first == _PLUGINS[3]:
            return first
        plugins = table(document, "plugins")
        existing = next((name for name in (first, *_PLUGINS.values()) if name in plugins), first)
        return existing if existing == first or version != 1 or self._is_2x() else first


def _roots(config_path: object) -> list[str]:
    return list(filter(None, config_path.split(":"))) if isinstance(config_path, str) else []


def _check_old_tables(config: ContainerdConfig) -> None:
    """Refuse the deprecated registry tables: CRI does not start with them and ``config_path``."""
    for file in config.files:
        configs = file.registry.get("configs") or {}
        if not isinstance(configs, dict) or not all(isinstance(c, dict) for c in configs.values()):
            raise MirrorError(f"{file.path}: `registry.configs` is not a table of tables; fix it")
        old = [f"registry.configs.{name}.tls" for name, each in configs.items() if "tls" in each]
        if file.registry.get("mirrors"):
            old.append("registry.mirrors")
        if old:
            raise MirrorError(
                f"{file.path} configures registries in the old way ({', '.join(old)}), and "
                f"containerd refuses that beside config_path; move it to {CERTS}/NAME/hosts.toml "
                "(containerd, docs/hosts.md) and run this again"
            )


def _with_config_path(file: ConfigFile, root: str) -> bytes | None:
    """The content of ``file`` with ``config_path`` set to ``root``."""
    if file.registry.get("config_path") == root:
        return file.content
    setting = f'config_path = "{root}"'
    new_table = [f'[plugins."{file.plugin}".registry]', f"  {setting}"]
    if file.content is None:
        return toml_blocks.appended(None, ["version = 2", *new_table])
    lines = toml_blocks.split(file.content)
    blocks = [
        Block(number, [toml_blocks.indent_of(line) + setting], replaces=True)
        for number, line in enumerate(lines)
        if line.lstrip().startswith("config_path")
    ]
    for number, header in toml_blocks.headers(lines):
        if header == {"plugins": {file.plugin: {"registry": {}}}}:
            blocks.append(Block(number + 1, [f"{toml_blocks.indent_of(lines[number])}  {setting}"]))
    blocks.append(Block(len(lines), new_table))
    plugins = table(file.document, "plugins")
    cri = table(plugins, file.plugin) | {"registry": file.registry | {"config_path": root}}
    expected = file.document | {"plugins": plugins | {file.plugin: cri}}
    if (changed := toml_blocks.merged(file.content, blocks, expected)) is None:
        raise MirrorError(
            f'{file.path}: cannot set config_path in its plugins."{file.plugin}".registry, '
            f"which is not written as a table; set it there by hand: {setting}"
        )
    return changed


def hosts_files(files: HostFiles, *roots: str) -> Iterator[tuple[str, str]]:
    """Each ``hosts.toml`` below ``roots``: its registry or `ALL_OTHERS`, and its path."""
    for path in files.glob(*(f"{root}/*/hosts.toml" for root in roots)):
        name = path.split("/")[-2]
        yield ALL_OTHERS if name == _DEFAULT else _registry_of(name), path


def mirrored_below(files: HostFiles, url: str, *roots: str) -> dict[str, str]:
    """The first ``hosts.toml`` of each registry that is pulled from ``url``."""
    found: dict[str, str] = {}
    for registry, path in hosts_files(files, *roots):
        if names_mirror(files, path, url) and not _is_for_nerdctl(files, path):
            found.setdefault(registry, path)
    return found


def names_mirror(files: HostFiles, path: str, url: str) -> bool:
    """Whether the ``hosts.toml`` at ``path`` pulls from ``url``. Raises `MirrorError`."""
    return _has_host(toml_blocks.parse(files.read(path), path), url)


def hosts_toml_from_certificates(files: HostFiles, directory: str) -> bytes:
    """The ``hosts.toml`` that is equivalent to the certificates in a registry's directory.

    They are named as Docker has it (containerd, core/remotes/docker/config, ``loadCertFiles``):
    ``*.crt`` are CAs, ``*.cert`` and ``*.key`` of one name belong together. The node's own CA is
    left out: it does not sign the registry's certificate.
    """
    cas, certs, keys = (files.glob(f"{escape(directory)}/*.{x}") for x in ("crt", "cert", "key"))
    cas = [path for path in cas if posixpath.basename(path) != trust_stores.NAME]
    pairs = [(path, path.removesuffix(".cert") + ".key") for path in certs]
    settings = {"ca": cas, "client": [[path, key if key in keys else path] for path, key in pairs]}
    lines = (f"{key} = {quoted(value)}\n" for key, value in settings.items() if value)
    return "".join(lines).encode()


def mirror_at(files: HostFiles, url: str, source: str, roots: Sequence[str]) -> RuntimeRegistry:
    """The mirror at ``url``, with the certificates in its directory below one of ``roots``."""
    host = url.partition("://")[2].partition("/")[0]
    for directory in (f"{root}/{host}" for root in roots):
        if text := hosts_toml_from_certificates(files, directory):
            found = upstream_of(host, toml_blocks.parse(text, directory), directory, node="")
            return replace(found, url=url)
    return RuntimeRegistry(name=host, source=source, url=url)


def directory_names(registry: str) -> list[str]:
    """Directories that stand for a registry, in containerd's order."""
    host, _, port = registry.rpartition(":")
    return [f"{host}_{port}_", registry] if host and port.isdecimal() else [registry]


def is_registry(name: str) -> bool:
    """Whether image names can begin with ``name``."""
    with suppress(ValueError):
        return parse_registry_name(name) == name
    return False


def _registry_of(directory: str) -> str:
    host, _, port = directory.removesuffix("_").rpartition("_")
    return f"{host}:{port}" if directory.endswith("_") and port.isdecimal() else directory


def _directories(files: HostFiles, root: str) -> list[str]:
    """Those in ``root``, without the ones that an install has made for nerdctl or Docker."""

    def is_ours(directory: str) -> bool:
        path = f"{directory}/hosts.toml"
        if FOR_DOCKER.encode() in (files.read(path) or b""):
            return not hosts_toml_from_certificates(files, directory)
        return _is_for_nerdctl(files, path)

    return [each for each in files.directories(root) if not is_ours(f"{root}/{each}")]


def _registries(files: HostFiles, roots: Sequence[str]) -> set[str]:
    """Registries that have a directory which containerd looks at."""
    found: set[str] = set()
    for root in roots:
        names = map(_registry_of, _directories(files, root))
        found |= {name for name in names if name == _DEFAULT or is_registry(name)}
        if original(files, f"{root}/{_DEFAULT}/hosts.toml") is not None:
            break  # it stands for whatever the next directories have
    return found


def find_hosts(files: HostFiles, roots: Sequence[str], registry: str) -> tuple[str, str, bytes]:
    """A registry's ``hosts.toml`` in the first root; the source and text of its present settings.

    Those come from the first directory that has any. A new directory hides ``_default``, so it gets
    a copy of that. Raises `MirrorError`.
    """
    names = directory_names(registry)
    directories = _directories(files, roots[0])
    existing = [name for name in names if name in directories]
    path = f"{roots[0]}/{(existing or names)[0]}/hosts.toml"
    if (content := original(files, path)) is not None:
        return path, path, content
    for directory in (f"{root}/{name}" for root in roots for name in names):
        source = f"{directory}/hosts.toml"
        if (content := original(files, source)) is not None:
            _check_movable(toml_blocks.parse(content, source), source, path)
            return path, source, content
        if content := hosts_toml_from_certificates(files, directory):
            return path, directory, content
    if not existing or _FROM_DEFAULT in (files.read(path) or b""):
        for source in (f"{root}/{_DEFAULT}/hosts.toml" for root in roots):
            if (content := original(files, source)) is not None:
                content = _with_absolute_paths(content, source)
                _check_movable(toml_blocks.parse(content, source), source, path)
                return path, source, _FROM_DEFAULT + content
    return path, path, b""


def _relative_paths(document: Document) -> Iterator[str]:
    """The certificates and keys that a ``hosts.toml`` names relative to its directory."""
    for host in (document, *(table(document, "host", url) for url in table(document, "host"))):
        for name in chain(strings(host.get("ca")), *client_files(host)):
            if name and not posixpath.isabs(name):
                yield name


def _with_absolute_paths(content: bytes, path: str) -> bytes:
    """The ``hosts.toml`` at ``path``, for a copy in another directory."""
    for name in _relative_paths(toml_blocks.parse(content, path)):
        absolute = quoted(posixpath.join(posixpath.dirname(path), name))
        for written in (quoted(name), f"'{name}'"):
            content = content.replace(written.encode(), absolute.encode())
    return content


def _check_movable(document: Document, path: str, target: str) -> None:
    """Refuse relative paths, which break when the file is copied."""
    if name := next(_relative_paths(document), None):
        raise MirrorError(
            f"{path} has the relative path {name}, and must be copied to {target}; make "
            "the path absolute and run this again"
        )


def _has_host(document: Document, url: str) -> bool:
    """Whether a ``hosts.toml`` names ``url`` as a host that images are pulled from."""
    return any(
        "pull" in strings(table(document, "host", name).get("capabilities", CAPABILITIES))
        for name in table(document, "host")
        if name.rstrip("/").removesuffix("/v2") == url
    )


def _has_our_host(files: HostFiles, path: str, backup: Backup) -> bool:
    """Whether an install has put the node into a ``hosts.toml``, and has not only copied that."""
    current = files.read(path)
    if current == original(files, path):
        return False
    return path not in backup or _has_host(toml_blocks.parse(current, path), backup[path].url)


def with_host(content: bytes, url: str, path: str, capabilities: list[str] = CAPABILITIES) -> bytes:
    """``content`` with ``url`` as its first host; unchanged if it has that host already.

    Raises `MirrorError`.
    """
    document = toml_blocks.parse(content, path)
    lines = toml_blocks.split(content)
    if not isinstance(hosts := document.get("host", {}), dict):
        raise MirrorError(f"{path}: `host` is not a table, so containerd cannot read it; fix it")
    if _has_host(document, url):
        return content
    body = [f'[host."{url}"]', f"  capabilities = {quoted(capabilities)}"]
    # Before the first line that is a table's header, or after the keys when there is none.
    blocks = [
        block
        for number, _ in toml_blocks.headers(lines)
        for block in toml_blocks.blocks_before(lines, number, body)
    ]
    expected = document | {"host": hosts | {url: {"capabilities": capabilities}}}
    changed = toml_blocks.merged(content, [*blocks, Block(len(lines), body)], expected)
    if changed is None or next(iter(toml_blocks.parse(changed, path)["host"])) != url:
        raise MirrorError(
            f"{path}: cannot put a host before the others, which are not written as tables; write "
            f'each as [host."URL"], or add [host."{url}"] before them by hand'
        )
    return changed
