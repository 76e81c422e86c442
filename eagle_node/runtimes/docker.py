"""Docker: ``registry-mirrors`` in ``daemon.json``.

dockerd asks its mirrors in their order, then Docker Hub; it has mirrors for docker.io only.
"""

from __future__ import annotations

import json
from collections import Counter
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
    sha256,
)

CONFIG = "/etc/docker/daemon.json"
KEY = "registry-mirrors"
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


def install(files: HostFiles, mirror: Mirror, runtime: Runtime, backup: Backup) -> InstallPlan:
    """The plan; `MirrorError` when dockerd would not start with the result."""
    if mirror.registries and HUB not in mirror.registries and CONFIG not in backup:
        others = ", ".join(mirror.registries)
        return InstallPlan(notes=[f"docker has mirrors for {HUB} only: nothing to do for {others}"])
    _check_flags(files)
    current = files.read(CONFIG)
    after = base = stripped(current, backup.get(CONFIG))
    document = _parse(base)
    if not isinstance(mirrors := document.get(KEY, []), list):
        raise MirrorError(f"{CONFIG}: {KEY} is not a list, so dockerd cannot read it; fix it")
    if not has_mirror(mirrors, mirror.url):
        after = _rendered({**document, KEY: [mirror.url, *mirrors]})
    return InstallPlan(changes=[Change(CONFIG, runtime, current, base, after)])


def config_files(files: HostFiles, runtime: Runtime) -> list[str]:
    return [CONFIG]


def mirrored(files: HostFiles, url: str, runtime: Runtime) -> dict[str, str]:
    return {HUB: CONFIG} if has_mirror(_parse(files.read(CONFIG)).get(KEY), url) else {}


def has_mirror(mirrors: object, url: str) -> bool:
    return isinstance(mirrors, list) and url in [str(each).rstrip("/") for each in mirrors]


def stripped(current: bytes | None, backed_up: BackedUpFile | None) -> bytes | None:
    """``current`` without our mirror; later changes by others are kept."""
    if current is None or backed_up is None:
        return current
    if backed_up.after == sha256(current):
        return backed_up.before
    document, before = _parse(current), _parse(backed_up.before)
    mirrors = document.get(KEY)
    if not isinstance(mirrors, list) or backed_up.url not in mirrors:
        return current
    document[KEY] = [each for each in mirrors if each != backed_up.url]
    if not document[KEY] and KEY not in before:
        del document[KEY]
    if not document and not (backed_up.before or b"").strip():
        return backed_up.before
    return _rendered(document)


def _parse(content: bytes | None) -> dict[str, Any]:
    """Parse ``daemon.json``, which may be empty. Raises `MirrorError`."""
    try:
        text = (content or b"").decode()
        document = json.loads(text, object_pairs_hook=_unique) if text.strip() else {}
    except (ValueError, RecursionError) as error:
        raise MirrorError(f"{CONFIG} is not JSON ({error}); fix it first") from error
    if not isinstance(document, dict):
        raise MirrorError(f"{CONFIG} is not a JSON object; fix it first")
    return document


def _rendered(document: dict[str, Any]) -> bytes:
    return (json.dumps(document, indent=2) + "\n").encode()


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    for key, count in Counter(key for key, _ in pairs).items():
        if count > 1:
            raise ValueError(f"the key {key!r} appears twice")
    return dict(pairs)


def _check_flags(files: HostFiles) -> None:
    """dockerd does not start when a setting is both a flag and in the file."""
    for path in files.glob(*_FLAG_FILES):
        lines = (files.read(path) or b"").decode(errors="replace").splitlines()
        if any(_FLAG in line for line in lines if not line.lstrip().startswith("#")):
            raise MirrorError(
                f"{path} gives dockerd {_FLAG} as a flag, and dockerd does not start when "
                f"{CONFIG} has it too; move the flag's value there and run this again"
            )
