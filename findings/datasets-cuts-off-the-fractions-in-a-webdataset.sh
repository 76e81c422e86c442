#!/usr/bin/env bash
# datasets 5.3.0: in a WebDataset whose first five samples have whole numbers in a JSON field, a later 0.75 is read as 0.
#
# It takes the types from these five samples, and converts each later value without checking for loss. It gives no warning, with or
# without streaming. JSON has one type of number, and JavaScript and Go write 1.0 as 1. The same scores as JSON Lines stay right.
# One sample earlier, the same fraction is an error.
#
# Seen: fifth in a tar: ArrowTypeError; sixth in a tar: 0; sixth in a streamed tar: 0; sixth in JSON Lines: 0.75; warnings: none
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile datasets==5.3.0

for place in 5 6; do
    for sample in $(seq $((place - 1))); do
        echo '{"score": 1}' >"$sample.json"
    done
    echo '{"score": 0.75}' >$place.json
    tar --create --file $place.tar ./*.json
done
cat ./*.json >6.jsonl

cat >check.py <<'PYTHON'
import datasets, pyarrow

datasets.disable_progress_bars()


def last_score(kind, file, **options):
    try:
        *_, row = datasets.load_dataset(kind, data_files=file, split="train", **options)
    except pyarrow.ArrowTypeError:
        return "ArrowTypeError"
    return row.get("json", row)["score"]


print(
    f"fifth in a tar: {last_score('webdataset', '5.tar')}",
    f"sixth in a tar: {last_score('webdataset', '6.tar')}",
    f"sixth in a streamed tar: {last_score('webdataset', '6.tar', streaming=True)}",
    f"sixth in JSON Lines: {last_score('json', '6.jsonl')}",
    sep="; ",
)
PYTHON
seen=$(HF_HOME="$dir/hf" HF_HUB_OFFLINE=1 venv/bin/python check.py 2>log) || { tail log; exit 1; }
warnings=$(<log)
seen+="; warnings: ${warnings:-none}"
echo "$seen"
[[ $seen == "fifth in a tar: ArrowTypeError; sixth in a tar: 0; sixth in a streamed tar: 0; sixth in JSON Lines: 0.75; warnings: none" ]]
