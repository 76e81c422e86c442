#!/usr/bin/env bash
# ollama 0.40.4: `ollama pull` asks its proxy where a layer is, and then gets the bytes without the proxy.
#
# Its FAQ says that the proxy variables cover pulls. The ranges of a layer have an HTTP client of their own, which reads none of them.
# So a caching proxy sees no bytes, and a host that has only a proxy cannot pull. Release 0.24.0 sends the ranges to the proxy.
# Here one local server is the registry and the proxy. It tells the two apart by the form of a request's target (RFC 9112 section 3.2).
# The registry is called 0.0.0.0, because Go uses no proxy for a loopback address. The build needs Go and gcc, and takes minutes.
#
# Seen: manifest: proxy; layer: proxy; range of the layer: direct
set -euo pipefail
dir=$(mktemp -d)
trap 'chmod -R u+w "$dir"; rm -rf "$dir"' EXIT
cd "$dir"
GOBIN=$dir GOPATH=$dir/go GOFLAGS=-trimpath go install github.com/ollama/ollama@v0.40.4 2>build.log || { cat build.log; exit 1; }

cat >check.py <<'PYTHON'
import hashlib, http.server, json, os, socket, subprocess, threading, time

LAYER, CONFIG = b"weights" * 1000, b"{}"


def descriptor(content, media_type):
    return {"mediaType": media_type, "digest": f"sha256:{hashlib.sha256(content).hexdigest()}", "size": len(content)}


layer = descriptor(LAYER, "application/vnd.ollama.image.model")
config = descriptor(CONFIG, "application/vnd.docker.container.image.v1+json")
manifest = {"schemaVersion": 2, "mediaType": "application/vnd.docker.distribution.manifest.v2+json", "config": config, "layers": [layer]}
FILES = {"v1": ("manifest", json.dumps(manifest).encode()), layer["digest"]: ("layer", LAYER), config["digest"]: ("config", CONFIG)}
ways = {}


class Server(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name, body = FILES[self.path.rpartition("/")[2]]
        ways[f"range of the {name}" if "Range" in self.headers else name] = "direct" if self.path.startswith("/") else "proxy"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Location", self.path)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def do_CONNECT(self):
        self.send_error(403)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server)
threading.Thread(target=server.serve_forever, daemon=True).start()
with socket.create_server(("127.0.0.1", 0)) as free:
    address = f"127.0.0.1:{free.getsockname()[1]}"
proxy = f"http://127.0.0.1:{server.server_port}"
environment = {"HOME": os.getcwd(), "OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1", "HTTP_PROXY": proxy, "HTTPS_PROXY": proxy}
daemon = subprocess.Popen(["./ollama", "serve"], env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
try:
    for _ in range(100):
        if subprocess.run(["./ollama", "list"], env=environment, capture_output=True).returncode == 0:
            break
        time.sleep(0.2)
    pull = ["./ollama", "pull", "--insecure", f"0.0.0.0:{server.server_port}/team/model:v1"]
    subprocess.run(pull, env=environment, capture_output=True, check=True, timeout=120)
finally:
    daemon.terminate()
print("; ".join(f"{name}: {ways[name]}" for name in ("manifest", "layer", "range of the layer")))
PYTHON
seen=$(python3 check.py)
echo "$seen"
[[ $seen == "manifest: proxy; layer: proxy; range of the layer: direct" ]]
