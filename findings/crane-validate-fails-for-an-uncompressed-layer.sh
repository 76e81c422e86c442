#!/usr/bin/env bash
# crane 0.21.6: "crane validate" fails for a valid image whose layer is a plain tar.
#
# Every implementation of the OCI image-spec must support application/vnd.oci.image.layer.v1.tar, and "docker save" has such layers.
# The validator reads each layer as gzip, whatever its media type says. "crane export" unpacks the same image without complaint.
#
# Seen: gzip: export file, validate PASS; plain: export file, validate gzip: invalid header
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
echo text >file
tar --create --file layer.tar file

python3 - <<'PYTHON'
import gzip, hashlib, json, pathlib

TYPE = "application/vnd.oci.image."
tar = pathlib.Path("layer.tar").read_bytes()
for name, suffix, layer in ("gzip", "+gzip", gzip.compress(tar)), ("plain", "", tar):
    blobs = pathlib.Path(name, "blobs", "sha256")
    blobs.mkdir(parents=True)

    def add(kind, data):
        data = data if isinstance(data, bytes) else json.dumps(data).encode()
        hashed = hashlib.sha256(data).hexdigest()
        (blobs / hashed).write_bytes(data)
        return {"mediaType": TYPE + kind, "digest": f"sha256:{hashed}", "size": len(data)}

    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(tar).hexdigest()}"]}
    config = add("config.v1+json", {"architecture": "amd64", "os": "linux", "rootfs": rootfs})
    image = {"schemaVersion": 2, "mediaType": TYPE + "manifest.v1+json", "config": config, "layers": [add(f"layer.v1.tar{suffix}", layer)]}
    pathlib.Path(name, "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [add("manifest.v1+json", image)]}))
    pathlib.Path(name, "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
PYTHON

outcome() {
    crane push "$1" "$address/app:$1" >/dev/null 2>&1
    local files validated
    files=$(crane export "$address/app:$1" - | tar --list)
    validated=$(crane validate --remote "$address/app:$1" 2>/dev/null | grep --only-matching 'PASS\|gzip: invalid header' || true)
    echo "$1: export $files, validate $validated"
}
seen="$(outcome gzip); $(outcome plain)"
echo "$seen"
[[ $seen == "gzip: export file, validate PASS; plain: export file, validate gzip: invalid header" ]]
