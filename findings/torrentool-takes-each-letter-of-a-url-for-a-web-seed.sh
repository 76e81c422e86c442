#!/usr/bin/env bash
# torrentool 1.3.0 with libtorrent 2.1.1: if libtorrent writes one web seed, it takes each letter of the URL for a seed.
#
# BEP 19 lets "url-list" be a list of URLs or a single one, and libtorrent writes a single one as a string. torrentool iterates over
# either. It raises no error: `webseeds` is a list of letters, and get_magnet() makes a link with "ws=h&ws=t&ws=t&ws=p".
#
# Seen: two seeds: http://a.example/weights http://b.example/weights; one seed: h t t p, 24 in its magnet link
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.13 python3.13 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile torrentool==1.3.0 libtorrent==2.1.1

seq 10000 >weights
cat >check.py <<'PYTHON'
import pathlib

import libtorrent as lt
from torrentool.api import Torrent


def read(*seeds):
    torrent = lt.create_torrent(lt.list_files("weights"), 0, lt.create_torrent.v1_only)
    for seed in seeds:
        torrent.add_url_seed(seed)
    lt.set_piece_hashes(torrent, ".")
    pathlib.Path("weights.torrent").write_bytes(lt.bencode(torrent.generate()))
    assert sorted(lt.load_torrent_file("weights.torrent").url_seeds) == list(seeds)
    return Torrent.from_file("weights.torrent")


two, one = read("http://a.example/weights", "http://b.example/weights"), read("http://a.example/weights")
print(f"two seeds: {' '.join(two.webseeds)}", end="; ")
print(f"one seed: {' '.join(one.webseeds[:4])}, {one.get_magnet().count('&ws=')} in its magnet link")
PYTHON
seen=$(venv/bin/python check.py)
echo "$seen"
[[ $seen == "two seeds: http://a.example/weights http://b.example/weights; one seed: h t t p, 24 in its magnet link" ]]
