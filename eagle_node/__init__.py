"""eagle-node: every container host is a proxy, a peer, and where needed a seeder and a tracker.

``docs/architecture.md`` has the packages, the path of a pull and the terms.
"""

import time
from functools import cache
from pathlib import Path

__version__ = "0.3.0"
"""The latest release."""


@cache
def build_version(root: Path = Path(__file__).parent.parent) -> str:
    """The version of this build: ``0.2.0`` at the tag ``v0.2.0``, else ``0.2.0+TIME.gCOMMIT``.

    ``root`` holds the package. In a clone git is asked, and uncommitted changes do not count.
    Elsewhere the package's metadata has the answer, because setuptools has called this function.
    """
    metadata = f"eagle_node-{__version__}*.dist-info/METADATA"
    if (root / "pyproject.toml").exists():
        if (root / ".git").exists():
            return _version_of_commit(root / ".git")
        metadata = "PKG-INFO"
    for path in root.glob(metadata):
        for line in path.read_text(encoding="utf-8").splitlines():
            if line.startswith("Version: "):
                return line.removeprefix("Version: ")
    return __version__


def _version_of_commit(repository: Path) -> str:
    import subprocess

    command = ["git", f"--git-dir={repository}", "log", "-1", "--no-show-signature"]
    command += ["--decorate=short", "--format=%ct%n%H%n%D"]
    try:
        output = subprocess.check_output(command, stderr=subprocess.DEVNULL, text=True)
    except (OSError, subprocess.CalledProcessError):
        return __version__
    seconds, commit, names = output.split("\n")[:3]
    if f"tag: v{__version__}" in names.split(", "):
        return __version__
    minute = time.strftime("%Y%m%d%H%M", time.gmtime(int(seconds)))
    return f"{__version__}+{minute}.g{commit[:7]}"
