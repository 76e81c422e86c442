"""The packaged systemd service of this host."""

from __future__ import annotations

import os
import pwd
import subprocess
from contextlib import suppress
from pathlib import Path

from eagle_node.common.errors import EagleError
from eagle_node.config.load import SERVICE_FILE
from eagle_node.security.cluster_key import SERVICE_USER

UNIT = "eagle-node.service"


def has_service() -> bool:
    """Whether systemd runs (sd_booted(3)) and knows the unit."""
    if not Path("/run/systemd/system").is_dir():
        return False
    return _systemctl("show", "--value", "--property=LoadState").stdout.strip() == "loaded"


def start_service(*, restart: bool) -> None:
    """Enable and start the service; returns when it is ready. Raises `EagleError`."""
    for action in ("enable", "restart" if restart else "start"):
        if (result := _systemctl(action)).returncode:
            raise EagleError(
                f"systemctl {action} {UNIT} failed: {' '.join(result.stderr.split()[:40])}; the "
                f"node's own words: journalctl -u {UNIT} -n 20"
            )


def give_to_service(path: Path) -> None:
    """Make the service the owner of a file or directory below its configuration directory.

    It does nothing elsewhere, without root, or without that user. Raises `OSError`.
    """
    if os.geteuid() == 0 and SERVICE_FILE.parent in path.absolute().parents:
        with suppress(KeyError):
            user = pwd.getpwnam(SERVICE_USER)
            os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)


def _systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["systemctl", *arguments, UNIT]
    try:
        return subprocess.run(command, capture_output=True, text=True)
    except OSError as error:
        return subprocess.CompletedProcess(command, 1, "", str(error.strerror))
