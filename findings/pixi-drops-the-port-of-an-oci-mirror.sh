#!/usr/bin/env bash
# pixi 0.69.0: it drops the port of an oci:// mirror, and connects to port 443 of that host.
#
# A registry on port 5000 cannot be the mirror of a channel. An https:// mirror keeps its port. A proxy that refuses everything
# shows where pixi wants to connect.
#
# Seen: https: mirror.example:5000; oci: mirror.example:443
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge pixi=0.69.0 >/dev/null

python3 - <<'PYTHON' | tee seen
import http.server, pathlib, subprocess, threading

targets = set()


class Proxy(http.server.BaseHTTPRequestHandler):
    def do_CONNECT(self):
        targets.add(self.path)
        self.send_error(403)

    def log_message(self, *_):
        pass


proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy)
threading.Thread(target=proxy.serve_forever, daemon=True).start()
here = pathlib.Path.cwd()
env = {"HOME": str(here), "HTTPS_PROXY": f"http://127.0.0.1:{proxy.server_port}"}
channel = "https://channel.example/main"

seen = []
for scheme in "https", "oci":
    targets.clear()
    (here / scheme / ".pixi").mkdir(parents=True)
    (here / scheme / ".pixi/config.toml").write_text(f'[mirrors]\n"{channel}" = ["{scheme}://mirror.example:5000/main"]\n')
    (here / scheme / "pixi.toml").write_text(f'[workspace]\nchannels = ["{channel}"]\nplatforms = ["linux-64"]\n[dependencies]\nfoo = "*"\n')
    subprocess.run([here / "tools/bin/pixi", "lock"], cwd=scheme, env=env, capture_output=True, timeout=90)
    seen.append(f"{scheme}: {' '.join(sorted(each for each in targets if each.startswith('mirror.')))}")
print("; ".join(seen))
PYTHON
[[ $(<seen) == "https: mirror.example:5000; oci: mirror.example:443" ]]
