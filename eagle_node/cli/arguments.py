"""The parsers of all commands, made from the table of options; completions and the manual page."""

from __future__ import annotations

import argparse
import shutil
import sys
import textwrap
from collections.abc import Generator, Iterator, Sequence
from itertools import chain
from typing import Any, NoReturn

from eagle_node import __version__
from eagle_node.cli import help_texts
from eagle_node.cli.output import Exit
from eagle_node.common.errors import UsageError
from eagle_node.common.text import parse_size
from eagle_node.config import values as kinds
from eagle_node.config.config import ENVIRONMENT_PREFIX, OPTIONS, Option, groups
from eagle_node.config.load import FILE_VARIABLE, SERVICE_FILE
from eagle_node.config.values import did_you_mean
from eagle_node.runtimes.system_files import Runtime

API_VARIABLE = "EAGLE_NODE_API"
TOKEN_VARIABLE = OPTIONS["api-token-file"].variable
PROXY_VARIABLE = "EAGLE_NODE_PROXY"
DEFAULT_PROXY = "http://127.0.0.1:43002"
DEFAULT_API = "http://127.0.0.1:43003"
SHELLS = ("bash", "zsh", "fish")
DEFAULT_WEB = "127.0.0.1:43080"
_SERVICE_DEFAULT = f"{SERVICE_FILE} if it exists"
_JSON = "Print JSON"
_MAX_LISTED_CHOICES = 5
"""Up to this many choices are listed in full after a wrong one."""


class _HelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Help for terminals of 80 columns, and not much wider on others."""

    def __init__(self, prog: str) -> None:
        columns = min(100, shutil.get_terminal_size().columns)
        super().__init__(prog, max_help_position=26, width=columns - 1)

    def _iter_indented_subactions(self, action: argparse.Action) -> Generator[argparse.Action]:
        """The commands in a list of commands, not indented."""
        if isinstance(action, argparse._SubParsersAction):  # noqa: SLF001
            yield from action._get_subactions()  # noqa: SLF001

    def _format_action(self, action: argparse.Action) -> str:
        """Omit the line that repeats the heading of a list of commands."""
        text = super()._format_action(action)
        return text.partition("\n")[2] if isinstance(action, argparse._SubParsersAction) else text  # noqa: SLF001

    def _split_lines(self, text: str, width: int) -> list[str]:
        """Do not break lines at hyphens, as in ``eagle-node``."""
        return textwrap.wrap(" ".join(text.split()), width, break_on_hyphens=False)


class Parser(argparse.ArgumentParser):
    """Raises `UsageError` rather than exit, and keeps the names of its options."""

    def __init__(self, *, prog: str, text: help_texts.Text | None = None) -> None:
        super().__init__(
            prog=prog,
            description=text.description if text else None,
            epilog=text.epilog if text else None,
            formatter_class=_HelpFormatter,
            allow_abbrev=False,
            add_help=False,
        )
        self._positionals.title = "arguments"
        self.add_argument("-h", "--help", action="help", help="Show this help")

    def error(self, message: str) -> NoReturn:
        see = " See" if message.endswith("?") else "; see"
        raise UsageError(f"{message}{see} {self.prog} --help")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Suggest the nearest choice."""
        known = list(action.choices or ())
        if known and value not in known:
            hint = did_you_mean(str(value), known) if len(known) > _MAX_LISTED_CHOICES else ""
            hint = hint or f"; write one of {', '.join(known)}"
            raise argparse.ArgumentError(action, f"{value!r} is unknown{hint}")

    def known_flags(self) -> list[str]:
        """Every option of this command."""
        return [flag for action in self._actions for flag in action.option_strings]


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """The command and its arguments; `UsageError` when they are wrong.

    The namespace holds ``command`` (None: there is none) and what that command takes.
    """
    argv = sys.argv[1:] if argv is None else argv
    parser, commands = _build(argv)
    arguments, unknown = parser.parse_known_args(argv)
    if unknown:
        command = commands.get(arguments.command, parser)
        hint = did_you_mean(unknown[0].partition("=")[0], command.known_flags())
        command.error(f"unknown argument {unknown[0]}{hint}")
    return arguments


def given_options(arguments: argparse.Namespace) -> dict[str, list[str]]:
    """The texts of the options that were used, by option name."""
    values = vars(arguments)
    return {name: values[name] for name in OPTIONS if values.get(name) is not None}


def build_parser() -> Parser:
    """The parser of the whole command line."""
    return _build()[0]


def _build(words: Sequence[str] | None = None) -> tuple[Parser, dict[str, Parser]]:
    """Build the parsers. For speed, only commands among ``words`` get their arguments."""
    parser = Parser(prog="eagle-node", text=help_texts.MAIN)
    parser.usage = "%(prog)s COMMAND [OPTION ...]"
    parser.add_argument(
        "-V",
        "--version",
        action="version",
        version=f"eagle-node {__version__}",
        help="Print the version",
    )
    subparsers = parser.add_subparsers(
        dest="command",
        metavar="COMMAND",
        title="commands",
        prog="eagle-node",
        parser_class=Parser,
    )
    commands = {
        name: subparsers.add_parser(name, help=text.summary, text=text)
        for name, text in (
            ("run", help_texts.RUN),
            ("status", help_texts.STATUS),
            ("tui", help_texts.TUI),
            ("doctor", help_texts.DOCTOR),
            ("mirror", help_texts.MIRROR),
            ("get", help_texts.GET),
            ("images", help_texts.IMAGES),
            ("preheat", help_texts.PREHEAT),
            ("keys", help_texts.KEYS),
            ("ca", help_texts.CA),
            ("demo", help_texts.DEMO),
            ("completion", help_texts.COMPLETION),
            ("man", help_texts.MAN),
            ("version", help_texts.VERSION),
            ("help", help_texts.HELP),
        )
    }
    for name, fill in (
        ("run", _fill_run),
        ("status", _fill_status),
        ("tui", _fill_tui),
        ("demo", _fill_demo),
        ("get", _fill_get),
        ("images", _fill_images),
        ("preheat", _fill_preheat),
        ("keys", _fill_keys),
        ("mirror", _fill_mirror),
        ("doctor", _fill_doctor),
        ("ca", _fill_ca),
    ):
        if words is None or name in words:
            fill(commands[name])
    commands["version"].add_argument("--json", action="store_true", help=_JSON)
    commands["completion"].add_argument(
        "shell", metavar="SHELL", choices=SHELLS, help="bash, zsh or fish"
    )
    commands["help"].add_argument(
        "topic", metavar="COMMAND", nargs="?", choices=tuple(commands), help="A command"
    )
    commands["help"].add_argument("action", metavar="ACTION", nargs="?", help="One of its actions")
    return parser, commands


def _fill_run(parser: Parser) -> None:
    parser.usage = "%(prog)s [--config FILE] [OPTION ...]"
    _add_config(parser, "none")
    _add_options(parser)


def _add_config(parser: Parser, default: str) -> None:
    parser.add_argument(
        "--config",
        metavar="FILE",
        help=f"Configuration file (TOML; also {FILE_VARIABLE}; default: {default})",
    )


def _add_options(parser: Parser, *, hidden: bool = False) -> None:
    """Add all options of a node; ``hidden``: the help text does not list them."""
    for heading, options in groups().items():
        group = parser.add_argument_group(heading)
        for option in options:
            _add_option(group, option, hidden=hidden)


def _add_option(group: argparse._ActionsContainer, option: Option, *, hidden: bool = False) -> None:
    help_text = argparse.SUPPRESS if hidden else option.help.replace("%", "%%")
    syntax: dict[str, Any] = {"choices": option.kind.choices or None}
    if option.kind is kinds.SWITCH:
        syntax = {"nargs": "?", "const": "true"}
    group.add_argument(
        option.flag,
        dest=option.name,
        metavar=option.kind.metavar,
        action="append",
        help=help_text,
        **syntax,
    )


def _fill_doctor(parser: Parser) -> None:
    parser.usage = "%(prog)s [--json] [--no-runtimes] [--config FILE] [OPTION ...]"
    parser.add_argument("--json", action="store_true", help=_JSON)
    parser.add_argument(
        "--no-runtimes",
        action="store_true",
        help="Do not test container runtimes with a pull",
    )
    _add_config(parser, _SERVICE_DEFAULT)
    _add_options(parser, hidden=True)


def _fill_status(parser: Parser) -> None:
    parser.add_argument(
        "--json",
        action="store_true",
        help="Print JSON; with --watch one line each time",
    )
    parser.add_argument(
        "--watch",
        nargs="?",
        type=_interval,
        const=1.0,
        metavar="SECONDS",
        help="Repeat until Ctrl-C (default: every second)",
    )
    parser.add_argument("--cluster", action="store_true", help="Show all nodes of the cluster")
    _add_node(parser)
    _add_api_options(parser)


def _fill_get(parser: Parser) -> None:
    parser.add_argument(
        "what", metavar="IMAGE|URL", help="An image, as for docker pull, or the URL of a file"
    )
    parser.add_argument(
        "-o", "--output", metavar="PATH", help="File or directory to write; - is standard output"
    )
    parser.add_argument(
        "--format",
        choices=("oci", "docker", "cache"),
        help="For images: an OCI layout, an archive for docker load, or only the node's cache "
        "(default: oci)",
    )
    parser.add_argument(
        "--platform",
        default="",
        metavar="OS/ARCH",
        help="Platform of the image, or all (default: that of this host)",
    )
    parser.add_argument(
        "--blob", action="store_true", help="Download a single blob: REPOSITORY@DIGEST"
    )
    parser.add_argument(
        "--digest",
        metavar="SHA256",
        help="For files: expected digest (default: that of the first download)",
    )
    parser.add_argument(
        "--trust-new",
        action="store_true",
        help="For files: accept a file that has changed since the first download",
    )
    parser.add_argument(
        "-H",
        "--header",
        action="append",
        metavar="HEADER",
        help="Header for the registry or server, such as 'Authorization: …'",
    )
    parser.add_argument("--json", action="store_true", help=_JSON)
    parser.add_argument(
        "--proxy",
        metavar="URL",
        help=f"Proxy of the node (also {PROXY_VARIABLE}; default: {DEFAULT_PROXY})",
    )
    _add_api_options(parser)


def _fill_tui(parser: Parser) -> None:
    parser.add_argument(
        "--web",
        nargs="?",
        const=DEFAULT_WEB,
        metavar="HOST:PORT",
        help=f"Serve the dashboard to browsers, and print the address (default: {DEFAULT_WEB})",
    )
    _add_node(parser)
    parser.add_argument(
        "--read-only",
        action=argparse.BooleanOptionalAction,
        help="Disable all actions (default for --web)",
    )
    parser.add_argument("--light", action="store_true", help="Light theme; key t switches")
    parser.add_argument(
        "--theme", metavar="NAME", help="Colours, such as nord or dracula; Ctrl-P lists them"
    )
    _add_api_options(parser)


def _interval(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0.1 <= seconds <= 3600:
        raise argparse.ArgumentTypeError(f"{text!r} is not an interval; write 0.1 to 3600 seconds")
    return seconds


def _fill_images(parser: Parser) -> None:
    parser.add_argument(
        "image",
        nargs="?",
        metavar="IMAGE",
        help="Filter for the list, or the image to pin, unpin or evict",
    )
    actions = parser.add_mutually_exclusive_group()
    for action, help_text in (
        ("pin", "Keep the image in the cache until it is unpinned"),
        ("unpin", "Let the cache evict the image when it needs room"),
        ("evict", "Remove the image from the cache"),
    ):
        actions.add_argument(
            f"--{action}", dest="action", action="store_const", const=action, help=help_text
        )
    parser.add_argument(
        "--all-nodes",
        action="store_true",
        help="List the images of all nodes, or change the image on all that have it",
    )
    _add_node(parser)
    parser.add_argument("--json", action="store_true", help=_JSON)
    _add_api_options(parser)


def _fill_preheat(parser: Parser) -> None:
    parser.add_argument("image", nargs="?", metavar="IMAGE", help="An image, as for docker pull")
    parser.add_argument(
        "--nodes",
        default="all",
        metavar="WHICH",
        help="Target nodes: all, seeders, zone=NAME, node=NAME or N%% (default: all)",
    )
    parser.add_argument(
        "--platform",
        default="",
        metavar="OS/ARCH",
        help="Platform of the image, or all (default: that of the node)",
    )
    parser.add_argument("--detach", action="store_true", help="Start the job and do not wait")
    parser.add_argument("--list", action="store_true", help="List the jobs")
    parser.add_argument("--cancel", type=_job, metavar="JOB", help="Cancel a job")
    parser.add_argument("--json", action="store_true", help=_JSON)
    _add_api_options(parser)


def _add_node(parser: Parser) -> None:
    parser.add_argument(
        "--node",
        metavar="NAME",
        help="Ask another node of the cluster, by name, IP address or id (needs a cluster key)",
    )


def _add_api_options(parser: Parser) -> None:
    """The options of a command that asks a running node."""
    parser.add_argument(
        "--api",
        metavar="URL",
        help=f"Control API of the node (also {API_VARIABLE}; default: {DEFAULT_API})",
    )
    parser.add_argument(
        "--api-token-file",
        metavar="PATH",
        help=f"File with the token of the control API, if it needs one (also {TOKEN_VARIABLE})",
    )


def _job(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a job; see eagle-node preheat --list")
    return int(text)


def _fill_demo(parser: Parser) -> None:
    parser.add_argument(
        "--nodes", type=_node_count, default=3, metavar="N", help="Number of nodes (default: 3)"
    )
    parser.add_argument(
        "--size",
        type=_image_size,
        default=48 << 20,
        metavar="SIZE",
        help="Size of the image (default: 48M)",
    )
    parser.add_argument(
        "--keep", action="store_true", help="Keep the data and debug logs of the nodes"
    )
    parser.add_argument("--json", action="store_true", help=_JSON)


def _fill_keys(parser: Parser) -> None:
    subparsers = parser.add_subparsers(
        dest="action", metavar="ACTION", title="actions", required=True, parser_class=Parser
    )
    for name, text in help_texts.KEY_ACTIONS.items():
        action = subparsers.add_parser(name, help=text.summary, text=text)
        action.add_argument("file", metavar="FILE", help="Cluster key file")
        action.add_argument("--json", action="store_true", help=_JSON)
        if name in ("use", "remove"):
            action.add_argument("key", metavar="KEY", help="Id of the key, or its first digits")
        if name == "add":
            action.add_argument(
                "--from",
                dest="source",
                metavar="FILE",
                help="Add the keys of this file (default: a new random key)",
            )


def _fill_ca(parser: Parser) -> None:
    subparsers = parser.add_subparsers(
        dest="action", metavar="ACTION", title="actions", required=True, parser_class=Parser
    )
    for name, text in help_texts.CA_ACTIONS.items():
        action = subparsers.add_parser(name, help=text.summary, text=text)
        _add_config(action, _SERVICE_DEFAULT)
        for option in ("data-dir", "intercept-host", "registry"):
            _add_option(action, OPTIONS[option])
        if name == "init":
            action.add_argument("--replace", action="store_true", help="Replace an existing CA")
            action.add_argument(
                "--unconstrained",
                action="store_true",
                help="Create a CA for all host names: with its key, an attacker can impersonate "
                "every site to this host",
            )
        if name == "trust":
            action.add_argument("--remove", action="store_true", help="Remove the CA certificate")
            action.add_argument(
                "--manual",
                action="store_true",
                help="Install nothing: you have installed the output of ca show yourself",
            )


def _node_count(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 50:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of nodes; write 1 to 50")
    return int(text)


def _image_size(text: str) -> int:
    try:
        size = parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not 1 << 20 <= size <= 4 << 30:
        raise argparse.ArgumentTypeError(f"{text!r} is out of range; write 1M to 4G")
    return size


_REGISTRY = {
    "install": "Registry, as in image names, added to those of an earlier install; repeatable "
    "(default: containerd, k3s, rke2: all; docker: docker.io; podman, crio: docker.io, ghcr.io, "
    "quay.io, registry.k8s.io)",
    "check": "Registry to test, as in image names; repeatable (default: those that are installed, "
    "and those of this host's images)",
}


def _fill_mirror(parser: argparse.ArgumentParser) -> None:
    subparsers: Any = parser.add_subparsers(
        dest="action", metavar="ACTION", title="actions", required=True, parser_class=type(parser)
    )
    for name, text in help_texts.MIRROR_ACTIONS.items():
        action = subparsers.add_parser(name, help=text.summary, text=text)
        _add_common(action)
        if name != "uninstall":
            _add_mirror(action, name)
        if name in ("install", "uninstall"):
            action.add_argument(
                "--dry-run",
                action="store_true",
                help="Show the changes as a diff, and change nothing",
            )


def _add_common(action: argparse.ArgumentParser) -> None:
    action.add_argument(
        "--runtime",
        action="append",
        metavar="NAME",
        choices=tuple(Runtime),
        help="containerd, docker, podman (also skopeo and buildah), crio, k3s or rke2; repeatable "
        "(default: all that are installed)",
    )
    action.add_argument(
        "--root",
        default="/",
        metavar="DIR",
        help="Root directory of the system to configure (default: /)",
    )
    action.add_argument("--json", action="store_true", help="Print JSON")


def _add_mirror(action: argparse.ArgumentParser, name: str) -> None:
    action.set_defaults(registry=None)
    if name in _REGISTRY:
        action.add_argument("--registry", action="append", metavar="NAME", help=_REGISTRY[name])
    action.add_argument(
        "--proxy",
        metavar="URL",
        help=f"Proxy of the node (default: that of the last install, or {DEFAULT_PROXY})",
    )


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
    print(f'.TH EAGLE-NODE 1 "" "eagle-node {__version__}" "User Commands"')
    print(".SH NAME\neagle-node \\- peer-to-peer registry mirror")
    for parser in _parsers(build_parser()):
        print(f'.SH "{parser.prog}"\n.nf')
        for line in parser.format_help().replace("…", "...").splitlines():
            print("\\&" + line.replace("\\", "\\e").replace("-", "\\-"))
        print(".fi")
    print(f".SH ENVIRONMENT\n.nf\n{_ENVIRONMENT}.fi")
    return Exit.OK
