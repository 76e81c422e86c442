#!/usr/bin/env bash
# @huggingface/gguf 0.4.6: gguf() returns only the start of a string that reaches past the file's first 2 MB, without an error.
#
# It reads a header in chunks of 2,000,000 bytes, and gets the next one when a read fails. The read of a string's bytes does not
# fail: it ends with the chunk. The keys behind it are right again. GGUF has a key for a whole tokenizer.json, which can be that
# long. buildGgufHeader() then writes the short string into the new header, so an edit of another key damages the model.
# Python's gguf 0.19.0 writes the file here, and reads it before and after such an edit.
#
# Seen: Python: 3000000 old; JavaScript: 1999885 old; Python after the edit: 1999885 new
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile gguf==0.19.0
npm install --prefix "$dir" --silent --ignore-scripts --no-audit @huggingface/gguf@0.4.6

venv/bin/python - <<'PYTHON'
import gguf, numpy

writer = gguf.GGUFWriter("model.gguf", "llama")
writer.add_string(gguf.Keys.Tokenizer.HF_JSON, "{" + " " * 2_999_998 + "}")
writer.add_name("old")
writer.add_tensor("weight", numpy.ones(8, numpy.float32))
writer.write_header_to_file()
writer.write_kv_data_to_file()
writer.write_tensors_to_file()
writer.close()
PYTHON

cat >read.py <<'PYTHON'
import sys

import gguf

fields = gguf.GGUFReader(sys.argv[1]).fields
print(len(fields[gguf.Keys.Tokenizer.HF_JSON].contents()), fields["general.name"].contents())
PYTHON

cat >edit.mjs <<'JAVASCRIPT'
import { openAsBlob, writeFileSync } from "node:fs";
import { buildGgufHeader, gguf } from "@huggingface/gguf";

const model = await gguf("model.gguf", { allowLocalFile: true, typedMetadata: true });
console.log(model.metadata["tokenizer.huggingface.json"].length, model.metadata["general.name"]);

model.typedMetadata["general.name"].value = "new";
const file = await openAsBlob("model.gguf");
const header = await buildGgufHeader(file, model.typedMetadata, model);
writeFileSync("edited.gguf", await new Blob([header, file.slice(Number(model.tensorDataOffset))]).bytes());
JAVASCRIPT
seen="Python: $(venv/bin/python read.py model.gguf); JavaScript: $(FORCE_COLOR=0 node edit.mjs)"
seen+="; Python after the edit: $(venv/bin/python read.py edited.gguf)"
echo "$seen"
[[ $seen == "Python: 3000000 old; JavaScript: 1999885 old; Python after the edit: 1999885 new" ]]
