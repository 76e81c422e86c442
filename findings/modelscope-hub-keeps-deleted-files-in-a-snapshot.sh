#!/usr/bin/env bash
# modelscope-hub 0.7.3 with datasets 5.3.0: the cached snapshot of a branch keeps the files that later commits have deleted.
#
# Its cache has a directory "snapshots", as Hugging Face's has, but with one entry for a branch, not one for each commit.
# download_repo() adds and replaces files there, and removes none. So the path that it returns has a state that no commit had.
# Here a data set on a local hub goes from one shard to two. Their names differ, so datasets reads both the old rows and the new.
#
# Seen: first commit: old-a old-b; second commit: new-a new-b old-a old-b; second commit in an empty cache: new-a new-b
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile modelscope-hub==0.7.3 datasets==5.3.0

cat >check.py <<'PYTHON'
import hashlib, http.server, io, json, threading, urllib.parse

import datasets, modelscope_hub, pyarrow.parquet

files = {}


def commit(*shards):
    """Replaces the files of the branch. The shards are named as push_to_hub() of datasets names them."""
    files.clear()
    for number, texts in enumerate(shards):
        out = io.BytesIO()
        pyarrow.parquet.write_table(pyarrow.table({"text": texts}), out)
        files[f"data/train-{number:05}-of-{len(shards):05}.parquet"] = out.getvalue()


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        match path:
            case "/api/v1/datasets/team/set/repo/tree":
                entries = [
                    {"Type": "blob", "Path": name, "Size": len(data), "Sha256": hashlib.sha256(data).hexdigest()}
                    for name, data in files.items()
                ]
                body = json.dumps({"Code": 200, "Data": {"Files": entries}, "TotalCount": len(entries)}).encode()
            case "/api/v1/datasets/team/set/repo":
                body = files[dict(urllib.parse.parse_qsl(query))["FilePath"]]
            case _:
                return self.send_error(404)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()


def rows(cache):
    api = modelscope_hub.HubApi(endpoint=f"http://127.0.0.1:{server.server_port}")
    snapshot = api.download_repo("team/set", "dataset", cache_dir=cache)
    return " ".join(sorted(row["text"] for row in datasets.load_dataset(str(snapshot), split="train", streaming=True)))


commit(["old-a", "old-b"])
seen = {"first commit": rows("cache")}
commit(["new-a"], ["new-b"])
seen |= {"second commit": rows("cache"), "second commit in an empty cache": rows("empty")}
print("; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
seen=$(HOME="$dir" HF_HOME="$dir/hf" HF_HUB_OFFLINE=1 venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "first commit: old-a old-b; second commit: new-a new-b old-a old-b; second commit in an empty cache: new-a new-b" ]]
