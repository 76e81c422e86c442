#!/usr/bin/env bash
# buildah 1.43.0: after a pull of an image that it has built and pushed, the local manifest list with that image cannot be pushed again.
#
# After the pull, the manifest that the list names is not found, though nothing was removed. Probably the pull replaces it: a push
# compresses the layers, so the registry has another manifest for the same image id.
# A job that pushes a list, pulls it for a test, and then pushes it under a release's tag fails at its last step. It needs root.
#
# Seen: first push: ok; second push: ok; push after a pull: reading manifest for instance
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${registry:-}" 2>/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/tools" --channel conda-forge buildah=1.43.0 crane=0.21.6 >/dev/null
export PATH="$dir/tools/bin:$PATH" HOME="$dir" TMPDIR="$dir" CONTAINERS_CONF="$dir/containers.conf"

# buildah looks for netavark, though nothing here has a network.
mkdir -p helpers .config/containers
ln -s "$(type -P true)" helpers/netavark
printf '[engine]\nhelper_binaries_dir = ["%s"]\n' "$dir/helpers" >containers.conf
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >.config/containers/policy.json
buildah() { command buildah --root "$dir/root" --runroot "$dir/run" --storage-driver vfs "$@"; }

address=127.0.0.1:$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
crane registry serve --address "$address" >/dev/null 2>&1 &
registry=$!
curl --silent --output /dev/null --retry 50 --retry-delay 1 --retry-connrefused "http://$address/v2/"

mkdir context
echo hello >context/file
printf 'FROM scratch\nCOPY file /\n' >context/Containerfile
buildah build --quiet --manifest list context >/dev/null

push() {
    if buildah manifest push --quiet --all --tls-verify=false list "docker://$address/app:$1" 2>error; then
        echo ok
    else
        grep --only-matching 'reading manifest for instance' error || cat error
    fi
}
seen="first push: $(push test); second push: $(push again)"
buildah pull --quiet --tls-verify=false "$address/app:test" >/dev/null
seen+="; push after a pull: $(push release)"
echo "$seen"
[[ $seen == "first push: ok; second push: ok; push after a pull: reading manifest for instance" ]]
