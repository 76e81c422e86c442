"""Pictures of the dashboard: ``python -m tests.tui.pictures [DIRECTORY | --goldens]``.

Writes each as SVG and as text into DIRECTORY. ``--goldens`` writes what the tests compare with: the
texts, and the picture in the documents. Look at their difference before you commit it.
"""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path
from typing import NamedTuple

from eagle_tui.pages import PAGES
from eagle_tui.palette import DARK, LIGHT

from tests.support import ROOT, write
from tests.support.fake_node import FakeNode
from tests.tui.driver import dashboard

GOLDENS = Path(__file__).parent / "screens"
FIRST_PAGE = ROOT / "docs" / "dashboard.svg"
KEYS = {"\r": "enter"}


class Picture(NamedTuple):
    keys: str
    """That of the page, then others."""
    size: tuple[int, int] = (80, 24)
    theme: str = DARK
    members: int = 12
    transfers: int = 5


PICTURES = {
    **{name: Picture(str(number)) for number, name in enumerate(PAGES, start=1)},
    "help": Picture("2?"),
    "member": Picture("2d"),
    "evict": Picture("6e"),
    "explanation": Picture("3w"),
    "tree": Picture("3\r"),
    "map": Picture("3\r", members=1000),
    "wide-rollouts": Picture("3", (200, 60)),
    "wide-map": Picture("3", (200, 60), members=1000),
    "phone-node": Picture("1", (54, 50)),
    "wide-node": Picture("1", (160, 45)),
    "wide-cluster": Picture("2", (160, 45), members=1000),
    "wide-transfers": Picture("4", (160, 45), LIGHT, transfers=60),
}


async def drawn(picture: Picture) -> tuple[str, str]:
    """Its text and its SVG."""
    node = FakeNode(picture.members, picture.transfers)
    async with dashboard(picture.keys[0], node, size=picture.size, theme=picture.theme) as ui:
        await ui.press(*(KEYS.get(key, key) for key in picture.keys[1:]))
        await ui.until(lambda: "asking the node" not in ui.text)
        return ui.text, ui.app.export_screenshot(title="eagle-node")


async def first_page_picture() -> str:
    """The SVG of the first page, in fonts that readers have: pages with it load no others."""
    _, svg = await drawn(Picture("1", (100, 30)))
    svg = re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL)
    fonts = "ui-monospace, SFMono-Regular, Menlo, Consolas, 'DejaVu Sans Mono', monospace"
    return svg.replace("font-family: Fira Code, monospace", f"font-family: {fonts}") + "\n"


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
