#!/usr/bin/env bash
# sqlite-utils 4.2.1: insert(ignore=True) fails in a WITHOUT ROWID table, but only when the row exists.
#
# The first insert works, so the error comes late: in the one case for which ignore=True was given. The library then asks for
# the rowid of the existing row. In 3.38 both inserts worked. upsert(row, pk=…) does what was meant.
#
# Seen, for the same row twice:
#   3.38: ok, ok
#   4.2.1: ok, OperationalError: no such column: rowid
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cat >"$dir/try.py" <<'PY'
import sqlite3
from importlib.metadata import version

import sqlite_utils

db = sqlite_utils.Database(memory=True)
db.execute("CREATE TABLE pinned (name TEXT PRIMARY KEY) WITHOUT ROWID")


def insert() -> str:
    try:
        db["pinned"].insert({"name": "a"}, ignore=True)
    except sqlite3.OperationalError as error:
        return f"{type(error).__name__}: {error}"
    return "ok"


seen = [insert(), insert()]
print(f"{version('sqlite-utils')}: {', '.join(seen)}")
second = "OperationalError: no such column: rowid" if version("sqlite-utils") == "4.2.1" else "ok"
assert seen == ["ok", second], "the behaviour has changed"
db["pinned"].upsert({"name": "a"}, pk="name")
assert db["pinned"].count == 1
PY
for version in 3.38 4.2.1; do
    python3 -m venv "$dir/$version"
    "$dir/$version/bin/pip" install --quiet --disable-pip-version-check "sqlite-utils==$version"
    "$dir/$version/bin/python" "$dir/try.py"
done
