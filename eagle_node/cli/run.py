"""``run``, signal handling and log formats.

The log goes to standard error, one line per event, in UTC. Control characters are escaped and
secrets are masked. Lines are dropped while nobody reads them.
"""

from __future__ import annotations

import argparse
import asyncio
import faulthandler
import gc
import json
import logging
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, TextIO

from eagle_node.cli.arguments import given_options
from eagle_node.cli.output import Exit
from eagle_node.cli.service import refuse_root_in
from eagle_node.cli.systemd import ProxyPorts, ServiceManager
from eagle_node.common.tasks import TaskSet
from eagle_node.common.text import escaped, without_secrets
from eagle_node.common.tracing import request_id
from eagle_node.config.config import Config, deprecated_in
from eagle_node.config.load import load
from eagle_node.config.shared import SharedSettings

if TYPE_CHECKING:
    from eagle_node.app.reload import Reloader

log = logging.getLogger(__name__)
_SIGNAL_DEBOUNCE_S = 1.0
"""Signals within this time count as one: the single executable's loader forwards its group's."""
_LOG_WAIT_S = 0.5
"""The log's reader gets this time to make room. The event loop stands still meanwhile."""
_NOISY = ("aiohttp.access", "asyncio", "grpc", "pyroute2", "zeroconf")
"""Libraries that are logged only from level warning."""
_WHILE_IMPORTING = {
    # aiohttp would read the system's certificates twice, for 0.2 s. Its own TLS contexts now trust
    # nobody; a node makes the ones that it needs.
    "SSL_CERT_FILE": os.devnull,
    # aiohttp's short lists of middlewares and signals would load the C++ library: 1.5 MiB.
    "FROZENLIST_NO_EXTENSIONS": "1",
}


def run(arguments: argparse.Namespace) -> Exit:
    """Run a node; returns once a signal has stopped it. SIGHUP reloads the configuration.

    Raises `StartError` or `UsageError`.
    """
    reload_wanted = asyncio.Event()
    signal.signal(signal.SIGHUP, lambda *_: reload_wanted.set())  # until the node is ready
    manager = ServiceManager(os.environ)
    ports = ProxyPorts(manager, os.environ)

    def read(shared: SharedSettings | None = None) -> Config:
        options = given_options(arguments)
        loaded = load(options, file=arguments.config, environment=os.environ, shared=shared)
        return ports.applied_to(loaded)

    config = read()
    refuse_root_in(config.data_dir)
    _configure_logging(config)
    for option in deprecated_in(config):
        log.warning("%s is deprecated, and the next release may refuse it: remove it", option.name)
    gc.disable()  # hardly anything that a start makes is garbage; `run_node` enables it
    with _environment(_WHILE_IMPORTING):
        from eagle_node.app.app import run_node
    faulthandler.enable()  # systemd's watchdog sends SIGABRT
    reloads = TaskSet()
    reloaders: list[Reloader] = []

    async def reload_when_wanted() -> None:
        while True:
            await reload_wanted.wait()
            reload_wanted.clear()
            manager.show(await reloaders[0].reload())

    def ready(reloader: Reloader, listeners: Mapping[str, socket.socket]) -> None:
        is_first = not reloaders
        reloaders[:] = [reloader]
        if not is_first:
            return
        # The loop's own handlers end with it, and SIGHUP would then kill the process.
        loop = asyncio.get_running_loop()
        signal.signal(signal.SIGHUP, lambda *_: loop.call_soon_threadsafe(reload_wanted.set))
        reloads.spawn(reload_when_wanted(), name="reload")
        ports.keep_open(listeners)
        manager.ready()

    def stopping() -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        manager.stopping()

    work = run_node(config, load=read, ready=ready, listeners=ports.listeners_for(config))
    return asyncio.run(until_signal(work, on_sigterm=Exit.OK, stopping=stopping))


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """The environment has these variables during the block."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)


async def until_signal(
    work: Coroutine[Any, Any, Exit | None],
    *,
    on_sigterm: Exit,
    on_sighup: Exit | None = None,
    stopping: Callable[[], None] = lambda: None,
    debounce_s: float = _SIGNAL_DEBOUNCE_S,
) -> Exit:
    """Run ``work`` until it ends or SIGTERM or SIGINT cancels it. Returns the exit code.

    The first signal calls ``stopping``. After ``debounce_s``, another one kills the process.
    With ``on_sighup``, SIGHUP cancels it too, unless nohup(1) has set it to be ignored.
    """
    codes = {signal.SIGTERM: on_sigterm, signal.SIGINT: Exit.INTERRUPTED}
    if on_sighup is not None and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        codes[signal.SIGHUP] = on_sighup
    loop = asyncio.get_running_loop()
    task = loop.create_task(work, name="work")
    received: list[signal.Signals] = []
    again = 0.0

    def stop(number: signal.Signals) -> None:
        nonlocal again
        if not received:
            again = time.monotonic() + debounce_s
            loop.call_later(debounce_s, restore)
            task.cancel()
            stopping()
        received.append(number)

    def restore() -> None:
        for number in codes:
            loop.remove_signal_handler(number)

    for number in codes:
        loop.add_signal_handler(number, stop, number)
    try:
        result = await task
    except asyncio.CancelledError:
        if not received:
            raise
    finally:
        restore()
        if time.monotonic() < again:  # the process ends now, with its own status
            for number in codes:
                signal.signal(number, signal.SIG_IGN)
    return codes[received[0]] if received else result or Exit.OK


def _configure_logging(config: Config) -> None:
    handler = DroppingHandler(sys.stderr)
    handler.setFormatter(JsonLines() if config.log_format == "json" else TextLines())
    logging.basicConfig(handlers=[handler], level=config.log_level.upper(), force=True)
    logging.getLogger("aiohttp.server").addFilter(_shorten_client_errors)
    logging.getLogger("asyncio").addFilter(is_no_lost_connection)
    logging.getLogger("zeroconf").addFilter(_explain_mdns_errors)
    for name in _NOISY:
        logging.getLogger(name).setLevel(logging.WARNING)
    logging.captureWarnings(True)


def is_no_lost_connection(record: logging.LogRecord) -> bool:
    """A log filter for what asyncio says of a lost connection, whose owner hears of the loss.

    It warns of each reply to the messages that had arrived before. And Python 3.13.0 ends a TLS
    connection twice if it is reset while writing resumes; the second time fails (gh-156512).
    """
    if record.msg == "socket.send() raised exception.":
        return False
    error = record.exc_info[1] if record.exc_info else None
    return not (isinstance(error, AttributeError) and "_call_connection_lost" in str(record.msg))


def _shorten_client_errors(record: logging.LogRecord) -> bool:
    """Log invalid requests and disconnects as one info line, without aiohttp's traceback."""
    from aiohttp.http_exceptions import HttpProcessingError

    error = record.exc_info[1] if record.exc_info else None
    if not isinstance(error, HttpProcessingError | ConnectionError):
        return True
    message = record.getMessage()
    reason = " ".join(str(error).split())[:200]
    record.msg = "%s: %s"
    record.args = (message, reason)
    record.levelno = logging.INFO
    record.levelname = "INFO"
    record.exc_info = None
    return logging.getLogger().isEnabledFor(logging.INFO)


def _explain_mdns_errors(record: logging.LogRecord) -> bool:
    """Replace zeroconf's traceback for a datagram that it cannot send by the way out."""
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, OSError):
        record.msg = (
            "--join mdns: cannot send: %s; check this host's link and its firewall "
            "(UDP port 5353), or name a node with --join HOST"
        )
        record.args = (error.strerror,)
        record.exc_info = None
    return True


class DroppingHandler(logging.Handler):
    """Writes to ``stream``, and drops lines while its reader has stopped or its disk is full.

    A blocked write would stop the node, and every pull of its host. The next line that is written
    says how many are missing. A slow reader still slows the node, and a full terminal may block it.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__()
        self._stream = stream
        self._unsent = b""
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write one line. A reader that has stopped is waited for only once."""
        self._send(timeout_s=0)
        if self._unsent:
            self._dropped += 1
            return
        try:
            records = [self._loss(), record] if self._dropped else [record]
            text = "".join(f"{self.format(each)}\n" for each in records)
        except Exception:  # noqa: BLE001 - as in every handler, the caller must not fail
            self.handleError(record)
            return
        self._dropped = 0
        self._unsent = text.encode(self._stream.encoding, "backslashreplace")
        self._send(timeout_s=_LOG_WAIT_S)

    def _loss(self) -> logging.LogRecord:
        message = "%d log lines were dropped: their reader had stopped, or their disk was full"
        return log.makeRecord(log.name, logging.WARNING, "", 0, message, (self._dropped,), None)

    def _send(self, *, timeout_s: float) -> None:
        """Write in steps of ``PIPE_BUF`` bytes, which a writable pipe takes without blocking.

        ``O_NONBLOCK`` is not set, because it would also apply to other writers of the stream.
        """
        with suppress(OSError):
            while self._unsent and select.select([], [self._stream], [], timeout_s)[1]:
                count = os.write(self._stream.fileno(), self._unsent[: select.PIPE_BUF])
                self._unsent = self._unsent[count:]


class TextLines(logging.Formatter):
    """``time LEVEL logger [request] message``; an exception follows with its newlines escaped."""

    def format(self, record: logging.LogRecord) -> str:
        """Time, level, logger, request id and message. Masks secrets, escapes control codes."""
        parts = [_time(record), f"{record.levelname:<7}", record.name.removeprefix("eagle_node.")]
        if request := request_id.get():
            parts.append(f"[{request}]")
        parts.append(record.getMessage())
        if record.exc_info and record.exc_info[0]:
            parts.append(self.formatException(record.exc_info))
        return escaped(without_secrets(" ".join(parts)))


class JsonLines(logging.Formatter):
    """One object per line. That of a finished pull also has ``pull`` (`ImagePull`)."""

    def format(self, record: logging.LogRecord) -> str:
        """One JSON object on one line, with secrets masked."""
        line = {"time": _time(record), "level": record.levelname.lower(), "logger": record.name}
        line["message"] = record.getMessage()
        if request := request_id.get():
            line["request"] = request
        if record.exc_info and record.exc_info[0]:
            line["exception"] = self.formatException(record.exc_info)
        if pull := getattr(record, "pull", None):
            line["pull"] = pull
        return without_secrets(json.dumps(line))


def _time(record: logging.LogRecord) -> str:
    """RFC 3339 in UTC, with milliseconds."""
    stamp = datetime.fromtimestamp(record.created, UTC)
    return stamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")
