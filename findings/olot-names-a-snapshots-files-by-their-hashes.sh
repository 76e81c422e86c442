#!/usr/bin/env bash
# olot 1.2.1 with huggingface_hub 2.9.0: the files of a downloaded snapshot get their hashes as names in the image.
#
# A snapshot in the hub's cache consists of links to blobs. olot resolves each path before it takes the name, and reports success.
# So a model server finds no config.json in /models. A download with --local-dir keeps the names. Here a local server is the hub.
#
# Seen: local directory: models/config.json; snapshot: models/9e26dfeeb6e641a33dae4961196235bdb965b21b
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 >/dev/null
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check olot==1.2.1 huggingface_hub==2.9.0
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

cat >download.py <<'PYTHON'
import hashlib, http.server, threading

from huggingface_hub import hf_hub_download


class Hub(http.server.BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.send_response(200)
        self.send_header("X-Repo-Commit", "1" * 40)
        self.send_header("ETag", hashlib.sha1(b"blob 2\0{}").hexdigest())
        self.send_header("Content-Length", "2")
        self.end_headers()

    def do_GET(self):
        self.do_HEAD()
        self.wfile.write(b"{}")

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
for directory in ("local", None):
    hf_hub_download("team/model", "config.json", endpoint=f"http://127.0.0.1:{server.server_port}", cache_dir="cache", local_dir=directory)
PYTHON
HF_HUB_DISABLE_PROGRESS_BARS=1 HF_HUB_DISABLE_TELEMETRY=1 venv/bin/python download.py

echo base >file
tar --create --file layer.tar file
crane append --oci-empty-base --new_layer layer.tar --new_tag registry.example/base:1 --output base.tar 2>/dev/null
name_in_image() {
    skopeo copy --quiet --insecure-policy --tmpdir "$dir" docker-archive:base.tar "oci:$1:1"
    venv/bin/olot "$1" "$2" 2>olot.log || { cat olot.log && return; }
    skopeo copy --quiet --insecure-policy --tmpdir "$dir" "oci:$1:1" "docker-archive:$1.tar"
    crane export - - <"$1.tar" | tar --list | grep models/
}
seen="local directory: $(name_in_image first local/config.json)"
seen+="; snapshot: $(name_in_image second cache/models--team--model/snapshots/*/config.json)"
echo "$seen"
[[ $seen == "local directory: models/config.json; snapshot: models/9e26dfeeb6e641a33dae4961196235bdb965b21b" ]]
