"""Loads and validates the configuration.

Precedence: flag, ``EAGLE_NODE_…`` variable, the files of ``conf.d`` (the last name first), the
file, the cluster's settings, standard variable (``HTTPS_PROXY`` …), default. Lists from different
sources are not merged, except ``registry`` and ``keep``: see `deciding_layers`.
"""

from __future__ import annotations

import os
import re
import socket
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from msgspec import Struct, structs

from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address
from eagle_node.config import values
from eagle_node.config.config import ENVIRONMENT_PREFIX, OPTIONS, REPLACED_OPTIONS, Config, Option
from eagle_node.config.shared import FILE_NAME, SharedSettings, read_settings
from eagle_node.config.values import (
    ALL_OTHER_REGISTRIES,
    KeepEntry,
    RegistryConfig,
    Role,
    ValueType,
    did_you_mean,
)

FILE_VARIABLE = f"{ENVIRONMENT_PREFIX}CONFIG"
"""Names the configuration file when ``--config`` does not."""
SERVICE_FILE = Path("/etc/eagle-node/config.toml")
"""The configuration file of the packaged systemd service."""
DROP_INS = "conf.d"
"""The directory beside a configuration file whose ``*.toml`` files override it."""
CLUSTER = "the cluster"
"""The source of the cluster's settings."""
TABLE_OPTIONS = ("registry", "keep")
"""Their entries have names, and may be tables."""
_STANDARD_VARIABLES = {
    "https-proxy": ("HTTPS_PROXY", "https_proxy"),
    "http-proxy": ("HTTP_PROXY", "http_proxy"),
    "no-proxy": ("NO_PROXY", "no_proxy"),
}
"""Those of curl and Go. The last non-empty one wins."""
_OTLP_VARIABLES = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
"""The first non-empty one wins."""
_SERVER_KEYS = {
    "url": values.REGISTRY_URL,
    **dict.fromkeys(("ca-file", "client-cert-file", "client-key-file"), values.PATH),
    "proxy": values.PROXY_URL,
    "plain-http-storage": values.SWITCH,
}
_MIRROR_KEYS = {**_SERVER_KEYS, "resolves-tags": values.SWITCH}
_RULE_KEYS = dict.fromkeys(("include", "exclude"), values.REPOSITORIES)
"""These take several values."""
_REGISTRY_KEYS = {"name": values.REGISTRY_NAME, **_SERVER_KEYS, **_RULE_KEYS}
_KEEP_KEYS = {
    "name": values.KEEP,
    "docker-config": values.PATH,
    "include": values.NAME,
    "token-file": values.PATH,
}
_KEEP_LISTS = ("docker-config", "include")
"""The keys of `_KEEP_KEYS` that take several values."""
_BASE_ROLES = frozenset({Role.PROXY, Role.PEER})


class Layer(Struct, frozen=True):
    """The options of one source."""

    source: str
    """A file, a flag, a variable, or `CLUSTER`."""
    values: Mapping[str, Any]
    written: Mapping[str, Any]
    """The same as TOML values, or as the texts of a flag."""
    text: str | None = None
    """The content, if the source is a file."""

    def place_of(self, name: str) -> str:
        """Where the option is set; in a file with the line."""
        return self.source if self.text is None else _location(self.text, Path(self.source), name)


def load(
    flags: Mapping[str, Sequence[str]],
    *,
    file: str | None,
    environment: Mapping[str, str],
    texts: Mapping[Path, str] | None = None,
    shared: SharedSettings | None = None,
) -> Config:
    """Load and validate the configuration. Raises `UsageError`.

    ``flags`` holds the texts of the command line by option name, ``file`` is ``--config``.
    ``texts`` stand in for the content of files, and ``shared`` for the cluster's settings.
    """
    layers = read_layers(flags, file=file, environment=environment, texts=texts, shared=shared)
    settings: dict[str, Any] = _host_defaults(environment)
    for name in {name for layer in layers for name in layer.values}:
        settings[name] = _merged(name, deciding_layers(layers, name))
    fields = {name.replace("-", "_"): value for name, value in settings.items()}
    for name, value in fields.items():
        if isinstance(value, values.Percentage):
            fields[name] = disk_bytes(value, settings["data-dir"])
    if all(each.source in _OTLP_VARIABLES for each in deciding_layers(layers, "otlp-endpoint")):
        fields["otlp_variable"] = _otlp_variable(environment)
    config = Config(**fields)
    _check_options(config)
    return _with_roles(_with_other_registries(config))


def read_layers(
    flags: Mapping[str, Sequence[str]],
    *,
    file: str | None,
    environment: Mapping[str, str],
    texts: Mapping[Path, str] | None = None,
    shared: SharedSettings | None = None,
) -> list[Layer]:
    """The sources of `load`, the weakest first. The cluster's settings need a cluster key."""
    file = file or environment.get(FILE_VARIABLE)
    texts = texts or {}
    paths = files_of(Path(file), texts) if file else []
    own = [_from_file(path, texts.get(path)) for path in paths]
    own += _from_variables({name: [each.variable] for name, each in OPTIONS.items()}, environment)
    own += [_from_texts(name, given, f"--{name}") for name, given in flags.items()]
    settings = _host_defaults(environment)
    for layer in own:
        settings.update(layer.values)
    layers = _from_variables(_STANDARD_VARIABLES, environment)
    if variable := _otlp_variable(environment):
        with suppress(UsageError):  # it may be meant for other programs; the node warns of it
            layers += _from_variables({"otlp-endpoint": [variable]}, environment)
    if "cluster-key-file" in settings:
        data_dir = settings["data-dir"]
        layers.append(_from_cluster(shared or read_settings(data_dir), data_dir))
    return [*layers, *own]


def _otlp_variable(environment: Mapping[str, str]) -> str:
    """The variable that names a collector for traces. One may be there for metrics alone."""
    exporters = (environment.get("OTEL_TRACES_EXPORTER") or "otlp").lower()
    is_disabled = environment.get("OTEL_SDK_DISABLED", "").lower() == "true"
    if is_disabled or "otlp" not in exporters:
        return ""
    return next((name for name in _OTLP_VARIABLES if environment.get(name, "").strip()), "")


def files_of(path: Path, planned: Iterable[Path] = ()) -> list[Path]:
    """A configuration file, then its drop-ins by name, with those among ``planned``.

    Raises `UsageError` if their directory cannot be listed, or belongs to another user.
    """
    directory = path.parent / DROP_INS
    found = {each for each in planned if each.parent == directory}
    try:
        names = os.listdir(directory)
        owners = (0, os.geteuid(), path.parent.stat().st_uid)
        if directory.stat().st_uid not in owners:  # as in /tmp, where everybody can make it
            raise UsageError(f"{directory} belongs to another user; remove it, or move {path}")
    except (FileNotFoundError, NotADirectoryError):
        names = []
    except OSError as error:
        raise UsageError(f"cannot list {directory}: {error.strerror}") from error
    found |= {directory / name for name in names if name.endswith(".toml") and name[0] != "."}
    return [path, *sorted(found)]


def deciding_layers(layers: Sequence[Layer], name: str) -> list[Layer]:
    """The layers that make the value of an option, the weakest first.

    That is the strongest one. For `TABLE_OPTIONS` the cluster and all files count together, back to
    an empty list. A flag or a variable takes the place of the files.
    """
    setting = [layer for layer in layers if name in layer.values]
    if name not in TABLE_OPTIONS or not setting:
        return setting[-1:]
    if setting[-1].text is None:
        setting = [each for each in setting if each.source == CLUSTER or each is setting[-1]]
    emptied = [number for number, layer in enumerate(setting) if not layer.values[name]]
    return setting[max(emptied, default=0) :]


def with_full_paths(layer: Layer, data_dir: Path) -> Layer:
    """The layer as it would be written into a file of another directory."""
    directory = Path() if layer.text is None else Path(layer.source).parent
    directory = (data_dir if layer.source == CLUSTER else directory).absolute()
    in_tables = _MIRROR_KEYS | _KEEP_KEYS

    def full(value: Any, kind: ValueType | None) -> Any:
        if isinstance(value, list):
            return [full(each, kind) for each in value]
        if isinstance(value, dict):
            return {key: full(each, in_tables.get(key)) for key, each in value.items()}
        return str(directory / str(kind.parse(str(value)))) if kind is values.PATH else value

    written = {name: full(layer.written[name], OPTIONS[name].kind) for name in layer.values}
    return structs.replace(layer, written=written)


def _merged(name: str, layers: Sequence[Layer]) -> object:
    """An entry of ``keep`` replaces those of its name. Tables of a registry merge key by key."""
    merged = layers[0].values[name]
    for layer in layers[1:]:
        entries = layer.values[name]
        if name == "keep":
            names = {each.name for each in entries}
            merged = (*(each for each in merged if each.name not in names), *entries)
            continue
        registries = {each.name: each for each in merged}
        for entry, written in zip(entries, layer.written[name], strict=True):
            keys = [key.replace("-", "_") for key in written] if layer.text else ["url"]
            fields = {key: getattr(entry, key) for key in keys}
            registries[entry.name] = replace(registries.get(entry.name, entry), **fields)
        merged = tuple(registries.values())
    return merged


def _host_defaults(environment: Mapping[str, str]) -> dict[str, Any]:
    return {"name": socket.gethostname(), "data-dir": _default_data_dir(environment)}


def disk_bytes(size: int | values.Percentage, data_dir: Path) -> int:
    """``size`` in bytes. A percentage is of the cache's file system. Raises `UsageError`."""
    if isinstance(size, int):
        return size
    cache = data_dir.absolute() / "cache"
    for directory in (cache, *cache.parents):  # it may not exist yet, or be closed to this user
        with suppress(OSError):
            usage = os.statvfs(directory)
            return size.of(usage.f_blocks * usage.f_frsize)
    raise UsageError(f"cannot find the size of the file system of {cache}; write sizes in bytes")


def service_file(
    given: str | None, environment: Mapping[str, str], *, installed: Path = SERVICE_FILE
) -> str | None:
    """The configuration file for client commands: the service's, if this user may read it."""
    named = given or environment.get(FILE_VARIABLE)
    if named:
        return named
    with suppress(UsageError):
        if all(os.access(path, os.R_OK) for path in files_of(installed)):
            return str(installed)
    return None


def run_command(installed: Path = SERVICE_FILE) -> str:
    """What starts this host's node by hand. Without ``--config`` it would lack its cluster key."""
    return f"eagle-node run --config {installed}" if os.path.exists(installed) else "eagle-node run"


def parse_value[T](parse: Callable[[str], T], text: str, where: str) -> T:
    """``parse(text)``. Its `ValueError` becomes a `UsageError` that begins with ``where``."""
    try:
        return parse(text)
    except ValueError as error:
        raise UsageError(f"{where}: {error}") from None


def _parse_texts(option: Option, texts: Sequence[str], where: str) -> object:
    parsed = tuple(parse_value(option.kind.parse, text, where) for text in texts)
    if option.name == "registry":
        return _each_once(parsed, where)
    return parsed if option.many else parsed[-1]


def _each_once(registries: Sequence[Any], where: str) -> tuple[RegistryConfig, ...]:
    names = [each.name for each in registries]
    if twice := next((name for name in names if names.count(name) > 1), None):
        raise UsageError(f"{where}: registry {twice} is configured twice; keep one")
    return tuple(registries)


def _from_texts(name: str, texts: Sequence[str], source: str) -> Layer:
    option = OPTIONS[name]
    if option.kind.is_cumulative:
        texts = [",".join(texts)]
    written = list(texts) if option.many else texts[-1]
    return Layer(source, {name: _parse_texts(option, texts, source)}, {name: written})


def _from_variables(
    variables: Mapping[str, Sequence[str]], environment: Mapping[str, str]
) -> list[Layer]:
    """A layer for each of ``variables`` (by option name) that is set and not empty.

    Unknown ``EAGLE_NODE_…`` names are no error: Kubernetes sets some for a service of this name.
    """
    return [
        _from_texts(name, text.split() if OPTIONS[name].many else [text], variable)
        for name in variables
        for variable in variables[name]
        if (text := environment.get(variable, "").strip())
    ]


def _default_data_dir(environment: Mapping[str, str]) -> Path:
    if os.geteuid() == 0:
        return Path(OPTIONS["data-dir"].default)
    base = Path(environment.get("XDG_DATA_HOME", ""))
    return (base if base.is_absolute() else Path.home() / ".local" / "share") / "eagle-node"


def _from_file(path: Path, text: str | None) -> Layer:
    text = read_file(path) if text is None else text
    return Layer(str(path), parse_toml(text, path), tomllib.loads(text), text)


def _from_cluster(settings: SharedSettings, data_dir: Path) -> Layer:
    """An option that this node cannot take, such as one of a later release, is left out."""
    parsed = {}
    for name, value in settings.options.items():
        with suppress(UsageError):
            parsed[name] = parse_shared(settings, name, value, data_dir)
    return Layer(CLUSTER, parsed, settings.options)


def parse_shared(settings: SharedSettings, name: str, value: object, data_dir: Path) -> object:
    """The value that the cluster gives an option. Raises `UsageError`."""
    try:
        settings.check_option(name, value)
        return _from_key(name, value, "", data_dir.absolute() / FILE_NAME)
    except RecursionError:
        raise UsageError(f"{name}: its value is nested too deeply") from None


def read_file(path: Path) -> str:
    """The text of a configuration file. Raises `UsageError`."""
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
        raise UsageError(f"cannot read configuration file {path}: {reason}") from error


def parse_toml(text: str, path: Path) -> dict[str, object]:
    """The values of ``text`` by option name; relative paths start at the directory of ``path``.

    Raises `UsageError` for invalid TOML, an unknown key or an invalid value.
    """
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{path}: not TOML: {error}") from None
    return {name: _from_key(name, value, text, path) for name, value in document.items()}


def _from_key(name: str, value: object, text: str, path: Path) -> object:
    where = f"{_location(text, path, name)}: {name}"
    if successor := REPLACED_OPTIONS.get(name):
        raise UsageError(f"{where}: this key was replaced by {successor}; remove or rename it")
    if name not in OPTIONS:
        raise UsageError(f"{where}: unknown key{did_you_mean(name, OPTIONS)}")
    if name == "registry":
        tables = enumerate(_tables(value, name, where))
        found = [_registry(each, _from_table(text, name, n), path) for n, each in tables]
        return _each_once(found, where)
    kind = OPTIONS[name].kind
    many = OPTIONS[name].many
    parsed = []
    values = value if many and isinstance(value, list) else [value]
    for number, each in enumerate(values):
        if name == "keep" and isinstance(each, dict):
            parsed.append(_keep_entry(each, _from_table(text, name, number), path))
            continue
        _check_type(kind, each, where, " or a list of such" if many else "")
        parsed.append(_parse_scalar(kind, each, path, where))
    return tuple(parsed) if many else parsed[0]


def _tables(value: object, name: str, where: str) -> list[dict[str, object]]:
    if isinstance(value, list) and all(isinstance(each, dict) for each in value):
        return value
    shown = _format_value(value)
    raise UsageError(f"{where}: {shown} is not a [[{name}]] table: use double brackets")


def _from_table(text: str, name: str, number: int) -> str:
    """``text`` with empty lines before its ``[[name]]`` table of this number, counted from 0."""
    header = re.compile(rf"^[ \t]*\[\[\s*{name}\s*\]\]", re.MULTILINE)
    starts = [each.start() for each in header.finditer(text)]
    start = starts[number] if number < len(starts) else 0
    return "\n" * text.count("\n", 0, start) + text[start:]


def _unknown_in_table(key: str, known: Iterable[str], place: str) -> UsageError:
    """In TOML, a key that is appended to a file belongs to the file's last table."""
    if key in OPTIONS:
        return UsageError(
            f"{place}: this option is not a key of the table; move the line above the first table, "
            f"or remove it and run: eagle-node config set {key} VALUE"
        )
    return UsageError(f"{place}: unknown key{did_you_mean(key, known)}")


def _registry(table: Mapping[str, object], text: str, path: Path) -> RegistryConfig:
    own = {key: value for key, value in table.items() if key != "mirror"}
    where = f"{_location(text, path, 'registry')}: registry {table.get('name', '')}".rstrip()
    if table.get("name") == ALL_OTHER_REGISTRIES:
        del own["name"]
        if single := next((key for key in own if key in _SERVER_KEYS), None):
            raise UsageError(f"{where}: {single} is for one registry; give that a table of its own")
        fields: dict[str, Any] = {"name": ALL_OTHER_REGISTRIES, "url": ""}
        fields |= _fields(own, _RULE_KEYS, "registry", text, path)
    else:
        fields = _fields(own, _REGISTRY_KEYS, "registry", text, path)
        if "name" not in fields:
            raise UsageError(f"{where}: a [[registry]] table has no name")
        fields.setdefault("url", values.default_registry_url(fields["name"]))
    mirrors = _tables(table.get("mirror", []), "registry.mirror", f"{where}: mirror")
    return RegistryConfig(**fields, mirror=tuple(_mirror(m, text, path, where) for m in mirrors))


def _mirror(table: Mapping[str, object], text: str, path: Path, where: str) -> RegistryConfig:
    fields = _fields(table, _MIRROR_KEYS, "registry.mirror", text, path)
    if "url" not in fields:
        raise UsageError(f"{where}: a [[registry.mirror]] table has no url")
    return RegistryConfig(name=urlsplit(fields["url"]).netloc.lower(), **fields)


def _fields(
    table: Mapping[str, object],
    kinds: Mapping[str, ValueType],
    header: str,
    text: str,
    path: Path,
) -> dict[str, Any]:
    """The values of a table with this ``header``, by the names of `RegistryConfig`."""
    fields = {}
    for key, value in table.items():
        place = f"{_location(text, path, key)}: [[{header}]] {key}"
        if key not in kinds:
            raise _unknown_in_table(key, kinds, place)
        parsed = []
        for each in value if key in _RULE_KEYS and isinstance(value, list) else [value]:
            _check_type(kinds[key], each, place)
            parsed.append(_parse_scalar(kinds[key], each, path, place))
        fields[key.replace("-", "_")] = tuple(parsed) if key in _RULE_KEYS else parsed[0]
    return fields


def _keep_entry(table: Mapping[str, object], text: str, path: Path) -> KeepEntry:
    if "name" not in table:
        raise UsageError(f"{_location(text, path, 'keep')}: keep: a [[keep]] table has no name")
    fields: dict[str, Any] = {}
    for key, value in table.items():
        place = f"{_location(text, path, key)}: keep {table['name']}: {key}"
        if key == "selector":
            fields[key] = _selector(value, place)
            continue
        if key not in _KEEP_KEYS:
            raise _unknown_in_table(key, [*_KEEP_KEYS, "selector"], place)
        is_list = key in _KEEP_LISTS
        parsed = []
        for each in value if is_list and isinstance(value, list) else [value]:
            _check_type(_KEEP_KEYS[key], each, place)
            parsed.append(_parse_scalar(_KEEP_KEYS[key], each, path, place))
        fields[key.replace("-", "_")] = tuple(parsed) if is_list else parsed[0]
    named: KeepEntry = fields.pop("name")
    return structs.replace(named, **fields)


def _selector(value: object, where: str) -> frozenset[tuple[str, str]]:
    if not isinstance(value, dict) or not all(isinstance(each, str) for each in value.values()):
        forms = '{"example.com/gpu" = "true"}'
        raise UsageError(f"{where}: {_format_value(value)} is not a table of strings, like {forms}")
    return frozenset(value.items())


def _check_type(kind: ValueType, value: object, where: str, other_forms: str = "") -> None:
    if type(value) not in kind.toml:
        raise UsageError(f"{where}: {_format_value(value)} is not {kind.forms}{other_forms}")


def _parse_scalar(kind: ValueType, value: object, path: Path, where: str) -> Any:
    parsed = parse_value(kind.parse, str(value), where)
    return path.parent / parsed if isinstance(parsed, Path) else parsed


def _location(text: str, path: Path, key: str) -> str:
    """``file:line`` of the first line that sets ``key`` or opens its table; else the file."""
    name = rf"""["']?{re.escape(key)}["']?\s*"""
    for pattern in (rf"\s*(?:\[{{1,2}}\s*)?{name}[=.\]]", rf"[^#]*[{{,]\s*{name}="):  # or inline
        for number, line in enumerate(text.splitlines(), 1):
            if re.match(pattern, line):
                return f"{path}:{number}"
    return str(path)


def _format_value(value: object) -> str:
    """A wrong value as TOML writes it, shortened."""
    text = str(value).lower() if isinstance(value, bool) else repr(value)
    return text if len(text) <= 60 else f"{text[:57]}…"


def _check_options(config: Config) -> None:
    for registry in config.registry:
        subject = f"registry {registry.name}"
        for server in (registry, *registry.mirror):
            if (server.client_cert_file is None) != (server.client_key_file is None):
                raise UsageError(f"{subject}: client-cert-file and client-key-file go together")
    if config.containerd_dedupe and config.containerd_store is None:
        raise UsageError(
            "--containerd-dedupe needs containerd's content store: add --containerd-store auto"
        )


def _with_other_registries(config: Config) -> Config:
    """Take the table for all other registries out of the list."""
    named = {each.name: each for each in config.registry}
    others = named.pop(ALL_OTHER_REGISTRIES, config.other_registries)
    return replace(config, registry=tuple(named.values()), other_registries=others)


def _with_roles(config: Config) -> Config:
    """Fill in roles and join targets. Raises `UsageError` for conflicting options.

    Roles are elected with ``--join``, ``--vip`` or ``--lease-store``, and with ``--role auto``
    unless both seeders and trackers are static. A node without these options sends no multicast.
    """
    choice = config.role or values.RoleOption()
    static = (config.seeder, config.tracker)
    if config.join or config.vip or config.lease_store or (choice.auto and not all(static)):
        return _in_cluster(config, choice)
    roles = choice.roles or (_BASE_ROLES if any(static) else frozenset(Role))
    written = ",".join(sorted(roles))
    if choice.auto and choice.roles:
        raise UsageError(
            f"--role auto,{written} elects roles, but --seeder and --tracker make them static; "
            "remove auto or these options"
        )
    if roles & _BASE_ROLES and Role.SEEDER not in roles and not config.seeder:
        raise UsageError(
            f"role {written} needs a seeder: name one with --seeder HOST:PORT, find one with "
            "--join, or add seeder to --role"
        )
    if Role.TRACKER not in roles and not config.tracker:
        raise UsageError(
            f"role {written} needs a tracker: name one with --tracker URL, find one with --join, "
            "or add tracker to --role"
        )
    return replace(config, roles=roles)


def _in_cluster(config: Config, choice: values.RoleOption) -> Config:
    """Nodes look for the cluster at ``--join`` (by default with mDNS) and at the virtual IP."""
    is_auto = choice.auto or not choice.roles
    roles = choice.roles | _BASE_ROLES if is_auto else choice.roles
    if wrong := ",".join(sorted(roles & config.exclude_role)):
        raise UsageError(f"--role has {wrong}, which --exclude-role excludes; remove it from one")
    elected = values.ELECTABLE - roles - config.exclude_role if is_auto else frozenset()
    targets: list[values.JoinTarget] = list(config.join) or [values.MdnsTarget()]
    if config.vip:
        targets.append(Address(str(config.vip.ip), config.peer_port or values.PEER_PORT))
    join = tuple(dict.fromkeys(targets))
    return replace(config, roles=roles, elected=elected, in_cluster=True, join=join)
