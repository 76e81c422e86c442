#!/usr/bin/env bash
# libtorrent 2.1.1: of a directory with `train.csv` beside `train/`, it creates a hybrid torrent that it then refuses to load.
#
# A hybrid torrent, the default kind, names its files twice, and BEP 52 wants the same order in both places. The tree of version 2
# has "train" before "train.csv". The list of version 1 comes in the order of whole paths, where "." and "-" are less than "/".
# generate() reports no error. A name with "_", which is greater than "/", works, and so does libtorrent 2.0.15.
#
# Seen: 2.0.15: train.csv ok, train-labels ok, train_labels ok; 2.1.1: train.csv refused, train-labels refused, train_labels ok
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
PYENV_VERSION=3.13 python3.13 -m venv venv

cat >check.py <<'PYTHON'
import pathlib, tempfile

import libtorrent as lt


def outcome(name):
    root = pathlib.Path(tempfile.mkdtemp(dir=".")).absolute()
    (root / "train").mkdir()
    (root / "train/0.txt").write_text("a sample")
    (root / name).write_text("0,cat")
    if hasattr(lt, "list_files"):
        files = lt.list_files(str(root))
    else:
        lt.add_files(files := lt.file_storage(), str(root))
    torrent = lt.create_torrent(files)
    lt.set_piece_hashes(torrent, str(root.parent))
    created = lt.bencode(torrent.generate())
    try:
        lt.load_torrent_buffer(created)
    except RuntimeError as error:
        assert "the v1 and v2 file metadata does not match" in str(error), error
        info = lt.bdecode(created)[b"info"]
        assert info[b"files"][0][b"path"] == [name.encode()] and list(info[b"file tree"]) == [b"train", name.encode()]
        return f"{name} refused"
    return f"{name} ok"


print(", ".join(map(outcome, ["train.csv", "train-labels", "train_labels"])))
PYTHON
seen=
for version in 2.0.15 2.1.1; do
    venv/bin/pip install --quiet --disable-pip-version-check libtorrent==$version
    seen+="${seen:+; }$version: $(venv/bin/python check.py)"
done
echo "$seen"
[[ $seen == "2.0.15: train.csv ok, train-labels ok, train_labels ok; 2.1.1: train.csv refused, train-labels refused, train_labels ok" ]]
