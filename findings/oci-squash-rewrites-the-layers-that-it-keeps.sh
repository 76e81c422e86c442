#!/usr/bin/env bash
# oci-squash 0.1.0: a base layer that it does not squash gets another diff id, so the image no longer shares it with its base.
#
# One squashes only the last layers in order to keep the base shared. From an OCI layout it does not just decompress a kept layer: it
# packs the files into a new tar, with Python's headers and padding. The files are the same, and the image is valid, but each host
# stores and downloads the base again. From an archive in the form of Docker before release 25 it copies the layer.
# Here the base is packed by Go's tar, as by the usual builders, and two layers above it are squashed.
#
# Seen: from docker: same files, same diff id; from oci: same files, another diff id
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile oci-squash==0.1.0
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/venv/bin:$dir/tools/bin:$PATH" HOME="$dir" TMPDIR="$dir"

for name in base second third; do
    echo $name >$name
    tar --create --file $name.tar $name
done
build() { crane append --oci-empty-base --new_tag registry.example/app:1 "$@" 2>/dev/null; }
build --new_layer base.tar --output base-image.tar
crane export - base-layer.tar <base-image.tar
build --new_layer={base-layer,second,third}.tar --output built.tar
copy() { skopeo copy --quiet --insecure-policy --tmpdir "$dir" docker-archive:built.tar "$1"; }
copy oci-archive:oci.tar
copy docker-archive:saved.tar

# skopeo writes ID/layer.tar only as a link. Docker listed that name in manifest.json, and oci-squash needs it.
mkdir saved
tar --extract --file saved.tar --directory saved
(cd saved && for link in */layer.tar; do sed -i "s|$(basename "$(readlink "$link")")|$link|" manifest.json; done)
tar --create --dereference --hard-dereference --file docker.tar --directory saved .

first_id() { skopeo inspect --tmpdir "$dir" --config --format '{{index .RootFS.DiffIDs 0}}' "docker-archive:$1"; }
files() { crane export - - <"$1" | tar --extract --to-stdout | sort; }
compare() {
    oci-squash "$1.tar" --from-layer 2 --tag registry.example/app:2 --output-path "$1-squashed.tar" >log 2>&1 || { cat log; return; }
    [[ $(files "$1-squashed.tar" | xargs) == "base second third" ]] && echo -n "same files, " || echo -n "other files, "
    id=$(first_id "$1-squashed.tar") || return
    [[ $id == "$(first_id built.tar)" ]] && echo "same diff id" || echo "another diff id"
}
seen="from docker: $(compare docker); from oci: $(compare oci)"
echo "$seen"
[[ $seen == "from docker: same files, same diff id; from oci: same files, another diff id" ]]
