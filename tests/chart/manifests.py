"""Rendered manifests, against the program's own commands and options."""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from eagle_node.cli.arguments import parse_arguments
from eagle_node.common.errors import UsageError
from eagle_node.config.config import OPTIONS, Config, Option
from eagle_node.config.load import FILE_VARIABLE, load
from eagle_node.config.values import CACHE_SIZE, DISK_SIZE, RATE, SIZE
from eagle_node.runtimes.system_files import Runtime
from tests.support import ROOT, write

CHART = ROOT / "packaging" / "charts" / "eagle-node"
EXAMPLE = ROOT / "examples" / "kubernetes" / "eagle-node.yaml"
VALUES = EXAMPLE.with_name("values.yaml")
SCHEMA = CHART / "values.schema.json"
_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean"}

Document = dict[str, Any]


def digest() -> str:
    """The digest of the chart files that `EXAMPLE` is rendered from."""
    paths = [VALUES, *sorted([*CHART.glob("*.yaml"), *CHART.glob("templates/*")])]
    content = b"".join(b"%s\0%s\0" % (path.name.encode(), path.read_bytes()) for path in paths)
    return hashlib.sha256(content).hexdigest()


def config_schema() -> Document:
    """The JSON schema of the value ``config``, made of the program's options."""
    properties = {name: _schema_of(option) for name, option in OPTIONS.items()}
    properties["registry"] = {"type": "array", "items": {"required": ["name"]}}
    del properties["keep"]  # it is a value of its own
    del properties["advertise"]  # each pod has its host's address
    probed = Config().api_address.port
    properties["api-listen"]["pattern"] = rf"^(127\.0\.0\.1|0\.0\.0\.0|\[::\])(:{probed})?$"
    return {"type": "object", "additionalProperties": False, "properties": properties}


def _schema_of(option: Option) -> Document:
    kind = option.kind
    if kind.choices:
        return {"enum": list(kind.choices)}
    types = [_JSON_TYPES[each] for each in kind.toml] + ["array"] * option.many
    schema: Document = {"type": types[0] if len(types) == 1 else types}
    if kind in (SIZE, RATE, DISK_SIZE, CACHE_SIZE):
        percent = "|%" if kind in (DISK_SIZE, CACHE_SIZE) else ""
        schema["pattern"] = f"^[0-9.]+ ?([kKmMgGtT]i?[bB]?|[bB]{percent})?(/s)?$"
    return schema


def commands(node: object) -> Iterator[list[str]]:
    """The program's arguments in each container."""
    if isinstance(node, dict):
        if "args" in node:
            yield node["args"]
        node = list(node.values())
    if isinstance(node, list):
        for each in node:
            yield from commands(each)


def configuration(document: Document) -> Config:
    """Parse the configuration file in a ConfigMap; `UsageError` if it is invalid."""
    with tempfile.TemporaryDirectory() as directory:
        path = write(Path(directory, "config.toml"), document["data"]["config.toml"])
        return load({}, file=str(path), environment={})


def rejected(documents: Iterable[Document]) -> list[str]:
    """The arguments, runtimes, variables and configuration that the program would reject."""
    found = []
    variables = {option.variable for option in OPTIONS.values()} | {FILE_VARIABLE}
    for document in documents:
        try:
            if document["kind"] == "ConfigMap" and "config.toml" in document["data"]:
                configuration(document)
            for words in commands(document):
                arguments = parse_arguments(words)
                if words[0] == "mirror" and not set(arguments.runtime) <= set(Runtime):
                    found.append(f"unknown runtime: {arguments.runtime}")
        except UsageError as error:
            found.append(str(error))
        if document["kind"] == "DaemonSet":
            for container in document["spec"]["template"]["spec"]["containers"]:
                names = {each["name"] for each in container["env"] if "EAGLE" in each["name"]}
                found += [f"unknown variable: {name}" for name in sorted(names - variables)]
    return found
