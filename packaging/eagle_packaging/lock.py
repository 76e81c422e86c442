"""Parses ``requirements.lock``: the dependencies in every artefact."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from packaging.markers import Marker

LOCK = "requirements.lock"
"""The runtime dependencies, including the extra ``otel``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pin:
    """One package of the lock."""

    name: str
    """Normalised (PEP 503)."""
    version: str
    hashes: tuple[str, ...]
    """The ``sha256:HEX`` digest of every file of this version."""
    via: frozenset[str]
    """Normalised names of the packages that require it (uv's ``# via``)."""


def normalized(name: str) -> str:
    """A project's name as PEP 503 compares it."""
    return re.sub(r"[-_.]+", "-", name).lower()


def parse_lock(text: str) -> list[Pin]:
    """All packages of a file that ``make lock`` wrote, in its order."""
    return list(map(_parse_pin, _blocks(text)))


def lock_for(text: str, python: str) -> str:
    """The packages of a lock file for that version of Python, without their markers.

    ``pip download --python-version`` would evaluate markers for the Python that pip runs on.
    """
    versions = {"python_version": python, "python_full_version": f"{python}.0"}
    kept = []
    for block in _blocks(text):
        head, _, rest = block.partition(" \\\n")
        pin, _, marker = head.partition(" ; ")
        if not marker or Marker(marker).evaluate(versions):
            kept.append(f"{pin} \\\n{rest}")
    return "".join(kept)


def runtime_pins(root: Path) -> list[Pin]:
    """The runtime dependencies, sorted by name."""
    return parse_lock((root / LOCK).read_text())


def _blocks(text: str) -> list[str]:
    """The lines of each package."""
    return re.split(r"^(?=[A-Za-z0-9])", text, flags=re.MULTILINE)[1:]


def _project_name(requirement: str) -> str:
    match = re.match(r"[A-Za-z0-9._-]+", requirement)
    assert match is not None, requirement
    return match[0]


def _parse_pin(block: str) -> Pin:
    head = re.match(r"([A-Za-z0-9._-]+)(?:\[[^]]*\])?==([^\s;\\]+)", block)
    if head is None:
        raise ValueError(f"requirements.lock: not a pin: {block.splitlines()[0]}")
    via = re.search(r"# via((?:\n?[ #]+\S.*)+)", block)
    via_lines = via[1].splitlines() if via else []
    via_words = [line.strip(" #") for line in via_lines]
    return Pin(
        name=normalized(head[1]),
        version=head[2],
        hashes=tuple(re.findall(r"--hash=(sha256:[0-9a-f]{64})", block)),
        via=frozenset(normalized(_project_name(word)) for word in via_words if word),
    )
