"""Restarts and reloads runtimes with systemd, and remembers which of them still need that.

A change may be activated by a later command than the one that has made it. So the pending
activations are kept in ``/run``, each with the unit's invocation id, which changes at every start
(systemd.exec(5)).
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import MsgspecError, Struct, json
from msgspec.structs import replace

from eagle_node.common.errors import EagleError
from eagle_node.common.files import is_directory, write_atomically
from eagle_node.runtimes.system_files import RESTARTS, Activation, Runtime, explain

_PENDING = Path("/run/eagle-node-mirror.json")
_ORDER = [unit for each in RESTARTS.values() for unit in each.units]
"""The node is restarted first, and containerd before dockerd, which uses it."""


class Pending(Struct, frozen=True):
    """A running unit that has not read a change."""

    unit: str
    invocation_id: str
    activation: Activation


def has_systemd() -> bool:
    """Whether systemd manages this host's services (sd_booted(3))."""
    return is_directory(Path("/run/systemd/system"))


def read_unit_files() -> None:
    """Let systemd read changed unit files. Nothing is restarted. Raises `EagleError`."""
    _systemctl("daemon-reload")


def add_pending(activations: Iterable[Activation]) -> list[Pending]:
    """Remember ``activations`` for the units that run, and return all that are pending.

    Raises `EagleError`.
    """
    pending = {each.unit: each for each in _read() if _is_same_invocation(each)}
    for activation in activations:
        for unit in activation.units:
            needs_restart = unit in pending and pending[unit].activation.verb == "restart"
            if not needs_restart and (invocation_id := _invocation_id(unit)):
                pending[unit] = Pending(unit, invocation_id, replace(activation, units=(unit,)))
    ordered = [pending[unit] for unit in _ORDER if unit in pending]
    _write(ordered)
    return ordered


@contextmanager
def changing(activations: Iterable[Activation]) -> Iterator[None]:
    """Remember ``activations`` before the block changes files, so that an interruption loses none.

    A block that raises `EagleError` has changed nothing, and they are forgotten.
    """
    earlier = _read()
    with suppress(EagleError):  # without root, the block's own error says more
        add_pending(activations)
    try:
        yield
    except EagleError:
        with suppress(EagleError):
            _write(earlier)
        raise


def cost_of(pending: Pending) -> str:
    """What the activation does to this host's containers and pulls. Raises `EagleError`."""
    if pending.unit == Runtime.CONTAINERD:
        dependents = _show(pending.unit, "RequiredBy,BoundBy,ConsistsOf")
        if "docker.service" in dependents and _invocation_id(Runtime.DOCKER):
            return f"systemd restarts Docker with it: {RESTARTS[Runtime.DOCKER].cost}"
    return pending.activation.cost


def activate(pending: Pending) -> None:
    """Restart or reload the unit, unless it has been restarted since. Raises `EagleError`."""
    if _is_same_invocation(pending):
        if _show(pending.unit, "NeedDaemonReload") == ["yes"]:
            read_unit_files()
        try:
            _systemctl(pending.activation.verb, pending.unit)
        except EagleError:
            if pending.activation.verb != "reload":
                raise
            # Debian 12's unit of Docker runs /bin/kill, which a minimal system lacks.
            _systemctl("kill", "--kill-who=main", "--signal=HUP", pending.unit)
    _write([each for each in _read() if each.unit != pending.unit])


def _is_same_invocation(pending: Pending) -> bool:
    return _invocation_id(pending.unit) == pending.invocation_id


def _invocation_id(unit: str) -> str:
    """Empty if the unit does not run."""
    if _show(unit, "ActiveState") in (["inactive"], ["failed"]):
        return ""
    return "".join(_show(unit, "InvocationID"))


def _show(unit: str, properties: str) -> list[str]:
    return _systemctl("show", "--value", f"--property={properties}", unit).split()


def _systemctl(*arguments: str) -> str:
    command = ["systemctl", *arguments]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        raise EagleError(f"cannot run systemctl: {explain(error)}") from error
    if done.returncode:
        raise EagleError(f"{' '.join(command)} failed: {' '.join(done.stderr.split())}")
    return done.stdout


def _read() -> list[Pending]:
    with suppress(OSError, MsgspecError):
        return json.decode(_PENDING.read_bytes(), type=list[Pending])
    return []


def _write(pending: Sequence[Pending]) -> None:
    if pending == _read():
        return
    try:
        if pending:
            write_atomically(_PENDING, json.encode(pending))
        else:
            _PENDING.unlink()
    except OSError as error:
        raise EagleError(f"cannot write {_PENDING}: {explain(error)}") from error
