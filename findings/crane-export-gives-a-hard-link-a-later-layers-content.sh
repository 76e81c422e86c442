#!/usr/bin/env bash
# crane 0.22.1: if a later layer replaces one name of a hard-linked file, "crane export" gives the other name the new content too.
#
# By the image-spec a replaced path is unlinked first, so the other name keeps the old content, as it does with umoci 0.6.0. crane
# leaves the old entry out, but keeps the link to its name. If the later layer deletes that name, the content is not in the archive
# at all. crane succeeds both times. Here "b" is a hard link to "a".
#
# Seen: a replaced: umoci b=old, crane b=new; a deleted: umoci b=old, crane Cannot hard link
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
build() (
    local module=$1 version=$2 name=$3
    mkdir "build-$name"
    cd "build-$name"
    go mod init finding && go get "$module/cmd/$name@$version" && CGO_ENABLED=0 go build -mod=mod -o "$dir/bin/$name" "$module/cmd/$name"
)
{
    build github.com/google/go-containerregistry v0.22.1 crane && build github.com/opencontainers/umoci v0.6.0 umoci
} 2>build.log || { cat build.log; exit 1; }
export PATH="$dir/bin:$PATH" HOME="$dir" LC_ALL=C

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }

mkdir base replaced deleted
echo old >base/a
ln base/a base/b
echo new >replaced/a
touch deleted/.wh.a
tar --create --file base.tar --directory base a b
tar --create --file replaced.tar --directory replaced a
tar --create --file deleted.tar --directory deleted .wh.a
run umoci init --layout layout
run umoci new --image layout:app
run umoci raw add-layer --image layout:app base.tar

outcome() {
    local by_crane
    cp -r layout "layout-$1"
    run umoci raw add-layer --image "layout-$1:app" "$1.tar"
    run umoci raw unpack --rootless --image "layout-$1:app" "umoci-$1"
    run crane push "layout-$1" "$address/app:$1"
    run crane export "$address/app:$1" flat.tar
    mkdir "crane-$1"
    if tar --extract --file flat.tar --directory "crane-$1" 2>error; then
        by_crane="b=$(cat "crane-$1/b")"
    else
        by_crane=$(grep --only-matching 'Cannot hard link' error)
    fi
    echo "a $1: umoci b=$(cat "umoci-$1/b"), crane $by_crane"
}
seen="$(outcome replaced); $(outcome deleted)"
echo "$seen"
[[ $seen == "a replaced: umoci b=old, crane b=new; a deleted: umoci b=old, crane Cannot hard link" ]]
