#!/usr/bin/env bash
# libtorrent 2.1.1: a rate limit of 5 GB/s becomes one of 0.7 GB/s, without an error.
#
# apply_settings() takes any Python integer and keeps its lower 32 bits; what is then negative becomes 0, no limit. So a limit that
# follows the host's link is right up to 17 Gbit/s, is no limit at 25 Gbit/s, and holds a link of 40 Gbit/s at a seventh. A torrent's
# own limit (add_torrent_params.upload_limit) raises an OverflowError instead.
#
# Seen, bytes/s:
#   1250000000 -> 1250000000
#   3125000000 -> 0
#   5000000000 -> 705032704
#   12500000000 -> 0
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
PYENV_VERSION=3.13 python3.13 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check libtorrent==2.1.1
"$dir/venv/bin/python" - <<'PY'
import libtorrent as lt

print("libtorrent", lt.__version__)
quiet = dict.fromkeys(("enable_dht", "enable_lsd", "enable_upnp", "enable_natpmp"), False)
session = lt.session({"listen_interfaces": "127.0.0.1:0", **quiet})
for limit, expected in (
    (1_250_000_000, 1_250_000_000),
    (3_125_000_000, 0),
    (5_000_000_000, 705_032_704),
    (12_500_000_000, 0),
):
    session.apply_settings({"upload_rate_limit": limit})
    kept = session.get_settings()["upload_rate_limit"]
    print(limit, "->", kept)
    assert kept == expected, "the behaviour has changed"
PY
