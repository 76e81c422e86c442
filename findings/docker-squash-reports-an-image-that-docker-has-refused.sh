#!/usr/bin/env bash
# docker-squash 1.2.2 with Docker 29.7: if it keeps a base layer, it says "Image registered in Docker daemon", but there is no image.
#
# Docker saves layers as blobs/sha256/HASH. docker-squash lists a layer that it keeps under that name in manifest.json, but moves the
# file to the top of its new archive. With containerd's image store, Docker answers the load with status 200 and an error in the
# body, which docker-squash does not look at. It exits with 0. Here `--from-layer` squashes all three layers, or the upper two.
# Needs root, for a Docker daemon in namespaces of its own.
#
# Seen: 3 of 3: registered, inspect 200, 0 misplaced; 2 of 3: registered, inspect 404, 1 misplaced
set -euo pipefail
if [[ $# == 0 ]]; then
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    (
        cd "$dir" && go mod init finding && go get github.com/moby/moby/v2@v2.0.0-beta.23 &&
            CGO_ENABLED=0 go build -mod=mod -tags 'no_btrfs no_devmapper no_aufs no_zfs exclude_graphdriver_btrfs no_libnftables' \
                -o . github.com/moby/moby/v2/cmd/dockerd github.com/containerd/containerd/v2/cmd/containerd
    ) 2>"$dir/build.log" || { cat "$dir/build.log"; exit 1; }
    python3 -m venv "$dir/venv"
    "$dir/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile docker-squash==1.2.2 docker==7.2.0
    micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 >/dev/null
    unshare --mount --net --pid --fork --kill-child --mount-proc bash "$0" "$dir"
    exit
fi
cd "$1"
export PATH="$PWD:$PWD/venv/bin:$PWD/tools/bin:$PATH" HOME="$PWD" DOCKER_HOST=unix:///run/docker.sock
for place in /etc /run /var/lib; do mount -t tmpfs tmpfs $place; done
ip link set lo up
dockerd --feature containerd-snapshotter=true --storage-driver native --bridge none --iptables=false --ip6tables=false \
    --ip-forward=false --userland-proxy=false 2>dockerd.log &
api() { curl --silent --noproxy '*' --unix-socket /run/docker.sock "$@"; }
api --output /dev/null --retry 60 --retry-delay 1 --retry-all-errors http://docker/_ping || { cat dockerd.log; exit 1; }

for name in a b c; do
    echo $name >$name
    tar --create --file $name.tar $name
done
crane append --new_layer={a,b,c}.tar --new_tag app:original --output image.tar 2>/dev/null
load() { api --fail --header 'Content-Type: application/x-tar' --data-binary "@$1" http://docker/images/load; }
load image.tar >/dev/null

# Counts the layers of manifest.json that are not where it says, but at the top of the archive.
cat >misplaced.py <<'PYTHON'
import json, sys, tarfile

with tarfile.open(sys.argv[1]) as tar:
    names, layers = tar.getnames(), json.load(tar.extractfile("manifest.json"))[0]["Layers"]
print(sum(layer not in names and layer.removeprefix("blobs/sha256/") in names for layer in layers))
PYTHON
seen=
for count in 3 2; do
    docker-squash --from-layer $count --tag app:$count --output-path $count.tar app:original >squash.log 2>&1 ||
        { cat squash.log; exit 1; }
    grep --quiet "Image registered in Docker daemon as app:$count" squash.log
    status=$(api --output /dev/null --write-out '%{http_code}' http://docker/images/app:$count/json)
    seen+="${seen:+; }$count of 3: registered, inspect $status, $(python misplaced.py $count.tar) misplaced"
done
echo "$seen"
[[ $(load 2.tar) == *'failed to resolve layers'*blobs/sha256/*'not found'* ]]
[[ $seen == "3 of 3: registered, inspect 200, 0 misplaced; 2 of 3: registered, inspect 404, 1 misplaced" ]]
