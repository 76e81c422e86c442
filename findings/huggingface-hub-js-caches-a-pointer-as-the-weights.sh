#!/usr/bin/env bash
# @huggingface/hub 2.17.11 with huggingface_hub 2.10.0: after one download with `raw: true`, both return the LFS pointer as the weights.
#
# That option of downloadFileToCacheDir() asks for the pointer of a large file. The pointer is then stored in the cache under the
# SHA-256 of the large file itself. Both libraries share this cache, and take a blob of that name without a look at its size.
# In the other order, the call with `raw: true` returns the weights. Here a local hub has one such file.
#
# Seen: raw: pointer; then plain: pointer; then Python: pointer; Python in an empty cache: weights; then raw: weights
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
npm install --prefix "$dir" --silent --ignore-scripts --no-audit @huggingface/hub@2.17.11
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile huggingface_hub==2.10.0

cat >download.mjs <<'JAVASCRIPT'
import { downloadFileToCacheDir } from "@huggingface/hub";

const raw = process.argv[2] === "raw";
console.log(await downloadFileToCacheDir({ repo: "team/model", path: "model.bin", hubUrl: process.env.HF_ENDPOINT, raw }));
JAVASCRIPT

cat >check.py <<'PYTHON'
import hashlib, http.server, json, os, pathlib, subprocess, sys, threading

COMMIT = "1" * 40
WEIGHTS = bytes(range(256)) * 400
SHA256 = hashlib.sha256(WEIGHTS).hexdigest()
POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{SHA256}\nsize {len(WEIGHTS)}\n".encode()
GIT_ID = hashlib.sha1(b"blob %d\0%s" % (len(POINTER), POINTER)).hexdigest()
ENTRY = {
    "type": "file",
    "path": "model.bin",
    "oid": GIT_ID,
    "size": len(WEIGHTS),
    "lfs": {"oid": SHA256, "size": len(WEIGHTS), "pointerSize": len(POINTER)},
    "lastCommit": {"id": COMMIT, "title": "Add the weights", "date": "2026-01-01T00:00:00.000Z"},
}


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        match self.path.partition("?")[0].split("/")[1:]:
            case ["api", "models", "team", "model", "paths-info", _]:
                self.answer(json.dumps([ENTRY]).encode(), COMMIT)
            case ["team", "model", "raw", _, "model.bin"]:
                self.answer(POINTER, GIT_ID)
            case ["team", "model", "resolve", _, "model.bin"]:
                self.answer(WEIGHTS, SHA256)
            case _:
                self.send_error(404)

    do_HEAD = do_POST = do_GET

    def answer(self, whole, etag):
        first, _, last = self.headers.get("Range", "bytes=0-")[6:].partition("-")
        body = whole[int(first) : int(last) + 1 if last else None]
        self.send_response(206 if "Range" in self.headers else 200)
        if "Range" in self.headers:
            self.send_header("Content-Range", f"bytes {first}-{int(first) + len(body) - 1}/{len(whole)}")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", f'"{etag}"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
PLAIN = ["node", "download.mjs"]
RAW = [*PLAIN, "raw"]
PYTHON = [sys.executable, "-c", "import huggingface_hub; print(huggingface_hub.hf_hub_download('team/model', 'model.bin'))"]


def content(command, home):
    environment = {"PATH": os.environ["PATH"], "HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "HF_HOME": os.path.abspath(home)}
    path = subprocess.check_output(command, env=environment | {"HF_HUB_DISABLE_PROGRESS_BARS": "1"}, text=True).splitlines()[-1]
    return {POINTER: "pointer", WEIGHTS: "weights"}[pathlib.Path(path).read_bytes()]


seen = {
    "raw": content(RAW, "first"),
    "then plain": content(PLAIN, "first"),
    "then Python": content(PYTHON, "first"),
    "Python in an empty cache": content(PYTHON, "second"),
    "then raw": content(RAW, "second"),
}
print("; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
seen=$(venv/bin/python check.py)
echo "$seen"
[[ $seen == "raw: pointer; then plain: pointer; then Python: pointer; Python in an empty cache: weights; then raw: weights" ]]
