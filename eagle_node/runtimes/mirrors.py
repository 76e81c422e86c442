"""Installs, uninstalls and shows the mirror for all runtimes. All files change or none."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.common.files import (
    exists,
    is_directory,
    is_regular_file,
    sync_directory,
    write_atomically,
)
from eagle_node.runtimes import (
    buildkit,
    containerd,
    docker,
    node_tables,
    proxy_variables,
    rancher,
    registries_conf,
    snapshotters,
    toml_blocks,
    unmanaged,
)
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    BACKUP_DIRECTORY,
    PROGRAM_PATH,
    RECORD,
    BackedUpFile,
    Backup,
    Change,
    HostFiles,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
    RuntimeRegistry,
    backup_path,
    explain,
    read_backup,
    render_backup,
    sha256,
)


class _Editor(Protocol):
    """The module that edits a runtime's files. Its functions raise `MirrorError`."""

    def install(
        self, files: HostFiles, mirror: Mirror, runtime: Runtime, backup: Backup
    ) -> InstallPlan: ...

    def config_files(self, files: HostFiles, runtime: Runtime) -> list[str]:
        """Every file that could hold something of ours."""

    def mirrored(self, files: HostFiles, url: str, runtime: Runtime) -> dict[str, str]:
        """The configuration file of each registry that is pulled from ``url``."""


_EDITORS: Mapping[Runtime, _Editor] = {
    Runtime.CONTAINERD: containerd,
    Runtime.DOCKER: docker,
    Runtime.PODMAN: registries_conf,
    Runtime.CRIO: registries_conf,
    Runtime.K3S: rancher,
    Runtime.RKE2: rancher,
    Runtime.BUILDKIT: buildkit,
}
_PROGRAMS = {
    Runtime.DOCKER: ("dockerd",),
    Runtime.PODMAN: ("podman", "skopeo", "buildah"),
    Runtime.BUILDKIT: ("buildkitd",),
}
"""A runtime's programs, where they do not have its name."""


class RuntimeView(Struct, frozen=True, kw_only=True):
    """One runtime's configuration."""

    runtime: Runtime
    files: tuple[str, ...]
    """The configuration files that exist, and can be read."""
    registries: Mapping[str, str]
    """The configuration file of each mirrored registry."""


def installed_runtimes(files: HostFiles) -> list[Runtime]:
    """The runtimes with a program in `PROGRAM_PATH`, or with an unmanaged daemon.

    For k3s and RKE2 their directory is enough, and for BuildKit a builder of buildx.
    """

    def is_installed(runtime: Runtime) -> bool:
        is_rancher = _EDITORS[runtime] is rancher
        if is_rancher and is_directory(files.resolve(rancher.certs(runtime)).parent):
            return True
        if runtime is Runtime.BUILDKIT and buildkit.container_builders(files):
            return True
        if unmanaged.daemons(files, runtime):
            return True
        names = _PROGRAMS.get(runtime, [runtime])
        paths = [f"{directory}/{name}" for name in names for directory in PROGRAM_PATH]
        return any(os.access(files.resolve(path), os.X_OK) for path in paths)

    return list(filter(is_installed, Runtime))


def installed_urls(backup: Backup, runtimes: Iterable[Runtime]) -> set[str]:
    """The mirror URLs installed for ``runtimes``, or else for any runtime."""
    kinds = _sharing_files(runtimes)
    theirs = {each.url for each in backup.values() if each.runtime in kinds}
    return theirs or {each.url for each in backup.values()}


def show(files: HostFiles, runtime: Runtime, mirror: Mirror) -> RuntimeView:
    """Read which registries are mirrored. Raises `MirrorError`."""
    found = _EDITORS[runtime].mirrored(files, mirror.url, runtime)
    paths = dict.fromkeys([*_EDITORS[runtime].config_files(files, runtime), *found.values()])
    existing = []
    for path in paths:
        with suppress(MirrorError):  # Docker's certs.d may be closed to other users
            if files.read(path) is not None:
                existing.append(path)
    return RuntimeView(runtime=runtime, files=tuple(existing), registries=found)


def install(
    files: HostFiles, runtimes: Iterable[Runtime], mirror: Mirror, backup: Backup
) -> InstallPlan:
    """Plan the changes that make ``runtimes`` use ``mirror``. Raises `MirrorError`.

    Registries of an earlier install stay, at the address of ``mirror``.
    """
    chosen = _distinct(runtimes)
    planned = {each: _EDITORS[each].install(files, mirror, each, backup) for each in chosen}
    plans = list(planned.values())
    upstreams = [each for plan in plans for each in plan.upstreams]
    plans.append(_plan_tables(files, planned, mirror.url, backup))
    # If containerd reads Docker's directory, both plan the file for Docker Hub. Docker's counts.
    by_path = {change.path: change for plan in plans for change in plan.changes}
    outdated = uninstall(files, chosen, backup).needed
    changes = [*by_path.values(), *(x for x in outdated if x.runtime and x.path not in by_path)]
    notes = [note for plan in plans for note in plan.notes]
    if any(each.path == node_tables.TABLES for each in plans[-1].needed):
        notes += [note for each in chosen for note in _login_notes(files, each, planned[each])]
    notes += snapshotters.bypass_notes(files, chosen, mirror.url)
    restarts = [runtime for plan in plans for runtime in plan.restarts]
    return InstallPlan(changes=changes, notes=notes, upstreams=upstreams, restarts=restarts)


def own_logins(files: HostFiles, runtime: Runtime) -> list[str]:
    """The hosts with a login in containerd's own settings. No other host gets it, nor the node.

    Raises `MirrorError`.
    """
    if _EDITORS[runtime] is rancher:
        return rancher.logins(files, runtime)
    return containerd.logins(files) if runtime is Runtime.CONTAINERD else []


def _login_notes(files: HostFiles, runtime: Runtime, plan: InstallPlan) -> list[str]:
    asked = {mirror.name for each in plan.upstreams for mirror in each.mirrors}
    return [
        f"the node does not get {runtime}'s login for the mirror {name}, so it may ask the "
        "registry instead; give the node a login for that mirror (docker-config)"
        for name in own_logins(files, runtime)
        if name in asked
    ]


def has_outdated_tables(files: HostFiles, url: str, backup: Backup) -> bool:
    """Whether the node's tables differ from the settings of the runtimes that pull from ``url``.

    Raises `MirrorError`.
    """
    plan = _plan_tables(files, {}, url, backup)
    return any(each.path == node_tables.TABLES for each in plan.needed)


def _plan_tables(
    files: HostFiles, planned: Mapping[Runtime, InstallPlan], url: str, backup: Backup
) -> InstallPlan:
    """Plan the node's tables. They also serve the runtimes that use it and are not ``planned``."""
    upstreams: list[RuntimeRegistry] = []
    for runtime in _distinct(Runtime):
        if chosen := runtime.sharing_files & planned.keys():
            upstreams += planned[chosen.pop()].upstreams
            continue
        try:
            for each in sorted({url, *installed_urls(backup, [runtime])}):
                upstreams += _current_upstreams(files, runtime, each, backup)
        except MirrorError:  # the command is not about this runtime
            known = [each for plan in planned.values() for each in plan.upstreams]
            return node_tables.install(files, known, is_complete=False)
    return node_tables.install(files, upstreams, is_complete=True)


def _current_upstreams(
    files: HostFiles, runtime: Runtime, url: str, backup: Backup
) -> list[RuntimeRegistry]:
    """A runtime's settings for the registries that it pulls from ``url``. Raises `MirrorError`."""
    editor = _EDITORS[runtime]
    if not (names := editor.mirrored(files, url, runtime)):
        return []
    mirror = Mirror(url=url, registries=tuple(name for name in names if name != ALL_OTHERS))
    return editor.install(files, mirror, runtime, backup).upstreams


def uninstall(files: HostFiles, runtimes: Iterable[Runtime], backup: Backup) -> InstallPlan:
    """Plan the removal: restore unchanged files from the backup, else remove only our part."""
    chosen = _distinct(runtimes)
    plan = InstallPlan()
    owners: dict[str, Runtime | None] = {}
    for runtime in chosen:
        recorded = [path for path, each in backup.items() if each.runtime in runtime.sharing_files]
        owners |= dict.fromkeys(_EDITORS[runtime].config_files(files, runtime) + recorded, runtime)
    if Runtime.DOCKER not in chosen and docker.is_installed(backup):
        owners.pop(docker.HUB_HOSTS, None)  # containerd may read that directory too
    if {each.runtime for each in backup.values()} <= {None, *_sharing_files(chosen)}:
        # No other runtime is left that needs the node's tables.
        recorded = [path for path, each in backup.items() if each.runtime is None]
        owners |= dict.fromkeys([node_tables.CONFIG, node_tables.TABLES, *recorded])
    plan.forgotten.extend(path for path in owners if path in backup)
    for path, owner in owners.items():
        if (current := files.read(path)) is not None:
            after = _without_mirror(files, path, current, backup)
            plan.changes.append(Change(path, owner, current, after, after))
        elif path in backup:
            if link := files.dangling_link(path):  # its volume may come back, with the mirror
                raise MirrorError(
                    f"{path} cannot be restored: the symbolic link {link} leads nowhere; mount or "
                    "restore its target, or remove the link, and run this again"
                )
            plan.notes.append(f"{path} no longer exists: nothing to restore")
    plan.notes.extend(containerd.unread_files(files, plan.changes))
    if any(map(docker.changes_proxy, plan.needed)):
        plan.restarts.append(Runtime.DOCKER)
    return plan


def without_manual_proxies(
    files: HostFiles, plan: InstallPlan, runtimes: Iterable[Runtime], node_urls: Collection[str]
) -> InstallPlan:
    """An uninstall ``plan`` that also removes hand-written proxy settings which name the node.

    A runtime cannot pull without its proxy. Raises `MirrorError`.
    """
    changes = {change.path: change for change in plan.changes}
    notes = [*plan.notes]
    restarts = [*plan.restarts]
    if change := changes.get(docker.CONFIG):
        after = docker.without_node(change.after, node_urls)
        if after != change.after:
            changes[change.path] = replace(change, without_ours=after, after=after)
            notes.append(f"{change.path} had the node in `proxies`, which is removed as well")
            restarts.append(Runtime.DOCKER)
    for runtime in runtimes:
        found = proxy_variables.without_node(files, runtime, node_urls, ignored=docker.DROP_IN)
        changes |= {change.path: change for change in found.changes}
        notes += found.notes
        restarts += found.restarts
    return replace(plan, changes=[*changes.values()], notes=notes, restarts=restarts)


def _distinct(runtimes: Iterable[Runtime]) -> list[Runtime]:
    """podman and CRI-O share their files. Keep CRI-O, which also needs a reload."""
    chosen = set(runtimes)
    return sorted(chosen - {Runtime.PODMAN} if Runtime.CRIO in chosen else chosen)


def _sharing_files(runtimes: Iterable[Runtime]) -> set[Runtime]:
    return {each for runtime in runtimes for each in runtime.sharing_files}


def _without_mirror(files: HostFiles, path: str, current: bytes, backup: Backup) -> bytes | None:
    """A file without our part. If this user may not read its copy, the marks in it decide."""
    backed_up = backup.get(path)
    if path in docker.OWN_FILES:
        return None
    if backed_up is not None and backed_up.is_readable and backed_up.after == sha256(current):
        return backed_up.before
    if path == docker.CONFIG:
        return docker.original(files, backup)
    left = toml_blocks.original(files, path)
    if left != current and not path.endswith(".yaml") and path != node_tables.CONFIG:
        toml_blocks.parse(left, path)
    return left


def apply(
    files: HostFiles, plan: InstallPlan, *, url: str, confirm: Callable[[], None] | None = None
) -> None:
    """Apply ``plan``. If a write or ``confirm`` fails, roll back and raise `MirrorError`.

    The backup is written first, so uninstall works after a crash at any point.
    """
    if not plan.needed and not plan.forgotten:
        return
    if changed := [each.path for each in plan.needed if files.read(each.path) != each.current]:
        raise MirrorError(f"{changed[0]} has just been changed by another program; run this again")
    old, made = read_backup(files)
    new = next_backup(old, plan, url)
    undo: list[Callable[[], None]] = [lambda: _write_backup(files, old, made)]
    try:
        paths = [RECORD, *(each.path for each in plan.needed if each.after is not None)]
        made = sorted({*made, *(each for path in paths for each in _missing_parents(files, path))})
        _write_backup(files, {**old, **new}, made)
        for change in plan.needed:
            undo.append(partial(_replace_file, files, change.path, change.current))
            _replace_file(files, change.path, change.after, copy_of=change.copy_of)
        if confirm is not None:
            confirm()
        _write_backup(files, new, made)
    except (OSError, MirrorError) as error:
        for step in reversed(undo):
            with suppress(OSError):
                step()
        if isinstance(error, MirrorError):
            raise
        raise MirrorError(f"cannot write {error.filename}: {explain(error)}") from error


def next_backup(old: Backup, plan: InstallPlan, url: str) -> Backup:
    """The backup after ``plan``, without the files that it restores."""
    backup = {path: each for path, each in old.items() if path not in plan.forgotten}
    for path in backup.keys() & {each.path for each in plan.changes}:
        backup[path] = replace(backup[path], url=url)  # also if its content stays the same
    for each in plan.needed:
        backup.pop(each.path, None)
        if each.after is not None and each.after != each.without_ours:
            backup[each.path] = BackedUpFile(
                each.runtime, url, each.without_ours, sha256(each.after)
            )
    return backup


def _write_backup(files: HostFiles, backup: Backup, directories: Sequence[str]) -> None:
    """Write the backup, or delete it if it is empty. Also removes our empty directories.

    Each copy that the record names exists at all times, because a kill may come at any step.
    """
    copies = {
        backup_path(path): each.before for path, each in backup.items() if each.before is not None
    }
    for path, content in copies.items():
        _replace_file(files, path, content, mode=0o600)  # some hold credentials
    _replace_file(files, RECORD, render_backup(backup, directories) if backup else None)
    for path in set(files.glob(f"{BACKUP_DIRECTORY}/*.before")) - copies.keys():
        _replace_file(files, path, None)
    for directory in reversed(directories):
        with suppress(OSError):  # it is not empty: somebody uses it
            files.resolve(directory).rmdir()


def _missing_parents(files: HostFiles, path: str) -> list[str]:
    """Directories that a file at ``path`` needs and that are not there, outermost first."""
    parents = map(str, reversed(Path(path).parents))
    return [each for each in parents if not is_directory(files.resolve(each))]


def _replace_file(
    files: HostFiles, path: str, content: bytes | None, *, mode: int = 0o644, copy_of: str = ""
) -> None:
    """Replace a file durably in one step; None removes it.

    It gets the owner, mode and attributes of ``copy_of`` if that is a file, or else keeps its own.
    """
    target = files.resolve(path)
    if content is not None:
        for parent in _missing_parents(files, path):
            files.resolve(parent).mkdir(mode=0o755, exist_ok=True)
            files.resolve(parent).chmod(0o755)  # whatever the umask: the node's user reads some
        template = next(filter(is_regular_file, (files.resolve(copy_of or path), target)), None)
        write_atomically(target, content, mode=mode, template=template, is_durable=True)
    elif exists(target):
        target.unlink()
        sync_directory(target.parent)
