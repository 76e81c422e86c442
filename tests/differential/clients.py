"""The real clients: where they are, how they are installed, and what the documentation says."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support import ROOT
from tests.support.model_clients import PYTHONS, conda_program

HERE = Path(__file__).parent
_BUILD = ROOT / "build" / "differential"
PYTHON = _BUILD / "venv" / "bin" / "python"
"""It has datasets and transformers."""
JAVASCRIPT = _BUILD / "javascript"
RUST = _BUILD / "rust" / "debug" / "hub-client"
RUST_0 = RUST.with_name("hub-client-0")
DOCKER = "/usr/bin/docker"
"""Debian's, which belongs to its dockerd."""
SEEDS = range(20)
DOCUMENT = ROOT / "docs" / "clients.md"
_TABLE = re.compile(r"^\| client \| version \|.*?\n(?=\n)", re.DOTALL | re.MULTILINE)
_HUB = "http://127.0.0.1:32/hf"
_POD = "http://NODE:PORT/hf"


@dataclass(frozen=True)
class Client:
    """A row of the table."""

    name: str
    version: Sequence[str | Path]
    """A command whose first number with a dot is the version."""
    setting: str
    in_container: str

    def installed_version(self) -> str | None:
        try:
            done = subprocess.run(self.version, capture_output=True, text=True, check=True)
        except (OSError, subprocess.CalledProcessError):
            return None
        found = re.search(r"[0-9]+(?:\.[0-9]+)+", done.stdout.rpartition("version is")[2])
        return found[0] if found else None

    def row(self, version: str) -> str:
        return f"| {self.name} | {version} | {self.setting} | {self.in_container} |\n"


def _package(python: Path, name: str) -> list[str | Path]:
    return [python, "-c", f"from importlib.metadata import version; print(version({name!r}))"]


def _python_client(name: str, python: Path, package: str) -> Client:
    return Client(name, _package(python, package), f"`HF_ENDPOINT={_HUB}`", f"`HF_ENDPOINT={_POD}`")


_OF_HOST = "the host's runtime pulls"
_HOST_NETWORK = "the same, in the host's network"
CLIENTS = (
    _python_client("huggingface_hub, `HfFileSystem`", Path(sys.executable), "huggingface_hub"),
    _python_client("huggingface_hub 0.x", PYTHONS["0.36"], "huggingface_hub"),
    _python_client("datasets, also streaming", PYTHON, "datasets"),
    _python_client("transformers: configurations, tokenizers", PYTHON, "transformers"),
    Client(
        "@huggingface/hub",
        [
            "node",
            "-p",
            f"require('{JAVASCRIPT}/node_modules/@huggingface/hub/package.json').version",
        ],
        f'`hubUrl: "{_HUB}"` in each call',
        f'`hubUrl: "{_POD}"`',
    ),
    Client(
        "hf-hub (Rust)",
        ["grep", "^hf-hub ", HERE / "rust" / "Cargo.toml"],
        f"`HF_ENDPOINT={_HUB}`",
        f"`HF_ENDPOINT={_POD}`",
    ),
    Client(
        "hf-hub 0.x",
        ["grep", "^hf-hub-0 ", HERE / "rust" / "Cargo.toml"],
        f"`ApiBuilder::from_env()` and `HF_ENDPOINT={_HUB}`",
        f"`HF_ENDPOINT={_POD}`",
    ),
    Client(
        "ollama",
        [conda_program("ollama"), "--version"],
        "`ollama pull --insecure 127.0.0.1:32/library/NAME`, "
        "or up to 0.34 [a proxy](models.md#ollama)",
        _HOST_NETWORK,
    ),
    Client("containerd", ["ctr", "--version"], "`eagle-node mirror install`", _OF_HOST),
    Client("skopeo", ["skopeo", "--version"], "`eagle-node mirror install`", _HOST_NETWORK),
    Client(
        "oras",
        [conda_program("oras"), "version"],
        "`--plain-http 127.0.0.1:32/REGISTRY/NAME`",
        _HOST_NETWORK,
    ),
    Client(
        "BuildKit in dockerd", ["dockerd", "--version"], "`eagle-node mirror install`", _OF_HOST
    ),
)


def install() -> None:
    """Install the pinned clients that `tests.support.model_clients` does not."""
    lock = HERE / "requirements.txt"
    subprocess.run([ROOT / ".ci" / "install", PYTHON.parent.parent, lock, "600"], check=True)
    if shutil.which("npm"):
        shutil.copytree(HERE / "javascript", JAVASCRIPT, dirs_exist_ok=True)
        subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit"], cwd=JAVASCRIPT, check=True)
    else:
        print("without npm, the tests of @huggingface/hub are skipped")
    if shutil.which("cargo"):
        # Cargo.toml pins the client. A lock file would name the registry of each package.
        sources = shutil.copytree(HERE / "rust", _BUILD / "rust-sources", dirs_exist_ok=True)
        build = ["cargo", "build", "--quiet", f"--target-dir={RUST.parent.parent}"]
        subprocess.run(build, cwd=sources, check=True)
    else:
        print("without cargo, the tests of hf-hub are skipped")


def write_table() -> None:
    """Put the versions that are installed here into the documentation. Exits if one is missing."""
    rows = ["| client | version | setting on the host | in a container |\n", "|---|---|---|---|\n"]
    for client in CLIENTS:
        if (version := client.installed_version()) is None:
            sys.exit(f"{client.name} is not installed, so {DOCUMENT.name} stays as it is")
        rows.append(client.row(version))
    DOCUMENT.write_text(_TABLE.sub(lambda _: "".join(rows), DOCUMENT.read_text()))
