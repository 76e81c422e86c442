#!/usr/bin/env bash
# mlcroissant 1.1.1: of a tar whose last file is a zip, as NumPy's .npz is, it unpacks only the inside of that file.
#
# It ignores the declared format, and asks zipfile.is_zipfile() first. That looks for a zip's directory near the end of a file, and
# finds the one of the last member. The checksum is right, and the data set loads with other files than the archive has.
# Here two tars have two samples each, saved by numpy.save() and by numpy.savez(pixels=...). The file set takes "*.np?".
#
# Seen: tar of npy: 0.npy 1.npy; tar of npz: pixels.npy
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile mlcroissant==1.1.1

cat >check.py <<'PYTHON'
import hashlib, json, pathlib, tarfile

import mlcroissant as mlc, numpy


def names(suffix, save):
    archive = pathlib.Path(f"{suffix}.tar")
    with tarfile.open(archive, "w") as tar:
        for number in range(2):
            save(f"{number}.{suffix}", [number])
            tar.add(f"{number}.{suffix}")
    digest = hashlib.sha256(archive.read_bytes()).hexdigest()
    files = [
        mlc.FileObject(id="tar", name="tar", content_url=archive.name, encoding_formats=["application/x-tar"], sha256=digest),
        mlc.FileSet(id="set", name="set", contained_in=["tar"], includes=["*.np?"], encoding_formats=["application/octet-stream"]),
    ]
    source = mlc.Source(file_set="set", extract=mlc.Extract(file_property=mlc.FileProperty.filename))
    field = mlc.Field(id="samples/name", name="name", data_types=[mlc.DataType.TEXT], source=source)
    metadata = mlc.Metadata(name=suffix, distribution=files, record_sets=[mlc.RecordSet(id="samples", name="samples", fields=[field])])
    pathlib.Path("croissant.json").write_text(json.dumps(metadata.to_json()))
    return " ".join(record["samples/name"].decode() for record in mlc.Dataset("croissant.json").records("samples"))


print(f"tar of npy: {names('npy', numpy.save)}; tar of npz: {names('npz', lambda name, data: numpy.savez(name, pixels=data))}")
PYTHON
seen=$(env --ignore-environment HOME="$dir" venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "tar of npy: 0.npy 1.npy; tar of npz: pixels.npy" ]]
