#!/usr/bin/env bash
# crane 0.21.6 with skopeo 1.22.0: after a tag has moved, a second "crane pull" into a layout leaves skopeo with the old image.
#
# crane adds an entry to index.json, and keeps the former one of the same name. skopeo takes the first match, and does not warn.
# skopeo itself takes the name off the former entry when it writes to a layout.
#
# Seen: by crane: entries 2, skopeo reads old; by skopeo: entries 1, skopeo reads new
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
name=$address/app:1

for version in old new; do
    echo "$version" >file
    tar --create --file layer.tar file
    crane append --oci-empty-base --new_layer layer.tar --new_tag "$name" >/dev/null 2>&1
    crane mutate --label "version=$version" "$name" >/dev/null 2>&1
    crane pull --format oci --annotate-ref "$name" crane
    skopeo copy --quiet --insecure-policy --src-tls-verify=false "docker://$name" "oci:skopeo:$name"
done

outcome() {
    local entries read
    entries=$(grep --only-matching --fixed-strings "\"$name\"" "$1/index.json" | wc --lines)
    read=$(skopeo inspect --format '{{.Labels.version}}' "oci:$1:$name")
    echo "by $1: entries $entries, skopeo reads $read"
}
seen="$(outcome crane); $(outcome skopeo)"
echo "$seen"
[[ $seen == "by crane: entries 2, skopeo reads old; by skopeo: entries 1, skopeo reads new" ]]
