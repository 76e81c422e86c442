"""Generates the option reference: ``python -m eagle_node.config.documents``."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path

from eagle_node.config.config import ADVANCED, COMMON, DEPRECATED, OPTIONS, Option

_HEAD = """\
# Options

A cluster works without any option. Most sites set two or three of the common ones:

    eagle-node config set --cluster cache-size 100GB    # all hosts
    eagle-node config set zone eu-1                     # this host

Each option is a key of the configuration file, a flag of `eagle-node run`, and an environment
variable: `upload-limit = "50MB"`, `--upload-limit 50MB`, `EAGLE_NODE_UPLOAD_LIMIT=50MB`. A flag
wins over a variable, a variable over the files, and those over the
[cluster's settings](cluster.md#change-the-configuration).

Sizes are like `50MB` (powers of 1000), `50M` or `50MiB` (powers of 1024). Rates are sizes per
second. Times are seconds, or like `500ms`, `5m`, `1h30m` and `7d`.
Port 0 is any free port.
A value that is not marked as an example is the default.
"""
_DEPRECATED = """\
Nobody should need these. They work in 0.3, a node that has one logs a warning, and the next release
may refuse them ([stability](stability.md)).
"""
_FOOT = """\
`make docs` generates this page, and [reference.toml](../examples/config/reference.toml) with the
same keys.
"""
_COLUMNS = 80
_REFERENCE_HEAD = """\
# The options with their defaults. Those without a default are commented out.
# Keys are the names of the flags. Relative paths are relative to this file.
"""
_REGISTRIES = """\
# A registry with another URL, a private CA, a client certificate, a proxy,
# mirrors or rules. Each has one table. Tables come last in the file.
# [[registry]]
# name = "registry.example"
# url = "https://registry.example"
# ca-file = "registry-ca.pem"
# client-cert-file = "node.pem"
# client-key-file = "node.key"
# include = ["team/*"]
# exclude = ["team/secret-*"]

# [[registry.mirror]]
# url = "https://cache.example"
# resolves-tags = true
"""


def options_page() -> str:
    """``docs/options.md``: common, advanced and deprecated options, as blocks of TOML."""
    parts = [_HEAD, "## Common\n", _fenced(_toml(COMMON))]
    tables = re.sub(r"^# (?=\[|[a-z-]+ = )", "", _REGISTRIES, flags=re.MULTILINE)
    parts += [_fenced(tables), "## Advanced\n"]
    for heading, options in ADVANCED.items():
        title = heading if heading.startswith("etcd") else heading[:1].upper() + heading[1:]
        parts += [f"### {title}\n", _fenced(_toml(options))]
    return "\n".join([*parts, "## Deprecated\n", _DEPRECATED, _fenced(_toml(DEPRECATED)), _FOOT])


def reference_file() -> str:
    """``reference.toml``: every option that is not deprecated, at its default or as an example."""
    parts = [_REFERENCE_HEAD, "# --- common ---\n", _toml(COMMON)]
    for heading, options in ADVANCED.items():
        parts += [f"# --- advanced: {heading} ---\n", _toml(options)]
    return "\n".join([*parts, "# --- tables ---\n", _REGISTRIES])


def _fenced(toml: str) -> str:
    """A block for a page. Its examples are not commented out, so that they stand out."""
    toml = re.sub(r"^# ([a-z0-9-]+ = .*)$", r"\1  # an example", toml, flags=re.MULTILINE)
    return f"```toml\n{toml}```\n"


def _toml(options: Sequence[Option]) -> str:
    """Each option below its help. ``registry`` is left out: it is a table."""
    return "\n".join(
        _comment(each) + _toml_line(each) for each in options if each.name != "registry"
    )


def _comment(option: Option) -> str:
    """The help, with keys in place of flags, and without a default that the next line shows."""
    text = option.help.removesuffix(f" (default: {option.default})")
    text = re.sub(r"--([a-z0-9-]+)", lambda flag: _as_key(flag[1], text[: flag.start()]), text)
    text = text.replace("; repeatable", "").replace(" = ", " means ")
    lines = textwrap.wrap(text, _COLUMNS - 2, break_on_hyphens=False, break_long_words=False)
    return "".join(f"# {line}\n" for line in lines)


def _as_key(name: str, text_before: str) -> str:
    """``name`` in quotes if it is an option of the node, and as a flag if it is a command's."""
    is_of_a_command = name not in OPTIONS or text_before.endswith("mirror install ")
    return f"--{name}" if is_of_a_command else f"`{name}`"


def _toml_line(option: Option) -> str:
    if not option.default:
        return f"# {option.name} = {option.example}\n"
    is_bare = str not in option.kind.toml or option.default.isdecimal()
    return f"{option.name} = {option.default if is_bare else json.dumps(option.default)}\n"


if __name__ == "__main__":
    Path("docs/options.md").write_text(options_page())
    Path("examples/config/reference.toml").write_text(reference_file())
