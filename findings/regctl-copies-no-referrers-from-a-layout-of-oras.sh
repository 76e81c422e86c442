#!/usr/bin/env bash
# regctl 0.12.1 with oras 1.2.3: "regctl image copy --referrers" copies no referrer out of an OCI layout that oras wrote, and succeeds.
#
# oras lists each referrer in index.json. regctl looks only for an index with the tag sha256-DIGEST, which it writes itself.
# "regctl artifact list" finds the referrer with --slow-referrers, but "image copy" has no such option. oras reads both kinds of layout.
#
# Seen: layout of oras: oras copies 1, regctl copies 0, lists 0, lists slowly 1; layout of regctl: oras copies 1, regctl copies 1, lists 1, lists slowly 1
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge oras=1.2.3 >/dev/null
for program in github.com/regclient/regclient/cmd/regctl@v0.12.1 github.com/olareg/olareg/cmd/olareg@v0.3.0; do
    GOBIN="$dir/tools/bin" CGO_ENABLED=0 go install "$program" 2>build.log || { cat build.log; exit 1; }
done
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
olareg serve --addr 127.0.0.1 --port "${address#*:}" --store-type mem >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }
run regctl registry set --tls disabled "$address"

echo content >file
run oras push --plain-http "$address/source:1" file
run oras attach --plain-http --artifact-type example/sbom "$address/source:1" file
run oras cp --recursive --from-plain-http --to-oci-layout "$address/source:1" oras:1
run regctl image copy --referrers "$address/source:1" ocidir://regctl:1

count() { regctl artifact list --format '{{len .Descriptors}}' "$@"; }
read_layout() {
    run oras cp --recursive --from-oci-layout --to-plain-http "$1:1" "$address/$1/by-oras:1"
    run regctl image copy --referrers "ocidir://$1:1" "$address/$1/by-regctl:1"
    echo -n "layout of $1: oras copies $(count "$address/$1/by-oras:1"), regctl copies $(count "$address/$1/by-regctl:1")"
    echo ", lists $(count "ocidir://$1:1"), lists slowly $(count --slow-referrers "ocidir://$1:1")"
}
seen="$(read_layout oras); $(read_layout regctl)"
echo "$seen"
expected="layout of oras: oras copies 1, regctl copies 0, lists 0, lists slowly 1"
[[ $seen == "$expected; layout of regctl: oras copies 1, regctl copies 1, lists 1, lists slowly 1" ]]
