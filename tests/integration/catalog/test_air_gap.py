"""The commands of ``docs/sites.md``, with real clients, on hosts that reach no registry or hub."""

from __future__ import annotations

import asyncio
import re
import shlex
import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from tests.integration.catalog.commands import command, holders
from tests.support import MIB, ROOT, http
from tests.support.clients.containerd import containerd
from tests.support.clients.route import Route
from tests.support.fleet import until_converged
from tests.support.hub import running_hub
from tests.support.images import Image, push, runnable_image
from tests.support.model_clients import files_in
from tests.support.netns import network
from tests.support.node import DEFAULT_PORT, ELECTED, UNMEASURED, Node, cluster_key, eagle_node
from tests.support.process import run
from tests.support.registry import docker_registry
from tests.support.waiting import until_value

REGISTRY = "registry.example"
IMAGE = f"{REGISTRY}/team/app:1.2"
MODEL = "hf://acme/model"
FILES = {"config.json": b"{}", "empty": b"", "weights/a.safetensors": bytes(range(256)) * 12288}
ZONES = {"n1": "a", "n2": "a", "n3": "a", "n4": "b", "n5": "b", "n6": "a"}


class Page:
    """The page's commands for imports. Its files are in ``directory``."""

    def __init__(self, directory: Path) -> None:
        text = (ROOT / "docs" / "sites.md").read_text()
        section = text.partition("## No registry: import")[2].partition("\n## ")[0]
        self.left: list[str] = re.findall(r"^    (\S.*)$", section, re.MULTILINE)
        self._directory = directory

    def take(self, part: str) -> list[str]:
        """The words of the only command that has ``part``."""
        (line,) = (each for each in self.left if part in each)
        self.left.remove(line)
        files = ("app.tar", "model")
        return [str(self._directory / w) if w in files else w for w in shlex.split(line)]

    async def run(self, node: Node, part: str) -> str:
        return (await command(node, *self.take(part)[1:])).stdout


async def export(directory: Path, page: Page, image: Image) -> None:
    """On a host of the connected network. Registry and hub are gone afterwards."""
    async with docker_registry(directory / "registry") as registry, running_hub() as hub:
        await push(image, registry, "team/app", "1.2")
        hub.commit("acme/model", FILES)
        flags = ("--registry", f"{REGISTRY}={registry.url}", *hub.flags, *ELECTED)
        async with eagle_node(directory / "node", *flags, *cluster_key(directory / "key")) as node:
            await page.run(node, "get registry")
            await page.run(node, "get hf:")
            assert "1 of 1" in await page.run(node, "import registry")


async def download_model(page: Page, node: Node, home: Path) -> dict[str, bytes]:
    variable, program, *arguments = page.take("hf download")
    name, _, endpoint = variable.replace("127.0.0.1:14302", node.proxy_address).partition("=")
    argv = [str(Path(sys.executable).with_name(program)), *arguments]
    await run(argv, env={name: endpoint, "HF_HOME": str(home)}, namespace=node.namespace)
    (snapshot,) = (home / "hub" / "models--acme--model" / "snapshots").iterdir()
    return files_in(snapshot)


async def status_of_image(node: Node) -> int:
    url = f"{node.proxy_url}/v2/team/app/manifests/1.2?ns={REGISTRY}"
    return (await http.request("HEAD", url, namespace=node.namespace)).status


async def test_imports_outlast_deaths_and_restarts_and_reach_a_new_host(tmp_path: Path) -> None:
    image = runnable_image(tmp_path / "image", padding=3 * MIB)
    page = Page(tmp_path)
    await export(tmp_path, page, image)
    flags = ("--role", "auto", DEFAULT_PORT, UNMEASURED, *cluster_key(tmp_path / "closed.key"))
    async with network(list(ZONES)) as net, AsyncExitStack() as stack:
        nodes: dict[str, Node] = {}

        async def start(name: str) -> None:
            own = ("--name", name, "--zone", ZONES[name])
            starting = eagle_node(tmp_path / name, *flags, *own, on=net[name])
            nodes[name] = await stack.enter_async_context(starting)

        await asyncio.gather(*map(start, list(ZONES)[:5]))
        await until_converged(*nodes.values())
        assert "3 of 3" in await page.run(nodes["n1"], "import app.tar")
        assert "3 of 3" in await page.run(nodes["n1"], "import model")
        before = await holders(nodes["n5"])
        assert before.keys() == {IMAGE, MODEL}
        for names in before.values():
            assert len(names) >= 3
            assert {ZONES[each] for each in names} == {"a", "b"}

        second = next(each for each in before[IMAGE] if each != "n1")
        dead = [nodes.pop("n1"), nodes.pop(second)]
        await asyncio.gather(*map(Node.kill, dead))
        survivor = next(iter(nodes.values()))
        repaired = dict.fromkeys(before, sorted(nodes))
        await until_value(lambda: holders(survivor), repaired.__eq__, timeout=90)

        await asyncio.gather(*map(Node.kill, nodes.values()))
        await asyncio.gather(*map(Node.start, nodes.values()), start("n6"))
        new = nodes["n6"]
        await until_converged(*nodes.values())
        route = Route(name=REGISTRY, mirror=new.proxy_address)
        async with containerd(tmp_path / "ctr", route, namespace=new.namespace) as client:
            assert await client.pull(IMAGE) == image.digest
        assert await download_model(page, new, tmp_path / "hf") == FILES
        assert "acme/model" in await page.run(new, "--imported")

        await page.run(new, "--remove")
        await asyncio.gather(*map(Node.start, dead))
        for node in (*dead, *nodes.values()):
            await until_value(partial(holders, node), lambda found: found.keys() == {MODEL})
        for node in (*dead, *nodes.values()):
            assert await status_of_image(node) == 502, "only the absent registry knows it"
            assert "Traceback" not in node.log()
    assert page.left == []
