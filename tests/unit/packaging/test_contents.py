"""What the artefacts hold: the bill of materials, and what the .deb and the executable omit."""

from __future__ import annotations

import json
from email.parser import Parser
from pathlib import Path

import pytest
from eagle_packaging.executable import excluded_but_needed
from eagle_packaging.lock import Pin, runtime_pins
from eagle_packaging.packages import examples
from eagle_packaging.sbom import describe, licence_of

from tests.support import ROOT, write

EPOCH = 1_700_000_000


def test_every_runtime_pin_is_a_component_of_a_closed_graph() -> None:
    """Name, version, package URL and hashes of all that an artefact holds, and who needs it."""
    pins = runtime_pins(ROOT)
    document = describe("1.2", "Apache-2.0", pins, {"aiohttp": "Apache-2.0"}, epoch=EPOCH)
    components = {each["name"]: each for each in document["components"]}
    assert list(components) == [pin.name for pin in pins]
    aiohttp = components["aiohttp"]
    assert aiohttp["purl"] == f"pkg:pypi/aiohttp@{aiohttp['version']}"
    assert aiohttp["licenses"] == [{"license": {"name": "Apache-2.0"}}]
    assert {h["alg"] for r in aiohttp["externalReferences"] for h in r["hashes"]} == {"SHA-256"}
    needs = {each["ref"]: each["dependsOn"] for each in document["dependencies"]}
    assert aiohttp["bom-ref"] in needs["pkg:pypi/eagle-node@1.2"]
    assert components["multidict"]["bom-ref"] in needs[aiohttp["bom-ref"]]
    assert (document["bomFormat"], document["specVersion"]) == ("CycloneDX", "1.6")
    assert document["metadata"]["timestamp"] == "2023-11-14T22:13:20Z"
    known = {each["bom-ref"] for each in (*components.values(), document["metadata"]["component"])}
    assert known >= {*needs, *(ref for refs in needs.values() for ref in refs)}


def test_the_serial_number_follows_from_the_content() -> None:
    pins = [Pin(name="a", version="1", hashes=(), via=frozenset())]
    one = describe("1", None, pins, {}, epoch=EPOCH)
    assert json.dumps(one) == json.dumps(describe("1", None, pins, {}, epoch=EPOCH))
    assert one["serialNumber"] != describe("2", None, pins, {}, epoch=EPOCH)["serialNumber"]


@pytest.mark.parametrize(
    ("metadata", "licence"),
    [
        ("License-Expression: MIT\nLicense: old text", "MIT"),
        ("Classifier: X\nClassifier: License :: OSI Approved :: MIT License", "MIT License"),
        ("License: BSD", "BSD"),
        ("License: a long\n        text", None),
        ("Name: x", None),
    ],
)
def test_licences_are_taken_from_metadata(metadata: str, licence: str | None) -> None:
    """An expression first, then classifiers, then a short text."""
    assert licence_of(Parser().parsestr(metadata)) == licence


def test_what_trying_the_examples_leaves_is_not_packed(tmp_path: Path) -> None:
    """An installed plug-in's build and caches stay out of the package."""
    left = ("p/build/lib/x.py", "p/x.egg-info/PKG-INFO", "p/__pycache__/x.pyc")
    for name in ("p/x.py", "README.md", *left):
        write(tmp_path / name, name)
    assert examples(tmp_path, "doc/") == {"doc/README.md": b"README.md", "doc/p/x.py": b"p/x.py"}


WARNINGS = """\
missing module named 'h2.events' - imported by urllib3.http2.connection (top-level)
excluded module named _frozen_importlib - imported by importlib (optional), zipimport (top-level)
excluded module named pip - imported by cffi.api (delayed), sqlite_utils.cli (optional)
excluded module named unittest - imported by some.tests (delayed), links.socket (top-level)
"""


def test_a_module_that_others_cannot_do_without_is_not_left_out() -> None:
    """An import at the top of a module fails at run time; others may be answered in another way."""
    assert excluded_but_needed(WARNINGS) == ["unittest by links.socket"]
