#!/usr/bin/env bash
# regctl 0.12.1: after one 429 or 503 for the list of referrers, "image copy --referrers" copies none, and succeeds without a warning.
#
# By the distribution-spec a 404 says that a registry lacks the referrers API. regctl concludes that from any error, without a second try,
# and looks for the tag sha256-DIGEST, which such a registry does not have. The same error for a manifest is retried, and oras retries both.
# Here the registry is olareg 0.3.0, behind a handler that refuses one request when told to.
#
# Seen: regctl: 429 for manifests 1, 429 for referrers 0, 503 for referrers 0; oras: 429 for manifests 1, 429 for referrers 1, 503 for referrers 1
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge oras=1.2.3 >/dev/null

cat >main.go <<'GO'
package main

import (
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/olareg/olareg"
	"github.com/olareg/olareg/config"
)

type refusal struct {
	prefix string
	status int
}

func main() {
	registry, err := olareg.New(config.Config{Storage: config.ConfigStorage{StoreType: config.StoreMem}})
	if err != nil {
		log.Fatal(err)
	}
	var next atomic.Pointer[refusal]
	http.HandleFunc("/refuse/{kind}/{status}", func(_ http.ResponseWriter, request *http.Request) {
		status, _ := strconv.Atoi(request.PathValue("status"))
		next.Store(&refusal{"/v2/source/" + request.PathValue("kind"), status})
	})
	http.HandleFunc("/v2/", func(writer http.ResponseWriter, request *http.Request) {
		if due := next.Load(); due != nil && strings.HasPrefix(request.URL.Path, due.prefix) && next.CompareAndSwap(due, nil) {
			writer.Header().Set("Retry-After", "1")
			writer.WriteHeader(due.status)
			return
		}
		registry.ServeHTTP(writer, request)
	})
	log.Fatal(http.ListenAndServe(os.Args[1], nil))
}
GO
export CGO_ENABLED=0
{
    go mod init finding && go get github.com/olareg/olareg@v0.3.0 && go build -mod=mod -o busy . &&
        GOBIN="$dir/tools/bin" go install github.com/regclient/regclient/cmd/regctl@v0.12.1
} 2>build.log || { cat build.log; exit 1; }
export PATH="$dir/tools/bin:$PATH" HOME="$dir"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
./busy "$address" &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >log 2>&1 || { cat log >&2; exit 1; }; }
run regctl registry set --tls disabled "$address"
echo content >file
run oras push --plain-http "$address/source:1" file
run oras attach --plain-http --artifact-type example/sbom "$address/source:1" file

referrers_of_copies() {
    local refusal target
    for refusal in manifests/429 referrers/429 referrers/503; do
        target=$address/$1/$refusal/copy:1
        run curl --fail "http://$address/refuse/$refusal"
        run "$@" "$address/source:1" "$target"
        if [[ $refusal == referrers/* ]] && grep --ignore-case warn log; then exit 1; fi
        echo "${refusal#*/} for ${refusal%/*} $(regctl artifact list --format '{{len .Descriptors}}' "$target")"
    done | paste --serial --delimiters , | sed 's/,/, /g'
}
seen="regctl: $(referrers_of_copies regctl image copy --referrers)"
seen+="; oras: $(referrers_of_copies oras cp --recursive --from-plain-http --to-plain-http)"
echo "$seen"
expected="regctl: 429 for manifests 1, 429 for referrers 0, 503 for referrers 0"
[[ $seen == "$expected; oras: 429 for manifests 1, 429 for referrers 1, 503 for referrers 1" ]]
