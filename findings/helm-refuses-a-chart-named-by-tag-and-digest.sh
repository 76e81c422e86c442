#!/usr/bin/env bash
# Helm 4.3.3: "helm template" refuses a chart in a registry that is named by its tag and its right digest, though either alone works.
#
# The digest in such a name is the manifest's, as "helm push" prints it. With a tag beside it, Helm checks that the two agree, and then
# compares the same digest with the hash of the chart's archive, which is a layer. "helm pull" takes both, and Helm 4.2.0 renders it.
#
# Seen: 4.2.0: tag works, digest works, both works, pull works; 4.3.3: tag works, digest works, both digest mismatched, pull works
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
for program in helm.sh/helm/v4/cmd/helm@v4.3.3 github.com/olareg/olareg/cmd/olareg@v0.3.0; do
    GOBIN="$dir/bin" CGO_ENABLED=0 go install "$program" 2>build.log || { cat build.log; exit 1; }
done
micromamba create --yes --quiet --prefix "$dir/old" --channel conda-forge kubernetes-helm=4.2.0 >/dev/null
export PATH="$dir/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
olareg serve --addr 127.0.0.1 --port "${address#*:}" --store-type mem >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >"$dir/log" 2>&1 || { cat "$dir/log" >&2; exit 1; }; }

run helm create chart
run helm package chart
run helm push --plain-http chart-0.1.0.tgz "oci://$address/charts"
digest=$(sed -n 's/^Digest: //p' log)
name=oci://$address/charts/chart

try() {
    if HELM_CACHE_HOME=$(mktemp -d -p "$dir") "$@" --plain-http >log 2>&1; then
        echo works
    else
        grep --only-matching 'digest mismatched' log || cat log
    fi
}
names() {
    echo -n "tag $(try "$1" template "$name:0.1.0"), digest $(try "$1" template "$name@$digest"), "
    echo "both $(try "$1" template "$name:0.1.0@$digest"), pull $(try "$1" pull "$name:0.1.0@$digest")"
}
seen="4.2.0: $(names old/bin/helm); 4.3.3: $(names bin/helm)"
echo "$seen"
expected="4.2.0: tag works, digest works, both works, pull works"
[[ $seen == "$expected; 4.3.3: tag works, digest works, both digest mismatched, pull works" ]]
