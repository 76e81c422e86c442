"""Child processes that cannot outlive their test, with their output in a file."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support import forked
from tests.support.waiting import TimedOut, until


class CommandFailed(AssertionError):
    """A child ended with a status that was not expected; the text holds the end of its output."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Completed:
    """The output of a successful command."""

    stdout: str
    stderr: str


Child = asyncio.subprocess.Process | forked.ForkedChild


class Process:
    """A running child, the leader of its own process group."""

    def __init__(self, child: Child, *, name: str, log_path: Path) -> None:
        self._child = child
        self.name = name
        self.log_path = log_path

    @property
    def pid(self) -> int:
        """Process id; the wrappers of `command_in` replace themselves by the command."""
        return self._child.pid

    @property
    def status(self) -> int | None:
        """Exit status (negative: killed by that signal), None while it runs."""
        return self._child.returncode

    def log(self) -> str:
        """All output so far, both streams."""
        return _text(self.log_path)

    def log_tail(self, lines: int = 40) -> str:
        """The last lines of the output, headed by the process's name."""
        tail = "\n".join(self.log().splitlines()[-lines:])
        return f"--- {self.name} (pid {self.pid}, status {self.status}) ---\n{tail}"

    async def until_logged(self, text: str, *, count: int = 1, timeout: float = 30.0) -> None:
        """Wait until the output has ``text``, ``count`` times."""
        try:
            await until(lambda: self.log().count(text) >= count, what=repr(text), timeout=timeout)
        except TimedOut as error:
            raise TimedOut(f"{error}\n{self.log_tail()}") from None

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the whole group; nothing happens once the leader has been reaped."""
        if self.status is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    async def wait(self, *, timeout: float = 60.0) -> int:
        """The exit status; `TimedOut` when it still runs after ``timeout`` seconds."""
        try:
            async with asyncio.timeout(timeout):
                return await self._child.wait()
        except TimeoutError:
            raise TimedOut(f"still running after {timeout} s\n{self.log_tail()}") from None

    async def terminate(self, *, grace: float = 10.0) -> int:
        """SIGTERM, then SIGKILL after ``grace`` seconds; the exit status."""
        self.signal(signal.SIGTERM)
        try:
            return await self.wait(timeout=grace)
        except TimedOut:
            return await self.kill()

    async def kill(self) -> int:
        """SIGKILL to the group; the exit status."""
        self.signal(signal.SIGKILL)
        return await self.wait()


def command_in(namespace: str | None, argv: Sequence[str], *, etc: Path | None = None) -> list[str]:
    """Wrap ``argv`` so that it dies with its parent and runs in ``namespace``, if given.

    The command sees ``etc`` as ``/etc``. SIGINT and SIGHUP are reset, because background jobs and
    ``nohup`` ignore them. All wrappers exec, so the pid is the command's own.
    """
    enter = ["nsenter", f"--net=/run/netns/{namespace}", "--"] if namespace else []
    if etc is not None:
        bind = 'mount --bind "$0" /etc && exec "$@"'
        enter += ["unshare", "--mount", "--propagation", "private", "sh", "-c", bind, str(etc)]
    default = ["env", "--default-signal=INT,HUP", "--"]
    return [*enter, "setpriv", "--pdeathsig", "KILL", "--", *default, *argv]


@asynccontextmanager
async def running(
    argv: Sequence[str],
    *,
    log: Path,
    namespace: str | None = None,
    env: Mapping[str, str] | None = None,
    etc: Path | None = None,
    ready: Callable[[], object] | None = None,
    timeout: float = 60.0,
    grace: float = 10.0,
) -> AsyncIterator[Process]:
    """Run ``argv`` while the block lasts; its output is appended to ``log``.

    ``ready`` is polled until it is true. If the child exits first or exceeds ``timeout`` seconds,
    the error includes the end of its log. ``env`` is added to the environment. The child sees
    ``etc`` as ``/etc``.
    """
    log.parent.mkdir(parents=True, exist_ok=True)
    child = await _start(argv, outputs=(log, log), namespace=namespace, env=env, etc=etc)
    process = Process(child, name=Path(argv[0]).name, log_path=log)
    try:
        if ready is not None:
            await _until_ready(process, ready, timeout)
        yield process
    finally:
        await asyncio.shield(process.terminate(grace=grace))


async def run(
    argv: Sequence[str],
    *,
    namespace: str | None = None,
    env: Mapping[str, str] | None = None,
    etc: Path | None = None,
    timeout: float = 120.0,
) -> Completed:
    """Run a command to its end; `CommandFailed` for a status other than 0 or after ``timeout``."""
    with tempfile.TemporaryDirectory() as directory:
        outputs = stdout, stderr = Path(directory, "stdout"), Path(directory, "stderr")
        child = await _start(argv, outputs=outputs, namespace=namespace, env=env, etc=etc)
        process = Process(child, name=argv[0], log_path=stderr)
        try:
            status = await process.wait(timeout=timeout)
        except TimedOut:
            raise CommandFailed(f"{' '.join(argv)}: still running after {timeout} s") from None
        finally:
            await asyncio.shield(process.kill())
        done = Completed(stdout=_text(stdout), stderr=_text(stderr))
    if status:
        output = "\n".join((done.stdout + done.stderr).splitlines()[-40:])
        raise CommandFailed(f"{' '.join(argv)}: status {status}\n{output}")
    return done


async def _start(
    argv: Sequence[str],
    *,
    outputs: tuple[Path, Path],
    namespace: str | None,
    env: Mapping[str, str] | None,
    etc: Path | None,
) -> Child:
    """Start a command whose output is appended to files."""
    whole = {**os.environ, **(env or {})}
    if forked.takes(argv):
        return forked.fork(argv, outputs=outputs, namespace=namespace, env=whole, etc=etc)
    with outputs[0].open("ab") as output, outputs[1].open("ab") as errors:
        return await asyncio.create_subprocess_exec(
            *command_in(namespace, argv, etc=etc),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
            env=whole,
            start_new_session=True,
        )


def _text(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


async def _until_ready(process: Process, ready: Callable[[], object], timeout: float) -> None:
    what = f"{process.name} to be ready"
    try:
        await until(lambda: process.status is not None or ready(), what=what, timeout=timeout)
    except TimedOut as error:
        raise TimedOut(f"{error}\n{process.log_tail()}") from None
    if process.status is not None:
        raise CommandFailed(f"{process.name} ended before it was ready\n{process.log_tail()}")
