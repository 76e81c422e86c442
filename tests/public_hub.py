"""``python -m tests.public_hub``: a model of the public hub, directly and through two nodes.

It is no test of pytest, because those have no network. It fails if a file differs, or if the second
node's files come from the hub.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path

from eagle_node.config.config import PUBLIC_HUB
from tests.support.model_clients import HuggingFace, sha256_of
from tests.support.node import eagle_node
from tests.support.pulls import traffic

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
_PATTERNS = ["*.json", "*.txt", "model.safetensors"]


async def _hashes(client: HuggingFace) -> dict[str, str]:
    directory = await client.snapshot(MODEL, allow_patterns=_PATTERNS)
    files = filter(Path.is_file, directory.rglob("*"))
    return {str(each.relative_to(directory)): sha256_of(each) for each in files}


async def _compare(directory: Path) -> str:
    """What is wrong; empty if nothing is."""
    direct = await _hashes(HuggingFace(directory / "direct", PUBLIC_HUB))
    async with (
        eagle_node(directory / "seeder") as seeder,
        eagle_node(directory / "host", *seeder.pins) as host,
    ):
        for node in (seeder, host):
            found = await _hashes(HuggingFace(node.directory / "hf", f"{node.proxy_url}/hf"))
            if found != direct:
                return f"the files differ: {sorted(found.items() ^ direct.items())}"
        if from_hub := (await traffic(host))["registry_bytes"]:
            return f"the second node has got {from_hub} bytes from the hub"
    print(f"{MODEL}: {len(direct)} files have the same hashes directly and through two nodes")
    return ""


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="eagle-hub-") as name:
        sys.exit(asyncio.run(_compare(Path(name))) or 0)
