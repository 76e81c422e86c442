"""The work of the Python clients: ``programs.py CLIENT TASK``, where TASK is JSON.

It prints one JSON object: for each step its result, or the class of its error. It runs in the
clients' own environments, so it imports nothing of the project.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

Steps = Iterator[tuple[str, Callable[[], object]]]
Task = dict[str, Any]


def _hash(path: str | Path) -> str:
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()


def _huggingface_hub(task: Task) -> Steps:
    hub = importlib.import_module("huggingface_hub")
    name = task["model"]
    at = {"revision": task["revision"]}
    fresh = {"cache_dir": task["scratch"]}
    files = hub.HfFileSystem()
    root = f"{name}@{task['revision'].replace('/', '%2F')}"

    def download(path: str, repository: str = name, **options: Any) -> str:
        return _hash(hub.hf_hub_download(repository, path, **(at | options)))

    def snapshot() -> dict[str, str]:
        top = Path(hub.snapshot_download(name, **at, **fresh))
        return {
            str(each.relative_to(top)): _hash(each) for each in top.rglob("*") if each.is_file()
        }

    def tree(*directory: str, **options: Any) -> list[tuple[str, int]]:
        entries = hub.list_repo_tree(name, *directory, **at, **options)
        return sorted((each.path, getattr(each, "size", 0)) for each in entries)

    for path in task["paths"]:
        yield f"download {path}", partial(download, path)
    yield "absent file", partial(download, "absent.json")
    yield "absent revision", partial(download, "config.json", revision="absent")
    yield "absent model", partial(download, "config.json", "Team/absent")
    yield "no token", partial(download, "model.safetensors", token=False, **fresh)
    yield "snapshot", snapshot
    yield "tree", partial(tree, recursive=True)
    yield "expanded tree", partial(tree, "onnx", expand=True)
    yield "absent directory", partial(tree, "absent")
    yield "paths", lambda: sorted(e.path for e in hub.get_paths_info(name, task["paths"], **at))
    yield "branches", lambda: sorted(each.name for each in hub.list_repo_refs(name).branches)
    yield "ls", lambda: sorted(files.ls(root, detail=False))
    yield "range", lambda: files.cat_file(f"{root}/model.safetensors", 300_000, 300_032).hex()


def _datasets(task: Task) -> Steps:
    datasets = importlib.import_module("datasets")

    def rows(name: str, **options: Any) -> tuple[int, str]:
        loaded = list(datasets.load_dataset(name, split="train", **options))
        return len(loaded), hashlib.sha256(repr(loaded).encode()).hexdigest()

    yield "JSON", partial(rows, "Team/lines")
    yield "streamed parquet", partial(rows, "Team/table", streaming=True)
    yield "parquet", partial(rows, "Team/table")
    yield "absent", partial(rows, "Team/absent")


def _transformers(task: Task) -> Steps:
    transformers = importlib.import_module("transformers")
    at = {"revision": task["revision"]}
    configuration = transformers.AutoConfig.from_pretrained
    tokenizer = transformers.AutoTokenizer.from_pretrained
    yield "configuration", lambda: configuration(task["model"], **at).n_layer
    yield "tokenizer", lambda: tokenizer(task["model"], **at)("one two three")["input_ids"]
    yield "absent", lambda: configuration("Team/absent").n_layer


def _parquet(task: Task) -> Steps:
    """Writes a table of several row groups, so that streaming reads ranges."""
    arrow = importlib.import_module("pyarrow")
    parquet = importlib.import_module("pyarrow.parquet")
    texts = [hashlib.shake_128(b"%d" % number).hexdigest(2000) for number in range(300)]
    table = arrow.table({"text": texts})
    yield "written", partial(parquet.write_table, table, task["path"], row_group_size=50)


def _timed_load(task: Task) -> Steps:
    """For the benchmark: the import is not timed, and all hosts begin together."""
    load_dataset = importlib.import_module("datasets").load_dataset

    def load() -> tuple[int, float]:
        Path(task["ready"]).touch()
        while not Path(task["start"]).exists():
            time.sleep(0.01)
        began = time.monotonic()
        rows = len(load_dataset(task["name"], split="train"))
        return rows, time.monotonic() - began

    yield "load", load


def main() -> None:
    programs = (_huggingface_hub, _datasets, _transformers, _parquet, _timed_load)
    steps = {each.__name__[1:]: each for each in programs}[sys.argv[1]]
    outcomes: dict[str, object] = {}
    for name, step in steps(json.loads(sys.argv[2])):
        try:
            outcomes[name] = step()
        except Exception as error:  # noqa: BLE001 - its class is the outcome
            print(f"{name}: {error!r:.600}", file=sys.stderr)
            outcomes[name] = {"error": type(error).__name__}
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main()
