"""``make record``: record the messages, the constants and a data directory of this build.

They go to ``recorded/VERSION`` until git has the tag of that version. From then on that directory
never changes, and they go to ``recorded/unreleased``.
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
    tags = subprocess.check_output(["git", "tag", "--list", f"v{__version__}"], cwd=ROOT)
    target = RECORDED / ("unreleased" if tags else __version__)
    with tempfile.TemporaryDirectory() as directory:
        data = asyncio.run(data_directory.record(Path(directory)))
    recordings = {"messages": messages.record(), "constants": constants.record(), "data": data}
    shutil.rmtree(RECORDED / "unreleased", ignore_errors=True)
    for name, entries in recordings.items():
        write(target / f"{name}.json", _one_per_line(entries))
    print(f"wrote {target.relative_to(ROOT)}")


def _one_per_line(entries: Mapping[str, object]) -> str:
    lines = [f"{json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries)]
    return "{\n" + ",\n".join(lines) + "\n}\n"


if __name__ == "__main__":
    main()
