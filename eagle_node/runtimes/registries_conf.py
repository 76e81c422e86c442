"""podman, skopeo, buildah and CRI-O: mirrors in ``registries.conf`` files.

A later file's table of a registry replaces an earlier one's as a whole
(containers-registries.conf.d(5)), so the mirror of a registry that somebody has configured goes
into their table, and those of all others into a file of ours. The mirror's path names the
registry, since these clients send no ``ns``.

apptainer reads these files too. It takes a registry's first mirror and nothing else, and sends it
no stored credentials. So where it is installed, the first mirror is what it has used before. The
other clients skip that one when they pull by tag.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from posixpath import basename, dirname

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.runtimes import containerd, signatures, toml_blocks
from eagle_node.runtimes.node_tables import is_own_node, mirror_url, upstream_of, with_mirrors
from eagle_node.runtimes.system_files import (
    Backup,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
)
from eagle_node.runtimes.toml_blocks import Block, Document

DIRECTORY = "/etc/containers/registries.conf.d"
OURS = f"{DIRECTORY}/eagle-node.conf"
WELL_KNOWN = ("docker.io", "ghcr.io", "quay.io", "registry.k8s.io")
"""Registries that get a mirror when none is named: these clients have no table for all others."""
_SYSTEM = "/etc/containers"
_VENDOR = "/usr/share/containers"
"""Packages own these files. One of `_SYSTEM` hides that with the same name."""
_MAIN = "registries.conf"
_SHARED = "registries.conf.d/*.conf"
_ROOTFUL = "registries.rootful.conf.d/*.conf"
_ROOTLESS = ("registries.rootless.conf.d/*.conf", "registries.rootless.conf.d/*/*.conf")
"""The drop-ins of all users, of root, and of other users, as containers/image 5.42 reads them."""
_CERTIFICATES = (
    *(f"{_SYSTEM}/certs.rootful.d", f"{_SYSTEM}/certs.d"),
    *(f"{_VENDOR}/certs.rootful.d", f"{_VENDOR}/certs.d"),
    "/etc/docker/certs.d",
)
"""Directories with one per registry, as root's clients search them (containers-certs.d(5))."""
_MAX_UNTRUSTED_DOTS = 500
"""In a user's file. tomllib needs 8 s and 400 MB for 64 KiB of long dotted keys."""
_APPTAINER_CONFIG = "/etc/apptainer/apptainer.conf"
_APPTAINER_NOTE = (
    "apptainer reads these files too, and cannot fall back from a mirror, so it does not use the "
    "node; neither do pulls by digest of podman and CRI-O. apptainer's --no-https now needs "
    "`insecure = true` in the registry's table; run this again after you add that"
)


class _RegistryTable(Struct, frozen=True):
    """A ``[[registry]]`` table."""

    path: str
    number: int
    """Among the tables of its file."""
    prefix: str
    location: str
    mirrors: list[object]
    """Their locations."""
    document: Document

    def is_host_of(self, name: str) -> bool:
        """Whether ``name`` is at a port of this table's host."""
        return name.startswith(f"{self.prefix}:")

    def has_node(self, url: str) -> bool:
        """Whether the node at ``url`` is one of its mirrors, with any path."""
        return any(is_own_node(f"http://{each}", url) for each in self.mirrors)

    def forbids_node(self, url: str) -> bool:
        """Whether the registry is blocked, and the node at ``url`` is not a mirror of it."""
        is_served = _location_at_node(url, self.location) in self.mirrors
        return bool(self.document.get("blocked")) and not is_served

    def substitute(self, url: str) -> Document:
        """The mirror that the node serves in place of a blocked registry; empty if none."""
        mirrors = self.document.get("mirror", ()) if self.forbids_node(url) else ()
        return next((x for x in mirrors if not is_own_node(f"http://{x.get('location')}", url)), {})

    def served_location(self, url: str) -> str:
        """The location that clients ask the node at ``url`` for."""
        return str(self.substitute(url).get("location", self.location))

    def is_digest_only(self, url: str) -> bool:
        """Whether clients skip the node at ``url`` when they pull by tag."""
        is_of_mirror = self.substitute(url).get("pull-from-mirror") == "digest-only"
        return is_of_mirror or bool(self.document.get("mirror-by-digest-only"))

    def sources(self, url: str) -> list[str]:
        """The locations from which clients pull without the node at ``url``."""
        mirrors = (str(each).rstrip("/") for each in self.mirrors)
        return [*(x for x in mirrors if not is_own_node(f"http://{x}", url)), self.location]


def install(files: HostFiles, mirror: Mirror, runtime: Runtime, backup: Backup) -> InstallPlan:
    """The plan; `MirrorError` when a file cannot be merged with ours. Earlier installs are kept."""
    urls = {each.url for each in backup.values() if each.runtime in runtime.sharing_files}
    earlier = sorted(name for url in urls for name in mirrored(files, url, runtime))
    registries = list(dict.fromkeys([*mirror.names(WELL_KNOWN), *earlier]))
    after = {path: toml_blocks.original(files, path) for path in _in_order(files)}
    for path, content in after.items():
        _refuse_old_settings(path, content, registries)
    tables = _effective_tables(after)
    others = _tables_of_other_users(files)
    signed = signatures.Signatures(files)
    at_node: list[tuple[str, str]] = []
    ours = []
    plan = InstallPlan()
    spares_apptainer = _has_apptainer(files)
    if spares_apptainer:
        plan.notes.append(_APPTAINER_NOTE)
    for name in registries:
        table = tables.get(name)
        location = table.served_location(mirror.url) if table else name
        sources = table.sources(mirror.url) if table else [name]
        why = _why_no_mirror(name, tables, others, mirror.url)
        if why := why or signed.why_no_mirror(name, sources):
            plan.notes.append(f"pulls from {name} do not use the node: {why}")
            continue
        substitute = table.substitute(mirror.url) if table else {}
        added = [substitute | _node_mirror(mirror.url, location)]  # keeps its pull-from-mirror
        if spares_apptainer and "/" not in name:  # apptainer looks for the host alone
            if (first := _mirror_for_apptainer(name, table)) is None:
                plan.notes.append(
                    f"pulls from {name} do not use the node: with the table for it in "
                    f"{tables[name].path}, apptainer would depend on the node"
                )
                continue
            added.insert(0, first)
        if table is None:
            ours += _table_lines(name, _table_of(name, tables), added)
        elif _location_at_node(mirror.url, location) not in table.mirrors:
            after[table.path] = _with_mirror(after[table.path] or b"", table, added)
        at_node += [(each, _location_at_node(mirror.url, location)) for each in sources]
        host = location.partition("/")[0]
        is_insecure = bool(substitute.get("insecure"))
        plan.upstreams.append(_upstream(files, host, mirror.url, is_insecure=is_insecure))
        if table is not None and table.is_digest_only(mirror.url):
            plan.notes.append(
                f"pulls from {name} do not use the node, except by digest: {table.path} allows "
                "its mirrors only for these; to change that, remove that setting, and run: "
                f"eagle-node mirror install --runtime {runtime} --registry {name}"
            )
        if table is not None and not substitute:
            _adopt_mirrors(files, table, mirror.url, plan)
    if ours:
        after[OURS] = toml_blocks.appended(after.get(OURS), ours)
    plan.changes.append(signed.change(at_node, runtime))
    for path in sorted(path for path in after if path.startswith(_SYSTEM)):
        plan.changes.append(toml_blocks.change(files, path, runtime, after[path]))
    unmirrored = tables.keys() - {*registries, *mirrored(files, mirror.url, runtime)}
    plan.notes.extend(_override_notes([tables[x] for x in sorted(unmirrored)], registries, runtime))
    return plan


def _refuse_old_settings(path: str, content: bytes | None, registries: Sequence[str]) -> None:
    """Raise `MirrorError` if our table of a registry would hide its setting in version 1."""
    document = toml_blocks.parse(content, path)
    for kind in ("block", "insecure"):
        settings = toml_blocks.table(document, "registries", kind)
        for prefix in toml_blocks.strings(settings.get("registries")):
            if any(_matches(prefix.rstrip("/"), name) for name in registries):
                raise MirrorError(
                    f"{path} has {prefix} in [registries.{kind}], the old format without mirrors; "
                    "write it as [[registry]] tables (containers-registries.conf(5)) first"
                )


def _override_notes(
    tables: Sequence[_RegistryTable], registries: Sequence[str], runtime: Runtime
) -> Iterator[str]:
    """A table with a longer prefix overrides a mirrored registry."""
    for table in tables:
        if any(table.prefix.startswith(f"{name}/") for name in registries):
            yield (
                f"pulls from {table.prefix} do not use the node: {table.path} has a table for it; "
                f"to change that, run: eagle-node mirror install --runtime {runtime} "
                f"--registry {table.prefix}"
            )


def _why_no_mirror(
    name: str, tables: Mapping[str, _RegistryTable], others: Sequence[_RegistryTable], url: str
) -> str:
    """The setting that a mirror for ``name`` would defeat; empty if there is none.

    Clients use only the table with the longest matching prefix. ``others`` are not for root.
    """
    hidden = next((each for each in others if _matches(each.prefix, name)), None)
    if hidden is not None and name not in tables:
        return (
            f"a table for it would hide that for other users in {hidden.path}; to change that, "
            f"give {name} a table in {_SYSTEM}/{dirname(_ROOTFUL)}, and run this again"
        )
    location = tables[name].served_location(url) if name in tables else name
    if re.match(r"(?!localhost:)[^./\[]+:[0-9]+(/|\Z)", location):
        return f"{location} has no dot in its host name, so it cannot be named in a mirror's path"
    if (table := _table_of(name, tables)) is None:
        return ""
    is_port = table.is_host_of(name)
    if table.forbids_node(url) and (is_port or not table.substitute(url)):
        return f"{table.path} blocks that registry, and the node would reach it"
    if is_port:  # it needs a table of its own, or the mirror of its host would break it
        return ""
    has_settings = table.mirrors or table.document.get("insecure") or table.location != table.prefix
    if table.prefix != name and has_settings:
        return (
            f"a table for it would hide that for {table.prefix} in {table.path}; to change that, "
            f"give {name} a table with these settings, and run: eagle-node mirror install "
            f"--registry {name}"
        )
    if blocked := next(_blocks_of_sources(table, tables, url), None):
        return f"{blocked.path} blocks its source {blocked.prefix}, and the node would reach that"
    return ""


def _blocks_of_sources(
    table: _RegistryTable, tables: Mapping[str, _RegistryTable], url: str
) -> Iterator[_RegistryTable]:
    """The other tables that block a location or mirror of ``table``, or a part of it.

    Clients look for a block by an image's name at its source. That name differs at the node.
    """
    for source in table.sources(url):
        if source != table.prefix:
            below = (each for each in tables.values() if each.prefix.startswith(f"{source}/"))
            for each in (_table_of(source, tables), *below):
                if each is not None and each is not table and each.document.get("blocked"):
                    yield each


def _table_of(name: str, tables: Mapping[str, _RegistryTable]) -> _RegistryTable | None:
    prefixes = (each for each in tables if _matches(each, name))
    return tables.get(name) or tables.get(max(prefixes, key=len, default=name))


def _matches(prefix: str, name: str) -> bool:
    """In containers/image 5.42, a prefix without a port matches all ports of its host."""
    if prefix.startswith("*."):
        return re.split("[:/]", name)[0].endswith(prefix[1:])
    return f"{name}/".startswith((f"{prefix}/", f"{prefix}:"))


def overridden(files: HostFiles, url: str) -> list[str]:
    """The prefixes whose mirror at ``url`` defeats a setting that was made after `install`.

    Raises `MirrorError`.
    """
    theirs = _effective_tables({x: toml_blocks.original(files, x) for x in _in_order(files)})
    others = _tables_of_other_users(files)
    found = []
    for name, current in _current_tables(files).items():
        table = theirs.get(name)
        if not current.has_node(url) or (table is not None and table.has_node(url)):
            continue
        is_current = table is None or (
            table.path == current.path
            and _location_at_node(url, table.served_location(url)) in current.mirrors
        )
        if not is_current or _why_no_mirror(name, theirs, others, url):
            found.append(name)
    return found


def breaks_port(files: HostFiles, url: str, registry: str) -> bool:
    """Whether all pulls from ``registry`` fail, because its host has the mirror at ``url``.

    Clients append the port to the mirror's path, which is then no valid name. Raises `MirrorError`.
    """
    table = _table_of(registry, _current_tables(files))
    return table is not None and table.is_host_of(registry) and table.has_node(url)


def hides_signatures(files: HostFiles, url: str) -> bool:
    """Whether clients miss signatures through the node at ``url``. Raises `MirrorError`."""
    signed = signatures.Signatures(files)
    tables = _current_tables(files)
    at_node: list[tuple[str, str]] = []
    for name in mirrored(files, url, Runtime.PODMAN):
        sources = tables[name].sources(url)
        if signed.why_no_mirror(name, sources):
            return True
        served = _location_at_node(url, tables[name].served_location(url))
        at_node += [(each, served) for each in sources]
    change = signed.change(at_node, Runtime.PODMAN)
    return change.after not in (None, change.current)


def binds_apptainer(files: HostFiles, url: str) -> bool:
    """Whether apptainer is installed, and the node at ``url`` is the first mirror of a registry."""
    return _has_apptainer(files) and any(
        table.mirrors[:1] == [_location_at_node(url, table.served_location(url))]
        for prefix, table in _current_tables(files).items()
        if "/" not in prefix
    )


def _has_apptainer(files: HostFiles) -> bool:
    return files.has_program("apptainer") or bool(files.glob(_APPTAINER_CONFIG))


def config_files(files: HostFiles, runtime: Runtime) -> list[str]:
    """The system's ``registries.conf``, its drop-ins and ours for signatures, if they exist."""
    tables = (f"{_SYSTEM}/{each}" for each in (_MAIN, _SHARED, _ROOTFUL))
    return files.glob(*tables, signatures.OURS)


def _in_order(files: HostFiles) -> list[str]:
    """The files that root's clients read. Drop-ins of all directories are sorted by name."""
    main = files.glob(f"{_SYSTEM}/{_MAIN}", f"{_VENDOR}/{_MAIN}")[:1]
    by_name: dict[str, str] = {}
    for top in (_SYSTEM, _VENDOR):
        for path in files.glob(f"{top}/{_ROOTFUL}", f"{top}/{_SHARED}"):
            by_name.setdefault(basename(path), path)
    return [*main, *(by_name[name] for name in sorted(by_name))]


def _tables_of_other_users(files: HostFiles) -> list[_RegistryTable]:
    """Those that root's clients do not read. A table in `OURS` may hide them."""
    paths = files.glob(*(f"{top}/{each}" for top in (_SYSTEM, _VENDOR) for each in _ROOTLESS))
    for_root = files.glob(f"{_SYSTEM}/{_ROOTFUL}", f"{_VENDOR}/{_ROOTFUL}")
    replaced = set(map(basename, for_root))
    shared = files.glob(f"{_SYSTEM}/{_SHARED}", f"{_VENDOR}/{_SHARED}")
    paths += [path for path in shared if basename(path) in replaced]
    return [each for path in paths for each in _effective_tables({path: files.read(path)}).values()]


def mirrored(files: HostFiles, url: str, runtime: Runtime) -> dict[str, str]:
    """The configuration file of each prefix that has the node at ``url`` among its mirrors."""
    return {
        prefix: table.path
        for prefix, table in _current_tables(files).items()
        if _location_at_node(url, table.served_location(url)) in table.mirrors
    }


def hiding_files(
    main: Mapping[str, bytes], drop_ins: Mapping[str, bytes], prefixes: Collection[str], url: str
) -> list[str]:
    """The paths of a user's files that hide the mirror at ``url`` of ``prefixes``, or of a part.

    ``main`` is that user's ``registries.conf``, if there is one. It replaces the system's files.
    """
    tables = _untrusted_tables({**main, **drop_ins}).values()
    if main:
        with_node = {table.prefix for table in tables if table.has_node(url)}
        return [] if with_node.issuperset(prefixes) else list(main)
    return [
        table.path
        for table in tables
        if not table.has_node(url)
        and any(f"{table.prefix}/".startswith(f"{each}/") for each in prefixes)
    ]


def _untrusted_tables(contents: Mapping[str, bytes]) -> dict[str, _RegistryTable]:
    """The last table of each prefix. A file that is invalid, or slow to parse, has none."""
    tables: dict[str, _RegistryTable] = {}
    for path, content in contents.items():
        if content.count(b".") <= _MAX_UNTRUSTED_DOTS:
            with suppress(MirrorError):
                tables |= _effective_tables({path: content})
    return tables


def locations(files: HostFiles, url: str) -> dict[str, str]:
    """The location that the node at ``url`` serves for each configured registry, by prefix.

    Raises `MirrorError` if a file cannot be read or parsed.
    """
    return {prefix: table.served_location(url) for prefix, table in _current_tables(files).items()}


def digest_only(files: HostFiles, url: str) -> set[str]:
    """The prefixes whose tags do not reach the node at ``url``. Raises `MirrorError`."""
    return {prefix for prefix, table in _current_tables(files).items() if table.is_digest_only(url)}


def _current_tables(files: HostFiles) -> dict[str, _RegistryTable]:
    return _effective_tables({path: files.read(path) for path in _in_order(files)})


def _effective_tables(contents: Mapping[str, bytes | None]) -> dict[str, _RegistryTable]:
    """The last table of each prefix."""
    tables = {}
    for path, content in contents.items():
        document = toml_blocks.parse(content, path)
        for number, table in enumerate(_tables(document, "registry", path)):
            prefix = str(table.get("prefix") or table.get("location", "")).rstrip("/")
            location = str(table.get("location") or prefix).rstrip("/")
            mirrors = [each.get("location") for each in _tables(table, "mirror", path)]
            tables[prefix] = _RegistryTable(path, number, prefix, location, mirrors, table)
    return tables


def _tables(document: Document, key: str, path: str) -> list[Document]:
    tables = document.get(key, [])
    if not isinstance(tables, list) or not all(isinstance(each, dict) for each in tables):
        raise MirrorError(f"{path}: `{key}` is not a list of tables; fix it")
    return tables


def _upstream(files: HostFiles, host: str, url: str, *, is_insecure: bool) -> RuntimeRegistry:
    """How these clients reach a registry: with the certificates in its directory."""
    for directory in (f"{each}/{host}" for each in _CERTIFICATES):
        if text := containerd.hosts_toml_from_certificates(files, directory):
            return upstream_of(host, toml_blocks.parse(text, directory), directory, node=url)
    return RuntimeRegistry(name=host, url=f"http://{host}" if is_insecure else "")


def _adopt_mirrors(files: HostFiles, table: _RegistryTable, url: str, plan: InstallPlan) -> None:
    """Have the node ask the mirrors of ``table``. It has mirrors only for whole registries."""
    mirrors = []
    for each in table.document.get("mirror", ()):
        location = str(each.get("location")).rstrip("/")
        if is_own_node(f"http://{location}", url) or location == table.location:
            continue
        if "/" in table.location or "*" in table.location:
            plan.notes.append(
                f"for {table.prefix} the node does not ask {location}, unlike the runtime: it has "
                "mirrors only for whole registries; exclude these repositories in its [[registry]]"
            )
            continue
        base = mirror_url(location, is_plain=bool(each.get("insecure")))
        found = containerd.mirror_at(files, base, table.path, _CERTIFICATES)
        is_by_digest = each.get("pull-from-mirror") == "digest-only"
        is_by_digest |= bool(table.document.get("mirror-by-digest-only"))
        mirrors.append(replace(found, resolves_tags=not is_by_digest))
    if mirrors:
        plan.upstreams.append(with_mirrors(RuntimeRegistry(name=table.location), mirrors))


def _location_at_node(url: str, location: str) -> str:
    """Where the node at ``url`` serves what is at ``location``.

    No element of an image's path may hold a colon or a capital (containers/image refuses the whole
    pull then), so ``Host:port`` is ``host__port`` in the node's paths.
    """
    path = re.sub(r"([^:/\[\]]+):(\d+)(?=/|\Z)", r"\1__\2", location.lower(), count=1)
    return f"{url.partition('://')[2]}/{path}"


def _node_mirror(url: str, location: str) -> Document:
    """The ``[[registry.mirror]]`` table of the node at ``url``."""
    if location.startswith("["):
        raise MirrorError(
            f"{location}: a mirror of podman, skopeo, buildah and CRI-O cannot name an IPv6 "
            "address; give the registry a host name"
        )
    return {"location": _location_at_node(url, location), "insecure": url.startswith("http:")}


def _mirror_for_apptainer(name: str, table: _RegistryTable | None) -> Document | None:
    """A mirror for pulls by digest at the place from which apptainer pulls without the node.

    None: it would change where other clients pull from, or make the table invalid.
    """
    document = table.document if table else {}
    source = {"location": name, "insecure": document.get("insecure")}
    if table is not None and table.mirrors:
        source = document["mirror"][0]
    elif table is not None and table.location != name:
        return None
    if document.get("mirror-by-digest-only") or source.get("pull-from-mirror") == "tag-only":
        return None
    return {
        "location": str(source.get("location")),
        "insecure": bool(source.get("insecure")),
        "pull-from-mirror": "digest-only",
    }


def _table_lines(
    name: str, hidden: _RegistryTable | None, mirrors: Sequence[Document]
) -> list[str]:
    """A new table. It repeats ``insecure`` of the wider table that it hides."""
    lines = ["[[registry]]", f'prefix = "{name}"', f'location = "{name}"']
    if hidden is not None and hidden.document.get("insecure"):
        lines.append("insecure = true")
    return lines + _mirror_lines(mirrors)


def _mirror_lines(mirrors: Sequence[Document]) -> list[str]:
    lines = []
    for mirror in mirrors:
        lines.append("[[registry.mirror]]")
        lines += [f"{key} = {toml_blocks.quoted(value)}" for key, value in mirror.items()]
    return lines


def _with_mirror(content: bytes, table: _RegistryTable, added: list[Document]) -> bytes:
    """An existing file with ``added`` as the first mirrors of ``table``. The node is the last."""
    body = _mirror_lines(added)
    address = added[-1]["location"]
    if table.path.startswith(_VENDOR):
        raise MirrorError(
            f"{table.path} configures {table.prefix} and belongs to a package; copy it to "
            f"{table.path.replace(_VENDOR, _SYSTEM)}, and run this again"
        )
    expected = toml_blocks.parse(content, table.path)
    expected["registry"][table.number].setdefault("mirror", [])[:0] = added
    blocks = _blocks(toml_blocks.split(content), table.number, body)
    if (changed := toml_blocks.merged(content, blocks, expected)) is None:
        raise MirrorError(
            f"{table.path}: cannot add a mirror to {table.prefix}, whose mirrors are not "
            f"written as [[registry.mirror]] tables; write them so, or add {address} by hand"
        )
    return changed


def _blocks(lines: Sequence[str], number: int, body: Sequence[str]) -> Iterator[Block]:
    """Blocks after the keys of table ``number``: before its first mirror, or at its end."""
    headers = dict(toml_blocks.headers(lines))
    starts = [line for line, header in headers.items() if header == {"registry": [{}]}]
    if number < len(starts):  # else the tables are written inline
        end = next((line for line in headers if line > starts[number]), len(lines))
        if headers.get(end) == {"registry": {"mirror": [{}]}}:
            yield from toml_blocks.blocks_before(lines, end, body)
        while lines[end - 1].strip()[:1] in ("", "#"):
            end -= 1
        yield Block(end, body)
