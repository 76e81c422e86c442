#!/usr/bin/env bash
# After a 429 for a file, huggingface_hub 1.16.1 waits as long as the draft header RateLimit says. It
# ignores the standard Retry-After, and asks again after its own back-off. 2.8.0 reads both. So a
# mirror that names the wait only in the standard way makes 1.16.1 use up its attempts.
#
# Seen:
#   1.16.1 Retry-After: asks too early
#   1.16.1 RateLimit: waits
#   2.8.0 Retry-After: waits
#   2.8.0 RateLimit: waits
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for version in 1.16.1 2.8.0; do
    python3 -m venv "$work/$version"
    "$work/$version/bin/pip" install --quiet --disable-pip-version-check "huggingface_hub==$version"
    HF_HOME=$work/home-$version HF_HUB_VERBOSITY=error HF_HUB_DISABLE_PROGRESS_BARS=1 \
        HF_HUB_DISABLE_TELEMETRY=1 "$work/$version/bin/python" - <<'PYTHON'
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

WAIT_S = 5
LIMITS = {"Retry-After": str(WAIT_S), "RateLimit": f'"resolvers";r=0;t={WAIT_S}'}
FILE = {"X-Repo-Commit": "1" * 40, "ETag": '"' + "2" * 40 + '"', "Content-Length": "2"}
asked_at = {name: [] for name in LIMITS}


class Hub(BaseHTTPRequestHandler):
    """Each repository is named after the header with which it refuses its first GET."""

    def do_HEAD(self):
        self.answer(200, FILE)

    def do_GET(self):
        name = self.path.split("/")[2]
        if name not in LIMITS:
            return self.answer(404, {})
        asked_at[name].append(time.monotonic())
        if len(asked_at[name]) == 1:
            return self.answer(429, {name: LIMITS[name]})
        self.answer(200, FILE)
        self.wfile.write(b"{}")

    def answer(self, status, headers):
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()


server = HTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"
import huggingface_hub as hub

for name in LIMITS:
    hub.hf_hub_download(f"team/{name}", "config.json")
    first, second = asked_at[name]
    print(hub.__version__, f"{name}:", "waits" if second - first >= WAIT_S else "asks too early")
PYTHON
done | tee "$work/seen"
sed -n 's/^#   //p' "$0" | diff - "$work/seen"
