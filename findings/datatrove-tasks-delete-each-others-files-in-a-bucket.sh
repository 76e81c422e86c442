#!/usr/bin/env bash
# datatrove 0.10.1: with HuggingFaceBucketWriter(overwrite=True), each task of a job deletes what the tasks before it have uploaded.
#
# The writer empties its prefix once per instance, and the executor gives each task its own copy of the pipeline. All tasks succeed,
# and are marked as completed. The README's examples set this option. Here three tasks with one document each run one after another.
# A local hub keeps the names in the bucket, which is empty at first, and Xet stores the bytes in a directory.
#
# Seen: append: 3 tasks completed, files of 0 1 2; overwrite: 3 tasks completed, files of 2
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile 'datatrove[io]==0.10.1' huggingface_hub==2.10.0

cat >check.py <<'PYTHON'
import http.server, json, os, threading, time

BUCKET = {}


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if "/xet-write-token" in self.path:
            self.answer({"casUrl": f"local://{os.getcwd()}/xet", "accessToken": "none", "exp": int(time.time()) + 3600})
        elif "/tree" in self.path:
            self.answer([{"type": "file", "path": path, "size": 1, "xetHash": digest} for path, digest in BUCKET.items()])
        else:
            self.send_error(404)

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if not self.path.endswith("/batch"):
            return self.answer({"url": f"{os.environ['HF_ENDPOINT']}/buckets/acme/corpus"})
        for change in map(json.loads, body.splitlines()):
            if change["type"] == "addFile":
                BUCKET[change["path"]] = change["xetHash"]
            else:
                del BUCKET[change["path"]]
        self.answer({})

    def answer(self, value):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"

from datatrove.data import Document
from datatrove.executor import LocalPipelineExecutor
from datatrove.pipeline.writers import HuggingFaceBucketWriter


def documents(data, rank, world_size):
    yield Document(text="text", id=str(rank))


def job(name, overwrite):
    BUCKET.clear()
    writer = HuggingFaceBucketWriter("acme/corpus", prefix="v1", overwrite=overwrite, output_filename="${rank}.parquet")
    LocalPipelineExecutor([documents, writer], tasks=3, workers=1, logging_dir=name).run()
    ranks = " ".join(path.removesuffix(".parquet")[-1] for path in BUCKET)
    return f"{name}: {len(os.listdir(f'{name}/completions'))} tasks completed, files of {ranks}"


print(job("append", False), job("overwrite", True), sep="; ")
PYTHON
seen=$(env --ignore-environment HOME="$dir" venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "append: 3 tasks completed, files of 0 1 2; overwrite: 3 tasks completed, files of 2" ]]
