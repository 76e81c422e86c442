"""Atomic file writes."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def write_atomically(
    path: Path,
    content: bytes,
    *,
    mode: int = 0o644,
    owner: os.stat_result | None = None,
    is_durable: bool = False,
) -> None:
    """Replace a file atomically. After an `OSError` the old file is unchanged.

    The file gets the user and group of ``owner`` if this process is root. With ``is_durable`` it is
    synced before the rename.
    """
    part = path.with_name(f".{path.name}.part")
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        descriptor = os.open(part, flags, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            if owner is not None and os.geteuid() == 0:
                os.fchown(descriptor, owner.st_uid, owner.st_gid)
            os.fchmod(descriptor, mode)
            file.write(content)
            if is_durable:
                file.flush()
                os.fsync(descriptor)
        os.replace(part, path)
    except OSError:
        with suppress(OSError):
            part.unlink()
        raise
