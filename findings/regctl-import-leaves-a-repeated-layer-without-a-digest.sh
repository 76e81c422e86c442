#!/usr/bin/env bash
# regctl 0.12.1: "image import" of an archive for Docker in which a layer occurs twice writes a layer without a digest, and succeeds.
#
# An image may have the same layer in several places. crane and skopeo store its file once, and list that name twice in manifest.json.
# regctl fills in only the last of these places. The others stay {"mediaType":"","digest":"","size":0}, so the image cannot be used.
# It imports an OCI archive of the same image correctly.
#
# Seen: crane.tar: none b a; skopeo.tar: none b a; oci.tar: a b a
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
GOBIN="$dir/bin" go install github.com/regclient/regclient/cmd/regctl@v0.12.1 2>build.log || { cat build.log; exit 1; }
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/bin:$dir/tools/bin:$PATH" HOME="$dir"

for name in a b; do
    echo $name >$name
    tar --create --file $name.tar $name
done
crane append --oci-empty-base --new_layer={a,b,a}.tar --new_tag registry.example/app:1 --output crane.tar 2>/dev/null
copy() { skopeo copy --quiet --insecure-policy --tmpdir "$dir" docker-archive:crane.tar "$1"; }
copy docker-archive:skopeo.tar
copy oci-archive:oci.tar

# Prints the file in each layer of the imported image.
layers() {
    regctl manifest get "ocidir://$1:1" --format '{{range .Layers}}{{or .Digest "none"}}{{println}}{{end}}' | while read -r digest; do
        if [[ $digest == none ]]; then echo none; else tar --list --file "$1/blobs/${digest/://}"; fi
    done | xargs
}
seen=
for source in crane skopeo oci; do
    regctl image import "ocidir://from-$source:1" $source.tar
    seen+="${seen:+; }$source.tar: $(layers from-$source)"
done
echo "$seen"
[[ $seen == "crane.tar: none b a; skopeo.tar: none b a; oci.tar: a b a" ]]
