#!/usr/bin/env bash
# syft 1.44.0: for an OCI archive of an image with several platforms, "syft FILE" lists no package, and succeeds.
#
# It cannot read the image's index, and then scans the tar as a plain file, without a warning. So the bill of materials is empty.
# With "oci-archive:FILE" it fails instead. It reads the same index from a registry, and an archive of one platform.
#
# Seen: registry: hello; one platform: hello; all platforms: nothing, and no warning; as oci-archive: fails
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge syft=1.44.0 crane=0.21.6 skopeo=1.22.0 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir" SYFT_CHECK_FOR_APP_UPDATE=false

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
name=$address/app

mkdir -p var/lib/dpkg
printf 'Package: hello\nStatus: install ok installed\nArchitecture: all\nVersion: 1.0\n\n' >var/lib/dpkg/status
tar --create --file layer.tar var
for architecture in amd64 arm64; do
    crane append --oci-empty-base --new_layer layer.tar --new_tag "$name:$architecture" >/dev/null 2>&1
    crane mutate --set-platform "linux/$architecture" "$name:$architecture" >/dev/null 2>&1
done
crane index append --manifest "$name:amd64" --manifest "$name:arm64" --tag "$name:1" >/dev/null 2>&1
skopeo copy --quiet --insecure-policy --src-tls-verify=false "docker://$name:1" oci-archive:one.tar:1
skopeo copy --quiet --insecure-policy --src-tls-verify=false --all "docker://$name:1" oci-archive:all.tar:1

packages() {
    syft --output syft-json "$1" >found.json 2>log || { echo fails && return; }
    python3 -c '
import json
names = [each["name"] for each in json.load(open("found.json"))["artifacts"]]
print(*names or ["nothing, and " + ("a" if open("log").read().strip() else "no") + " warning"])'
}
seen="registry: $(packages "registry:$name:1"); one platform: $(packages one.tar); all platforms: $(packages all.tar)"
seen+="; as oci-archive: $(packages oci-archive:all.tar)"
echo "$seen"
[[ $seen == "registry: hello; one platform: hello; all platforms: nothing, and no warning; as oci-archive: fails" ]]
