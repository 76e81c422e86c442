#!/usr/bin/env bash
# pyspark_huggingface 2.1.0 with datasets 5.2.0: it tells the schema of a WebDataset, but cannot read its rows as a stream.
#
# Streaming is its default. It has one path for formats that datasets reads as Arrow tables, such as JSON Lines, and one for those
# that datasets reads row by row. The second takes each row for a pair of a key and a row, and so unpacks the names of its columns.
# Here a local hub has the same two texts as JSON Lines and as a WebDataset. Spark needs Java 17.
#
# Seen: jsonl: ['a', 'b']; tar, not streamed: ['a', 'b']; tar: has txt, ValueError: too many values to unpack
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check pyspark==4.3.0 pyspark-huggingface==2.1.0 datasets==5.2.0 huggingface_hub==2.9.0

printf '{"txt": "%s"}\n' a b >train.jsonl
printf a >1.txt
printf b >2.txt
tar --create --file train.tar 1.txt 2.txt
cat >check.py <<'PYTHON'
import http.server, json, os, pathlib, re, threading

COMMIT = "1" * 40


class Hub(http.server.BaseHTTPRequestHandler):
    """The data set acme/FORMAT has one file, train.FORMAT."""

    def do_GET(self):
        found = re.fullmatch(r"(/api)?/datasets/acme/(jsonl|tar)(.*)", self.path.partition("?")[0])
        if not found:
            return self.answer(404)
        is_api, kind, rest = found.groups()
        name = f"train.{kind}"
        data = pathlib.Path(name).read_bytes()
        if is_api and re.fullmatch(r"|/revision/\w+", rest):
            about = {"id": f"acme/{kind}", "sha": COMMIT, "siblings": [{"rfilename": name}]}
            return self.answer(200, json.dumps(about).encode())
        if is_api and re.fullmatch(r"/tree/\w+", rest):
            return self.answer(200, json.dumps([{"type": "file", "path": name, "size": len(data), "oid": COMMIT}]).encode())
        if not rest.endswith(name):
            return self.answer(404)
        first, _, last = self.headers.get("Range", "bytes=0-")[6:].partition("-")
        self.answer(206 if "Range" in self.headers else 200, data[int(first) : int(last) + 1 if last else None])

    do_HEAD = do_GET

    def answer(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header(*(("X-Error-Code", "EntryNotFound") if status == 404 else ("ETag", f'"{COMMIT}"')))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ.update(HF_ENDPOINT=f"http://127.0.0.1:{server.server_port}", HF_HOME=os.path.abspath("hf"), HF_UPDATE_DOWNLOAD_COUNTS="0")

from pyspark.errors import PythonException
from pyspark.sql import SparkSession

import pyspark_huggingface

spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false").getOrCreate()


def texts(name, **options):
    frame = spark.read.format("huggingface").options(**options).load(name)
    try:
        return [row.txt for row in frame.collect()]
    except PythonException as error:
        return f"has {frame.columns[0]}, {re.search(r'ValueError: [a-z ]+[a-z]', str(error))[0]}"


print(f"jsonl: {texts('acme/jsonl')}; tar, not streamed: {texts('acme/tar', streaming='false')}; tar: {texts('acme/tar')}")
PYTHON
export PATH="$dir/venv/bin:$PATH" SPARK_LOCAL_IP=127.0.0.1 SPARK_LOCAL_DIRS="$dir"
seen=$(python check.py 2>log | tail -n 1) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "jsonl: ['a', 'b']; tar, not streamed: ['a', 'b']; tar: has txt, ValueError: too many values to unpack" ]]
