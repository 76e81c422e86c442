"""k3s and RKE2: ``mirrors`` in ``registries.yaml``, from which they make containerd's files.

Both regenerate containerd's ``config.toml`` and ``hosts.toml`` at each start (k3s,
pkg/agent/containerd), so those files cannot be edited.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.net import is_host_local
from eagle_node.common.text import printable
from eagle_node.runtimes import containerd, toml_blocks
from eagle_node.runtimes.node_tables import upstream_of
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    Backup,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
)
from eagle_node.runtimes.toml_blocks import Block, quoted

_ALL = "*"
"""Stands for all registries without an entry of their own."""
_KEY = re.compile(r"""("[^"]*"|'[^']*'|[^-\s"'#&*!|>%@`{}\[\],?][^#]*?)[ ]*:(?:[ ]+(.*))?""")
_EMPTY_VALUES = ("", "{}", "[]", "~", "null")
_UNITS = "/etc/systemd/system"
_NO_FALLBACK = "disable-default-registry-endpoint"
"""With this option, a registry that has a mirror is never asked itself."""
_NO_FALLBACK_SETTING = re.compile(rf"""{_NO_FALLBACK}(?P<is_off>["']? *[:=] *["']?(?i:false))?""")
_CONFIG_SETTING = re.compile(r"""private-registry["':=\\\s]+(/[^"'\s]+)""")
"""The option that replaces ``registries.yaml``. A unit may have its value on the next line."""


def config(runtime: Runtime) -> str:
    """The path of ``registries.yaml``."""
    return f"/etc/rancher/{runtime}/registries.yaml"


def certs(runtime: Runtime) -> str:
    """The directory of the generated ``hosts.toml`` files."""
    return f"/var/lib/rancher/{runtime}/agent/etc/containerd/certs.d"


def own_configs(files: HostFiles, runtime: Runtime) -> list[str]:
    """The files with the runtime's own options, in the order in which it reads them."""
    first = f"/etc/rancher/{runtime}/config.yaml"
    return files.glob(first, f"{first}.d/*.y*ml")


def install(files: HostFiles, mirror: Mirror, runtime: Runtime, backup: Backup) -> InstallPlan:
    """The plan: `config` with the node as the first endpoint of the registries' mirrors.

    Registries of an earlier install stay. Raises `MirrorError` if the file cannot be edited.
    """
    path = config(runtime)
    base = toml_blocks.original(files, path)
    theirs = _mirrors(base)
    upstreams = _upstreams(files, runtime, mirror.url, base)
    current = _mirrors(files.read(path))
    earlier = [name for name in current if theirs.get(name) != current[name]]
    names = [*mirror.names([_ALL]), *earlier]
    if _ALL in names:  # it does not stand for registries that have settings of their own
        others = [*(each.name for each in upstreams), *theirs]
        names += [name for name in others if not is_host_local(name)]
    rewritten = [name for name in dict.fromkeys(names) if _is_rewritten(base, name)]
    notes = [_rewrite_note(name, runtime, theirs.get(name, ""), mirror.url) for name in rewritten]
    names = [name for name in dict.fromkeys(names) if name not in rewritten]
    chosen = [*mirror.registries, *(() if _ALL in earlier else earlier)]
    for upstream in upstreams:
        if upstream.unsupported and upstream.name in names and upstream.name not in chosen:
            names.remove(upstream.name)
            notes.append(containerd.bypass_note(upstream))
    if source := _file_without_fallback(files, runtime):
        names = []
        if not any(_has_url(each, mirror.url) for each in theirs.values()):
            notes.append(_no_fallback_note(source, runtime))
    other = _other_config(files, runtime)
    if other is not None and not _has_mirrors(files.read(other), names, mirror.url):
        notes.append(
            f"{runtime} reads {other}, and not {path}; move its settings there, remove "
            "private-registry from the runtime's options, and run this again"
        )
    if not upstreams and _has_settings(base, mirror.url):
        notes.append(
            f"the node does not know the mirrors and certificates in {path} yet: {runtime} has not "
            f"read that file; start {runtime}, then run: eagle-node mirror install"
        )
    after = _with_endpoint(base, names, mirror.url, path) if names else base
    return InstallPlan(
        changes=[toml_blocks.change(files, path, runtime, after)],
        notes=notes,
        upstreams=[each for each in upstreams if not _is_rewritten(base, each.name)],
    )


def logins(files: HostFiles, runtime: Runtime) -> list[str]:
    """The registries that have a login in `config`."""
    entries = _entries_below(files.read(config(runtime)), "configs")
    return [name for name, text in entries.items() if _has_key(text, "auth")]


def _upstreams(
    files: HostFiles, runtime: Runtime, url: str, base: bytes | None
) -> list[RuntimeRegistry]:
    """The settings in the generated files. ``url`` is the node's."""
    found = []
    for name, path in containerd.hosts_files(files, certs(runtime)):
        if name == ALL_OTHERS or containerd.is_registry(name):
            hosts = toml_blocks.parse(files.read(path), path)
            upstream = upstream_of(_ALL if name == ALL_OTHERS else name, hosts, path, node=url)
            found.append(_without_earlier_node(upstream, base or b""))
    return found


def _is_rewritten(content: bytes | None, name: str) -> bool:
    """Whether a ``rewrite`` would apply to the node as an endpoint of this registry.

    The node would ask the registry itself for the changed name, which may be another image.
    """
    mirrors = _mirrors(content)
    has_entry = name in mirrors or name in _entries_below(content, "configs")
    return _has_key(mirrors.get(name if has_entry else _ALL, ""), "rewrite")


def _rewrite_note(name: str, runtime: Runtime, entry: str, url: str) -> str:
    """``entry`` is the registry's, as the operator has written it."""
    pulls = f"pulls from {ALL_OTHERS if name == _ALL else name}"
    if _has_url(entry, url):
        return (
            f"{pulls} may get another image: {runtime} applies its rewrite to the node too; "
            f"remove {url} from that entry of {config(runtime)}"
        )
    return (
        f"{pulls} do not use the node: {runtime} would apply its rewrite to the node too; if that "
        "only adds a prefix, write the endpoint as https://HOST/v2/PREFIX instead"
    )


def _file_without_fallback(files: HostFiles, runtime: Runtime) -> str:
    """The file that sets `_NO_FALLBACK`; empty if none does. A unit's flag has the last word."""
    source = ""
    for path, text in _option_texts(files, runtime):
        for found in _NO_FALLBACK_SETTING.finditer(text):
            source = "" if found["is_off"] else path
    return source


def _other_config(files: HostFiles, runtime: Runtime) -> str | None:
    """The file that the runtime reads in place of `config`, if any."""
    texts = (text for _, text in _option_texts(files, runtime))
    paths = [path for text in texts for path in _CONFIG_SETTING.findall(text)]
    return printable(paths[-1]) if paths and paths[-1] != config(runtime) else None


def _option_texts(files: HostFiles, runtime: Runtime) -> Iterator[tuple[str, str]]:
    """Path and text, without comments, of the files with the runtime's options. The last counts."""
    unit = f"{_UNITS}/{runtime}*.service"
    for path in (*own_configs(files, runtime), *files.glob(unit, f"{unit}.d/*.conf")):
        with suppress(MirrorError):  # a plain user may not read it, but cannot install either
            lines = toml_blocks.split(files.read(path))
            yield path, "\n".join(line.partition("#")[0] for line in lines)


def _no_fallback_note(source: str, runtime: Runtime) -> str:
    return (
        f"{runtime} gets no mirror: with {_NO_FALLBACK} ({source}) it could not pull while the "
        "node is down, and the node would ask the registries themselves; if you accept both, add "
        f"the node to {config(runtime)} yourself"
    )


def _has_settings(content: bytes | None, url: str) -> bool:
    """Whether it has a certificate, or an endpoint besides the node at ``url``."""
    mirrors = (each for each in _mirrors(content).values() if not _has_url(each, url))
    has_mirror = any(_has_key(each, "endpoint") for each in mirrors)
    configs = _entries_below(content, "configs").values()
    return has_mirror or any(_has_key(each, "tls") for each in configs)


def _has_key(entry: str, key: str) -> bool:
    """Whether the text of an entry has this key, in any style, without an empty value behind it."""
    pattern = rf"""[\s{{,]["']?{key}["']? *:(?! *(?:{{}}|\[]|~|null))"""
    return re.search(pattern, re.sub(" #.*", "", entry)) is not None


def config_files(files: HostFiles, runtime: Runtime) -> list[str]:
    """The runtime's ``registries.yaml``, whether it exists or not."""
    return [config(runtime)]


def mirrored(files: HostFiles, url: str, runtime: Runtime) -> dict[str, str]:
    """The configuration file of each registry that is pulled from ``url``.

    That is ``registries.yaml`` or its replacement, or else a ``hosts.toml`` of its containerd.
    """
    path = _other_config(files, runtime) or config(runtime)
    names = [name for name, text in _mirrors(files.read(path)).items() if _has_url(text, url)]
    configured = {ALL_OTHERS if name == _ALL else name: path for name in names}
    return containerd.mirrored_below(files, url, certs(runtime)) | configured


def _without_earlier_node(upstream: RuntimeRegistry, theirs: bytes) -> RuntimeRegistry:
    """``upstream`` without the plain mirrors on this host that the operator's file does not name.

    The generated files keep the node's earlier address until the runtime restarts.
    """

    def is_left_over(mirror: RuntimeRegistry) -> bool:
        is_local = mirror.url.startswith("http:") and is_host_local(mirror.name)
        return is_local and mirror.name.encode() not in theirs

    return replace(upstream, mirrors=[each for each in upstream.mirrors if not is_left_over(each)])


def _has_mirrors(content: bytes | None, names: list[str], url: str) -> bool:
    """Whether there are ``names``, and this file of registries sends each of them to ``url``."""
    mirrors = _mirrors(content)
    entries = [mirrors.get(name, mirrors.get(_ALL, "")) for name in names]
    return bool(entries) and all(_has_url(each, url) for each in entries)


def _has_url(text: str, url: str) -> bool:
    return re.search(rf"{re.escape(url)}/?(?![\w./-])", text) is not None


class _Key(Struct):
    """A key of a mapping in YAML's block style, and the lines up to the next one."""

    name: str
    indent: str
    value: str
    """The value on the same line."""
    line: int
    stop: int


def _keys(lines: Sequence[str], parent: _Key | None = None) -> dict[str, _Key]:
    """The keys below ``parent``, or at the top. `ValueError`: they are not in block style."""
    if parent is not None and parent.value not in _EMPTY_VALUES:
        raise ValueError(parent.name)
    start, stop = (parent.line + 1, parent.stop) if parent else (0, len(lines))
    found: list[_Key] = []
    for number in range(start, stop):
        line = lines[number].rstrip()
        text = line.lstrip(" ")
        if not text or text.startswith("#") or (line == "---" and not found):
            continue
        indent = line.removesuffix(text)
        if found and (indent > found[0].indent or text.startswith("- ")):
            continue  # it belongs to the last key
        key = _KEY.fullmatch(text)
        if key is None or (found and indent != found[0].indent):
            raise ValueError(text)
        if found:
            found[-1].stop = number
        value = re.split("(?:^| )#", key[2] or "")[0].strip()
        found.append(_Key(printable(key[1].strip("\"'")), indent, value, number, stop))
    return {each.name: each for each in found}


def _mirrors(content: bytes | None) -> dict[str, str]:
    return _entries_below(content, "mirrors")


def _entries_below(content: bytes | None, top: str) -> dict[str, str]:
    """The text of each entry of the key ``top``, without comments; none if not in block style."""
    lines = [line for line in toml_blocks.split(content) if not line.lstrip().startswith("#")]
    try:
        entries = _keys(lines, replace(_keys(lines)[top], value=""))  # it may be an anchor
    except (KeyError, ValueError):
        return {}
    return {name: "".join(lines[key.line : key.stop]).rstrip() for name, key in entries.items()}


def _with_endpoint(content: bytes | None, names: Sequence[str], url: str, path: str) -> bytes:
    """``content`` with ``url`` as the first endpoint of the mirrors of ``names``."""
    lines = toml_blocks.split(content)
    whole = ["mirrors:", *(f"  {line}" for line in _entries(names, url))]
    try:
        if content is None or (mirrors := _keys(lines).get("mirrors")) is None:
            return toml_blocks.appended(content, whole)
        blocks = list(_blocks(lines, mirrors, names, url))
    except ValueError:
        raise MirrorError(
            f"{path}: its mirrors are not written with one key in each line, so the node cannot "
            "be added; write them like this, their own endpoints after it, and run this again:"
            + "".join(f"\n  {line}" for line in whole)
        ) from None
    for block in sorted(blocks, key=lambda each: (each.line, each.replaces), reverse=True):
        content = toml_blocks.inserted(content, block)
    return content


def _blocks(lines: Sequence[str], mirrors: _Key, names: Sequence[str], url: str) -> Iterator[Block]:
    entries = _keys(lines, mirrors)
    if new := [name for name in names if name not in entries]:
        body = [line for name in new for line in _new_entry(lines, entries.get(_ALL), name, url)]
        # A copy goes right before its original: an alias in it must follow its anchor.
        following = {_ALL: entries[_ALL]} if _ALL in entries else entries
        yield _below(mirrors, following, body)
    for entry in (entries[name] for name in names if name in entries):
        if not _has_url("".join(lines[entry.line : entry.stop]), url):
            yield _endpoint(lines, entry, url)


def _new_entry(lines: Sequence[str], for_all: _Key | None, name: str, url: str) -> list[str]:
    """The entry of a registry that has none. It hides the entry ``for_all``, so it copies that."""
    if for_all is None:
        return _entries([name], url)
    configs = _keys(lines).get("configs")
    if configs is not None and name in _keys(lines, replace(configs, value="")):
        return _entries([name], url)  # these settings have hidden it before
    content = "".join(lines).encode(errors="surrogateescape")
    if not _has_url(_mirrors(content)[_ALL], url):
        content = toml_blocks.inserted(content, _endpoint(lines, for_all, url))
    _, *settings = _mirrors(content)[_ALL].splitlines()
    return [f"{quoted(name)}:", *(line.removeprefix(for_all.indent) for line in settings)]


def _endpoint(lines: Sequence[str], entry: _Key, url: str) -> Block:
    """The block that makes ``url`` the first endpoint of a registry."""
    settings = _keys(lines, entry)
    if "<<" in settings:  # a merge may bring endpoints or a rewrite
        raise ValueError(entry.name)
    if (endpoint := settings.get("endpoint")) is None:
        return _below(entry, settings, ["endpoint:", f"  - {quoted(url)}"])
    if endpoint.value.startswith("&") and _has_key("".join(lines), "rewrite"):
        raise ValueError(endpoint.value)  # an alias could bring the node to that entry
    if endpoint.value.startswith("["):
        before, _, after = lines[endpoint.line].rstrip("\r\n").partition("[")
        return Block(endpoint.line, [f"{before}[{quoted(url)}, {after.lstrip()}"], replaces=True)
    for number in range(endpoint.line + 1, endpoint.stop):
        indent, dash, _ = lines[number].partition("- ")
        if dash and not indent.strip():
            return Block(number, [f"{indent}- {quoted(url)}"])
    if endpoint.value not in _EMPTY_VALUES:
        raise ValueError(endpoint.value)
    return _below(endpoint, {}, [f"- {quoted(url)}"])


def _below(key: _Key, children: Mapping[str, _Key], body: Sequence[str]) -> Block:
    """A block that inserts ``body`` below ``key``, before these ``children``."""
    first = next(iter(children.values()), None)
    body = [(first.indent if first else f"{key.indent}  ") + line for line in body]
    if key.value:  # an empty mapping or list
        return Block(key.line, [f"{key.indent}{quoted(key.name)}:", *body], replaces=True)
    return Block(first.line if first else key.line + 1, body)


def _entries(names: Sequence[str], url: str) -> list[str]:
    """Mirrors with the node alone."""
    endpoint = ("  endpoint:", f"    - {quoted(url)}")
    return [line for name in names for line in (f"{quoted(name)}:", *endpoint)]
