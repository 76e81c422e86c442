#!/usr/bin/env bash
# regmirror 1.2.1: an image that its list names by tag arrives in the target registry without that tag, and `sync` succeeds.
#
# `download` notes the digest beside the tag, to see later whether the tag has moved. `upload` takes any entry with a digest for one
# that was named by digest, and pushes to that digest. So the target that its README promises, REGISTRY/SOURCE/NAME:TAG, cannot be
# pulled, and if the registry has that tag from before, it keeps the old image. Remedy: set the digests in manifest.json to null.
#
# Seen: by digest: new; new tag: missing; existing tag: old; digests set to null: new new
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile regmirror==1.2.1
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/venv/bin:$dir/tools/bin:$PATH" HOME="$dir"
mkdir -p .config/containers
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >.config/containers/policy.json

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }

# Pushes an image whose only file holds the first argument.
push() {
    echo "$1" >version
    tar --create --file layer.tar version
    run crane append --oci-empty-base --new_layer layer.tar --new_tag "$2"
}
version() { crane export "$1" - 2>/dev/null | tar --extract --to-stdout version 2>/dev/null || echo missing; }

source=$address/app
target=$address/mirror/${address//[.:]/}/app
push new "$source:2"
run crane tag "$source:2" stable
push old "$target:stable"
printf '%s\n' "$source:2" "$source:stable" >images.txt

run regmirror sync --file images.txt --registry "$address/mirror" --src-tls-verify false --dest-tls-verify false
seen="by digest: $(version "$target@$(crane digest "$source:2")")"
seen+="; new tag: $(version "$target:2"); existing tag: $(version "$target:stable")"

sed --in-place 's/"sha256:.*"/null/' tarballs/manifest.json
run regmirror upload --registry "$address/mirror" --dest-tls-verify false
seen+="; digests set to null: $(version "$target:2") $(version "$target:stable")"
echo "$seen"
[[ $seen == "by digest: new; new tag: missing; existing tag: old; digests set to null: new new" ]]
