"""The packaged systemd service of this host."""

from __future__ import annotations

import os
import pwd
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

from eagle_node.common.errors import EagleError, StartError
from eagle_node.common.files import is_directory
from eagle_node.config.load import SERVICE_FILE, run_command
from eagle_node.security.cluster_key import SERVICE_USER

UNIT = "eagle-node.service"
_SOCKET_UNIT = "eagle-node.socket"


def has_service() -> bool:
    """Whether systemd runs and can start the unit."""
    return _load_state() == "loaded"


def is_masked() -> bool:
    """Whether an operator has forbidden systemd to start the unit."""
    return _load_state() == "masked"


def is_active() -> bool:
    """Whether systemd runs the node at this moment."""
    return has_service() and not _systemctl("is-active", "--quiet").returncode


def _load_state() -> str:
    """Empty unless systemd runs (sd_booted(3))."""
    if not is_directory(Path("/run/systemd/system")):
        return ""
    return _systemctl("show", "--value", "--property=LoadState").stdout.strip()


def how_to_start(*, has_key: bool) -> str:
    """The command that starts this host's node; the service also after a reboot."""
    start = "eagle-node init, or eagle-node join"
    if has_key:
        start = "systemctl enable --now eagle-node"
    if is_masked():
        return f"systemctl unmask eagle-node, and then {start}"
    return start if has_service() else run_command()


def has_service_with_own_user() -> bool:
    """As `has_service`, unless a drop-in runs it as another user than `SERVICE_USER`."""
    if not has_service():
        return False
    return _systemctl("show", "--value", "--property=User").stdout.strip() == SERVICE_USER


def refuse_root_in(data_dir: Path) -> None:
    """Raise `StartError` for root in the service's data directory.

    That node would lack the service's configuration, and leave files that the service cannot use.
    """
    with suppress(OSError, KeyError):
        is_of_service = os.geteuid() == 0 and data_dir.owner() == SERVICE_USER
        if is_of_service and has_service_with_own_user():
            raise StartError(
                f"data directory {data_dir} is that of the service; start the service (systemctl "
                "start eagle-node), or choose another with --data-dir"
            )


def require_restart() -> None:
    """Make the next `start_service` a restart, also that of a later command. It needs root."""
    from eagle_node.runtimes.services import add_pending
    from eagle_node.runtimes.system_files import RESTARTS

    with suppress(EagleError):
        add_pending([RESTARTS[None]])


def start_service(*, restart: bool) -> None:
    """Enable and start the service; returns when it is ready. Raises `EagleError`."""
    from eagle_node.runtimes.services import add_pending

    is_required = any(f"{each.unit}.service" == UNIT for each in add_pending([]))
    for action in ("enable", "restart" if restart or is_required else "start"):
        if (result := _systemctl(action)).returncode:
            raise EagleError(
                f"systemctl {action} {UNIT} failed: {' '.join(result.stderr.split()[:40])}; the "
                f"node's own words: journalctl -u {UNIT} -n 20"
            )


def stop_service() -> None:
    """Stop and disable the service and its socket unit. Raises `EagleError`."""
    _systemctl("disable", "--now", _SOCKET_UNIT)  # it may not be installed
    if (result := _systemctl("disable", "--now")).returncode:
        raise EagleError(
            f"systemctl disable --now {UNIT} failed: {' '.join(result.stderr.split())}"
        )


def let_service_read(path: Path) -> None:
    """As `give_to_service`, but only the file's group changes."""
    user = _user_of(path)
    if user is not None and os.geteuid() == 0:
        os.chown(path, -1, user.pw_gid)


def give_to_service(path: Path) -> None:
    """Make the service the owner of a file or directory below its configuration directory.

    It does nothing elsewhere, without root, or without that user. Raises `OSError`.
    """
    user = _user_of(path)
    if user is not None and os.geteuid() == 0:
        os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)


def is_closed_to_service(path: Path) -> bool:
    """Whether the service may not read a file in its configuration directory. Raises `OSError`."""
    user = _user_of(path)
    if user is None:
        return False
    found = path.stat()
    is_in_group = found.st_gid in os.getgrouplist(user.pw_name, user.pw_gid)
    is_open = found.st_mode & (stat.S_IRGRP if is_in_group else stat.S_IROTH)
    if found.st_uid == user.pw_uid or is_open or _has_acl(path):
        return False
    return has_service_with_own_user()


def _has_acl(path: Path) -> bool:
    """If so, its mode does not tell who may read it (acl(5))."""
    with suppress(OSError):
        return "system.posix_acl_access" in os.listxattr(path)
    return False


def _user_of(path: Path) -> pwd.struct_passwd | None:
    """The service's user, if it exists and ``path`` is below its configuration directory."""
    if SERVICE_FILE.parent in path.absolute().parents:
        with suppress(KeyError):
            return pwd.getpwnam(SERVICE_USER)
    return None


def _systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["systemctl", *arguments, UNIT]
    try:
        return subprocess.run(command, capture_output=True, text=True)
    except OSError as error:
        return subprocess.CompletedProcess(command, 1, "", str(error.strerror))
