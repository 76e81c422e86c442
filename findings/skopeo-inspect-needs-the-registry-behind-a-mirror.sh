#!/usr/bin/env bash
# skopeo 1.22.0: "inspect" of an image that a mirror has fails while the registry is down, even if the image is named by its digest.
#
# It reads the image from the mirror, but then asks the host in the image's name for the repository's tags, and gives up if that fails.
# It does so too if registries.conf replaces that host altogether, with "prefix" and "location". Remedy: --no-tags.
#
# Seen, with a mirror and with a replaced location alike: copy: ok; inspect: Error determining repository tags; with --no-tags: ok
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }

echo hello >file
tar --create --file layer.tar file
run crane append --oci-empty-base --new_layer layer.tar --new_tag "$address/team/app:1"
origin=127.0.0.1:1 # nothing listens here
image=docker://$origin/team/app@$(crane digest "$address/team/app:1")

try() {
    if skopeo --insecure-policy "$@" >/dev/null 2>error; then
        echo ok
    else
        grep --only-matching 'Error determining repository tags' error || cat error
    fi
}
mkdir -p .config/containers
for table in 'location = "%s"\n[[registry.mirror]]' 'prefix = "%s"'; do
    printf '[[registry]]\n%b\nlocation = "%s"\ninsecure = true\n' "${table/'%s'/$origin}" "$address" >.config/containers/registries.conf
    seen="copy: $(try copy "$image" dir:copy); inspect: $(try inspect "$image"); with --no-tags: $(try inspect --no-tags "$image")"
    echo "$seen"
    [[ $seen == "copy: ok; inspect: Error determining repository tags; with --no-tags: ok" ]] || exit 1
done
