"""Rendered manifests, against the program's own commands and options."""

from __future__ import annotations

import hashlib
import json
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from eagle_node.cli.arguments import parse_arguments
from eagle_node.common.errors import UsageError
from eagle_node.config.config import OPTIONS, Config
from eagle_node.config.load import load
from eagle_node.runtimes.system_files import Runtime
from tests.support import ROOT, write

CHART = ROOT / "packaging" / "charts" / "eagle-node"
EXAMPLE = ROOT / "examples" / "kubernetes" / "eagle-node.yaml"
VALUES = EXAMPLE.with_name("values.yaml")

Document = dict[str, Any]


def digest() -> str:
    """The digest of the chart files that `EXAMPLE` is rendered from."""
    paths = [VALUES, *sorted(path for path in CHART.rglob("*") if path.is_file())]
    content = b"".join(b"%s\0%s\0" % (path.name.encode(), path.read_bytes()) for path in paths)
    return hashlib.sha256(content).hexdigest()


def commands(node: object) -> Iterator[list[str]]:
    """The program's arguments in each container, including those in patches (JSON in a string)."""
    if isinstance(node, dict):
        if "args" in node:
            yield node["args"]
        node = list(node.values())
    if isinstance(node, list):
        for each in node:
            yield from commands(each)
    elif isinstance(node, str) and node.startswith("{"):
        yield from commands(json.loads(node))


def configuration(document: Document) -> Config:
    """Parse the configuration file in a ConfigMap; `UsageError` if it is invalid."""
    with tempfile.TemporaryDirectory() as directory:
        path = write(Path(directory, "config.toml"), document["data"]["config.toml"])
        return load({}, file=str(path), environment={})


def rejected(documents: Iterable[Document]) -> list[str]:
    """The arguments, runtimes, variables and configuration that the program would reject."""
    found = []
    variables = {option.variable for option in OPTIONS.values()}
    for document in documents:
        try:
            if document["kind"] == "ConfigMap":
                configuration(document)
            for words in commands(document):
                arguments = parse_arguments(words)
                if words[0] == "mirror" and not set(arguments.runtime) <= set(Runtime):
                    found.append(f"unknown runtime: {arguments.runtime}")
        except UsageError as error:
            found.append(str(error))
        if document["kind"] == "DaemonSet":
            for container in document["spec"]["template"]["spec"]["containers"]:
                names = {each["name"] for each in container["env"]}
                found += [f"unknown variable: {name}" for name in sorted(names - variables)]
    return found
