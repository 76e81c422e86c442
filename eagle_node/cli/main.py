"""The entry point: runs a command, and turns errors into one line and an exit code."""

from __future__ import annotations

import argparse
import errno
import json
import os
import sys
from collections.abc import Sequence
from importlib import import_module

from eagle_node import build_version
from eagle_node.cli.arguments import COMMANDS, parse_arguments
from eagle_node.cli.help_texts import START
from eagle_node.cli.output import Exit
from eagle_node.common.errors import EagleError, NoAnswer, UsageError
from eagle_node.common.text import printable_lines

_WRITE_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)
"""Errors of writing to standard output, other than a broken pipe."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command that ``argv`` (default: this process's arguments) names; its exit code."""
    _open_closed_streams()
    try:
        code = _run_command(argv)
        sys.stdout.flush()
        return int(code or Exit.OK)
    except EagleError as error:
        return _report(error)
    except BaseExceptionGroup as group:
        from eagle_node.common.tasks import first_error

        if (known := group.subgroup(EagleError)) is None:
            raise
        return _report(first_error(known))
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    except BrokenPipeError:
        sys.stderr.close()
        return Exit.FAILURE
    except OSError as error:
        if error.filename is not None:
            return _report(EagleError(f"cannot use {error.filename}: {error.strerror}"))
        if error.errno not in _WRITE_ERRORS:
            raise
        # What is left in the buffer would be written again at the end of the process.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return _report(EagleError(f"cannot write the output: {error.strerror}"))


def _open_closed_streams() -> None:
    """Python has None for a standard stream that the caller has closed, as with ``2>&-``."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115


def _run_command(argv: Sequence[str] | None) -> Exit | None:
    """Import and run the command. None is success."""
    try:
        arguments = parse_arguments(argv)
    except SystemExit:  # argparse has printed help or version; its errors are UsageErrors
        return None
    if arguments.command is None:
        print(START, end="")
        return None
    module, function = COMMANDS[arguments.command][0].split(".")
    code: Exit | None = getattr(import_module(f"eagle_node.cli.{module}"), function)(arguments)
    return code


def _report(error: BaseException) -> Exit:
    remedy = f"; {_remedy(error)}" if isinstance(error, NoAnswer) else ""
    print(printable_lines(f"eagle-node: {error}{remedy}"), file=sys.stderr)
    return Exit.USAGE if isinstance(error, UsageError) else Exit.FAILURE


def _remedy(error: NoAnswer) -> str:
    from eagle_node.cli.service import has_service
    from eagle_node.config.load import run_command

    if isinstance(error.__cause__, TimeoutError):
        return "the node is busy or hangs: try again, or read its log"
    if has_service():
        return "systemctl status eagle-node says why, and eagle-node init or join starts it"
    return f"start one with {run_command()}, or name another with --api"


def show_help(arguments: argparse.Namespace) -> None:
    """``help [TOPIC [ACTION]]``: print what ``--help`` prints for those words."""
    _run_command([word for word in (arguments.topic, arguments.action, "--help") if word])


def version(arguments: argparse.Namespace) -> None:
    """Print the program's version; with ``--json`` that of Python too."""
    document = {"version": build_version(), "python": ".".join(map(str, sys.version_info[:3]))}
    print(json.dumps(document) if arguments.json else f"eagle-node {build_version()}")
