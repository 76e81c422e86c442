"""What releases promise each other (docs/stability.md), as recordings and tests.

    recorded/RELEASE/messages.json   the bytes and the fields of each message
    recorded/RELEASE/constants.json  framing, layout, hashes; names of options, metrics and routes
    recorded/RELEASE/data.json       a data directory

``make record`` writes them (`__main__`). `next_release` builds a newer node for the upgrade test.
"""

import json
from pathlib import Path
from typing import Any

RECORDED = Path(__file__).parent / "recorded"
RELEASES = sorted(each.name for each in RECORDED.iterdir())
"""Those that this build must work with."""


def recording(release: str, name: str) -> dict[str, Any]:
    """The content of one file."""
    return dict(json.loads((RECORDED / release / f"{name}.json").read_text()))
