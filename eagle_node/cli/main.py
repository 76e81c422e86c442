"""The entry point: runs a command, and turns errors into one line and an exit code."""

from __future__ import annotations

import errno
import json
import os
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module

from eagle_node import __version__
from eagle_node.cli.arguments import parse_arguments
from eagle_node.cli.help_texts import START
from eagle_node.cli.output import Exit
from eagle_node.common.errors import EagleError, NoAnswer, UsageError
from eagle_node.common.text import printable_lines

_WRITE_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)
"""Errors of writing to standard output, other than a broken pipe."""
_NO_ANSWER = "; start one with eagle-node run, or name another with --api"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command that ``argv`` (default: this process's arguments) names; its exit code."""
    try:
        code = _run_command(argv)
        sys.stdout.flush()
        return code
    except EagleError as error:
        return _report(error)
    except BaseExceptionGroup as group:
        known = next((each for each in _leaves(group) if isinstance(each, EagleError)), None)
        if known is None:
            raise
        return _report(known)
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    except BrokenPipeError:
        sys.stderr.close()
        return Exit.FAILURE
    except OSError as error:
        if error.errno not in _WRITE_ERRORS:
            raise
        # What is left in the buffer would be written again at the end of the process.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        print(f"eagle-node: cannot write the output: {error.strerror}", file=sys.stderr)
        return Exit.FAILURE


_COMMANDS = {
    "run": "run.run",
    "status": "status.show_status",
    "tui": "status.dashboard",
    "demo": "demo.demo",
    "get": "get.get",
    "images": "images.images",
    "preheat": "images.preheat",
    "keys": "keys.keys",
    "ca": "keys.ca",
    "completion": "arguments.completion",
    "man": "arguments.man",
    "doctor": "doctor.doctor",
    "mirror": "mirror.mirror",
}
"""Module and function of each command, which are imported when they are run."""


def _run_command(argv: Sequence[str] | None) -> int:
    try:
        arguments = parse_arguments(argv)
    except SystemExit:  # argparse has printed help or version; its errors are UsageErrors
        return Exit.OK
    match arguments.command:
        case None:
            print(START, end="")
        case "help":
            words = (arguments.topic, arguments.action, "--help")
            return _run_command([word for word in words if word])
        case "version":
            _print_version(as_json=arguments.json)
        case command:
            module, _, name = _COMMANDS[command].partition(".")
            function = getattr(import_module(f"eagle_node.cli.{module}"), name)
            return int(function(arguments))
    return Exit.OK


def _print_version(*, as_json: bool) -> None:
    if as_json:
        python = ".".join(map(str, sys.version_info[:3]))
        print(json.dumps({"version": __version__, "python": python}))
    else:
        print(f"eagle-node {__version__}")


def _report(error: EagleError) -> int:
    remedy = _NO_ANSWER if isinstance(error, NoAnswer) else ""
    print(printable_lines(f"eagle-node: {error}{remedy}"), file=sys.stderr)
    return Exit.USAGE if isinstance(error, UsageError) else Exit.FAILURE


def _leaves(group: BaseExceptionGroup[BaseException]) -> Iterator[BaseException]:
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _leaves(error)
        else:
            yield error
