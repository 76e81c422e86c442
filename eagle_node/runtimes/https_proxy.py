"""Makes the node Docker's HTTPS proxy: the preconditions, the local CA and who trusts it.

dockerd never falls back from its proxy to the registry. So an install is refused if it would make
pulls fail. `docker` edits dockerd's settings.
"""

from __future__ import annotations

import asyncio
import datetime
import http.client
import os
import secrets
import ssl
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from yarl import URL

from eagle_node.common.check_image import REPOSITORY
from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.files import exists, is_directory
from eagle_node.common.net import Address, error_text, is_host_local
from eagle_node.common.text import without_secrets
from eagle_node.config.config import Config
from eagle_node.config.values import HTTPS_PORT, HostPattern, parse_target
from eagle_node.registry.endpoints import in_no_proxy
from eagle_node.registry.names import BadName, parse_registry
from eagle_node.runtimes import check, clients, docker, node_tables, proxy_variables
from eagle_node.runtimes.proxy_variables import EXCEPTIONS, HTTP, HTTPS, Variable
from eagle_node.runtimes.system_files import (
    RESTARTS,
    Backup,
    HostFiles,
    HttpsProxy,
    InstallPlan,
    MirrorError,
    Runtime,
)
from eagle_node.security import local_ca
from eagle_node.security.local_ca import LocalCa
from eagle_node.security.trust_stores import RECORD, TrustStores, end_trust

_FIRST_WITH_PROXIES = (23, 0)
"""Older releases of dockerd do not start with ``proxies`` in ``daemon.json``."""
_FIRST_WITH_CONTAINERD_STORE = (29, 0)
"""From this release on, new installations use the containerd image store."""
_TIMEOUT_S = 30.0


def needs_proxy(registry: str) -> bool:
    """Whether Docker reaches the node for ``registry`` only through the HTTPS proxy.

    Docker Hub has the mirror. Go programs use no proxy for localhost. Raises `UsageError`.
    """
    try:
        return parse_registry(registry) != docker.HUB and not is_host_local(registry)
    except BadName as error:
        raise UsageError(f"--registry: {error}") from None


class Installation:
    """The HTTPS proxy for ``registries`` and for those of an earlier install.

    The node of ``config`` listens at ``url``. ``intercepted`` are the hosts of its configuration.
    Nothing is changed before `trust`. Raises `MirrorError` or `UsageError` with the way out.
    """

    def __init__(
        self,
        files: HostFiles,
        backup: Backup,
        *,
        config: Config,
        url: str,
        registries: Sequence[str],
        intercepted: Sequence[HostPattern],
    ) -> None:
        if os.geteuid() != 0:
            raise MirrorError("the HTTPS proxy changes Docker and its CAs; run this as root (sudo)")
        self._url = url
        self._ca_path = config.data_dir.absolute() / local_ca.FILE_NAME
        self._stores = TrustStores(self._ca_path.with_name(RECORD))
        earlier = docker.installed_proxy(files)
        known = earlier.registries if earlier else ()
        self._added = [name for name in registries if name not in known]
        if (release := files.docker_release()) is None:
            raise MirrorError(
                "`dockerd --version` prints no version; install Docker, or add it to PATH"
            )
        self.settings = HttpsProxy(
            registries=(*known, *self._added),
            data_dir=str(self._ca_path.parent),
            has_drop_in=earlier.has_drop_in if earlier else release < _FIRST_WITH_PROXIES,
        )
        info = asyncio.run(clients.root_docker_info(os.environ))
        _check_site_proxy(files, backup, self.settings, config, url)
        if earlier is None:
            _check_running_proxy(files, backup, info, url)
        self._targets = [_target(name) for name in self.settings.registries]
        self._old_files = self._stores.installed()
        self._old_ca = self._installed_ca()
        self._ca = self._choose_ca()
        permitted = [x for x in intercepted if not x.below and self._ca.permits(x.host)]
        names = [*self.settings.registries, *map(str, permitted)]
        wanted = [*self._old_files, *map(self._stores.docker_file, names)]
        self._needs_system_store = _has_containerd_store(files, info, release)
        if self._needs_system_store:
            wanted.append(self._stores.system_file())
        self._files = list(dict.fromkeys(wanted))
        self.risk = _risk(self.settings, docker.site_proxy(files, backup, url))
        """One line that says what fails while the node is down."""

    def changes(self) -> dict[Path, bool]:
        """The files that `trust` writes, and whether each exists."""
        paths = [] if self._ca is self._old_ca else [self._ca_path]
        paths += [each for each in self._files if not _has_content(each, self._ca.pem)]
        return {path: exists(path) for path in paths}

    def completed(self, plan: InstallPlan) -> InstallPlan:
        """``plan`` with the restarts and the notes that the CA needs."""
        restarts = [*plan.restarts]
        notes = [*plan.notes]
        if self._needs_system_store and self._stores.system_file() in self.changes():
            restarts.append(Runtime.DOCKER)  # Go reads the system store once
        if self._ca is not self._old_ca and self._stores.has_system_file():
            notes.append(
                "the local CA is replaced in the system's trust store; daemons that use the node "
                "as HTTPS proxy may fail to pull until they are restarted"
            )
        if _changes_node(plan):
            notes.append("pulls through the HTTPS proxy may fail until the node is restarted")
        return replace(plan, restarts=restarts, notes=notes)

    def check_node(self, plan: InstallPlan) -> None:
        """Raise `MirrorError` unless the node runs and reaches the added registries.

        A registry is not tested if ``plan`` gives the node new settings for it.
        """
        node = asyncio.run(check.check_node(self._url))
        if node.remedy:
            raise MirrorError(
                f"no node answers at {self._url}, and Docker cannot pull without its HTTPS proxy; "
                f"{node.remedy}"
            )
        with_settings = [each.name for each in plan.upstreams if node_tables.settings_of(each)]
        for name in self._added:
            if name in with_settings and _changes_node(plan):
                continue
            found = asyncio.run(
                check.check_upstream(
                    Runtime.DOCKER, self._url, name, check.NO_IMAGE, plan.upstreams, is_proxied=True
                )
            )
            if found.remedy:
                raise MirrorError(f"no runtime was changed: {found.text}; {found.remedy}")

    def trust(self) -> None:
        """Save the CA, let Docker trust it, and verify that the node intercepts with it.

        After a failure, the CA and the trust stores are as before. Raises `MirrorError`.
        """
        old_targets = local_ca.marked_targets(self._ca_path)
        old_only = local_ca.trusted_only_for(self._ca_path)
        old_key_pair = local_ca.load(self._ca_path)
        was_trusted = old_key_pair is not None and local_ca.is_trusted(old_key_pair, self._ca_path)
        old_pem = self._old_files[0].read_bytes() if self._old_files else b""
        try:
            if self._ca is not self._old_ca:
                local_ca.save(self._ca, self._ca_path)  # the node tunnels until the CA is marked
            self._stores.write(self._ca.pem, self._files)
            local_ca.mark_trusted(self._ca, self._ca_path, self._targets, only=self._trusted_for())
            for target in self._targets:
                self._verify(target)
        except EagleError as error:
            with suppress(EagleError, OSError):
                local_ca.unmark_trusted(self._ca_path)
                if old_key_pair is None:
                    self._ca_path.unlink(missing_ok=True)
                else:
                    local_ca.save(old_key_pair, self._ca_path)
                if old_key_pair is not None and was_trusted:
                    local_ca.mark_trusted(old_key_pair, self._ca_path, old_targets, only=old_only)
            with suppress(EagleError):
                self._stores.write(old_pem, self._old_files)
            raise MirrorError(str(error)) from error

    def _trusted_for(self) -> list[Address]:
        """The servers whose directory in ``certs.d`` has the CA. Empty: the system trusts it."""
        if self._stores.has_system_file():
            return []
        return [_target(path.parent.name) for path in self._files]

    def _installed_ca(self) -> LocalCa | None:
        """The node's CA, if root has installed it.

        The node's user can write the CA's file, so it must not choose what this host trusts.
        """
        directory = self._ca_path.parent
        if not is_directory(directory):
            raise MirrorError(
                f"the node's data directory {directory} does not exist; start the node, or name "
                "its --config or --data-dir"
            )
        ca = local_ca.load(self._ca_path)
        if ca is None or any(_has_content(path, ca.pem) for path in self._old_files):
            return ca
        if local_ca.is_trusted(ca, self._ca_path) and not local_ca.marked_targets(self._ca_path):
            raise MirrorError(
                f"the CA {self._ca_path} was installed by hand, and programs may depend on it; to "
                f"keep it, run: eagle-node ca trust --data-dir {directory}; to have it replaced, "
                "add --remove to that; then run this again"
            )
        return None

    def _choose_ca(self) -> LocalCa:
        """The installed CA if it is sufficient, else a new one that also covers its hosts."""
        now = datetime.datetime.now(datetime.UTC)
        hosts = [target.host for target in self._targets]
        if (old := self._old_ca) is None:
            return local_ca.create(hosts, now=now)
        is_valid = old.valid_from <= now < old.expires - local_ca.EXPIRES_SOON
        if is_valid and all(map(old.permits, hosts)):
            return old
        return local_ca.create(None if old.hosts is None else [*old.hosts, *hosts], now=now)

    def _verify(self, target: Address) -> None:
        """Request the check image as dockerd does. Raises `MirrorError`."""
        node = URL(self._url)
        tls = ssl.create_default_context(cadata=self._ca.pem.decode())
        connection = http.client.HTTPSConnection(
            node.host or "", node.port, timeout=_TIMEOUT_S, context=tls
        )
        connection.set_tunnel(target.host, target.port)
        try:
            with closing(connection):
                path = f"/v2/{REPOSITORY}/manifests/check-{secrets.token_hex(8)}"
                connection.request("HEAD", path)
                status = connection.getresponse().status
        except (OSError, http.client.HTTPException) as error:
            raise MirrorError(
                f"the node at {self._url} does not intercept {target} with the CA in "
                f"{self._ca_path.parent} ({error_text(error)}); if it has another data directory, "
                "name its --config or --data-dir; if it was upgraded, restart it"
            ) from error
        if status != http.HTTPStatus.OK:
            raise MirrorError(
                f"the node at {self._url} does not treat {target} as a registry (status {status}); "
                "with only-configured-registries it needs a [[registry]] table for it"
            )


def trusted_files() -> list[Path]:
    """The local CA's files in this host's trust stores. `remove_trust` removes them."""
    return TrustStores(Path(RECORD)).installed()


def remove_trust(data_dirs: Sequence[Path]) -> None:
    """Stop the interception, and remove the CA from all trust stores. Raises `MirrorError`.

    The node tunnels from now on, so dockerd pulls until it is restarted without the proxy.
    """
    try:
        for data_dir in data_dirs:
            end_trust(data_dir)
    except EagleError as error:
        raise MirrorError(str(error)) from error


def _target(registry: str) -> Address:
    return parse_target(registry, default_port=HTTPS_PORT)


def _has_content(path: Path, content: bytes) -> bool:
    return exists(path) and path.read_bytes() == content


def _changes_node(plan: InstallPlan) -> bool:
    return any(change.runtime is None for change in plan.needed)


def _risk(settings: HttpsProxy, site: Mapping[str, Variable]) -> str:
    others = "other hosts outside its no-proxy list (docker.io is on that list)"
    if HTTPS in site or HTTP in site:
        others = "all other hosts outside its no-proxy list, including docker.io"
    return (
        "Docker never falls back from its HTTPS proxy: while the node is down, it cannot reach "
        f"{', '.join(settings.registries)} and {others}"
    )


def _has_containerd_store(
    files: HostFiles, info: Mapping[str, Any], release: tuple[int, int]
) -> bool:
    """Whether dockerd uses the containerd image store, now or after its next start.

    That store ignores ``certs.d`` when it asks for a token, so the system must trust the CA.
    """
    is_enabled = docker.is_containerd_store_enabled(files)
    if is_enabled is not None:
        return is_enabled
    if info:
        return clients.has_containerd_store(info)
    return release >= _FIRST_WITH_CONTAINERD_STORE


def _check_site_proxy(
    files: HostFiles, backup: Backup, settings: HttpsProxy, config: Config, url: str
) -> None:
    """dockerd has one HTTPS proxy. The node replaces another one only if it uses that itself."""
    site = docker.site_proxy(files, backup, url)
    exceptions = site.get(EXCEPTIONS)
    for name in settings.registries:
        target = _target(name)
        if exceptions and in_no_proxy(exceptions.value, target.host, target.port):
            raise MirrorError(
                f"no-proxy in {exceptions.path} covers {name}, so dockerd would bypass the node; "
                f"move that entry to no-proxy in {node_tables.CONFIG}, restart the node, and run "
                "this again"
            )
    if (proxy := site.get(HTTPS)) is None:
        return
    shown = without_secrets(proxy.value)
    if not proxy_variables.is_node(proxy.value, [config.https_proxy]):
        raise MirrorError(
            f"{proxy.path} gives dockerd the HTTPS proxy {shown}, and dockerd can have only one; "
            f'let the node use it: set https-proxy = "{shown}" in {node_tables.CONFIG}, run '
            f"`{RESTARTS[None].command}`, and run this again"
        )
    if settings.has_drop_in and proxy.path.startswith(proxy_variables.ENVIRONMENT_FILES):
        raise MirrorError(
            f"{proxy.path} gives dockerd the HTTPS proxy {shown}, and no drop-in overrides that "
            "file; move the setting to a drop-in of docker.service and run this again"
        )


def _check_running_proxy(
    files: HostFiles, backup: Backup, info: Mapping[str, Any], url: str
) -> None:
    """Refuse to replace a proxy that dockerd has from an unknown source."""
    running = info.get("HttpsProxy")
    if not running or proxy_variables.is_node(running, [url]):
        return
    if HTTPS not in docker.site_proxy(files, backup, url):
        raise MirrorError(
            f"dockerd runs with the HTTPS proxy {without_secrets(running)}, which is not in "
            f"{docker.CONFIG} or in a drop-in of docker.service; set it there, or restart dockerd "
            "without it, and run this again"
        )
