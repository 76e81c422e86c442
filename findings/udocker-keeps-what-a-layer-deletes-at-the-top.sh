#!/usr/bin/env bash
# udocker 1.3.17: a container still has the files and directories that a layer of its image has deleted directly under "/".
#
# udocker looks for whiteouts with the pattern "*/.wh.*", which ".wh.app" does not match. Those further down work, and nothing warns.
# So an image that replaces /app has the old files beside the new ones. Here umoci 0.6.0 writes the layers: the second one deletes
# /app and /opt/app, and the third one fills both again.
#
# Seen: umoci: app/new opt/app/new; udocker: app/new app/old opt/app/new
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge udocker=1.3.17 >/dev/null
build() (
    local module=$1 version=$2 name=$3
    mkdir "build-$name"
    cd "build-$name"
    go mod init finding && go get "$module/cmd/$name@$version" && CGO_ENABLED=0 go build -mod=mod -o "$dir/bin/$name" "$module/cmd/$name"
)
{
    build github.com/google/go-containerregistry v0.22.1 crane && build github.com/opencontainers/umoci v0.6.0 umoci
} 2>build.log || { cat build.log; exit 1; }
export PATH="$dir/bin:$dir/tools/bin:$PATH" HOME="$dir" UDOCKER_DIR="$dir/udocker" LC_ALL=C

# This file keeps udocker from downloading its engines. Nothing is run in the container.
mkdir -p udocker/lib
echo 1.2.11 >udocker/lib/VERSION

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }

run umoci init --layout layout
run umoci new --image layout:app
run umoci unpack --rootless --image layout:app bundle
layer() {
    (cd bundle/rootfs && sh -ec "$1")
    run umoci repack --refresh-bundle --image layout:app bundle
}
# udocker warns about any image without the usual directories.
layer 'mkdir -p bin etc lib app opt/app; touch app/old opt/app/old'
layer 'rm -r app opt/app'
layer 'mkdir app opt/app; touch app/new opt/app/new'
run crane push layout "$address/team/app:1"

run umoci raw unpack --rootless --image layout:app unpacked
run udocker --allow-root pull "--registry=http://$address" team/app:1
run udocker --allow-root create --name=app team/app:1
if grep --ignore-case --extended-regexp 'warning|error' log; then exit 1; fi
files() { find "$1/" -type f -printf '%P\n' | sort | xargs; }
seen="umoci: $(files unpacked); udocker: $(files udocker/containers/app/ROOT)"
echo "$seen"
[[ $seen == "umoci: app/new opt/app/new; udocker: app/new app/old opt/app/new" ]]
