"""Commands of a real unprivileged user.

``python -m tests.support.users UID COMMAND…`` runs one. The interpreter and the project may be in a
home directory that is closed to that user, so a mount namespace shows them, and nothing else of it.
"""

from __future__ import annotations

import ctypes
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support import ROOT

NOBODY = 65534
OTHER = 4711
"""A second user, who has no name."""
_DAC = "-dac_override,-dac_read_search"
WITH_FILE_PERMISSIONS = ("setpriv", f"--bounding-set={_DAC}", f"--inh-caps={_DAC}", "--")
"""The prefix of a command that stays root, but cannot pass by the permissions of files."""
_MS_BIND = 0x1000
_MS_PRIVATE_TREE = 0x44000
"""mount(2): MS_PRIVATE and MS_REC."""


def as_user(uid: int, *argv: str) -> tuple[str, ...]:
    """``argv`` for the user and the group ``uid``, without capabilities."""
    return ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", __name__, str(uid), *argv)


@contextmanager
def public_directory() -> Iterator[Path]:
    """A directory in which every user can create files, unlike pytest's."""
    with TemporaryDirectory(prefix="eagle-") as name:
        Path(name).chmod(0o1777)
        yield Path(name)


def _mount(source: str, target: Path, kind: str = "", flags: int = 0, options: str = "") -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(source.encode(), bytes(target), kind.encode(), flags, options.encode()):
        raise OSError(ctypes.get_errno(), f"cannot mount {target}")


def _show(directories: list[Path]) -> None:
    """Cover their closed parents with empty directories, and mount them there again."""
    handles = {each: os.open(each, os.O_PATH) for each in directories}
    for directory, handle in sorted(handles.items()):
        for parent in reversed(directory.parents):
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                _mount("tests", parent, "tmpfs", options="mode=755")
        if not directory.exists():
            directory.mkdir(parents=True)
            _mount(f"/proc/self/fd/{handle}", directory, flags=_MS_BIND)


def _main(uid: str, *argv: str) -> None:
    os.unshare(os.CLONE_NEWNS)
    _mount("", Path("/"), flags=_MS_PRIVATE_TREE)
    project = [str(each) for each in ROOT.iterdir() if each.is_dir()]  # ROOT may be closed too
    _show([Path(each).resolve() for each in (sys.base_prefix, sys.prefix, *project)])
    os.chdir("/")
    user = (f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "--pdeathsig=keep")
    os.execvp("setpriv", ["setpriv", *user, "--", *argv])


if __name__ == "__main__":
    _main(*sys.argv[1:])
