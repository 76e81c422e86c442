"""A copy of the program, changed as a next release might be.

It also speaks the next wire version. Each of its datagrams has a new field and a new kind of
update, each raft message and each reply of a transfer follows an unknown one, and its cache has a
new table. It sends all that to older nodes too.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from eagle_node import __version__
from eagle_node.common.wire import SPOKEN
from tests.support import ROOT

VERSION = "99.0.0"
UNDERSTOOD = "received a greeting"
"""It logs this when another node of its release sends the new update and the new field."""
_GREETING = """\
class Greeting(Struct, frozen=True, array_like=True, tag=99):
    text: str


Update = Greeting | """
_ON_GREETING = f"""\
        if any(isinstance(each, Greeting) for each in packet.updates):
            known = tuple(each for each in packet.updates if not isinstance(each, Greeting))
            packet = replace(packet, updates=known)
            if SPOKEN.highest_common(packet.versions) == SPOKEN.highest:
                log.info({UNDERSTOOD!r})
"""
_FILTER = "        if isinstance(packet.message, PingReq)"
_SEND_RAFT = "                data += frame(message)\n"
_SEND_PIECES = "        while cursor.offset < cursor.stop:\n"
_LAST_FIELD = "\n\nclass _RawPacket("
_END_OF_MIGRATIONS = "    )\n\n    def __init__("
_SPOKEN = "SPOKEN = Versions({}, {})"
_EDITS = (
    ("__init__.py", f'__version__ = "{__version__}"', f'__version__ = "{VERSION}"'),
    ("cluster/swim/messages.py", "Update = ", _GREETING),
    ("cluster/swim/messages.py", _LAST_FIELD, f"    versions: Versions = FIRST\n{_LAST_FIELD}"),
    ("cluster/swim/service.py", "    Alive,\n", "    Alive,\n    Greeting,\n"),
    ("cluster/swim/service.py", "wire import ", "wire import SPOKEN, "),
    ("cluster/swim/service.py", _FILTER, _ON_GREETING + _FILTER),
    (
        "cluster/swim/service.py",
        "encode(packet)",
        'encode(replace(packet, updates=(Greeting("hi"), *packet.updates), versions=SPOKEN))',
    ),
    ("cluster/raft/connections.py", _SEND_RAFT, _SEND_RAFT.replace("= ", '= frame(["New"]) + ')),
    ("peer/sender.py", _SEND_PIECES, f'        self._send_frame(1, b"new")\n{_SEND_PIECES}'),
    (
        "cache/files.py",
        _END_OF_MIGRATIONS,
        f'        ["CREATE TABLE new (a)"],\n{_END_OF_MIGRATIONS}',
    ),
)


def build(directory: Path, *, skipped: int = 0) -> list[str]:
    """Write the copy into ``directory``. Returns the command that runs it.

    ``skipped`` releases lie between this one and the copy, each with a new wire version.
    """
    lowest = SPOKEN.highest + skipped
    spoken = _SPOKEN.format(SPOKEN.lowest, SPOKEN.highest), _SPOKEN.format(lowest, lowest + 1)
    package = directory / "eagle_node"
    shutil.copytree(ROOT / "eagle_node", package, ignore=shutil.ignore_patterns("__pycache__"))
    for name, old, new in (("common/wire.py", *spoken), *_EDITS):
        text = (package / name).read_text()
        assert text.count(old) == 1, f"{name} has changed: adapt the edit of {old!r}"
        (package / name).write_text(text.replace(old, new))
    return ["env", f"PYTHONPATH={directory}", sys.executable, "-P", "-m", "eagle_node"]
