#!/usr/bin/env bash
# hf-ark 0.1.0 with huggingface_hub 2.10.0: "restore" leaves out a model's weights if the cache has another file of that commit.
#
# It merges an archive of models into a cache, for use without the hub. A snapshot's directory exists as soon as one file has been
# downloaded, such as config.json, and "restore" skips each directory that exists. It copies the blob of the weights, but no link to it,
# reports no conflict, and says that the cache now works offline. Here a local hub has one model with two files.
#
# Seen: empty cache: blob, weights; cache with config.json: blob, LocalEntryNotFoundError
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile hf-ark==0.1.0 huggingface_hub==2.10.0

cat >check.py <<'PYTHON'
import hashlib, http.server, json, os, pathlib, re, subprocess, threading

COMMIT = "1" * 40
FILES = {"config.json": b"{}", "weights.bin": b"weights"}
OIDS = {name: hashlib.sha1(b"blob %d\0%s" % (len(data), data)).hexdigest() for name, data in FILES.items()}


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0]
        name = path.rpartition("/")[2]
        if "/resolve/" in path:
            body = FILES[name]
        elif "/tree/" in path:
            body = json.dumps([{"type": "file", "path": each, "size": len(FILES[each]), "oid": OIDS[each]} for each in FILES]).encode()
        else:
            body = json.dumps({"id": "acme/model", "sha": COMMIT, "siblings": [{"rfilename": each} for each in FILES]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", OIDS.get(name, COMMIT))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"

from huggingface_hub import errors, hf_hub_download


def ark(*arguments):
    return subprocess.run(["venv/bin/hf-ark", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def restored(cache):
    said = ark("restore", "ark", "--target", cache)
    assert re.search(r" 0 conflict.*\n.*now works", said), said
    blob = pathlib.Path(cache, "models--acme--model/blobs", OIDS["weights.bin"]).exists()
    try:
        found = pathlib.Path(hf_hub_download("acme/model", "weights.bin", cache_dir=cache, local_files_only=True)).read_text()
    except errors.LocalEntryNotFoundError as error:
        found = type(error).__name__
    return f"{'blob' if blob else 'no blob'}, {found}"


ark("snapshot", "acme/model", "--output", "ark")
hf_hub_download("acme/model", "config.json", cache_dir="used")
print(f"empty cache: {restored('empty')}; cache with config.json: {restored('used')}")
PYTHON
unset "${!HF_@}"
export HOME="$dir" HF_HOME="$dir/hf" HF_HUB_DISABLE_TELEMETRY=1
seen=$(venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "empty cache: blob, weights; cache with config.json: blob, LocalEntryNotFoundError" ]]
