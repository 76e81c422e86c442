"""``make record``: record the messages, the constants and a data directory of this build.

They go to ``recorded/VERSION`` until that version is released: git has its tag, or the changelog
has entries after it. From then on that directory never changes, and they go to
``recorded/unreleased``.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from eagle_node import __version__
from tests.support import ROOT, write
from tests.wire import RECORDED, constants, data_directory, messages


def main() -> None:
    target = RECORDED / ("unreleased" if _is_released() else __version__)
    with tempfile.TemporaryDirectory() as directory:
        data = asyncio.run(data_directory.record(Path(directory)))
    recordings = {"messages": messages.record(), "constants": constants.record(), "data": data}
    shutil.rmtree(RECORDED / "unreleased", ignore_errors=True)
    for name, entries in recordings.items():
        write(target / f"{name}.json", _one_per_line(entries))
    print(f"wrote {target.relative_to(ROOT)}")


def _is_released() -> bool:
    """A clone may lack the tags."""
    tags = subprocess.check_output(["git", "tag", "--list", f"v{__version__}"], cwd=ROOT)
    later, is_listed, _ = (ROOT / "CHANGELOG.md").read_text().partition(f"## [{__version__}]")
    return bool(tags) or (bool(is_listed) and "\n- " in later)


def _one_per_line(entries: Mapping[str, object]) -> str:
    lines = [f"{json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries)]
    return "{\n" + ",\n".join(lines) + "\n}\n"


if __name__ == "__main__":
    main()
