#!/usr/bin/env bash
# BuildKit 0.35.1: in a build with several outputs, an OCI directory gets the image name of the last output, not its own.
#
# The daemon merges the results of all exporters into one map, and buildctl writes index.json from that. A tar is written by the
# daemon, and has the right name. Caches share the cause: a local one names the manifest of the last cache, which it may not have,
# and later builds skip it. Each build succeeds. Run this as root: buildkitd gets namespaces of its own.
#
# Seen: directory last: site; directory first: public; tar first: site; cache last: used; cache first: skipped
set -euo pipefail
if [[ $# == 0 ]]; then
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    (
        cd "$dir" && go mod init finding && go get github.com/moby/buildkit/cmd/{buildkitd,buildctl}@v0.35.1 &&
            CGO_ENABLED=0 go build -mod=mod -o . github.com/moby/buildkit/cmd/{buildkitd,buildctl}
    ) 2>"$dir/build.log" || { cat "$dir/build.log"; exit 1; }
    micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 runc=1.4.1 >/dev/null
    unshare --mount --net --pid --fork --kill-child --mount-proc bash "$0" "$dir"
    exit
fi
cd "$1"
mount -t tmpfs tmpfs /run
ip link set lo up
export PATH="$1:$1/tools/bin:$PATH" HOME="$1"
registry=127.0.0.1:5000
crane registry serve --address $registry >/dev/null 2>&1 &
buildkitd --root root --config /dev/null --oci-worker-snapshotter native --containerd-worker=false 2>daemon.log &
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$registry/v2/"
for _ in {1..100}; do buildctl debug workers >/dev/null 2>&1 && break || sleep 0.2; done

mkdir context
printf 'FROM scratch\nCOPY Dockerfile /\n' >context/Dockerfile
build() {
    buildctl prune --all >/dev/null
    buildctl build --progress plain --frontend dockerfile.v0 --local context=context --local dockerfile=context "$@" 2>log ||
        { cat log; exit 1; }
}

push=type=image,name=$registry/public:1,push=true
oci=type=oci,name=registry.example/site:1
build --output $push --output $oci,tar=false,dest=last
build --output $oci,tar=false,dest=first --output $push
build --output $oci,dest=first.tar --output $push
name() { grep -oP '"io.containerd.image.name":"[^"]*/\K\w+'; }
seen="directory last: $(name <last/index.json); directory first: $(name <first/index.json)"
seen+="; tar first: $(tar --extract --to-stdout --file first.tar index.json | name)"

remote=type=registry,ref=$registry/cache:1,image-manifest=false
build --export-cache $remote --export-cache type=local,dest=cache-last
build --export-cache type=local,dest=cache-first --export-cache $remote
for place in last first; do
    build --import-cache type=local,src=cache-$place --output type=tar,dest=files.tar
    seen+="; cache $place: $(grep -oE -m 1 'CACHED|skipped' log | sed s/CACHED/used/)"
done
echo "$seen"
[[ $seen == "directory last: site; directory first: public; tar first: site; cache last: used; cache first: skipped" ]]
