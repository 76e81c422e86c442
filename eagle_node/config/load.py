"""Loads and validates the configuration.

Precedence: flag, ``EAGLE_NODE_…`` variable, file, standard variable (``HTTPS_PROXY`` …), default.
Lists from different sources are not merged.
"""

from __future__ import annotations

import os
import re
import socket
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import Struct

from eagle_node.common.errors import UsageError
from eagle_node.common.net import Address
from eagle_node.config import values
from eagle_node.config.config import ENVIRONMENT_PREFIX, OPTIONS, Config, Option
from eagle_node.config.values import (
    ELECTABLE,
    HostTarget,
    JoinTarget,
    MdnsTarget,
    RegistryConfig,
    Role,
    RoleOption,
    did_you_mean,
)


class OptionValue(Struct, frozen=True, kw_only=True):
    """A parsed value and its source."""

    value: object
    """A tuple of values for an option that may repeat."""
    where: str
    """The flag, the variable, or the file with its line."""


Settings = Mapping[str, OptionValue]
"""By option name."""
_STANDARD = {
    "otlp-endpoint": ("OTEL_EXPORTER_OTLP_ENDPOINT",),
    "https-proxy": ("HTTPS_PROXY", "https_proxy"),
    "http-proxy": ("HTTP_PROXY", "http_proxy"),
    "no-proxy": ("NO_PROXY", "no_proxy"),
}
"""Standard variables of OpenTelemetry, curl and Go. The last non-empty one wins."""


def from_flags(given: Mapping[str, Sequence[str]]) -> dict[str, OptionValue]:
    """Settings of the command line; ``given`` holds the texts of each flag that was used."""
    return {
        name: _parsed(OPTIONS[name], texts, where=OPTIONS[name].flag)
        for name, texts in given.items()
    }


def from_environment(environment: Mapping[str, str]) -> dict[str, OptionValue]:
    """Settings of ``EAGLE_NODE_…`` variables; an empty one counts as absent.

    Unknown names are ignored: Kubernetes sets such variables for a service called eagle-node.
    """
    return {
        option.name: _parsed(option, text.split() if option.many else [text], where=option.variable)
        for option in OPTIONS.values()
        if (text := environment.get(option.variable, "").strip())
    }


def from_standard_environment(environment: Mapping[str, str]) -> dict[str, OptionValue]:
    """Settings of standard variables such as ``HTTPS_PROXY``."""
    return {
        name: _parsed(OPTIONS[name], [text], where=variable)
        for name, variables in _STANDARD.items()
        for variable in variables
        if (text := environment.get(variable, "").strip())
    }


def parse_value(option: Option, text: str, *, where: str) -> object:
    """Parse an option's value; `UsageError` names its source and the accepted forms."""
    try:
        return option.kind.parse(text)
    except ValueError as error:
        raise UsageError(f"{where}: {error}") from None


def _parsed(option: Option, texts: Sequence[str], *, where: str) -> OptionValue:
    parsed_values = tuple(parse_value(option, text, where=where) for text in texts)
    return OptionValue(value=parsed_values if option.many else parsed_values[-1], where=where)


_REGISTRY_KEYS = {
    **dict.fromkeys(
        ("name", "url", "ca-file", "client-cert-file", "client-key-file", "proxy"), str
    ),
    "plain-http-storage": bool,
}
"""Keys of a [[registry]] table, and the types of their values."""


def read_file(path: Path) -> dict[str, OptionValue]:
    """Settings of the file at ``path``; `UsageError` when it cannot be read or is wrong."""
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
        raise UsageError(f"cannot read configuration file {path}: {reason}") from error
    return parse_toml(text, path)


def parse_toml(text: str, path: Path) -> dict[str, OptionValue]:
    """Settings of ``text``; relative paths start at the directory of ``path``."""
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{path}: not TOML: {error}") from None
    return {name: _setting(name, value, text, path) for name, value in document.items()}


def _setting(name: str, value: object, text: str, path: Path) -> OptionValue:
    where = f"{_location(text, path, name)}: {name}"
    option = OPTIONS.get(name)
    if option is None:
        raise UsageError(f"{where}: unknown key{did_you_mean(name, OPTIONS)}")
    if option.name == "registry":
        return OptionValue(value=_registries(value, text, path, where), where=where)
    if not option.many:
        return OptionValue(value=_scalar(option, value, path, where), where=where)
    parsed_values = value if isinstance(value, list) else [value]
    return OptionValue(
        value=tuple(_scalar(option, each, path, where) for each in parsed_values), where=where
    )


def _scalar(option: Option, value: object, path: Path, where: str) -> object:
    if type(value) not in option.kind.toml:
        many = " or a list of such" if option.many else ""
        raise UsageError(f"{where}: {_format_value(value)} is not {option.kind.forms}{many}")
    text = str(value).lower() if isinstance(value, bool) else str(value)
    parsed = parse_value(option, text, where=where)
    return path.parent / parsed if isinstance(parsed, Path) else parsed


def _registries(value: object, text: str, path: Path, where: str) -> tuple[RegistryConfig, ...]:
    if isinstance(value, list) and all(isinstance(each, dict) for each in value):
        return tuple(_registry(each, text, path, where) for each in value)
    raise UsageError(
        f"{where}: {_format_value(value)} is not a [[registry]] table: use double brackets"
    )


def _registry(table: Mapping[str, object], text: str, path: Path, where: str) -> RegistryConfig:
    for key, value in table.items():
        if key not in _REGISTRY_KEYS:
            hint = did_you_mean(key, _REGISTRY_KEYS)
            raise UsageError(f"{_location(text, path, key)}: [[registry]] {key}: unknown key{hint}")
        if type(value) is not _REGISTRY_KEYS[key]:
            forms = "true or false" if _REGISTRY_KEYS[key] is bool else "a string"
            location = _location(text, path, key)
            raise UsageError(
                f"{location}: [[registry]] {key}: {_format_value(value)} is not {forms}"
            )
    fields = {key: str(value) for key, value in table.items()}
    for key in ("name", "url"):
        if key not in fields:
            raise UsageError(f"{where}: a [[registry]] table has no {key}")

    def file(key: str) -> Path | None:
        return path.parent / values.parse_path(fields[key]) if key in fields else None

    try:
        return RegistryConfig(
            name=values.parse_registry_name(fields["name"]),
            url=values.parse_registry_url(fields["url"]),
            ca_file=file("ca-file"),
            client_cert_file=file("client-cert-file"),
            client_key_file=file("client-key-file"),
            plain_http_storage=table.get("plain-http-storage", False) is True,
            proxy=values.parse_proxy_url(fields["proxy"]) if "proxy" in fields else "",
        )
    except ValueError as error:
        raise UsageError(f"{where} {fields['name']}: {error}") from None


def _location(text: str, path: Path, key: str) -> str:
    """``file:line`` of the first line that sets ``key`` or opens its table; else the file."""
    setter = re.compile(rf"""\s*(?:\[{{1,2}}\s*)?["']?{re.escape(key)}["']?\s*(?:[=.\]])""")
    for number, line in enumerate(text.splitlines(), 1):
        if setter.match(line):
            return f"{path}:{number}"
    return str(path)


def _format_value(value: object) -> str:
    """A wrong value as TOML writes it, shortened."""
    text = str(value).lower() if isinstance(value, bool) else repr(value)
    return text if len(text) <= 60 else f"{text[:57]}…"


_BASE_ROLES = frozenset({Role.PROXY, Role.PEER})


def with_roles(config: Config) -> Config:
    """Fill in roles and join targets. Raises `UsageError` for conflicting options.

    Roles are elected with ``--join``, ``--vip`` or ``--lease-store``, and with ``--role auto``
    unless both seeders and trackers are static. A node without these options sends no multicast.
    """
    choice = config.role or RoleOption()
    static = (config.seeder, config.tracker)
    wants_cluster = bool(config.join) or config.vip is not None or config.lease_store is not None
    if wants_cluster or (choice.auto and not all(static)):
        return _in_cluster(config, choice)
    if config.exclude_role:
        raise UsageError("--exclude-role excludes elected roles: it needs --role auto or --join")
    if choice.auto and choice.roles:
        raise UsageError(
            f"--role auto,{_role_list(choice.roles)} elects roles, but --seeder and --tracker make "
            "them static; remove auto or these options"
        )
    config = replace(
        config, roles=choice.roles or (_BASE_ROLES if any(static) else frozenset(Role))
    )
    _check_static_roles(config)
    return config


def _in_cluster(config: Config, choice: RoleOption) -> Config:
    is_auto = choice.auto or not choice.roles
    roles = choice.roles | (_BASE_ROLES if is_auto else frozenset())
    if wrong := roles & config.exclude_role:
        raise UsageError(
            f"--role has {_role_list(wrong)}, which --exclude-role excludes; remove it from one"
        )
    elected = ELECTABLE - roles - config.exclude_role if is_auto else frozenset()
    return replace(
        config,
        roles=roles,
        elected=frozenset(map(Role, elected)),
        in_cluster=True,
        join=_join_targets(config),
    )


def _join_targets(config: Config) -> tuple[JoinTarget, ...]:
    """``--join`` (by default mDNS), plus the virtual IP."""
    targets: tuple[JoinTarget, ...] = config.join or (MdnsTarget(),)
    if config.vip is not None:
        targets = (*targets, HostTarget(address=Address(str(config.vip.ip), config.gossip_port)))
    return tuple(dict.fromkeys(targets))


def _check_static_roles(config: Config) -> None:
    """Raise `UsageError` if a node with static roles lacks a seeder or tracker."""
    roles = config.roles
    written = _role_list(roles)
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


def _role_list(roles: frozenset[Role]) -> str:
    return ",".join(sorted(roles))


FILE_VARIABLE = f"{ENVIRONMENT_PREFIX}CONFIG"
"""Names the configuration file when ``--config`` does not."""
SERVICE_FILE = Path("/etc/eagle-node/config.toml")
"""The configuration file of the packaged systemd service."""
ROOT_DATA_DIR = Path("/var/lib/eagle-node")


def load(
    flags: Mapping[str, Sequence[str]], *, file: str | None, environment: Mapping[str, str]
) -> Config:
    """Load and validate the configuration. Raises `UsageError`.

    ``flags`` holds the texts given on the command line by option name, ``file`` the path given
    with ``--config``.
    """
    file = file or environment.get(FILE_VARIABLE) or None
    layers: list[Settings] = [from_flags(flags), from_environment(environment)]
    if file is not None:
        layers.append(read_file(Path(file)))
    layers.append(from_standard_environment(environment))
    settings = {name: value for layer in reversed(layers) for name, value in layer.items()}
    config = assemble(settings, default_data_dir=_default_data_dir(environment))
    return config if config.name else replace(config, name=socket.gethostname())


def service_file(
    given: str | None, environment: Mapping[str, str], *, installed: Path = SERVICE_FILE
) -> str | None:
    """The configuration file for client commands, by default that of the service."""
    named = given or environment.get(FILE_VARIABLE)
    if named or not os.access(installed, os.R_OK):
        return named
    return str(installed)


def assemble(settings: Settings, *, default_data_dir: Path) -> Config:
    """Apply ``settings`` to the defaults and validate the result."""
    given: dict[str, Any] = {
        name.replace("-", "_"): setting.value for name, setting in settings.items()
    }
    config = Config(**{"data_dir": default_data_dir, **given})
    _check_registries(config)
    if config.containerd_dedupe and config.containerd_store is None:
        raise UsageError(
            "--containerd-dedupe needs containerd's content store: add --containerd-store auto"
        )
    return with_roles(config)


def _check_registries(config: Config) -> None:
    seen: set[str] = set()
    for registry in config.registry:
        if registry.name in seen:
            raise UsageError(f"registry {registry.name} is configured twice; keep one")
        seen.add(registry.name)
        if (registry.client_cert_file is None) != (registry.client_key_file is None):
            raise UsageError(
                f"registry {registry.name}: client-cert-file and client-key-file go together"
            )


def _default_data_dir(environment: Mapping[str, str]) -> Path:
    if os.geteuid() == 0:
        return ROOT_DATA_DIR
    base = environment.get("XDG_DATA_HOME", "")
    home = Path(base) if Path(base).is_absolute() else Path.home() / ".local" / "share"
    return home / "eagle-node"
