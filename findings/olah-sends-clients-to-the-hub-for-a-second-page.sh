#!/usr/bin/env bash
# olah 0.5.6 with huggingface_hub 2.10.0: this mirror sends its clients to the hub itself for the second page of a list of files, even in offline mode.
#
# A hub names the next page of a long list by a whole URL in the header Link. olah passes that header on as it is, and caches it.
# So a client needs a way to the hub of its own. Without one, a repository of several pages cannot be downloaded, though olah has
# all its files. Here a local hub has two repositories with the same two files: one lists them on one page, the other on two.
#
# Seen: online: short a b, long a b; offline: short a b, long ConnectError at the hub
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile olah==0.5.6 huggingface_hub==2.10.0

cat >check.py <<'PYTHON'
import contextlib, hashlib, http.server, json, os, pathlib, socket, subprocess, threading, time, urllib.parse

import huggingface_hub

COMMIT = "1" * 40
IDS = {name: hashlib.sha1(b"blob 1\0" + name.encode()).hexdigest() for name in "ab"}  # each file has its name as its content
ENTRIES = [{"type": "file", "path": name, "size": 1, "oid": oid} for name, oid in IDS.items()]


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        if "/resolve/" in path:
            self.answer(path[-1].encode(), ETag=f'"{IDS[path[-1]]}"')
        elif "/paths-info/" in path:
            wanted = urllib.parse.parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())["paths"]
            self.answer([each for each in ENTRIES if each["path"] in wanted])
        elif "/tree/" not in path:
            self.answer({"id": "/".join(path.split("/")[3:5]), "sha": COMMIT, "siblings": [{"rfilename": name} for name in IDS]})
        elif "/short/" in path:
            self.answer(ENTRIES)
        elif "cursor=" in query:
            self.answer(ENTRIES[1:])
        else:
            self.answer(ENTRIES[:1], Link=f'<http://{HUB}{path}?{query}&cursor=2>; rel="next"')

    do_HEAD = do_POST = do_GET

    def answer(self, content, **headers):
        body = content if isinstance(content, bytes) else json.dumps(content).encode()
        self.send_response(200)
        for each in {"Content-Length": len(body), "X-Repo-Commit": COMMIT, **headers}.items():
            self.send_header(*each)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def olah(mode):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    pathlib.Path("olah.toml").write_text(f"""
        [basic]
        host = "127.0.0.1"
        port = {port}
        repos-path = "repos"
        hf-scheme = "http"
        hf-netloc = "{HUB}"
        hf-lfs-netloc = "{HUB}"
        mirror-scheme = "http"
        mirror-netloc = "127.0.0.1:{port}"
        mirror-lfs-netloc = "127.0.0.1:{port}"
        [accessibility]
        offline = {json.dumps(mode == "offline")}
    """)
    with subprocess.Popen(["venv/bin/olah-cli", "--config", "olah.toml"], stdout=2) as process:
        try:
            for _ in range(300):
                with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.2)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


def download(name, endpoint, cache):
    try:
        snapshot = huggingface_hub.snapshot_download(f"acme/{name}", endpoint=endpoint, cache_dir=cache)
    except huggingface_hub.errors.LocalEntryNotFoundError as error:
        cause = error.__cause__
        return f"{type(cause).__name__} at {'the hub' if cause.request.url.port == server.server_port else 'olah'}"
    return " ".join(sorted(os.listdir(snapshot)))


def downloads(mode):
    with olah(mode) as endpoint:
        return f"{mode}: " + ", ".join(f"{name} {download(name, endpoint, mode)}" for name in ("short", "long"))


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
HUB = f"127.0.0.1:{server.server_port}"
threading.Thread(target=server.serve_forever, daemon=True).start()
online = downloads("online")
server.shutdown()
server.server_close()
print(f"{online}; {downloads('offline')}")
PYTHON
seen=$(env --ignore-environment PATH="$PATH" HOME="$dir" HF_HUB_DISABLE_TELEMETRY=1 venv/bin/python check.py 2>log) || { tail -n 30 log; exit 1; }
echo "$seen"
[[ $seen == "online: short a b, long a b; offline: short a b, long ConnectError at the hub" ]]
