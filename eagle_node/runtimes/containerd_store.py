"""Lists containerd's content store.

containerd keeps each blob whole in ``ROOT/io.containerd.content.v1.content/blobs/sha256/HEX``.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from eagle_node.cache.external import ExternalBlob, FileIdentity
from eagle_node.common.errors import BadDigest
from eagle_node.common.files import exists, is_directory
from eagle_node.common.values import Digest, parse_digest
from eagle_node.config.config import Config
from eagle_node.runtimes.containerd import CONFIG, ContainerdConfig
from eagle_node.runtimes.external_files import (
    Listing,
    Skipped,
    StoreUnreadable,
    reading_store,
    why_unusable,
)
from eagle_node.runtimes.system_files import HostFiles, MirrorError

ROOT = Path("/var/lib/containerd")
"""containerd's root where its configuration names none (containerd-config.toml(5))."""
STORE = "io.containerd.content.v1.content"
"""The content store's directory below the root; blobs are in ``blobs/sha256/HEX`` in there."""
_BLOBS = Path("blobs", "sha256")


class ContainerdStore:
    """The `Store` of ``--containerd-store``."""

    name = "containerd's content store"

    def __init__(self, config: Config) -> None:
        chosen = config.containerd_store
        self.path = chosen if isinstance(chosen, Path) else configured_root()
        self.drops_copies = config.containerd_dedupe
        self.is_expected = chosen != "auto"

    def scan(self, before: Listing | None, *, full_scan: bool) -> Listing:
        """See `Store.scan`. Only a ``full_scan`` calls stat on known files."""
        with reading_store(self.path, "--containerd-store"):
            directory = blobs_directory(self.path)
            status = directory.stat()
            stamp = (directory, status.st_dev, status.st_ino, status.st_mtime_ns)
            if before is not None and before.is_current(stamp) and not full_scan:
                return before
            known = {} if full_scan or before is None else before.files
            is_settled = before is not None and before.stamp == stamp
            skipped = Skipped()
            files = _files(directory, known, skipped)
            return Listing(stamp, is_settled, files, skipped=str(skipped))

    def remedy(self, blob: ExternalBlob) -> str:
        """See `Store.remedy`."""
        return f"ctr content rm {blob.digest}, then pull again"


def configured_root(files: HostFiles | None = None) -> Path:
    """The root of a host's containerd, as its configuration says; `ROOT` when it does not."""
    try:
        config = ContainerdConfig(files or HostFiles())
    except MirrorError:
        return ROOT
    roots = (str(file.document.get("root")) for file in reversed(config.files))
    return next((Path(root) for root in roots if root.startswith("/")), ROOT)


def blobs_directory(path: Path) -> Path:
    """The directory of blobs below ``path``, containerd's root or its content store.

    Raises `StoreUnreadable` if it is missing, `OSError` if it cannot be accessed.
    """
    for store in (path / STORE, path):
        if is_directory(store / _BLOBS):
            return store / _BLOBS
    if is_directory(path):
        raise StoreUnreadable(
            f"{path} holds no content store of containerd ({STORE}/{_BLOBS})",
            f"it comes with the first pull; if not, give containerd's root (`root` in {CONFIG}) "
            "with --containerd-store",
            missing=True,
        )
    raise StoreUnreadable(
        f"{path} is not a directory" if exists(path) else f"{path} does not exist",
        f"start containerd, or give its root (`root` in {CONFIG}) with --containerd-store",
        missing=not exists(path),
    )


def _files(
    directory: Path, known: Mapping[Digest, ExternalBlob], skipped: Skipped
) -> Mapping[Digest, ExternalBlob]:
    found: dict[Digest, ExternalBlob] = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            try:
                digest = parse_digest(f"sha256:{entry.name}")
                if digest in known and known[digest].identity.inode == entry.inode():
                    found[digest] = known[digest]
                    continue
                status = entry.stat(follow_symlinks=False)
            except (BadDigest, FileNotFoundError):
                continue
            except OSError as error:
                skipped.add(Path(entry), f"cannot be read: {error.strerror}")
                continue
            if why := why_unusable(status):
                skipped.add(Path(entry), why)
            else:
                identity = FileIdentity.of(status)
                found[digest] = ExternalBlob(digest=digest, path=Path(entry), identity=identity)
    return found
