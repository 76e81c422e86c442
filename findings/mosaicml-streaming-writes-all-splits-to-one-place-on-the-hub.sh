#!/usr/bin/env bash
# mosaicml-streaming 0.13.0: it writes `hf://datasets/ORG/NAME/train` to the top of the repository, so splits replace each other.
#
# MDSWriter's uploader parses the directory out of the URL, and never uses it. Every split has the same file names, index.json and
# shard.00000.mds, so the branch has only the split that was written last. There is no warning, and by default the writer keeps no
# local copy. For local directories each split has its own place. Here a local hub gets "train" and then "test".
#
# Seen: local: test/index.json test/shard.00000.mds train/index.json train/shard.00000.mds; hub: index.json shard.00000.mds; rows there: test
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.13 python3.13 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile 'mosaicml-streaming[hf]==0.13.0' huggingface_hub==0.33.5 \
    transformers==4.53.3 torch==2.16.0 torchvision==0.29.2

cat >check.py <<'PYTHON'
import base64, http.server, json, os, pathlib, threading

COMMIT = "1" * 40


class Hub(http.server.BaseHTTPRequestHandler):
    """One data set. It keeps the files of each commit in the directory "hub"."""

    def do_GET(self):
        self.answer([] if "/tree/" in self.path else {"id": "acme/set", "sha": COMMIT})

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if "/preupload/" in self.path:
            return self.answer({"files": [file | {"uploadMode": "regular", "shouldIgnore": False} for file in json.loads(body)["files"]]})
        assert self.path == "/api/datasets/acme/set/commit/main"
        for line in map(json.loads, body.splitlines()):
            if line["key"] == "file":
                path = pathlib.Path("hub", line["value"]["path"])
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(base64.b64decode(line["value"]["content"]))
        self.answer({"commitOid": COMMIT, "commitUrl": f"{os.environ['HF_ENDPOINT']}/datasets/acme/set/commit/{COMMIT}"})

    def answer(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"

import streaming

for place in ("local", "hf://datasets/acme/set"):
    for split in ("train", "test"):
        with streaming.MDSWriter(out=f"{place}/{split}", columns={"text": "str"}) as writer:
            writer.write({"text": split})


def files(top):
    return " ".join(sorted(str(path.relative_to(top)) for path in pathlib.Path(top).rglob("*.*")))


rows = streaming.LocalDataset("hub")
print(f"local: {files('local')}; hub: {files('hub')}; rows there:", *(rows[number]["text"] for number in range(len(rows))))
PYTHON
seen=$(HOME="$dir" TMPDIR="$dir" HF_HOME="$dir/hf" venv/bin/python check.py)
echo "$seen"
[[ $seen == "local: test/index.json test/shard.00000.mds train/index.json train/shard.00000.mds; hub: index.json shard.00000.mds; rows there: test" ]]
