"""Colour palettes: our own, and those derived from Textual's themes.

The light one is darkened until each text colour has the contrast of WCAG 2.1, AA (4.5 to 1).
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache, cached_property

from rich.color import Color, blend_rgb
from rich.style import Style as RichStyle
from textual.theme import BUILTIN_THEMES, Theme

from eagle_tui.text import Style

DARK = "eagle-dark"
LIGHT = "eagle-light"


@dataclass(frozen=True, kw_only=True)
class Palette:
    """Colours as ``#rrggbb``: four backgrounds, and one for the text of each `Style`."""

    dark: bool
    background: str
    surface: str
    """Dialogs and the tabs."""
    panel: str
    """The bars at the top and the bottom."""
    cursor: str
    """The current row."""
    text: str
    strong: str
    muted: str
    faint: str
    accent: str
    good: str
    warn: str
    bad: str
    registry: str

    @cached_property
    def styles(self) -> dict[Style, RichStyle]:
        """The colours of each `Style`, as Rich draws them."""
        return {
            Style.TEXT: RichStyle(color=self.text),
            Style.STRONG: RichStyle(color=self.strong, bold=True),
            Style.MUTED: RichStyle(color=self.muted),
            Style.FAINT: RichStyle(color=self.faint),
            Style.ACCENT: RichStyle(color=self.accent),
            Style.SELECTED: RichStyle(color=self.background, bgcolor=self.accent, bold=True),
            Style.GOOD: RichStyle(color=self.good),
            Style.WARN: RichStyle(color=self.warn),
            Style.BAD: RichStyle(color=self.bad),
            Style.REGISTRY: RichStyle(color=self.registry),
        }

    def theme(self, name: str) -> Theme:
        """The palette for Textual's own widgets and the style sheet."""
        return Theme(
            name=name,
            dark=self.dark,
            primary=self.accent,
            success=self.good,
            warning=self.warn,
            error=self.bad,
            foreground=self.text,
            background=self.background,
            surface=self.surface,
            panel=self.panel,
            variables={
                "rule": self.faint,
                "muted": self.muted,
                "strong": self.strong,
                "block-cursor-foreground": self.background,
                "footer-description-foreground": self.muted,
                "input-selection-background": self.cursor,
                "scrollbar": self.faint,
                "scrollbar-hover": self.muted,
                "scrollbar-background": self.surface,
            },
        )


PALETTES = {
    DARK: Palette(
        dark=True,
        background="#0f141b",
        surface="#141b24",
        panel="#1c2530",
        cursor="#263646",
        text="#cfd8e3",
        strong="#ffffff",
        muted="#94a2b3",
        faint="#33404e",
        accent="#56b4e9",
        good="#14b88a",
        warn="#f0e442",
        bad="#ff7a33",
        registry="#e69f00",
    ),
    LIGHT: Palette(
        dark=False,
        background="#f4f5f2",
        surface="#fcfcfa",
        panel="#e3e7e8",
        cursor="#d3e4f0",
        text="#27313b",
        strong="#000000",
        muted="#566270",
        faint="#c3cacf",
        accent="#005f96",
        good="#006b4e",
        warn="#6f5c00",
        bad="#a83f00",
        registry="#855200",
    ),
}


@cache
def palettes() -> dict[str, Palette]:
    """All palettes by name. Only our own are colour-blind safe."""
    others = (theme for theme in BUILTIN_THEMES.values() if (theme.background or "")[:1] == "#")
    return PALETTES | {each.name: _from_theme(each) for each in others if each.foreground}


def _from_theme(theme: Theme) -> Palette:
    background = str(theme.background)
    text = str(theme.foreground)
    return Palette(
        dark=theme.dark,
        background=background,
        surface=theme.surface or background,
        panel=theme.panel or background,
        cursor=_mixed(background, theme.primary, 0.25),
        text=text,
        strong=_mixed(text, "#ffffff" if theme.dark else "#000000", 0.6),
        muted=_mixed(text, background, 0.3),
        faint=_mixed(text, background, 0.75),
        accent=theme.primary,
        good=theme.success or theme.primary,
        warn=theme.warning or theme.primary,
        bad=theme.error or theme.primary,
        registry=theme.warning or theme.primary,
    )


def _mixed(one: str, other: str, share: float) -> str:
    """``#rrggbb`` with a ``share`` of ``other``."""
    first, second = Color.parse(one).get_truecolor(), Color.parse(other).get_truecolor()
    return blend_rgb(first, second, share).hex
