#!/usr/bin/env bash
# libtorrent 2.1.1: which URL a web seed is asked for depends on the size of the file.
#
# A web seed (BEP 19) of a torrent with one file is that file's own URL. This holds for v1 and hybrid torrents. A v2-only torrent
# asks for URL when the file's size is a multiple of the piece length, and for URL/NAME otherwise: libtorrent then counts a
# pad file behind the only file, and treats the torrent as one with several files.
#
# Seen, with pieces of 64 KiB:
#   196608 bytes: v1 /seed  hybrid /seed  v2 /seed
#   196609 bytes: v1 /seed  hybrid /seed  v2 /seed/layer.bin
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
PYENV_VERSION=3.13 python3.13 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check libtorrent==2.1.1
cat >"$dir/try.py" <<'PY'
import http.server, os, pathlib, tempfile, threading, time
import libtorrent as lt

PIECE = 65536
KINDS = {"v1": lt.create_torrent.v1_only, "hybrid": 0, "v2": lt.create_torrent.v2_only}


def asked_path(size: int, flags: int) -> str:
    """The path that a web seed is asked for until the download is complete."""
    content, asked = os.urandom(size), set()

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *_: object) -> None:
            pass

        def do_GET(self) -> None:
            asked.add(self.path)
            first, last = (int(x) for x in self.headers["Range"].removeprefix("bytes=").split("-"))
            part = content[first : last + 1]
            self.send_response(206)
            self.send_header("Content-Length", str(len(part)))
            self.send_header("Content-Range", f"bytes {first}-{last}/{size}")
            self.end_headers()
            self.wfile.write(part)

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory() as target:
        path = pathlib.Path(source, "layer.bin")
        path.write_bytes(content)
        maker = lt.create_torrent(lt.list_files(str(path)), PIECE, flags)
        lt.set_piece_hashes(maker, source)
        maker.add_url_seed(f"http://127.0.0.1:{server.server_port}/seed")
        off = dict.fromkeys(("enable_dht", "enable_lsd", "enable_upnp", "enable_natpmp"), False)
        session = lt.session({"listen_interfaces": "127.0.0.1:0", **off})
        torrent = lt.add_torrent_params()
        torrent.ti, torrent.save_path = lt.torrent_info(maker.generate()), target
        torrent.flags &= ~(lt.torrent_flags.paused | lt.torrent_flags.auto_managed)
        handle, deadline = session.add_torrent(torrent), time.monotonic() + 20
        while not handle.status().is_seeding:
            assert time.monotonic() < deadline, "the download did not complete"
            time.sleep(0.05)
        session.remove_torrent(handle)
    server.shutdown()
    (path_asked,) = asked
    return path_asked


def row(size: int) -> str:
    return f"{size} bytes: " + "  ".join(f"{k} {asked_path(size, f)}" for k, f in KINDS.items())


seen = [row(3 * PIECE), row(3 * PIECE + 1)]
print("libtorrent", lt.__version__, *seen, sep="\n")
assert seen == [
    "196608 bytes: v1 /seed  hybrid /seed  v2 /seed",
    "196609 bytes: v1 /seed  hybrid /seed  v2 /seed/layer.bin",
], "the behaviour has changed"
PY
"$dir/venv/bin/python" "$dir/try.py"
