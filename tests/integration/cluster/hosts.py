"""Hosts that are set up as an operator does it: by ``init``, ``join`` and ``config``."""

from __future__ import annotations

import asyncio
import json
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from eagle_node.security.cluster_key import KeyRing, load_key_file
from tests.support import write
from tests.support.fleet import until_converged
from tests.support.node import EAGLE_NODE, PATIENT, UNMEASURED, Node
from tests.support.process import CommandFailed, run
from tests.support.registry import free_port
from tests.support.site import Site


@dataclass
class Hosts:
    """Hosts on loopback, each with a configuration file in a directory of its name."""

    site: Site[Any]

    def config(self, name: str) -> Path:
        path = self.site.directory / name / "config.toml"
        if not path.exists():
            write(
                path,
                f'# Mine.\nname = "{name}"\ndata-dir = "data"\nadvertise = "127.0.0.1"\n'
                f"peer-port = {free_port()}\n",
            )
        return path

    def key_file(self, name: str) -> Path:
        return self.site.directory / name / "keys" / "cluster.key"

    def keys(self, name: str) -> KeyRing:
        return load_key_file(self.key_file(name))

    def files(self, name: str) -> dict[Path, bytes]:
        """Configuration and key."""
        paths = [
            self.config(name),
            self.key_file(name),
            *self.config(name).parent.glob("conf.d/*.toml"),
        ]
        return {path: path.read_bytes() for path in paths if path.exists()}

    async def run(self, name: str, *words: str) -> str:
        return (await run([*EAGLE_NODE, *words, "--config", str(self.config(name))])).stdout

    async def refused(self, name: str, *words: str) -> str:
        """The output of a command that fails, and changes no file."""
        before = self.files(name)
        with pytest.raises(CommandFailed) as failure:
            await self.run(name, *words)
        assert self.files(name) == before
        assert "Traceback" not in str(failure.value)
        return str(failure.value)

    async def start(self, name: str, *flags: str) -> Node:
        config = f"--config={self.config(name)}"
        port = f"--peer-port={tomllib.loads(self.config(name).read_text())['peer-port']}"
        return await self.site.node(name, config, port, UNMEASURED, PATIENT, *flags)

    async def invitation(self, name: str) -> tuple[str, str]:
        """Address and token of a running host."""
        printed = json.loads(await self.run(name, "token", "--ttl=1h", "--json"))
        return printed["address"], printed["token"]

    async def cluster(self, *names: str, flags: tuple[str, ...] = ()) -> list[Node]:
        first, *others = names
        await self.run(first, "init")
        nodes = [await self.start(first, *flags)]
        invitation = await self.invitation(first)
        for name in others:
            await self.run(name, "join", *invitation)
        nodes += await asyncio.gather(*(self.start(name, *flags) for name in others))
        await until_converged(*nodes)
        if len(nodes) >= 3:  # only then may any of them stop
            await nodes[-1].until_status(lambda status: len(status["cluster"]["voters"]) >= 3)
        return nodes

    async def rotate(self, name: str, *flags: str) -> Any:
        return json.loads(await self.run(name, "keys", "rotate", "--json", *flags))


async def settings_of(node: Node) -> dict[str, str]:
    return {each["key"]: each["value"] for each in (await node.api("/v1/settings"))["settings"]}
