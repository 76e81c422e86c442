"""Daemons and users that do not read the files of ``mirror install``."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from aiohttp import web

from eagle_node.registry.credentials import podman_login_files
from eagle_node.runtimes import unmanaged
from eagle_node.runtimes.clients import root_docker_info
from eagle_node.runtimes.registries_conf import OURS
from eagle_node.runtimes.system_files import DEFAULT_PROXY, Daemon, HostFiles, Runtime
from tests.support.clients.route import short_directory
from tests.unit.runtimes.files import ALL, MemoryFiles, installed, write

OWN = "/home/a[b]/.config/containers"
DROP_IN = f"{OWN}/registries.conf.d/a.conf"
HUB = '[[registry]]\nlocation = "docker.io"\n'
WITH_NODE = f'{HUB}[[registry.mirror]]\nlocation = "127.0.0.1:32/docker.io"\n'


class WithContainerd(MemoryFiles):
    """A host on which containerd runs with ``arguments``."""

    def __init__(self, arguments: str) -> None:
        super().__init__({"/etc/other.toml": '[grpc]\naddress = "/run/other.sock"\n'})
        self._arguments = arguments.split()

    def daemons(self, program: str) -> list[Daemon]:
        return [Daemon(1, self._arguments)] if program == "containerd" else []


@pytest.mark.parametrize(
    ("arguments", "sockets"),
    [
        ("", []),
        ("--config /etc/containerd/config.toml", []),
        ("--config /var/run/docker/containerd/containerd.toml", []),
        ("-c /var/lib/rancher/rke2/agent/etc/containerd/config.toml", []),
        ("--config /usr/share/containerd/config.toml", [None]),
        ("--config /etc/other.toml", ["/run/other.sock"]),
        ("--config=/etc/other.toml --address=/run/k0s.sock", ["/run/k0s.sock"]),
    ],
)
def test_a_containerd_with_another_file_is_unmanaged_unless_its_parent_writes_that(
    arguments: str, sockets: list[str | None]
) -> None:
    found = unmanaged.daemons(WithContainerd(arguments), Runtime.CONTAINERD)
    assert [each.socket for each in found] == sockets


@pytest.mark.parametrize(
    ("contents", "expected"),
    [
        ({"/run/user/1000/docker.sock": ""}, "the rootless docker of user 1000"),
        ({"/run/user/1000/containerd-rootless/lock": ""}, "the rootless containerd of user 1000"),
        ({"/run/user/1000/buildkit/buildkitd.sock": ""}, "the rootless buildkit of user 1000"),
        ({f"{OWN}/registries.conf": ""}, "registries.conf hides the node"),
        ({f"{OWN}/registries.conf.d/a.conf": HUB}, "a.conf hides the node"),
        ({f"{OWN}/registries.d/a.yaml": ""}, "a.yaml, pulls that need a signature"),
        ({f"{OWN}/policy.json": '"signedBy"'}, "policy.json, pulls that need a signature"),
        ({DROP_IN: HUB.replace('"', "'")}, "a.conf hides the node"),
        ({DROP_IN: HUB.replace("docker.io", "docker.io/team")}, "a.conf hides the node"),
        ({DROP_IN: WITH_NODE.replace(":32/", ":32000/")}, "a.conf hides the node"),
        ({DROP_IN: "[", f"{OWN}/registries.conf.d/b.conf": HUB}, "b.conf hides the node"),
        ({f"{OWN}/registries.conf": "# 127.0.0.1:32"}, "registries.conf hides the node"),
        ({DROP_IN: WITH_NODE}, None),
        ({DROP_IN: f"{HUB}{'a.' * 900}a = 1"}, None),
        ({DROP_IN: 'unqualified-search-registries = ["docker.io"]'}, None),
        ({DROP_IN: '[[registry]]\nprefix = "*.io"\n'}, None),
        ({f"{OWN}/registries.conf": "", f"{OWN}/registries.d/a.yaml": ""}, "hides the node"),
        ({f"{OWN}/registries.conf": WITH_NODE}, "registries.conf hides the node"),
        ({f"{OWN}/registries.conf.d/a.conf": '[[registry]]\nlocation = "r.example"\n'}, None),
        ({f"{OWN}/policy.json": '"insecureAcceptAnything"'}, None),
    ],
)
def test_a_users_own_runtime_is_named_if_the_mirror_does_not_work_for_it(
    tmp_path: Path, contents: dict[str, str], expected: str | None
) -> None:
    installed(tmp_path)
    for path, text in contents.items():
        write(tmp_path, path, text)
    notes = unmanaged.notes(HostFiles(tmp_path), (*ALL, Runtime.BUILDKIT), DEFAULT_PROXY)
    assert len(notes) == bool(expected)
    assert expected is None or expected in notes[0]


def test_a_users_copy_of_the_nodes_tables_hides_nothing(tmp_path: Path) -> None:
    installed(tmp_path)
    files = HostFiles(tmp_path)
    write(tmp_path, f"{OWN}/registries.conf", files.resolve(OURS).read_text())
    assert not unmanaged.notes(files, ALL, DEFAULT_PROXY)


def test_a_users_file_neither_holds_root_nor_fills_its_memory(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    write(tmp_path, "long", "#" * (5 << 20))
    assert HostFiles(tmp_path).read_untrusted("/fifo") == b""
    assert HostFiles().read_untrusted("/proc/self/status") == b""
    assert 0 < len(HostFiles(tmp_path).read_untrusted("/long")) < 1 << 20


@pytest.mark.parametrize(
    ("option", "is_roots"), [("name=cgroupns", True), ("name=rootless", False)]
)
async def test_a_rootless_dockerd_does_not_answer_for_that_of_root(
    option: str, is_roots: bool
) -> None:
    """Its count of containers would decide whether root's is restarted without a question."""
    info = {"ID": "at DOCKER_HOST", "SecurityOptions": [option]}

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.json_response(info)

    with short_directory() as directory:
        path = directory / "docker.sock"
        async with await asyncio.get_running_loop().create_unix_server(web.Server(answer), path):
            found = await root_docker_info({"DOCKER_HOST": f"unix://{path}"})
    assert (found == info) == is_roots


def test_sudo_finds_the_login_of_a_rootless_podman() -> None:
    assert Path("/run/user/1000/containers/auth.json") in podman_login_files({"SUDO_UID": "1000"})
