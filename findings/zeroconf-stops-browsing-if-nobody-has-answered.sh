#!/usr/bin/env bash
# zeroconf 0.154.1: a ServiceBrowser that has found nothing sends its last query after 14 s.
#
# It asks four times, and from then on only to refresh records that it has. RFC 6762 section 5.2 has a continuous query go on, with
# growing intervals; the next would come within a minute. So a browser whose link is blocked at its start, as by a switch's
# spanning tree, does not find the services that are there already. Remedy: replace the browser while it knows nothing.
#
# Seen: queries after 0, 1, 5, 14 s, and no other in 90 s
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check zeroconf==0.154.1
cat >"$dir/try.py" <<'PY'
import select, socket, time
from zeroconf import ServiceBrowser, Zeroconf

listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
listener.bind(("224.0.0.251", 5353))
group = socket.inet_aton("224.0.0.251") + socket.inet_aton("127.0.0.1")
listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)

times = []
with Zeroconf(interfaces=["127.0.0.1"]) as zeroconf:
    ServiceBrowser(zeroconf, "_example._udp.local.", handlers=[lambda **_: None])
    end = time.monotonic() + 90
    while select.select([listener], [], [], max(0, end - time.monotonic()))[0]:
        if b"_example" in listener.recv(2048):
            times.append(time.monotonic())
seen = [round(each - times[0]) for each in times]
print("queries after", ", ".join(map(str, seen)), "s, and no other in 90 s")
assert seen == [0, 1, 5, 14], "the behaviour has changed"
PY
unshare --map-root-user --net sh -euc 'ip link set lo up; exec "$0/venv/bin/python" "$0/try.py"' "$dir"
