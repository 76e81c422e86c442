#!/usr/bin/env bash
# modctl 0.2.3 with kit 1.17.0 (KitOps): kit refuses a model that modctl has built, though both say that they follow ModelPack.
#
# modctl is the ModelPack project's own tool, and its README names that specification. But it writes the types from before the
# project's renaming, vnd.cnai.*, for the sake of older registries; only its source says so. kit knows just the specification's
# vnd.cncf.*. modctl reads both, so the exchange works in one direction.
#
# Seen: by kit (vnd.cncf.model): kit reads it, modctl reads it; by modctl (vnd.cnai.model): kit says not a modelkit, modctl reads it
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
for program in github.com/modelpack/modctl@v0.2.3 github.com/kitops-ml/kitops@v1.17.0 github.com/olareg/olareg/cmd/olareg@v0.3.0; do
    GOBIN="$dir/bin" CGO_ENABLED=0 go install "$program" 2>build.log || { cat build.log; exit 1; }
done
export PATH="$dir/bin:$PATH" HOME="$dir" KITOPS_HOME="$dir/author"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
olareg serve --addr 127.0.0.1 --port "${address#*:}" --store-type mem >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >"$dir/log" 2>&1 || { cat "$dir/log" >&2; exit 1; }; }
# modctl does not look at HOME.
modctl() { command modctl --storage-dir "$dir/store" --log-dir "$dir/logs" "$@"; }

echo weights >weights.bin
echo '{manifestVersion: 1.0.0, model: {path: weights.bin}}' >Kitfile
printf '%s\n' 'NAME model' 'MODEL weights.bin' >Modelfile
run kitops pack . --use-model-pack --tag "$address/by-kit:1"
run kitops push --plain-http "$address/by-kit:1"
run modctl build --modelfile Modelfile --target "$address/by-modctl:1" --output-remote --plain-http .
KITOPS_HOME=$dir/reader

# The last argument of each command is the directory that it writes to.
try() {
    if "$@" >log 2>&1 && cmp weights.bin "${*: -1}/weights.bin"; then
        echo "reads it"
    else
        echo "says $(grep --only-matching 'not a modelkit' log || cat log)"
    fi
}
read_model() {
    local name=$address/by-$1:1 type
    type=$(curl --silent --fail --header 'Accept: application/vnd.oci.image.manifest.v1+json' "http://$address/v2/by-$1/manifests/1" |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["artifactType"])' | grep --only-matching 'vnd.*model')
    echo -n "by $1 ($type): kit $(try kitops unpack --plain-http "$name" --dir "$1-to-kit"), "
    echo "modctl $(try modctl pull --plain-http "$name" --extract-from-remote --extract-dir "$1-to-modctl")"
}
seen="$(read_model kit); $(read_model modctl)"
echo "$seen"
[[ $seen == "by kit (vnd.cncf.model): kit reads it, modctl reads it; by modctl (vnd.cnai.model): kit says not a modelkit, modctl reads it" ]]
