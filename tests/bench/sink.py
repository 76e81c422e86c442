"""A minimal HTTP client that discards the body in the kernel, or hashes and writes it.

Run as ``python -m tests.bench.sink [--sha256] [--write DIRECTORY] URL``. It prints ``ready``, waits
for a line on standard input, and fetches. It then prints the monotonic times of the request and the
last byte, the CPU seconds between them, and those of hashing alone. With ``--sha256`` it reads the
body and also prints its digest. With ``--write`` it writes the body to a temporary file.
"""

from __future__ import annotations

import argparse
import hashlib
import mmap
import re
import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from urllib.parse import urlsplit

CHUNK = 4 << 20
HASHED_CHUNK = 1 << 20
"""Bytes hashed at a time; small enough for the CPU caches."""

Consumer = Callable[[memoryview], object]


class _TimedHash:
    """SHA-256, and the CPU seconds that it took."""

    def __init__(self) -> None:
        self.hash = hashlib.sha256()
        self.cpu_s = 0.0

    def update(self, data: memoryview) -> None:
        before = time.thread_time()
        self.hash.update(data)
        self.cpu_s += time.thread_time() - before


def main() -> None:
    """Fetch once."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--sha256", action="store_true")
    parser.add_argument("--write", metavar="DIRECTORY")
    parser.add_argument("url")
    arguments = parser.parse_args()
    hasher = _TimedHash()
    consumers: list[Consumer] = [hasher.update] if arguments.sha256 else []
    with ExitStack() as stack:
        if arguments.write:
            file = stack.enter_context(tempfile.TemporaryFile(dir=arguments.write, buffering=0))
            consumers.append(file.write)
        print("ready", flush=True)
        input()
        started = time.monotonic()
        cpu_before = time.process_time()
        get(arguments.url, consumers)
        finished = time.monotonic()
        cpu_s = time.process_time() - cpu_before
    digest = hasher.hash.hexdigest() if arguments.sha256 else ""
    print(started, finished, cpu_s, hasher.cpu_s, digest, flush=True)


def get(url: str, consumers: Sequence[Consumer] = ()) -> None:
    """GET ``url`` and pass the body to each consumer. Raises `OSError` unless all of it comes."""
    parts = urlsplit(url)
    head = f"GET {parts.path}?{parts.query} HTTP/1.1\r\nHost: {parts.netloc}\r\nAccept: */*\r\n\r\n"
    with socket.create_connection((parts.hostname, parts.port)) as connection:
        connection.sendall(head.encode())
        _drain(connection, consumers)


def _drain(connection: socket.socket, consumers: Sequence[Consumer]) -> None:
    """Read one answer to its end; ``MSG_TRUNC`` drops bytes without a copy (tcp(7))."""
    head = b""
    while b"\r\n\r\n" not in head:
        if not (data := connection.recv(1 << 14)):
            raise ConnectionError("the connection was closed before the answer")
        head += data
    headers, _, body = head.partition(b"\r\n\r\n")
    length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", headers)
    if not headers.startswith(b"HTTP/1.1 200") or length is None:
        raise ConnectionError(f"unexpected answer: {headers.decode(errors='replace')}")
    missing = int(length[1]) - len(body)
    # A bytearray would touch all its pages. For a wave's threads that takes seconds, under the GIL.
    buffer = memoryview(mmap.mmap(-1, HASHED_CHUNK if consumers else CHUNK))
    for consume in consumers:
        consume(memoryview(body))
    while missing:
        wanted = min(missing, len(buffer))
        count = connection.recv_into(buffer, wanted, 0 if consumers else socket.MSG_TRUNC)
        if not count:
            raise ConnectionError(f"the answer ended {missing} bytes short")
        for consume in consumers:
            consume(buffer[:count])
        missing -= count


if __name__ == "__main__":
    main()
