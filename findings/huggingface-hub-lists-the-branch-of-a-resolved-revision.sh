#!/usr/bin/env bash
# huggingface_hub 2.9.0: a revision from resolve_revision() pins downloads, but listings still follow the branch.
#
# The result is a str whose value is the branch's name. Only the functions that download look at its commit. So after a push,
# list_repo_files() names files that hf_hub_download() does not find with the same revision. Give them revision.resolved instead.
# Here a local server is the hub. Its branch gets a new file just after the client has resolved it.
#
# Seen: listed: new.txt old.txt; new.txt is missing; listed by .resolved: old.txt
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check huggingface_hub==2.9.0

cat >check.py <<'PYTHON'
import http.server, json, os, threading

OLD, NEW = "1" * 40, "2" * 40
FILES = {OLD: ["old.txt"], NEW: ["new.txt", "old.txt"]}
branches = {"main": OLD}


class Hub(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        match self.path.partition("?")[0].split("/")[1:]:
            case ["api", "models", "team", "model"]:
                self.answer(200, {"id": "team/model", "sha": branches["main"]})
            case ["api", "models", "team", "model", "tree", revision]:
                paths = FILES[branches.get(revision, revision)]
                self.answer(200, [dict(type="file", path=each, size=2, oid="3" * 40) for each in paths])
            case ["team", "model", "resolve", revision, path]:
                commit = branches.get(revision, revision)
                if path in FILES[commit]:
                    self.answer(200, {}, {"X-Repo-Commit": commit, "ETag": "3" * 40})
                else:
                    self.answer(404, {}, {"X-Repo-Commit": commit, "X-Error-Code": "EntryNotFound"})
            case _:
                self.answer(404, {})

    do_HEAD = do_GET

    def answer(self, status, document, headers={}):
        body = json.dumps(document).encode()
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ.update(HF_ENDPOINT=f"http://127.0.0.1:{server.server_port}", HF_HOME="home", HF_HUB_DISABLE_PROGRESS_BARS="1")
import huggingface_hub as hub

revision = hub.resolve_revision("team/model")
branches["main"] = NEW
listed = hub.list_repo_files("team/model", revision=revision)
seen = ["listed: " + " ".join(listed)]
for path in listed:
    try:
        hub.hf_hub_download("team/model", path, revision=revision)
    except hub.errors.EntryNotFoundError:
        seen.append(f"{path} is missing")
seen.append("listed by .resolved: " + " ".join(hub.list_repo_files("team/model", revision=revision.resolved)))
print("; ".join(seen))
PYTHON
seen=$(venv/bin/python check.py)
echo "$seen"
[[ $seen == "listed: new.txt old.txt; new.txt is missing; listed by .resolved: old.txt" ]]
