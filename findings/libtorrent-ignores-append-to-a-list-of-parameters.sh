#!/usr/bin/env bash
# libtorrent 2.1.1 (Python): append() to a list of add_torrent_params changes nothing.
#
# Each access to `trackers`, `url_seeds`, `peers` and the like makes a new list out of the C++ object. `append` changes that copy, which is
# gone at the end of the line, without an error: the torrent has no tracker. `+=` works, since it also assigns.
#
# Seen:
#   params.trackers.append(URL) -> []
#   params.trackers += [URL]    -> [URL]
#   the same for url_seeds, peers and file_priorities
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
PYENV_VERSION=3.13 python3.13 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check libtorrent==2.1.1
"$dir/venv/bin/python" - <<'PY'
import libtorrent as lt

print("libtorrent", lt.__version__)
for name, value in (
    ("trackers", "http://tracker.test/announce"),
    ("url_seeds", "http://seed.test/layer"),
    ("peers", ("192.0.2.1", 6881)),
    ("file_priorities", 1),
):
    params = lt.add_torrent_params()
    getattr(params, name).append(value)
    appended = getattr(params, name)
    setattr(params, name, getattr(params, name) + [value])
    print(name, "after append:", appended, "after an assignment:", getattr(params, name))
    assert appended == [] and getattr(params, name) == [value], "the behaviour has changed"
PY
