#!/usr/bin/env bash
# multi-storage-client 1.7.0: download_file() from a hub deletes another local file, the one beside the target with the remote name.
#
# Its provider for Hugging Face lets huggingface_hub write into the target's directory, under the name that the file has in the
# repository, and renames the result. Models name their files alike, so the second model that goes into a directory under a name of
# its own takes the first one's file away. No error is raised. The provider for local files keeps both, and so does an open file
# as the target. Here each of two models has a model.safetensors, and the second is saved as draft.safetensors.
#
# Seen: local files: draft=small model=large; hub: draft=small; hub, into open files: draft=small model=large
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.14 python3.14 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile multi-storage-client==1.7.0 huggingface_hub==2.9.0

cat >check.py <<'PYTHON'
import hashlib, http.server, json, os, pathlib, threading

NAME = "model.safetensors"
TARGETS = {"large": NAME, "small": "draft.safetensors"}


class Hub(http.server.BaseHTTPRequestHandler):
    """The only file of acme/large holds "large", and that of acme/small "small"."""

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = content = b"large" if "/acme/large/" in self.path else b"small"
        oid = hashlib.sha1(b"blob 5\0" + content).hexdigest()
        if "/paths-info/" in self.path:
            body = json.dumps([{"type": "file", "path": NAME, "size": len(content), "oid": oid}]).encode()
        elif "/resolve/" not in self.path:
            return self.send_error(404)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", f'"{oid}"')
        self.send_header("X-Repo-Commit", hashlib.sha1(content).hexdigest())
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_POST = do_GET

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"
from multistorageclient import StorageClient, StorageClientConfig


def on_disk(model):
    os.mkdir(model)
    pathlib.Path(model, NAME).write_text(model)
    return {"type": "file", "options": {"base_path": os.path.abspath(model)}}


def at_hub(model):
    return {"type": "huggingface", "options": {"repository_id": f"acme/{model}", "repo_type": "model", "base_path": ""}}


def download_both(case, provider, *, opens=False):
    directory = pathlib.Path(case).absolute()
    directory.mkdir()
    for model, target in TARGETS.items():
        config = StorageClientConfig.from_dict({"profiles": {model: {"storage_provider": provider(model)}}}, model)
        if opens:
            with open(directory / target, "wb") as file:
                StorageClient(config).download_file(NAME, file)
        else:
            StorageClient(config).download_file(NAME, str(directory / target))
    return f"{case}: " + " ".join(f"{each.stem}={each.read_text()}" for each in sorted(directory.glob("*.safetensors")))


print(download_both("local files", on_disk), download_both("hub", at_hub), download_both("hub, into open files", at_hub, opens=True), sep="; ")
PYTHON
export HOME="$dir" TMPDIR="$dir" HF_HOME="$dir/hf"
seen=$(venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "local files: draft=small model=large; hub: draft=small; hub, into open files: draft=small model=large" ]]
