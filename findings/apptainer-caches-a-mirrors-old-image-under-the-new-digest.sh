#!/usr/bin/env bash
# apptainer 1.4.5: after one pull through a mirror that lags, it keeps returning the old image, also when the mirror has caught up.
#
# It asks the registry for the tag's digest, which is the key of its cache, but the first mirror of registries.conf for the tag's content,
# and does not compare the two. It does so even with mirror-by-digest-only, which is set here, and which keeps skopeo 1.22.0 off the
# mirror. Remedy: "apptainer cache clean". The mirror is a path of the same registry.
#
# Seen: mirror lags: skopeo new, apptainer old; mirror has caught up: old; with --disable-cache: new; after cache clean: new
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge apptainer=1.4.5 crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir" TMPDIR="$dir" APPTAINER_CACHEDIR="$dir/cache" APPTAINER_CONFIGDIR="$dir/config"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
mkdir -p .config/containers
printf '[[registry]]\nlocation = "%s"\nmirror-by-digest-only = true\n[[registry.mirror]]\nlocation = "%s"\n' "$address" "$address/mirror" \
    >.config/containers/registries.conf

run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }
push() {
    echo "$1" >version
    tar --create --file layer.tar version
    run crane append --oci-empty-base --new_layer layer.tar --new_tag "$address/team/app:1"
    run crane mutate --label "version=$1" --set-platform "linux/$(uname --machine | sed 's/x86_64/amd64/; s/aarch64/arm64/')" \
        "$address/team/app:1"
}
update_mirror() { run crane copy "$address/team/app:1" "$address/mirror/team/app:1"; }
pull() {
    run apptainer pull --force --no-https "$@" app.sif "docker://$address/team/app:1"
    apptainer sif dump "$(apptainer sif list app.sif | awk '/Squashfs/ {print $1}')" app.sif >app.squashfs
    unsquashfs -cat app.squashfs version
}
push old
update_mirror
push new
seen="mirror lags: skopeo $(skopeo inspect --tls-verify=false --format '{{.Labels.version}}' "docker://$address/team/app:1"), apptainer $(pull)"
update_mirror
seen+="; mirror has caught up: $(pull); with --disable-cache: $(pull --disable-cache)"
run apptainer cache clean --force
seen+="; after cache clean: $(pull)"
echo "$seen"
[[ $seen == "mirror lags: skopeo new, apptainer old; mirror has caught up: old; with --disable-cache: new; after cache clean: new" ]]
