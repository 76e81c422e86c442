#!/usr/bin/env bash
# docker-squash 1.2.2: it drops a symbolic link whose target a later layer deletes, though a still later one puts the target back.
#
# It leaves out a link if a higher layer has a whiteout for the target, or for a directory above it. It does not look whether the
# target exists in the end. So after "rm -r /opt/tool" and a new installation there, the link /bin/tool, which works in the original
# image, is missing from the squashed one. The command succeeds. It keeps the link if the new version only overwrites the old one.
# Needs root, for a Docker daemon in namespaces of its own.
#
# Seen: overwritten: bin/tool opt/tool/run -> bin/tool opt/tool/run; reinstalled: bin/tool opt/tool/run -> opt/tool/run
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

mkdir -p {old,new}/opt/tool old/bin delete/opt
echo old >old/opt/tool/run
echo new >new/opt/tool/run
ln --symbolic /opt/tool/run old/bin/tool
touch delete/opt/.wh.tool
tar --create --file old.tar --directory old bin opt
for name in delete new; do tar --create --file $name.tar --directory $name opt; done

# Prints the files and links that a container of the image has in /bin and /opt.
files() {
    api --fail --output /dev/null --json "{\"Image\": \"$1\", \"Cmd\": [\"tool\"]}" "http://docker/containers/create?name=${1/:/-}"
    api --fail "http://docker/containers/${1/:/-}/export" | tar --list | grep -E '^(bin|opt)/.*[^/]$' | sort | xargs
}
squash() {
    crane append "${@:2}" --new_tag "$1:original" --output image.tar 2>/dev/null
    api --fail --output /dev/null --header 'Content-Type: application/x-tar' --data-binary @image.tar http://docker/images/load
    docker-squash --tag "$1:squashed" "$1:original" >squash.log 2>&1 || { cat squash.log >&2; exit 1; }
    echo "$1: $(files "$1:original") -> $(files "$1:squashed")"
}
seen="$(squash overwritten --new_layer={old,new}.tar); $(squash reinstalled --new_layer={old,delete,new}.tar)"
echo "$seen"
[[ $seen == "overwritten: bin/tool opt/tool/run -> bin/tool opt/tool/run; reinstalled: bin/tool opt/tool/run -> opt/tool/run" ]]
