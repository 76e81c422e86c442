"""Results of checks, as ``doctor``, ``mirror check`` and ``status`` show them."""

from __future__ import annotations

import enum

from msgspec import Struct


class Level(enum.StrEnum):
    """Severity."""

    OK = "ok"
    WARNING = "warning"
    """It works, but needs attention."""
    ERROR = "error"
    """It does not work."""


class Finding(Struct, frozen=True, kw_only=True):
    """The result of one check, with a remedy if it failed."""

    level: Level
    subject: str
    """A runtime, ``node``, ``ports`` …"""
    text: str
    remedy: str = ""


def ok(subject: str, text: str) -> Finding:
    return Finding(level=Level.OK, subject=subject, text=text)


def warning(subject: str, text: str, remedy: str) -> Finding:
    return Finding(level=Level.WARNING, subject=subject, text=text, remedy=remedy)


def error(subject: str, text: str, remedy: str) -> Finding:
    return Finding(level=Level.ERROR, subject=subject, text=text, remedy=remedy)
