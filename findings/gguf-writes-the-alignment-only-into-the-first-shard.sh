#!/usr/bin/env bash
# gguf 0.19.0: in a model that is written in shards with its own alignment, later shards read as other weights.
#
# GGUFWriter pads each shard as add_custom_alignment() says, but writes the key general.alignment only into the first. Readers assume
# 32 bytes for the others, and so can take padding for the start of the tensors. The library's own reader does so without
# an error. Here there are two tensors, one of ones and one of twos.
#
# Seen: 32 in shards: 1 2; 4096 in one file: 1 2; 4096 in shards: 1 0
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile gguf==0.19.0 numpy==2.6.0

cat >check.py <<'PYTHON'
import glob

import gguf, numpy


def write(name, alignment, per_shard):
    writer = gguf.GGUFWriter(f"{name}.gguf", "llama", split_max_tensors=per_shard)
    writer.add_custom_alignment(alignment)
    for value in (1, 2):
        writer.add_tensor(f"tensor{value}", numpy.full(8, value, numpy.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return sorted(glob.glob(f"{name}*.gguf"))


def values(paths):
    """The different values of each tensor."""
    tensors = [tensor for path in paths for tensor in gguf.GGUFReader(path).tensors]
    return " ".join("/".join(f"{value:g}" for value in numpy.unique(tensor.data)) for tensor in tensors)


cases = {"32 in shards": ("usual", 32, 1), "4096 in one file": ("whole", 4096, 0), "4096 in shards": ("paged", 4096, 1)}
print("; ".join(f"{case}: {values(write(*how))}" for case, how in cases.items()))
PYTHON
seen=$(HOME="$dir" venv/bin/python check.py)
echo "$seen"
[[ $seen == "32 in shards: 1 2; 4096 in one file: 1 2; 4096 in shards: 1 0" ]]
