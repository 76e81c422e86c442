"""Debian's PostgreSQL on a port and a data directory of its own."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support import write
from tests.support.process import Process, run, running
from tests.support.registry import free_port

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Postgres:
    """A running server with a user ``postgres``, whose password is ``secret``."""

    process: Process
    port: int

    def url(self, database: str = "postgres", password: str = "secret") -> str:
        """The URL for ``--tracker-store``."""
        return f"postgresql://postgres:{password}@127.0.0.1:{self.port}/{database}"

    async def make_database(self, name: str) -> str:
        """Create a database; its URL."""
        await self.execute(f'CREATE DATABASE "{name}"')
        return self.url(name)

    async def execute(self, statement: str) -> None:
        """Run a statement as the superuser."""
        await run([str(PROGRAMS / "psql"), self.url(), "--command", statement])


@asynccontextmanager
async def postgres(*settings: str, port: int = 0) -> AsyncIterator[Postgres]:
    """Run a server, with ``settings`` such as ``shared_buffers=1GB``; it refuses to run as root."""
    port = port or free_port()
    directory = Path(tempfile.mkdtemp(prefix="postgresql-"))
    try:
        secret = directory / "password"
        secret.write_text("secret")
        if os.geteuid() == 0:
            for path in (directory, secret):
                shutil.chown(path, "postgres", "postgres")
        options = ["--username=postgres", f"--pwfile={secret}", "--auth=scram-sha-256"]
        data = directory / "data"
        await run(_as_postgres("initdb", "--no-sync", *options, f"--pgdata={data}"))
        wanted = [f"port={port}", "listen_addresses=127.0.0.1", "fsync=off", *settings]
        wanted.append(f"unix_socket_directories={directory}")
        argv = _as_postgres("postgres", "-D", str(data), *(f"--{each}" for each in wanted))
        async with running(argv, log=directory / "log") as process:
            await process.until_logged("ready to accept connections")
            yield Postgres(process=process, port=port)
    finally:
        shutil.rmtree(directory)


@asynccontextmanager
async def pgbouncer(server: Postgres, directory: Path, *settings: str) -> AsyncIterator[Postgres]:
    """Run that connection pooler before ``server``, with ``settings`` of its ini file."""
    port = free_port()
    lines = [
        "[databases]",
        f"* = host=127.0.0.1 port={server.port} user=postgres password=secret",
        "[pgbouncer]",
        "listen_addr = 127.0.0.1",
        f"listen_port = {port}",
        "unix_socket_dir =",
        "auth_type = any",
        "user = postgres" if os.geteuid() == 0 else "",
        *settings,
    ]
    config = write(directory / "pgbouncer.ini", "\n".join([*lines, ""]))
    argv = ["/usr/sbin/pgbouncer", str(config)]
    async with running(argv, log=directory / "pgbouncer.log") as process:
        await process.until_logged("process up")
        yield Postgres(process=process, port=port)


def _as_postgres(program: str, *arguments: str) -> Sequence[str]:
    change = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--"]
    return [*(change if os.geteuid() == 0 else []), str(PROGRAMS / program), *arguments]
