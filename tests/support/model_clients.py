"""The real clients of models.

The newest huggingface_hub is a dependency of the tests. ``python -m tests.support.model_clients``
installs the others: huggingface_hub 0.36, and from conda-forge ollama, llama.cpp and oras.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support import ROOT
from tests.support.process import run

_OLD = ROOT / "build" / "models" / "venv"
_CONDA = ROOT / "build" / "models" / "conda"
_PACKAGES = ("ollama=0.24.0=cpu*", "llama.cpp=*=cpu*", "oras=1.2.3")
PYTHONS = {"newest": Path(sys.executable), "0.36": _OLD / "bin" / "python"}
_CALL = """
import json, sys, huggingface_hub as hub
try:
    outcome = {"result": eval(sys.argv[1])}
except Exception as error:
    outcome = {"error": f"{type(error).__name__}: {error}"}
print(json.dumps(outcome, default=str))
"""


class HubError(Exception):
    """huggingface_hub has raised an error. The text begins with the name of its class."""


@dataclass(frozen=True)
class HuggingFace:
    """huggingface_hub, with its cache below ``home``. Each call is a process."""

    home: Path
    endpoint: str
    version: str = "newest"
    namespace: str | None = None
    env: Mapping[str, str] = field(default_factory=dict)

    async def call(self, expression: str, *, timeout: float = 150.0) -> Any:
        """The value of an expression in which ``hub`` is the library. Raises `HubError`."""
        env = {"HF_HOME": str(self.home), "HF_ENDPOINT": self.endpoint, **self.env}
        env |= {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        argv = [str(PYTHONS[self.version]), "-c", _CALL, expression]
        done = await run(argv, env=env, namespace=self.namespace, timeout=timeout)
        outcome = json.loads(done.stdout.splitlines()[-1])
        if "error" in outcome:
            raise HubError(outcome["error"])
        return outcome["result"]

    async def content(self, name: str, path: str) -> bytes:
        """The bytes of the file that ``hf_hub_download`` returns."""
        file = Path(await self.call(f"hub.hf_hub_download({name!r}, {path!r})"))
        return await asyncio.to_thread(file.read_bytes)

    async def snapshot(self, name: str, **options: Any) -> Path:
        """The directory of ``snapshot_download``."""
        return Path(await self.call(f"hub.snapshot_download({name!r}, **{options!r})"))


def files_in(directory: Path) -> dict[str, bytes]:
    """The content of each file, by its relative path."""
    files = filter(Path.is_file, directory.rglob("*"))
    return {str(each.relative_to(directory)): each.read_bytes() for each in files}


def sha256_of(path: Path) -> str:
    """That of a file of any size, in hex."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def conda_program(name: str) -> Path:
    """Where `main` puts a program."""
    return _CONDA / "bin" / name


def main() -> None:
    """Install what is missing."""
    lock = ROOT / "tests" / "integration" / "models" / "requirements.txt"
    subprocess.run([ROOT / ".ci" / "install", _OLD, lock, "50"], check=True)
    if conda_program("ollama").exists():
        return
    if not shutil.which("micromamba"):
        print("without micromamba, the tests of ollama, llama.cpp and oras are skipped")
        return
    create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(_CONDA)]
    subprocess.run([*create, "--channel", "conda-forge", *_PACKAGES], check=True)


if __name__ == "__main__":
    main()
