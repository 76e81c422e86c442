#!/usr/bin/env bash
# datasets 5.3.0: it reads the labels of each Parquet file with the class names of the first one, so a dog becomes a cat.
#
# to_parquet() stores a label as a number, and the names of the classes in the file's metadata. load_dataset() reads these names
# from one file only, and keeps the numbers of the others. It gives no warning. Here each split is encoded by itself, and the test
# split has no cat. concatenate_datasets() refuses the same two data sets, because their classes differ.
#
# Seen: alone: dog fox; as a split: cat dog; streamed: cat dog; concatenated: ValueError; warnings: none
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile datasets==5.3.0

cat >check.py <<'PYTHON'
import datasets

datasets.disable_progress_bars()


def write(split, labels):
    rows = datasets.Dataset.from_dict({"label": labels}).class_encode_column("label")
    rows.to_parquet(f"animals/{split}.parquet")
    return rows


def names(rows):
    return " ".join(rows.features["label"].int2str(row["label"]) for row in rows)


splits = [write("train", ["cat", "dog", "fox"]), write("test", ["dog", "fox"])]
try:
    concatenated = names(datasets.concatenate_datasets(splits))
except ValueError:
    concatenated = "ValueError"
print(
    f"alone: {names(datasets.Dataset.from_parquet('animals/test.parquet'))}",
    f"as a split: {names(datasets.load_dataset('animals', split='test'))}",
    f"streamed: {names(datasets.load_dataset('animals', split='test', streaming=True))}",
    f"concatenated: {concatenated}",
    sep="; ",
)
PYTHON
mkdir animals
seen=$(HF_HOME="$dir/hf" HF_HUB_OFFLINE=1 venv/bin/python check.py 2>log) || { tail log; exit 1; }
warnings=$(<log)
seen+="; warnings: ${warnings:-none}"
echo "$seen"
[[ $seen == "alone: dog fox; as a split: cat dog; streamed: cat dog; concatenated: ValueError; warnings: none" ]]
