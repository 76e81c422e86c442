"""The clients of hubs."""

from __future__ import annotations

import hashlib
import json
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from tests.differential.builders import (
    EACH_SEED,
    Outcomes,
    differences,
    outcomes_of,
    python_program,
    reader_and_seeder,
)
from tests.differential.clients import JAVASCRIPT, PYTHON, RUST, RUST_0
from tests.differential.odd_hub import FORMER_NAME, MODEL, HubHabits, OddHub
from tests.support import KIB, write
from tests.support.hub import TOKEN, Repository, running_hub, serving_hub
from tests.support.layers import random_bytes
from tests.support.model_clients import PYTHONS, sha256_of
from tests.support.process import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.asyncio(loop_scope="module")]
_TOKENIZER = {
    "version": "1.0",
    "added_tokens": [],
    "pre_tokenizer": {"type": "Whitespace"},
    "model": {"type": "WordLevel", "vocab": {"?": 0, "one": 1, "two": 2}, "unk_token": "?"},
}
_FILES = {
    "README.md": b"# A model",
    "config.json": b'{"model_type": "gpt2", "n_layer": 3}',
    "tokenizer.json": json.dumps(_TOKENIZER).encode(),
    "tokenizer_config.json": b'{"tokenizer_class": "PreTrainedTokenizerFast"}',
    "model.safetensors": random_bytes(900 * KIB, "weights"),
    "onnx/model.bin": random_bytes(20 * KIB, "onnx"),
}
_PROGRAMS: dict[str, tuple[Path, list[object]]] = {
    "huggingface_hub": (PYTHONS["newest"], python_program(PYTHONS["newest"], "huggingface_hub")),
    "huggingface_hub_0": (PYTHONS["0.36"], python_program(PYTHONS["0.36"], "huggingface_hub")),
    "datasets": (PYTHON, python_program(PYTHON, "datasets")),
    "transformers": (PYTHON, python_program(PYTHON, "transformers")),
    "javascript": (JAVASCRIPT / "node_modules", ["node", JAVASCRIPT / "client.js"]),
    "rust": (RUST, [RUST]),
    "rust_0": (RUST_0, [RUST_0]),
}
"""What shows that a client is installed, and its command."""


@dataclass(frozen=True)
class Site:
    hub: OddHub
    files: dict[str, bytes]
    endpoint: str
    """That of the node."""

    @property
    def right(self) -> Outcomes:
        """The results that are known without a client."""
        hashes = {path: hashlib.sha256(content).hexdigest() for path, content in self.files.items()}
        downloads = {f"download {path}": each for path, each in hashes.items()}
        return downloads | {"snapshot": hashes, "paths": sorted(self.files)}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def table(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """A parquet file; empty without the library that writes it."""
    path = tmp_path_factory.mktemp("table") / "table.parquet"
    path.touch()
    if PYTHON.exists():
        await outcomes_of(python_program(PYTHON, "parquet"), {"path": str(path)})
    return path.read_bytes()


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=EACH_SEED)
async def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, table: bytes
) -> AsyncIterator[Site]:
    """With every second seed, clients call the node by a name, as pods call a Service."""
    habits = HubHabits.of(request.param)
    files = _FILES | {name: random_bytes(700, name) for name in habits.names}
    files |= {"empty": b""} if habits.has_empty_file else {}
    lines = {f"data/train-{n}.jsonl": b'{"number": %d}\n' % n * (n + 1) for n in range(6)}
    async with serving_hub(OddHub(habits)) as hub:
        for name in (MODEL, "datasets/Team/lines", "datasets/Team/table"):
            hub.repositories[name] = Repository(object_format=habits.object_format)
        hub.commit(MODEL, {"README.md": b"An earlier commit"}, access=habits.access)
        hub.commit(MODEL, files, branch=habits.revision)
        hub.commit("datasets/Team/lines", lines, access=habits.access)
        hub.commit("datasets/Team/table", {"data/train-0.parquet": table}, access=habits.access)
        directory = tmp_path_factory.mktemp("nodes")
        async with reader_and_seeder(directory, *hub.flags, "--models-listen=127.0.0.1:0") as node:
            host = socket.gethostname() if request.param % 2 else "127.0.0.1"
            yield Site(hub, files, f"http://{host}:{node.port('models')}/hf")


async def _work(client: str, site: Site, endpoint: str, home: Path) -> Outcomes:
    habits = site.hub.habits
    model = FORMER_NAME if habits.is_renamed else MODEL
    env = {"HF_HOME": str(home), "HF_ENDPOINT": endpoint, "HF_TOKEN": TOKEN}
    env |= {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
    write(home / "token", TOKEN)
    paths = list(site.files)
    if not client.startswith("rust"):
        task = {"model": model, "revision": habits.revision, "paths": paths}
        return await outcomes_of(_PROGRAMS[client][1], task | {"scratch": f"{home}/other"}, env=env)
    paths.append("absent.json")
    done = await run([str(_PROGRAMS[client][0]), model, habits.revision, *paths], env=env)
    lines = (line.partition(" ") for line in done.stdout.removesuffix("\n").split("\n"))
    return {
        f"download {path}": sha256_of(Path(rest)) if kind == "file" else {"error": rest}
        for path, (kind, _, rest) in zip(paths, lines, strict=True)
    }


@pytest.mark.parametrize("client", _PROGRAMS)
async def test_a_hub_client_gets_the_same_through_nodes(
    site: Site, client: str, tmp_path: Path
) -> None:
    """And the hub sends files to nobody but nodes, if these can verify them."""
    if not _PROGRAMS[client][0].exists():
        pytest.skip("make test-clients installs it")
    hub = site.hub
    direct = await _work(client, site, hub.url, tmp_path / "direct")
    hub.readers_of_files.clear()
    through = await _work(client, site, site.endpoint, tmp_path / "through")
    print(hub.habits, direct, sep="\n")
    assert differences(direct, through, site.right) == {}
    if hub.habits.is_understood:
        assert hub.readers_of_files <= {"eagle-node"}


@pytest.mark.skipif(not RUST.exists(), reason="make test-clients installs it")
async def test_hf_hub_caches_no_error_as_a_file_in_an_outage(tmp_path: Path) -> None:
    """The node has the listing, so the file's HEAD succeeds."""
    weights = "model.safetensors"
    async with running_hub() as hub, reader_and_seeder(tmp_path, *hub.flags) as node:
        hub.commit(MODEL, _FILES)
        env = {"HF_HOME": str(tmp_path / "hf"), "HF_ENDPOINT": f"{node.proxy_url}/hf"}

        async def download(path: str) -> list[str]:
            return (await run([str(RUST), MODEL, "main", path], env=env)).stdout.split()

        await download("README.md")
        hub.status = 503
        assert (await download(weights))[0] == "error"
        hub.status = 0
        _, path = await download(weights)
        assert sha256_of(Path(path)) == hashlib.sha256(_FILES[weights]).hexdigest()
