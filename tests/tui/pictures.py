"""Pictures of the dashboard: ``python -m tests.tui.pictures [DIRECTORY | --goldens]``.

Writes each as SVG and as text into DIRECTORY. ``--goldens`` writes what the tests compare with: the
texts, and the picture in the documents. Look at their difference before you commit it.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import NamedTuple

from eagle_tui.palette import DARK, LIGHT

from tests.support import ROOT, write
from tests.support.fake_node import FakeNode, IdleNode
from tests.tui.animation import animated, parts_of
from tests.tui.driver import dashboard

GOLDENS = Path(__file__).parent / "screens"
FIRST_PAGE = ROOT / "docs" / "dashboard.svg"


class Picture(NamedTuple):
    keys: str
    """For `Driver.open`."""
    size: tuple[int, int] = (80, 24)
    theme: str = DARK
    members: int = 12
    transfers: int = 5
    is_idle: bool = False


WIDE = (160, 48)
VIEWS = {
    "cluster": "1",
    "rollouts": "2",
    "nodes": "3",
    "images": "4",
    "events": "5",
    "list": "2a",
    "node": "3@\r",
    "transfers": "3@\r\r",
    "settings": "1s",
    "layers": "4L",
    "preheat": "4J",
}
"""The keys that lead to each page, for `Driver.open`."""
PICTURES = {
    **{name: Picture(keys) for name, keys in VIEWS.items()},
    **{
        f"idle-{name}": Picture(VIEWS[name], is_idle=True)
        for name in ("cluster", "rollouts", "node")
    },
    **{f"wide-{name}": Picture(VIEWS[name], WIDE) for name in ("cluster", "rollouts", "node")},
    "help": Picture("3?"),
    "describe": Picture("3d"),
    "evict": Picture("4Le"),
    "explanation": Picture("1w"),
    "large-cluster": Picture("1", members=1000),
    "map": Picture("2", members=1000),
    "wide-map": Picture("2", WIDE, members=1000),
    "wide-nodes": Picture("3", WIDE, LIGHT, members=1000),
    "phone-cluster": Picture("1", (54, 50)),
}


async def drawn(picture: Picture) -> tuple[str, str]:
    """Its text and its SVG."""
    node = IdleNode() if picture.is_idle else FakeNode(picture.members, picture.transfers)
    async with dashboard(picture.keys, node, size=picture.size, theme=picture.theme) as ui:
        await ui.until(lambda: "asking the node" not in ui.text)
        return ui.text, ui.app.export_screenshot(title="eagle-node")


async def first_page_picture() -> str:
    """The SVG of the first page, in fonts that readers have: pages with it load no others."""
    size = (100, 32)
    async with dashboard(size=size) as ui:
        return animated([set(parts_of(ui.strips))], *size)


async def main(target: str = "build/screenshots") -> None:
    directory = GOLDENS if target == "--goldens" else Path(target)
    if directory is GOLDENS:
        FIRST_PAGE.write_text(await first_page_picture())
    for name, picture in PICTURES.items():
        text, svg = await drawn(picture)
        write(directory / f"{name}.txt", text)
        if directory is not GOLDENS:
            print(write(directory / f"{name}.svg", svg))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
