#!/bin/sh
# The same node on every host that is named, over ssh: ./install.sh 10.0.0.1 10.0.0.2 10.0.0.3
#
# Wants the .deb of `make package` (DEB, default: the newest in ../../dist) and ssh to the hosts as
# root, or as a user with sudo (REMOTE, default: ssh). The first host runs eagle-node init, the others
# eagle-node join; OPTIONS go to both, for example OPTIONS='--registry registry.example --yes'.
# Run it again after a change, or with more hosts: it changes nothing that is already so.
set -eu

if [ $# -eq 0 ]; then
    echo "usage: $0 HOST..." >&2
    exit 2
fi
here=$(cd "$(dirname "$0")" && pwd)
deb=${DEB:-$(find "$here/../../dist" -name 'eagle-node_*.deb' | sort | tail -n 1)}
if [ ! -f "$deb" ]; then
    echo "$0: no .deb; build it with make package-deb, or name it: DEB=/path/to/file.deb $0 ..." >&2
    exit 1
fi
remote=${REMOTE:-ssh}
first=$1

# on HOST: run the shell script of standard input there, as root
on() {
    $remote "$1" 'if [ "$(id -u)" = 0 ]; then exec sh -eu; else exec sudo sh -eu; fi'
}

# field NAME: that value of the JSON document in $invitation
field() {
    echo "$invitation" | sed -n "s/.*\"$1\": *\"\([^\"]*\)\".*/\1/p"
}

for host in "$@"; do
    echo "== $host"
    # A directory of its own, which nobody on that host can have prepared; apt's user has to read it.
    package=$($remote "$host" 'umask 022; dir=$(mktemp -d) && chmod 0755 "$dir" && echo "$dir"')/eagle-node.deb
    # shellcheck disable=SC2002
    cat "$deb" | $remote "$host" "cat > $package"
    {
        echo "export DEBIAN_FRONTEND=noninteractive"
        echo "apt-get install -qq -y --allow-downgrades $package"
        echo "rm -r $(dirname "$package")"
    } | on "$host"
    if [ "$host" = "$first" ]; then
        echo "eagle-node init ${OPTIONS:-} --json >/dev/null" | on "$host"
        continue
    fi
    # Each host gets a token of five minutes. It travels on standard input, where ps does not show it.
    invitation=$(echo "eagle-node token --ttl 5m --json" | on "$first")
    echo "echo $(field token) | eagle-node join '$(field address)' - ${OPTIONS:-}" | on "$host"
done
echo "== all hosts"
echo "eagle-node status" | on "$first"
