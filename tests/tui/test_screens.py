"""Whole screens compared with golden files."""

from __future__ import annotations

import re

import pytest
from eagle_tui.palette import PALETTES

from tests.tui.pictures import GOLDENS, PICTURES, README, Picture, drawn, readme_picture
from tests.tui.stage import stage

_CHROME = {"#292929", "#c5c8c6", "#ff5f57", "#febc2e", "#28c840", "#d9d9d9"}
"""The window that the library draws around an SVG."""


PAGES = {name: each for name, each in PICTURES.items() if each == Picture(page=each.page)}
"""Those of one dashboard."""


async def test_every_page_matches_its_golden() -> None:
    """It is the text in ``screens``; `pictures` says how to renew it."""
    async with stage() as ready:
        for name, picture in PAGES.items():
            await ready.page(picture.page)
            assert ready.text() + "\n" == (GOLDENS / f"{name}.txt").read_text()


@pytest.mark.parametrize("name", sorted(PICTURES.keys() - PAGES.keys()))
async def test_dialogs_and_other_sizes_match_their_goldens(name: str) -> None:
    assert await drawn(PICTURES[name]) == (GOLDENS / f"{name}.txt").read_text()


async def test_the_readme_picture_is_up_to_date() -> None:
    picture = await readme_picture()
    assert picture == README.read_text()
    assert len(picture) < 150_000
    assert "url(http" not in picture


def test_no_golden_is_unused() -> None:
    assert sorted(path.stem for path in GOLDENS.iterdir()) == sorted(PICTURES)


@pytest.mark.parametrize("light", [False, True])
async def test_a_page_has_the_colours_of_its_palette_only(light: bool) -> None:
    """This keeps it colour-blind safe."""
    svg = await drawn(Picture(page="2", light=light), svg=True)
    palette = PALETTES["eagle-light" if light else "eagle-dark"]
    ours = {palette.background, palette.surface, palette.panel, palette.cursor}
    ours |= {v for v in vars(palette).values() if isinstance(v, str)}
    used = set(re.findall(r"fill(?:=\"|: )(#[0-9a-f]{6})", svg))
    assert used & ours
    assert used - ours - _CHROME == set()
