"""Nodes that cannot start: status 1 or 2, and one line that names the cause and the way out."""

from __future__ import annotations

import os
import socket
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.node import ANY_PORT, EAGLE_NODE, ELECTED, eagle_node
from tests.support.origin import scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import pull_blob
from tests.support.scripted_image import ScriptedImage
from tests.support.users import NOBODY, WITH_FILE_PERMISSIONS


async def _failure(data: Path, *flags: str, prefix: Sequence[str] = (), status: int = 1) -> str:
    """The last line that a node prints that does not start."""
    argv = [*prefix, *EAGLE_NODE, "run", "--data-dir", str(data), "--advertise", "127.0.0.1"]
    with pytest.raises(CommandFailed, match=f"status {status}") as caught:
        await run([*argv, *ANY_PORT, *flags])
    lines = str(caught.value).splitlines()
    assert not any("Traceback" in line for line in lines)
    assert lines[-1].startswith("eagle-node: ")
    return lines[-1]


@pytest.mark.parametrize(
    "flag",
    ["--proxy-listen", "--api-listen", "--peer-port", "--torrent-port", "--seeder-port"],
    ids=["proxy", "api", "peer", "bittorrent", "bittorrent gRPC"],
)
async def test_a_port_in_use_is_named_with_its_flag(tmp_path: Path, flag: str) -> None:
    mode = ["--transport=bittorrent"] if flag in ("--torrent-port", "--seeder-port") else []
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        line = await _failure(
            tmp_path, *mode, flag, port if "port" in flag else f"127.0.0.1:{port}"
        )
    assert port in line
    assert flag in line


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_a_node_without_roles_takes_no_other_peer_port(tmp_path: Path, kind: int) -> None:
    pins = ("--seeder", "127.0.0.1:1", "--tracker", "http://127.0.0.1:1")
    with socket.socket(type=kind) as taken:
        taken.bind(("127.0.0.1", 0))
        port = str(taken.getsockname()[1])
        line = await _failure(tmp_path, *pins, "--peer-port", port)
    assert port in line
    assert line.endswith("--peer-port")


async def test_all_services_between_nodes_have_the_peer_port(tmp_path: Path) -> None:
    """The former flags choose it too."""
    former = ("--peer-port=1", "--gossip-port=0", "--raft-port=0", "--tracker-port=0")
    services = ("gossip", "raft", "tracker")
    async with eagle_node(tmp_path / "elected", *ELECTED, *former) as node:
        assert {node.port(name) for name in services} == {node.port("peer")} != {1}
        async with eagle_node(tmp_path / "static", *node.pins) as static:
            assert [static.port(name) for name in services] == [0, 0, 0]
            assert static.port("peer")


async def test_a_data_directory_in_use_is_named_with_its_process(tmp_path: Path) -> None:
    async with eagle_node(tmp_path) as node:
        assert await _failure(tmp_path / "data") == (
            f"eagle-node: data directory {tmp_path}/data is in use by process {node.process.pid}; "
            "stop it or choose another with --data-dir"
        )


async def test_databases_of_a_newer_release_are_set_aside_and_the_cache_stays(
    tmp_path: Path,
) -> None:
    async with scripted_origin() as origin, eagle_node(tmp_path, *origin.flags, *ELECTED) as node:
        digest = origin.add_random(1 << 20)
        await pull_blob(node, digest)
        await node.until_cached(1)
        await node.terminate()
        databases = list((tmp_path / "data").rglob("*.sqlite"))
        for path in databases:
            with closing(sqlite3.connect(path)) as connection:
                connection.execute("PRAGMA user_version = 9999")
        await node.start()
        await pull_blob(node, digest)
        await node.until_logged("a newer eagle-node wrote schema 9999", count=len(databases))
        assert len(origin.gets(digest)) == 1


@pytest.mark.parametrize("kept_bytes", [pytest.param(0, marks=pytest.mark.slow), 4096])
async def test_damaged_state_files_are_set_aside(tmp_path: Path, kept_bytes: int) -> None:
    """The node serves, its cached blobs stay, and its tracker knows them again."""
    data = tmp_path / "data"
    async with (
        scripted_origin() as origin,
        eagle_node(tmp_path, *origin.flags, *ELECTED) as node,
    ):
        image = ScriptedImage(origin, "latest")
        await image.pull(node)
        await node.until_holders(image.blobs[0], 1)
        await node.terminate()
        small = [data / name for name in ("node-id", "incarnation", "permissions.key")]
        for path in small:
            path.write_bytes(b"\xff\x00")
        databases = list(data.rglob("*.sqlite"))
        for path in databases:
            content = path.read_bytes()
            path.write_bytes(content[:kept_bytes].ljust(len(content), b"\xff"))
        await node.start()
        await image.pull(node)
        await node.until_holders(image.blobs[0], 1)
        for path in {*small, *databases} - {data / "files.sqlite"}:  # no pull reads that one
            await node.until_logged(f"{path}.damaged")
        assert len(origin.gets(image.blobs[0])) == 1
        assert "Traceback" not in node.log()


async def test_a_database_that_was_removed_is_made_again(tmp_path: Path) -> None:
    """The files on disk say what is whole, and where it came from."""
    async with scripted_origin() as origin:
        digest = origin.add_random(3 << 20)
        async with eagle_node(tmp_path, *origin.flags) as node:
            await pull_blob(node, digest)
            await node.until_cached(1)
            await node.terminate()
            for path in (tmp_path / "data" / "cache").glob("index.sqlite*"):
                path.unlink()
            await node.start()
            await pull_blob(node, digest)
        assert len(origin.gets(digest)) == 1


async def test_a_data_directory_of_another_user_cannot_be_used(tmp_path: Path) -> None:
    (closed := tmp_path / "closed").mkdir(mode=0o700)
    os.chown(closed, NOBODY, NOBODY)
    line = await _failure(closed, prefix=WITH_FILE_PERMISSIONS)
    assert "ermission denied" in line
    assert "--data-dir" in line


async def test_a_missing_cluster_key_is_status_2(tmp_path: Path) -> None:
    assert "--cluster-key-file" in await _failure(tmp_path, "--cluster-key-file", "/no", status=2)


async def test_a_read_only_data_directory_names_the_setting_of_the_unit(tmp_path: Path) -> None:
    """With ``ProtectSystem=strict`` the service sees every other directory like this."""
    script = 'mount --bind -o ro "$0" "$0"; exec "$@"'
    prefix = ("unshare", "--mount", "--propagation", "private", "sh", "-ec", script, str(tmp_path))
    assert f"ReadWritePaths={tmp_path}" in await _failure(tmp_path, prefix=prefix)
