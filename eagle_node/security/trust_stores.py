"""Installs a CA in the host's trust stores, and removes it.

Every program reads the system store; Go daemons read it only once. dockerd, podman, skopeo, buildah
and CRI-O also read a directory per registry at each pull. containerd's ``certs.d`` is not changed,
because a registry's directory there would override the mirrors in ``_default``.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path

import msgspec
from msgspec import Struct

from eagle_node.common import json
from eagle_node.common.errors import StartError, UsageError
from eagle_node.common.files import exists, is_directory, sync_directory, write_atomically
from eagle_node.security import local_ca

NAME = "eagle-node-local-ca.crt"
"""The name of the CA's file in each store."""
RECORD = "local-ca.installed.json"
"""Within the data directory: which directories were made for these files, and whether the system's
bundle still has to follow a change."""
_DOCKER = "etc/docker"
_REGISTRY_DIRECTORIES = (_DOCKER, "etc/containers")
"""Configuration directories with per-registry certificates in ``certs.d``."""
_SYSTEM_STORES = {
    "usr/local/share/ca-certificates": ["update-ca-certificates"],  # Debian, Ubuntu, Alpine
    "etc/pki/ca-trust/source/anchors": ["update-ca-trust", "extract"],  # Fedora, RHEL
    "etc/pki/trust/anchors": ["update-ca-certificates"],  # SUSE
}
"""Each distribution's directory for added CAs, and the command that reads it."""
_LINKS = "etc/ssl/certs"
"""Where update-ca-certificates makes links to each CA."""


class _Record(Struct):
    directories: list[str]
    is_bundle_outdated: bool = False


class TrustStores:
    """The trust stores below ``root``. The file ``record`` lists the created directories."""

    def __init__(self, record: Path, *, root: Path = Path("/")) -> None:
        self._record = record
        self._root = root

    def install(self, pem: bytes, hosts: Iterable[str]) -> Sequence[Path]:
        """Install the CA ``pem`` in the system store and for the registries ``hosts``.

        Returns the written files. Raises `StartError` as `system_file` and `write` do.
        """
        homes = [each for each in _REGISTRY_DIRECTORIES if is_directory(self._root / each)]
        wanted = [self.system_file()]
        wanted += [self._registry_file(home, host) for home, host in product(homes, hosts)]
        self.write(pem, wanted)
        return wanted

    def system_file(self) -> Path:
        """The CA's file in the system store. Raises `StartError` if there is no such store."""
        return self._root / self._system_store() / NAME

    def docker_file(self, host: str) -> Path:
        """The CA's file for dockerd's connections to the registry ``host``."""
        return self._registry_file(_DOCKER, host)

    def installed(self) -> list[Path]:
        """The CA's files in all stores. Unlike the record, only root can have written them."""
        patterns = [*_SYSTEM_STORES, *(f"{home}/certs.d/*" for home in _REGISTRY_DIRECTORIES)]
        return sorted(path for each in patterns for path in self._root.glob(f"{each}/{NAME}"))

    def has_system_file(self) -> bool:
        """Whether the system store has a local CA."""
        return any(map(self._is_in_system_store, self.installed()))

    def write(self, pem: bytes, paths: Sequence[Path]) -> None:
        """Make ``paths`` the only files with the CA, and ``pem`` their content.

        It also completes a call that was interrupted. Raises `StartError` if a store cannot be
        changed, `UsageError` for an unreadable record.
        """
        record = self._read_record()
        obsolete = [path for path in self.installed() if path not in paths]
        try:
            outdated = [path for path in paths if not exists(path) or path.read_bytes() != pem]
            if any(map(self._is_in_system_store, [*outdated, *obsolete])):
                record.is_bundle_outdated = True
                with suppress(OSError):  # a removal must also work without the data directory
                    self._write_record(record)
            for path in outdated:
                record.directories += map(str, _make_directories(path.parent))
                self._write_record(record)
                write_atomically(path, pem, is_durable=True)
            for path in obsolete:
                path.unlink()
                sync_directory(path.parent)
            for directory in sorted(map(Path, record.directories), reverse=True):  # children first
                if is_directory(directory) and not any(directory.iterdir()):
                    directory.rmdir()
            if record.is_bundle_outdated:
                self._remove_links()
                self._update(self._system_store())
                if paths:
                    self._write_record(_Record(record.directories))
            if not paths:
                self._record.unlink(missing_ok=True)
        except OSError as error:
            raise _write_error(error) from error

    def remove(self) -> Sequence[Path]:
        """Remove the CA from all stores, and return the removed files. Raises as `write` does."""
        removed = self.installed()
        self.write(b"", [])
        return removed

    def _registry_file(self, home: str, host: str) -> Path:
        return self._root / home / "certs.d" / host / NAME

    def _is_in_system_store(self, path: Path) -> bool:
        return str(path.parent.relative_to(self._root)) in _SYSTEM_STORES

    def _remove_links(self) -> None:
        """Remove the links to the CA, which update-ca-certificates makes anew if they are needed.

        It does not notice that a local CA was removed or replaced. It would leave the link by name
        and the link by subject hash (openssl-rehash(1)).
        """
        by_name = (self._root / _LINKS / NAME).with_suffix(".pem")
        for path in by_name.parent.glob("*"):
            if path.is_symlink() and by_name.name in (path.name, path.readlink().name):
                path.unlink()

    def _system_store(self) -> str:
        for store, command in _SYSTEM_STORES.items():
            if is_directory(self._root / store) and shutil.which(command[0]):
                return store
        raise StartError(
            "this system has no known store of CA certificates (package ca-certificates); add "
            "the output of eagle-node ca show to its trusted CAs by hand"
        )

    def _update(self, store: str) -> None:
        if self._root != Path("/"):
            return
        command = _SYSTEM_STORES[store]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            printed = (done.stderr or done.stdout).strip()[-500:]
            raise StartError(f"{' '.join(command)} failed ({done.returncode}): {printed}")
        # It syncs nothing, so a power loss could leave this host's bundle empty.
        subprocess.run(("sync", "-f", "/etc"), capture_output=True, check=False)

    def _read_record(self) -> _Record:
        """The node's user can write the record, so only the runtimes' directories count."""
        try:
            record = json.decode(self._record.read_bytes(), _Record)
        except FileNotFoundError:
            return _Record([])
        except (OSError, ValueError) as error:
            raise UsageError(
                f"cannot read {self._record}: {error}; delete it, and try again"
            ) from error
        homes = [(self._root / home).resolve() for home in _REGISTRY_DIRECTORIES]
        record.directories = [
            each
            for each in dict.fromkeys(record.directories)
            if any(map(Path(each).resolve().is_relative_to, homes))
        ]
        return record

    def _write_record(self, record: _Record) -> None:
        content = msgspec.json.format(msgspec.json.encode(record))
        write_atomically(self._record, content, is_durable=True)


def end_trust(data_dir: Path) -> Sequence[Path]:
    """Let the node of ``data_dir`` tunnel, then `TrustStores.remove` its CA from this host.

    A node that went on intercepting would fail every TLS handshake.
    """
    local_ca.unmark_trusted(data_dir / local_ca.FILE_NAME)
    return TrustStores(data_dir / RECORD).remove()


def _make_directories(directory: Path) -> list[Path]:
    """Create ``directory`` and its parents, and return the new ones."""
    missing = [each for each in (directory, *directory.parents) if not exists(each)]
    for each in reversed(missing):
        each.mkdir(mode=0o755)
        each.chmod(0o755)  # whatever the umask: rootless clients read it too
    return missing


def _write_error(error: OSError) -> StartError:
    return StartError(
        f"cannot change {error.filename}: {error.strerror}; run it as root, like the runtimes"
    )
