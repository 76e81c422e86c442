#!/usr/bin/env bash
# libtorrent 2.1.1: bdecode() returns 0 for integers that do not fit, without an error.
#
# Bencoded integers have no limit (BEP 3). libtorrent's decoder keeps 64 bits with a sign, and one value less: the smallest of
# them becomes 0 as well, although bencode() writes it. So a decoded 0 may stand for any large number, such as a byte
# counter or a random 64-bit id that another client has written without a sign.
#
# Seen:
#   i9223372036854775807e -> 9223372036854775807
#   i9223372036854775808e -> 0
#   i18446744073709551615e -> 0
#   i-9223372036854775808e -> 0
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
PYENV_VERSION=3.13 python3.13 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check libtorrent==2.1.1
"$dir/venv/bin/python" - <<'PY'
import libtorrent as lt

print("libtorrent", lt.__version__)
written = lt.bencode(-(2**63))
assert written == b"i-9223372036854775808e", written
for text, expected in (
    (b"i9223372036854775807e", 2**63 - 1),
    (b"i9223372036854775808e", 0),
    (b"i18446744073709551615e", 0),
    (written, 0),
):
    value = lt.bdecode(text)
    print(text.decode(), "->", value)
    assert value == expected, "the behaviour has changed"
PY
