#!/usr/bin/env bash
# hf-cache-sync 0.1.0 with huggingface_hub 2.10.0: it copies a model without the files that came by Xet, and "prune" takes them from a model in use.
#
# huggingface_hub keeps such a file once for the whole cache, under its Xet hash. The repository's blob is a link to it. hf-cache-sync
# follows both links, does not know the name at their end, and concludes that no snapshot has this blob. So a push and a pull succeed
# without the weights. And "prune" removes the blob as an orphan, far below its budget. HF_HUB_DISABLE_SHARED_BLOBS=1 avoids both.
# Here a local hub has a small file, and one with Xet. moto stands in for the bucket.
#
# Seen: default: pulled config.json, after prune config.json; no shared blobs: pulled config.json model.bin, after prune config.json model.bin
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile hf-cache-sync==0.1.0 huggingface_hub==2.10.0 hf-xet==1.9.0 \
    'moto[s3]==5.2.7'

cat >check.py <<'PYTHON'
import hashlib, http.server, json, os, pathlib, struct, sys, threading, time

import boto3, hf_xet, huggingface_hub, moto
from hf_cache_sync.cli import cli

COMMIT = "1" * 40
CONFIG, WEIGHTS = b"{}", bytes(range(256)) * 16
pathlib.Path("weights").write_bytes(WEIGHTS)
XET_HASH = hf_xet.hash_files(["weights"])[0].hash
XORB = struct.pack("<II", len(WEIGHTS) << 8, len(WEIGHTS) << 8) + WEIGHTS  # one chunk, not compressed


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.rpartition("/")[2]
        if name == "config.json":
            self.answer(200, CONFIG, {"ETag": hashlib.sha1(b"blob 2\0" + CONFIG).hexdigest()})
        elif name == "model.bin":
            xet = {"X-Xet-Hash": XET_HASH, "X-Xet-Refresh-Route": f"{URL}/token"}
            self.answer(200, WEIGHTS, {"ETag": hashlib.sha256(WEIGHTS).hexdigest(), **xet})
        elif name == "token":
            expires = int(time.time()) + 3600
            headers = {"X-Xet-Cas-Url": URL, "X-Xet-Access-Token": "token", "X-Xet-Token-Expiration": expires}
            self.answer(200, json.dumps({"casUrl": URL, "accessToken": "token", "exp": expires}).encode(), headers)
        elif self.path == f"/v1/reconstructions/{XET_HASH}":
            if not self.headers.get("Range", "bytes=0-").startswith("bytes=0-"):
                return self.answer(416)
            term = {"hash": XET_HASH, "range": {"start": 0, "end": 1}}
            place = {"range": term["range"], "url": f"{URL}/xorb", "url_range": {"start": 0, "end": len(XORB) - 1}}
            terms = [term | {"unpacked_length": len(WEIGHTS)}]
            self.answer(200, json.dumps({"offset_into_first_range": 0, "terms": terms, "fetch_info": {XET_HASH: [place]}}).encode())
        elif name == "xorb":
            self.answer(206, XORB, {"Content-Range": f"bytes 0-{len(XORB) - 1}/{len(XORB)}"})
        else:
            self.answer(404)

    do_HEAD = do_GET

    def answer(self, status, body=b"", headers={}):
        self.send_response(status)
        for each in {"Content-Length": len(body), "X-Repo-Commit": COMMIT, **headers}.items():
            self.send_header(*each)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


def sync(cache, *arguments):
    os.environ["HF_HUB_CACHE"] = cache
    cli(arguments, standalone_mode=False)


def readable(cache):
    snapshot = pathlib.Path(cache, "models--acme--model", "snapshots", COMMIT)
    return " ".join(sorted(each.name for each in snapshot.iterdir() if each.exists()))


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
URL = f"http://127.0.0.1:{server.server_port}"
first, second = (f"{sys.argv[1]}-{each}" for each in ("first", "second"))
for name, data in {"config.json": CONFIG, "model.bin": WEIGHTS}.items():
    path = huggingface_hub.hf_hub_download("acme/model", name, endpoint=URL, cache_dir=first)
    assert pathlib.Path(path).read_bytes() == data

with moto.mock_aws():
    boto3.client("s3", region_name="us-east-1").create_bucket(Bucket="models")
    sync(first, "push")
    sync(second, "pull", "acme/model")
sync(first, "prune")
print(f"pulled {readable(second)}, after prune {readable(first)}")
PYTHON
check() {
    env --ignore-environment HOME="$dir" HF_HUB_DISABLE_TELEMETRY=1 B2_BUCKET=models B2_REGION=us-east-1 "${@:2}" \
        venv/bin/python check.py "$1" 2>log | tail -n 1 || { tail log >&2; return 1; }
}
seen="default: $(check default); no shared blobs: $(check plain HF_HUB_DISABLE_SHARED_BLOBS=1)"
echo "$seen"
whole="config.json model.bin"
[[ $seen == "default: pulled config.json, after prune config.json; no shared blobs: pulled $whole, after prune $whole" ]]
