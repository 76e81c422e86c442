#!/usr/bin/env bash
# containerd 2.4.2: it drops CRI's snapshotter from a configuration of version 2, unless the file also has a table of runtimes.
#
# containerd 2 reads version 2 and converts it. The conversion returns early if `containerd.runtimes` is absent, before it copies
# snapshotter, disable_snapshot_annotations and discard_unpacked_layers. CRI then uses overlayfs; no warning names these keys.
# An empty table of runtimes is enough to keep them.
#
# Seen: as written: overlayfs true false; with an empty table of runtimes: native false true
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
package=github.com/containerd/containerd/v2/cmd/containerd
{
    go mod init finding && go get "$package@v2.4.2" &&
        go build -mod=mod -tags 'no_btrfs no_devmapper no_aufs no_zfs' -ldflags '-s -w' -o containerd "$package"
} 2>build.log || { cat build.log; exit 1; }

cat >config.toml <<'TOML'
version = 2
imports = []
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"
disable_snapshot_annotations = false
discard_unpacked_layers = true
TOML

effective() {
    ./containerd --config config.toml config dump 2>/dev/null | python3 -c '
import sys, tomllib
images = tomllib.load(sys.stdin.buffer)["plugins"]["io.containerd.cri.v1.images"]
print(*(str(images[key]).lower() for key in ("snapshotter", "disable_snapshot_annotations", "discard_unpacked_layers")))'
}
seen="as written: $(effective)"
echo '[plugins."io.containerd.grpc.v1.cri".containerd.runtimes]' >>config.toml
seen+="; with an empty table of runtimes: $(effective)"
echo "$seen"
[[ $seen == "as written: overlayfs true false; with an empty table of runtimes: native false true" ]]
