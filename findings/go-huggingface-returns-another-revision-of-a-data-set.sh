#!/usr/bin/env bash
# go-huggingface 0.4.41: a data set WithRevision(COMMIT) returns the files of whichever revision was downloaded first.
#
# Its package datasets caches the list of Parquet files, and the files, without the commit. Its package hub keeps commits apart.
# Here a local server is the hub, with two commits. As the HTTPS proxy it refuses datasets-server, so the client lists the repository.
#
# Seen: old commit: old; new commit: old; new commit by hub.Repo: new; new commit in an empty cache: new
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check pyarrow==27.0.0

cat >main.go <<'GO'
package main

import (
	"fmt"
	"os"

	"github.com/gomlx/go-huggingface/datasets"
)

func must[T any](value T, err error) T {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return value
}

// The arguments are the package, the commit and the cache. The last line of the output is the file's path.
func main() {
	set := datasets.New("team/set").WithRevision(os.Args[2]).WithCacheDir(os.Args[3])
	if os.Args[1] == "hub" {
		fmt.Println(must(set.Repo.DownloadFile("train.parquet")))
		return
	}
	fmt.Println(must(set.Download(must(set.ListFiles("default", "train"))...))[0])
}
GO
export GOTOOLCHAIN=go1.27.3
{
    go mod init finding && go get github.com/gomlx/go-huggingface@v0.4.41 && go build -mod=mod -o download .
} 2>build.log || { cat build.log; exit 1; }

cat >check.py <<'PYTHON'
import hashlib, http.server, io, json, subprocess, threading

import pyarrow.parquet

OLD, NEW = "1" * 40, "2" * 40


def parquet(value):
    out = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.table({"value": [value]}), out)
    return out.getvalue()


FILES = {OLD: parquet("old"), NEW: parquet("new")}


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        match self.path.partition("?")[0].split("/")[1:]:
            case ["api", "datasets", "team", "set", "revision", commit]:
                siblings = [{"rfilename": "train.parquet", "size": len(FILES[commit])}]
                self.answer(commit, json.dumps({"id": "team/set", "sha": commit, "siblings": siblings}).encode())
            case ["datasets", "team", "set", "resolve", commit, "train.parquet"]:
                self.answer(commit, FILES[commit])
            case _:
                self.send_error(404)

    do_HEAD = do_CONNECT = do_GET

    def answer(self, commit, body):
        self.send_response(200)
        self.send_header("X-Repo-Commit", commit)
        self.send_header("ETag", hashlib.sha256(body).hexdigest())
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{server.server_port}"


def read(*arguments):
    output = subprocess.check_output(["./download", *arguments], env={"HF_ENDPOINT": url, "HTTPS_PROXY": url, "HOME": "."}, text=True)
    return pyarrow.parquet.ParquetFile(output.splitlines()[-1]).read()["value"][0]


seen = {
    "old commit": read("datasets", OLD, "cache"),
    "new commit": read("datasets", NEW, "cache"),
    "new commit by hub.Repo": read("hub", NEW, "cache"),
    "new commit in an empty cache": read("datasets", NEW, "empty"),
}
print("; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
seen=$(venv/bin/python check.py)
echo "$seen"
[[ $seen == "old commit: old; new commit: old; new commit by hub.Repo: new; new commit in an empty cache: new" ]]
