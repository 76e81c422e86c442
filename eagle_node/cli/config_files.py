"""The configuration file of this host and its drop-ins, as commands change them."""

from __future__ import annotations

import errno
import os
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from eagle_node.cli import service
from eagle_node.common.errors import UsageError
from eagle_node.common.files import exists, is_directory, lock_file, write_atomically
from eagle_node.common.text import value_without_secrets, without_secrets
from eagle_node.config.config import Config
from eagle_node.config.edit import with_options
from eagle_node.config.load import (
    DROP_INS,
    FILE_VARIABLE,
    SERVICE_FILE,
    Layer,
    load,
    read_file,
    read_layers,
)
from eagle_node.config.shared import (
    SharedSettings,
)

INIT_FILE = "10-init.toml"
SET_FILE = "90-config-set.toml"
_HEADS = {
    INIT_FILE: "# Written by eagle-node init and eagle-node join.\n",
    SET_FILE: "# Written by eagle-node config set. You may edit it, too.\n",
}


class ConfigFiles:
    """A configuration file with its drop-ins, and changes that are not written yet.

    Methods raise `UsageError`. The service does not see this shell's variables, so they do not
    count.
    """

    def __init__(self, given: str | None) -> None:
        self.path = Path(given or os.environ.get(FILE_VARIABLE) or SERVICE_FILE)
        self.shared: SharedSettings | None = None
        """Stands in for the node's copy of the cluster's settings."""
        self._options: dict[str, dict[str, object]] = {}
        """What `plan` was given for each drop-in."""
        self._planned: dict[Path, str] = {}
        """The texts that differ from those on the disk."""
        self._update_planned()

    @property
    def has_changes(self) -> bool:
        """Whether `write` has something to do."""
        return bool(self._planned)

    @property
    def is_of_service(self) -> bool:
        """Whether systemd runs the node with these files."""
        return self.path == SERVICE_FILE and service.has_service()

    def load(self, flags: Mapping[str, Sequence[str]] | None = None) -> Config:
        """The configuration with the planned changes."""
        return load(flags or {}, **self._sources())

    def layers(self) -> list[Layer]:
        """The sources of that configuration, the weakest first."""
        return read_layers({}, **self._sources())

    def drop_in(self, name: str) -> Path:
        """The path of a drop-in."""
        return self.path.parent / DROP_INS / name

    def options_in(self, name: str) -> dict[str, Any]:
        """What a drop-in sets, as TOML values."""
        try:
            return tomllib.loads(self._text(name))
        except tomllib.TOMLDecodeError as error:
            raise UsageError(f"{self.drop_in(name)}: not TOML: {error}") from None

    def plan(self, name: str, options: Mapping[str, object]) -> None:
        """Give a drop-in these options. None removes one."""
        self._options.setdefault(name, {}).update(options)
        self._update_planned()

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Take turns with other commands that change the files. Ask the user before this."""
        with suppress(OSError):  # `write` reports it, if there is something to write
            _make_directory(self.path.parent)
        with lock_file(self.path.parent / f".{DROP_INS}.lock"):
            yield

    def write(self) -> None:
        """Write the planned options while `locked`. What others have changed since `plan` stays.

        A file with a password is closed to other users.
        """
        self._update_planned()
        for path, text in self._planned.items():
            is_new = not exists(path)
            is_secret = _has_secrets(text)
            template = None if is_new or is_secret else path
            try:
                _make_directory(path.parent)
                mode = 0o640 if is_secret else 0o644
                content = text.encode()
                write_atomically(
                    path.resolve(), content, mode=mode, template=template, is_durable=True
                )
                if is_secret:
                    service.let_service_read(path)
            except OSError as error:
                raise write_error(error) from error
            print(f"{path}: {'created' if is_new else 'changed'}")
        self._options = {}
        self._planned = {}

    def _update_planned(self) -> None:
        self._planned = {}
        if not os.path.lexists(self.path):
            self._planned[self.path] = f"# The files in {DROP_INS} override this one.\n"
        for name, options in self._options.items():
            self.options_in(name)  # names a file that is not TOML
            old = self._text(name)
            if (new := with_options(old, options)) != old:
                self._planned[self.drop_in(name)] = new

    def _text(self, name: str) -> str:
        path = self.drop_in(name)
        if path in self._planned:
            return self._planned[path]
        return read_file(path) if os.path.lexists(path) else _HEADS[name]

    def _sources(self) -> dict[str, Any]:
        environment = {"XDG_DATA_HOME": os.environ.get("XDG_DATA_HOME", "")}
        return {
            "file": str(self.path),
            "environment": environment,
            "texts": self._planned,
            "shared": self.shared,
        }


def _make_directory(path: Path) -> None:
    if not is_directory(path):
        path.mkdir(parents=True, exist_ok=True)
        path.chmod(0o755)  # whatever the umask: the service must read it


def write_error(
    error: OSError, *, otherwise: str = "name another place with --config FILE"
) -> UsageError:
    """A failed write of the node's files, with the way out, and what to do ``otherwise``."""
    remedies = {errno.EROFS: "make it writable", errno.ENOSPC: "make room there"}
    remedy = remedies.get(error.errno or 0, "run this as root")
    return UsageError(f"cannot write {error.filename}: {error.strerror}; {remedy}, or {otherwise}")


def masked(value: Any, key: str = "") -> Any:
    """The TOML value of ``key`` without its passwords.

    A proxy's URL may lack its scheme, and have a token as the user: ``TOKEN@host``.
    """
    if isinstance(value, dict):
        return {name: masked(each, name) for name, each in value.items()}
    if isinstance(value, list):
        return list(map(masked, value))
    if not isinstance(value, str):
        return value
    scheme = "http://" if key.endswith("proxy") and "://" not in value else ""
    return value_without_secrets(scheme + value).removeprefix(scheme)


def _has_secrets(toml: str) -> bool:
    """Whether a value or a comment has a password."""
    values = tomllib.loads(toml)
    return values != masked(values) or toml != without_secrets(toml)
