"""The examples, with their own files: two zones, a bucket, a large site, the systemd unit."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from eagle_node.common.errors import Unavailable
from eagle_node.common.values import Digest
from eagle_node.download.nearest_zones import SAMPLE_SIZE
from eagle_node.tracker.postgres import PostgresEngine
from eagle_node.tracker.storage import HolderStorage
from tests.support import MIB, ROOT, write
from tests.support.bucket import KEYS, has_layers, s3_server
from tests.support.etcd import etcd
from tests.support.faults import Fault, link
from tests.support.images import files_image, push
from tests.support.netns import network
from tests.support.node import DEFAULT_PORT, EAGLE_NODE, cluster_key
from tests.support.postgres import postgres
from tests.support.process import run
from tests.support.pulls import REPOSITORY, pull_blob, pull_image, traffic
from tests.support.registry import docker_registry
from tests.support.site import Site, site
from tests.support.waiting import until

EXAMPLES, DEBIAN = ROOT / "examples", ROOT / "packaging" / "debian"
KEY = "/etc/eagle-node/cluster.key"
LAYERS = (3 * MIB, MIB)


def configured(example: str, directory: Path, replaced: Mapping[str, str]) -> str:
    """The flag for a copy of an example's file with other places; each has to be in it."""
    text = (EXAMPLES / example).read_text()
    for old, new in replaced.items():
        assert old in text, old
        text = text.replace(old, new)
    return f"--config={write(directory / example, text)}"


@pytest.mark.slow
async def test_two_zones_take_one_copy_over_their_border(tmp_path: Path) -> None:
    """Two nodes a zone find each other through the file's two addresses."""
    image = files_image(tmp_path / "image", LAYERS)
    async with (
        network({"a": ["a1", "a2"], "b": ["b1", "b2"], "elsewhere": ["origin"]}) as net,
        docker_registry(tmp_path / "registry", on=net["origin"]) as registry,
        AsyncExitStack() as stack,
    ):
        await push(image, registry, REPOSITORY)
        here = Site(tmp_path, registry, (DEFAULT_PORT,), stack, net)
        places = {"10.1.0.1": net["a1"].address, "10.2.0.1": net["b1"].address}
        places[KEY] = cluster_key(tmp_path / "key")[1]
        files = {zone: configured(f"two-zones/zone-{zone}.toml", tmp_path, places) for zone in "ab"}
        nodes = await asyncio.gather(*(here.node(at.name, files[at.zone]) for at in net.hosts[:4]))

        def has_joined(status: dict[str, Any]) -> bool:
            states = [member["state"] for member in status["cluster"]["members"]]
            return bool(status["cluster"]["leader"]) and states.count("alive") == len(nodes)

        await asyncio.gather(*(node.until_status(has_joined, timeout=60) for node in nodes))
        before = await net.traffic()
        await asyncio.gather(*(pull_image(node, image) for node in nodes))
        after = await net.traffic()
        for zone in ("zone:a", "zone:b"):  # one copy, manifests and gossip; not one for each node
            assert (after[zone].received - before[zone].received) / image.size < 1.8, zone
        for layer in image.layers:
            sent = await registry.response_sizes(layer.digest)
            assert [each for each in sent if each > SAMPLE_SIZE] == [layer.size], "one, and probes"


@pytest.mark.slow
async def test_the_bucket_outlives_its_seeder(tmp_path: Path) -> None:
    """A second seeder with an empty cache serves the layers, and the registry sends none again."""
    image = files_image(tmp_path / "image", LAYERS)
    async with s3_server() as url, site(tmp_path, image=image) as here:
        places = {"https://s3.example:9000": f"{url}&allow_http=true", "200GiB": "1GiB"}
        for name in ("first", "second"):
            node = await here.node(name, configured("s3/seeder.toml", tmp_path, places), env=KEYS)
            await pull_image(node, image)
            await until(lambda: has_layers(url, image))
            await node.terminate()
        sent = await here.registry.blob_requests()
        assert {sent[layer.digest] for layer in image.layers} == {1}, sent


@pytest.mark.parametrize("outage_s", [0, pytest.param(60, marks=pytest.mark.slow)])
@pytest.mark.slow
async def test_a_large_site_pulls_without_its_stores(tmp_path: Path, outage_s: int) -> None:
    """The servers share PostgreSQL and etcd. After their outage the table is right again."""
    image = files_image(tmp_path / "image", [MIB, MIB])
    first, second = (Digest(layer.digest) for layer in image.layers)
    async with site(tmp_path, "--announce-interval=2", image=image) as here:
        [leases], database = await here.enter(etcd(tmp_path / "etcd")), await here.enter(postgres())
        relays = [await here.enter(link(port)) for port in (leases.port, database.port)]
        key = {KEY: cluster_key(tmp_path / "key")[1]}
        stores = {
            "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379": f"127.0.0.1:{relays[0].port}",
            "eagle@10.0.0.4/eagle": f"postgres:secret@127.0.0.1:{relays[1].port}/postgres",
        }
        ports = ("7941", "7942", "7943")  # each test process has a network of its own
        flags = [configured("large-site/server.toml", tmp_path, key | stores)]
        flags += [f"--join=127.0.0.1:{port}" for port in ports]
        servers = await asyncio.gather(*(here.node(p, "--peer-port", p, *flags) for p in ports))
        pins = [f"--seeder={each.seeder_address}" for each in servers]
        pins += [f"--tracker={each.tracker_url}" for each in servers]
        host = await here.node("host", configured("large-site/host.toml", tmp_path, key), *pins)
        await pull_blob(host, first)
        for relay in relays:
            await relay.set(Fault.DOWN)
        await asyncio.sleep(outage_s)
        await pull_blob(host, second)
        assert (await traffic(host))["registry_bytes"] == 0
        for relay in relays:
            await relay.set(Fault.NONE)
        table = await here.enter(HolderStorage(PostgresEngine(database.url())))
        node_id = (await host.status())["node"]["id"]

        async def is_known() -> bool:
            with suppress(Unavailable):  # a look-up has less than a second
                rows = await table.holders(second, (await table.load_nodes())[0])
                return node_id in {row.node_id for row in rows}
            return False

        await until(is_known)


async def _analyze(root: Path, drop_in: str, *arguments: str) -> str:
    """What ``systemd-analyze`` prints for the package's unit with one of the drop-ins, or none."""
    unit = root / "etc/systemd/system/eagle-node.service"
    write(unit, (DEBIAN / unit.name).read_text())
    if drop_in:
        write(Path(f"{unit}.d", drop_in), (EXAMPLES / "systemd" / drop_in).read_text())
    for program in ("usr/bin/eagle-node", "bin/sh"):
        write(root / program, "").chmod(0o755)
    done = await run(["systemd-analyze", *arguments, f"--root={root}", unit.name])
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    "drop_in", ["", "vip.conf", "limits.conf", "containerd-store.conf", "model-cache.conf"]
)
async def test_systemd_knows_every_key_and_value(tmp_path: Path, drop_in: str) -> None:
    output = await _analyze(tmp_path, drop_in, "verify", "--man=no", "--recursive-errors=no")
    assert "eagle-node" not in output


@pytest.mark.parametrize(("drop_in", "limit"), [("", 2.0), ("vip.conf", 4.0)])
async def test_the_service_has_a_low_exposure(tmp_path: Path, drop_in: str, limit: float) -> None:
    """systemd's own score of the sandbox, out of 10."""
    output = await _analyze(tmp_path, drop_in, "security", "--offline=true", "--no-pager")
    [level] = re.findall(r"exposure level for eagle-node.service: ([\d.]+)", output)
    assert float(level) <= limit


async def test_dash_parses_the_maintainer_scripts_and_the_installer() -> None:
    scripts = [DEBIAN / name for name in ("postinst", "prerm", "postrm")]
    for script in (*scripts, EXAMPLES / "three-hosts" / "install.sh"):
        await run(["dash", "-n", str(script)])


PURGE = """
for directory in /etc /run /var/lib /var/cache; do mount -t tmpfs tests $directory; done
mkdir -p /etc/eagle-node/keys /var/lib/eagle-node/cache
[ -z "$2" ] || mount -t tmpfs disk "$2"
mkdir -p /var/lib/eagle-node/cache/blobs
touch /etc/eagle-node/config.toml /var/lib/eagle-node/cache/blobs/layer
sh "$1" purge
find /var/lib -mindepth 1 | tail -n 1
find /etc -mindepth 1
"""


@pytest.mark.parametrize("disk", ["", "/var/lib/eagle-node", "/var/lib/eagle-node/cache"])
async def test_a_purge_leaves_only_the_mount_point_of_a_disk(disk: str) -> None:
    assert await _with_own_mounts(PURGE, DEBIAN / "postrm", disk) == disk


async def _with_own_mounts(script: str, *arguments: object) -> str:
    shell = ("sh", "-ec", script, "sh", *map(str, arguments))
    return (await run(["unshare", "--mount", "--propagation", "private", *shell])).stdout.strip()


PURGE_WITH_FILE = """
for directory in /etc /run /var/lib /var/cache; do mount -t tmpfs tests $directory; done
mkdir -p /etc/eagle-node/keys /etc/eagle-node/conf.d
echo 'eagle-node:x:900:900::/:/bin/false' >/etc/passwd
echo 'data-dir = "/var/lib/eagle-node"' >/etc/eagle-node/config.toml
touch /etc/eagle-node/keys/cluster.key /var/lib/layer
echo "$3" >"/etc/eagle-node/$2"
sh "$1" purge
find /etc -type f
cat /etc/passwd
"""


@pytest.mark.parametrize(
    ("name", "content", "kept"),
    [
        ("keys/client.key", "mine", "/etc/eagle-node/keys/client.key"),
        ("conf.d/10-init.toml", "  data-dir = '/var/lib'", "directory /var/lib is kept"),
        ("conf.d/10-init.toml", 'data-dir = "../../../var/lib"', "directory /var/lib is kept"),
    ],
)
async def test_a_purge_keeps_the_user_with_other_files(name: str, content: str, kept: str) -> None:
    """The next system user would get its id."""
    output = await _with_own_mounts(PURGE_WITH_FILE, DEBIAN / "postrm", name, content)
    assert kept in output
    assert "cluster.key" not in output
    assert "and then run: deluser eagle-node" in output
    assert "eagle-node:x:900" in output


BROKEN_CONFIGURATION = """
for directory in /etc /run /var/lib; do mount -t tmpfs tests $directory; done
mkdir -p /etc/eagle-node /var/lib/eagle-node/catalog
echo 'cache-sise = 1' >/etc/eagle-node/config.toml
flock /var/lib/eagle-node/lock "$@" uninstall 2>&1 || ls /var/lib/eagle-node
"$@" uninstall
"""


async def test_uninstall_with_a_broken_configuration_waits_until_no_node_runs() -> None:
    """It cannot ask the node whether that has the only replica of an import."""
    refusal, _, rest = (await _with_own_mounts(BROKEN_CONFIGURATION, *EAGLE_NODE)).partition(
        "lock\n"
    )
    assert "cache-sise" in refusal
    assert refusal.endswith("or stop the node first\ncatalog\n")
    assert "the cluster is not told" in rest
    assert "all is taken back" in rest


REMOVAL = """
for directory in /etc /run; do mount -t tmpfs tests $directory; done
mkdir -p /etc/eagle-node/mirror /run/bin
printf '#!/bin/sh\\nexec %s "$@"\\n' "$3" >/run/bin/eagle-node
chmod +x /run/bin/eagle-node
export PATH="/run/bin:$PATH"
echo damaged >/etc/eagle-node/mirror/record.json
sh "$1" "$2" 2>&1 || echo refused
rm /etc/eagle-node/mirror/record.json
sh "$1" "$2" >/dev/null && echo removed
"""


@pytest.mark.parametrize(("script", "argument"), [("debian/prerm", "remove"), ("rpm/preun", "0")])
async def test_a_package_stays_until_the_runtimes_are_restored(script: str, argument: str) -> None:
    program = shlex.join(EAGLE_NODE)
    output = await _with_own_mounts(REMOVAL, DEBIAN.parent / script, argument, program)
    assert "is not a record of this version" in output
    assert output.endswith("and delete it.\nrefused\nremoved")
