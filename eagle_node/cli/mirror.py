"""``mirror``: adds the node to the configuration of container runtimes, or removes it."""

from __future__ import annotations

import argparse
import asyncio
import difflib
import os
import re
import sys
import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cli.node_api import read_ports
from eagle_node.cli.output import Exit, print_json, report
from eagle_node.common.errors import Finding, Level, UsageError
from eagle_node.common.files import is_directory, read_findings
from eagle_node.common.net import Address
from eagle_node.common.text import MASK, is_secret_parameter, without_secrets
from eagle_node.config.config import ENVIRONMENT_PREFIX, Config
from eagle_node.config.load import load, parse_value, service_file
from eagle_node.config.values import (
    parse_registry_name,
    parse_registry_url,
)
from eagle_node.runtimes import (
    docker,
    https_proxy,
    mirrors,
    ports,
    registries_conf,
    services,
    system_files,
    unmanaged,
)
from eagle_node.runtimes.check import check, check_node
from eagle_node.runtimes.clients import SETTLE_S, docker_mirrors, reload_docker, root_docker_info
from eagle_node.runtimes.containerd import confirm
from eagle_node.runtimes.proxy_variables import is_node
from eagle_node.runtimes.system_files import (
    ALL_OTHERS,
    DEFAULT_PROXY,
    FORMER_PROXIES,
    UNPRIVILEGED_PROXY,
    Activation,
    Backup,
    Change,
    HostFiles,
    HttpsProxy,
    InstallPlan,
    Mirror,
    MirrorError,
    Runtime,
)

_SETTING = re.compile(r"""(.[ \t-]*["']?([\w.-]+)["']?[ \t]*[:=][ \t]*)[^\s{\[]""")
"""A key with a value in a diff of TOML, YAML or JSON."""
_NODE = "eagle-node"
"""The node's own unit. The user's command is about the node, so its restart needs no question."""
_PROXY_PRICE = (
    "Docker has no mirrors for {names}. It can use the node as its HTTPS proxy instead, at a "
    "price: while the node is down, Docker cannot pull from or log in to any registry but "
    "docker.io, and it must be restarted now. Without that, Docker pulls these images directly."
)


def mirror(arguments: argparse.Namespace) -> Exit:
    """Run an action of ``mirror``.

    Raises `UsageError` if ``--root`` is no directory, or if no runtime is installed or named.
    """
    files = HostFiles(Path(arguments.root))
    if not is_directory(files.root):
        raise UsageError(f"--root: {files.root} is not a directory")
    named = [Runtime(name) for name in dict.fromkeys(arguments.runtime or ())]
    find = _runtimes_to_restore if arguments.action == "uninstall" else mirrors.installed_runtimes
    if not (runtimes := named or find(files)):
        if arguments.action == "check" and (path := _node_config().mirror_check_file):
            return report(read_findings(path), as_json=arguments.json)
        remedy = f"name one with --runtime {'|'.join(Runtime)}"
        raise UsageError(f"no container runtime is installed in {files.root}; {remedy}")
    if arguments.action in ("install", "uninstall"):
        return _change(arguments, files, runtimes)
    backup, _ = system_files.read_backup(files)
    wanted = _wanted(arguments, runtimes, backup)
    if arguments.action == "check":
        findings = asyncio.run(check(files, runtimes, wanted, os.environ))
        return report(findings, as_json=arguments.json)
    _show([mirrors.show(files, each, wanted) for each in runtimes], wanted.url, arguments.json)
    if not arguments.json:
        _print_notes(unmanaged.notes(files, runtimes, wanted.url))
    return Exit.OK


class RuntimeSetUp(Struct, frozen=True, kw_only=True):
    """What ``init`` and ``join`` do to the container runtimes."""

    registries: tuple[str, ...] = ()
    """They are mirrored in addition to each runtime's defaults."""
    has_https_proxy: bool | None = None
    """Whether Docker gets the HTTPS proxy for them; None: nobody has chosen."""


def prepare_set_up(
    config: Config, wanted: RuntimeSetUp, added: Sequence[str], *, may_ask: bool
) -> bool | None:
    """Check that `set_up` can work, and return the choice of the HTTPS proxy. It changes nothing.

    The registries ``added`` must answer. Without a choice, the question is asked on a terminal.
    Raises `UsageError` or `MirrorError`.
    """
    from eagle_node.cli.doctor import unreachable_registries

    files = HostFiles()
    runtimes = mirrors.installed_runtimes(files)
    backup, _ = system_files.read_backup(files)
    planned = Mirror(registries=wanted.registries, keeps_defaults=True)
    upstreams = mirrors.install(files, runtimes, planned, backup).upstreams if runtimes else []
    elsewhere = [each.name for each in upstreams if each.url or each.mirrors]
    names = [name for name in added if name not in elsewhere]
    for name, why in asyncio.run(unreachable_registries(config, names)).items():
        raise UsageError(
            f"--registry {name}: {why}; nothing was changed. Check the name; behind a proxy, run "
            "first: eagle-node config set https-proxy URL"
        )
    proxied = list(filter(https_proxy.needs_proxy, wanted.registries))
    if wanted.has_https_proxy and not proxied:
        raise UsageError("--https-proxy needs a --registry other than docker.io and localhost")
    installed = docker.installed_proxy(files)
    if wanted.has_https_proxy is False and installed is not None:
        raise UsageError(
            "--no-https-proxy: Docker has the node as its HTTPS proxy; remove that first: "
            "eagle-node mirror uninstall --runtime docker --restart"
        )
    if wanted.has_https_proxy is not None or Runtime.DOCKER not in runtimes or not proxied:
        return wanted.has_https_proxy
    if installed is not None or not (may_ask and _has_terminal()):
        return None
    _tell(textwrap.fill(_PROXY_PRICE.format(names=", ".join(proxied)), 80, break_on_hyphens=False))
    return _ask("Make the node Docker's HTTPS proxy?")


def set_up(config: Config, wanted: RuntimeSetUp, *, assume_yes: bool) -> Exit:
    """Configure all runtimes of this host for the node of ``config``, restart and check them.

    For Docker's HTTPS proxy the node must run. Each restart needs ``assume_yes``, or a yes on the
    terminal. If one is left, the last line has its command, and nothing is checked.

    Returns FAILURE if the check finds an error. Raises `UsageError` or `MirrorError` with nothing
    changed, and `EagleError` if a restart fails.
    """
    files = HostFiles()
    if not (runtimes := mirrors.installed_runtimes(files)):
        print("no container runtime is installed; after you install one: eagle-node mirror install")
        return Exit.OK
    mirror = Mirror(url=_proxy_url(config), registries=wanted.registries, keeps_defaults=True)
    needs_proxy = any(map(https_proxy.needs_proxy, wanted.registries))
    with files.locked():
        backup, _ = system_files.read_backup(files)
        has_proxy = wanted.has_https_proxy or docker.installed_proxy(files) is not None
        if Runtime.DOCKER in runtimes and has_proxy and needs_proxy:
            operation = _plan_https_proxy(files, runtimes, backup, mirror, config)
        else:
            operation = _plan_install(files, runtimes, backup, mirror)
        _apply(operation)
    _print_changes(operation, _notes(operation), dry_run=False)
    if left := _activate(operation, restarts=True, assume_yes=assume_yes):
        _print_commands(left)
        commands = "; ".join(each.command for each in left.values())
        print(f"left to do: {commands}; eagle-node mirror check")
        return _exit_code(left)
    return report(_check_settled(files, runtimes, mirror), as_json=False)


def installed_set_up() -> RuntimeSetUp | None:
    """What ``mirror install`` has done to this host, as far as it can be read; None: nothing."""
    files = HostFiles()
    names: list[str] = []
    try:
        backup, _ = system_files.read_backup(files)
        for runtime, url in {(x.runtime, x.url) for x in backup.values() if x.runtime}:
            names += mirrors.show(files, runtime, Mirror(url=url)).registries
    except MirrorError:
        return None
    defaults = (ALL_OTHERS, *registries_conf.WELL_KNOWN)
    added = {name for name in names if name not in defaults and not {"/", "*"} & set(name)}
    return RuntimeSetUp(registries=tuple(sorted(added))) if names else None


def uses_node(config: Config) -> bool:
    """Whether ``mirror install`` has led this host's runtimes to the node of ``config``."""
    with suppress(UsageError, MirrorError):
        backup, _ = system_files.read_backup(HostFiles())
        return any(each.url == _proxy_url(config) for each in backup.values())
    return False


def print_moved_proxy(before: Config, after: Config) -> None:
    """Tell the user if the runtimes reach the node with ``before``, but not with ``after``."""
    if uses_node(before) and after.proxy_listen.port and not uses_node(after):
        print(
            f"note: the runtimes still use {_proxy_url(before)}; after the node's restart, run: "
            f"eagle-node mirror install --proxy {_proxy_url(after)} --restart"
        )


def take_back(*, assume_yes: bool) -> list[str]:
    """Restore the files of all runtimes, and restart those that cannot pull without the node.

    A restart that stops containers needs ``assume_yes``, or a yes on the terminal. Returns the
    commands of those that were refused. Raises `EagleError`.
    """
    files = HostFiles()
    with files.locked():
        backup, _ = system_files.read_backup(files)
        operation = _plan_uninstall(files, _runtimes_to_restore(files), backup)
        _apply(operation)
    if operation.plan.needed or operation.ca_changes:
        _print_changes(operation, operation.plan.notes, dry_run=False)
    activations = _activate(operation, restarts=False, assume_yes=False)
    if not services.has_systemd():
        _print_commands({name: each for name, each in activations.items() if name != _NODE})
        return []
    refused = []
    for each in services.add_pending([]):
        is_reload = each.activation.verb == "reload"
        had_proxy = each.unit == Runtime.DOCKER or each.unit in operation.plan.restarts
        if not (is_reload or had_proxy):
            continue  # it finds the node's port closed, and goes to the registry
        if is_reload or assume_yes or _stops_no_container(each) or _is_confirmed(each):
            _tell(f"running {each.activation.command}")
            services.activate(each)
        else:
            refused.append(f"{each.activation.command} ({services.cost_of(each)})")
    return refused


def _runtimes_to_restore(files: HostFiles) -> list[Runtime]:
    """The installed runtimes, and those that were configured but whose program is not found."""
    backup, _ = system_files.read_backup(files)
    recorded = [each.runtime for each in backup.values() if each.runtime]
    return list(dict.fromkeys([*mirrors.installed_runtimes(files), *recorded]))


def _stops_no_container(pending: services.Pending) -> bool:
    if system_files.RESTARTS[Runtime.DOCKER].cost not in services.cost_of(pending):
        return True
    info = asyncio.run(root_docker_info(os.environ))
    return bool(info.get("LiveRestoreEnabled")) or info.get("ContainersRunning") == 0


def _check_settled(files: HostFiles, runtimes: Sequence[Runtime], wanted: Mirror) -> list[Finding]:
    """Check the runtimes. Errors count only after `SETTLE_S`."""
    deadline = time.monotonic() + SETTLE_S
    while True:
        findings = asyncio.run(check(files, runtimes, wanted, os.environ))
        has_failed = any(x.level is Level.ERROR and x.subject in runtimes for x in findings)
        if not has_failed or time.monotonic() >= deadline:
            return findings
        time.sleep(1)


def _wanted(arguments: argparse.Namespace, runtimes: Sequence[Runtime], backup: Backup) -> Mirror:
    """The mirror at ``--proxy``, by default that of the last install."""
    if (url := arguments.proxy) is None:
        urls = mirrors.installed_urls(backup, runtimes)
        if arguments.action == "install":
            urls = {_successor(each, arguments) if ports.is_former(each) else each for each in urls}
        elif not urls:  # the files may be written by hand
            files = HostFiles(Path(arguments.root))
            urls = {ports.url_in_use(files, runtimes, [DEFAULT_PROXY, *ports.UNPRIVILEGED_URLS])}
        url, *others = sorted(urls) or [Mirror().url]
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


def _successor(former: str, arguments: argparse.Namespace) -> str:
    """What replaces the default of an earlier version.

    A node that is configured to listen there keeps it. So does one that runs without the privileged
    port, because Docker does not fall back from its HTTPS proxy.
    """
    if not HostFiles(Path(arguments.root)).is_this_host:
        return DEFAULT_PROXY
    url = DEFAULT_PROXY
    with suppress(UsageError):
        url = _proxy_url(_node_config(arguments.config, arguments.data_dir))
    if url == DEFAULT_PROXY and ports.node_lacks_mirror_port():
        return former if is_node(former, [UNPRIVILEGED_PROXY]) else UNPRIVILEGED_PROXY
    return url


def _node_config(file: str | None = None, data_dir: str | None = None) -> Config:
    """The node's configuration. A service does not have this shell's proxy variables."""
    environment = {x: value for x, value in os.environ.items() if not x.lower().endswith("_proxy")}
    environment |= {x: value for x, value in os.environ.items() if x.startswith(ENVIRONMENT_PREFIX)}
    flags = {"data-dir": [data_dir]} if data_dir else {}
    return load(flags, file=service_file(file, environment), environment=environment)


def _proxy_url(config: Config) -> str:
    """Where this host's runtimes reach the node of ``config``."""
    if config.mirror_address is not None:
        return f"http://{config.mirror_address}"
    listen = config.proxy_listen
    host = "127.0.0.1" if listen.host in ("0.0.0.0", "::") else listen.host
    port = listen.port or read_ports(config.data_dir).get("proxy")
    if not port:
        raise UsageError("the node's proxy has no port yet; start the node, or set proxy-listen")
    return f"http://{Address(host, port)}"


class _Operation(Struct, frozen=True, kw_only=True):
    """An install or an uninstall that is planned."""

    files: HostFiles
    runtimes: Sequence[Runtime]
    backup: Backup
    mirror: Mirror | None
    """None: it is an uninstall."""
    plan: InstallPlan
    ca_changes: Mapping[Path, str]
    """The files of the local CA and of the trust stores, each "made", "changed" or "removed"."""
    installation: https_proxy.Installation | None = None
    removed_proxy: HttpsProxy | None = None


def _plan_install(
    files: HostFiles, runtimes: Sequence[Runtime], backup: Backup, wanted: Mirror
) -> _Operation:
    plan = mirrors.install(files, runtimes, wanted, backup)
    return _Operation(
        files=files, runtimes=runtimes, backup=backup, mirror=wanted, plan=plan, ca_changes={}
    )


def _plan_https_proxy(
    files: HostFiles, runtimes: Sequence[Runtime], backup: Backup, wanted: Mirror, config: Config
) -> _Operation:
    """An install that also makes the node of ``config`` Docker's HTTPS proxy."""
    from eagle_node.proxy.tls_intercept import InterceptPolicy

    policy = InterceptPolicy(config)
    if not policy.may_tunnel_others:
        raise MirrorError(
            "dockerd needs its HTTPS proxy for token services and other hosts too, and the node "
            "refuses those; let proxy-listen be on loopback with allow-connect = auto, or set "
            "allow-connect = any"
        )
    installation = https_proxy.Installation(
        files,
        backup,
        config=config,
        url=wanted.url,
        registries=list(filter(https_proxy.needs_proxy, wanted.registries)),
        intercepted=policy.patterns,
    )
    operation = _plan_install(
        files, runtimes, backup, replace(wanted, https_proxy=installation.settings)
    )
    plan = installation.completed(operation.plan)
    changes = {x: "changed" if exists else "made" for x, exists in installation.changes().items()}
    return replace(operation, plan=plan, ca_changes=changes, installation=installation)


def _plan_uninstall(files: HostFiles, runtimes: Sequence[Runtime], backup: Backup) -> _Operation:
    node_urls = {
        DEFAULT_PROXY,
        *FORMER_PROXIES,
        *(each.url for each in backup.values() if each.url),
    }
    if files.is_this_host:
        with suppress(UsageError):  # a broken configuration must not prevent the removal
            node_urls.add(_proxy_url(_node_config()))
    plan = mirrors.uninstall(files, runtimes, backup)
    plan = mirrors.without_manual_proxies(files, plan, runtimes, node_urls)
    if plan.restarts:
        names = " and ".join(dict.fromkeys(plan.restarts))
        plan.notes.append(f"until a restart, {names} cannot pull without the node")
    proxy = docker.installed_proxy(files) if files.is_this_host else None
    trusted = https_proxy.trusted_files() if files.is_this_host else []
    if trusted and proxy is None:
        plan.notes.append(
            "this host trusts the local CA; to end that: eagle-node ca trust --remove"
        )
    if Runtime.DOCKER not in runtimes:
        proxy = None
    return _Operation(
        files=files,
        runtimes=runtimes,
        backup=backup,
        mirror=None,
        plan=plan,
        ca_changes=dict.fromkeys(trusted if proxy else (), "removed"),
        removed_proxy=proxy,
    )


def _plan(
    arguments: argparse.Namespace, files: HostFiles, runtimes: Sequence[Runtime]
) -> _Operation:
    """Plan ``install`` or ``uninstall``."""
    if arguments.yes and not arguments.restart:
        raise UsageError("--yes answers the question of --restart; add that, or leave out --yes")
    if arguments.restart and not files.is_this_host:
        raise UsageError("--restart is for this host; leave out --root")
    backup, _ = system_files.read_backup(files)
    if arguments.action == "uninstall":
        return _plan_uninstall(files, runtimes, backup)
    wanted = _wanted(arguments, runtimes, backup)
    if not arguments.https_proxy:
        if arguments.config or arguments.data_dir:
            raise UsageError("--config and --data-dir are for --https-proxy; add that")
        return _plan_install(files, runtimes, backup, wanted)
    if not files.is_this_host:
        raise UsageError("--https-proxy makes a CA for this host only; leave out --root")
    if Runtime.DOCKER not in runtimes:
        raise UsageError("--https-proxy is for Docker, which is not installed or not in --runtime")
    if not any(map(https_proxy.needs_proxy, wanted.registries)):
        raise UsageError("--https-proxy needs a --registry other than docker.io and localhost")
    config = _node_config(arguments.config, arguments.data_dir)
    if arguments.proxy is None and not backup:
        wanted = replace(wanted, url=_proxy_url(config))
    return _plan_https_proxy(files, runtimes, backup, wanted, config)


def _change(arguments: argparse.Namespace, files: HostFiles, runtimes: Sequence[Runtime]) -> Exit:
    """Plan, apply and report ``install`` or ``uninstall``."""
    dry_run = arguments.dry_run
    if dry_run:
        operation = _plan(arguments, files, runtimes)
    else:
        with files.locked():
            operation = _plan(arguments, files, runtimes)
            _apply(operation)
    plan = operation.plan
    notes = _notes(operation)
    if not arguments.json:
        _print_changes(operation, notes, dry_run=dry_run)
    left = plan.activations
    if not dry_run:
        left = _activate(operation, restarts=arguments.restart, assume_yes=arguments.yes)
    code = _exit_code(left) if arguments.restart and not dry_run else Exit.OK
    if arguments.json:
        changes = [_change_document(change) for change in plan.needed]
        for path, kind in operation.ca_changes.items():
            changes.append({"path": str(path), "runtime": Runtime.DOCKER, "change": kind})
        commands = {name: str(activation) for name, activation in left.items()}
        head = {"action": arguments.action, "dry_run": dry_run, "runtimes": operation.runtimes}
        print_json({**head, "changes": changes, "notes": notes, "activations": commands})
        return code
    _print_commands(left)
    if operation.mirror and (plan.needed or operation.ca_changes) and not dry_run:
        print("to test it: eagle-node mirror check")
    return code


def _exit_code(left: Mapping[str, Activation]) -> Exit:
    """Without systemd, restarts are always left to the user."""
    return Exit.INCOMPLETE if left and services.has_systemd() else Exit.OK


def _apply(operation: _Operation) -> None:
    """Change all files or none. Raises `MirrorError`."""
    files = operation.files
    plan = operation.plan

    def finish() -> None:
        if operation.mirror and Runtime.CONTAINERD in operation.runtimes and plan.needed:
            confirm(files)
        if operation.installation:
            operation.installation.trust()
        if operation.removed_proxy:
            https_proxy.remove_trust(_data_dirs(operation.removed_proxy))

    if operation.installation:
        operation.installation.check_node(plan)
    if operation.mirror is None and files.is_this_host:
        _unload_docker_mirror(operation)
    has_units = files.is_this_host and services.has_systemd()
    with services.changing(plan.activations.values()) if has_units else nullcontext():
        if plan.needed or plan.forgotten:
            mirrors.apply(files, plan, url=(operation.mirror or Mirror()).url, confirm=finish)
        else:
            finish()


def _unload_docker_mirror(uninstall: _Operation) -> None:
    """Take the mirror from the running dockerd: no reload can do that after the ``uninstall``."""
    plan = uninstall.plan
    change = next((each for each in plan.needed if each.path == docker.CONFIG), None)
    if change is None or unmanaged.has_only_unmanaged(uninstall.files, Runtime.DOCKER):
        return
    info = asyncio.run(root_docker_info(os.environ))
    if docker_mirrors(info) <= docker.mirrors_in(change.after):
        return
    if asyncio.run(reload_docker(uninstall.files, change, os.environ)):
        plan.reloaded.append(Runtime.DOCKER)
        plan.notes.append(
            "docker was reloaded without the mirror, and its containers keep running; its builds "
            "may ask the node for some more minutes"
        )
    else:
        plan.restarts.append(Runtime.DOCKER)
        plan.notes.append("docker could not be reloaded, and keeps the mirror until a restart")


def _data_dirs(proxy: HttpsProxy) -> list[Path]:
    """The node's data directory now, and at the install of ``proxy``: it may have been moved."""
    with suppress(UsageError):  # a broken configuration must not prevent the removal
        return [_node_config().data_dir, Path(proxy.data_dir)]
    return [Path(proxy.data_dir)]


def _notes(operation: _Operation) -> list[str]:
    notes = [*operation.plan.notes]
    if operation.mirror is None:
        return notes
    files = operation.files
    notes += unmanaged.notes(files, operation.runtimes, operation.mirror.url)
    risks = ports.check_runtimes(files, operation.runtimes, operation.mirror.url)
    if not risks:  # after a dry run, no file names the address
        risks += ports.check_port(operation.mirror.url, is_this_host=files.is_this_host)
    notes += [f"{each.text}; {each.remedy}" for each in risks]
    if not files.is_this_host:
        return notes
    if operation.installation:
        notes.append(operation.installation.risk)
    node = asyncio.run(check_node(operation.mirror.url))
    if node.remedy:
        notes.append(f"{node.text}; {node.remedy}")
    return notes


def _activate(operation: _Operation, *, restarts: bool, assume_yes: bool) -> dict[str, Activation]:
    """With ``restarts``, ask and then restart or reload the services. Returns what is left to do.

    That includes what an earlier command has left. Question and progress go to standard error.
    """
    plan = operation.plan
    if not operation.files.is_this_host:
        return plan.activations
    if not services.has_systemd():
        if restarts and plan.activations:
            _tell("nothing is restarted: systemd does not run this host's services")
        return plan.activations
    if any(change.path.startswith("/etc/systemd/") for change in plan.needed):
        services.read_unit_files()
    pending = services.add_pending(plan.activations.values())
    if not restarts:
        return plan.activations
    chosen = [each for each in pending if assume_yes or each.unit == _NODE or _is_confirmed(each)]
    for each in chosen:
        _tell(f"running {each.activation.command}")
        services.activate(each)
    left = {each.unit: each.activation for each in services.add_pending([])}
    if left and not _has_terminal():
        _tell("no runtime is restarted: there is no terminal to ask on, and no --yes")
    return left


def _is_confirmed(pending: services.Pending) -> bool:
    """Ask whether to restart or reload one service."""
    if not _has_terminal():
        return False
    _tell(f"{pending.unit} needs a {pending.activation.verb}: {services.cost_of(pending)}")
    return _ask("Do that now?")


def _has_terminal() -> bool:
    return bool(sys.stdin and sys.stdin.isatty())


def _ask(question: str) -> bool:
    _tell(f"{question} [y/N] ", end="")
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _tell(text: str, *, end: str = "\n") -> None:
    sys.stdout.flush()
    print(text, end=end, file=sys.stderr, flush=True)


def _print_changes(operation: _Operation, notes: Sequence[str], *, dry_run: bool) -> None:
    needed = operation.plan.needed
    wanted = operation.mirror
    if dry_run:
        print("".join(line for change in needed for line in _diff(change)), end="")
    for change in needed:
        what = _describe(change, operation.backup, installs=wanted is not None, dry_run=dry_run)
        print(f"{change.path}: {what}")
    for path, kind in operation.ca_changes.items():
        print(f"{path}: {'would be ' if dry_run else ''}{'created' if kind == 'made' else kind}")
    if not needed and not operation.ca_changes:
        for runtime in operation.runtimes:
            is_configured = wanted and mirrors.show(operation.files, runtime, wanted).registries
            print(f"{runtime}: {'already configured' if is_configured else 'not configured'}")
    _print_notes(notes)


def _print_notes(notes: Sequence[str]) -> None:
    for note in notes:
        print(f"note: {note}")


def _print_commands(activations: Mapping[str, Activation]) -> None:
    for name, activation in activations.items():
        print(f"to apply this to {name}, run: {activation}")


def _change_document(change: Change) -> dict[str, str]:
    kind = "removed" if change.after is None else "made" if change.current is None else "changed"
    return {"path": change.path, "runtime": change.runtime or "eagle-node", "change": kind}


def _describe(change: Change, backup: Backup, *, installs: bool, dry_run: bool) -> str:
    would = "would be " if dry_run else ""
    if change.after is None or change.current is None:
        return would + ("removed" if change.after is None else "created")
    if not installs:
        is_whole = change.path in backup and change.after == backup[change.path].before
        return would + ("restored" if is_whole else "cleared of the node's settings")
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
