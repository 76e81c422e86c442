#!/usr/bin/env bash
# nerdctl 2.4.2: certs.d/_default hides the hosts.toml of each registry whose name has no port.
#
# containerd reads _default only for registries without a directory. nerdctl's own resolver first looks for NAME:443, and that
# lookup already falls back to _default. So NAME/hosts.toml, with its server and CA, is not read. That resolver serves "manifest" and
# "login"; pulls with containerd 2 are the daemon's, which reads NAME.
#
# Seen: alone: own; beside _default: default; also as NAME:443: own
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
source=$(go mod download -json github.com/containerd/nerdctl/v2@v2.4.2 | python3 -c 'import json, sys; print(json.load(sys.stdin)["Dir"])')
cp -r "$source" source
chmod -R u+w source
CGO_ENABLED=0 go build -C source -mod=mod -o "$dir/nerdctl" ./cmd/nerdctl 2>build.log || { cat build.log; exit 1; }

port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
python3 -u -m http.server --bind 127.0.0.1 "$port" >/dev/null 2>>requests &
server=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://127.0.0.1:$port/"

configure() {
    mkdir -p "certs.d/$1"
    echo "server = \"http://127.0.0.1:$port/$2\"" >"certs.d/$1/hosts.toml"
}
asked() {
    : >requests
    HOME=$dir ./nerdctl --hosts-dir "$dir/certs.d" --data-root "$dir/data" manifest inspect localhost/app:1 >/dev/null 2>&1 || true
    grep --only-matching --perl-regexp '(?<= /)\w+(?=/v2/app/)' requests | sort --unique | xargs
}
configure localhost own
seen="alone: $(asked)"
configure _default default
seen+="; beside _default: $(asked)"
configure localhost:443 own
seen+="; also as NAME:443: $(asked)"
echo "$seen"
[[ $seen == "alone: own; beside _default: default; also as NAME:443: own" ]]
