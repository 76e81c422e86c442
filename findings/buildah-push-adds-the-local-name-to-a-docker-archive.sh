#!/usr/bin/env bash
# buildah 1.43.0: a push to "docker-archive:FILE:NAME" writes the image's local name into the archive too, beside NAME.
#
# So a load of that archive moves a second tag that nobody has named. A push to an OCI archive writes only NAME, and so does
# skopeo 1.22.0 for the same source and the same destination. It needs root.
#
# Seen: buildah, docker: example.org/app:candidate example.org/app:stable; buildah, oci: example.org/app:candidate; skopeo, docker: example.org/app:candidate
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge buildah=1.43.0 skopeo=1.22.0 jq=1.8.2 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir" TMPDIR="$dir" CONTAINERS_CONF="$dir/containers.conf"

# buildah looks for netavark, though nothing here has a network.
mkdir -p helpers .config/containers
ln -s "$(type -P true)" helpers/netavark
printf '[engine]\nhelper_binaries_dir = ["%s"]\n' "$dir/helpers" >containers.conf
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >.config/containers/policy.json
buildah() { command buildah --root "$dir/root" --runroot "$dir/run" --storage-driver vfs "$@"; }

local=example.org/app:stable name=example.org/app:candidate
buildah commit --quiet "$(buildah from scratch)" "$local" >/dev/null
buildah push --quiet "$local" "docker-archive:buildah.tar:$name"
buildah push --quiet "$local" "oci-archive:oci.tar:$name"
skopeo copy --quiet "containers-storage:[vfs@$dir/root+$dir/run]$local" "docker-archive:skopeo.tar:$name"

tags() { tar --extract --to-stdout --file "$1" manifest.json | jq --raw-output '[.[].RepoTags[]] | join(" ")'; }
oci=$(tar --extract --to-stdout --file oci.tar index.json | jq --raw-output '[.manifests[].annotations[]] | join(" ")')
seen="buildah, docker: $(tags buildah.tar); buildah, oci: $oci; skopeo, docker: $(tags skopeo.tar)"
echo "$seen"
[[ $seen == "buildah, docker: $name $local; buildah, oci: $name; skopeo, docker: $name" ]]
