#!/usr/bin/env bash
# kaniko 1.28.3 (osscontainertools): if the path of a --registry-map has a dot, kaniko asks the host of that name, not the mirror.
#
# Its README allows "ORIGIN=MIRROR/PATH", and caches often name that path after the origin. kaniko parses "PATH/REPOSITORY" as an
# image name, with the mirror only as the default registry. --skip-default-registry-fallback does not prevent it. The warmer stands in
# for the executor here: they share this code.
#
# Seen: path origin-invalid: GET /v2/origin-invalid/app/manifests/1; path origin.invalid: CONNECT origin.invalid:443
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
CGO_ENABLED=0 GOBIN=$dir go install github.com/osscontainertools/kaniko/cmd/warmer@v1.28.3 2>build.log || { cat build.log; exit 1; }

# One server is the mirror, and the proxy for all other hosts.
mkdir -p root/v2
address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
python3 -u -m http.server --directory root --bind 127.0.0.1 "${address#*:}" >/dev/null 2>>requests &
server=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/"

asked() {
    : >requests
    HOME=$dir HTTPS_PROXY=http://$address NO_PROXY='' no_proxy='' ./warmer --cache-dir "$dir/cache" --image origin.invalid/app:1 \
        --registry-map "origin.invalid=$address/$1" --skip-default-registry-fallback >/dev/null 2>&1 || true
    echo "path $1: $(grep --text --only-matching --perl-regexp '(GET \S+/manifests/|CONNECT )\S+' requests | sort --unique | xargs)"
}
seen="$(asked origin-invalid); $(asked origin.invalid)"
echo "$seen"
[[ $seen == "path origin-invalid: GET /v2/origin-invalid/app/manifests/1; path origin.invalid: CONNECT origin.invalid:443" ]]
