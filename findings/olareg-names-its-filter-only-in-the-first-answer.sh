#!/usr/bin/env bash
# olareg 0.2.2: only the first answer to a filtered request for referrers has the header OCI-Filters-Applied.
#
# The distribution-spec requires the header whenever the filter was applied. A repeated request is answered from a cache, with the filtered
# list but without the header. So a test of a proxy that compares its headers with the registry's fails. olareg 0.3.0 sends it each time.
#
# Seen: 0.2.2: sbom with header, sbom without; 0.3.0: sbom with header, sbom with header
set -euo pipefail
dir=$(mktemp -d)
registries=()
trap 'kill "${registries[@]}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge oras=1.2.3 >/dev/null
oras() { HOME="$dir" tools/bin/oras "$@" --plain-http; }
echo content >file

ask() {
    local types header=without
    types=$(curl --silent --fail --dump-header headers "$1" | grep --only-matching --perl-regexp '(?<="example/)\w+' | xargs)
    if grep --quiet --ignore-case '^OCI-Filters-Applied: artifactType' headers; then header="with header"; fi
    echo "$types $header"
}
seen=
for version in 0.2.2 0.3.0; do
    GOBIN="$dir/$version" CGO_ENABLED=0 go install "github.com/olareg/olareg/cmd/olareg@v$version" 2>build.log || { cat build.log; exit 1; }
    address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
    "$version/olareg" serve --addr 127.0.0.1 --port "${address#*:}" --store-type mem >/dev/null 2>&1 &
    registries+=($!)
    curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
    oras push "$address/app:1" file >/dev/null
    for type in sbom scan; do oras attach --artifact-type "example/$type" "$address/app:1" file >/dev/null; done
    url="http://$address/v2/app/referrers/$(oras resolve "$address/app:1")?artifactType=example/sbom"
    seen+="${seen:+; }$version: $(ask "$url"), $(ask "$url")"
done
echo "$seen"
[[ $seen == "0.2.2: sbom with header, sbom without; 0.3.0: sbom with header, sbom with header" ]]
