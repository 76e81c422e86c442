"""A registry that costs little CPU: it sends the blobs of an OCI layout by sendfile(2).

It has keep-alive and ranges, and can limit the rate of each connection, as object stores do. Every
repository has the same content.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support import KIB, http
from tests.support.images import MANIFEST_TYPE, Image
from tests.support.netns import Host
from tests.support.process import running
from tests.support.registry import Registry

PORT = 5000
STEP = 128 * KIB
"""Bytes that a limited connection sends at a time."""
_CONTENT = re.compile(r"/v2/.+/(blobs|manifests)/([\w.:-]+)")
_RANGE = re.compile(r"bytes=(\d+)-(\d*)")


@asynccontextmanager
async def layout_registry(
    images: Mapping[str, Image], *, on: Host, log: Path, connection_rate: int = 0
) -> AsyncIterator[Registry]:
    """Serve ``images`` by tag; they share one layout. The registry has no access log.

    ``connection_rate`` is the bytes/s of each connection; 0 is no limit.
    """
    (layout,) = {image.layout for image in images.values()}
    tags = [f"{tag}={image.digest}" for tag, image in images.items()]
    address = f"{on.address}:{PORT}"
    async with running(
        [sys.executable, "-m", __name__, on.address, str(layout), str(connection_rate), *tags],
        log=log,
        namespace=on.namespace,
        ready=lambda: http.answers(f"http://{address}/v2/", namespace=on.namespace),
    ) as process:
        yield Registry(process, address, on.namespace, auth=None, tls=None)


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, address: str, layout: Path, rate: int, tags: Mapping[str, str]) -> None:
        super().__init__((address, PORT), _Connection, bind_and_activate=False)
        self.socket.bind((address, PORT))  # `server_bind` would wait for a DNS server
        self.server_activate()
        self.blobs = layout / "blobs" / "sha256"
        self.rate = rate
        self.tags = tags


class _Connection(BaseHTTPRequestHandler):
    server: _Server
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    _due = 0.0
    """When the next step may be sent."""

    def handle(self) -> None:
        with suppress(ConnectionError):  # clients close ranges that have no end
            super().handle()

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        match = _CONTENT.fullmatch(path)
        if match is None:
            self._send_head(200 if path == "/v2/" else 404, 0, {})
            return
        kind, reference = match.groups()
        digest = self.server.tags.get(reference, reference)
        file = self.server.blobs / digest.removeprefix("sha256:")
        if not file.is_file():
            self._send_head(404, 0, {})
            return
        headers = {
            "Content-Type": MANIFEST_TYPE if kind == "manifests" else "application/octet-stream",
            "Docker-Content-Digest": digest,
            "Accept-Ranges": "bytes",
        }
        self._send_file(file, headers)

    def do_HEAD(self) -> None:
        self.do_GET()

    def _send_file(self, file: Path, headers: dict[str, str]) -> None:
        size = file.stat().st_size
        start, stop = 0, size
        if wanted := _RANGE.fullmatch(self.headers.get("Range", "")):
            start = int(wanted[1])
            stop = min(size, int(wanted[2] or size) + 1)
            if start >= stop:
                self._send_head(416, 0, {"Content-Range": f"bytes */{size}"})
                return
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
        self._send_head(206 if wanted else 200, stop - start, headers)
        if self.command == "HEAD":
            return
        step = STEP if self.server.rate else size
        with file.open("rb") as content:
            for offset in range(start, stop, step):
                count = min(step, stop - offset)
                self._pace(count)
                self.connection.sendfile(content, offset, count)

    def _send_head(self, status: int, length: int, headers: Mapping[str, str]) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(length))
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def _pace(self, count: int) -> None:
        """Wait until ``count`` bytes may be sent. A pause earns at most one step of credit."""
        if not self.server.rate:
            return
        now = time.monotonic()
        time.sleep(max(0.0, self._due - now))
        self._due = max(self._due, now - STEP / self.server.rate) + count / self.server.rate


def main() -> None:
    """Serve until killed. The arguments are ``ADDRESS LAYOUT RATE TAG=DIGEST...``."""
    address, layout, rate, *tags = sys.argv[1:]
    digests = dict(tag.split("=") for tag in tags)
    _Server(address, Path(layout), int(rate), digests).serve_forever()


if __name__ == "__main__":
    main()
