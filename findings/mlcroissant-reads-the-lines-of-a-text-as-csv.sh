#!/usr/bin/env bash
# mlcroissant 1.1.1: if the first line of a text file has a comma, its "lines" are only what follows each line's comma.
#
# It reads text/plain with pandas.read_csv() and one column name, so pandas takes what precedes the comma for an index. A line without
# a comma becomes None. There is no error. Here one text of three lines is read with and without its commas.
#
# Seen: without commas: ['Hello world', 'Good day', 'Yes sir']; with commas: [' world', None, ' sir']
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile mlcroissant==1.1.1 pandas==3.1.2

cat >check.py <<'PYTHON'
import hashlib, json, pathlib

import mlcroissant as mlc


def lines(text):
    pathlib.Path("corpus.txt").write_bytes(text)
    digest = hashlib.sha256(text).hexdigest()
    file = mlc.FileObject(id="text", name="text", content_url="corpus.txt", encoding_formats=["text/plain"], sha256=digest)
    source = mlc.Source(file_object="text", extract=mlc.Extract(file_property=mlc.FileProperty.lines))
    field = mlc.Field(id="lines/text", name="text", data_types=[mlc.DataType.TEXT], source=source)
    metadata = mlc.Metadata(name="corpus", distribution=[file], record_sets=[mlc.RecordSet(id="lines", name="lines", fields=[field])])
    pathlib.Path("croissant.json").write_text(json.dumps(metadata.to_json()))
    return [record["lines/text"] and record["lines/text"].decode() for record in mlc.Dataset("croissant.json").records("lines")]


TEXT = b"Hello, world\nGood day\nYes, sir\n"
print(f"without commas: {lines(TEXT.replace(b',', b''))}; with commas: {lines(TEXT)}")
PYTHON
seen=$(env --ignore-environment HOME="$dir" venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "without commas: ['Hello world', 'Good day', 'Yes sir']; with commas: [' world', None, ' sir']" ]]
