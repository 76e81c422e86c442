#!/usr/bin/env bash
# Docker 29.7 with the containerd image store: a mirror in hosts.toml that has a whole image cannot serve it while the registry is down.
#
# containerd's manual gives mirrors the capabilities "pull" and "resolve". From Docker 29.1 on, a pull also asks for the referrers of
# each attestation in the index. Only a host with the capability "referrers" is asked, so that is the registry itself, and its error
# ends the pull. BuildKit adds attestations by default. Run this as root: dockerd gets namespaces of its own.
#
# Seen: pull, resolve: fails at https://origin.invalid/v2/app/referrers; with referrers: pulled
set -euo pipefail
if [[ $# == 0 ]]; then
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    (
        cd "$dir" && go mod init finding && go get github.com/moby/moby/v2@v2.0.0-beta.23 &&
            CGO_ENABLED=0 go build -mod=mod -tags 'no_btrfs no_devmapper no_aufs no_zfs exclude_graphdriver_btrfs no_libnftables' \
                -o . github.com/moby/moby/v2/cmd/dockerd github.com/containerd/containerd/v2/cmd/containerd
    ) 2>"$dir/build.log" || { cat "$dir/build.log"; exit 1; }
    unshare --mount --net --pid --fork --kill-child --mount-proc bash "$0" "$dir"
    exit
fi
cd "$1"
for place in /etc /run /var/lib; do mount -t tmpfs tmpfs $place; done
ip link set lo up

cat >mirror.py <<'PYTHON'
import hashlib, http.server, json, platform

OCI = "application/vnd.oci.image."
content = {}

def add(kind, document, **fields):
    body = document if isinstance(document, bytes) else json.dumps(document).encode()
    digest = f"sha256:{hashlib.sha256(body).hexdigest()}"
    content[digest] = kind, body
    return {"mediaType": kind, "digest": digest, "size": len(body), **fields}

def manifest(system, layer, **fields):
    config = add(f"{OCI}config.v1+json", {**system, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}})
    kind = f"{OCI}manifest.v1+json"
    return add(kind, {"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]}, platform=system, **fields)

architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
image = manifest({"os": "linux", "architecture": architecture}, add(f"{OCI}layer.v1.tar", bytes(1024)))
notes = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": image["digest"]}
attestation = manifest({"os": "unknown", "architecture": "unknown"}, add("application/vnd.in-toto+json", {}), annotations=notes)
kind = f"{OCI}index.v1+json"
content["1"] = content[add(kind, {"schemaVersion": 2, "mediaType": kind, "manifests": [image, attestation]})["digest"]]

class Mirror(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        *_, route, name = self.path.partition("?")[0].split("/")
        if route == "referrers" or name not in content:
            return self.send_error(404)
        kind, body = content[name]
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    do_HEAD = do_GET

http.server.ThreadingHTTPServer(("127.0.0.1", 5000), Mirror).serve_forever()
PYTHON
python3 mirror.py 2>/dev/null &
PATH=$PWD:$PATH dockerd --feature containerd-snapshotter=true --storage-driver native --bridge none --iptables=false --ip6tables=false \
    --ip-forward=false --userland-proxy=false 2>dockerd.log &
api() { curl --silent --noproxy '*' --unix-socket /run/docker.sock "$@"; }
api --output /dev/null --retry 60 --retry-delay 1 --retry-all-errors http://docker/_ping || { cat dockerd.log; exit 1; }

mkdir -p /etc/docker/certs.d/origin.invalid
pull() {
    printf '[host."http://127.0.0.1:5000"]\ncapabilities = [%s]\n' "$1" >/etc/docker/certs.d/origin.invalid/hosts.toml
    api --request POST 'http://docker/images/create?fromImage=origin.invalid/app&tag=1' |
        sed -nE 's|.*(https://[^ ]*/referrers).*|fails at \1|p; s|.*"Status: .*|pulled|p'
}
seen="pull, resolve: $(pull '"pull", "resolve"'); with referrers: $(pull '"pull", "resolve", "referrers"')"
echo "$seen"
[[ $seen == "pull, resolve: fails at https://origin.invalid/v2/app/referrers; with referrers: pulled" ]]
