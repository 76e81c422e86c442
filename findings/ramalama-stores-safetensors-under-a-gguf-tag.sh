#!/usr/bin/env bash
# ramalama 0.25.0: after one 503, `ramalama pull hf://ORG/NAME:Q4_K_M` stores the unquantized weights under that tag, and succeeds.
#
# It asks the hub's manifest for the tag's GGUF file. It takes any HTTP error there for "no GGUF", and downloads the repository's
# safetensors instead. Later pulls find the tag in the store, and do not ask the hub again. `ramalama rm` ends that.
# Here a local server is the hub. Its repository has both formats, and it refuses only the first request for the manifest.
#
# Seen: after a 503: model.safetensors; again: model.safetensors; after rm: model-Q4_K_M.gguf
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check ramalama==0.25.0

cat >check.py <<'PYTHON'
import hashlib, http.server, json, os, pathlib, struct, subprocess, threading

GGUF = "model-Q4_K_M.gguf"
FILES = {GGUF: b"GGUF" + struct.pack("<IQQ", 3, 0, 0), "model.safetensors": struct.pack("<Q", 2) + b"{}"}
HASHES = {name: hashlib.sha256(content).hexdigest() for name, content in FILES.items()}
refusals = [503]


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        match self.path.split("/")[1:]:
            case ["v2", "team", "model", "manifests", "Q4_K_M"] if refusals:
                self.answer(refusals.pop(), {})
            case ["v2", "team", "model", "manifests", "Q4_K_M"]:
                self.answer(200, {"ggufFile": {"rfilename": GGUF, "blobId": f"sha256:{HASHES[GGUF]}"}})
            case ["api", "models", "team", "model", "tree", "main"]:
                self.answer(200, [dict(type="file", path=name, lfs={"oid": HASHES[name]}) for name in FILES])
            case ["team", "model", "resolve", "main", name] if name in FILES:
                self.answer(200, FILES[name])
            case _:
                self.answer(404, {})

    def answer(self, status, content):
        body = content if isinstance(content, bytes) else json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def ramalama(command):
    argv = ["venv/bin/ramalama", "--nocontainer", "--quiet", "--store", "store", command, "hf://team/model:Q4_K_M"]
    subprocess.run(argv, check=True)


def pull():
    ramalama("pull")
    (ref,) = pathlib.Path("store").rglob("refs/Q4_K_M.json")
    return " ".join(each["name"] for each in json.loads(ref.read_text())["files"] if each["type"] != "other")


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ.update(HF_ENDPOINT=f"http://127.0.0.1:{server.server_port}", HF_TOKEN="", HOME=os.getcwd())
first, second = pull(), pull()
ramalama("rm")
print(f"after a 503: {first}; again: {second}; after rm: {pull()}")
PYTHON
seen=$(venv/bin/python check.py)
echo "$seen"
[[ $seen == "after a 503: model.safetensors; again: model.safetensors; after rm: model-Q4_K_M.gguf" ]]
