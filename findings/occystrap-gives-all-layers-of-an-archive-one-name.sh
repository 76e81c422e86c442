#!/usr/bin/env bash
# occystrap 0.4.17: when it copies an archive of skopeo or crane, all layers get the same file name, and its full check says "verified OK".
#
# manifest.json may name a layer by any path. occystrap names a layer after the directory of that path, as in Docker's ID/layer.tar.
# skopeo and crane put the layers at the top of the archive, so the copy has them all under one name, and skopeo refuses it.
# The same image in Docker's form, which is crane's "legacy" format, is copied correctly.
#
# Seen: skopeo: verified OK, layers 3, names 1, refused; crane: verified OK, layers 3, names 1, refused; legacy: verified OK, layers 3, names 3, read
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile occystrap==0.4.17
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/venv/bin:$dir/tools/bin:$PATH" HOME="$dir" TMPDIR="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
image=$address/app:1

for name in a b c; do
    echo $name >$name
    tar --create --file $name.tar $name
done
copy() { skopeo copy --quiet --insecure-policy --tmpdir "$dir" "$@"; }
crane append --oci-empty-base --new_layer={a,b,c}.tar --new_tag "$image" >/dev/null 2>&1
crane pull "$image" crane.tar
crane pull --format legacy "$image" legacy.tar
copy --src-tls-verify=false "docker://$image" "docker-archive:skopeo.tar:$image"

seen=
for source in skopeo crane legacy; do
    copy docker-archive:$source.tar dir:original-$source
    occystrap --verify-full process tar://$source.tar tar://copy-$source.tar >log 2>&1 || { cat log; exit 1; }
    counts=$(tar --extract --to-stdout --file copy-$source.tar manifest.json 2>/dev/null | python3 -c '
import json, sys
layers = json.load(sys.stdin)[0]["Layers"]
print(f"layers {len(layers)}, names {len(set(layers))}")')
    copy docker-archive:copy-$source.tar dir:read-$source 2>/dev/null && outcome="read" || outcome=refused
    seen+="${seen:+; }$source: $(grep --only-matching --max-count 1 'verified OK' log), $counts, $outcome"
done
echo "$seen"
broken="verified OK, layers 3, names 1, refused"
[[ $seen == "skopeo: $broken; crane: $broken; legacy: verified OK, layers 3, names 3, read" ]]
