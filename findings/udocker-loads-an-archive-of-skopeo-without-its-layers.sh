#!/usr/bin/env bash
# udocker 1.3.17 with skopeo 1.22.0: "udocker load" of a docker-archive succeeds and lists the image, but has kept none of its layers.
#
# skopeo stores a layer as DIGEST.tar, which manifest.json names, and adds ID/layer.tar as a link to it for old readers. udocker moves
# that link into its store, and deletes the rest. Only "create" fails, later. Remedy: an oci-archive.
#
# Seen: docker-archive: listed, broken links 1, getting layers or json; oci-archive: listed, broken links 0, hello
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge udocker=1.3.17 skopeo=1.22.0 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir"
run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }

echo hello >file
tar --create --gzip --file layer.tar.gz file

outcome() {
    local result
    export UDOCKER_DIR=$dir/$1
    # This file keeps udocker from downloading its engines. Nothing is run in the container.
    mkdir -p "$1/lib"
    echo 1.2.11 >"$1/lib/VERSION"
    run skopeo copy --insecure-policy tarball:layer.tar.gz "$1:$1.tar:example.org/app:1"
    run udocker --allow-root load -i "$1.tar"
    run udocker --allow-root images
    grep --quiet example.org/app:1 log || exit 1
    if udocker --allow-root create --name=app example.org/app:1 >log 2>&1; then
        result=$(cat "$1/containers/app/ROOT/file")
    else
        result=$(grep --only-matching 'getting layers or json' log)
    fi
    echo "$1: listed, broken links $(find "$1/layers" -xtype l | wc --lines), $result"
}
seen="$(outcome docker-archive); $(outcome oci-archive)"
echo "$seen"
[[ $seen == "docker-archive: listed, broken links 1, getting layers or json; oci-archive: listed, broken links 0, hello" ]]
