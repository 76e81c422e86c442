#!/usr/bin/env bash
# kit 1.17.0 (KitOps): after a pull of a ModelKit that builds on another one with the same tag, its name stands for that other one.
#
# A Kitfile may name a ModelKit as its model, as a fine-tuned adapter names its base. "kit pull tuned:1" pulls the base too, but files
# it, with its tag, in the local repository "tuned". If the tags are equal, as "latest" often is, the base replaces what was asked for.
# The pull succeeds, and "kit unpack" then writes the model without its adapter. Without a pull before it, "kit unpack" is right.
#
# Seen: no pull: adapter.bin weights.bin; pull, other tag: adapter.bin weights.bin; pull, same tag: weights.bin
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
for program in github.com/kitops-ml/kitops@v1.17.0 github.com/olareg/olareg/cmd/olareg@v0.3.0; do
    GOBIN="$dir/bin" CGO_ENABLED=0 go install "$program" 2>build.log || { cat build.log; exit 1; }
done
export PATH="$dir/bin:$PATH" HOME="$dir" KITOPS_HOME="$dir/author"

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
olareg serve --addr 127.0.0.1 --port "${address#*:}" --store-type mem >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"
run() { "$@" >"$dir/log" 2>&1 || { cat "$dir/log" >&2; exit 1; }; }

mkdir base tuned
echo weights >base/weights.bin
echo adapter >tuned/adapter.bin
echo '{manifestVersion: 1.0.0, model: {path: weights.bin}}' >base/Kitfile
echo "{manifestVersion: 1.0.0, model: {path: '$address/base:1', parts: [{path: adapter.bin}]}}" >tuned/Kitfile
for name in base:1 tuned:1 tuned:2; do
    run kitops pack "${name%:*}" --tag "$address/$name"
    run kitops push --plain-http "$address/$name"
done

# Each case has an empty store of its own.
files() {
    KITOPS_HOME=$(mktemp -d -p "$dir")
    if [[ $1 == pull ]]; then run kitops pull --plain-http "$address/$2"; fi
    run kitops unpack --plain-http "$address/$2" --dir "$KITOPS_HOME/files"
    (cd "$KITOPS_HOME/files" && echo *.bin)
}
seen="no pull: $(files direct tuned:1); pull, other tag: $(files pull tuned:2); pull, same tag: $(files pull tuned:1)"
echo "$seen"
[[ $seen == "no pull: adapter.bin weights.bin; pull, other tag: adapter.bin weights.bin; pull, same tag: weights.bin" ]]
