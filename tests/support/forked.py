"""Starts eagle-node processes from a fork server.

Imports dominate start-up time. Each test process has one ``multiprocessing`` fork server that
imports the modules once and forks per command. Arguments, signals, exit status and output work as
for any child.

Standalone benchmarks do not use it, because shared memory would distort their figures.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import multiprocessing
import os
import runpy
import signal
import sys
from collections.abc import Mapping, Sequence
from multiprocessing.context import ForkServerProcess
from pathlib import Path

from tests.support import http

PYTHON = (sys.executable, "-m")
MODULES = ("eagle_node", "tests.integration.")
"""Prefixes of the modules whose commands are forked. Benchmarks need a separate process."""
PRELOADED = (
    "__main__",  # otherwise each child imports it again
    *("eagle_node.cli.run", "eagle_node.cli.status", "eagle_node.cli.doctor", "eagle_node.cli.get"),
    *("eagle_node.app.app", "eagle_node.bittorrent.transport"),
    *("google.protobuf.message_factory", "grpc._utilities", "importlib.metadata", "encodings.idna"),
    *("eagle_node.app.cluster_view", "grpc.aio", "sqlite_utils", __name__),
    *("eagle_node.cli.main", "cryptography.x509", "zeroconf.asyncio"),
    *(f"cryptography.hazmat.primitives.{name}" for name in ("ciphers.aead", "kdf.hkdf")),
)
FORK_EVENT = "tests.fork"
"""The audit event of `fork`. Python raises none for a fork server."""
PR_SET_PDEATHSIG = 1
"""prctl(2)."""
MS_BIND, MS_REC, MS_PRIVATE = 1 << 12, 1 << 14, 1 << 18
"""mount(2)."""

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(list(PRELOADED))


def takes(argv: Sequence[str]) -> bool:
    """Whether `fork` handles this command: one of our modules, run under pytest."""
    ours = tuple(argv[:2]) == PYTHON and argv[2].startswith(MODULES)
    return "PYTEST_VERSION" in os.environ and ours


class ForkedChild:
    """A running command, with a subset of the `asyncio.subprocess.Process` interface."""

    def __init__(self, process: ForkServerProcess) -> None:
        assert process.pid is not None
        self.pid = process.pid
        self._process = process
        self._ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(process.sentinel, self._end)

    @property
    def returncode(self) -> int | None:
        """Exit status (negative: killed by that signal), None while it runs."""
        return self._process.exitcode if self._ended.is_set() else None

    async def wait(self) -> int:
        """The exit status."""
        await self._ended.wait()
        assert self._process.exitcode is not None
        return self._process.exitcode

    def _end(self) -> None:
        asyncio.get_running_loop().remove_reader(self._process.sentinel)
        self._process.join()
        self._ended.set()


def fork(
    argv: Sequence[str],
    *,
    outputs: tuple[Path, Path],
    namespace: str | None,
    env: Mapping[str, str],
    etc: Path | None,
) -> ForkedChild:
    """Run a command that `takes` accepts; its output is appended to files.

    ``namespace`` is a named network namespace; ``env`` is the whole environment, ``etc`` what the
    command sees as ``/etc``.
    """
    sys.audit(FORK_EVENT)
    for path in outputs:
        path.touch()
    arguments = (argv[2:], outputs, namespace, dict(env), etc)
    process = _context.Process(target=_main, args=arguments)
    process.start()
    return ForkedChild(process)


def _main(
    argv: Sequence[str],
    outputs: tuple[Path, Path],
    namespace: str | None,
    env: Mapping[str, str],
    etc: Path | None,
) -> None:
    gc.freeze()  # or the GC would copy every shared page in each fork
    os.setsid()
    libc = ctypes.CDLL(None)
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if etc is not None:
        os.unshare(os.CLONE_NEWNS)
        assert libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None) == 0
        assert libc.mount(bytes(etc), b"/etc", None, MS_BIND, None) == 0
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    for stream, path in enumerate(outputs, start=1):
        with path.open("ab") as output:
            os.dup2(output.fileno(), stream)
    os.environ.clear()
    os.environ.update(env)
    sys.argv[:] = argv
    with http.entered(namespace):
        runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
