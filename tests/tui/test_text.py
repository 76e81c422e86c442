"""Lines, bars, charts, columns and colours."""

from __future__ import annotations

import pytest
from eagle_tui import text
from eagle_tui.palette import PALETTES, Palette
from eagle_tui.text import Style, fit, line, plain, width
from eagle_tui.widgets import Column, arrange
from hypothesis import given
from hypothesis import strategies as st

CELLS = st.integers(0, 60)
AMOUNTS = st.integers(0, 1 << 50)
NODE_ID = "a26ac11d3f017b1580eb49d5d32551ba"


@given(st.lists(st.text(max_size=40), max_size=4), CELLS, st.booleans())
def test_a_fitted_line_is_printable_and_has_its_width(
    texts: list[str], cells: int, right: bool
) -> None:
    assert plain(line(*texts)).isprintable()
    assert width(fit(line(*texts), cells, right=right)) == cells


@given(st.floats(-1, 2), st.integers(1, 60))
def test_a_bar_has_its_width(fraction: float, cells: int) -> None:
    assert width(text.bar(fraction, cells, Style.CACHE)) == cells
    assert width(text.slim_bar(fraction, cells, Style.CACHE)) == cells


@given(st.tuples(AMOUNTS, AMOUNTS, AMOUNTS), st.integers(3, 60))
def test_a_stacked_bar_shows_every_part(amounts: tuple[int, ...], cells: int) -> None:
    parts = [(amount, Style.TEXT, glyph) for amount, glyph in zip(amounts, "abc", strict=True)]
    bar = plain(text.stacked(parts, cells))
    assert len(bar) == cells
    assert [glyph in bar for glyph in "abc"] == [amount > 0 for amount in amounts]


@pytest.mark.parametrize(
    ("values", "cells", "top", "expected"),
    [
        pytest.param([0, 1, 4, 100], 2, 4, ["⢀⣿"], id="cut at the top"),
        pytest.param([8, 8], 2, 8, ["⠀⣿", "⠀⣿"], id="newest at the right"),
        pytest.param([9, 9, 0.001, 0], 1, 8, ["⡀"], id="oldest left out, small value visible"),
    ],
)
def test_a_chart_has_two_values_per_cell_and_four_dots_per_row(
    values: list[float], cells: int, top: int, expected: list[str]
) -> None:
    chart = text.area([(value, Style.PEERS) for value in values], cells, len(expected), top)
    assert list(map(plain, chart)) == expected


@given(AMOUNTS)
def test_the_largest_value_fills_at_least_a_fifth_of_the_scale(highest: int) -> None:
    assert highest <= text.scale_top(highest) <= max(1024, highest * 5.2)


def test_a_name_keeps_both_its_ends_and_an_id_its_prefix() -> None:
    assert text.middle("registry.example/team/app:v1", 11) == "regis…pp:v1"
    assert [len(text.middle("abcdefgh", cells)) for cells in range(10)] == [*range(9), 8]
    assert text.node_name("eu-1-web-0001-long", 11) == "eu-1-…-long"
    assert (text.node_name(NODE_ID, 40), text.node_name(NODE_ID, 20)) == (NODE_ID, "a26ac11d")


@pytest.mark.parametrize(
    ("image", "cells", "expected"),
    [
        ("ghcr.io/acme/checkout:1.2", 25, "ghcr.io/acme/checkout:1.2"),
        ("ghcr.io/acme/checkout:1.2", 24, "…/acme/checkout:1.2"),
        ("ghcr.io/acme/checkout:1.2", 16, "…/checkout:1.2"),
        ("ghcr.io/acme/checkout:1.2", 9, "chec…:1.2"),
        (f"quay.io/a/b@sha256:{'4' * 64}", 30, "quay.io/a/b@444444444444…"),
    ],
)
def test_a_long_image_name_drops_the_registry_first(image: str, cells: int, expected: str) -> None:
    assert text.image_name(image, cells) == expected


def test_ids_and_digests_in_text_are_abbreviated() -> None:
    short = text.with_short_names(f"held by {NODE_ID}, sha256:{'ab' * 32} by {NODE_ID[:16]}")
    assert short == f"held by a26ac11d, abababababab… by {NODE_ID[:16]}"


@given(st.integers(21, 200))
def test_columns_are_dropped_in_order_and_fill_the_width(cells: int) -> None:
    columns: list[Column[str]] = [
        Column("a", 8, text.middle),
        Column("b", 10, text.middle, grows=2, max_cells=30),
        Column("c", 10, text.middle, grows=1, drop=1),
        Column("d", 10, text.middle, drop=2),
    ]
    shown = {column.title: each for column, each in arrange(columns, cells)}
    assert "".join(shown) == ("ab" if cells < 32 else "abc" if cells < 43 else "abcd")
    assert 1 + sum(shown.values()) + len(shown) == cells


def luminance(colour: str) -> float:
    """Relative luminance of ``#rrggbb`` (WCAG 2.1)."""
    parts = [part / 255 for part in bytes.fromhex(colour[1:])]
    red, green, blue = (p / 12.92 if p <= 0.03928 else ((p + 0.055) / 1.055) ** 2.4 for p in parts)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


@pytest.mark.parametrize("palette", PALETTES.values(), ids=PALETTES)
def test_text_has_the_contrast_of_wcag_aa_on_every_background(palette: Palette) -> None:
    for style in set(Style) - {Style.FAINT, Style.SELECTED}:
        colour = palette.styles[style].color
        assert colour
        for ground in (palette.background, palette.surface, palette.panel, palette.cursor):
            dark, bright = sorted((luminance(colour.name), luminance(ground)))
            assert (bright + 0.05) / (dark + 0.05) >= 4.5, (style, ground)
