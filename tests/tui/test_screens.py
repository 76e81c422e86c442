"""Whole screens compared with golden files; `pictures` says how to renew them."""

from __future__ import annotations

import re

import pytest
from eagle_tui.pages import PAGES
from eagle_tui.palette import PALETTES

from tests.tui.driver import dashboard
from tests.tui.pictures import FIRST_PAGE, GOLDENS, PICTURES, Picture, drawn, first_page_picture

WINDOW_COLOURS = {"#292929", "#c5c8c6", "#ff5f57", "#febc2e", "#28c840", "#d9d9d9"}
"""Those of the frame that Rich draws around an SVG."""


async def test_every_page_matches_its_golden() -> None:
    async with dashboard() as ui:
        for name in PAGES:
            await ui.open(PICTURES[name].keys)
            assert ui.text == (GOLDENS / f"{name}.txt").read_text()


@pytest.mark.parametrize(
    "name", sorted({*PICTURES, *(p.stem for p in GOLDENS.iterdir())} - {*PAGES})
)
@pytest.mark.slow
async def test_dialogs_and_other_sizes_match_their_goldens(name: str) -> None:
    text, _ = await drawn(PICTURES[name])
    assert text == (GOLDENS / f"{name}.txt").read_text()


async def test_the_picture_of_the_first_page_is_up_to_date() -> None:
    picture = await first_page_picture()
    assert picture == FIRST_PAGE.read_text()
    assert len(picture) < 150_000
    assert "url(http" not in picture


@pytest.mark.parametrize("theme", PALETTES)
async def test_a_page_has_the_colours_of_its_palette_only(theme: str) -> None:
    """This keeps it colour-blind safe."""
    _, svg = await drawn(Picture("3", theme=theme))
    used = set(re.findall(r"fill(?:=\"|: )(#[0-9a-f]{6})", svg)) - WINDOW_COLOURS
    assert used
    assert [colour for colour in used if colour not in vars(PALETTES[theme]).values()] == []
