"""The settings that all hosts of a cluster share, and their two forms.

They are one document with a revision; the higher version wins. Each node has a copy in its data
directory, and reads it at its start like a configuration file. The copies meet in the lease store
(`app.shared_settings`), whose values are short, so there the document is cut into chunks.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import secrets
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from eagle_node.common.errors import UsageError
from eagle_node.common.files import locked_directory, write_atomically
from eagle_node.config.values import parse_registry_name

FILE_NAME = "cluster-settings.json"
CHUNK_PREFIX = "config/"
"""Of the chunks' keys in the lease store."""
SHARED_OPTIONS = (
    *("registry", "default-registry", "only-configured-registries", "hub-url", "keep"),
    *("https-proxy", "http-proxy", "no-proxy"),
    *("cache-size", "cache-reserve", "upload-limit", "download-limit", "prefetch", "scrub-rate"),
    *("authorization-ttl", "tag-ttl", "stale-if-error", "origin-copies", "log-level"),
)
"""What the cluster may set. None of these opens a port, or names a file of a host."""
_HOST_KEYS = ("client-cert-file", "client-key-file", "docker-config", "token-file", "selector")
"""The keys of tables that need a file of the host."""
_CERTIFICATE_PREFIX = "cluster-ca-"
_CHUNK_LENGTH = 960
_MAX_CHUNKS = 32
"""The whole document fits into the answer to a join."""
_MAX_REMOVED = 64
_MAX_AHEAD = 10**6
"""A version is below the Unix time in seconds plus this. The limit moves, so that no member can
write a revision that has no later one."""
_MAC_KEY = f"{CHUNK_PREFIX}mac"


class SharedSettings(Struct, frozen=True, kw_only=True):
    """One revision of the cluster's settings."""

    version: Annotated[int, Meta(ge=0)] = 0
    """0: nothing was ever set."""
    writer: Annotated[str, Meta(pattern=r"\A[0-9a-f]{0,16}\Z")] = ""
    """Random. It distinguishes two revisions that were made at the same time."""
    options: dict[str, Any] = {}
    """As in a configuration file. A ``ca-file`` is the `certificate_name` of a certificate."""
    certificates: tuple[str, ...] = ()
    """PEM."""
    has_mirror: bool = False
    """Whether a host that joins configures its container runtimes."""
    registries: tuple[str, ...] = ()
    """The private registries for which it does that."""
    has_https_proxy: bool = False
    """Whether the operator has chosen Docker's HTTPS proxy for them."""
    removed: tuple[str, ...] = ()
    """The ids of the latest nodes that have left for good, or were removed."""
    former_key: Annotated[str, Meta(max_length=64)] = ""
    """The id of the key that a node with this document had before it last started with only new
    keys. Copies that differ in it may be from different clusters."""

    def __post_init__(self) -> None:
        if self.version > time.time() + _MAX_AHEAD:
            raise ValueError("the version is too high")
        for name in self.registries:  # root makes paths of them
            parse_registry_name(name)

    def is_ahead_of(self, other: SharedSettings) -> bool:
        """Whether this is a later version of ``other``, or that has no settings.

        A copy without a `former_key` counts as one of this cluster, so it can replace any other.
        """
        is_comparable = self.former_key in ("", other.former_key) or not other.version
        return is_comparable and self.version > other.version

    @property
    def revision(self) -> str:
        """A later revision is the greater string."""
        return f"{self.version:010}-{self.writer}"

    def changed(self, **fields: Any) -> SharedSettings:
        """The next revision, or this one if no field differs.

        Raises `UsageError` if it is too large for the lease store, or nodes could not read it.
        """
        new = replace(self, **fields)
        named = json.dumps(new.options)
        used = tuple(pem for pem in new.certificates if certificate_name(pem) in named)
        new = replace(new, certificates=used, removed=new.removed[-_MAX_REMOVED:])
        if new == self:
            return self
        new = replace(new, version=self.version + 1, writer=secrets.token_hex(4))
        if len(new.chunks()) > _MAX_CHUNKS:
            raise UsageError(
                f"the cluster's settings would exceed {_MAX_CHUNKS * _CHUNK_LENGTH} bytes; unset "
                "one, or give long lists and CA bundles to each host"
            )
        if parse_settings(new.text()).revision != new.revision:
            raise UsageError("nodes could not read this change; give its values as UTF-8 text")
        return new

    def check_option(self, name: str, value: object) -> None:
        """Raise `UsageError` unless the cluster may give an option this value, which is TOML."""
        if name not in SHARED_OPTIONS:
            raise UsageError(
                f"{name} belongs to each host; the cluster can set {', '.join(SHARED_OPTIONS)}"
            )
        certificates = list(map(certificate_name, self.certificates))
        for table in tables_in(value):
            if key := next((key for key in _HOST_KEYS if key in table), None):
                raise UsageError(f"{name}: {key} needs a file of the host; set it on each host")
            if "ca-file" in table and table["ca-file"] not in certificates:
                raise UsageError(f"{name}: ca-file is not one of the cluster's certificates")
        proxies = [table.get("proxy") for table in tables_in(value)]
        if "@" in str(value if name.endswith("-proxy") else proxies):
            raise UsageError(f"{name}: the cluster keeps no password; set it on each host")

    def text(self) -> str:
        """The document as one line of printable ASCII."""
        return json.dumps(msgspec.to_builtins(self), separators=(",", ":"))

    def chunks(self) -> dict[str, str]:
        """The entries of the lease store. Each value begins with the revision and their count."""
        text = self.text()
        parts = [text[at : at + _CHUNK_LENGTH] for at in range(0, len(text), _CHUNK_LENGTH)]
        head = f"{self.revision} {len(parts)} "
        return {f"{CHUNK_PREFIX}{number}": head + part for number, part in enumerate(parts)}

    def signed_chunks(self, key: bytes) -> dict[str, str]:
        """A MAC under ``key``, then the `chunks`: hosts without a key may write to an etcd."""
        chunks = self.chunks()
        return {_MAC_KEY: _mac(key, chunks.values()), **chunks}


def parse_settings(text: str | bytes) -> SharedSettings:
    """The opposite of `SharedSettings.text`. Anything else counts as no settings."""
    with suppress(msgspec.MsgspecError, RecursionError, UnicodeError):
        return msgspec.json.decode(text, type=SharedSettings)
    return SharedSettings()


def from_chunks(entries: Mapping[str, str]) -> SharedSettings:
    """The document in a lease store's entries, whoever has written it.

    One that is half written counts as none.
    """
    return parse_settings("".join(each.split(" ", 2)[2] for each in _whole_chunks(entries)))


def from_signed_chunks(entries: Mapping[str, str], keys: Iterable[bytes]) -> SharedSettings:
    """As `from_chunks`, but a document without the MAC of one of ``keys`` counts as none."""
    chunks = _whole_chunks(entries)
    stated = entries.get(_MAC_KEY, "").encode(errors="replace")
    is_signed = any(hmac.compare_digest(stated, _mac(key, chunks).encode()) for key in keys)
    return from_chunks(entries) if is_signed else SharedSettings()


def begun_revision(entries: Mapping[str, str]) -> str:
    """The revision of the document in a lease store, also while that is half written."""
    return entries.get(f"{CHUNK_PREFIX}0", "").partition(" ")[0]


def _whole_chunks(entries: Mapping[str, str]) -> list[str]:
    revision, _, rest = entries.get(f"{CHUNK_PREFIX}0", "").partition(" ")
    count = rest.partition(" ")[0]
    if count not in map(str, range(_MAX_CHUNKS + 1)):
        return []
    values = [entries.get(f"{CHUNK_PREFIX}{number}", "") for number in range(int(count))]
    return values if all(each.startswith(f"{revision} {count} ") for each in values) else []


def _mac(key: bytes, chunks: Iterable[str]) -> str:
    return hmac.digest(key, json.dumps(list(chunks)).encode(), "sha256").hex()


def read_settings(data_dir: Path) -> SharedSettings:
    """A node's copy. One that is missing, damaged or closed to this user counts as none."""
    try:
        return parse_settings((data_dir / FILE_NAME).read_bytes())
    except OSError:
        return SharedSettings()


def write_settings(data_dir: Path, settings: SharedSettings) -> None:
    """Replace a node's copy. Its files get the directory's owner. Raises `OSError`.

    Former certificates stay, because the running node may still name them.
    """
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    owner = data_dir.stat()
    files = {certificate_name(pem): pem for pem in settings.certificates}
    with locked_directory(data_dir):
        for name, text in (*files.items(), (FILE_NAME, settings.text())):
            write_atomically(
                data_dir / name, text.encode(), mode=0o600, owner=owner, is_durable=True
            )


def note_former_key(data_dir: Path, key_id: str) -> None:
    """Set `SharedSettings.former_key` in a node's copy, if it has one. Raises `OSError`."""
    if (settings := read_settings(data_dir)).version:
        write_settings(data_dir, replace(settings, former_key=key_id[:64]))


def settings_files(data_dir: Path) -> list[Path]:
    """The files that `write_settings` has left."""
    return [*data_dir.glob(FILE_NAME), *data_dir.glob(f"{_CERTIFICATE_PREFIX}*.pem")]


def certificate_name(pem: str) -> str:
    """The name of a certificate's file in the data directory."""
    return f"{_CERTIFICATE_PREFIX}{hashlib.sha256(pem.encode()).hexdigest()[:16]}.pem"


def is_shared_certificate(path: Path) -> bool:
    """Whether `write_settings` has written the file, and so undoes each change of it."""
    return path.name.startswith(_CERTIFICATE_PREFIX)


def tables_in(value: object) -> list[dict[str, Any]]:
    """The tables in the TOML value of an option, and those of their mirrors."""
    if isinstance(value, dict):
        return [value, *tables_in(value.get("mirror"))]
    if isinstance(value, list):
        return [table for each in value for table in tables_in(each)]
    return []
