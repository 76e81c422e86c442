#!/usr/bin/env bash
# olot 1.2.1: when it adds a model to an image, the platform's "os.version" becomes "os_version", which the image-spec does not know.
#
# It parses the index and each config, and writes them back with the names of its Python attributes. Windows images of one index
# differ only in that field. So afterwards a client cannot choose among them.
#
# Seen: before: os.version, crane finds 10.0.20348.1; after: os_version, crane finds nothing
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 >/dev/null
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check olot==1.2.1

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
export PATH="$dir/tools/bin:$PATH" HOME="$dir"
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
name=$address/app

echo base >file
echo model >weights
tar --create --file layer.tar file
for version in 10.0.17763.1 10.0.20348.1; do
    crane append --oci-empty-base --new_layer layer.tar --new_tag "$name:$version" >/dev/null 2>&1
    crane mutate --set-platform "windows/amd64:$version" "$name:$version" >/dev/null 2>&1
done
crane index append --manifest="$name":{10.0.17763.1,10.0.20348.1} --tag "$name:before" >/dev/null 2>&1
crane pull --format oci "$name:before" layout
venv/bin/olot layout weights 2>olot.log || { cat olot.log; exit 1; }
crane push layout "$name:after" >/dev/null 2>&1

describe() {
    key=$(crane manifest "$name:$1" | grep --only-matching 'os.version' | sort --unique)
    found=$(crane config --platform windows/amd64:10.0.20348.1 "$name:$1" 2>/dev/null | grep --only-matching '10\.0\.[0-9.]*' || echo nothing)
    echo "$1: $key, crane finds $found"
}
seen="$(describe before); $(describe after)"
echo "$seen"
[[ $seen == "before: os.version, crane finds 10.0.20348.1; after: os_version, crane finds nothing" ]]
