#!/usr/bin/env bash
# docker-image-diff 0.1.0: for skopeo 1.22.0 and crane 0.21.6, the archive that "merge" makes of a base and a diff is the old image.
#
# "merge" is meant to rebuild the new image on a host without a network. It writes all members of the base, then those of the diff,
# so the archive has manifest.json twice. tar extracts the last one, but skopeo and crane read the first. All commands succeed.
# Here both images have the same tag, and their top layer has one file, which says "old" or "new".
#
# Seen: manifests: 2; skopeo: old; crane: old; unpacked and packed again: new
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile docker-image-diff==0.1.0
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/venv/bin:$dir/tools/bin:$PATH" HOME="$dir"

echo shared >base
tar --create --file base-layer.tar base
for release in old new; do
    echo $release >release
    tar --create --file top-layer.tar release
    crane append --oci-empty-base --new_layer={base,top}-layer.tar --new_tag registry.example/app:1 --output $release.tar 2>/dev/null
done
dockerdiff diff --base old.tar --new new.tar --output diff.tar >/dev/null
dockerdiff merge --base old.tar --diff diff.tar --output merged.tar >/dev/null

by_crane() { crane export - - <"$1" | tar --extract --to-stdout release; }
skopeo copy --quiet --insecure-policy --tmpdir "$dir" docker-archive:merged.tar dir:copied
top=$(skopeo inspect --format '{{index .Layers 1}}' dir:copied)
mkdir unpacked
tar --extract --file merged.tar --directory unpacked
(cd unpacked && tar --create --force-local --file ../again.tar -- *)

seen="manifests: $(tar --list --file merged.tar | grep --count '^manifest.json$')"
seen+="; skopeo: $(tar --extract --to-stdout --file "copied/${top#sha256:}" release); crane: $(by_crane merged.tar)"
seen+="; unpacked and packed again: $(by_crane again.tar)"
echo "$seen"
[[ $seen == "manifests: 2; skopeo: old; crane: old; unpacked and packed again: new" ]]
