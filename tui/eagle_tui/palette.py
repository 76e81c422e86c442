"""Colour palettes: our own, and those derived from Textual's themes.

The light one is darkened until each text colour has the contrast of WCAG 2.1, AA (4.5 to 1).
"""

from __future__ import annotations

from dataclasses import dataclass

from rich.color import Color, blend_rgb
from rich.style import Style as RichStyle
from textual.theme import BUILTIN_THEMES, Theme

from eagle_tui.text import Line, Style

DARK = "eagle-dark"
LIGHT = "eagle-light"


@dataclass(frozen=True, slots=True, kw_only=True)
class Palette:
    """The backgrounds, and a colour (``#rrggbb``) for each style."""

    name: str
    dark: bool
    background: str
    surface: str
    """Panels."""
    panel: str
    """The bars at the top and the bottom."""
    cursor: str
    """The background of the current row."""
    styles: dict[Style, str]

    def theme(self) -> Theme:
        """The palette as a Textual theme."""
        styles = self.styles
        return Theme(
            name=self.name,
            dark=self.dark,
            primary=styles[Style.ACCENT],
            secondary=styles[Style.PEERS],
            accent=styles[Style.ACCENT],
            success=styles[Style.GOOD],
            warning=styles[Style.WARN],
            error=styles[Style.BAD],
            foreground=styles[Style.TEXT],
            background=self.background,
            surface=self.surface,
            panel=self.panel,
            variables={
                "rule": styles[Style.FAINT],
                "muted": styles[Style.MUTED],
                "strong": styles[Style.STRONG],
                "block-cursor-background": styles[Style.ACCENT],
                "block-cursor-foreground": self.background,
                "footer-background": self.panel,
                "footer-key-foreground": styles[Style.ACCENT],
                "footer-description-foreground": styles[Style.MUTED],
                "input-selection-background": self.cursor,
                "scrollbar": styles[Style.FAINT],
                "scrollbar-hover": styles[Style.MUTED],
                "scrollbar-active": styles[Style.ACCENT],
                "scrollbar-background": self.surface,
                "scrollbar-background-hover": self.surface,
                "scrollbar-background-active": self.surface,
                "scrollbar-corner-color": self.surface,
            },
        )


PALETTES = {
    DARK: Palette(
        name=DARK,
        dark=True,
        background="#0f141b",
        surface="#141b24",
        panel="#1c2530",
        cursor="#263646",
        styles={
            Style.TEXT: "#cfd8e3",
            Style.STRONG: "#ffffff",
            Style.MUTED: "#94a2b3",
            Style.FAINT: "#33404e",
            Style.ACCENT: "#56b4e9",
            Style.GOOD: "#14b88a",
            Style.WARN: "#f0e442",
            Style.BAD: "#ff7a33",
            Style.CACHE: "#14b88a",
            Style.PEERS: "#56b4e9",
            Style.REGISTRY: "#e69f00",
        },
    ),
    LIGHT: Palette(
        name=LIGHT,
        dark=False,
        background="#f4f5f2",
        surface="#fcfcfa",
        panel="#e3e7e8",
        cursor="#d3e4f0",
        styles={
            Style.TEXT: "#27313b",
            Style.STRONG: "#000000",
            Style.MUTED: "#566270",
            Style.FAINT: "#c3cacf",
            Style.ACCENT: "#005f96",
            Style.GOOD: "#006b4e",
            Style.WARN: "#6f5c00",
            Style.BAD: "#a83f00",
            Style.CACHE: "#006b4e",
            Style.PEERS: "#005f96",
            Style.REGISTRY: "#855200",
        },
    ),
}


def palettes() -> dict[str, Palette]:
    """All palettes by name. Only our own are colour-blind safe."""
    others = (theme for theme in BUILTIN_THEMES.values() if (theme.background or "")[:1] == "#")
    return PALETTES | {each.name: _from_theme(each) for each in others if each.foreground}


def _from_theme(theme: Theme) -> Palette:
    background, text = str(theme.background), str(theme.foreground)
    accent, good = theme.primary, theme.success or theme.primary
    warn, bad = theme.warning or theme.primary, theme.error or theme.primary
    return Palette(
        name=theme.name,
        dark=theme.dark,
        background=background,
        surface=theme.surface or background,
        panel=theme.panel or background,
        cursor=_mixed(background, accent, 0.25),
        styles={
            Style.TEXT: text,
            Style.STRONG: _mixed(text, "#ffffff" if theme.dark else "#000000", 0.6),
            Style.MUTED: _mixed(text, background, 0.3),
            Style.FAINT: _mixed(text, background, 0.75),
            Style.ACCENT: accent,
            Style.GOOD: good,
            Style.WARN: warn,
            Style.BAD: bad,
            Style.CACHE: good,
            Style.PEERS: accent,
            Style.REGISTRY: warn,
        },
    )


def _mixed(one: str, other: str, share: float) -> str:
    """``#rrggbb`` with a ``share`` of ``other``."""
    first, second = Color.parse(one).get_truecolor(), Color.parse(other).get_truecolor()
    return blend_rgb(first, second, share).hex


class ThemeStyles:
    """The Rich styles of a palette."""

    def __init__(self, palette: Palette) -> None:
        self.palette = palette
        self.styles = {
            style: RichStyle(color=colour, bold=True if style is Style.STRONG else None)
            for style, colour in palette.styles.items()
        }
        self.cursor = RichStyle(bgcolor=palette.cursor)

    def styled(self, line: Line) -> list[tuple[str, RichStyle]]:
        """The spans with their styles."""
        return [(text, self.styles[style]) for text, style in line]
