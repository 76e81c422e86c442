"""``keys`` manages the cluster key file, ``ca`` the local CA for TLS interception."""

from __future__ import annotations

import argparse
import datetime
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from eagle_node.cli.arguments import given_options
from eagle_node.cli.output import Exit
from eagle_node.common.errors import UsageError
from eagle_node.config.config import Config
from eagle_node.config.load import load as load_config
from eagle_node.config.load import service_file
from eagle_node.config.values import HostPattern
from eagle_node.security.cluster_key import (
    KeyRing,
    create_key_file,
    load_key_file,
    new_key,
    replace_key_file,
)
from eagle_node.security.local_ca import (
    FILE_NAME,
    LocalCa,
    create,
    load,
    mark_trusted,
    save,
    unmark_trusted,
)
from eagle_node.security.trust_stores import RECORD, TrustStores


def keys(arguments: argparse.Namespace) -> Exit:
    """Run an action of ``keys``."""
    path = Path(arguments.file)
    match arguments.action:
        case "generate":
            key = create_key_file(path)
            text = f"{path}: new key {key.key_id()}; copy the file to every node"
        case "list":
            ring = load_key_file(path).ring()
            text = "\n".join(f"{each.key_id()}  {_state(n)}" for n, each in enumerate(ring))
        case "add":
            text = _add(path, Path(arguments.source) if arguments.source else None)
        case "use":
            text = _use(path, arguments.key)
        case _:
            text = _remove(path, arguments.key)
    print(json.dumps(_document(path), indent=2) if arguments.json else text)
    return Exit.OK


def _document(path: Path) -> dict[str, Any]:
    ring = load_key_file(path).ring()
    keys = [{"id": each.key_id(), "state": _state(n)} for n, each in enumerate(ring)]
    return {"file": str(path), "keys": keys}


def _state(number: int) -> str:
    """The first key in the file is in use."""
    return "accepted" if number else "in use"


def _add(path: Path, source: Path | None) -> str:
    ring = list(load_key_file(path).ring())
    known = {each.primary for each in ring}
    offered = load_key_file(source).ring() if source else [new_key()]
    added = [each for each in offered if each.primary not in known]
    if not added:
        raise UsageError(f"{path} has all keys of {source} already")
    _write(path, [*ring, *added])
    names = " ".join(each.key_id() for each in added)
    return f"{path}: accepts {names} too; do the same on every node before one uses it"


def _use(path: Path, key_id: str) -> str:
    ring = list(load_key_file(path).ring())
    chosen = _find(path, ring, key_id)
    _write(path, [chosen, *(each for each in ring if each != chosen)])
    return f"{path}: {chosen.key_id()} is in use, the others are still accepted"


def _remove(path: Path, key_id: str) -> str:
    ring = list(load_key_file(path).ring())
    chosen = _find(path, ring, key_id)
    if chosen == ring[0]:
        raise UsageError(
            f"key {chosen.key_id()} of {path} is in use; use another key first: "
            f"eagle-node keys use {path} KEY"
        )
    _write(path, [each for each in ring if each != chosen])
    return f"{path}: {chosen.key_id()} is not accepted any more"


def _find(path: Path, ring: list[KeyRing], key_id: str) -> KeyRing:
    """The only key whose id starts with ``key_id``."""
    found = [each for each in ring if each.key_id().startswith(key_id.lower())]
    if len(found) != 1 or not key_id:
        what = "more than one key" if found else "no key"
        raise UsageError(
            f"{path} has {what} {key_id!r}; see them with: eagle-node keys list {path}"
        )
    return found[0]


def _write(path: Path, ring: list[KeyRing]) -> None:
    primary, *others = (each.primary for each in ring)
    replace_key_file(path, KeyRing(primary=primary, others=tuple(others)))


def ca(arguments: argparse.Namespace) -> Exit:
    """Run an action of ``ca``."""
    file = service_file(arguments.config, os.environ)
    config = load_config(given_options(arguments), file=file, environment=os.environ)
    match arguments.action:
        case "init":
            _init(config, replace=arguments.replace, unconstrained=arguments.unconstrained)
        case "show":
            _show(_existing(config))
        case _:
            _trust(config, remove=arguments.remove, manual=arguments.manual)
    return Exit.OK


def _init(config: Config, *, replace: bool, unconstrained: bool) -> None:
    path = _path(config)
    patterns = _patterns(config)
    if not patterns and not unconstrained:
        raise UsageError(
            "the CA needs at least one host: use --intercept-host HOST, --registry NAME=URL or the "
            "node's --config"
        )
    if not replace and load(path) is not None:
        raise UsageError(
            f"{path} exists; to see it: eagle-node ca show; to replace it: --replace, "
            "then eagle-node ca trust"
        )
    hosts = None if unconstrained else [pattern.host for pattern in patterns]
    authority = create(hosts, now=datetime.datetime.now(datetime.UTC))
    save(authority, path)
    print(f"{path}: new CA {authority.fingerprint}")
    print(f"  signs {_signs(authority)}")
    print("  next, let the programs of this host trust it:")
    print(f"  eagle-node ca trust --data-dir {config.data_dir}")


def _show(authority: LocalCa) -> None:
    """Lines that PEM readers skip, then the certificate."""
    print(f"subject:     {authority.certificate.subject.rfc4514_string()}")
    print(f"SHA-256:     {authority.fingerprint}")
    print(f"expires:     {authority.expires:%Y-%m-%d %H:%M} UTC")
    print(f"signs:       {_signs(authority)}")
    print(authority.pem.decode(), end="")


def _trust(config: Config, *, remove: bool, manual: bool) -> None:
    """Install or remove the CA. It is marked as trusted only while it is installed."""
    path = _path(config)
    stores = TrustStores(config.data_dir / RECORD)
    if remove:
        unmark_trusted(path)
        removed = stores.remove()
        for each in removed:
            print(f"removed {each}")
        print(_RESTART_HINT if removed else "nothing was installed")
        return
    authority = _existing(config)
    if not manual:
        hosts = [
            str(each)
            for each in _patterns(config)
            if not each.below and authority.permits(each.host)
        ]
        for each in stores.install(authority.pem, hosts):
            print(f"wrote {each}")
        print(_RESTART_HINT)
    mark_trusted(authority, path)
    print("a running node uses this CA from now on")


_RESTART_HINT = "restart containerd and dockerd: they read the system's CAs only when they start"


def _existing(config: Config) -> LocalCa:
    authority = load(_path(config))
    if authority is None:
        raise UsageError(
            f"there is no CA in {config.data_dir}; create one with: eagle-node ca init "
            f"--data-dir {config.data_dir}"
        )
    return authority


def _path(config: Config) -> Path:
    return config.data_dir / FILE_NAME


def _patterns(config: Config) -> Sequence[HostPattern]:
    from eagle_node.proxy.tls_intercept import InterceptPolicy

    return InterceptPolicy(config).patterns


def _signs(authority: LocalCa) -> str:
    if authority.hosts is None:
        return "any host (--unconstrained)"
    return f"{', '.join(authority.hosts)} and their subdomains; nothing else"
