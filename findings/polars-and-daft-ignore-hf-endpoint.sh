#!/usr/bin/env bash
# Polars 2.2.0 and Daft 0.7.26: their hf:// paths ignore HF_ENDPOINT, and go to the public hub.
#
# Both have a client of their own. So a mirror that serves huggingface_hub's hf:// paths gets no request from them, without a warning.
# Here one local server is the endpoint and the HTTPS proxy. It records the first request of each reader, and refuses it.
#
# Seen: huggingface_hub: endpoint; polars: CONNECT huggingface.co:443; daft: CONNECT huggingface.co:443
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.14 python3.14 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check polars==2.2.0 daft==0.7.26 huggingface_hub==2.8.0

cat >check.py <<'PYTHON'
import http.server, subprocess, sys, threading

PATH = "hf://datasets/team/set/data.parquet"
READERS = {
    "huggingface_hub": f"import huggingface_hub; huggingface_hub.HfFileSystem().open({PATH!r})",
    "polars": f"import polars; polars.read_parquet({PATH!r}, storage_options=dict(max_retries=0))",
    "daft": f"import daft; daft.read_parquet({PATH!r}, io_config=daft.io.IOConfig(http=daft.io.HTTPConfig(num_tries=1)))",
}
requests = []


class Recorder(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        requests.append(f"CONNECT {self.path}" if self.command == "CONNECT" else "endpoint")
        self.send_error(404)

    do_HEAD = do_POST = do_CONNECT = do_GET

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Recorder)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{server.server_port}"
environment = {"HF_ENDPOINT": url, "HTTPS_PROXY": url, "HOME": ".", "DO_NOT_TRACK": "1"}
seen = []
for name, program in READERS.items():
    requests.clear()
    subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True)
    seen.append(f"{name}: {requests[0]}")
print("; ".join(seen))
PYTHON
seen=$(venv/bin/python check.py)
echo "$seen"
[[ $seen == "huggingface_hub: endpoint; polars: CONNECT huggingface.co:443; daft: CONNECT huggingface.co:443" ]]
