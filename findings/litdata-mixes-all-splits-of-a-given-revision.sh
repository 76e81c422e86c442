#!/usr/bin/env bash
# litdata 0.2.78: optimize_hf(split="train") also takes the rows of all other splits once it is given a revision, even "main".
#
# It tries one place after another, and takes the first with Parquet files. Without a revision it finds data/train-*.parquet, where
# push_to_hub() of datasets writes a split. With one it looks only for a directory "train", and then takes the whole repository.
# So a pinned commit puts the test rows into the training set, without a warning. Here a local hub has one row in each split.
#
# Seen: no revision: train; main: test train; commit: test train; datasets at the commit: train
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile litdata==0.2.78 torch==2.16.0 polars==2.2.0 \
    datasets==5.2.0 huggingface_hub==2.9.0

cat >hub.py <<'PYTHON'
import hashlib, http.server, io, json, re, subprocess, sys, threading, urllib.parse

import pyarrow.parquet

COMMIT = "1" * 40


def parquet(text):
    out = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.table({"text": [text]}), out)
    return out.getvalue()


FILES = {f"data/{split}-00000-of-00001.parquet": parquet(split) for split in ("test", "train")}
ENTRIES = [{"type": "file", "path": name, "size": len(data), "oid": hashlib.sha1(data).hexdigest()} for name, data in FILES.items()]


class Hub(http.server.BaseHTTPRequestHandler):
    """One data set with one commit. It has no branch refs/convert/parquet."""

    def do_GET(self):
        path, _, query = self.path.partition("?")
        found = re.fullmatch(r"(?:/api)?/datasets/acme/set(?:/(\w+)/([^/]+)/?(.*))?", path)
        if not found or found[2] not in (None, "main", COMMIT):
            return self.answer(404, error="RevisionNotFound")
        name = urllib.parse.unquote(found[3] or "")
        match found[1], name:
            case None | "revision", "":
                self.answer(200, json.dumps({"id": "acme/set", "sha": COMMIT, "siblings": [{"rfilename": each} for each in FILES]}).encode())
            case "tree", "":
                below = ENTRIES if "recursive=true" in query.lower() else []
                self.answer(200, json.dumps([{"type": "directory", "path": "data", "oid": COMMIT}, *below]).encode())
            case "tree", "data":
                self.answer(200, json.dumps(ENTRIES).encode())
            case "resolve", _ if name in FILES:
                first, _, last = self.headers.get("Range", "bytes=0-")[6:].partition("-")
                self.answer(206 if "Range" in self.headers else 200, FILES[name][int(first) : int(last) + 1 if last else None])
            case _:
                self.answer(404, error="EntryNotFound")

    do_HEAD = do_GET

    def answer(self, status, body=b"", error=None):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header(*(("X-Error-Code", error) if error else ("ETag", hashlib.sha1(body).hexdigest())))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
sys.exit(subprocess.call(["env", f"HF_ENDPOINT=http://127.0.0.1:{server.server_port}", *sys.argv[1:]]))
PYTHON

cat >check.py <<'PYTHON'
import litdata

COMMIT = "1" * 40


def texts(rows):
    return " ".join(sorted(row["text"] for row in rows))


def optimized(revision):
    output = f"optimized-{revision}"
    litdata.optimize_hf("acme/set", output, split="train", revision=revision, num_workers=1)
    return texts(litdata.StreamingDataset(output))


if __name__ == "__main__":
    import datasets

    seen = {
        "no revision": optimized(None),
        "main": optimized("main"),
        "commit": optimized(COMMIT),
        "datasets at the commit": texts(datasets.load_dataset("acme/set", split="train", revision=COMMIT)),
    }
    print("\n" + "; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
export HOME="$dir" TMPDIR="$dir" HF_HOME="$dir/hf" HF_UPDATE_DOWNLOAD_COUNTS=0
seen=$(venv/bin/python hub.py venv/bin/python check.py 2>log | tail -n 1) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "no revision: train; main: test train; commit: test train; datasets at the commit: train" ]]
