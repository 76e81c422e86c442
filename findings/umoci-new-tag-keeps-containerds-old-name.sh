#!/usr/bin/env bash
# umoci 0.6.0 with containerd 2.4.2: an image that umoci saves under a new tag replaces the original when ctr imports the layout.
#
# containerd and BuildKit write an image's whole name into the annotation io.containerd.image.name, beside the tag. umoci's --tag
# copies the entry of index.json and changes only the tag. ctr prefers the whole name, so the old tag moves and the new one is lost.
#
# Seen: umoci has 1=original 2=changed; ctr has 1=changed
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${daemon:-}" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
cd "$dir"
build() (
    local module=$1 version=$2 name=$3
    mkdir "build-$name"
    cd "build-$name"
    go mod init finding && go get "$module/cmd/$name@$version" &&
        CGO_ENABLED=0 go build -mod=mod -tags 'no_btrfs no_devmapper no_aufs no_zfs' -o "$dir/bin/$name" "$module/cmd/$name"
)
{
    build github.com/opencontainers/umoci v0.6.0 umoci &&
        build github.com/containerd/containerd/v2 v2.4.2 containerd &&
        build github.com/containerd/containerd/v2 v2.4.2 ctr
} 2>build.log || { cat build.log; exit 1; }
export PATH="$dir/bin:$PATH" CONTAINERD_ADDRESS="$dir/socket" CONTAINERD_SUPPRESS_DEPRECATION_WARNINGS=1

cat >config.toml <<TOML
version = 3
imports = []
root = "$dir/root"
state = "$dir/state"
disabled_plugins = ["io.containerd.cri.v1.images", "io.containerd.cri.v1.runtime", "io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]
grpc = {address = "$dir/socket", uid = $(id -u), gid = $(id -g)}
ttrpc = {address = "$dir/socket.ttrpc", uid = $(id -u), gid = $(id -g)}
TOML
containerd --config config.toml >containerd.log 2>&1 &
daemon=$!
for _ in {1..100}; do ctr version >/dev/null 2>&1 && break || sleep 0.2; done
load() { tar --create --directory "$1" . | ctr images import --local --no-unpack --base-name registry.example/app - >/dev/null; }
digest_in_layout() {
    python3 -c '
import json, sys
entries = json.load(open("exported/index.json"))["manifests"]
print(*(each["digest"] for each in entries if each["annotations"]["org.opencontainers.image.ref.name"] == sys.argv[1]))' "$1"
}

umoci init --layout first
umoci new --image first:1
load first
mkdir exported
ctr images export --local - registry.example/app:1 | tar --extract --directory exported
original=$(digest_in_layout 1)

umoci config --image exported:1 --tag 2 --config.label changed=yes
changed=$(digest_in_layout 2)
load exported

in_ctr=$(ctr images list | awk 'NR > 1 {sub(/.*:/, "", $1); print $1 "=" $3}' | xargs)
seen="umoci has 1=$(digest_in_layout 1) 2=$changed; ctr has $in_ctr"
seen=${seen//$original/original}
seen=${seen//$changed/changed}
echo "$seen"
[[ $seen == "umoci has 1=original 2=changed; ctr has 1=changed" ]]
