"""``mirror``: adds the node to the configuration of container runtimes, or removes it."""

from __future__ import annotations

import argparse
import asyncio
import difflib
import os
import re
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from eagle_node.cli.output import Exit, print_json, report
from eagle_node.common.errors import UsageError
from eagle_node.common.text import MASK, is_secret_parameter, without_secrets
from eagle_node.config.load import parse_value
from eagle_node.config.values import parse_registry_name, parse_registry_url
from eagle_node.runtimes import mirrors, system_files
from eagle_node.runtimes.check import check, check_node
from eagle_node.runtimes.containerd import confirm
from eagle_node.runtimes.system_files import ALL_OTHERS, Backup, Change, HostFiles, Mirror, Runtime

_SETTING = re.compile(r"""(.[ \t-]*["']?([\w.-]+)["']?[ \t]*[:=][ \t]*)[^\s{\[]""")
"""A key with a value in a diff of TOML, YAML or JSON."""


def mirror(arguments: argparse.Namespace) -> Exit:
    """Run an action of ``mirror``."""
    files = HostFiles(Path(arguments.root))
    if not files.root.is_dir():
        raise UsageError(f"--root: {files.root} is not a directory")
    named = [Runtime(name) for name in dict.fromkeys(arguments.runtime or ())]
    if not (runtimes := named or mirrors.installed_runtimes(files)):
        remedy = f"name one with --runtime {'|'.join(Runtime)}"
        raise UsageError(f"no container runtime is installed in {files.root}; {remedy}")
    backup, _ = system_files.read_backup(files)
    wanted = Mirror() if arguments.action == "uninstall" else _wanted(arguments, runtimes, backup)
    if arguments.action == "check":
        findings = asyncio.run(check(files, runtimes, wanted, os.environ))
        return report(findings, as_json=arguments.json)
    if arguments.action == "show":
        _show([mirrors.show(files, each, wanted) for each in runtimes], wanted.url, arguments.json)
    else:
        _change(arguments, files, runtimes, backup, wanted)
    return Exit.OK


def _wanted(arguments: argparse.Namespace, runtimes: Sequence[Runtime], backup: Backup) -> Mirror:
    """The mirror at ``--proxy``, by default that of the last install."""
    if (url := arguments.proxy) is None:
        url, *others = sorted(mirrors.installed_urls(backup, runtimes)) or [Mirror().url]
        if others:
            choices = " or --proxy ".join([url, *others])
            raise UsageError(f"the runtimes use several nodes: write --proxy {choices}")
    url = parse_value(parse_registry_url, url, "--proxy")

    def parse_name(text: str) -> str:
        """podman and CRI-O also have mirrors for a part of a registry (``host/path``)."""
        host, _, path = text.partition("/")
        if path and set(runtimes) <= {Runtime.PODMAN, Runtime.CRIO}:
            return f"{parse_registry_name(host)}/{path}"
        return parse_registry_name(text)

    names = [parse_value(parse_name, text, "--registry") for text in arguments.registry or ()]
    return Mirror(url=url, registries=tuple(dict.fromkeys(names)))


def _change(
    arguments: argparse.Namespace,
    files: HostFiles,
    runtimes: Sequence[Runtime],
    backup: Backup,
    wanted: Mirror,
) -> None:
    """``install`` or ``uninstall``."""
    installs, dry_run = arguments.action == "install", arguments.dry_run
    if installs:
        plan = mirrors.install(files, runtimes, wanted, backup)
    else:
        plan = mirrors.uninstall(files, runtimes, backup)
    if not dry_run:
        verify = partial(confirm, files) if installs and Runtime.CONTAINERD in runtimes else None
        mirrors.apply(files, plan, url=wanted.url, confirm=verify)
    notes = [*plan.notes]
    if installs and files.is_this_host:
        node = asyncio.run(check_node(wanted.url))
        notes += [f"{node.text}; {node.remedy}"] if node.remedy else []
    if arguments.json:
        changes = [_change_document(change) for change in plan.needed]
        head = {"action": arguments.action, "dry_run": dry_run, "runtimes": runtimes}
        print_json({**head, "changes": changes, "notes": notes, "activations": plan.activations})
        return
    if dry_run:
        print("".join(line for change in plan.needed for line in _diff(change)), end="")
    for change in plan.needed:
        print(f"{change.path}: {_describe(change, backup, installs=installs, dry_run=dry_run)}")
    if not plan.needed:
        for runtime in runtimes:
            is_configured = installs and mirrors.show(files, runtime, wanted).registries
            print(f"{runtime}: {'already configured' if is_configured else 'not configured'}")
    for note in notes:
        print(f"note: {note}")
    for name, command in plan.activations.items():
        print(f"to apply this to {name}, run: {command}")
    if installs and plan.needed and not dry_run:
        print("to test it: eagle-node mirror check")


def _change_document(change: Change) -> dict[str, str]:
    kind = "removed" if change.after is None else "made" if change.current is None else "changed"
    return {"path": change.path, "runtime": change.runtime or "eagle-node", "change": kind}


def _describe(change: Change, backup: Backup, *, installs: bool, dry_run: bool) -> str:
    would = "would be " if dry_run else ""
    if change.after is None or change.current is None:
        return would + ("removed" if change.after is None else "created")
    if not installs:
        is_whole = change.path in backup and change.after == backup[change.path].before
        return would + ("restored" if is_whole else "cleared of the mirror settings")
    if dry_run or change.without_ours is None:
        return would + "changed"
    return f"changed; the old file is kept as {system_files.backup_path(change.path)}"


def _diff(change: Change) -> Iterator[str]:
    """The lines of a unified diff, without the passwords and tokens that they may hold."""
    sides = (change.current, change.after)
    old, new = ((text or b"").decode(errors="replace").splitlines(keepends=True) for text in sides)
    old_name, new_name = (os.devnull if text is None else change.path for text in sides)
    for line in difflib.unified_diff(old, new, old_name, new_name):
        if (setting := _SETTING.match(line)) and is_secret_parameter(setting[2]):
            yield f"{setting[1]}{MASK}\n"
        else:
            yield without_secrets(line.removesuffix("\n")) + "\n"


def _show(views: Sequence[mirrors.RuntimeView], url: str, as_json: bool) -> None:
    if as_json:
        print_json({"runtimes": views})
        return
    for view in views:
        does = "pulls" if view.registries else "does not pull"
        print(f"{view.runtime}: {does} through the node at {url}")
        for name in sorted(view.registries, key=lambda each: each == ALL_OTHERS):
            is_alone = name == ALL_OTHERS and len(view.registries) == 1
            shown = "all registries without settings of their own" if is_alone else name
            print(f"  {shown}   ({view.registries[name]})")
