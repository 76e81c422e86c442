"""Installs, uninstalls and shows the mirror for all runtimes. All files change or none."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.runtimes import (
    containerd,
    docker,
    node_tables,
    rancher,
    registries_conf,
    toml_blocks,
)
from eagle_node.runtimes.containerd import CERTS, read_configuration
from eagle_node.runtimes.system_files import (
    DIRECTORY,
    FILE,
    BackedUpFile,
    Backup,
    Change,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    backup_path,
    explain,
    missing_directories,
    read_backup,
    render_backup,
    sha256,
)

_DIRECTORIES = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
_PROGRAMS: Mapping[Runtime, Sequence[str]] = {
    Runtime.CONTAINERD: ("containerd",),
    Runtime.DOCKER: ("dockerd",),
    Runtime.PODMAN: ("podman", "skopeo", "buildah"),
    Runtime.CRIO: ("crio",),
    Runtime.K3S: ("k3s",),
    Runtime.RKE2: ("rke2",),
}
_RANCHER = (Runtime.K3S, Runtime.RKE2)


def installed_runtimes(files: HostFiles) -> list[Runtime]:
    """The runtimes that are installed, in a fixed order."""
    return [
        runtime
        for runtime, programs in _PROGRAMS.items()
        if any(_is_program(files, name) for name in programs)
        or (runtime in _RANCHER and files.resolve(rancher.certs(runtime)).parent.is_dir())
    ]


def _is_program(files: HostFiles, name: str) -> bool:
    return any(
        os.access(files.resolve(f"{directory}/{name}"), os.X_OK) for directory in _DIRECTORIES
    )


ACTIVATIONS = {
    Runtime.CONTAINERD: containerd.RESTART,
    Runtime.DOCKER: docker.RELOAD,
    Runtime.CRIO: registries_conf.RELOAD,
    **rancher.RESTART,
}
"""Commands that make a runtime read its files."""
_NODE_RESTART = {"eagle-node": node_tables.RESTART}


def install(
    files: HostFiles, runtimes: Iterable[Runtime], mirror: Mirror, backup: Backup
) -> InstallPlan:
    """Plan the changes that make ``runtimes`` use ``mirror``. Raises `MirrorError`.

    Registries of an earlier install stay, at the address of ``mirror``.
    """
    chosen = _distinct(runtimes)
    plans = [_install(files, runtime, mirror, backup) for runtime in chosen]
    changes = [change for plan in plans for change in plan.changes]
    upstreams = tuple(each for plan in plans for each in plan.upstreams)
    node, notes = node_tables.import_registries(files, upstreams)
    changes += node
    activations = dict(_NODE_RESTART) if any(change.is_needed for change in node) else {}
    paths = {change.path for change in changes}
    left = [
        each
        for each in uninstall(files, chosen, backup).needed
        if each.path not in paths and each.runtime is not None
    ]
    return InstallPlan(
        changes=(*changes, *left),
        notes=(*(note for plan in plans for note in plan.notes), *notes),
        activations={
            **activations,
            **{r: text for plan in plans for r, text in (plan.activations or {}).items()},
        },
        upstreams=upstreams,
    )


def uninstall(files: HostFiles, runtimes: Iterable[Runtime], backup: Backup) -> InstallPlan:
    """Plan the removal: restore unchanged files from the backup, else remove only our part."""
    changes: list[Change] = []
    notes: list[str] = []
    forgotten: list[str] = []
    chosen = _distinct(runtimes)
    for runtime in (*chosen, *([None] if _removes_all(chosen, backup) else [])):
        for path in _config_files(files, runtime, backup):
            current, backed_up = files.read(path), backup.get(path)
            if backed_up is not None:
                forgotten.append(path)
            if current is None:
                if backed_up is not None:
                    notes.append(f"{path} no longer exists: nothing to restore")
                continue
            after = _without_mirror(path, current, backed_up)
            change = Change(
                path=path, runtime=runtime, current=current, without_ours=after, after=after
            )
            changes.append(change)
    activations: dict[str, str] = {}
    for change in changes:
        if change.is_needed and change.runtime is None:
            activations |= _NODE_RESTART
        elif change.is_needed and not change.path.endswith("/hosts.toml"):
            activations |= {r: text for r, text in ACTIVATIONS.items() if r is change.runtime}
    notes += containerd.unread_files(files, changes)
    return InstallPlan(
        changes=tuple(changes),
        notes=tuple(notes),
        activations=activations,
        forgotten=tuple(forgotten),
    )


def installed_urls(backup: Backup, runtimes: Iterable[Runtime]) -> set[str]:
    """The mirror URLs installed for ``runtimes``, or else for any runtime."""
    kinds = {kind for runtime in runtimes for kind in _sharing_files(runtime)}
    theirs = {each.url for each in backup.values() if each.runtime in kinds}
    return theirs or {each.url for each in backup.values()}


def _install(files: HostFiles, runtime: Runtime, mirror: Mirror, backup: Backup) -> InstallPlan:
    match runtime:
        case Runtime.K3S | Runtime.RKE2:
            return rancher.install(files, mirror, runtime)
        case Runtime.CONTAINERD:
            return containerd.install(files, mirror)
        case Runtime.DOCKER:
            return docker.install(files, mirror, backup)
    earlier = {each.url for each in backup.values() if each.runtime in _sharing_files(runtime)}
    kept = [name for url in earlier for name in registries_conf.mirrored(files, Mirror(url=url))]
    asked = dict.fromkeys([*(mirror.registries or registries_conf.WELL_KNOWN), *sorted(kept)])
    return registries_conf.install(files, replace(mirror, registries=tuple(asked)), runtime)


def _distinct(runtimes: Iterable[Runtime]) -> Sequence[Runtime]:
    """podman and CRI-O share their files. Keep CRI-O, which also needs a reload."""
    chosen = sorted(set(runtimes))
    if Runtime.CRIO in chosen and Runtime.PODMAN in chosen:
        chosen.remove(Runtime.PODMAN)
    return chosen


def _removes_all(chosen: Sequence[Runtime], backup: Backup) -> bool:
    """Whether no other runtime is left that pulls through the node."""
    kinds = {kind for runtime in chosen for kind in _sharing_files(runtime)}
    return all(each.runtime is None or each.runtime in kinds for each in backup.values())


def _sharing_files(runtime: Runtime | None) -> set[Runtime | None]:
    """The runtimes that share configuration files with ``runtime``."""
    shared: set[Runtime | None] = {Runtime.PODMAN, Runtime.CRIO}
    return shared if runtime in shared else {runtime}


def _config_files(files: HostFiles, runtime: Runtime | None, backup: Backup) -> Sequence[str]:
    """Files that may hold something of ours, recorded or not."""
    found: Sequence[str]
    match runtime:
        case None:
            found = [node_tables.CONFIG]
        case Runtime.CONTAINERD:
            found = containerd.config_files(files)
        case Runtime.DOCKER:
            found = [docker.CONFIG]
        case Runtime.K3S | Runtime.RKE2:
            found = [rancher.config(runtime)]
        case _:
            found = registries_conf.config_files(files)
    backed_up = [path for path, each in backup.items() if each.runtime in _sharing_files(runtime)]
    return list(dict.fromkeys([*found, *backed_up]))


def _without_mirror(path: str, current: bytes, backed_up: BackedUpFile | None) -> bytes | None:
    if backed_up is not None and backed_up.is_unchanged(current):
        return backed_up.before
    if path == docker.CONFIG:
        return docker.stripped(current, backed_up)
    left = toml_blocks.stripped(current, path)
    if left is not None and left != current and not path.endswith(".yaml"):
        toml_blocks.parse(left, path)
    return left


_FILE_MODE = 0o644
_BACKUP_MODE = 0o600
"""Some of these files hold credentials of registries."""


def apply(
    files: HostFiles, plan: InstallPlan, *, url: str, confirm: Callable[[], None] | None = None
) -> None:
    """Apply ``plan``. If a write or ``confirm`` fails, roll back and raise `MirrorError`.

    The backup is written first, so uninstall works after a crash at any point.
    """
    if not plan.needed and not plan.forgotten:
        return
    for change in plan.needed:
        if files.read(change.path) != change.current:
            raise MirrorError(
                f"{change.path} has just been changed by another program; run this again"
            )
    old, made = read_backup(files)
    new = _next_backup(old, plan, url)
    directories: Sequence[str] = made
    undo: list[Callable[[], None]] = [lambda: _write_backup(files, old, directories)]
    try:
        directories = _directories(files, made, plan.needed)
        _write_backup(files, {**old, **new}, directories)
        for change in plan.needed:
            undo.append(partial(_replace_file, files, change.path, change.current))
            _replace_file(files, change.path, change.after)
        if confirm is not None:
            confirm()
        _write_backup(files, new, directories)
    except (OSError, MirrorError) as error:
        for step in reversed(undo):
            with contextlib.suppress(OSError):
                step()
        if isinstance(error, MirrorError):
            raise
        raise MirrorError(f"cannot write {error.filename}: {explain(error)}") from error


def _next_backup(old: Backup, plan: InstallPlan, url: str) -> dict[str, BackedUpFile]:
    """The backup after ``plan``, without the files that it restores."""
    backup = {path: each for path, each in old.items() if path not in plan.forgotten}
    for change in plan.needed:
        backup.pop(change.path, None)
        if change.after is not None and change.after != change.without_ours:
            backup[change.path] = BackedUpFile(
                runtime=change.runtime,
                url=url,
                before=change.without_ours,
                after=sha256(change.after),
            )
    return backup


def _directories(files: HostFiles, made: Sequence[str], changes: Iterable[Change]) -> Sequence[str]:
    """Directories created by this and earlier installs, outermost first."""
    paths = [FILE, *(change.path for change in changes if change.after is not None)]
    missing = [each for path in paths for each in missing_directories(files, path)]
    return sorted({*made, *missing}, key=lambda path: (path.count("/"), path))


def _write_backup(files: HostFiles, backup: Backup, directories: Sequence[str]) -> None:
    """Write the backup, or delete it if it is empty. Also removes our empty directories."""
    kept = {backup_path(path): each.before for path, each in backup.items()}
    for path, before in kept.items():
        if before is not None:
            _replace_file(files, path, before, mode=_BACKUP_MODE)
    for path in files.glob(f"{DIRECTORY}/*.before"):
        if kept.get(path) is None:
            files.resolve(path).unlink()
    if backup:
        _replace_file(files, FILE, render_backup(backup, directories))
    else:
        files.resolve(FILE).unlink(missing_ok=True)
    for directory in reversed(directories):
        with contextlib.suppress(OSError):  # it is not empty: somebody uses it
            files.resolve(directory).rmdir()


def _replace_file(
    files: HostFiles, path: str, content: bytes | None, *, mode: int = _FILE_MODE
) -> None:
    """Replace a file in one step, keeping owner, mode and attributes; None removes it."""
    target = files.resolve(path)
    if content is None:
        target.unlink(missing_ok=True)
        if target.parent.is_dir():
            _sync_directory(target.parent)
        return
    for directory in missing_directories(files, path):
        files.resolve(directory).mkdir(mode=0o755, exist_ok=True)
    part = target.with_name(f".{target.name}.eagle-node.part")
    try:
        descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            _copy_owner_and_mode(target, descriptor, mode)
            os.fsync(descriptor)
        if target.exists():
            _copy_attributes(target, part)
        os.replace(part, target)
    except OSError:
        with contextlib.suppress(OSError):
            part.unlink(missing_ok=True)
        raise
    _sync_directory(target.parent)


def _copy_owner_and_mode(target: Path, descriptor: int, mode: int) -> None:
    """Give a new file the owner and mode of the one that it replaces, or ``mode``."""
    try:
        was = target.stat()
    except FileNotFoundError:
        os.fchmod(descriptor, mode)
        return
    if (was.st_uid, was.st_gid) != (os.geteuid(), os.getegid()):
        os.fchown(descriptor, was.st_uid, was.st_gid)
    os.fchmod(descriptor, stat.S_IMODE(was.st_mode))


def _copy_attributes(target: Path, part: Path) -> None:
    """Copy extended attributes (SELinux labels), but not the modification time."""
    shutil.copystat(target, part)
    os.utime(part)


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


ALL_OTHERS = "all other registries"


class RuntimeView(Struct, frozen=True, kw_only=True):
    """One runtime's configuration."""

    runtime: Runtime
    files: tuple[str, ...]
    """The configuration files that exist."""
    registries: Mapping[str, str]
    """The configuration file of each mirrored registry."""


def show(files: HostFiles, runtime: Runtime, mirror: Mirror) -> RuntimeView:
    """Read which registries are mirrored. Raises `MirrorError`."""
    match runtime:
        case Runtime.CONTAINERD:
            found = _containerd(files, mirror)
            paths = [
                path for path in containerd.config_files(files) if files.read(path) is not None
            ]
        case Runtime.K3S | Runtime.RKE2:
            names = rancher.mirrored(files, mirror, runtime)
            found = {ALL_OTHERS if n == rancher.ALL else n: path for n, path in names.items()}
            paths = [
                path for path in {rancher.config(runtime), *found.values()} if files.read(path)
            ]
        case Runtime.DOCKER:
            content = files.read(docker.CONFIG)
            mirrors = docker.parse(content or b"", docker.CONFIG).get(docker.KEY, [])
            is_named = isinstance(mirrors, list) and docker.names(mirrors, mirror.url)
            found = {docker.HUB: docker.CONFIG} if is_named else {}
            paths = [] if content is None else [docker.CONFIG]
        case _:
            found = dict(registries_conf.mirrored(files, mirror))
            paths = list(registries_conf.config_files(files))
    return RuntimeView(runtime=runtime, files=tuple(paths), registries=found)


def _containerd(files: HostFiles, mirror: Mirror) -> dict[str, str]:
    configuration = read_configuration(files, with_ours=True)
    roots = configuration.roots
    if not roots:
        if not configuration.cri_is_off:
            return {}
        roots = [CERTS]
    found: dict[str, str] = {}
    for root in roots:
        for path in files.glob(f"{root}/*/hosts.toml"):
            name = path.split("/")[-2]
            if containerd.has_host(files.read(path) or b"", mirror.url, path):
                registry = ALL_OTHERS if name == "_default" else containerd.registry_of(name)
                found.setdefault(registry, path)
    return found
