"""``keys`` manages the cluster key file, ``ca`` the local CA for TLS interception."""

from __future__ import annotations

import argparse
import datetime
import os
from collections.abc import Sequence
from pathlib import Path

from eagle_node.cli.arguments import given_options
from eagle_node.cli.output import Exit, print_json
from eagle_node.cli.service import give_to_service
from eagle_node.common.errors import UsageError
from eagle_node.common.files import lock_file
from eagle_node.common.net import address_of
from eagle_node.config.config import Config
from eagle_node.config.load import load, service_file
from eagle_node.config.values import HostPattern
from eagle_node.security import cluster_key, local_ca
from eagle_node.security.cluster_key import KeyRing, load_key_file
from eagle_node.security.local_ca import LocalCa
from eagle_node.security.trust_stores import RECORD, TrustStores, end_trust

_LOCK = ".eagle-node-keys.lock"
_RESTART_HINT = "restart containerd and dockerd: they read the system's CAs only when they start"


def keys(arguments: argparse.Namespace) -> Exit:
    """Run an action of ``keys``. The first key in the file is in use.

    Raises `UsageError` for an unknown key, for adding no new one, or for removing that in use.
    """
    if arguments.action == "rotate":
        from eagle_node.cli.rotate import rotate

        return rotate(arguments)
    path = Path(arguments.file)
    done = ""
    if arguments.action == "generate":
        done = f"new key {cluster_key.create_key_file(path).key_id()}; copy the file to every node"
        give_to_service(path)
    elif arguments.action != "list":
        with lock_file(path.parent / _LOCK):
            (first, *others), done = _change(arguments, path, load_key_file(path).ring())
            ring = KeyRing(primary=first.primary, others=tuple(each.primary for each in others))
            cluster_key.replace_key_file(path, ring)
    listed = [
        {"id": key.key_id(), "state": "accepted" if number else "in use"}
        for number, key in enumerate(load_key_file(path).ring())
    ]
    if arguments.json:
        print_json({"file": str(path), "keys": listed})
    elif done:
        print(f"{path}: {done}")
    else:
        print("\n".join(f"{key['id']}  {key['state']}" for key in listed))
    return Exit.OK


def _change(
    arguments: argparse.Namespace, path: Path, ring: Sequence[KeyRing]
) -> tuple[list[KeyRing], str]:
    """The keys after ``add``, ``use`` or ``remove``, and what has changed."""
    if arguments.action == "add":
        source = arguments.source
        offered = load_key_file(Path(source)) if source else cluster_key.new_key()
        if not (added := [key for key in offered.ring() if key not in ring]):
            raise UsageError(f"{path} has all keys of {source} already")
        ids = " ".join(key.key_id() for key in added)
        return [*ring, *added], f"accepts {ids} too; do the same on every node before one uses it"
    found = [key for key in ring if key.key_id().startswith(arguments.key.lower())]
    if len(found) != 1 or not arguments.key:
        what = f"{'more than one' if found else 'no'} key {arguments.key!r}"
        raise UsageError(f"{path} has {what}; see them with: eagle-node keys list {path}")
    key_id = found[0].key_id()
    others = [key for key in ring if key not in found]
    if arguments.action == "use":
        return [*found, *others], f"{key_id} is in use, the others are still accepted"
    if ring[0] in found:
        remedy = f"use another key first: eagle-node keys use {path} KEY"
        raise UsageError(f"key {key_id} of {path} is in use; {remedy}")
    return others, f"{key_id} is not accepted any more"


def ca(arguments: argparse.Namespace) -> None:
    """Run an action of ``ca``. The CA is marked as trusted only while it is installed.

    Raises `UsageError` if there is no CA, or if ``init`` finds one or has no hosts for it.
    """
    file = service_file(arguments.config, os.environ)
    config = load(given_options(arguments), file=file, environment=os.environ)
    path = config.data_dir / local_ca.FILE_NAME
    stores = TrustStores(config.data_dir / RECORD)
    if arguments.action == "init":
        _init(config, path, replace=arguments.replace, unconstrained=arguments.unconstrained)
    elif arguments.action == "show":
        _show(_existing(path))
    elif arguments.remove:
        removed = [f"removed {each}" for each in end_trust(config.data_dir)]
        print(*removed, _RESTART_HINT if removed else "nothing was installed", sep="\n")
    else:
        authority = _existing(path)
        if not arguments.manual:
            permitted = [str(each) for each in _registries(config) if authority.permits(each.host)]
            written = stores.install(authority.pem, permitted)
            print(*(f"wrote {each}" for each in written), _RESTART_HINT, sep="\n")
        local_ca.mark_trusted(authority, path, local_ca.marked_targets(path))
        print("a running node uses this CA from now on")


def _init(config: Config, path: Path, *, replace: bool, unconstrained: bool) -> None:
    hosts = None if unconstrained else [pattern.host for pattern in _patterns(config)]
    if hosts == []:
        raise UsageError(
            "the CA needs at least one host: use --intercept-host HOST, --registry NAME=URL or the "
            "node's --config"
        )
    if not replace and local_ca.load(path) is not None:
        remedy = "to replace it: --replace, then eagle-node ca trust"
        raise UsageError(f"{path} exists; to see it: eagle-node ca show; {remedy}")
    authority = local_ca.create(hosts, now=datetime.datetime.now(datetime.UTC))
    local_ca.save(authority, path)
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


def _existing(path: Path) -> LocalCa:
    if (authority := local_ca.load(path)) is None:
        remedy = f"create one with: eagle-node ca init --data-dir {path.parent}"
        raise UsageError(f"there is no CA in {path.parent}; {remedy}")
    return authority


def _patterns(config: Config) -> Sequence[HostPattern]:
    from eagle_node.proxy.tls_intercept import InterceptPolicy

    return list(dict.fromkeys([*InterceptPolicy(config).patterns, *_marked(config)]))


def _marked(config: Config) -> list[HostPattern]:
    """The registries of ``mirror install --https-proxy``."""
    marked = local_ca.marked_targets(config.data_dir / local_ca.FILE_NAME)
    return [HostPattern(each.host, each.port) for each in marked]


def _registries(config: Config) -> list[HostPattern]:
    """The intercepted hosts that runtimes may pull from. Clients of hubs read the system's CAs."""
    from eagle_node.hub.names import hubs_of

    addresses = [address_of(hub.url) for hub in hubs_of(config).values()]
    hubs = {HostPattern(each.host, each.port) for each in addresses}.difference(_marked(config))
    return [each for each in _patterns(config) if not each.below and each not in hubs]


def _signs(authority: LocalCa) -> str:
    if authority.hosts is None:
        return "any host (--unconstrained)"
    return f"{', '.join(authority.hosts)} and their subdomains; nothing else"
