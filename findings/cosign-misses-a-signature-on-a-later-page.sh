#!/usr/bin/env bash
# cosign 3.0.4 and go-containerregistry 0.22.1: "cosign verify" refuses a signed image if the signature is not on the first page of referrers.
#
# The distribution-spec lets a registry split that list, with a Link header. The library's remote.Referrers(), which cosign calls, returns
# the first page and no error. Here the registry is olareg 0.3.0 with small pages. Both images have one signature and ten reports,
# attached in different order. oras is the control.
#
# Seen: signed first: oras 11, library 4, verified; signed last: oras 11, library 5, no signatures found
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge cosign=3.0.4 crane=0.21.6 oras=1.2.3 >/dev/null

cat >main.go <<'GO'
package main

import (
	"fmt"
	"log"
	"net/http"
	"os"

	"github.com/google/go-containerregistry/pkg/name"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/olareg/olareg"
	"github.com/olareg/olareg/config"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// The arguments are "serve ADDRESS" or "count IMAGE".
func main() {
	if os.Args[1] == "serve" {
		var settings config.Config
		settings.Storage.StoreType = config.StoreMem
		settings.API.Referrer.Limit = 1400 // bytes in a page
		log.Fatal(http.ListenAndServe(os.Args[2], must(olareg.New(settings))))
	}
	referrers := must(remote.Referrers(must(name.NewDigest(os.Args[2]))))
	fmt.Println(len(must(referrers.IndexManifest()).Manifests))
}
GO
{
    go mod init finding && go get github.com/olareg/olareg@v0.3.0 github.com/google/go-containerregistry@v0.22.1 &&
        CGO_ENABLED=0 go build -mod=mod -o pages .
} 2>build.log || { cat build.log; exit 1; }
export PATH="$dir/tools/bin:$PATH" HOME="$dir" COSIGN_PASSWORD=
export HTTPS_PROXY=http://127.0.0.1:9 # cosign would ask Sigstore's servers for keys that it does not need here

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
./pages serve "$address" &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
echo text >file
tar --create --file layer.tar file
cosign generate-key-pair 2>/dev/null
cosign signing-config create --out no-services.json

new_image() { crane append --oci-empty-base --new_layer layer.tar --new_tag "$address/$1:1" 2>/dev/null; }
sign() { cosign sign --yes --key cosign.key --signing-config no-services.json "$1" 2>/dev/null; }
report() { for number in {0..9}; do oras attach --plain-http --artifact-type "example/report$number" "$1" file >/dev/null; done; }
first=$(new_image first)
last=$(new_image last)
sign "$first"
report "$first"
report "$last"
sign "$last"

look() {
    local listed verdict=verified
    listed=$(oras discover --plain-http --format json "$1" | grep --count '"digest"')
    cosign verify --key cosign.pub --insecure-ignore-tlog "$1" >log 2>&1 || verdict=$(sed --quiet 's/^Error: //p' log)
    echo "oras $listed, library $(./pages count "$1"), $verdict"
}
seen="signed first: $(look "$first"); signed last: $(look "$last")"
echo "$seen"
[[ $seen == "signed first: oras 11, library 4, verified; signed last: oras 11, library 5, no signatures found" ]]
