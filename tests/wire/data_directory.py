"""Records the data directory of a real node as text, and restores it."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support import http
from tests.support.fleet import change_setting
from tests.support.node import ELECTED, cluster_key, eagle_node
from tests.support.origin import Origin, scripted_origin
from tests.support.scripted_image import ScriptedImage

SETTING = ("seeders", "4")
_LEFT_OUT = ("lock", "ports.json", "api.sock")


def image_at(origin: Origin) -> ScriptedImage:
    """The image that the recorded node has pulled. It has pinned the first blob."""
    return ScriptedImage(origin, "recorded", sizes=(700, 300))


def flags(directory: Path, origin: Origin) -> tuple[str, ...]:
    """Those of the recorded node. Only a node with a key has settings."""
    return (*origin.flags, *ELECTED, *cluster_key(directory / "cluster.key"))


async def record(directory: Path) -> dict[str, Any]:
    """Run a node in ``directory``; its files by path, as SQL or in hex."""
    async with (
        scripted_origin() as origin,
        eagle_node(directory, *flags(directory, origin)) as node,
    ):
        image = image_at(origin)
        await image.pull(node)
        await node.until_cached(len(image.blobs))
        pin = f"{node.api_url}/v1/blobs/{image.blobs[0]}/pin"
        assert (await http.request("POST", pin, json={})).status == 200
        await change_setting(node, *SETTING)
        await node.terminate()
    data = directory / "data"
    files = [path for path in data.rglob("*") if path.is_file() and path.name not in _LEFT_OUT]
    return {str(path.relative_to(data)): _content(path) for path in files}


def restore(files: Mapping[str, Any], data: Path) -> None:
    """Write recorded ``files`` into the new directory ``data``."""
    data.mkdir(mode=0o700)
    for name, content in files.items():
        path = data / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            path.write_bytes(bytes.fromhex(content))
            continue
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript("\n".join(content["sql"]))
            connection.execute(f"PRAGMA user_version = {content['user_version']}")


def user_version(path: Path) -> int:
    """That of a database."""
    with closing(sqlite3.connect(path)) as connection:
        return int(connection.execute("PRAGMA user_version").fetchone()[0])


def _content(path: Path) -> object:
    if path.suffix != ".sqlite":
        return path.read_bytes().hex()
    with closing(sqlite3.connect(path)) as connection:
        return {"user_version": user_version(path), "sql": list(connection.iterdump())}
