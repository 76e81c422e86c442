#!/usr/bin/env bash
# cosign 3.0.4: in a registry without the referrers API, a search by the artifact type of a signature does not find it.
#
# There the client writes the list of referrers, and the distribution-spec has it copy the manifest's artifactType and annotations.
# cosign enters the media type of the empty config instead, and no annotations. "cosign verify" works, but oras filters by the list.
#
# Seen: manifest: application/vnd.dev.sigstore.bundle.v0.3+json; list: application/vnd.oci.empty.v1+json, 0 annotations; oras finds 0 of 1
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
cosign verify --key cosign.pub --insecure-ignore-tlog "$image" >log 2>&1 || { cat log; exit 1; }

field() { python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"; }
list=$(crane manifest "$address/app:sha256-${image##*:}")
entry() { field "it['manifests'][0].get('$1', '')" <<<"$list"; }
found() { oras discover --plain-http --format json "$@" "$image" | field 'len(it["manifests"] or ())'; }
type=$(crane manifest "$address/app@$(entry digest)" | field 'it["artifactType"]')
seen="manifest: $type; list: $(entry artifactType), $(field 'len(it["manifests"][0].get("annotations", ()))' <<<"$list") annotations"
seen+="; oras finds $(found --artifact-type "$type") of $(found)"
echo "$seen"
[[ $seen == "manifest: application/vnd.dev.sigstore.bundle.v0.3+json; list: application/vnd.oci.empty.v1+json, 0 annotations; oras finds 0 of 1" ]]
