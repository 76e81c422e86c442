#!/usr/bin/env bash
# oras 1.3.6: "oras restore" of a whole repository detaches referrers that only the target has, if the registries lack the referrers API.
#
# Such a registry lists an image's referrers under the tag sha256-DIGEST. "oras backup" saves that tag like any other, and "oras restore"
# pushes it over the target's list. So a scan report that was attached at the target is no longer found, and the command succeeds.
# A backup that names the image's tag lacks that list. Its restore merges the referrers.
#
# Seen: backup of the tag: sbom scan; backup of the repository: sbom
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 >/dev/null
GOBIN="$dir/tools/bin" CGO_ENABLED=0 go install oras.land/oras/cmd/oras@v1.3.6 2>build.log || { cat build.log; exit 1; }
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { oras "$@" --plain-http >log 2>&1 || { cat log >&2; exit 1; }; }

echo content >file
run push "$address/source:1" file
run attach --artifact-type example/sbom "$address/source:1" file

referrers_after_second_restore() {
    local saved=$1 target=$2
    run backup --include-referrers --output "$target.tar" "$address/$saved"
    run restore --input "$target.tar" "$address/$target"
    run attach --artifact-type example/scan "$address/$target:1" file
    run restore --input "$target.tar" "$address/$target"
    run discover "$address/$target:1"
    grep --only-matching --perl-regexp '(?<=example/)\w+' log | sort | xargs
}
seen="backup of the tag: $(referrers_after_second_restore source:1 first)"
seen+="; backup of the repository: $(referrers_after_second_restore source second)"
echo "$seen"
[[ $seen == "backup of the tag: sbom scan; backup of the repository: sbom" ]]
