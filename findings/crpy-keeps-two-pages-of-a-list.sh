#!/usr/bin/env bash
# crpy 0.4.0: it fetches every page of a list of tags or repositories, but returns only the first two, without an error.
#
# Its documentation promises all pages. It follows each Link header by recursion, and keeps only the first page of what comes back.
# So a test with two pages passes. Here a local registry has pages of 100 names, and skopeo is the control.
#
# Seen: 150 tags: 150 in 2 requests; 450 tags: 200 in 5 requests; 450 repositories: 200 in 5 requests; skopeo: 450 in 5 requests
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile crpy==0.4.0
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge skopeo=1.22.0 >/dev/null

cat >check.py <<'PYTHON'
import asyncio, http.server, json, subprocess, threading, urllib.parse

from crpy import RegistryInfo

LISTS = {
    "/v2/app000/tags/list": ("tags", [f"build{number:03}" for number in range(150)]),
    "/v2/app001/tags/list": ("tags", [f"build{number:03}" for number in range(450)]),
    "/v2/_catalog": ("repositories", [f"app{number:03}" for number in range(450)]),
}
requests = []


class Registry(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        document = {}
        self.send_response(200)
        if path != "/v2/":
            requests.append(self.path)
            key, names = LISTS[path]
            rest = [name for name in names if name > dict(urllib.parse.parse_qsl(query)).get("last", "")]
            document = {key: rest[:100]} | ({"name": path.split("/")[2]} if key == "tags" else {})
            if rest[100:]:
                self.send_header("Link", f'<{path}?last={rest[99]}&n=100>; rel="next"')
        body = json.dumps(document).encode()
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Registry)
threading.Thread(target=server.serve_forever, daemon=True).start()
host = f"127.0.0.1:{server.server_port}"


def count(names):
    result = f"{len(names)} in {len(requests)} requests"
    requests.clear()
    return result


def client(repository):
    return RegistryInfo(host, repository, "latest", https=False)


skopeo = ["tools/bin/skopeo", "list-tags", "--tls-verify=false", f"docker://{host}/app001"]
seen = {
    "150 tags": count(asyncio.run(client("app000").list_tags())),
    "450 tags": count(asyncio.run(client("app001").list_tags())),
    "450 repositories": count(asyncio.run(client("").list_repositories())),
    "skopeo": count(json.loads(subprocess.check_output(skopeo))["Tags"]),
}
print("; ".join(f"{case}: {value}" for case, value in seen.items()))
PYTHON
seen=$(HOME="$dir" venv/bin/python check.py)
echo "$seen"
[[ $seen == "150 tags: 150 in 2 requests; 450 tags: 200 in 5 requests; 450 repositories: 200 in 5 requests; skopeo: 450 in 5 requests" ]]
