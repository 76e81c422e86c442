#!/usr/bin/env bash
# cosign 3.0.4: "cosign save" writes a signature's manifest into the OCI layout, but not into its index.json, so other tools lose it.
#
# cosign 3 signs with a referrer by default. In the saved layout that manifest is a blob that nothing names, which the image-spec lets any
# tool delete. "cosign load" finds it by reading all blobs. oras sees no referrer there, so "oras cp --recursive" copies the image unsigned,
# and no command says a word. Signatures in the older form (a .sig tag) are listed in index.json.
#
# Seen: in the registry 1, among the blobs 1, in index.json 0, for oras 0
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge cosign=3.0.4 crane=0.21.6 oras=1.2.3 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir" COSIGN_PASSWORD=
export HTTPS_PROXY=http://127.0.0.1:9 # cosign would ask Sigstore's servers for keys that it does not need here

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
echo text >file
tar --create --file layer.tar file
image=$(crane append --oci-empty-base --new_layer layer.tar --new_tag "$address/app:1" 2>/dev/null)

cosign generate-key-pair 2>/dev/null
cosign signing-config create --out no-services.json
cosign sign --yes --key cosign.key --signing-config no-services.json "$image" 2>/dev/null
cosign save --dir saved "$image"

count() { python3 -c 'import json, sys; print(len(json.load(sys.stdin)["manifests"]))'; }
seen="in the registry $(oras discover --plain-http --format json "$image" | count)"
seen+=", among the blobs $(grep --files-with-matches '"subject"' saved/blobs/sha256/* | wc -l)"
seen+=", in index.json $(($(count <saved/index.json) - 1))"
seen+=", for oras $(oras discover --oci-layout --format json "saved@${image#*@}" | count)"
echo "$seen"
[[ $seen == "in the registry 1, among the blobs 1, in index.json 0, for oras 0" ]]
