#!/usr/bin/env bash
# libtorrent 2.1.1: session_params.disk_io_constructor always reads as the default, whatever was set.
#
# The choice takes effect all the same. The mmap back end maps a large file that it reads; the default one does not.
# So a program cannot read which back end it has chosen.
#
# Seen:
#   set default_disk_io_constructor, read default_disk_io_constructor, file is mapped: False
#   set mmap_disk_io_constructor, read default_disk_io_constructor, file is mapped: True
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
PYENV_VERSION=3.13 python3.13 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check libtorrent==2.1.1
"$dir/venv/bin/python" - "$dir" <<'PY'
import os
import sys
import time
from pathlib import Path

import libtorrent as lt

print("libtorrent", lt.__version__)
quiet = dict.fromkeys(("enable_dht", "enable_lsd", "enable_upnp", "enable_natpmp"), False)
file = Path(sys.argv[1], "blob")
file.write_bytes(os.urandom(4 << 20))
creator = lt.create_torrent(lt.list_files(str(file)))
lt.set_piece_hashes(creator, sys.argv[1])
for name in ("default_disk_io_constructor", "mmap_disk_io_constructor"):
    parameters = lt.session_params()
    parameters.settings = {"listen_interfaces": "127.0.0.1:0", **quiet}
    parameters.disk_io_constructor = name
    session = lt.session(parameters)
    torrent = lt.load_torrent_buffer(lt.bencode(creator.generate()))
    torrent.save_path, torrent.flags = sys.argv[1], lt.torrent_flags.seed_mode
    handle = session.add_torrent(torrent)
    time.sleep(1)
    handle.read_piece(0)
    time.sleep(1)
    is_mapped = str(file) in Path("/proc/self/maps").read_text()
    print(f"set {name}, read {parameters.disk_io_constructor}, file is mapped: {is_mapped}")
    assert parameters.disk_io_constructor.startswith("default"), "the behaviour has changed"
    assert is_mapped == name.startswith("mmap"), "the behaviour has changed"
PY
