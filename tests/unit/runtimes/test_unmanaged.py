"""Daemons and users that do not read the files of ``mirror install``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from eagle_node.runtimes import unmanaged
from eagle_node.runtimes.system_files import DEFAULT_PROXY, Daemon, HostFiles, Runtime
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
        ({f"{OWN}/registries.conf": WITH_NODE}, None),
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
    notes = unmanaged.notes(HostFiles(tmp_path), ALL, DEFAULT_PROXY)
    assert len(notes) == bool(expected)
    assert expected is None or expected in notes[0]


def test_a_users_file_neither_holds_root_nor_fills_its_memory(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    write(tmp_path, "long", "#" * (5 << 20))
    assert HostFiles(tmp_path).read_untrusted("/fifo") == b""
    assert HostFiles().read_untrusted("/proc/self/status") == b""
    assert 0 < len(HostFiles(tmp_path).read_untrusted("/long")) < 1 << 20
