#!/usr/bin/env bash
# flyteplugins-huggingface 2.12.1: a task that returns a filtered or split data set passes all of the original rows to the next task.
#
# datasets keeps the result of filter() and train_test_split() as the whole table plus a list of indices. The plugin saves the table
# and not the list. So a test split also holds each row of the training split, and the run succeeds. The plugin's README has a task
# that returns a filter(). With flatten_indices() the rows are right. Here the tasks run locally, on the numbers 0 to 5.
#
# Seen: filter: returned 135, received 012345; test split: returned 40, received 012345; flattened: returned 135, received 135
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check --no-compile flyteplugins-huggingface==2.12.1 flyte==2.17.0 datasets==5.3.0

cat >check.py <<'PYTHON'
import datasets, flyte

environment = flyte.TaskEnvironment("finding")
CASES = {
    "filter": lambda rows: rows.filter(lambda row: row["n"] % 2),
    "test split": lambda rows: rows.train_test_split(test_size=2, seed=1)["test"],
    "flattened": lambda rows: rows.filter(lambda row: row["n"] % 2).flatten_indices(),
}
returned = {}


@environment.task
async def choose(case: str) -> datasets.Dataset:
    rows = CASES[case](datasets.Dataset.from_dict({"n": range(6)}))
    returned[case] = "".join(map(str, rows["n"]))
    return rows


@environment.task
async def read(rows: datasets.Dataset) -> str:
    return "".join(map(str, rows["n"]))


@environment.task
async def both(case: str) -> str:
    return await read(await choose(case))


flyte.init()
received = {case: flyte.with_runcontext(mode="local", raw_data_path="raw").run(both, case).outputs()[0] for case in CASES}
print("; ".join(f"{case}: returned {returned[case]}, received {received[case]}" for case in CASES))
PYTHON
seen=$(env --ignore-environment HOME="$dir" TMPDIR="$dir" venv/bin/python check.py 2>log) || { tail log; exit 1; }
echo "$seen"
[[ $seen == "filter: returned 135, received 012345; test split: returned 40, received 012345; flattened: returned 135, received 135" ]]
