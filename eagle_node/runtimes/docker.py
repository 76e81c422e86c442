"""Docker: ``registry-mirrors`` in ``daemon.json``. No IO.

dockerd asks its mirrors in their order, then Docker Hub; it has mirrors for docker.io only.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from eagle_node.runtimes.system_files import (
    BackedUpFile,
    Backup,
    Change,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
)

CONFIG = "/etc/docker/daemon.json"
KEY = "registry-mirrors"
RELOAD = "systemctl reload docker   # or: kill -HUP $(cat /run/docker.pid)"
HUB = "docker.io"
_FLAG = "--registry-mirror"
_FLAG_FILES = (
    "/etc/default/docker",
    "/etc/sysconfig/docker",
    "/etc/systemd/system/docker.service",
    "/etc/systemd/system/docker.service.d/*.conf",
    "/lib/systemd/system/docker.service",
)
"""Where distributions and people give dockerd its flags."""


def install(files: HostFiles, mirror: Mirror, backup: Backup) -> InstallPlan:
    """The plan; `MirrorError` when dockerd would not start with the result."""
    if mirror.registries and HUB not in mirror.registries and CONFIG not in backup:
        note = (
            f"docker has mirrors for {HUB} only: nothing to do for {', '.join(mirror.registries)}"
        )
        return InstallPlan(notes=(note,))
    _check_flags(files)
    current = files.read(CONFIG)
    base = stripped(current, backup.get(CONFIG))
    document = parse(base or b"", CONFIG)
    mirrors = document.get(KEY, [])
    if not isinstance(mirrors, list):
        raise MirrorError(f"{CONFIG}: {KEY} is not a list, so dockerd cannot read it; fix it")
    after = base
    if not names(mirrors, mirror.url):
        after = _rendered({**document, KEY: [mirror.url, *mirrors]})
    change = Change(
        path=CONFIG, runtime=Runtime.DOCKER, current=current, without_ours=base, after=after
    )
    return InstallPlan(
        changes=(change,), activations={Runtime.DOCKER: RELOAD} if change.is_needed else {}
    )


def stripped(current: bytes | None, backed_up: BackedUpFile | None) -> bytes | None:
    """``current`` without our mirror; later changes by others are kept."""
    if current is None or backed_up is None:
        return current
    if backed_up.is_unchanged(current):
        return backed_up.before
    document, before = parse(current, CONFIG), parse(backed_up.before or b"", CONFIG)
    mirrors = document.get(KEY)
    if not isinstance(mirrors, list) or backed_up.url not in mirrors:
        return current
    document[KEY] = [each for each in mirrors if each != backed_up.url]
    if not document[KEY] and KEY not in before:
        del document[KEY]
    if not document and not (backed_up.before or b"").strip():
        return backed_up.before
    return _rendered(document)


def parse(content: bytes, path: str) -> dict[str, Any]:
    """Parse ``daemon.json``, which may be empty. Raises `MirrorError`."""
    try:
        text = content.decode()
        document = json.loads(text, object_pairs_hook=_unique) if text.strip() else {}
    except (ValueError, RecursionError) as error:
        raise MirrorError(f"{path} is not JSON ({error}); fix it first") from error
    if not isinstance(document, dict):
        raise MirrorError(f"{path} is not a JSON object; fix it first")
    return document


def names(mirrors: Sequence[object], url: str) -> bool:
    """Whether a list of mirrors holds ``url``."""
    return url in [each.rstrip("/") for each in mirrors if isinstance(each, str)]


def _rendered(document: dict[str, Any]) -> bytes:
    return (json.dumps(document, indent=2) + "\n").encode()


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    document = dict(pairs)
    if len(document) != len(pairs):
        keys = [key for key, _ in pairs]
        twice = next(key for key in keys if keys.count(key) > 1)
        raise ValueError(f"the key {twice!r} appears twice")
    return document


def _check_flags(files: HostFiles) -> None:
    """dockerd does not start when a setting is both a flag and in the file."""
    for pattern in _FLAG_FILES:
        for path in files.glob(pattern):
            text = (files.read(path) or b"").decode("utf-8", "replace")
            lines = [line for line in text.splitlines() if not line.lstrip().startswith("#")]
            if any(_FLAG in line for line in lines):
                raise MirrorError(
                    f"{path} gives dockerd {_FLAG} as a flag, and dockerd does not start when "
                    f"{CONFIG} has it too; move the flag's value there and run this again"
                )
