#!/usr/bin/env bash
# oras 1.2.3: "oras cp --recursive" fails for an index that lists an image and a referrer of that image.
#
# BuildKit 0.35.1 writes provenance so by default: the attestation is in the index, and its subject is the image. oras copies both,
# but not the index, and then cannot tag it. It works without --recursive, or without the subject. oras 1.3.6 copies BuildKit's layout.
#
# Seen: with subject: plain copied, recursive not found; without: plain copied, recursive copied
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge oras=1.2.3 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

python3 - <<'PYTHON'
import hashlib, json, pathlib

TYPE = "application/vnd.oci."
for name in "with", "without":
    blobs = pathlib.Path(name, "blobs", "sha256")
    blobs.mkdir(parents=True)

    def add(kind, document):
        data = json.dumps(document).encode()
        hashed = hashlib.sha256(data).hexdigest()
        (blobs / hashed).write_bytes(data)
        return {"mediaType": TYPE + kind, "digest": f"sha256:{hashed}", "size": len(data)}

    def add_manifest(kind, **fields):
        return add(kind, {"schemaVersion": 2, "mediaType": TYPE + kind, **fields})

    empty = add("empty.v1+json", {})
    config = add("image.config.v1+json", {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []}})
    image = add_manifest("image.manifest.v1+json", config=config, layers=[])
    subject = {"subject": image} if name == "with" else {}
    attestation = add_manifest("image.manifest.v1+json", artifactType="application/example", config=empty, layers=[empty], **subject)
    index = add_manifest("image.index.v1+json", manifests=[image, attestation])
    tagged = {**index, "annotations": {"org.opencontainers.image.ref.name": "1"}}
    pathlib.Path(name, "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [tagged]}))
    pathlib.Path(name, "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
PYTHON

copy() {
    if oras cp --from-oci-layout --to-oci-layout "$@" "$(mktemp -d -p .):1" >log 2>&1; then echo copied; else grep --only-matching 'not found' log; fi
}
outcome() { echo "plain $(copy "$1:1"), recursive $(copy --recursive "$1:1")"; }
seen="with subject: $(outcome with); without: $(outcome without)"
echo "$seen"
[[ $seen == "with subject: plain copied, recursive not found; without: plain copied, recursive copied" ]]
