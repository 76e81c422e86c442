#!/usr/bin/env bash
# torrentfile 0.9.2: "create --align" pads a file of more than one piece by the wrong amount, so the torrent does not fit its own files.
#
# It hashes as if each file were filled up to the end of its last piece. But the pad file that it lists is as long as the part of that
# piece that the file uses, not as the rest. The two agree only if that is none or half of it; files below one piece are handled
# correctly. The command succeeds. Here two files of the same size are cut into pieces of 16384 bytes, and libtorrent 2.1.1 checks them.
#
# Seen: 24000 bytes: pad 0, 3 of 3 pieces; aligned: pad 7616, 1 of 4 pieces; 10000 bytes aligned: pad 6384, 2 of 2 pieces
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.13 python3.13 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile torrentfile==0.9.2 pyben==0.3.2 libtorrent==2.1.1

cat >check.py <<'PYTHON'
import pathlib, random, subprocess, time

import libtorrent as lt

ALONE = {"listen_interfaces": "", "enable_dht": False, "enable_lsd": False, "enable_upnp": False, "enable_natpmp": False}


def outcome(size, *options):
    model = pathlib.Path(f"model{size}{len(options)}")
    model.mkdir()
    for name in "ab":
        (model / name).write_bytes(random.Random(name).randbytes(size))
    path = f"{model}.torrent"
    create = ["venv/bin/torrentfile", "create", "--piece-length", "16384", *options, "--out", path, model]
    subprocess.run(create, check=True, capture_output=True)
    files = lt.bdecode(pathlib.Path(path).read_bytes())[b"info"][b"files"]
    pad = next((each[b"length"] for each in files if b"attr" in each), 0)

    parameters = lt.load_torrent_file(path)
    parameters.save_path = "."
    session = lt.session(ALONE)
    handle = session.add_torrent(parameters)
    for _ in range(300):
        status = handle.status()
        if status.state in (status.downloading, status.finished, status.seeding):
            return f"pad {pad}, {sum(status.pieces)} of {len(status.pieces)} pieces"
        time.sleep(0.1)
    raise TimeoutError(status.state)


print(f"24000 bytes: {outcome(24000)}; aligned: {outcome(24000, '--align')}; 10000 bytes aligned: {outcome(10000, '--align')}")
PYTHON
seen=$(HOME="$dir" venv/bin/python check.py)
echo "$seen"
[[ $seen == "24000 bytes: pad 0, 3 of 3 pieces; aligned: pad 7616, 1 of 4 pieces; 10000 bytes aligned: pad 6384, 2 of 2 pieces" ]]
