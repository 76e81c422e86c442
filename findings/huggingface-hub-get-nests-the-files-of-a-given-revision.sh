#!/usr/bin/env bash
# huggingface_hub 2.10.0 with fsspec 2027.1.0: HfFileSystem.get() of a directory puts the files elsewhere once it is given `revision`.
#
# The listing then has names with "@REVISION" in them, which the path that was asked for lacks. fsspec cuts off only what all these
# names have in common, so the copy gains the levels REPOSITORY@REVISION/DIRECTORY. The call succeeds. The same revision as a part
# of the path gives the usual places, and so does revision="main". Here a local hub has a tag v1.
#
# Seen: no revision: a.csv; in the path: a.csv; as an argument: set@v1/data/a.csv; main as an argument: a.csv
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile huggingface_hub==2.10.0 fsspec==2027.1.0

cat >hub.py <<'PYTHON'
import hashlib, http.server, json, os, re, threading, urllib.parse

REVISIONS = {}


def commit(files):
    """Moves main and v1 of the data set acme/set to these files."""
    sha = hashlib.sha1(repr(files).encode()).hexdigest()
    REVISIONS["main"] = REVISIONS["v1"] = REVISIONS[sha] = sha, files
    return sha


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        found = re.fullmatch(r"(?:/api)?/datasets/acme/set(?:/(\w+)/(\w+)/?(.*))?", path)
        sha, files = REVISIONS[found[2] or "main"]
        name = urllib.parse.unquote(found[3] or "")
        entries = {each: {"type": "file", "size": len(data), "oid": hashlib.sha1(data).hexdigest()} for each, data in files.items()}
        entries |= {os.path.dirname(each): {"type": "directory", "oid": sha} for each in files if "/" in each}
        below = [each for each in entries if each.startswith(name + "/") or not name]
        if found[1] in (None, "revision"):
            body = json.dumps({"id": "acme/set", "sha": sha, "siblings": [{"rfilename": each} for each in files]}).encode()
        elif found[1] == "tree" and below:
            listed = [each for each in below if os.path.dirname(each) == name or "recursive=true" in query.lower()]
            body = json.dumps([{"path": each, **entries[each]} for each in listed]).encode()
        else:
            body = files.get(name) if found[1] == "resolve" else None
        self.send_response(200 if body else 404)
        self.send_header("Content-Length", str(len(body or b"")))
        self.send_header("X-Repo-Commit", sha)
        self.send_header(*(("ETag", hashlib.sha1(body).hexdigest()) if body else ("X-Error-Code", "EntryNotFound")))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body or b"")

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"
PYTHON

cat >check.py <<'PYTHON'
import glob

import hub  # first: it sets HF_ENDPOINT
from huggingface_hub import HfFileSystem


def place(target, source, **options):
    HfFileSystem().get(source, target, recursive=True, **options)
    return f"{target}: " + " ".join(glob.glob("**/a.csv", root_dir=target, recursive=True))


hub.commit({"data/a.csv": b"text\na\n", "data/b.csv": b"text\nb\n"})
print(
    place("no revision", "datasets/acme/set/data"),
    place("in the path", "datasets/acme/set@v1/data"),
    place("as an argument", "datasets/acme/set/data", revision="v1"),
    place("main as an argument", "datasets/acme/set/data", revision="main"),
    sep="; ",
)
PYTHON
seen=$(env --ignore-environment HOME="$dir" HF_UPDATE_DOWNLOAD_COUNTS=0 venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "no revision: a.csv; in the path: a.csv; as an argument: set@v1/data/a.csv; main as an argument: a.csv" ]]
