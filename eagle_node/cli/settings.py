"""``config`` shows, checks and sets the configuration of this host and of its cluster."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tomllib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from msgspec import Struct

from eagle_node.app.reload import REBUILT, RELOADABLE, check_usable, differences
from eagle_node.cli import service
from eagle_node.cli.cluster_settings import change_shared, require_member
from eagle_node.cli.config_files import SET_FILE, ConfigFiles, masked
from eagle_node.cli.mirror import print_moved_proxy
from eagle_node.cli.node_api import own_client, running_node, signal_node
from eagle_node.cli.output import print_json
from eagle_node.cluster.virtual_ip import find_interface
from eagle_node.common.errors import StartError, Unavailable, UsageError
from eagle_node.common.text import format_size
from eagle_node.config.config import OPTIONS, Config, Option
from eagle_node.config.edit import toml_value
from eagle_node.config.load import (
    CLUSTER,
    SERVICE_FILE,
    TABLE_OPTIONS,
    Layer,
    deciding_layers,
    parse_toml,
    parse_value,
    read_file,
    with_full_paths,
)
from eagle_node.config.shared import (
    FILE_NAME,
    SharedSettings,
    certificate_name,
    tables_in,
)
from eagle_node.config.values import PATH, did_you_mean
from eagle_node.security.cluster_key import SERVICE_USER, load_key_file
from eagle_node.security.trust import GET_A_KEY

_NEEDS_ROOT = "The settings of the cluster are not shown: that needs root (sudo)."
_SWITCH_KEYS = ("plain-http-storage",)
_LIST_KEYS = ("include", "exclude", "mirror", "docker-config")


def config(arguments: argparse.Namespace) -> None:
    """Run an action of ``config``. Raises `UsageError` for an invalid file, key or value."""
    files = ConfigFiles(arguments.config)
    action = arguments.action or "show"
    if action in ("show", "check") and files.has_changes:
        if files.path != SERVICE_FILE:
            raise UsageError(f"there is no configuration file {files.path}")
        files = ConfigFiles(os.devnull)
    if action == "show":
        _show(arguments, files)
    elif action == "check":
        _check(files)
    elif arguments.cluster:
        _set_for_cluster(arguments, files)
    else:
        _set_for_host(arguments)


# show and check


class _Shown(Struct, frozen=True):
    """The value of an option."""

    value: Any
    """As in TOML; None: it has none."""
    sources: list[str]
    """The weakest first; empty for a default."""
    overridden: list[str]


def _show(arguments: argparse.Namespace, files: ConfigFiles) -> None:
    """The text is a valid configuration file, but for masked passwords."""
    loaded = files.load()
    layers = [with_full_paths(each, loaded.data_dir) for each in files.layers()]
    if arguments.cluster:
        layers = [layer for layer in layers if layer.source == CLUSTER]
    names = [_option(arguments.key).name] if arguments.key else list(OPTIONS)
    rows = {name: _shown(OPTIONS[name], layers) for name in names}
    if not (arguments.all or arguments.key):
        rows = {name: row for name, row in rows.items() if row.sources}
    is_partial = _are_shared_settings_closed(loaded)
    if arguments.json:
        print_json(rows)
        if is_partial:
            print(_NEEDS_ROOT, file=sys.stderr)
        return
    for name, row in rows.items():
        line = f"# {name} is not set" if row.value is None else f"{name} = {toml_value(row.value)}"
        source = " and ".join(row.sources) or "default"
        hidden = f"; overrides {' and '.join(row.overridden)}" if row.overridden else ""
        print(f"{line:<40}  # {source}{hidden}")
    if is_partial:
        print(f"# {_NEEDS_ROOT}")
    elif others := len(names) - len(rows):
        print(f"# {others} more options are not set; --all shows their defaults.")


def _are_shared_settings_closed(loaded: Config) -> bool:
    """The key counts too, because the default data directory of a user is not the node's."""
    if loaded.cluster_key_file is None:
        return False
    for path in (loaded.cluster_key_file, loaded.data_dir / FILE_NAME):
        try:
            path.open("rb").close()
        except OSError as error:
            if isinstance(error, PermissionError):
                return True
    return False


def _shown(option: Option, layers: Sequence[Layer]) -> _Shown:
    name = option.name
    deciding = deciding_layers(layers, name)
    if not deciding:
        return _Shown(_typed(option, option.default) if option.default else None, [], [])
    value = deciding[-1].written[name]
    if name in TABLE_OPTIONS:
        value = _merged_entries(name, deciding)
    others = [each for each in layers if name in each.values and each not in deciding]
    return _Shown(
        masked(value, name),
        [each.place_of(name) for each in deciding],
        [each.place_of(name) for each in others],
    )


def _merged_entries(name: str, layers: Sequence[Layer]) -> list[Any]:
    merged: list[Any] = []
    for layer in layers:
        entries = _as_list(layer.written[name])
        if name == "registry":
            earlier = {_name_of(each): each for each in merged}
            entries = [earlier.get(_name_of(each), {}) | each for each in entries]
        merged = [*_without(merged, list(map(_name_of, entries))), *entries]
    return merged


def _check(files: ConfigFiles) -> None:
    loaded = files.load()
    check_usable(loaded)
    _require_files(_needed_files(loaded))
    if loaded.cluster_key_file is not None and os.access(loaded.cluster_key_file, os.R_OK):
        load_key_file(loaded.cluster_key_file)
    _check_vip(loaded)
    sources = [layer.source for layer in files.layers() if layer.values]
    print(f"the configuration is valid: {', '.join(sources) or 'nothing is set'}")


def _check_vip(loaded: Config) -> None:
    if loaded.vip is None:
        return
    try:
        asyncio.run(find_interface(loaded.vip))
    except StartError as error:
        raise UsageError(str(error)) from error


def _needed_files(loaded: Config) -> set[Path]:
    """The keys, tokens and certificates that the configuration names."""
    named = [loaded.cluster_key_file, loaded.api_token_file, loaded.webhook_token_file]
    for registry in (*loaded.registry, loaded.other_registries):
        for server in (registry, *registry.mirror):
            named += [server.ca_file, server.client_cert_file, server.client_key_file]
    return set(filter(None, named))


def _require_files(paths: set[Path]) -> None:
    for path in sorted(paths):
        try:
            path.stat()
            is_closed = service.is_closed_to_service(path)
        except FileNotFoundError:
            raise UsageError(f"the configuration names {path}, which does not exist") from None
        except OSError:  # it is closed to this user
            continue
        if is_closed:
            raise UsageError(f"the service cannot read {path}; run: chown {SERVICE_USER} {path}")


# set and unset


class _HostChange(Struct, frozen=True):
    """A valid change of this host's options, which is planned in ``files``."""

    files: ConfigFiles
    options: dict[str, Any]
    before: Config | None
    """None if the configuration was invalid."""
    after: Config


def _plan_for_host(arguments: argparse.Namespace, read: Callable[[Path], str]) -> _HostChange:
    files = ConfigFiles(arguments.config)
    before = None
    with suppress(UsageError):  # the change may be the repair
        before = files.load()
    changes = _changes(arguments, files.options_in(SET_FILE), read)
    files.plan(SET_FILE, changes)
    after = files.load()
    check_usable(after)
    if arguments.action == "set":
        _require_files(_needed_files(after) - _needed_files(before or Config()))
        if "vip" in changes:
            _check_vip(after)
    return _HostChange(files, changes, before, after)


def _set_for_host(arguments: argparse.Namespace) -> None:
    """A dry run comes before the lock: it may wait for a pipe, and a refusal creates nothing."""
    read_once = cache(read_file)
    dry_run = _plan_for_host(arguments, read_once)
    if dry_run.before is not None and dry_run.before.cache_size != dry_run.after.cache_size:
        asyncio.run(_require_room_for_pins(dry_run.after))
    with dry_run.files.locked():
        change = _plan_for_host(arguments, read_once)
        files = change.files
        has_changes = files.has_changes
        files.write()
    _print_result(files, change.options, str(files.drop_in(SET_FILE)), has_changed=has_changes)
    before = change.before
    after = change.after
    changed = differences(before, after) if before else list(change.options)
    # Also without a change, because the node may have refused the value the last time.
    if signal_node((before or after).data_dir, signal.SIGHUP) and changed:
        _print_activation(changed)
    if before and "proxy-listen" in changed:
        print_moved_proxy(before, after)


async def _require_room_for_pins(loaded: Config) -> None:
    """Raise `UsageError` for a ``cache-size`` that the running node would refuse."""
    if not loaded.cache_size or running_node(loaded.data_dir) is None:
        return
    with suppress(Unavailable):
        async with own_client(loaded) as api:
            pinned = (await api.status()).cache.pinned_bytes
        if pinned > loaded.cache_size:
            raise UsageError(
                f"cache-size must be at least {format_size(pinned)}, which pinned blobs hold; "
                "eagle-node images lists what can be unpinned or removed"
            )


def _set_for_cluster(arguments: argparse.Namespace, files: ConfigFiles) -> None:
    loaded = files.load()
    if loaded.cluster_key_file is None:
        raise UsageError(f"settings of the cluster need a cluster key; {GET_A_KEY}")
    if not loaded.in_cluster:
        raise UsageError("nodes with static roles share no settings; leave out --cluster")
    if os.geteuid() != 0 and not os.access(loaded.data_dir, os.W_OK):
        raise UsageError(f"cannot write in {loaded.data_dir}; run this as root")
    require_member(loaded)
    if running_node(loaded.data_dir) is None:
        raise Unavailable("this host's node does not run; start it, or run this on another host")
    changes: dict[str, Any] = {}
    read_once = cache(read_file)  # a file may be a pipe

    def change(settings: SharedSettings) -> SharedSettings:
        nonlocal changes
        changes = _changes(arguments, settings.options, read_once)
        certificates = _embed_certificates(changes, settings, read_once)
        options = {k: v for k, v in (settings.options | changes).items() if v is not None}
        new = settings.changed(options=options, certificates=certificates)
        for name, value in changes.items():
            if value is not None:
                new.check_option(name, value)
        files.shared = new
        check_usable(files.load())
        return new

    has_changed = asyncio.run(change_shared(loaded, change))
    _print_result(files, changes, CLUSTER, has_changed=has_changed)
    if has_changed:
        print("each member applies this by itself; hosts that join later get it too")


def _changes(
    arguments: argparse.Namespace, current: Mapping[str, Any], read: Callable[[Path], str]
) -> dict[str, Any]:
    """The TOML values that the command gives options; None removes one. They are valid."""
    if arguments.action == "unset":
        return _unset(_option(arguments.key), arguments.values, current)
    if arguments.source is not None:
        if arguments.key is not None:
            raise UsageError("--from takes the place of KEY and VALUE")
        path = Path(arguments.source)
        return dict.fromkeys(current) | _parse_options(read(path), path)
    if not arguments.values:
        raise UsageError("KEY and VALUE are missing; see eagle-node config set --help")
    option = _option(arguments.key)
    name = option.name
    words = arguments.values
    value: object
    if name == "registry":
        value = _with_table(current.get(name, []), words)
    elif len(words) > 1 and not option.many:
        raise UsageError(f"{name} takes one value")
    else:
        typed = [_typed(option, word) for word in words]
        value = typed if option.many else typed[0]
    if name == "keep":
        entries = _as_list(current.get(name, []))
        value = [*entries, *_without(words, list(map(_name_of, entries)))]
    _validate(name, value)
    return {name: value}


def _unset(option: Option, names: Sequence[str], current: Mapping[str, Any]) -> dict[str, Any]:
    if not names:
        return {option.name: None}
    if not option.many:
        raise UsageError(f"{option.name} is no list; leave out {names[0]}")
    return {option.name: _without(current.get(option.name, []), names) or None}


def _without(entries: Any, names: Sequence[str]) -> list[Any]:
    return [each for each in _as_list(entries) if _name_of(each) not in names]


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _name_of(entry: Any) -> str:
    return str(entry.get("name") if isinstance(entry, dict) else entry)


def _option(name: str) -> Option:
    if name not in OPTIONS:
        raise UsageError(f"there is no option {name}{did_you_mean(name, OPTIONS)}")
    return OPTIONS[name]


def _typed(option: Option, text: str) -> object:
    """The TOML value of a text in the syntax of flags. A path becomes absolute."""
    parsed = parse_value(option.kind.parse, text, option.name)
    if isinstance(parsed, Path):
        return str(parsed.absolute())
    return text if str in option.kind.toml else parsed


def _with_table(tables: Sequence[dict[str, Any]], words: Sequence[str]) -> list[dict[str, Any]]:
    """``tables`` after ``NAME[=URL] [KEY=VALUE …]``. An empty value removes its key."""
    name, _, url = words[0].partition("=")
    given: dict[str, Any] = {"name": name.lower()} | ({"url": url} if url else {})
    for word in words[1:]:
        key, separator, text = word.partition("=")
        if not separator:
            raise UsageError(f"registry {name}: {word!r} is not KEY=VALUE, like ca-file=ca.pem")
        if not text:
            given[key] = None
        elif key in _LIST_KEYS:
            given[key] = [*(given.get(key) or ()), {"url": text} if key == "mirror" else text]
        elif key in _SWITCH_KEYS:
            given[key] = {"true": True, "false": False}.get(text, text)
        else:
            given[key] = os.path.abspath(text) if key.endswith("-file") else text
    by_name = {_name_of(each): each for each in tables}
    table = by_name.get(given["name"], {}) | given
    by_name[given["name"]] = {key: value for key, value in table.items() if value is not None}
    return list(by_name.values())


def _validate(name: str, value: object) -> None:
    place = Path("the command")
    try:
        parse_toml(f"{name} = {toml_value(value)}", place)
    except UsageError as error:
        raise UsageError(str(error).partition(": ")[2]) from None


def _parse_options(text: str, path: Path) -> dict[str, Any]:
    """The options in the text of a file, with absolute paths."""
    parsed = parse_toml(text, path.absolute())
    options = tomllib.loads(text)

    def absolute(value: str | list[str]) -> object:
        if isinstance(value, list):
            return list(map(absolute, value))
        return str(path.absolute().parent / value)

    for name, value in options.items():
        if isinstance(parsed[name], Path):
            options[name] = str(parsed[name])
        elif OPTIONS[name].kind is PATH:
            options[name] = absolute(value)
        for table in tables_in(value):
            files = [key for key in table if key.endswith("-file") or key == "docker-config"]
            table.update({key: absolute(table[key]) for key in files})
    return options


def _embed_certificates(
    changes: dict[str, Any], settings: SharedSettings, read: Callable[[Path], str]
) -> tuple[str, ...]:
    """Replace each ``ca-file`` in ``changes`` by a certificate of the cluster, and return all."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    certificates = list(settings.certificates)
    for table in tables_in(list(changes.values())):
        if not os.path.isabs(path := table.get("ca-file", "")):
            continue
        name = os.path.basename(path)
        if not os.path.exists(path) and name in map(certificate_name, certificates):
            table["ca-file"] = name  # as ``config show`` has printed it
            continue
        try:  # only certificates travel, even if the file has a key too
            found = x509.load_pem_x509_certificates(read(Path(path)).encode())
        except ValueError:
            raise UsageError(f"ca-file: {path} holds no PEM certificate") from None
        pem = b"".join(each.public_bytes(Encoding.PEM) for each in found).decode()
        certificates.append(pem)
        table["ca-file"] = certificate_name(pem)
    return tuple(dict.fromkeys(certificates))


def _print_result(
    files: ConfigFiles, changes: Mapping[str, Any], source: str, *, has_changed: bool
) -> None:
    """Also name the places that decide instead of ``source``."""
    if not has_changed:
        print("nothing has changed")
    layers = files.layers()
    for name, value in changes.items():
        if has_changed:
            shown = "is not set" if value is None else f"= {toml_value(masked(value, name))}"
            print(f"{name} {shown}{' for all hosts' if source == CLUSTER else ''}")
        deciding = deciding_layers(layers, name)
        is_merged = value is not None and name in TABLE_OPTIONS
        if deciding and deciding[-1].source != source and not is_merged:
            print(f"note: on this host, {name} is set by {deciding[-1].place_of(name)}")
        if name == "registry":
            for table in value or ():
                _print_overridden_keys(table, deciding)


def _print_overridden_keys(table: Mapping[str, Any], layers: Sequence[Layer]) -> None:
    """Name the keys of a registry's table to which the last of ``layers`` gives another value."""
    name = _name_of(table)
    deciding = {
        key: (value, layer)
        for layer in layers
        for each in layer.written["registry"]
        if _name_of(each) == name
        for key, value in each.items()
    }
    for key, (value, layer) in deciding.items():
        if key in table and table[key] != value:
            print(f"note: on this host, {key} of registry {name} is set by {layer.source}")


def _print_activation(changed: Sequence[str]) -> None:
    if pending := [name for name in changed if name not in (*RELOADABLE, *REBUILT)]:
        print(f"a restart is needed for {', '.join(pending)}: systemctl restart eagle-node")
    elif set(changed) <= set(RELOADABLE):
        print("the node applies this now")
    else:
        print("the node applies this as soon as no pull runs; eagle-node status says if it cannot")
