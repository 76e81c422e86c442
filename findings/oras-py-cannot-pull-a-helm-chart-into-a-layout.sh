#!/usr/bin/env bash
# oras 0.2.43 (Python) with Helm 4.2.0: it pulls a chart's files, but cannot pull the chart into an OCI layout.
#
# A manifest's field mediaType is optional, and Helm leaves it out. The registry names the type in Content-Type.
# NewLayoutFromRegistry() looks only at the field, and raises ValueError for an empty type.
#
# Seen: field: None; header: application/vnd.oci.image.manifest.v1+json; pull: 1 file; layout: Unsupported manifest mediaType
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge kubernetes-helm=4.2.0 crane=0.21.6 >/dev/null
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check oras==0.2.43

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
export PATH="$dir/tools/bin:$PATH" HOME="$dir"
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
{
    helm create chart && helm package chart && helm push --plain-http chart-0.1.0.tgz "oci://$address"
} >helm.log 2>&1 || { cat helm.log; exit 1; }

cat >check.py <<'PYTHON'
import sys

import requests
from oras.layout import NewLayoutFromRegistry
from oras.provider import Registry

address = sys.argv[1]
name = f"{address}/chart:0.1.0"
manifest = requests.get(f"http://{address}/v2/chart/manifests/0.1.0")
seen = [f"field: {manifest.json().get('mediaType')}", f"header: {manifest.headers['Content-Type']}"]
client = Registry(insecure=True)
seen.append(f"pull: {len(client.pull(name, outdir='files'))} file")
try:
    NewLayoutFromRegistry("layout", client, name)
    seen.append("layout: written")
except ValueError as error:
    seen.append("layout: " + str(error).partition(":")[0])
print("; ".join(seen))
PYTHON
seen=$(venv/bin/python check.py "$address")
echo "$seen"
[[ $seen == "field: None; header: application/vnd.oci.image.manifest.v1+json; pull: 1 file; layout: Unsupported manifest mediaType" ]]
