#!/usr/bin/env bash
# datasets 5.3.0: offline, load_dataset(revision=COMMIT) returns the rows of another commit, though it has those of COMMIT too.
#
# Without the hub it takes the directory of its cache that was written last, and does not look at the revision. It logs that it uses
# "the latest cached version", as it does when that is the right one. huggingface_hub gives the right file from the same cache.
# Here a local hub has two commits. Both are loaded once, then the first is asked for with HF_HUB_OFFLINE=1.
#
# Seen: online: first; offline: second; hf_hub_download offline: first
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

LOAD = "import datasets; print(*datasets.load_dataset('acme/set', revision=%r, split='train')['text'])"
FILE = "import huggingface_hub as h; print(open(h.hf_hub_download('acme/set', 'train.csv', repo_type='dataset', revision=%r)).read())"


def run(code, **variables):
    return subprocess.check_output([sys.executable, "-c", code], env=os.environ | variables, text=True).split()[-1]


first = hub.commit({"train.csv": b"text\nfirst\n"})
second = hub.commit({"train.csv": b"text\nsecond\n"})
run(LOAD % first)
run(LOAD % second)
seen = {
    "online": run(LOAD % first),
    "offline": run(LOAD % first, HF_HUB_OFFLINE="1"),
    "hf_hub_download offline": run(FILE % first, HF_HUB_OFFLINE="1"),
}
print("; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
seen=$(env --ignore-environment HOME="$dir" HF_UPDATE_DOWNLOAD_COUNTS=0 venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "online: first; offline: second; hf_hub_download offline: first" ]]
