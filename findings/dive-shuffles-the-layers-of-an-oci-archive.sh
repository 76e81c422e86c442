#!/usr/bin/env bash
# dive 0.13.1: it reads the layers of an OCI archive in an order that changes from run to run, and succeeds.
#
# Without Docker's manifest.json it accepts the archive, but does not take the order from the image's manifest. The commands of the
# history keep their order, so dive shows them with the sizes of other layers. Here the four layers have 1, 2, 3 and 4 bytes of files.
#
# Seen: docker-archive: always 1234; oci-archive: the order changes
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge dive=0.13.1 crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

for size in 1 2 3 4; do
    printf "%${size}s" >"file$size"
    tar --create --file "layer$size.tar" "file$size"
done
crane append --oci-empty-base --new_layer=layer{1,2,3,4}.tar --new_tag registry.example/app:1 --output built.tar 2>/dev/null

order() {
    skopeo copy --quiet --insecure-policy --tmpdir "$dir" docker-archive:built.tar "$1:$1.tar"
    for run in {1..30}; do
        dive "docker-archive://$1.tar" --json "$1-$run.json" >/dev/null 2>&1 || { echo fails && return; }
    done
    python3 -c '
import json, sys
orders = {"".join(str(each["sizeBytes"]) for each in json.load(open(path))["layer"]) for path in sys.argv[1:]}
print("the order changes" if len(orders) > 1 else "always " + orders.pop())' "$1"-*.json
}
seen="docker-archive: $(order docker-archive); oci-archive: $(order oci-archive)"
echo "$seen"
[[ $seen == "docker-archive: always 1234; oci-archive: the order changes" ]]
