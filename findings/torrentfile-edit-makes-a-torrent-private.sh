#!/usr/bin/env bash
# torrentfile 0.9.2: "torrentfile edit --tracker" also makes the torrent private, which gives it another info hash.
#
# Trackers and web seeds lie outside the info dictionary, so one can change them and stay in the swarm. But the command passes on its
# option --private as False if it is not given, and edit_torrent() sets the flag for any value but None and "". Peers with the
# original file are then in another swarm. Called with the tracker alone, the function keeps the hash. torf 4.3.1 reads the results.
#
# Seen: --tracker: private, another hash; --web-seed: private, another hash; edit_torrent(): public, same hash
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile torrentfile==0.9.2 pyben==0.3.2 torf==4.3.1
export PATH="$dir/venv/bin:$PATH" HOME="$dir"

seq 10000 >weights
torrentfile create --tracker http://old.example/announce --out original.torrent weights >/dev/null
for name in tracker seed function; do cp original.torrent $name.torrent; done
torrentfile edit tracker.torrent --tracker http://new.example/announce
torrentfile edit seed.torrent --web-seed http://new.example/weights

cat >check.py <<'PYTHON'
import torf
from torrentfile.edit import edit_torrent

edit_torrent("function.torrent", {"announce": ["http://new.example/announce"]})
original = torf.Torrent.read("original.torrent")
assert not original.private


def outcome(name):
    edited = torf.Torrent.read(f"{name}.torrent")
    assert "new.example" in f"{edited.trackers} {edited.webseeds}"
    return f"{'private' if edited.private else 'public'}, {'same' if edited.infohash == original.infohash else 'another'} hash"


print(f"--tracker: {outcome('tracker')}; --web-seed: {outcome('seed')}; edit_torrent(): {outcome('function')}")
PYTHON
seen=$(python check.py)
echo "$seen"
[[ $seen == "--tracker: private, another hash; --web-seed: private, another hash; edit_torrent(): public, same hash" ]]
