#!/usr/bin/env bash
# libtorrent 2.1.1 (Python): bencode() writes a tuple of integers as raw bytes, not as a list.
#
# A tuple stands for "bencoded already" there, each integer one byte, the rest of it cut off. So a version or a list of sizes that happens to
# be a tuple makes a document that no parser reads, without an error or a warning; a list is right.
#
# Seen:
#   [2, 1] -> d7:versionli2ei1eee
#   (2, 1) -> d7:version\x02\x01e, which bdecode() refuses
#   (300,) -> d7:version,e
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
PYENV_VERSION=3.13 python3.13 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check libtorrent==2.1.1
"$dir/venv/bin/python" -W error - <<'PY'
import libtorrent

print("libtorrent", libtorrent.__version__)
tuple_output = b"d7:version\x02\x01e"
for value, output in (
    ([2, 1], b"d7:versionli2ei1eee"),
    ((2, 1), tuple_output),
    ((300,), b"d7:version,e"),
):
    seen = libtorrent.bencode({b"version": value})
    print(value, "->", seen)
    assert seen == output, "the behaviour has changed"
try:
    libtorrent.bdecode(tuple_output)
except RuntimeError as error:
    print("bdecode:", error)
else:
    raise SystemExit("the behaviour has changed")
PY
