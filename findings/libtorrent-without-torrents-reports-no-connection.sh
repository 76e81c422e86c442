#!/usr/bin/env bash
# libtorrent 2.1.1: a session without torrents posts no incoming_connection_alert.
#
# It listens and accepts, but closes the connection before the alert. With any torrent, even one that the peer does not ask for,
# the alert comes. So a program that adds its torrents when the first peer connects never hears of that peer.
#
# Seen:
#   0 torrents: 0 alerts
#   1 torrents: 1 alerts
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
for torrents in (0, 1):
    session = lt.session({"listen_interfaces": "127.0.0.1:0", "alert_mask": lt.alert_category.peer, **quiet})
    if torrents:
        parameters = lt.parse_magnet_uri("magnet:?xt=urn:btih:" + 40 * "a")
        parameters.save_path, parameters.flags = sys.argv[1], 0
        session.add_torrent(parameters)
    time.sleep(1)
    with socket.create_connection(("127.0.0.1", session.listen_port())):
        time.sleep(1)
    alerts = sum(isinstance(each, lt.incoming_connection_alert) for each in session.pop_alerts())
    print(f"{torrents} torrents: {alerts} alerts")
    assert alerts == torrents, "the behaviour has changed"
PY
