"""``python -m tests.differential install|table``: set the clients up, or list them in the docs."""

from __future__ import annotations

import argparse

from tests.differential.clients import install, write_table

_COMMANDS = {"install": install, "table": write_table}
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("command", choices=_COMMANDS)
_COMMANDS[parser.parse_args().command]()
