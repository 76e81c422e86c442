#!/usr/bin/env bash
# faceberg 0.4.0 with datasets 5.2.0: it cannot add a data set whose file is train.parquet, unless the card names the split.
#
# datasets gives the name of a split as a str if it is in the card, or in a file name such as data/train-00000-of-00001.parquet.
# If it guesses the split, it gives a NamedSplit, which equals that str but is none. faceberg hands it to pyiceberg's Avro writer,
# which raises an AttributeError. Here a local hub has three data sets with the same row. load_dataset() reads all three.
# It needs Python 3.13: on 3.14 and 3.15, faceberg raises a RuntimeError already for the first one.
#
# Seen: shards: str, added; card: str, added; plain: NamedSplit, 'NamedSplit' object has no attribute 'encode'
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.13 python3.13 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile faceberg==0.4.0 pyiceberg==0.11.1 pyarrow==27.0.0 \
    datasets==5.2.0 huggingface_hub==2.9.0

cat >check.py <<'PYTHON'
import hashlib, http.server, io, json, os, re, threading, urllib.parse

import pyarrow.parquet

COMMIT = "1" * 40
out = io.BytesIO()
pyarrow.parquet.write_table(pyarrow.table({"text": ["hello"]}), out)
ROWS = out.getvalue()
CARD = b"---\nconfigs: [{config_name: default, data_files: [{split: train, path: train.parquet}]}]\n---\n"
SETS = {
    "shards": {"data/train-00000-of-00001.parquet": ROWS},
    "card": {"train.parquet": ROWS, "README.md": CARD},
    "plain": {"train.parquet": ROWS},
}


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        repo, call, name = re.fullmatch(r"(?:/api)?/datasets/acme/(\w+)(?:/(\w+)/[^/]+/?(.*))?", path).groups("")
        files, name = SETS[repo], urllib.parse.unquote(name)
        entries = [{"type": "file", "path": each, "size": len(data), "oid": hashlib.sha1(data).hexdigest()} for each, data in files.items()]
        if call in ("", "revision"):
            siblings = [{"rfilename": each["path"], "size": each["size"], "blobId": each["oid"]} for each in entries]
            self.answer(200, json.dumps({"id": f"acme/{repo}", "sha": COMMIT, "siblings": siblings}).encode())
        elif call == "tree" and name in ("", *map(os.path.dirname, files)):
            entries += [{"type": "directory", "path": each, "oid": COMMIT} for each in map(os.path.dirname, files) if each and not name]
            listed = [each for each in entries if "recursive=true" in query.lower() or os.path.dirname(each["path"]) == name]
            self.answer(200, json.dumps(listed).encode())
        elif call == "resolve" and name in files:
            first, _, last = self.headers.get("Range", "bytes=0-")[6:].partition("-")
            self.answer(206 if "Range" in self.headers else 200, files[name][int(first) : int(last) + 1 if last else None])
        else:
            self.answer(404, b"")

    do_HEAD = do_GET

    def answer(self, status, body):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header(*(("X-Error-Code", "EntryNotFound") if status == 404 else ("ETag", hashlib.sha1(body).hexdigest())))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"  # the clients read it when they are imported

import datasets, faceberg

catalog = faceberg.catalog(os.path.abspath("catalog"))
catalog.init()


def add(name):
    repo = f"acme/{name}"
    assert list(datasets.load_dataset(repo, split="train")) == [{"text": "hello"}]
    (split,) = datasets.load_dataset_builder(repo).config.data_files
    assert split == "train"
    try:
        table = catalog.add_dataset(f"acme.{name}", repo)
    except AttributeError as error:
        return f"{type(split).__name__}, {error}"
    assert table.scan().to_arrow().to_pylist() == [{"split": "train", "text": "hello"}]
    return f"{type(split).__name__}, added"


print("; ".join(f"{name}: {add(name)}" for name in SETS))
PYTHON
export HOME="$dir" TMPDIR="$dir" HF_HOME="$dir/hf" HF_UPDATE_DOWNLOAD_COUNTS=0
seen=$(venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "shards: str, added; card: str, added; plain: NamedSplit, 'NamedSplit' object has no attribute 'encode'" ]]
