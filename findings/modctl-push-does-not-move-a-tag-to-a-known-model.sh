#!/usr/bin/env bash
# modctl 0.2.3: "modctl push" does not move a tag to a model that the repository has already, and succeeds.
#
# So one cannot promote a release to "stable", or roll it back. If the registry has the manifest, modctl only asks whether the tag
# exists, not what it names. A new tag is made, and a tag does move to a model that the repository does not have yet.
#
# Seen: pushed 1 as stable: registry has 1; pushed 2 as stable: registry has 1; pushed 3 as stable: registry has 3
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
for program in github.com/modelpack/modctl@v0.2.3 github.com/olareg/olareg/cmd/olareg@v0.3.0; do
    GOBIN="$dir/bin" CGO_ENABLED=0 go install "$program" 2>build.log || { cat build.log; exit 1; }
done
export PATH="$dir/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
olareg serve --addr 127.0.0.1 --port "${address#*:}" --store-type mem >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >"$dir/log" 2>&1 || { cat "$dir/log" >&2; exit 1; }; }
# modctl does not look at HOME.
modctl() { command modctl --storage-dir "$dir/store" --log-dir "$dir/logs" "$@"; }

mkdir model
printf '%s\n' 'NAME model' 'MODEL weights.bin' >model/Modelfile
for version in 1 2 3; do
    echo $version >model/weights.bin
    (cd model && run modctl build --modelfile Modelfile --target "$address/model:$version" .)
done
# The first two are released under their numbers. The third is not in the registry yet.
for version in 1 2; do run modctl push --plain-http "$address/model:$version"; done

stable() {
    local url="http://$address/v2/model" layer
    layer=$(curl --silent --fail --header 'Accept: application/vnd.oci.image.manifest.v1+json' "$url/manifests/stable" |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["layers"][0]["digest"])')
    curl --silent --fail "$url/blobs/$layer"
}
seen=
for version in 1 2 3; do
    run modctl tag "$address/model:$version" "$address/model:stable"
    run modctl push --plain-http "$address/model:stable"
    seen+="${seen:+; }pushed $version as stable: registry has $(stable)"
done
echo "$seen"
[[ $seen == "pushed 1 as stable: registry has 1; pushed 2 as stable: registry has 1; pushed 3 as stable: registry has 3" ]]
