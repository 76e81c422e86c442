"""A real DNS server (dnsmasq) that serves only the given records."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.process import Process, running

READY = "started, version"
_WITH_DNS = """
echo 'hosts: files dns' >"$0.nsswitch"
mount --bind "$0.nsswitch" /etc/nsswitch.conf
mount --bind "$0" /etc/resolv.conf && exec "$@"
"""


def with_resolv_conf(path: Path) -> tuple[str, ...]:
    """The start of a command line whose program has ``path`` as its ``/etc/resolv.conf``."""
    return "unshare", "--mount", "--propagation", "private", "sh", "-c", _WITH_DNS, str(path)


@asynccontextmanager
async def dns_server(
    directory: Path, host: str, port: int, records: Sequence[str], *, namespace: str | None = None
) -> AsyncIterator[Process]:
    """Serve ``records``, written as dnsmasq's options (``host-record=NAME,IP``), with TTL 1."""
    log = directory / "dnsmasq.log"
    before = len(log.read_text()) if log.exists() else 0
    argv = ["dnsmasq", "--keep-in-foreground", "--log-facility=-", "--conf-file=/dev/null"]
    argv += ["--no-resolv", "--no-hosts", "--local=/#/", "--local-ttl=1", "--bind-interfaces"]
    argv += [f"--listen-address={host}", f"--port={port}", "--pid-file=", "--user=root"]
    argv += [f"--{record}" for record in records]
    async with running(
        argv, log=log, namespace=namespace, ready=lambda: READY in log.read_text()[before:]
    ) as process:
        yield process
