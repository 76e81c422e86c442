#!/usr/bin/env bash
# datasets 5.3.0: after a new commit, load_dataset("csv", data_files="hf://...") still returns the old rows, without a warning.
#
# The key of its cache has the ETag of a file in S3 and the time of a local one. For a file of the hub it has the repository and the
# revision as the URL spells it, so "main" never changes. The same file by the data set's name, or as a stream, has the new rows.
# Here a local hub gets a second commit, and each load is a new process.
#
# Seen: first commit: old; second commit: old; warnings: 0; by name: new; streamed: new
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile datasets==5.3.0 huggingface_hub==2.10.0

cat >hub.py <<'PYTHON'
import hashlib, http.server, json, os, re, threading, urllib.parse

REVISIONS = {}


def commit(files):
    """Moves main of the data set acme/set to these files."""
    sha = hashlib.sha1(repr(files).encode()).hexdigest()
    REVISIONS["main"] = REVISIONS[sha] = sha, files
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
import os, subprocess, sys

import hub

os.environ["HF_DATASETS_DISABLE_PROGRESS_BARS"] = "1"
BY_URL = "'csv', data_files='hf://datasets/acme/set/train.csv'"


def load(arguments):
    code = f"import datasets; print(*(row['text'] for row in datasets.load_dataset({arguments}, split='train')), end='')"
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)


hub.commit({"train.csv": b"text\nold\n"})
seen = {"first commit": load(BY_URL).stdout}
load("'acme/set'")
hub.commit({"train.csv": b"text\nnew\n"})
again = load(BY_URL)
seen |= {"second commit": again.stdout, "warnings": len(again.stderr.splitlines())}
seen |= {"by name": load("'acme/set'").stdout, "streamed": load(BY_URL + ", streaming=True").stdout}
print("; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
seen=$(env --ignore-environment HOME="$dir" HF_UPDATE_DOWNLOAD_COUNTS=0 venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "first commit: old; second commit: old; warnings: 0; by name: new; streamed: new" ]]
