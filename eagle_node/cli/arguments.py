"""The parsers of all commands, made from the table of options; completions and the manual page."""

from __future__ import annotations

import argparse
import shutil
import sys
import textwrap
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from eagle_node import __version__, build_version
from eagle_node.cli.help_texts import DAILY_COMMANDS, EXIT_CODES, OPTIONS_MARK, TEXTS
from eagle_node.common.errors import UsageError
from eagle_node.common.text import parse_duration, parse_size
from eagle_node.config.config import (
    ADVANCED,
    COMMON,
    DEPRECATED,
    ENVIRONMENT_PREFIX,
    OPTIONS,
    REPLACED_OPTIONS,
    Option,
)
from eagle_node.config.load import FILE_VARIABLE, SERVICE_FILE
from eagle_node.config.values import SWITCH, did_you_mean
from eagle_node.runtimes.system_files import DEFAULT_PROXY, Runtime

API_VARIABLE = "EAGLE_NODE_API"
TOKEN_VARIABLE = OPTIONS["api-token-file"].variable
PROXY_VARIABLE = "EAGLE_NODE_PROXY"
_HELP_ALL = "--help-all"
_DEFAULT_WEB = "127.0.0.1:14380"
_OF_SYSTEMD = {
    **dict.fromkeys(("log", "logs"), "journalctl -u eagle-node"),
    **{verb: f"systemctl {verb} eagle-node" for verb in ("start", "stop", "restart", "reload")},
}
"""Commands that other programs have."""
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
        return text.partition("\n")[2] if action.nargs == argparse.PARSER else text

    def _split_lines(self, text: str, width: int) -> list[str]:
        """Do not break lines at hyphens, as in ``eagle-node``."""
        return textwrap.wrap(" ".join(text.split()), width, break_on_hyphens=False)


class Parser(argparse.ArgumentParser):
    """The parser of one command, with its text from `TEXTS`. It raises `UsageError`.

    It takes all commands and options. Its help has the rare ones only with ``shows_all``.
    """

    def __init__(self, prog: str = "eagle-node", *, shows_all: bool, **inherited: Any) -> None:
        """From Python 3.14 on, a command's parser inherits ``color`` and ``suggest_on_error``."""
        super().__init__(
            prog, formatter_class=_HelpFormatter, allow_abbrev=False, add_help=False, **inherited
        )
        self.shows_all = shows_all
        self._name = prog.partition(" ")[2]
        self.commands: dict[str, Parser] = {}
        text = TEXTS[self._name].partition("\n")[2]
        self.description, _, self.epilog = text.partition(OPTIONS_MARK)
        self._positionals.title = "arguments"
        self.add_argument("-h", "--help", action="help", help="Show this help")

    def add(self, names: str, metavar: str | None, help_text: str, **more: Any) -> None:
        """Add an argument with a value. Blanks separate its ``names``."""
        self.add_argument(*names.split(), metavar=metavar, help=help_text, **more)

    def add_switch(self, flag: str, help_text: str) -> None:
        """Add a flag that takes no value and is false by default."""
        self.add_argument(flag, action="store_true", help=help_text)

    def add_json(self) -> None:
        """Add ``--json``, with the same help in every command."""
        self.add_switch("--json", "Print JSON")

    def add_help_all(self, help_text: str) -> None:
        """Add ``--help-all``; `build_parser` sets ``shows_all`` if it is used."""
        self.add_argument(_HELP_ALL, action="help", help=help_text)

    def add_commands(self, dest: str = "action", *, required: bool = True) -> dict[str, Parser]:
        """Add the commands that `TEXTS` has below this one."""
        subparsers = self.add_subparsers(
            dest=dest, metavar=dest.upper(), title=f"{dest}s", prog=self.prog, required=required
        )
        for words, text in TEXTS.items():
            parent, _, name = words.rpartition(" ")
            if name and parent == self._name:
                is_listed = parent or self.shows_all or name in DAILY_COMMANDS
                listed: dict[str, Any] = {"help": text.partition("\n")[0]} if is_listed else {}
                command = subparsers.add_parser(name, shows_all=self.shows_all, **listed)
                self.commands[name] = command
        return self.commands

    def walk(self) -> Iterator[Parser]:
        """This parser and all below it."""
        yield self
        for command in self.commands.values():
            yield from command.walk()

    def error(self, message: str) -> NoReturn:
        """Raise `UsageError` with a pointer to ``--help``, where argparse would print and exit."""
        see = " See" if message.endswith("?") else "; see"
        raise UsageError(f"{message}{see} {self.prog} --help")

    def refuse(self, unknown: str) -> NoReturn:
        """Raise the error for an unknown argument, with the nearest flag."""
        hint = did_you_mean(unknown.partition("=")[0], self._option_string_actions)
        self.error(f"unknown argument {unknown}{hint}")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Suggest the nearest choice."""
        known = list(action.choices or ())
        if known and value not in known:
            hint = did_you_mean(str(value), known) if len(known) > _MAX_LISTED_CHOICES else ""
            if action.dest == "command" and value in _OF_SYSTEMD:
                hint = f"; for the service, run: {_OF_SYSTEMD[value]}"
            hint = hint or f"; write one of {', '.join(known)}"
            raise argparse.ArgumentError(action, f"{value!r} is unknown{hint}")


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """``command`` (None: there is none) and its arguments; `UsageError` when they are wrong."""
    argv = sys.argv[1:] if argv is None else argv
    parser = build_parser(argv)
    arguments, unknown = parser.parse_known_args(argv)
    if unknown:
        parser.commands.get(arguments.command, parser).refuse(unknown[0])
    return arguments


def given_options(arguments: argparse.Namespace) -> dict[str, list[str]]:
    """The texts of the options that were used, by option name."""
    return {name: texts for name in OPTIONS if (texts := getattr(arguments, name, None))}


def build_parser(words: Sequence[str] | None = None) -> Parser:
    """The parser of the command line. For speed, only commands among ``words`` get arguments."""
    parser = Parser(shows_all=words is None or _HELP_ALL in words)
    parser.usage = "%(prog)s COMMAND [OPTION ...]"
    parser.add_help_all("Show all commands, and the exit codes")
    if parser.shows_all:
        parser.epilog = f"{EXIT_CODES}\n{parser.epilog}"
    line = f"eagle-node {build_version()}"
    parser.add_argument("-V", "--version", action="version", version=line, help="Print the version")
    for name, command in parser.add_commands("command", required=False).items():
        if words is None or name in words:
            _, add_arguments = COMMANDS[name]
            add_arguments(command)
    return parser


def _add_config(parser: Parser, default: str = f"{SERVICE_FILE} if it exists") -> None:
    help_text = f"Configuration file (TOML; also {FILE_VARIABLE}; default: {default})"
    parser.add("--config", "FILE", help_text)


def _add_option(group: argparse._ActionsContainer, option: Option, *, hidden: bool = False) -> None:
    kind = option.kind
    more: dict[str, Any] = {"choices": kind.choices or None}
    if kind is SWITCH:
        more = {"nargs": "?", "const": "true"}
    more["help"] = argparse.SUPPRESS if hidden else option.help.replace("%", "%%")
    group.add_argument(option.flag, dest=option.name, metavar=kind.metavar, action="append", **more)
    if aliases := [f"--{old}" for old, new in REPLACED_OPTIONS.items() if new == option.name]:
        group.add_argument(*aliases, dest=option.name, action="append", help=argparse.SUPPRESS)


def _add_node(parser: Parser) -> None:
    help_text = "Ask another node of the cluster, by name, IP address or id (needs a cluster key)"
    parser.add("--node", "NAME", help_text)


def _add_api(parser: Parser) -> None:
    """The options of a command that asks a running node."""
    parser.add("--config", "FILE", "Configuration of the node (default: the service's)")
    help_text = f"Control API of the node (also {API_VARIABLE})"
    parser.add("--api", "URL", help_text)
    help_text = f"File with the API's token (also {TOKEN_VARIABLE})"
    parser.add("--api-token-file", "PATH", help_text)


def _between(
    parse: Callable[[str], float], low: float, high: float, expected: str
) -> Callable[[str], float]:
    """The type of an argument that is a number from ``low`` to ``high``."""

    def parse_in_range(text: str) -> float:
        with suppress(ValueError):
            if low <= (number := parse(text)) <= high:
                return number
        raise argparse.ArgumentTypeError(f"{text!r} is not {expected}")

    return parse_in_range


def _run(parser: Parser) -> None:
    parser.usage = "%(prog)s [--config FILE] [OPTION ...]"
    _add_config(parser, "none")
    parser.add_help_all("Show the advanced options too")
    groups = {f"advanced, {heading}": options for heading, options in ADVANCED.items()}
    for heading, options in {"common": COMMON, **groups, "deprecated": DEPRECATED}.items():
        group = parser.add_argument_group(heading)
        for option in options:
            _add_option(group, option, hidden=not (parser.shows_all or options is COMMON))


def _add_set_up(parser: Parser) -> None:
    """The options that ``init`` and ``join`` share."""
    switch = argparse.BooleanOptionalAction
    help_text = "Configure the container runtimes, restart and test them"
    parser.add_argument("--mirror", action=switch, help=help_text)
    help_text = "As --mirror, and for this private registry too; repeatable"
    parser.add("--registry", "NAME", help_text, action="append", dest="registries")
    help_text = "Docker uses the node for these too, and cannot pull while it is down (default: no)"
    parser.add_argument("--https-proxy", action=switch, help=help_text)
    parser.add_switch("--yes", "Restart the runtimes without asking")
    _add_config(parser, str(SERVICE_FILE))
    group = parser.add_argument_group("written to the configuration")
    for name in ("name", "zone", "rack", "advertise", "data-dir"):
        _add_option(group, OPTIONS[name])


def _add_ttl(parser: Parser) -> None:
    seconds = _between(parse_duration, 1, 366 * 86400, "a time for a token; write 1s to 366d")
    help_text = "How long the token is valid, like 10m or 7d (default: 1d)"
    parser.add("--ttl", "DURATION", help_text, type=seconds, default=86400)
    parser.add_json()


def _init(parser: Parser) -> None:
    _add_ttl(parser)
    _add_set_up(parser)


def _token(parser: Parser) -> None:
    _add_ttl(parser)
    _add_config(parser, str(SERVICE_FILE))


def _leave(parser: Parser) -> None:
    parser.add_switch("--yes", "Restart Docker if needed, even if that stops its containers")
    _add_config(parser, str(SERVICE_FILE))


def _uninstall(parser: Parser) -> None:
    parser.add_switch("--keep-data", "Keep the key, the configuration and the cache")
    _leave(parser)


def _remove(parser: Parser) -> None:
    parser.add("exclude", "HOST", "Name, IP address or id of a host", nargs="+")
    parser.add_switch("--force", "Also leave behind the hosts that do not answer")
    parser.add_json()
    _add_config(parser)


def _config(parser: Parser) -> None:
    parser.set_defaults(config=None, key=None, all=False, cluster=False, json=False)
    actions = parser.add_commands(required=False)
    actions["show"].add("key", "KEY", "Only this option", nargs="?")
    actions["show"].add_switch("--all", "Also the options that are not set")
    actions["show"].add_switch("--cluster", "Only what the cluster sets")
    actions["show"].add_json()
    actions["set"].add("key", "KEY", "An option, like cache-size", nargs="?")
    actions["set"].add("values", "VALUE", "Its value, as for the flag", nargs="*")
    help_text = "Replace all that config set has set by the options of this TOML file"
    actions["set"].add("--from", "FILE", help_text, dest="source")
    actions["unset"].add("key", "KEY", "An option, like cache-size")
    actions["unset"].add("values", "NAME", "Only this entry of its list", nargs="*")
    for name, action in actions.items():
        if name in ("set", "unset"):
            action.add_switch("--cluster", "For all hosts, also those that join later")
        _add_config(action, str(SERVICE_FILE))


def _join(parser: Parser) -> None:
    parser.add("address", "ADDRESS", "Any running node of the cluster, as HOST or HOST:PORT")
    parser.add("token", "TOKEN", "What init or token has printed; - reads standard input")
    parser.add_switch("--force", "Replace this host's key if it is that of another cluster")
    _add_set_up(parser)


def _doctor(parser: Parser) -> None:
    parser.usage = "%(prog)s [--all] [--json] [--no-runtimes] [OPTION ...]"
    parser.add_switch("--all", "Also list the checks that have passed")
    parser.add_json()
    parser.add_switch("--no-runtimes", "Do not test container runtimes with a pull")
    _add_config(parser)
    for option in OPTIONS.values():
        _add_option(parser, option, hidden=True)


def _add_watch(parser: Parser) -> None:
    parser.add_switch("--json", "Print JSON; with --watch one line each time")
    help_text = "Repeat until Ctrl-C (default: every second)"
    interval = _between(parse_duration, 0.1, 3600, "an interval; write 0.1 to 3600 seconds")
    parser.add("--watch", "SECONDS", help_text, nargs="?", type=interval, const=1.0)


def _rollouts(parser: Parser) -> None:
    parser.add("image", "IMAGE", "Part of the name of an image or a model", nargs="?")
    _add_watch(parser)
    _add_api(parser)


def _explain(parser: Parser) -> None:
    parser.add("image", "IMAGE", "Part of the image's name (default: the latest pull)", nargs="?")
    number = _between(int, 1, sys.maxsize, "a pull; eagle-node explain lists them")
    parser.add("--id", "N", "An earlier pull, by its number", type=number)
    _add_node(parser)
    parser.add_json()
    _add_api(parser)


def _status(parser: Parser) -> None:
    _add_watch(parser)
    parser.add_switch("--cluster", "Show all nodes of the cluster")
    _add_node(parser)
    _add_api(parser)


def _tui(parser: Parser) -> None:
    help_text = f"Serve the dashboard to browsers, and print the address (default: {_DEFAULT_WEB})"
    parser.add("--web", "HOST:PORT", help_text, nargs="?", const=_DEFAULT_WEB)
    _add_node(parser)
    help_text = "Disable all actions (default for --web)"
    parser.add_argument("--read-only", action=argparse.BooleanOptionalAction, help=help_text)
    parser.add_switch("--light", "Light theme; key t switches")
    parser.add("--theme", "NAME", "Colours, such as nord or dracula; Ctrl-P lists them")
    _add_api(parser)


def _get(parser: Parser) -> None:
    parser.add("what", "IMAGE|URL", "An image, hf://ORG/NAME[@REV], or the URL of a file")
    parser.add("-o --output", "PATH", "File or directory to write; - is standard output")
    help_text = (
        "For images: oci (a layout; default), oci-archive, docker, or cache (only into the node)"
    )
    parser.add("--format", "FORMAT", help_text, choices=("oci", "oci-archive", "docker", "cache"))
    parser.add_switch("--referrers", "For images: with signatures and other referrers")
    help_text = "Platform of the image, or all (default: that of this host)"
    parser.add("--platform", "OS/ARCH", help_text, default="")
    _add_include(parser)
    parser.add_switch("--blob", "Download a single blob: REPOSITORY@DIGEST")
    help_text = "For files: expected digest (default: that of the first download)"
    parser.add("--digest", "SHA256", help_text)
    help_text = "For files: accept a file that has changed since the first download"
    parser.add_switch("--trust-new", help_text)
    _add_proxy(parser)


def _import(parser: Parser) -> None:
    help_text = "An archive (- is standard input), a directory, or a name to pull"
    parser.add("source", "SOURCE", help_text)
    help_text = "What clients will call it (default: the names in SOURCE)"
    parser.add("names", "NAME", help_text, nargs="*")
    count = _between(int, 1, 99, "a number of replicas; write 1 to 99")
    parser.add("--replicas", "N", "Hosts that hold a copy (default: 3)", type=count, default=0)
    help_text = "For a name to pull: the platform, or all (default: as imported, or this host's)"
    parser.add("--platform", "OS/ARCH", help_text, default="")
    _add_include(parser)
    _add_proxy(parser)


def _add_proxy(parser: Parser) -> None:
    """The options of a command that pulls through the node."""
    help_text = "Header for the registry or server, such as 'Authorization: …'"
    parser.add("-H --header", "HEADER", help_text, action="append")
    parser.add_json()
    help_text = f"Proxy of the node (also {PROXY_VARIABLE})"
    parser.add("--proxy", "URL", help_text)
    _add_api(parser)


def _add_include(parser: Parser) -> None:
    help_text = "For models: only the files that match; repeatable"
    parser.add("--include", "PATTERN", help_text, action="append")


def _images(parser: Parser) -> None:
    help_text = "Filter for the list, or the image to pin, unpin, evict or remove"
    parser.add("image", "IMAGE", help_text, nargs="?")
    one = parser.add_mutually_exclusive_group()
    for name, text in (
        ("pin", "Keep the image in the cache until it is unpinned"),
        ("unpin", "Let the cache evict the image when it needs room"),
        ("evict", "Remove the image from the cache"),
        ("remove", "End the import of this name, on all nodes"),
    ):
        one.add_argument(f"--{name}", dest="action", action="store_const", const=name, help=text)
    parser.add_switch("--imported", "List only the imports, with the hosts of their replicas")
    help_text = "List the images of all nodes, or change the image on all that have it"
    parser.add_switch("--all-nodes", help_text)
    _add_node(parser)
    parser.add_json()
    _add_api(parser)


def _preheat(parser: Parser) -> None:
    parser.add("image", "IMAGE", "An image, as for docker pull, or hf://ORG/NAME[@REV]", nargs="?")
    help_text = "Target nodes: all, seeders, zone=NAME, node=NAME or N%% (default: all)"
    parser.add("--nodes", "WHICH", help_text, default="all")
    help_text = "Platform of the image, or all (default: that of the node)"
    parser.add("--platform", "OS/ARCH", help_text, default="")
    _add_include(parser)
    parser.add_switch("--detach", "Start the job and do not wait")
    parser.add_switch("--list", "List the jobs")
    job = _between(int, 0, sys.maxsize, "a job; see eagle-node preheat --list")
    parser.add("--cancel", "JOB", "Cancel a job", type=job)
    parser.add_json()
    _add_api(parser)


def _demo(parser: Parser) -> None:
    count = _between(int, 1, 50, "a number of nodes; write 1 to 50")
    size = _between(parse_size, 1 << 20, 4 << 30, "a size for the demo; write 1M to 4G")
    parser.add_switch("--tui", "Watch a slow wave in the dashboard")
    parser.add("--nodes", "N", "Number of nodes (default: 3; with --tui 12)", type=count)
    parser.add("--size", "SIZE", "Size of the image (default: 48M)", type=size, default="48M")
    transports = ("http", "bittorrent")
    parser.add("--transport", None, "Show only this transport (default: both)", choices=transports)
    parser.add_switch("--keep", "Keep the data and debug logs of the nodes")
    parser.add_json()


def _keys(parser: Parser) -> None:
    actions = parser.add_commands()
    for name, action in actions.items():
        if name != "rotate":
            action.add("file", "FILE", "Cluster key file")
        action.add_json()
        if name in ("use", "remove"):
            action.add("key", "KEY", "Id of the key, or its first digits")
    help_text = "Add the keys of this file (default: a new random key)"
    actions["add"].add("--from", "FILE", help_text, dest="source")
    help_text = "Keep the new key from this node, by name, address or id; repeatable"
    actions["rotate"].add("--exclude", "NODE", help_text, action="append")
    actions["rotate"].add_switch("--force", "Leave behind the nodes that cannot follow")
    _add_config(actions["rotate"])


def _ca(parser: Parser) -> None:
    actions = parser.add_commands()
    for action in actions.values():
        _add_config(action)
        for option in ("data-dir", "intercept-host", "registry"):
            _add_option(action, OPTIONS[option])
    actions["init"].add_switch("--replace", "Replace an existing CA")
    actions["init"].add_switch(
        "--unconstrained",
        "Create a CA for all host names: with its key, an attacker can impersonate every site to "
        "this host",
    )
    actions["trust"].add_switch("--remove", "Remove the CA certificate")
    help_text = "Install nothing: you have installed the output of ca show yourself"
    actions["trust"].add_switch("--manual", help_text)


def _mirror(parser: Parser) -> None:
    runtime_help = (
        "containerd, docker, podman (also skopeo and buildah), crio, k3s, rke2 or buildkit (also "
        "buildx); repeatable (default: all that are installed)"
    )
    registry_help = {
        "install": "Registry, as in image names, added to those of an earlier install; repeatable "
        "(default: containerd, k3s, rke2: all; docker: docker.io; podman, crio, buildkit: "
        "docker.io, ghcr.io, quay.io, registry.k8s.io)",
        "check": "Registry to test, as in image names; repeatable (default: those that are "
        "installed, and those of this host's images)",
    }
    root_help = "Root directory of the system to configure (default: /)"
    proxy_help = f"Proxy of the node (default: that of the last install, or {DEFAULT_PROXY})"
    for name, action in parser.add_commands().items():
        action.set_defaults(registry=None)
        action.add("--runtime", "NAME", runtime_help, action="append", choices=tuple(Runtime))
        action.add("--root", "DIR", root_help, default="/")
        action.add_json()
        if name in registry_help:
            action.add("--registry", "NAME", registry_help[name], action="append")
        if name != "uninstall":
            action.add("--proxy", "URL", proxy_help)
        if name in ("install", "uninstall"):
            action.add_switch("--dry-run", "Show the changes as a diff, and change nothing")
            action.add_switch(
                "--restart", "Restart or reload the runtimes that need it; asks first"
            )
            action.add_switch("--yes", "With --restart: do not ask")
        if name == "install":
            help_text = "Make the node Docker's HTTPS proxy, for the registries of --registry"
            action.add_switch("--https-proxy", help_text)
            _add_config(action)
            action.add("--data-dir", "DIR", "Data directory of the node (default: as in --config)")


def _kubernetes(parser: Parser) -> None:
    actions = parser.add_commands()
    seconds = _between(parse_duration, 1, 86400, "a time; write 1 to 86400 seconds")
    for name in ("prepare", "agent"):
        actions[name].add("--state-dir", "DIR", "Directory that the node reads", required=True)
        actions[name].add("--host", "NAME", "Read the labels of this Node object")
    prepare = actions["prepare"]
    prepare.add("--config", "FILE", "Configuration to complete", required=True)
    prepare.add("--root", "DIR", "Add the CA certificates of the system in this directory")
    prepare.add_switch("--cluster-dns", "Find nodes with this container's DNS server")
    agent = actions["agent"]
    agent.add("--pod", "NAME", "Set the conditions of this pod")
    agent.add("--socket", "PATH", "Test the runtime at this CRI socket with a pull")
    help_text = "The runtime at --socket (default: containerd)"
    agent.add("--runtime", "NAME", help_text, choices=tuple(Runtime), default="containerd")
    actions["untaint"].add("--taint", "KEY", "Key of the taint", required=True)
    actions["test"].add("--pod", "NAME", "This pod, which owns the test pods", required=True)
    for name in ("agent", "test"):
        help_text = "Registry to test; repeatable (default: one that stands for all)"
        actions[name].add("--registry", "NAME", help_text, action="append")
    for name in ("untaint", "test", "wait", "uninstall"):
        actions[name].add("--daemon-set", "NAME", "The DaemonSet", required=True)
        help_text = "Time limit (default: 240)"
        actions[name].add("--timeout", "SECONDS", help_text, type=seconds, default=240.0)


def _completion(parser: Parser) -> None:
    parser.add("shell", "SHELL", "bash, zsh or fish", choices=("bash", "zsh", "fish"))


def _help(parser: Parser) -> None:
    parser.add("topic", "COMMAND", "A command", nargs="?", choices=tuple(COMMANDS))
    parser.add("action", "ACTION", "One of its actions", nargs="?")


COMMANDS: dict[str, tuple[str, Callable[[Parser], None]]] = {
    "init": ("join.init", _init),
    "join": ("join.join", _join),
    "token": ("join.token", _token),
    "config": ("settings.config", _config),
    "remove": ("rotate.rotate", _remove),
    "leave": ("leave.leave", _leave),
    "uninstall": ("leave.uninstall", _uninstall),
    "run": ("run.run", _run),
    "status": ("status.show_status", _status),
    "tui": ("status.dashboard", _tui),
    "rollouts": ("rollouts.rollouts", _rollouts),
    "explain": ("rollouts.explain", _explain),
    "doctor": ("doctor.doctor", _doctor),
    "mirror": ("mirror.mirror", _mirror),
    "get": ("get.get", _get),
    "import": ("imports.import_content", _import),
    "images": ("images.images", _images),
    "preheat": ("images.preheat", _preheat),
    "keys": ("keys.keys", _keys),
    "ca": ("keys.ca", _ca),
    "kubernetes": ("kubernetes.kubernetes", _kubernetes),
    "demo": ("demo.demo", _demo),
    "completion": ("arguments.completion", _completion),
    "man": ("arguments.man", lambda _: None),
    "version": ("main.version", Parser.add_json),
    "help": ("main.show_help", _help),
}
"""For each command: the module and function that run it, and what adds its arguments."""


def completion(arguments: argparse.Namespace) -> None:
    """Print the script of ``arguments.shell``."""
    import shtab

    root = build_parser()
    for parser in root.walk():
        for action in parser._actions:  # noqa: SLF001
            if action.metavar in ("FILE", "PATH", "DIR"):
                action.complete = shtab.FILE  # type: ignore[attr-defined]
    print(shtab.complete(root, shell=arguments.shell))


def man(_: argparse.Namespace) -> None:
    """Print ``eagle-node(1)``: the help of all commands, one after the other (man(7))."""
    print(f'.TH EAGLE-NODE 1 "" "eagle-node {__version__}" "User Commands"')
    print(".SH NAME\neagle-node \\- peer-to-peer registry mirror")
    for parser in build_parser().walk():
        print(f'.SH "{parser.prog}"\n.nf')
        for line in parser.format_help().replace("…", "...").splitlines():
            print("\\&" + line.replace("\\", "\\e").replace("-", "\\-"))
        print(".fi")
    print(f""".SH ENVIRONMENT\n.nf
{FILE_VARIABLE}   The configuration file, when --config does not name one.
{ENVIRONMENT_PREFIX}OPTION   Each option of run: --upload-limit is {ENVIRONMENT_PREFIX}UPLOAD_LIMIT.
A flag overrides the variable, and the variable overrides the file.\n.fi""")
