"""Installs a CA in the host's trust stores, and removes it.

Every program reads the system store; Go daemons read it only once. dockerd, podman, skopeo, buildah
and CRI-O also read a directory per registry at each pull. containerd's ``certs.d`` is not changed,
because a registry's directory there would override the mirrors in ``_default``.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from itertools import product
from pathlib import Path

from eagle_node.common.errors import StartError, UsageError
from eagle_node.common.files import write_atomically

NAME = "eagle-node-local-ca.crt"
"""The name of the CA's file in each store."""
RECORD = "local-ca.installed.json"
"""Within the data directory: which files and directories `install` has made."""
_REGISTRY_DIRECTORIES = ("etc/docker", "etc/containers")
"""Configuration directories with per-registry certificates in ``certs.d``."""
_SYSTEM_STORES = {
    "usr/local/share/ca-certificates": ["update-ca-certificates"],  # Debian, Ubuntu, Alpine
    "etc/pki/ca-trust/source/anchors": ["update-ca-trust", "extract"],  # Fedora, RHEL
    "etc/pki/trust/anchors": ["update-ca-certificates"],  # SUSE
}
"""Each distribution's directory for added CAs, and the command that reads it."""


class TrustStores:
    """The trust stores below ``root``. The file ``record`` lists what was installed."""

    def __init__(self, record: Path, *, root: Path = Path("/")) -> None:
        self._record = record
        self._root = root

    def install(self, pem: bytes, hosts: Iterable[str]) -> Sequence[Path]:
        """Install the CA ``pem`` in the system store and for the registries ``hosts``.

        Returns the written files. Obsolete files of an earlier call are removed. Raises
        `StartError` if the system store is missing or cannot be changed.
        """
        store = self._system_store()
        homes = [self._root / each for each in _REGISTRY_DIRECTORIES]
        wanted = [self._root / store / NAME]
        wanted += [
            home / "certs.d" / host / NAME for home, host in product(homes, hosts) if home.is_dir()
        ]
        files, directories = self._recorded()
        try:
            for path in wanted:
                directories += _make_directories(path.parent)
            self._write_record(dict.fromkeys([*files, *wanted]), directories)
            for path in wanted:
                write_atomically(path, pem)
            for path in set(files) - set(wanted):
                path.unlink(missing_ok=True)
        except OSError as error:
            raise _write_error(error) from error
        self._write_record(wanted, directories)
        self._update(store)
        return wanted

    def remove(self) -> Sequence[Path]:
        """Undo `install`, and return the removed files."""
        files, directories = self._recorded()
        try:
            removed = [path for path in files if path.exists()]
            for path in removed:
                path.unlink()
            for directory in sorted(directories, reverse=True):  # children first
                if directory.is_dir() and not any(directory.iterdir()):
                    directory.rmdir()
            self._record.unlink(missing_ok=True)
        except OSError as error:
            raise _write_error(error) from error
        if files:
            self._update(self._system_store())
        return removed

    def _system_store(self) -> str:
        for store, command in _SYSTEM_STORES.items():
            if (self._root / store).is_dir() and shutil.which(command[0]):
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

    def _recorded(self) -> tuple[list[Path], list[Path]]:
        """Files and directories that we have made."""
        try:
            record = json.loads(self._record.read_text())
            files, directories = record["files"], record["directories"]
        except FileNotFoundError:
            return [], []
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise UsageError(f"cannot read {self._record}: {error}") from error
        ours = [Path(each) for each in files if Path(each).name == NAME]
        return ours, [Path(each) for each in directories]

    def _write_record(self, files: Iterable[Path], directories: Iterable[Path]) -> None:
        record = {
            "files": [str(each) for each in files],
            "directories": list(dict.fromkeys(str(each) for each in directories)),
        }
        write_atomically(self._record, json.dumps(record, indent=1).encode())


def _make_directories(directory: Path) -> list[Path]:
    """Create ``directory`` and its parents, and return the new ones."""
    missing = [each for each in (directory, *directory.parents) if not each.exists()]
    for each in reversed(missing):
        each.mkdir(mode=0o755)
    return missing


def _write_error(error: OSError) -> StartError:
    return StartError(
        f"cannot change {error.filename}: {error.strerror}; run it as root, like the runtimes"
    )
