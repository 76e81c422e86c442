"""``run``, signal handling, systemd notification and log formats.

The log goes to standard error, one line per event, in UTC. Control characters are escaped and
secrets are masked.
"""

from __future__ import annotations

import argparse
import asyncio
import faulthandler
import gc
import json
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from eagle_node.cli.arguments import given_options
from eagle_node.cli.output import Exit
from eagle_node.common.text import escaped, without_secrets
from eagle_node.common.tracing import request_id
from eagle_node.config.config import Config
from eagle_node.config.load import load

log = logging.getLogger(__name__)
SIGNAL_DEBOUNCE_S = 1.0
"""Signals within this time count as one. A signal to the process group arrives twice, because the
single executable's loader forwards it.
"""


async def until_signal(
    work: Coroutine[Any, Any, Exit | None],
    *,
    on_sigterm: Exit,
    stopping: Callable[[], None] = lambda: None,
) -> Exit:
    """Run ``work`` until it ends or SIGTERM or SIGINT cancels it. Returns the exit code.

    The first signal calls ``stopping``. After `SIGNAL_DEBOUNCE_S` a second one kills the process.
    """
    codes = {signal.SIGTERM: on_sigterm, signal.SIGINT: Exit.INTERRUPTED}
    loop = asyncio.get_running_loop()
    task = loop.create_task(work, name="work")
    received: list[signal.Signals] = []
    again = 0.0

    def stop(number: signal.Signals) -> None:
        nonlocal again
        if not received:
            again = time.monotonic() + SIGNAL_DEBOUNCE_S
            loop.call_later(SIGNAL_DEBOUNCE_S, restore)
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
        return codes[received[0]]
    finally:
        restore()
        if time.monotonic() < again:  # the process ends now, with its own status
            for number in codes:
                signal.signal(number, signal.SIG_IGN)
    return codes[received[0]] if received else result or Exit.OK


_PINGS_PER_TIMEOUT = 3
"""Watchdog pings per timeout, so that one may be late."""


class ServiceManager:
    """sd_notify(3); does nothing without ``NOTIFY_SOCKET``.

    The event loop sends the watchdog pings, so systemd restarts a process whose loop hangs.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._address = environment.get("NOTIFY_SOCKET", "")
        self._interval_s = _watchdog_s(environment) / _PINGS_PER_TIMEOUT

    def ready(self) -> None:
        """Report readiness and start the watchdog pings."""
        self._send("READY=1")
        if self._address and self._interval_s:
            self._ping()

    def stopping(self) -> None:
        """The service begins to stop."""
        self._send("STOPPING=1")

    def _ping(self) -> None:
        self._send("WATCHDOG=1")
        asyncio.get_running_loop().call_later(self._interval_s, self._ping)

    def _send(self, state: str) -> None:
        if not self._address:
            return
        address = self._address
        if address.startswith("@"):  # the abstract namespace (unix(7))
            address = f"\0{address[1:]}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as channel:
            try:
                channel.sendto(state.encode(), address)
            except OSError as error:
                log.warning("cannot send %s to systemd: %s", state, error.strerror)


def _watchdog_s(environment: Mapping[str, str]) -> float:
    """The watchdog timeout, or 0 (sd_watchdog_enabled(3)).

    For the single executable, ``WATCHDOG_PID`` is the parent process, its loader.
    """
    pid = environment.get("WATCHDOG_PID", "")
    text = environment.get("WATCHDOG_USEC", "")
    if not text.isdecimal() or pid not in ("", str(os.getpid()), str(os.getppid())):
        return 0.0
    return int(text) / 1e6


_CA_FILE = "SSL_CERT_FILE"
"""Names the certificates that OpenSSL trusts by default."""
_NOISY = ("aiohttp.access", "asyncio", "grpc", "pyroute2", "zeroconf")
"""Libraries that are logged only from level warning."""


def configure_logging(config: Config) -> None:
    """Send every logger's lines to standard error in the configured format."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonLines() if config.log_format == "json" else TextLines())
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(config.log_level.upper())
    logging.getLogger("aiohttp.server").addFilter(_shorten_client_errors)
    for name in _NOISY:
        logging.getLogger(name).setLevel(logging.WARNING)
    logging.captureWarnings(True)


def _shorten_client_errors(record: logging.LogRecord) -> bool:
    """Log invalid requests and disconnects as one info line, without aiohttp's traceback."""
    from aiohttp.http_exceptions import HttpProcessingError

    error = record.exc_info[1] if record.exc_info else None
    if not isinstance(error, HttpProcessingError | ConnectionError):
        return True
    record.msg, record.args = "%s: %s", (record.getMessage(), " ".join(str(error).split())[:200])
    record.levelno, record.levelname = logging.INFO, logging.getLevelName(logging.INFO)
    record.exc_info = None
    return logging.getLogger().isEnabledFor(logging.INFO)


class TextLines(logging.Formatter):
    """``time LEVEL logger [request] message``; an exception follows with its newlines escaped."""

    def format(self, record: logging.LogRecord) -> str:
        request = request_id.get()
        name = record.name.removeprefix("eagle_node.")
        parts = [_time(record), f"{record.levelname:<7}", name]
        if request:
            parts.append(f"[{request}]")
        parts.append(record.getMessage())
        if (exception := _exception(self, record)) is not None:
            parts.append(exception)
        return escaped(without_secrets(" ".join(parts)))


class JsonLines(logging.Formatter):
    """An object with ``time``, ``level``, ``logger``, ``message``, ``request``, ``exception``.

    The line of a finished pull also has ``pull`` (`ImagePull`).
    """

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if request := request_id.get():
            line["request"] = request
        if (exception := _exception(self, record)) is not None:
            line["exception"] = exception
        if pull := getattr(record, "pull", None):
            line["pull"] = pull
        return without_secrets(json.dumps(line))


def _time(record: logging.LogRecord) -> str:
    """RFC 3339 in UTC, with milliseconds."""
    stamp = datetime.fromtimestamp(record.created, UTC)
    return stamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _exception(formatter: logging.Formatter, record: logging.LogRecord) -> str | None:
    if record.exc_info and record.exc_info[0] is not None:
        return formatter.formatException(record.exc_info)
    return None


@contextmanager
def _without_ca_certificates() -> Iterator[None]:
    """Keep aiohttp from reading the system's certificates when it is imported: twice, for 0.2 s.

    Its own TLS contexts then trust nobody; a node makes the ones that it needs.
    """
    before = os.environ.get(_CA_FILE)
    os.environ[_CA_FILE] = os.devnull
    try:
        yield
    finally:
        del os.environ[_CA_FILE]
        if before is not None:
            os.environ[_CA_FILE] = before


def run(arguments: argparse.Namespace) -> int:
    """Run a node; returns once a signal has stopped it, raises `StartError` or `UsageError`."""
    config = load(given_options(arguments), file=arguments.config, environment=os.environ)
    configure_logging(config)
    gc.disable()  # hardly anything that a start makes is garbage; `run_node` enables it
    with _without_ca_certificates():
        from eagle_node.app.app import run_node

    faulthandler.enable()  # systemd's watchdog sends SIGABRT
    manager = ServiceManager(os.environ)

    def stopping() -> None:
        log.info("stopping on a signal: running requests get a few seconds to finish")
        manager.stopping()

    work = run_node(config, ready=lambda _: manager.ready())
    return asyncio.run(until_signal(work, on_sigterm=Exit.OK, stopping=stopping))
