"""``completion`` and ``man``: scripts for shells, and the manual page, made from the parsers."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from itertools import chain

from eagle_node import __version__
from eagle_node.cli.output import Exit
from eagle_node.config.config import ENVIRONMENT_PREFIX
from eagle_node.config.load import FILE_VARIABLE

SHELLS = ("bash", "zsh", "fish")
_FILES = ("FILE", "PATH", "DIR")
"""Metavars that complete to file names."""
_ENVIRONMENT = f"""\
{FILE_VARIABLE}   The configuration file, when --config does not name one.
{ENVIRONMENT_PREFIX}OPTION   Each option of run: --upload-limit is {ENVIRONMENT_PREFIX}UPLOAD_LIMIT.
A flag overrides the variable, and the variable overrides the file.
"""


def completion(arguments: argparse.Namespace) -> Exit:
    """Print the script of ``arguments.shell``."""
    import shtab

    from eagle_node.cli.arguments import build_parser

    parser = build_parser()
    for action in chain.from_iterable(each._actions for each in _parsers(parser)):  # noqa: SLF001
        if action.metavar in _FILES:
            action.complete = shtab.FILE  # type: ignore[attr-defined]
    print(shtab.complete(parser, shell=arguments.shell))
    return Exit.OK


def _parsers(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """The parser and all its subparsers; argparse has no public API for this."""
    yield parser
    for action in parser._actions:  # noqa: SLF001
        if isinstance(action, argparse._SubParsersAction):  # noqa: SLF001
            for below in action.choices.values():
                yield from _parsers(below)


def man(_: argparse.Namespace) -> Exit:
    """Print ``eagle-node(1)``: the help of all commands, one after the other (man(7))."""
    from eagle_node.cli.arguments import build_parser

    print(f'.TH EAGLE-NODE 1 "" "eagle-node {__version__}" "User Commands"')
    print(".SH NAME\neagle-node \\- peer-to-peer registry mirror")
    for parser in _parsers(build_parser()):
        print(f'.SH "{parser.prog}"\n.nf')
        for line in parser.format_help().replace("…", "...").splitlines():
            print("\\&" + line.replace("\\", "\\e").replace("-", "\\-"))
        print(".fi")
    print(f".SH ENVIRONMENT\n.nf\n{_ENVIRONMENT}.fi")
    return Exit.OK
