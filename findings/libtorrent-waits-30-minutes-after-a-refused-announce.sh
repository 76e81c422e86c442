#!/usr/bin/env bash
# libtorrent 2.1.1: after a tracker's "failure reason", the next announce is 30 minutes away.
#
# The back-off of failed announces starts at some seconds, but it applies only if the tracker gives no answer. A refusal is
# treated like a reply: its "interval" counts, a missing one means 1800 s, and min_announce_interval (300 s) is the least.
# So a client that asks a moment before the tracker knows the torrent loses half an hour.
#
# Seen:
#   HTTP 503: next announce in 0 minutes
#   a refusal: next announce in 30 minutes
#   a refusal with interval 30: next announce in 5 minutes
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
PYENV_VERSION=3.13 python3.13 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check libtorrent==2.1.1
"$dir/venv/bin/python" - "$dir" <<'PY'
import socket
import sys
import time

import libtorrent as lt

print("libtorrent", lt.__version__)
quiet = dict.fromkeys(("enable_dht", "enable_lsd", "enable_upnp", "enable_natpmp"), False)
refusal = {b"failure reason": b"unknown torrent"}
for name, status, reply, expected in (
    ("HTTP 503", 503, {}, 0),
    ("a refusal", 200, refusal, 30),
    ("a refusal with interval 30", 200, refusal | {b"interval": 30}, 5),
):
    session = lt.session({"listen_interfaces": "127.0.0.1:0", **quiet})
    with socket.create_server(("127.0.0.1", 0)) as tracker:
        parameters = lt.parse_magnet_uri("magnet:?xt=urn:btih:" + 40 * "a")
        parameters.save_path, parameters.flags = sys.argv[1], 0
        parameters.trackers = [f"http://127.0.0.1:{tracker.getsockname()[1]}/announce"]
        handle = session.add_torrent(parameters)
        tracker.settimeout(20)
        with tracker.accept()[0] as connection:
            connection.recv(4096)
            body = lt.bencode(reply)
            connection.sendall(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body))
        time.sleep(2)
        minutes = round(handle.status().next_announce.total_seconds() / 60)
    print(f"{name}: next announce in {minutes} minutes")
    assert minutes == expected, "the behaviour has changed"
PY
