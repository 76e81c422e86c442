"""A minimal HTTP client that discards the body in the kernel.

Run as ``python -m tests.bench.sink [--sha256] URL``. It prints ``ready``, waits for a line on
standard input, and fetches. It then prints the monotonic times of the request and the last byte,
and the CPU seconds between them. With ``--sha256`` it reads the body and also prints its digest.
"""

from __future__ import annotations

import argparse
import hashlib
import re
import socket
import time
from urllib.parse import urlsplit

CHUNK = 4 << 20
HASHED_CHUNK = 1 << 20
"""Bytes hashed at a time; small enough for the CPU caches."""


def main() -> None:
    """Fetch once."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--sha256", action="store_true")
    parser.add_argument("url")
    arguments = parser.parse_args()
    url = urlsplit(arguments.url)
    hasher = hashlib.sha256() if arguments.sha256 else None
    request = f"GET {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nAccept: */*\r\n\r\n"
    print("ready", flush=True)
    input()
    started, cpu_before = time.monotonic(), time.process_time()
    with socket.create_connection((url.hostname, url.port)) as connection:
        connection.sendall(request.encode())
        _drain(connection, hasher)
    finished, cpu_s = time.monotonic(), time.process_time() - cpu_before
    print(started, finished, cpu_s, hasher.hexdigest() if hasher else "", flush=True)


def _drain(connection: socket.socket, hasher: hashlib._Hash | None) -> None:
    """Read one answer to its end; ``MSG_TRUNC`` drops bytes without a copy (tcp(7))."""
    head = b""
    while b"\r\n\r\n" not in head:
        if not (data := connection.recv(1 << 14)):
            raise SystemExit("the connection was closed before the answer")
        head += data
    headers, _, body = head.partition(b"\r\n\r\n")
    length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", headers)
    if not headers.startswith(b"HTTP/1.1 200") or length is None:
        raise SystemExit(f"unexpected answer: {headers.decode(errors='replace')}")
    missing = int(length[1]) - len(body)
    buffer = memoryview(bytearray(HASHED_CHUNK if hasher else CHUNK))
    if hasher:
        hasher.update(body)
    while missing:
        wanted = min(missing, len(buffer))
        count = connection.recv_into(buffer, wanted, 0 if hasher else socket.MSG_TRUNC)
        if not count:
            raise SystemExit(f"the answer ended {missing} bytes short")
        if hasher:
            hasher.update(buffer[:count])
        missing -= count


if __name__ == "__main__":
    main()
