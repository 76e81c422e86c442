#!/usr/bin/env bash
# podman 5.8.2 (conda-forge, build hf8544fe_1): it ignores /etc/containers/registries.conf.d, which buildah 1.43.0 of the same channel reads.
#
# So a mirror in a drop-in is not asked, and nothing warns. The recipe's patch for relative paths replaces the line that sets the
# directory of drop-ins with one that sets the main file. The same table works in registries.conf, and in the user's own drop-ins.
# It needs root, for a mount namespace.
#
# Seen: system drop-in: podman origin, buildah mirror; main file: podman mirror, buildah mirror; user drop-in: podman mirror, buildah mirror
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge podman=5.8.2=hf8544fe_1 buildah=1.43.0 crane=0.21.6 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir" TMPDIR="$dir" CONTAINERS_CONF="$dir/containers.conf"

# Both look for netavark, though nothing here has a network.
mkdir -p helpers etc/containers/registries.conf.d .config/containers/registries.conf.d
ln -s "$(type -P true)" helpers/netavark
printf '[engine]\nhelper_binaries_dir = ["%s"]\nevents_logger = "none"\nlock_type = "file"\ntmp_dir = "%s"\n' "$dir/helpers" "$dir/tmp" >containers.conf
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >etc/containers/policy.json

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"

# The two places have different images, so the id of the pulled one tells which was asked.
declare -A places
for place in origin mirror; do
    echo "$place" >file
    tar --create --file layer.tar file
    crane append --oci-empty-base --new_layer layer.tar --new_tag "$address/$place/app:1" >/dev/null 2>&1
    places[$(crane config "$address/$place/app:1" | sha256sum | cut --characters 1-64)]=$place
done

# The overlay makes sure that there is a directory to mount on.
pull() {
    local id
    id=$(unshare --mount sh -ec 'mount -t overlay -o "lowerdir=$PWD/etc:/etc" none /etc; mount --bind etc/containers /etc/containers; exec "$@"' - \
        "$1" --root "$dir/$1/root" --runroot "$dir/$1/run" --storage-driver vfs pull --quiet --policy always --tls-verify=false \
        "$address/origin/app:1" 2>log) || { cat log >&2; exit 1; }
    if grep --ignore-case registries log >&2; then exit 1; fi
    echo "$1 ${places[$id]}"
}
with_table_in() {
    : >etc/containers/registries.conf
    printf '[[registry]]\nlocation = "%s"\n[[registry.mirror]]\nlocation = "%s"\n' "$address/origin" "$address/mirror" >"$1"
    echo "$(pull podman), $(pull buildah)"
    rm "$1"
}
seen="system drop-in: $(with_table_in etc/containers/registries.conf.d/mirror.conf)"
seen+="; main file: $(with_table_in etc/containers/registries.conf)"
seen+="; user drop-in: $(with_table_in .config/containers/registries.conf.d/mirror.conf)"
echo "$seen"
expected="system drop-in: podman origin, buildah mirror; main file: podman mirror, buildah mirror"
[[ $seen == "$expected; user drop-in: podman mirror, buildah mirror" ]]
