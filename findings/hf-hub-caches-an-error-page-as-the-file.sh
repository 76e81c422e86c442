#!/usr/bin/env bash
# hf-hub 1.0.0 (Rust): if a file's HEAD succeeds and its GET fails, it caches the error's body as the file, and reports success.
#
# It checks only the status of the HEAD. The body is stored under the file's ETag, so later downloads return it too, after the hub
# has recovered. A download into a local directory reports the error. Here a local hub answers 503 for the bytes of one file.
# The first build takes some minutes.
#
# Seen: directory: error; cache: try later; cache after the outage: try later; empty cache after the outage: weights
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src

cat >Cargo.toml <<'TOML'
[package]
name = "download"
version = "0.0.0"
edition = "2024"

[dependencies]
hf-hub = { version = "=1.0.0", features = ["blocking"] }

[profile.dev]
debug = false
TOML

cat >src/main.rs <<'RUST'
fn main() {
    let directory = std::env::args().nth(1).map(std::path::PathBuf::from);
    let model = hf_hub::HFClientSync::new().unwrap().model("team", "model");
    match model.download_file().filename("model.bin").maybe_local_dir(directory).send() {
        Ok(path) => println!("{}", std::fs::read_to_string(path).unwrap()),
        Err(_) => println!("error"),
    }
}
RUST
cargo install --quiet --debug --path . --root .

cat >check.py <<'PYTHON'
import hashlib, http.server, os, subprocess, threading

WEIGHTS = b"weights"
is_down = True


class Hub(http.server.BaseHTTPRequestHandler):
    def do_HEAD(self):
        self.send_response(200)
        self.send_header("Content-Length", str(len(WEIGHTS)))
        self.send_header("ETag", f'"{hashlib.sha256(WEIGHTS).hexdigest()}"')
        self.send_header("X-Repo-Commit", "1" * 40)
        self.end_headers()

    def do_GET(self):
        body = b"try later" if is_down else WEIGHTS
        self.send_response(503 if is_down else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()


def download(home, *directory):
    environment = {"HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "HF_HOME": os.path.abspath(home)}
    return subprocess.check_output(["bin/download", *directory], env=environment, text=True).strip()


seen = {"directory": download("first", "files"), "cache": download("first")}
is_down = False
seen |= {"cache after the outage": download("first"), "empty cache after the outage": download("second")}
print("; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
seen=$(python3 check.py)
echo "$seen"
[[ $seen == "directory: error; cache: try later; cache after the outage: try later; empty cache after the outage: weights" ]]
