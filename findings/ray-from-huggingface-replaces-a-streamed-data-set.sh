#!/usr/bin/env bash
# Ray 2.61.0 with datasets 5.2.0: from_huggingface() replaces a streamed data set with the public hub's one of the same name.
#
# It asks the hub for the Parquet files of a data set with that name, and reads those instead. It checks that they are the same
# data only if the data set is not streamed. So filter() is lost without a warning, and a local folder gives the hub's rows.
# Here a local HTTPS proxy plays the hub. It has a data set "reviews" with one row; the local folder "reviews" has two others.
#
# Seen: datasets: ['kept']; ray, loaded: ['kept']; ray, streamed: ['of the hub']
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.14 python3.14 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check 'ray[data]==2.61.0' datasets==5.2.0 aiohttp==3.14.5 trustme==1.2.1

mkdir reviews
printf 'text\nkept\ndropped\n' >reviews/train.csv
cat >check.py <<'PYTHON'
import http.server, io, json, os, ssl, threading

import pyarrow, pyarrow.parquet, trustme

parquet = io.BytesIO()
pyarrow.parquet.write_table(pyarrow.table({"text": ["of the hub"]}), parquet)
ca, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
ca.cert_pem.write_to_path("ca.pem")


class Hub(http.server.BaseHTTPRequestHandler):
    def do_CONNECT(self):
        ca.issue_cert(self.path.partition(":")[0]).configure_cert(tls)
        self.send_response(200)
        self.end_headers()
        try:
            with tls.wrap_socket(self.connection, server_side=True) as inner:
                Hub(inner, self.client_address, self.server)
        except OSError:
            pass

    def do_GET(self):
        if self.path == "/api/datasets/reviews/parquet/default/train":
            body = json.dumps([f"{url}/0.parquet"]).encode()
        elif self.path == "/0.parquet":
            body = parquet.getvalue()
        else:
            return self.send_error(404)
        first, _, last = self.headers.get("Range", "bytes=0-")[6:].partition("-")
        body = body[int(first) : int(last) + 1 if last else None]
        self.send_response(206 if "Range" in self.headers else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{server.server_port}"
os.environ.update(https_proxy=url, no_proxy="127.0.0.1", REQUESTS_CA_BUNDLE="ca.pem", HF_HOME=os.path.abspath("hf"), RAY_USAGE_STATS_ENABLED="0")

import datasets, ray

ray.init(num_cpus=2, include_dashboard=False, object_store_memory=100 << 20, log_to_driver=False)
loaded, streamed = (
    datasets.load_dataset(os.path.abspath("reviews"), split="train", streaming=streaming).filter(lambda row: row["text"] == "kept")
    for streaming in (False, True)
)
rows = {
    "datasets": list(streamed),
    "ray, loaded": ray.data.from_huggingface(loaded).take_all(),
    "ray, streamed": ray.data.from_huggingface(streamed).take_all(),
}
print("; ".join(f"{name}: {[row['text'] for row in found]}" for name, found in rows.items()))
PYTHON
seen=$(RAY_TMPDIR=$dir venv/bin/python check.py | tail -n 1)
echo "$seen"
[[ $seen == "datasets: ['kept']; ray, loaded: ['kept']; ray, streamed: ['of the hub']" ]]
