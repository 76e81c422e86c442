"""k3s and RKE2: ``mirrors`` in ``registries.yaml``, from which they make containerd's files. No IO.

Both regenerate containerd's ``config.toml`` and ``hosts.toml`` at each start (k3s,
pkg/agent/containerd), so those files cannot be edited.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.net import is_host_local
from eagle_node.runtimes import containerd, toml_blocks
from eagle_node.runtimes.containerd import registry_of
from eagle_node.runtimes.node_tables import is_registry, quoted, upstream_of
from eagle_node.runtimes.system_files import (
    Change,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
)
from eagle_node.runtimes.toml_blocks import Block

SOCKET = "/run/k3s/containerd/containerd.sock"
"""The socket of the embedded containerd."""
RESTART = {
    Runtime.K3S: "systemctl restart k3s   # on agents: k3s-agent",
    Runtime.RKE2: "systemctl restart rke2-server   # on agents: rke2-agent",
}
ALL = "*"
"""Stands for all registries without an entry of their own."""
_KEY = re.compile(r"""("[^"]*"|'[^']*'|[^-\s"'#&*!|>%@`{}\[\],?][^#]*?)[ ]*:(?:[ ]+(.*))?""")
_EMPTY_VALUES = ("", "{}", "[]", "~", "null")


def config(runtime: Runtime) -> str:
    """The path of ``registries.yaml``."""
    return f"/etc/rancher/{runtime}/registries.yaml"


def certs(runtime: Runtime) -> str:
    """The directory of the generated ``hosts.toml`` files."""
    return f"/var/lib/rancher/{runtime}/agent/etc/containerd/certs.d"


def install(files: HostFiles, mirror: Mirror, runtime: Runtime) -> InstallPlan:
    """The plan: `config` with the node as the first endpoint of the registries' mirrors.

    Registries of an earlier install stay. Raises `MirrorError` if the file cannot be edited.
    """
    path = config(runtime)
    current = files.read(path)
    base = None if current is None else toml_blocks.stripped(current, path)
    upstreams = list(_upstreams(files, mirror, runtime))
    names = [*(mirror.registries or (ALL,)), *_installed_registries(current, base)]
    text = (base or b"").decode("utf-8", "replace")
    if ALL in names:  # it does not stand for registries that have settings of their own
        others = [*(each.name for each in upstreams), *(_mirrors(text) or ())]
        names += [name for name in others if not is_host_local(name)]
    names = list(dict.fromkeys(names))
    if base is None:
        after = toml_blocks.new_file(["mirrors:", *_entries_of(names, mirror.url, "  ")])
    else:
        after = _with_endpoint(text, names, mirror.url, path).encode()
    change = Change(path=path, runtime=runtime, current=current, without_ours=base, after=after)
    return InstallPlan(
        changes=(change,),
        activations={runtime: RESTART[runtime]} if change.is_needed else {},
        upstreams=tuple(upstreams),
    )


def mirrored(files: HostFiles, mirror: Mirror, runtime: Runtime) -> Mapping[str, str]:
    """The configuration file of each mirrored registry, including `ALL`."""
    path = config(runtime)
    entries = _mirrors((files.read(path) or b"").decode("utf-8", "replace")) or {}
    found = {name: path for name, text in entries.items() if _has_url(text, mirror.url)}
    for path in files.glob(f"{certs(runtime)}/*/hosts.toml"):
        if containerd.has_host(files.read(path) or b"", mirror.url, path):
            name = path.split("/")[-2]
            found.setdefault(ALL if name == "_default" else registry_of(name), path)
    return found


def _installed_registries(current: bytes | None, base: bytes | None) -> Sequence[str]:
    """Registries whose mirrors an earlier install has changed."""
    now, before = (
        _mirrors((text or b"").decode("utf-8", "replace")) or {} for text in (current, base)
    )
    return [name for name, text in now.items() if before.get(name) != text]


def _has_url(text: str, url: str) -> bool:
    return re.search(rf"{re.escape(url)}/?(?![\w./-])", text) is not None


def _upstreams(files: HostFiles, mirror: Mirror, runtime: Runtime) -> Iterator[RuntimeRegistry]:
    """Registry settings, read from the generated ``hosts.toml`` files."""
    for path in files.glob(f"{certs(runtime)}/*/hosts.toml"):
        name = registry_of(path.split("/")[-2])
        if is_registry(name):
            document = toml_blocks.parse(files.read(path) or b"", path)
            yield upstream_of(name, document, path, node=mirror.url)


class _Key(Struct, frozen=True, kw_only=True):
    """A key of a mapping in YAML's block style, and the lines up to the next one."""

    name: str
    indent: str
    value: str
    """The value on the same line."""
    line: int
    stop: int


def _keys(lines: Sequence[str], start: int, stop: int) -> Sequence[_Key] | None:
    """The keys of the mapping in ``lines[start:stop]``; None if it is not in block style."""
    found: list[_Key] = []
    for number in range(start, stop):
        line = lines[number].rstrip()
        text = line.lstrip(" ")
        if not text or text.startswith("#") or (line == "---" and not found):
            continue
        indent = line[: len(line) - len(text)]
        if found and (indent > found[0].indent or text.startswith("- ")):
            continue  # it belongs to the last key
        key = _KEY.fullmatch(text)
        if key is None or (found and indent != found[0].indent):
            return None
        value = (key[2] or "").partition(" #")[0].strip()
        name = key[1].strip("\"'")
        found.append(_Key(name=name, indent=indent, value=value, line=number, stop=stop))
        if len(found) > 1:
            found[-2] = replace(found[-2], stop=number)
    return found


def _mirrors(text: str) -> Mapping[str, str] | None:
    """The text of each ``mirrors`` entry without comments; None if not in block style."""
    lines = toml_blocks.split(text)
    keys = _keys(lines, 0, len(lines)) or ()
    mirrors = next((key for key in keys if key.name == "mirrors"), None)
    entries = _keys(lines, mirrors.line + 1, mirrors.stop) if mirrors else ()
    if entries is None:
        return None
    return {
        each.name: "".join(
            line for line in lines[each.line : each.stop] if not line.lstrip().startswith("#")
        ).rstrip()
        for each in entries
    }


def _with_endpoint(text: str, names: Sequence[str], url: str, path: str) -> str:
    """``text`` with ``url`` as the first endpoint of the mirrors of ``names``."""
    lines = toml_blocks.split(text)
    blocks = _blocks(lines, names, url)
    if blocks is None:
        example = "\n  ".join(["mirrors:", *_entries_of(names, url, "  ")])
        raise MirrorError(
            f"{path}: its mirrors are not written with one key in each line, so the node cannot "
            f"be added; write them like this, their own endpoints after it, and run this again:\n"
            f"  {example}"
        )
    for block in sorted(blocks, key=lambda each: (each.line, each.replaces), reverse=True):
        text = toml_blocks.inserted(text, block)
    return text


def _blocks(lines: Sequence[str], names: Sequence[str], url: str) -> list[Block] | None:
    """The blocks to add to ``lines``; None if they are not in block style."""
    keys = _keys(lines, 0, len(lines))
    if keys is None:
        return None
    mirrors = next((key for key in keys if key.name == "mirrors"), None)
    if mirrors is None:
        return [Block(line=len(lines), body=["mirrors:", *_entries_of(names, url, "  ")])]
    entries = _keys(lines, mirrors.line + 1, mirrors.stop)
    if entries is None or (mirrors.value not in _EMPTY_VALUES):
        return None
    existing = {each.name: each for each in entries}
    new = [name for name in names if name not in existing]
    blocks = [_below(mirrors, entries, _entries_of(new, url, ""))] if new else []
    for name in names:
        if name not in existing or _has_url(
            "".join(lines[existing[name].line : existing[name].stop]), url
        ):
            continue
        block = _endpoint(lines, existing[name], url)
        if block is None:
            return None
        blocks.append(block)
    return blocks


def _endpoint(lines: Sequence[str], entry: _Key, url: str) -> Block | None:
    """The block that makes ``url`` the first endpoint of a registry."""
    settings = _keys(lines, entry.line + 1, entry.stop)
    if settings is None or entry.value not in _EMPTY_VALUES:
        return None
    endpoint = next((key for key in settings if key.name == "endpoint"), None)
    if endpoint is None:
        return _below(entry, settings, ["endpoint:", f"  - {quoted(url)}"])
    if endpoint.value.startswith("["):
        before, _, after = lines[endpoint.line].rstrip("\r\n").partition("[")
        body = [f"{before}[{quoted(url)}, {after.lstrip()}"]
        return Block(line=endpoint.line, body=body, replaces=True)
    for number in range(endpoint.line + 1, endpoint.stop):
        indent, dash, _ = lines[number].partition("- ")
        if dash and not indent.strip():
            return Block(line=number, body=[f"{indent}- {quoted(url)}"])
    if endpoint.value not in _EMPTY_VALUES:
        return None
    return _below(endpoint, (), [f"- {quoted(url)}"])


def _below(key: _Key, children: Sequence[_Key], body: Sequence[str]) -> Block:
    """A block that inserts ``body`` as the first children of ``key``."""
    indent = children[0].indent if children else f"{key.indent}  "
    body = [indent + line for line in body]
    if key.value:  # an empty mapping or list
        return Block(line=key.line, body=[f"{key.indent}{quoted(key.name)}:", *body], replaces=True)
    return Block(line=children[0].line if children else key.line + 1, body=body)


def _entries_of(names: Sequence[str], url: str, indent: str) -> Sequence[str]:
    """Mirrors with the node alone."""
    return [
        f"{indent}{line}"
        for name in names
        for line in (f"{quoted(name)}:", "  endpoint:", f"    - {quoted(url)}")
    ]
