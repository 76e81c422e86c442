#!/usr/bin/env bash
# webdataset 1.0.2: with `cache_dir`, test/0000.tar gives the samples of train/0000.tar if that was read first.
#
# The cache names a shard by the last part of its URL alone, and does not check what it finds under that name. So splits, revisions
# and data sets that number their shards alike replace each other, without a warning. Here a local server has one shard per split,
# and each sample holds the name of its split. The library downloads with curl.
#
# Seen: without a cache: train test; with a cache: train train
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile webdataset==1.0.2

cat >check.py <<'PYTHON'
import http.server, os, threading

import webdataset

SPLITS = "train", "test"
for split in SPLITS:
    os.mkdir(split)
    with webdataset.TarWriter(f"{split}/0000.tar") as shard:
        shard.write({"__key__": "sample", "txt": split})
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()


def read(**options):
    urls = [f"http://127.0.0.1:{server.server_port}/{split}/0000.tar" for split in SPLITS]
    return " ".join(sample["txt"].decode() for url in urls for sample in webdataset.WebDataset(url, shardshuffle=False, **options))


os.mkdir("cache")
print(f"without a cache: {read()}; with a cache: {read(cache_dir='cache')}")
PYTHON
seen=$(env --ignore-environment HOME="$dir" PATH="$PATH" venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "without a cache: train test; with a cache: train train" ]]
