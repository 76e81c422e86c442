#!/usr/bin/env bash
# oci-modelcar 1.3.0: a push to a tag that has another image fails and asks for --force, but it has moved the tag already.
#
# It compares the old digest with the new one only after it has pushed the manifest. So the same command succeeds the second time.
# Here a local hub has two models. Each push has a spool of its own, and no push has --force.
#
# Seen: first: succeeds, tag has first; second: asks for --force, tag has second; second: succeeds, tag has second
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile oci-modelcar==1.3.0 huggingface_hub==2.9.0
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 >/dev/null
export PATH="$dir/venv/bin:$dir/tools/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"

cat >check.py <<'PYTHON'
import hashlib, http.server, io, json, subprocess, sys, tarfile, tempfile, threading

REGISTRY = sys.argv[1]


class Hub(http.server.BaseHTTPRequestHandler):
    """Each model has one file, which holds the model's name."""

    def do_GET(self):
        match self.path.partition("?")[0].split("/")[1:]:
            case ["api", "models", "acme", name, "revision", _]:
                body = json.dumps({"id": f"acme/{name}", "sha": hashlib.sha1(name.encode()).hexdigest()})
            case ["api", "models", "acme", name, "tree", _]:
                lfs = {"oid": hashlib.sha256(name.encode()).hexdigest(), "size": len(name), "pointerSize": 126}
                body = json.dumps([{"type": "file", "path": "model.safetensors", "size": len(name), "oid": lfs["oid"][:40], "lfs": lfs}])
            case ["acme", name, "resolve", _, "model.safetensors"]:
                body = name
            case _:
                return self.send_error(404)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()


def push(name):
    source = ["--hf-endpoint", f"http://127.0.0.1:{server.server_port}", "--hf-repo", f"acme/{name}"]
    target = ["--registry", REGISTRY, "--target-repo", "model", "--target-tag", "1"]
    command = ["oci-modelcar", "push", *source, *target, "--spool-dir", tempfile.mkdtemp(dir=".")]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode == 0:
        return "succeeds"
    return "asks for --force" if "use --force to overwrite" in done.stdout else sys.exit(done.stdout)


def tagged():
    files = tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["crane", "export", f"{REGISTRY}/model:1", "-"])))
    return files.extractfile("models/model.safetensors").read().decode()


print("; ".join(f"{name}: {push(name)}, tag has {tagged()}" for name in ("first", "second", "second")))
PYTHON
seen=$(python3 check.py "$address")
echo "$seen"
[[ $seen == "first: succeeds, tag has first; second: asks for --force, tag has second; second: succeeds, tag has second" ]]
