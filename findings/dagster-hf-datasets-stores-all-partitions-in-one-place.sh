#!/usr/bin/env bash
# dagster-hf-datasets 0.0.2: its IO manager stores all partitions of a data set in one place, so each has the rows of the last one.
#
# hf_dataset_asset() loads the configuration or revision that a partition's key names. HFParquetIOManager, of the same package,
# names its directory by the asset alone. Each run succeeds. Here the partitions "en" and "fr" are loaded, and then a second asset
# reads "en". Dagster's own IO manager is the control.
#
# Seen: FilesystemIOManager: hello; HFParquetIOManager: bonjour
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3.14 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile dagster-hf-datasets==0.0.2 dagster==1.13.35 datasets==5.3.0

mkdir greetings
printf 'text\nhello\n' >greetings/en.csv
printf 'text\nbonjour\n' >greetings/fr.csv
cat >greetings/README.md <<'CARD'
---
configs:
- {config_name: en, data_files: en.csv}
- {config_name: fr, data_files: fr.csv}
---
CARD

cat >check.py <<'PYTHON'
import dagster
from dagster_hf_datasets import HuggingFaceResource, hf_dataset_asset
from dagster_hf_datasets.io_manager import HFParquetIOManager

LANGUAGES = dagster.StaticPartitionsDefinition(["config:en", "config:fr"])


@hf_dataset_asset(path="greetings", split="train", partitions_def=LANGUAGES)
def source():
    pass


@dagster.asset(partitions_def=LANGUAGES)
def reader(source):
    return source


def english(manager):
    resources = {"huggingface": HuggingFaceResource(), "io_manager": manager}
    for key in LANGUAGES.get_partition_keys():
        dagster.materialize([source], partition_key=key, resources=resources)
    result = dagster.materialize([source, reader], selection=[reader], partition_key="config:en", resources=resources)
    return f"{type(manager).__name__}: {result.output_for_node('reader')[0]['text']}"


print(english(dagster.FilesystemIOManager(base_dir="own")), english(HFParquetIOManager(base_dir="hf")), sep="; ")
PYTHON
seen=$(HOME="$dir" HF_HOME="$dir/cache" HF_HUB_OFFLINE=1 venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "FilesystemIOManager: hello; HFParquetIOManager: bonjour" ]]
