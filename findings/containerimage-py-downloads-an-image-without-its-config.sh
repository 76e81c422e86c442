#!/usr/bin/env bash
# containerimage-py 1.1.4: download() saves an image without its config, and succeeds.
#
# It writes manifest.json and the layers, named as in a `dir:` of skopeo, but never fetches the blob with the entrypoint, the
# environment and the diff ids. It also indents the manifest anew, which gives it another digest. So the image cannot be restored
# from these files. skopeo's copy of the same image is the control.
#
# Seen: skopeo: layer, config, same digest, restored; download(): layer, no config, other digest, not restored
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge crane=0.21.6 skopeo=1.22.0 jq=1.8.1 >/dev/null
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile containerimage-py==1.1.4
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
image=$address/app:1
echo hello >file
tar --create --file layer.tar file
crane append --oci-empty-base --new_layer layer.tar --new_tag "$image" >log 2>&1 || { cat log; exit 1; }

skopeo --insecure-policy copy --quiet --src-tls-verify=false "docker://$image" dir:copied
mkdir downloaded
venv/bin/python - "$image" <<'PYTHON'
import sys

from image.containerimage import ContainerImage

ContainerImage(sys.argv[1]).download("downloaded", auth={}, http=True)
PYTHON

describe() {
    local layer="no layer" config="no config" digest=other restored="not restored"
    [[ -f $1/$(jq --raw-output '.layers[0].digest[7:]' "$1/manifest.json") ]] && layer=layer
    [[ -f $1/$(jq --raw-output '.config.digest[7:]' "$1/manifest.json") ]] && config=config
    [[ $(skopeo manifest-digest "$1/manifest.json") == "$(crane digest "$image")" ]] && digest=same
    skopeo --insecure-policy copy --quiet "dir:$1" "oci:layout-$1" 2>/dev/null && restored=restored
    echo "$layer, $config, $digest digest, $restored"
}
seen="skopeo: $(describe copied); download(): $(describe downloaded)"
echo "$seen"
[[ $seen == "skopeo: layer, config, same digest, restored; download(): layer, no config, other digest, not restored" ]]
