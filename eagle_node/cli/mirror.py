"""``mirror``: adds the node to the configuration of container runtimes, or removes it."""

from __future__ import annotations

import argparse
import asyncio
import difflib
import json
import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from eagle_node.cli.output import Exit, report
from eagle_node.common.errors import UsageError
from eagle_node.common.text import MASK, is_secret_parameter, without_secrets
from eagle_node.config.values import parse_registry_name, parse_registry_url
from eagle_node.runtimes.check import check
from eagle_node.runtimes.containerd import confirm
from eagle_node.runtimes.mirrors import (
    RuntimeView,
    apply,
    install,
    installed_runtimes,
    installed_urls,
    show,
    uninstall,
)
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    DEFAULT_PROXY,
    Backup,
    Change,
    HostFiles,
    InstallPlan,
    Mirror,
    Runtime,
    backup_path,
    read_backup,
)

_SETTING = re.compile(r"""(.[ \t-]*["']?([\w.-]+)["']?[ \t]*[:=][ \t]*)[^\s{\[]""")
"""A key with a value in a diff of TOML, YAML or JSON."""
_ALL = "all registries without settings of their own"


def mirror(arguments: argparse.Namespace) -> Exit:
    """Run an action of ``mirror``."""
    files = HostFiles(Path(arguments.root))
    if not files.root.is_dir():
        raise UsageError(f"--root: {files.root} is not a directory")
    runtimes = _runtimes(arguments.runtime, files)
    record, _ = read_backup(files)
    wanted = _mirror(arguments, runtimes, record)
    match arguments.action:
        case "install":
            plan = install(files, runtimes, wanted, record)
            return _apply_plan(arguments, files, plan, runtimes, record, wanted)
        case "uninstall":
            plan = uninstall(files, runtimes, record)
            return _apply_plan(arguments, files, plan, runtimes, record, wanted)
        case "show":
            return _show(arguments, [show(files, each, wanted) for each in runtimes], wanted.url)
        case _:
            findings = asyncio.run(check(files, runtimes, wanted, os.environ))
            return report(findings, as_json=arguments.json)


def _runtimes(given: Sequence[str] | None, files: HostFiles) -> list[Runtime]:
    if given is None:
        found = installed_runtimes(files)
        if not found:
            raise UsageError(
                f"no container runtime is installed in {files.root}; name one with --runtime "
                f"{'|'.join(Runtime)}"
            )
        return found
    return [Runtime(name) for name in dict.fromkeys(given)]


def _mirror(arguments: argparse.Namespace, runtimes: Sequence[Runtime], record: Backup) -> Mirror:
    if arguments.action == "uninstall":
        return Mirror()
    url = _installed(runtimes, record) if arguments.proxy is None else arguments.proxy
    try:
        url = parse_registry_url(url)
    except ValueError as error:
        raise UsageError(f"--proxy: {error}") from None
    try:
        names = [_registry(name, runtimes) for name in arguments.registry or ()]
    except ValueError as error:
        raise UsageError(f"--registry: {error}") from None
    return Mirror(url=url, registries=tuple(dict.fromkeys(names)))


def _installed(runtimes: Sequence[Runtime], record: Backup) -> str:
    """The proxy URL of the last install; `UsageError` if the runtimes use different ones."""
    urls = sorted(installed_urls(record, runtimes))
    if len(urls) > 1:
        raise UsageError(
            f"the runtimes use several nodes: write --proxy {' or --proxy '.join(urls)}"
        )
    return urls[0] if urls else DEFAULT_PROXY


def _registry(text: str, runtimes: Sequence[Runtime]) -> str:
    """A registry's name; podman and CRI-O also have mirrors for a part of one (``host/path``)."""
    host, slash, path = text.partition("/")
    if path and set(runtimes) <= {Runtime.PODMAN, Runtime.CRIO}:
        return f"{parse_registry_name(host)}{slash}{path}"
    return parse_registry_name(text)


def _apply_plan(
    arguments: argparse.Namespace,
    files: HostFiles,
    plan: InstallPlan,
    runtimes: Sequence[Runtime],
    record: Backup,
    wanted: Mirror,
) -> Exit:
    installs = arguments.action == "install"
    if not arguments.dry_run:
        needs_check = installs and Runtime.CONTAINERD in runtimes
        apply(files, plan, url=wanted.url, confirm=partial(confirm, files) if needs_check else None)
    notes = [*plan.notes]
    if installs and files.root == Path("/"):
        notes += asyncio.run(_node_notes(wanted.url))
    if arguments.json:
        print(json.dumps(_document(arguments, plan, runtimes, notes), indent=2))
        return Exit.OK
    if arguments.dry_run:
        for change in plan.needed:
            print(_diff(change), end="")
    for change in plan.needed:
        print(_change_text(change, installs=installs, dry_run=arguments.dry_run, record=record))
    if not plan.needed:
        for each in runtimes:
            is_configured = installs and show(files, each, wanted).registries
            print(f"{each}: {'already configured' if is_configured else 'not configured'}")
    for note in notes:
        print(f"note: {note}")
    for runtime, command in plan.activations.items():
        print(f"to apply this to {runtime}, run: {command}")
    if installs and plan.needed and not arguments.dry_run:
        print("to test it: eagle-node mirror check")
    return Exit.OK


async def _node_notes(url: str) -> Sequence[str]:
    """A note if no node answers at ``url``."""
    from eagle_node.runtimes.check import check_node

    found = await check_node(url)
    return [f"{found.text}; {found.remedy}"] if found.remedy else []


def _change_text(change: Change, *, installs: bool, dry_run: bool, record: Backup) -> str:
    would = "would be " if dry_run else ""
    if change.after is None:
        return f"{change.path}: {would}removed"
    if change.current is None:
        return f"{change.path}: {would}created"
    if not installs:
        whole = change.path in record and change.after == record[change.path].before
        return f"{change.path}: {would}{'restored' if whole else 'cleared of the mirror settings'}"
    if dry_run or change.without_ours is None:
        return f"{change.path}: {would}changed"
    return f"{change.path}: changed; the old file is kept as {backup_path(change.path)}"


def _diff(change: Change) -> str:
    old, new = (
        [] if text is None else text.decode("utf-8", "replace").splitlines(keepends=True)
        for text in (change.current, change.after)
    )
    lines = difflib.unified_diff(
        old,
        new,
        fromfile=change.path if change.current is not None else os.devnull,
        tofile=change.path if change.after is not None else os.devnull,
    )
    return "".join(map(_masked, lines))


def _masked(line: str) -> str:
    """A line of a diff without the password or token that it may hold."""
    setting = _SETTING.match(line)
    if setting is not None and is_secret_parameter(setting[2]):
        return f"{setting[1]}{MASK}\n"
    return without_secrets(line.removesuffix("\n")) + "\n"


def _document(
    arguments: argparse.Namespace,
    plan: InstallPlan,
    runtimes: Sequence[Runtime],
    notes: Sequence[str],
) -> dict[str, Any]:
    return {
        "action": arguments.action,
        "dry_run": arguments.dry_run,
        "runtimes": list(runtimes),
        "changes": [
            {
                "path": change.path,
                "runtime": change.runtime or "eagle-node",
                "change": _kind(change),
            }
            for change in plan.needed
        ],
        "notes": list(notes),
        "activations": plan.activations,
    }


def _kind(change: Change) -> str:
    if change.after is None:
        return "removed"
    return "made" if change.current is None else "changed"


def _show(arguments: argparse.Namespace, views: Sequence[RuntimeView], url: str) -> Exit:
    if arguments.json:
        documents = [
            {"runtime": each.runtime, "files": list(each.files), "registries": each.registries}
            for each in views
        ]
        print(json.dumps({"runtimes": documents}, indent=2))
        return Exit.OK
    for view in views:
        does = "pulls" if view.registries else "does not pull"
        print(f"{view.runtime}: {does} through the node at {url}")
        for registry, path in sorted(
            view.registries.items(), key=lambda each: each[0] == ALL_OTHERS
        ):
            is_alone = registry == ALL_OTHERS and len(view.registries) == 1
            print(f"  {_ALL if is_alone else registry}   ({path})")
    return Exit.OK
