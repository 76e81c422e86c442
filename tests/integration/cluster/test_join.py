"""The commands that make, change and end a membership, with real nodes."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import stat
import time
import tomllib
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from eagle_node.api.client import ApiClient, ApiRefused
from eagle_node.api.schema import SHARED_SETTINGS
from eagle_node.cli.cluster_settings import change_shared
from eagle_node.cli.config_files import SET_FILE, ConfigFiles
from eagle_node.cli.rotate import record_removal
from eagle_node.cluster.raft.timing import RaftTiming
from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.files import partial_file
from eagle_node.common.listener import Preface
from eagle_node.common.net import parse_address
from eagle_node.common.tasks import background
from eagle_node.common.values import Digest
from eagle_node.config.shared import FILE_NAME, SharedSettings, read_settings, write_settings
from eagle_node.download.blob_store import object_name
from eagle_node.peer.client import SeederClient
from eagle_node.preheat.targets import ENDED
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing, new_key, replace_key_file
from eagle_node.security.join import JoinToken
from tests.integration.catalog.commands import command, holders, imported
from tests.integration.cluster.hosts import Hosts, settings_of
from tests.support import MIB, http, write
from tests.support.certificates import issue
from tests.support.etcd import etcd
from tests.support.fleet import until_converged
from tests.support.images import MANIFEST_TYPE, push, random_image
from tests.support.listener import open_stream
from tests.support.node import EAGLE_NODE, Node
from tests.support.origin import NAME, Behaviour, scripted_origin
from tests.support.process import CommandFailed, run, running
from tests.support.pulls import REPOSITORY, blob_url, metric, pull_blob
from tests.support.registry import docker_registry
from tests.support.site import scripted_site
from tests.support.waiting import until, until_value
from tests.unit.proxy.builders import head, read_response


async def import_model(node: Node, name: str, *flags: str) -> None:
    weights = write(node.directory.parent / "model" / "weights", "w")
    await imported(node, weights.parent, name, *flags)


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[Hosts]:
    async with scripted_site(tmp_path) as here:
        yield Hosts(here)


async def test_one_command_on_each_host_makes_a_cluster_with_a_key(hosts: Hosts) -> None:
    nodes = await hosts.cluster("a", "b")
    assert hosts.keys("a") == hosts.keys("b")
    assert stat.S_IMODE(hosts.key_file("b").stat().st_mode) == 0o600
    assert "cluster-key-file" not in hosts.config("b").read_text()
    digest = hosts.site.registry.add_random(MIB)
    await asyncio.gather(
        *(pull_blob(n, digest, headers={"Authorization": "Basic x"}) for n in nodes)
    )
    assert hosts.site.registry.sent(digest) == MIB
    assert (await nodes[1].status())["problems"] == []

    before = hosts.files("a"), hosts.files("b")
    (line,) = [each for each in (await hosts.run("a", "init")).splitlines() if " join " in each]
    _, *words = line.split()
    assert "joined the cluster default: 2 nodes" in await hosts.run("b", *words)
    assert (hosts.files("a"), hosts.files("b")) == before
    assert words[2] not in nodes[0].log()

    await hosts.run("c", "join", *await hosts.invitation("b"), "--zone", "eu-1")
    third = await hosts.start("c")
    await until_converged(*nodes, third)
    assert (await third.status())["node"]["zone"] == "eu-1"


async def test_a_cluster_outlives_the_host_at_which_all_have_joined(hosts: Hosts) -> None:
    """One node starts again, as in an upgrade. Then all do, as after a power cut."""
    first, *others = await hosts.cluster("a", "b", "c")
    await first.terminate()
    await others[0].restart()
    await until_converged(*others)
    assert "alone" not in others[0].log()
    for node in others:
        await node.kill()
    await asyncio.gather(*(node.start() for node in others))
    await until_converged(*others)


async def test_a_first_host_that_reaches_no_saved_member_says_so(hosts: Hosts) -> None:
    """It has no join address that could fail."""
    first, second = await hosts.cluster("a", "b")
    saved = first.directory / "data" / "members.json"
    await until(saved.exists, what="the saved members")
    await second.kill()
    await first.restart()
    await first.until_status(lambda status: f"delete {saved}" in str(status["problems"]))
    saved.unlink()
    await first.restart()
    await first.until_status(lambda status: not status["problems"])


async def test_the_last_host_does_not_warn_of_those_that_have_left(hosts: Hosts) -> None:
    _, last = await hosts.cluster("a", "b")
    await hosts.run("a", "leave")
    await last.until_logged("no other node answers")
    await last.until_status(lambda status: "is alone" not in str(status["problems"]))
    await last.restart()
    assert "is alone" not in str((await last.status())["problems"])


async def test_the_last_host_does_not_warn_of_a_dead_one_that_it_has_removed(hosts: Hosts) -> None:
    first, last = await hosts.cluster("a", "b")
    await first.kill()
    await last.until_status(lambda status: "is alone" in str(status["problems"]))
    assert await metric(last, "eagle_gossip_health_score") == 0
    await hosts.run("b", "remove", "a")
    await last.until_status(lambda status: "is alone" not in str(status["problems"]), timeout=60)
    await last.restart()
    assert "is alone" not in str((await last.status())["problems"])


async def test_status_names_a_role_that_all_live_nodes_exclude(hosts: Hosts) -> None:
    await hosts.run("a", "init")
    node = await hosts.start("a", "--exclude-role=seeder,tracker", "--tracker=http://127.0.0.1:9")
    status = await node.until_status(lambda status: "take seeder out of" in str(status["problems"]))
    assert "take tracker out of" not in str(status["problems"])
    await hosts.run("b", "join", *await hosts.invitation("a"))
    await hosts.start("b")
    await node.until_status(lambda status: "exclude-role" not in str(status["problems"]))


async def test_only_seeders_upload_to_the_blob_store(hosts: Hosts, tmp_path: Path) -> None:
    await hosts.run("a", "init")
    seeder = await hosts.start("a", f"--blob-store=file://{tmp_path}/of-a")
    await hosts.run("b", "join", *await hosts.invitation("a"))
    other = await hosts.start("b", f"--blob-store=file://{tmp_path}/of-b", "--exclude-role=seeder")
    await seeder.until_logged("now a seeder")
    stored = [tmp_path / "of-a", tmp_path / "of-b"]
    names = []
    for seed in range(3):  # the later ones give the first upload time
        digest = hosts.site.registry.add_random(MIB, seed=seed)
        await pull_blob(other, digest)
        names.append(object_name(Digest(digest)))
        await until((stored[0] / names[-1]).exists)
    assert not (stored[1] / names[0]).exists()


async def test_a_second_join_gives_new_addresses_only_to_a_host_that_is_alone(hosts: Hosts) -> None:
    first, second, third = await hosts.cluster("a", "b", "c")
    await first.terminate()
    invitation = await hosts.invitation("b")
    assert "set up already" in await hosts.run("c", "join", *invitation)
    await third.terminate()
    (third.directory / "data" / "members.json").unlink()
    await third.start()
    assert "this node is alone" in str((await third.status())["problems"])
    await hosts.run("c", "join", *invitation)
    await third.restart()
    await until_converged(second, third)


async def test_a_join_that_fails_says_why_and_changes_nothing(hosts: Hosts) -> None:
    await hosts.cluster("a")
    address, token = await hosts.invitation("a")
    keyless = await hosts.site.node("keyless")
    valid = JoinToken.parse(token)
    forged = JoinToken(expires_at=valid.expires_at, authority=valid.authority, mac=bytes(16))
    for words, text in [
        ((address, token[:-1]), "cut or mistyped"),
        ((address, "a-password"), "no join token"),
        ((address, forged.text), "the join token is wrong"),
        ((address, JoinToken.issue(hosts.keys("a"), 1).text), "expired at 1970"),
        ((address, JoinToken.issue(new_key(), 2**31).text), "not a host of this token's cluster"),
        (("127.0.0.1:9", token), "cannot reach 127.0.0.1:9: Connection refused"),
        ((f"127.0.0.1:{keyless.port('peer')}", token), "no node with a cluster key answers"),
        (("http://a b", token), "ADDRESS"),
        ((address, token, "--advertise", "nowhere"), "--advertise"),
        ((address, token, "--registry", "registry.exmaple"), "nothing was changed. Check the name"),
    ]:
        assert text in await hosts.refused("b", "join", *words)
    await hosts.run("b", "init")
    assert "belongs to another cluster" in await hosts.refused("b", "join", address, token)
    former = 'seeder = ["192.0.2.1"]\ntracker = ["http://192.0.2.1"]\n'
    write(hosts.config("b"), former + hosts.config("b").read_text())
    (blocker := hosts.config("b").parent / "conf.d/.10-init.toml.part").mkdir()
    assert "cannot write" in await hosts.refused("b", "join", address, token, "--force")
    blocker.rmdir()
    await hosts.run("b", "join", address, token, "--force")
    assert hosts.keys("b") == hosts.keys("a")
    assert "192.0.2.1" not in await hosts.run("b", "config", "show")


async def test_a_setting_of_the_cluster_reaches_all_hosts_and_those_that_join_later(
    hosts: Hosts, tmp_path: Path
) -> None:
    """A host's own value wins. A new registry comes with its CA, and needs no restart."""
    first, second = await hosts.cluster("a", "b")
    await hosts.run("b", "config", "set", "upload-limit", "7MB")
    tls = issue(tmp_path / "tls")
    origin = await hosts.site.enter(docker_registry(tmp_path / "private", tls=tls))
    image = random_image(tmp_path / "image", [MIB])
    await push(image, origin, "secret/app")
    shared = f"""
        cache-size = "3GB"
        upload-limit = "5MB"
        keep = ["private.example/secret/app"]
        registry = [{{name = "private.example", url = "{origin.url}", ca-file = "{tls.authority}"}}]
    """
    source = write(tmp_path / "cluster.toml", shared)
    printed = await hosts.run("b", "config", "set", "--cluster", f"--from={source}")
    assert "on this host, upload-limit is set by" in printed
    assert "belongs to each host" in await hosts.refused(
        "a", "config", "set", "--cluster", "zone", "z"
    )
    await hosts.run("c", "join", *await hosts.invitation("b"))
    tls.authority.unlink()
    third = await hosts.start("c")
    assert (await settings_of(third))["cache-size"] == "3GB"
    for node, limit in ((first, "5MB"), (second, "7MB"), (third, "5MB")):
        status = await node.until_status(
            lambda status: [x["state"] for x in status["kept"]] == ["kept"], timeout=120
        )
        assert "secret" not in json.dumps(status["cluster"])
        settings = await settings_of(node)
        assert (settings["cache-size"], settings["upload-limit"]) == ("3GB", limit)
    await hosts.run("c", "config", "unset", "--cluster", "upload-limit")
    await until_value(lambda: settings_of(first), lambda found: found["upload-limit"] == "0")
    for node in (first, second, third):
        await node.until_status(lambda status: status["problems"] == [])
        assert "Traceback" not in node.log()


async def test_a_key_of_a_registry_that_this_host_overrides_is_named(hosts: Hosts) -> None:
    await hosts.cluster("a")
    await hosts.run("a", "config", "set", "registry", "r.example", "mirror=https://old.example")
    for_all = ("config", "set", "--cluster", "registry", "r.example")
    assert "note" not in await hosts.run("a", *for_all, "include=team/*")
    printed = await hosts.run("a", *for_all, "mirror=https://new.example")
    assert "on this host, mirror of registry r.example is set by" in printed


async def test_the_shown_settings_can_be_set_again(hosts: Hosts, tmp_path: Path) -> None:
    await hosts.cluster("a")
    ca = issue(tmp_path / "tls").authority
    await hosts.run("a", "config", "set", "--cluster", "registry", "r.example", f"ca-file={ca}")
    shown = write(tmp_path / "shown.toml", await hosts.run("a", "config", "show", "--cluster"))
    printed = await hosts.run("a", "config", "set", "--cluster", f"--from={shown}")
    assert printed == "nothing has changed\n"


async def test_a_cluster_that_has_lost_its_settings_gets_them_from_a_copy(hosts: Hosts) -> None:
    (node,) = await hosts.cluster("a")
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "3GB")
    before = (await node.status())["cluster"]["settings"]
    await node.terminate()
    for path in node.directory.glob("data/raft.sqlite*"):
        path.unlink()
    await node.start()
    await node.until_status(lambda status: status["cluster"]["settings"] == before != [])


async def test_a_host_that_joins_without_the_lease_store_is_reported(hosts: Hosts) -> None:
    async with etcd(hosts.site.directory / "etcd") as (store,):
        await hosts.run("a", "init")
        first = await hosts.start("a", f"--lease-store=etcd://127.0.0.1:{store.port}")
        await hosts.run("b", "join", *await hosts.invitation("a"))
        second = await hosts.start("b")
        await first.until_status(lambda status: "uses raft" in str(status["problems"]))
        await second.until_status(lambda status: "uses etcd" in str(status["problems"]))


async def test_a_node_that_has_never_reached_etcd_has_elections(hosts: Hosts) -> None:
    await hosts.run("a", "init")
    node = await hosts.start("a", "--lease-store=etcd://127.0.0.1:1")
    assert (await node.status())["cluster"]["has_elections"]


async def test_who_writes_to_etcd_without_the_key_changes_no_setting(hosts: Hosts) -> None:
    """Such as a host that was removed. The node repairs the store."""
    async with etcd(hosts.site.directory / "etcd") as (store,):
        await hosts.run("a", "init")
        await hosts.run("a", "config", "set", "lease-store", f"etcd://127.0.0.1:{store.port}")
        node = await hosts.start("a")
        await hosts.run("a", "config", "set", "--cluster", "cache-size", "3GB")
        ((name, text),) = SharedSettings(version=99, options={"cache-size": "7GB"}).chunks().items()
        key = b64encode(f"eagle-node/default/setting/{name}".encode()).decode()
        forged = b64encode(text.encode()).decode()
        await store.call("kv/put", key=key, value=forged)
        read = partial(http.request, "POST", f"{store.url}/v3/kv/range", json={"key": key})
        await until_value(read, lambda answer: forged not in answer.text, timeout=90)
        assert (await settings_of(node))["cache-size"] == "3GB"


async def test_settings_without_their_mac_confirm_no_change(hosts: Hosts) -> None:
    """Two nodes of release 0.3.0 can leave the MAC of one and the document of the other."""
    async with etcd(hosts.site.directory / "etcd") as (store,):
        await hosts.run("a", "init")
        await hosts.run("a", "config", "set", "lease-store", f"etcd://127.0.0.1:{store.port}")
        for name, text in (SharedSettings(version=1).chunks() | {"seeders": "2"}).items():
            key = b64encode(f"eagle-node/default/setting/{name}".encode()).decode()
            await store.call("kv/put", key=key, value=b64encode(text.encode()).decode())
        node = await hosts.start("a")
        status = await node.until_status(lambda status: status["cluster"]["settings"])
        assert [each["key"] for each in status["cluster"]["settings"]] == ["seeders"]


async def test_a_node_that_starts_does_not_overwrite_settings_that_are_being_written(
    hosts: Hosts,
) -> None:
    """A change can make all nodes start again, just while the next change is written."""
    async with etcd(hosts.site.directory / "etcd") as (store,):
        await hosts.run("a", "init")
        await hosts.run("a", "config", "set", "lease-store", f"etcd://127.0.0.1:{store.port}")
        write_settings(hosts.config("a").with_name("data"), SharedSettings(version=1))
        later = SharedSettings(version=2, registries=("registry.example",) * 100)
        key = b64encode(b"eagle-node/default/setting/config/0").decode()
        first_chunk = b64encode(later.chunks()["config/0"].encode()).decode()
        await store.call("kv/put", key=key, value=first_chunk)
        started_at = time.monotonic()
        await hosts.start("a")
        read = partial(http.request, "POST", f"{store.url}/v3/kv/range", json={"key": key})
        await until_value(read, lambda answer: first_chunk not in answer.text, timeout=90)
        assert time.monotonic() - started_at > 5.0, "it repairs only what nobody finishes"


async def test_a_damaged_copy_of_the_settings_is_replaced(hosts: Hosts) -> None:
    await hosts.cluster("a")
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "3GB")
    path = hosts.config("a").with_name("data") / FILE_NAME
    whole = path.read_text()
    path.write_text(whole.replace("3GB", "7GB"))
    await until_value(partial(asyncio.to_thread, path.read_text), whole.__eq__)


async def test_a_change_made_at_the_same_time_does_not_undo_a_confirmed_one(hosts: Hosts) -> None:
    (node,) = await hosts.cluster("a")
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "3GB")
    data = node.directory / "data"
    confirmed = read_settings(data)
    write_settings(data, SharedSettings(version=confirmed.version, writer="f" * 16))
    await until(lambda: read_settings(data) == confirmed)


async def test_all_of_several_changes_at_once_take_effect(hosts: Hosts) -> None:
    nodes = await hosts.cluster("a", "b")
    changes = [("a", "cache-size"), ("a", "upload-limit"), ("b", "download-limit")]
    await asyncio.gather(
        *(hosts.run(host, "config", "set", "--cluster", key, "3GB") for host, key in changes)
    )
    options = {key: "3GB" for _, key in changes}
    copies = [node.directory / "data" for node in nodes]
    await until(lambda: all(read_settings(each).options == options for each in copies))


async def test_a_node_that_has_missed_a_confirmed_change_does_not_undo_it(hosts: Hosts) -> None:
    async with etcd(hosts.site.directory / "etcd") as (store,):
        flags = (f"--lease-store=etcd://127.0.0.1:{store.port}",)
        await hosts.run("a", "init")
        first = await hosts.start("a", *flags)
        await hosts.run("b", "join", *await hosts.invitation("a"))
        paused = await hosts.start("b", *flags)
        data = paused.directory / "data"
        paused.process.signal(signal.SIGSTOP)
        await hosts.run("a", "config", "set", "--cluster", "cache-size", "3GB")
        confirmed = read_settings(first.directory / "data")
        write_settings(data, SharedSettings(version=confirmed.version, writer="f" * 16))
        store.process.signal(signal.SIGSTOP)
        paused.process.signal(signal.SIGCONT)
        await paused.status()
        store.process.signal(signal.SIGCONT)
        await until(lambda: read_settings(data) == confirmed)


async def test_a_host_brings_no_settings_or_imports_from_its_former_cluster(hosts: Hosts) -> None:
    """Its node runs during the join, and has the later revision."""
    (first,), (moving,) = await asyncio.gather(hosts.cluster("a"), hosts.cluster("b"))
    for name, size in (("a", "1GB"), ("b", "2GB"), ("b", "3GB")):
        await hosts.run(name, "config", "set", "--cluster", "cache-size", size)
    await import_model(moving, "hf://acme/model")
    await hosts.run("b", "join", *await hosts.invitation("a"), "--force")
    await moving.until_status(lambda status: "joined another cluster" in str(status["problems"]))
    await moving.restart()
    await until_converged(first, moving)
    assert [(await settings_of(node))["cache-size"] for node in (first, moving)] == ["1GB"] * 2
    assert [await holders(node) for node in (first, moving)] == [{}, {}]


async def test_a_backup_from_another_cluster_replaces_no_settings(hosts: Hosts) -> None:
    (first, restored), (foreign,) = await asyncio.gather(
        hosts.cluster("a", "b"), hosts.cluster("c")
    )
    for name, size in (("a", "1GB"), ("c", "2GB"), ("c", "3GB")):
        await hosts.run(name, "config", "set", "--cluster", "cache-size", size)
    await asyncio.gather(restored.terminate(), foreign.terminate())
    for name in (FILE_NAME, "key-ids.txt"):
        shutil.copy(foreign.directory / "data" / name, restored.directory / "data")
    await restored.start()
    copies = [node.directory / "data" for node in (first, restored)]
    await until(lambda: read_settings(copies[0]) == read_settings(copies[1]))
    assert read_settings(copies[0]).options == {"cache-size": "1GB"}


async def test_a_backup_from_before_a_rotation_that_starts_first_replaces_no_settings(
    hosts: Hosts,
) -> None:
    """Its host has the new key. The lease store is empty, so the old settings reach it first."""
    restored, current = await hosts.cluster("a", "b")
    data = restored.directory / "data"
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "1GB")
    backup = {name: (data / name).read_text() for name in (FILE_NAME, "key-ids.txt")}
    await hosts.rotate("a")
    await hosts.run("b", "config", "set", "--cluster", "cache-size", "2GB")
    for node in (restored, current):
        await node.kill()
        for path in node.directory.glob("data/raft.sqlite*"):
            path.unlink()
    for name, text in backup.items():
        write(data / name, text)
    await restored.start()
    await restored.until_status(lambda status: SHARED_SETTINGS in str(status["cluster"]))
    await current.start()
    await restored.until_status(lambda x: x["cache"]["limit_bytes"] == 2 * 10**9, timeout=90)


async def test_both_sides_of_a_missed_rotation_warn_until_its_hosts_join_again(
    hosts: Hosts,
) -> None:
    *staying, one, other = await hosts.cluster(*"abcde")
    for node in (one, other):
        await kill_and_replace_as_voter(node, staying[0])
    await hosts.rotate("a", "--force")
    await asyncio.gather(one.start(), other.start())
    for node in (one, staying[0]):
        await node.until_status(lambda x: "the cluster is split" in str(x["problems"]), timeout=90)
    for node in (one, other):
        await hosts.run(node.directory.name, "join", "--force", *await hosts.invitation("a"))
        await node.restart()
    for status in await until_converged(*staying, one, other):
        assert "split" not in str(status["problems"])
    await asyncio.gather(one.kill(), other.kill())

    def are_both_dead(status: dict[str, Any]) -> bool:
        assert "split" not in str(status["problems"])
        return [each["state"] for each in status["cluster"]["members"]].count("dead") == 2

    await asyncio.gather(*(node.until_status(are_both_dead) for node in staying))


async def kill_and_replace_as_voter(node: Node, witness: Node) -> None:
    node_id = (await node.status())["node"]["id"]
    await node.kill()
    await witness.until_status(lambda x: (node.directory.name, "dead") in states(x), timeout=90)
    await witness.until_status(lambda x: node_id not in x["cluster"]["voters"], timeout=90)


async def test_the_settings_outlast_a_new_key_on_all_hosts(hosts: Hosts) -> None:
    """The host that has missed a change starts first."""
    current, outdated = await hosts.cluster("a", "b")
    data = outdated.directory / "data"
    await hosts.run("b", "config", "set", "--cluster", "cache-size", "2GB")
    await outdated.terminate()
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "3GB")
    await current.terminate()
    keys = new_key()
    for name, node in (("a", current), ("b", outdated)):
        replace_key_file(hosts.key_file(name), keys)
        for path in node.directory.glob("data/raft.sqlite*"):
            path.unlink()
    await outdated.start()
    await outdated.until_status(lambda status: status["cluster"]["settings"])
    await current.start()
    await until(lambda: read_settings(data).options == {"cache-size": "3GB"})
    await outdated.terminate()  # and comes back with another cluster's copy
    write_settings(data, SharedSettings(version=9, options={"cache-size": "9GB"}))
    (data / "key-ids.txt").write_text("0123abcd\n")
    await outdated.start()
    await until(lambda: read_settings(data).options == {"cache-size": "3GB"}, timeout=90)


async def test_a_node_that_is_restarted_late_brings_no_former_member(hosts: Hosts) -> None:
    """The new cluster dials it meanwhile, as after an answer by mDNS."""
    moving, staying = await hosts.cluster("b", "c")
    await hosts.run("a", "init")
    first = await hosts.start("a", f"--join={moving.seeder_address}")
    former_key = hosts.keys("b").key_id()
    join = ("join", *await hosts.invitation("a"), "--force")
    await hosts.run("b", *join)
    moving.process.signal(signal.SIGHUP)
    await moving.until_logged("configuration reloaded")
    assert (await moving.status())["node"]["key_id"] == former_key
    assert "restart the node" in await hosts.run("b", *join)
    await hosts.refused("b", "keys", "rotate")
    with pytest.raises(CommandFailed, match="joined another cluster"):
        await hosts.rotate("c")
    assert hosts.keys("b") == hosts.keys("a")
    await moving.restart()
    await until_converged(first, moving)
    await staying.until_logged("b (127.0.0.1) left")
    assert sorted((await hosts.rotate("a"))["followed"]) == ["a", "b"]


async def test_no_setting_of_the_cluster_keeps_a_node_from_starting(hosts: Hosts) -> None:
    await hosts.run("a", "init")
    of_later_release = SharedSettings().changed(options={"keep": ["new://KIND/of/name"]})
    write_settings(hosts.config("a").with_name("data"), of_later_release)
    node = await hosts.start("a")
    assert "the cluster's settings are ignored: keep" in str((await node.status())["problems"])


async def test_a_refused_registry_of_the_cluster_holds_up_no_other_setting(hosts: Hosts) -> None:
    await hosts.run("a", "init")
    data = hosts.config("a").with_name("data")
    options = {"registry": [{"name": "a-.b", "url": "http://127.0.0.1:1"}]}
    write_settings(data, SharedSettings().changed(options=options))
    node = await hosts.start("a")
    await until_converged(node)
    write_settings(data, read_settings(data).changed(options=options | {"cache-size": "1GB"}))
    await node.until_status(lambda status: status["cache"]["limit_bytes"] == 10**9)


async def test_a_node_that_cannot_apply_a_new_url_sends_no_login_to_the_former(
    hosts: Hosts,
) -> None:
    (node,) = await hosts.cluster("a")
    await hosts.run("a", "config", "set", "models-listen", f"127.0.0.1:{node.port('api')}")
    await node.until_logged("not reloaded: cannot listen")
    await hosts.run("a", "config", "set", "--cluster", "registry", "moved.test=http://127.0.0.1:1")
    await node.until_logged("not reloaded: cannot listen", count=2)
    await until(lambda: "configuration reloaded" in node.log().rpartition("cannot listen")[2])
    async with ApiClient(node.api_url) as api:
        with pytest.raises(ApiRefused, match="has not yet applied the new URL"):
            await api.preheat(f"moved.test/{REPOSITORY}", login="Basic new")


async def test_a_node_that_cannot_start_with_a_change_goes_on_without_it(hosts: Hosts) -> None:
    """A listener whose address is not there yet is waited for."""
    (node,) = await hosts.cluster("a")
    await hosts.run("a", "config", "set", "models-listen", f"127.0.0.1:{node.port('api')}")
    await node.until_status(lambda status: "not reloaded: cannot listen" in str(status["problems"]))
    await hosts.run("a", "config", "set", "models-listen", "192.0.2.77")
    status = await node.until_status(
        lambda status: "waits for 192.0.2.77" in str(status["problems"])
    )
    assert "not reloaded" not in str(status["problems"])
    await pull_blob(node, hosts.site.registry.add_random(MIB))


async def test_a_node_that_has_refused_a_change_follows_the_first_setting_of_its_cluster(
    hosts: Hosts,
) -> None:
    node, _ = await hosts.cluster("a", "b")
    assert not (node.directory / "data" / FILE_NAME).exists()
    await hosts.run("a", "config", "set", "models-listen", f"127.0.0.1:{node.port('api')}")
    await node.until_status(lambda status: "not reloaded: cannot listen" in str(status["problems"]))
    await hosts.run("b", "config", "set", "--cluster", "cache-size", "3GB")
    await node.until_status(lambda status: status["cache"]["limit_bytes"] == 3 * 10**9)


async def test_a_node_follows_a_setting_that_its_host_makes_during_a_failing_start(
    hosts: Hosts,
) -> None:
    node, _ = await hosts.cluster("a", "b")
    await hosts.run("a", "config", "set", "models-listen", f"127.0.0.1:{node.port('api')}")
    await node.until_logged("the node starts again")
    write_settings(node.directory / "data", SharedSettings().changed(options={"cache-size": "3GB"}))
    await node.until_logged("advertising", count=2)
    status = await node.until_status(lambda status: status["cache"]["limit_bytes"] == 3 * 10**9)
    assert "not reloaded: cannot listen" in str(status["problems"])


async def test_a_node_that_has_refused_a_change_leaves_when_it_is_removed(hosts: Hosts) -> None:
    node, _ = await hosts.cluster("a", "b")
    await hosts.run("a", "config", "set", "models-listen", f"127.0.0.1:{node.port('api')}")
    await node.until_status(lambda status: "not reloaded: cannot listen" in str(status["problems"]))
    await hosts.run("b", "remove", "a")
    await node.until_logged("advertising", count=3)
    latest_start = node.log().rpartition(" starts on ")[2]
    assert "roles: peer, proxy, seeder, tracker" in latest_start
    assert "not reloaded: cannot listen" in str((await node.status())["problems"])


async def test_a_removed_node_ends_if_it_cannot_serve_its_host_alone(hosts: Hosts) -> None:
    """It must not go back to its cluster. Here it has had no proxy, whose port is taken."""
    (first,) = await hosts.cluster("a")
    await hosts.run("b", "join", *await hosts.invitation("a"))
    node = await hosts.start("b", "--role=seeder", f"--proxy-listen={first.proxy_address}")
    await first.until_logged("b (127.0.0.1) joined")
    await hosts.run("a", "remove", "b")
    assert await node.process.wait(timeout=30) == 1
    assert "--proxy-listen" in node.process.log_tail(3)
    assert node.log().count("advertising") == 1


async def test_a_reload_counts_while_the_node_starts_again(hosts: Hosts) -> None:
    node, _ = await hosts.cluster("a", "b")
    await hosts.run("a", "config", "set", "default-registry", "ghcr.io")
    await node.until_logged("the node starts again")
    write(hosts.config("a").with_name("conf.d") / "size.toml", 'cache-size = "3GB"')
    node.process.signal(signal.SIGHUP)
    await node.until_logged("advertising", count=2)
    await node.until_status(lambda status: status["cache"]["limit_bytes"] == 3 * 10**9)


async def test_a_host_that_joins_is_set_up_as_the_first_was(hosts: Hosts) -> None:
    """Any host prints the line that ``init`` has printed."""
    registry = hosts.site.registry.url.removeprefix("http://")
    await hosts.run("a", "init", "--registry", registry)
    await hosts.start("a")
    await hosts.run("b", "join", *await hosts.invitation("a"), "--no-mirror")
    for name, word in (("a", "init"), ("b", "token")):
        assert (await hosts.run(name, word)).split()[-2:] == ["--registry", registry]


def states(status: dict[str, Any]) -> list[tuple[str, str]]:
    return sorted((each["name"], each["state"]) for each in status["cluster"]["members"])


async def test_hosts_that_leave_or_are_removed_are_no_problem_afterwards(hosts: Hosts) -> None:
    first, second, removed, leaving = await hosts.cluster("a", "b", "c", "d")
    assert "is this host" in await hosts.refused("a", "remove", "a")
    assert "eagle-node keys rotate" in await hosts.refused("a", "remove", "forgotten")
    assert "has left its cluster" in await hosts.run("d", "leave")
    assert await leaving.process.wait() == 0
    assert not hosts.key_file("d").exists()
    await import_model(removed, "hf://acme/planted")
    await hosts.run("c", "config", "set", "--cluster", "cache-size", "3GB")
    report = await hosts.run("a", "remove", "c")
    assert "is removed" in report
    assert "settings (cache-size)" in report
    assert "imports (hf://acme/planted)" in report
    await hosts.run("b", "config", "unset", "--cluster", "cache-size")
    await command(second, "images", "hf://acme/planted", "--remove")
    assert hosts.keys("a") == hosts.keys("b") != hosts.keys("c")
    expected = [("a", "alive"), ("b", "alive"), ("c", "left"), ("d", "left")]
    for node in (first, second):
        await node.until_status(lambda x: states(x) == expected and not x["problems"], timeout=90)
    status = await removed.until_status(lambda status: states(status) == [("c", "alive")])
    assert ["was removed" in each["text"] for each in status["problems"]] == [True]
    for words in ("config set --cluster cache-size 4GB", "keys rotate"):
        assert "this host was removed" in await hosts.refused("c", *words.split())
    await pull_blob(removed, hosts.site.registry.add_random(MIB))
    await hosts.run("c", "join", *await hosts.invitation("b"))
    await removed.restart()
    await first.until_status(lambda status: ("c", "alive") in states(status))
    await hosts.run("c", "uninstall")
    left = {each.name for each in hosts.config("c").parent.glob("*")} - {"node.log"}
    assert left == {"config.toml", "data"}
    assert not (removed.directory / "data" / "cache").exists()


async def test_a_host_excludes_a_role_before_it_joins_and_after_it_has_left(hosts: Hosts) -> None:
    await hosts.cluster("a")
    write(hosts.config("b").parent / "conf.d" / SET_FILE, 'exclude-role = "seeder"\n')
    for _ in range(2):
        assert "it needs --role auto or --join" in await hosts.refused("b", "config", "check")
        await hosts.run("b", "join", *await hosts.invitation("a"))
        assert "has left its cluster" in await hosts.run("b", "leave")


async def test_a_removed_host_leaves_though_a_client_keeps_it_busy(hosts: Hosts) -> None:
    removed, _ = await hosts.cluster("a", "b")
    digest = hosts.site.registry.add_random(64 * MIB)
    hosts.site.registry.always(digest, Behaviour(rate=100_000, burst=8 * MIB))
    async with http.client() as session, session.get(blob_url(removed, digest)):
        await hosts.run("b", "remove", "a")
        await removed.until_logged("starts again to apply its removal")
        await removed.until_status(lambda status: states(status) == [("a", "alive")])
    await pull_blob(removed, hosts.site.registry.add_random(MIB))


@pytest.mark.slow
async def test_a_host_with_a_full_disk_learns_of_its_removal_once_it_has_room(hosts: Hosts) -> None:
    """It is no voter, so it hears of that without a write. Later it forgets its cluster."""
    disk = hosts.config("c").parent / "data"
    await run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(disk)])
    hosts.site.stack.push_async_callback(run, ["umount", "--lazy", str(disk)])
    _, removed = await hosts.cluster("a", "c", flags=("--cache-reserve=0",))
    with suppress(OSError):
        (disk / "filler").write_bytes(bytes(8 * MIB))
    refusal = await hosts.refused("c", "config", "set", "--cluster", "upload-limit", "1G")
    assert "make room there, or use another host of the cluster" in refusal
    await hosts.run("a", "remove", "c")
    await removed.until_status(lambda status: "cannot be saved" in str(status["problems"]))
    await asyncio.sleep(RaftTiming().forget_s + 5)
    (disk / "filler").unlink()
    status = await removed.until_status(lambda status: "was removed" in str(status["problems"]))
    assert "cannot be saved" not in str(status["problems"])


async def test_a_removal_that_another_has_replaced_is_recorded_again(hosts: Hosts) -> None:
    """As when two hosts leave at once."""
    await hosts.cluster("a")
    config = ConfigFiles(str(hosts.config("a"))).load()
    async with background(record_removal(config, ["own"]), name="removal") as removal:
        await until(lambda: read_settings(config.data_dir).removed)
        write_settings(config.data_dir, SharedSettings(version=2, removed=("other",)))
        await removal
    assert read_settings(config.data_dir).removed == ("other", "own")


async def test_a_host_that_has_left_names_no_former_member(hosts: Hosts) -> None:
    """The file of ``config set`` would override what the next ``join`` writes."""
    await hosts.run("a", "init")
    await hosts.run("a", "config", "set", "join", "127.0.0.9")
    await hosts.run("a", "config", "set", "zone", "north")
    await hosts.run("a", "leave")
    shown = await hosts.run("a", "config", "show")
    assert "127.0.0.9" not in shown
    assert "north" in shown


async def test_a_host_that_has_left_gives_up_the_virtual_ip(hosts: Hosts) -> None:
    """Its next cluster would compete for the address. The operator's own file is only named."""
    vip = "192.0.2.100/24"
    await hosts.run("a", "init")
    write(hosts.config("a").parent / "conf.d" / SET_FILE, f'vip = "{vip}"')
    assert f"config set vip {vip}" in await hosts.run("a", "leave")
    assert vip not in await hosts.run("a", "config", "show")
    await hosts.run("a", "init")
    own = hosts.config("a").parent / "conf.d" / "50-own.toml"
    own.write_text(f'vip = "{vip}"')
    assert f"{own}:1 still names the cluster's virtual IP" in await hosts.run("a", "leave")


async def test_only_the_last_host_leaves_with_the_only_replica(hosts: Hosts) -> None:
    nodes = dict(zip("ab", await hosts.cluster("a", "b"), strict=True))
    name = "hf://acme/rare"
    await import_model(nodes["a"], name, "--replicas=1")
    found = await until_value(lambda: holders(nodes["a"]), lambda found: len(found[name]) == 1)
    (holder,) = found[name]
    for action in ("leave", "uninstall"):
        assert f"the only live replica of {name}" in await hosts.refused(holder, action)
    await imported(nodes.pop(holder), name, "--replicas=2")
    await hosts.run(holder, "uninstall")
    (last,) = nodes
    assert await holders(nodes[last]) == {name: [last]}
    await hosts.run(last, "leave")


@pytest.mark.parametrize("name", ["eagle-node", "shared"])
async def test_uninstall_deletes_only_the_nodes_files(hosts: Hosts, name: str) -> None:
    config = hosts.config("a")
    config.write_text(config.read_text().replace('"data"', f'"{name}"'))
    data = config.parent / name
    own = write(data / "cache" / "ab" / ("ab" * 32) / "data", "a layer")
    state = write(data / "catalog" / "entries.json", "{}")
    foreign = [write(data / each, "mine") for each in ("cache/models/weights", "store/sha256/ab/a")]
    assert "delete its other files yourself" in await hosts.run("a", "uninstall")
    assert (own.exists(), state.exists()) == (False, name == "shared")
    assert all(each.exists() for each in foreign)


async def test_uninstall_keeps_the_name_of_a_data_directory_with_files(hosts: Hosts) -> None:
    """The package's purge keeps the owner of those files."""
    left = write(hosts.config("a").parent / "disk" / "permissions.key", "secret")
    await hosts.run("a", "config", "set", "data-dir", str(left.parent))
    await hosts.run("a", "config", "set", "cache-size", "1GB")
    await hosts.run("a", "uninstall")
    (drop_in,) = hosts.config("a").parent.glob("conf.d/*")
    assert tomllib.loads(drop_in.read_text()) == {"data-dir": str(left.parent)}
    left.unlink()
    await hosts.run("a", "uninstall")
    assert not drop_in.parent.exists()


async def test_a_host_whose_members_do_not_answer_is_not_the_last_one(hosts: Hosts) -> None:
    node, other = await hosts.cluster("a", "b")
    await other.terminate()
    await node.until_status(lambda status: ("b", "alive") not in states(status))
    name = "hf://acme/rare"
    await import_model(node, name, "--replicas=1")
    assert "the only live replica" in await hosts.refused("a", "uninstall")
    await command(node, "images", "--remove", name)
    left_by_a_kill = write(partial_file(hosts.key_file("a")), "a key")
    assert "the cluster is not told" in await hosts.run("a", "uninstall")
    assert not left_by_a_kill.exists()


async def test_a_removal_that_is_not_recorded_fails_and_can_be_repeated(hosts: Hosts) -> None:
    """The settings cannot be written, as on a full disk. The key is replaced all the same."""
    first, _, removed = await hosts.cluster("a", "b", "c")
    node_id = (await removed.status())["node"]["id"]
    partial_file(first.directory / "data" / FILE_NAME).mkdir()
    with pytest.raises(CommandFailed, match=f"Run again: eagle-node remove {node_id[:8]}"):
        await hosts.run("a", "remove", "c")
    assert hosts.keys("a") == hosts.keys("b") != hosts.keys("c")
    assert "is removed" in await hosts.run("b", "remove", node_id[:8])
    assert (await hosts.rotate("b"))["finished"]


async def test_a_host_that_is_removed_during_a_change_of_settings_does_not_make_it(
    hosts: Hosts,
) -> None:
    """The command has passed its own check, and waits for the cluster's settings."""
    _, removed = await hosts.cluster("a", "b")
    config = ConfigFiles(str(hosts.config("b"))).load()
    await hosts.run("a", "remove", "b")
    await removed.until_status(lambda status: "was removed" in str(status["problems"]))
    with pytest.raises(UsageError, match="this host was removed"):
        await change_shared(config, lambda old: old.changed(options={"cache-size": "3GB"}))
    assert not read_settings(config.data_dir).options


async def test_a_change_of_imports_that_no_disk_has_is_an_error(hosts: Hosts) -> None:
    """The catalog cannot be written. It is enough if another member has stored the change."""
    node, other = await hosts.cluster("a", "b")
    for name in ("one", "two"):
        await import_model(node, f"hf://acme/{name}")
    partial_file(node.directory / "data" / "catalog" / "entries.json").mkdir()
    await command(node, "images", "hf://acme/one", "--remove")
    partial_file(other.directory / "data" / "catalog" / "entries.json").mkdir()
    with pytest.raises(CommandFailed, match=r"removal of \S+ is not stored"):
        await command(node, "images", "hf://acme/two", "--remove")
    with pytest.raises(CommandFailed, match="the import is not stored"):
        await import_model(node, "hf://acme/three")


async def test_a_node_that_cannot_write_its_catalog_counts_as_no_replica(hosts: Hosts) -> None:
    """It would forget that at a restart, and evict the blobs."""
    node, other = await hosts.cluster("a", "b")
    obstacle = partial_file(other.directory / "data" / "catalog" / "entries.json")
    obstacle.mkdir(parents=True)
    with pytest.raises(CommandFailed, match="has only 1 of 2 replicas: b: cannot write"):
        await import_model(node, "hf://acme/model", "--replicas=2")
    assert "the only live replica" in await hosts.refused("a", "leave")
    obstacle.rmdir()
    await until_value(
        partial(holders, node), lambda now: list(now.values()) == [["a", "b"]], timeout=60
    )


async def test_an_import_that_another_one_replaces_says_so(hosts: Hosts, tmp_path: Path) -> None:
    node, _ = await hosts.cluster("a", "b", flags=("--download-limit=1MB",))
    name = "hf://acme/model"
    large = write(tmp_path / "large" / "weights", "w" * 8 * MIB)
    async with background(
        imported(node, large.parent, name, "--replicas=2"), name="large"
    ) as first:
        await until_value(lambda: holders(node), lambda found: name in found)
        await import_model(node, name)
        with pytest.raises(CommandFailed, match="replaced by another command"):
            await first


async def test_the_former_id_of_a_reinstalled_host_holds_up_no_removal(hosts: Hosts) -> None:
    nodes = await hosts.cluster("a", "b", "c")
    await nodes[2].terminate()
    (nodes[2].directory / "data" / "node-id").unlink()
    await nodes[2].start()
    await until_converged(*nodes)
    await nodes[2].terminate()
    assert "is removed" in await hosts.run("a", "remove", "c")


async def test_a_dead_host_that_is_removed_has_left(hosts: Hosts) -> None:
    first, _, killed = await hosts.cluster("a", "b", "c")
    await killed.kill()
    await first.until_status(lambda status: ("c", "dead") in states(status))
    await hosts.run("a", "remove", "c")
    await first.until_status(lambda status: ("c", "left") in states(status))
    assert "has left" in await hosts.refused("a", "status", "--node", "c")


@pytest.mark.parametrize("transport", ["http", pytest.param("bittorrent", marks=pytest.mark.slow)])
async def test_a_rotation_fails_no_pull_and_restarts_nothing(hosts: Hosts, transport: str) -> None:
    nodes = await hosts.cluster("a", "b", "c", flags=(f"--transport={transport}",))
    origin = hosts.site.registry
    old = hosts.keys("a")
    cached = origin.add_random(MIB, seed="before")
    await pull_blob(nodes[0], cached)

    async def pull_for_ever() -> None:
        for seed in count():
            digest = origin.add_random(MIB, seed=seed)
            await asyncio.gather(*(pull_blob(node, digest) for node in nodes))

    async with background(pull_for_ever(), name="pulls") as pulls:
        result = await hosts.rotate("b")
        assert not pulls.done(), pulls.exception()
    new = hosts.keys("a")
    assert (new.others, new == old) == ((), False)
    assert [hosts.keys(name) for name in "bc"] == [new, new]
    assert (result["followed"], result["key"]) == (["a", "b", "c"], new.key_id())
    assert {each["node"]["key_id"] for each in await until_converged(*nodes)} == {new.key_id()}
    await nodes[2].restart()
    await until_converged(*nodes)
    fresh = origin.add_random(MIB, seed="after")
    for digest in (cached, fresh):
        await asyncio.gather(*(pull_blob(node, digest) for node in nodes))
    assert origin.sent(fresh) == MIB
    assert not [node for node in nodes if "Traceback" in node.log()]


async def test_a_rotation_during_a_wave_costs_the_registry_nothing(hosts: Hosts) -> None:
    """It ends the connection of each call to a seeder."""
    nodes = await hosts.cluster("a", "b", "c")
    origin = hosts.site.registry
    is_rotated = asyncio.Event()
    digests = [origin.add_random(8 * MIB, seed=seed) for seed in range(3)]
    for digest in digests:
        origin.always(digest, Behaviour(rate=200_000, until=is_rotated))
    pulls = asyncio.gather(*(pull_blob(node, each) for node in nodes for each in digests))
    await until(lambda: all(map(origin.sent, digests)))
    await hosts.rotate("b")
    is_rotated.set()
    await pulls
    assert list(map(origin.sent, digests)) == [8 * MIB] * 3


@pytest.mark.slow
async def test_a_rotation_names_the_nodes_that_have_not_followed(hosts: Hosts) -> None:
    first, _, third = await hosts.cluster("a", "b", "c")
    await third.kill()
    text = await hosts.refused("a", "keys", "rotate")
    assert "c (127.0.0.1) has not followed: it does not answer" in text
    assert "Nothing has changed" in text
    assert "was removed" not in first.log()
    assert hosts.keys("b") == hosts.keys("c")

    result = await hosts.rotate("a", "--force", "--exclude", "b")
    assert [each["name"] for each in result["not_followed"]] == ["b", "c"]
    assert [each["name"] for each in result["sent_to"]] == ["a", "c"]
    assert hosts.keys("b") == hosts.keys("c") != hosts.keys("a")
    await first.until_status(
        lambda status: (
            [m["name"] for m in status["cluster"]["members"] if m["state"] == "alive"] == ["a"]
        ),
        timeout=60,
    )


@pytest.mark.slow
async def test_a_host_that_becomes_a_member_during_a_rotation_follows_it(hosts: Hosts) -> None:
    """A frozen node makes the first step last."""
    first, frozen = await hosts.cluster("a", "b")
    await hosts.run("c", "join", *await hosts.invitation("a"))
    frozen.process.signal(signal.SIGSTOP)
    async with background(hosts.rotate("a", "--force"), name="rotation") as rotation:
        await first.until_logged("1 more accepted")
        late = await hosts.start("c")
        result = await rotation
    await frozen.kill()
    assert result["followed"] == ["a", "c"]
    assert (await late.status())["node"]["key_id"] == result["key"]


async def test_a_host_that_misses_only_the_last_step_of_a_rotation_need_not_join_again(
    hosts: Hosts,
) -> None:
    first, late = await hosts.cluster("a", "b")
    old = (await late.status())["node"]["key_id"]
    async with background(hosts.run("a", "keys", "rotate", "--force"), name="rotation") as rotation:
        await late.until_status(lambda status: status["node"]["key_id"] != old)
        await late.kill()
        printed = await rotation
    assert "is in use on b too" in printed
    assert "join --force" not in printed
    await late.start()
    await until_converged(first, late)


async def test_a_host_that_has_missed_a_rotation_names_the_way_back(hosts: Hosts) -> None:
    await hosts.cluster("a")
    await hosts.run("b", "join", *await hosts.invitation("a"))
    await hosts.rotate("a")
    late = await hosts.start("b")
    await late.until_status(lambda status: "join --force" in str(status["problems"]))


async def test_a_node_keeps_the_clusters_settings_while_its_files_are_away(hosts: Hosts) -> None:
    """So they are under a mount, or with another owner. Afterwards it follows changes again."""

    def limit(status: dict[str, Any]) -> int:
        return int(status["cache"]["limit_bytes"])

    _, node = await hosts.cluster("a", "b")
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "1GB")
    await node.until_status(lambda status: limit(status) == 10**9)
    files = [node.directory / "data" / name for name in ("node-id", "cluster-settings.json")]
    for path in files:
        path.rename(path.with_suffix(".away"))
    await node.until_status(lambda status: "lacks this node's id" in str(status["problems"]))
    reloads = node.log().count("configuration reloaded")
    node.process.signal(signal.SIGHUP)
    await node.until_logged("configuration reloaded", count=reloads + 1)
    assert limit(await node.status()) == 10**9
    for path in files:
        path.with_suffix(".away").rename(path)
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "2GB")
    await node.until_status(lambda status: limit(status) == 2 * 10**9 and not status["problems"])


async def test_a_change_waits_while_the_node_could_not_read_its_key(hosts: Hosts) -> None:
    (node,) = await hosts.cluster("a")
    key = hosts.key_file("a").read_text()
    hosts.key_file("a").write_text("")
    await hosts.run("a", "config", "set", "tag-ttl", "7s")
    await node.until_status(lambda status: "tag-ttl cannot change yet" in str(status["problems"]))
    hosts.key_file("a").write_text(key)
    await node.until_logged("advertising", count=2)
    await node.until_status(lambda status: not status["problems"])


async def test_commands_find_a_node_again_that_was_built_after_its_files_were_moved(
    hosts: Hosts,
) -> None:
    """The node is a new member then, so the settings of its former cluster end."""
    (node,) = await hosts.cluster("a")
    await hosts.run("a", "config", "set", "--cluster", "cache-size", "1GB")
    await node.until_status(lambda status: status["cache"]["limit_bytes"] == 10**9)
    (node.directory / "data").rename(node.directory / "elsewhere")
    write(hosts.config("a").parent / "conf.d" / SET_FILE, 'tag-ttl = "7s"\n')
    node.process.signal(signal.SIGHUP)
    await node.until_logged("applied cache-size", count=2)
    assert "has left its cluster" in await hosts.run("a", "leave")
    assert await node.process.wait(timeout=10) == 0


async def test_the_same_config_set_applies_a_value_that_the_node_has_refused(hosts: Hosts) -> None:
    (node,) = await hosts.cluster("a")
    digest = hosts.site.registry.add_random(3 * MIB)
    await pull_blob(node, digest)
    async with ApiClient(node.api_url) as api:
        await api.act(digest, "pin")
        assert "at least 3.0 MiB" in await hosts.refused("a", "config", "set", "cache-size", "2MiB")
        write(hosts.config("a").parent / "conf.d" / SET_FILE, 'cache-size = "2MiB"\n')
        node.process.signal(signal.SIGHUP)
        await node.until_status(lambda status: "pinned blobs hold" in str(status["problems"]))
        await api.act(digest, "unpin")
    assert "nothing has changed" in await hosts.run("a", "config", "set", "cache-size", "2MiB")
    await node.until_status(lambda status: not status["problems"])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
async def test_an_interrupted_rotation_says_what_to_do(
    hosts: Hosts, tmp_path: Path, number: signal.Signals
) -> None:
    (node,) = await hosts.cluster("a")
    invitation = await hosts.invitation("a")
    argv = [*EAGLE_NODE, "keys", "rotate", f"--config={hosts.config('a')}"]
    async with running(argv, log=tmp_path / "rotate.log") as command:
        await node.until_logged("1 more accepted")
        command.signal(number)
        assert await command.wait() == 130
        assert "Run this again in a minute" in command.log()
        own_id = (await node.status())["node"]["id"]
        assert f"a (127.0.0.1, id {own_id[:8]}) gets the new key" in command.log()
    assert "Run this again in a minute" in await hosts.refused("a", "keys", "rotate")
    assert "is being rotated" in await hosts.refused("b", "join", *invitation)
    assert "more accepted" not in str((await node.status())["problems"])
    await node.restart()  # ends that minute
    assert "1 more accepted" in str((await node.status())["problems"])


async def test_a_rotation_does_not_restore_a_key_that_was_just_removed(hosts: Hosts) -> None:
    """The rotation begins before the node looks at its key file again."""
    (node,) = await hosts.cluster("a")
    own = hosts.keys("a")
    replace_key_file(hosts.key_file("a"), KeyRing(primary=own.primary, others=(new_key().primary,)))
    await node.until_logged("1 more accepted")
    replace_key_file(hosts.key_file("a"), own)
    assert (await hosts.rotate("a"))["followed"] == ["a"]
    assert "2 more accepted" not in node.log()


async def test_a_linked_key_file_stops_a_rotation_and_a_join_before_any_change(
    hosts: Hosts, tmp_path: Path
) -> None:
    await hosts.cluster("a", "b")
    await hosts.run("c", "init")
    for name in "bc":
        target = hosts.key_file(name).rename(tmp_path / f"managed-{name}.key")
        hosts.key_file(name).symlink_to(target)
    keys = [hosts.keys(name) for name in "abc"]
    config = await hosts.run("c", "config", "show")

    text = await hosts.refused("a", "keys", "rotate")
    assert "managed-b.key instead" in text
    assert "survive an outage only after their next pull" in text
    invitation = await hosts.invitation("a")
    assert "managed-c.key instead" in await hosts.refused("c", "join", *invitation, "--force")
    assert [hosts.keys(name) for name in "abc"] == keys
    assert await hosts.run("c", "config", "show") == config


async def test_a_changed_key_file_ends_the_connections_of_the_removed_key(hosts: Hosts) -> None:
    """As configuration management changes it."""
    (node,) = await hosts.cluster("a")
    old = NodeIdentity(hosts.keys("a"))
    tls = old.ssl_context(server=False)
    url = f"https://127.0.0.1:{node.port('peer')}/v1/nodes"
    blob = BlobRef(Repository(NAME, REPOSITORY), hosts.site.registry.add(b"blob"))
    seeder = parse_address(node.seeder_address)
    async with http.client() as session, SeederClient(identity=old) as client:
        async with session.get(url, ssl=tls) as answer:
            assert await answer.json() is not None
        await client.check_blob(seeder, blob, ANONYMOUS)
        raft, writer = await open_stream(node.port("raft"), Preface.RAFT, tls)
        new = new_key()
        replace_key_file(hosts.key_file("a"), new)
        await node.until_status(lambda status: status["node"]["key_id"] == new.key_id())
        with pytest.raises(aiohttp.ClientError):
            await session.get(url, ssl=tls)
        with pytest.raises(Unavailable, match="certificate is not trusted"):
            await client.check_blob(seeder, blob, ANONYMOUS)
        with suppress(OSError):
            await raft.read()
        writer.close()
    identity = NodeIdentity(new)
    assert (await http.get(url, ssl=identity.ssl_context(server=False))).status == 200
    async with SeederClient(identity=identity) as client:
        await client.check_blob(seeder, blob, ANONYMOUS)


async def test_a_busy_seeder_sends_nothing_to_the_former_url_of_a_registry(hosts: Hosts) -> None:
    former = hosts.site.registry
    slow = former.add_random(8 * MIB)
    former.always(slow, Behaviour(rate=100_000))
    await hosts.run("a", "init")
    seeder = await hosts.start("a")
    await hosts.run("a", "config", "set", "--cluster", "registry", f"moved.test={former.url}")
    await seeder.until_logged("starts again to apply registry")
    await until_converged(seeder)
    await hosts.run("b", "join", *await hosts.invitation("a"))
    other = await hosts.start("b", "--exclude-role=seeder")
    key = ("--cluster-key-file", str(hosts.key_file("a")))
    slow_pull = background(pull_blob(seeder, slow), name="slow pull")
    async with scripted_origin() as new, slow_pull, ApiClient(other.api_url) as api:
        await until(lambda: former.sent(slow))
        await hosts.run("a", "config", "set", "--cluster", "registry", f"moved.test={new.url}")
        await seeder.until_logged("registry will change when no pull runs", count=2)
        await other.until_logged("advertising", count=2)  # it has started again
        await other.until_status(lambda status: status["cluster"]["leader"])
        digest = new.add_random(MIB)
        url = blob_url(other, digest).replace(NAME, "moved.test")
        await http.download(url, digest=digest, headers={"Authorization": "Basic new"})
        config = {"mediaType": "config", "digest": digest, "size": MIB}
        manifest = {"mediaType": MANIFEST_TYPE, "config": config, "layers": []}
        new.add_manifest("latest", json.dumps(manifest).encode())
        job = await api.preheat(f"moved.test/{REPOSITORY}", nodes="seeders", login="Basic new")
        cached = former.add_random(MIB, seed="for the same URL")
        same = await hosts.site.node("c", *seeder.pins, *key, f"--registry=moved.test={former.url}")
        for node in (seeder, same):
            await http.download(blob_url(node, cached).replace(NAME, "moved.test"), digest=cached)
        assert former.sent(cached) == MIB
        done = await until_value(partial(api.preheat_job, job.id), lambda now: now.state in ENDED)
        assert "has not yet applied the new URL" in done.error
        async with ApiClient(seeder.api_url) as busy:
            with pytest.raises(ApiRefused, match="has not yet applied the new URL"):
                await busy.preheat(f"moved.test/{REPOSITORY}", login="Basic new")
    assert "Basic new" not in [each.headers.get("Authorization") for each in former.requests]


async def test_a_change_of_the_settings_waits_for_a_download_in_a_tunnel(hosts: Hosts) -> None:
    """Docker's HTTPS proxy tunnels other registries and storage. A quiet tunnel delays nothing."""
    (node,) = await hosts.cluster("a")
    origin = hosts.site.registry
    digest = origin.add_random(8 * MIB)
    is_changed = asyncio.Event()
    origin.always(digest, Behaviour(rate=100_000, until=is_changed))
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port("proxy"))
    with closing(writer):
        writer.write(head("CONNECT", origin.host) + head("GET", f"/v2/{REPOSITORY}/blobs/{digest}"))
        assert (await read_response(reader)).status == 200
        download = asyncio.create_task(read_response(reader))
        await hosts.run("a", "config", "set", "--cluster", "tag-ttl", "10s")
        await node.until_logged("tag-ttl will change when no pull runs")
        later = origin.sent(digest) + 200_000
        await until(lambda: download.done() or origin.sent(digest) > later)
        is_changed.set()
        assert len((await download).body) == 8 * MIB
        await node.until_logged("starts again to apply tag-ttl")


async def test_a_flag_of_init_that_a_later_file_overrides_is_named(hosts: Hosts) -> None:
    await hosts.run("a", "config", "set", "zone", "old")
    assert "note" not in await hosts.run("a", "init", "--zone=old", "--rack=r1")
    printed = await hosts.run("a", "init", "--zone=new")
    assert "on this host, zone is set by" in printed
    assert "90-config-set.toml" in printed


async def test_a_tunnel_with_a_few_bytes_each_second_delays_no_setting(hosts: Hosts) -> None:
    """Docker's log drivers use its HTTPS proxy too, and never end."""
    (node,) = await hosts.cluster("a")
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port("proxy"))

    async def keep_asking() -> None:
        while True:
            writer.write(head("GET", "/v2/"))
            await asyncio.sleep(1)

    with closing(writer):
        writer.write(head("CONNECT", hosts.site.registry.host))
        assert (await read_response(reader)).status == 200
        async with background(keep_asking(), name="requests"):
            await hosts.run("a", "config", "set", "--cluster", "tag-ttl", "10s")
            await node.until_logged("starts again to apply tag-ttl")
