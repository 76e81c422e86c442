#!/usr/bin/env bash
# cosign 3.0.4: after "cosign copy" to a registry without the referrers API, "cosign sign" fails for the copy.
#
# The command gives the image a second tag, sha256-DIGEST. In such a registry the distribution-spec keeps that tag for the list of
# the image's referrers, which is where cosign 3 enters a signature. It finds an image there instead of an index, and gives up.
# A copy by crane is the control. cosign 3.1.7, which was not run, marks the command as deprecated in its source.
#
# Seen: crane: tags 1, signed; cosign: tags 1 sha256-DIGEST, fallback tag manifest is not an OCI image index
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge cosign=3.0.4 crane=0.21.6 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir" COSIGN_PASSWORD=
export HTTPS_PROXY=http://127.0.0.1:9 # cosign would ask Sigstore's servers for keys that it does not need here

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
echo text >file
tar --create --file layer.tar file
image=$(crane append --oci-empty-base --new_layer layer.tar --new_tag "$address/source:1" 2>/dev/null)
hash=${image##*:}
cosign generate-key-pair 2>/dev/null
cosign signing-config create --out no-services.json

copy_and_sign() {
    local tool=$1 copy=$address/by-$1 tags result=signed
    "$tool" copy "$address/source:1" "$copy:1" >log 2>&1 || { cat log >&2; exit 1; }
    tags=$(crane ls "$copy" | xargs)
    cosign sign --yes --key cosign.key --signing-config no-services.json "$copy@sha256:$hash" >log 2>&1 ||
        result=$(grep --only-matching --max-count 1 'fallback tag [^:]*' log)
    echo "$tool: tags ${tags/$hash/DIGEST}, $result"
}
seen="$(copy_and_sign crane); $(copy_and_sign cosign)"
echo "$seen"
[[ $seen == "crane: tags 1, signed; cosign: tags 1 sha256-DIGEST, fallback tag manifest is not an OCI image index" ]]
