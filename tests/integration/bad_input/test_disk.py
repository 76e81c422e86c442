"""Disks that are full, read-only or stalled: clients are served all the same."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from obstore.store import LocalStore

from eagle_node.api.client import ApiClient
from eagle_node.api.routes import SOCKET_FILE
from eagle_node.cli.node_api import running_node
from eagle_node.common.errors import DatabaseFull, StartError, Unavailable
from eagle_node.common.sqlite import Database
from eagle_node.common.tasks import background
from eagle_node.common.values import Digest, digest_of
from eagle_node.registry.authorization_store import AuthorizationStore
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.storage.conformance import chunked
from eagle_node.storage.obstore import ObstoreStorage, open_file
from eagle_node.tracker.client import TrackerClient
from tests.integration.bad_input.support import (
    DISK,
    fill,
    has_disk_problem,
    make_room,
    put_data_on,
    start_on_full_disk,
    start_with_named_ports,
)
from tests.integration.cli.test_get import FileServer, allowing, get
from tests.integration.tracker.support import tracker
from tests.support import MIB, http, write
from tests.support.certificates import issue
from tests.support.images import files_image, random_image
from tests.support.node import (
    ANY_PORT,
    EAGLE_NODE,
    ELECTED,
    UNMEASURED,
    Node,
    cluster_key,
    eagle_node,
    problems,
)
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, blob_url, pull_blob, pull_image
from tests.support.scripted_image import ScriptedImage
from tests.support.site import Site, scripted_site, site
from tests.support.users import NOBODY, WITH_FILE_PERMISSIONS
from tests.support.waiting import until, until_value
from tests.unit.tracker.builders import blob, holds, node, peers_of, request
from tests.wire import RELEASES, data_directory, recording


async def pinned_blob(node: Node, origin: Origin) -> Digest:
    """The first blob of a node. Without the pin, a full disk would evict it."""
    digest = origin.add_random(MIB, seed="pinned")
    await pull_blob(node, digest)
    await node.until_cached(1)
    answer = await http.request("POST", f"{node.api_url}/v1/blobs/{digest}/pin", json={})
    assert answer.status == 200
    return digest


async def test_a_blob_larger_than_the_disk_passes_through(here: Site[Origin]) -> None:
    large, small = here.registry.add_random(DISK + MIB), here.registry.add_random(MIB)
    node = await here.node("disk/a", "--cache-reserve", "2MiB")
    for digest in (large, small, small):
        await pull_blob(node, digest)
    assert len(here.registry.gets(small)) == 1


async def test_an_image_is_served_on_a_full_disk_and_cached_later(disk: Path) -> None:
    image = files_image(disk.parent / "image", [2 * MIB])
    async with site(disk.parent, "--cache-reserve", "0", image=image) as here:
        node = await here.node("disk/a")
        fill(disk)
        await pull_image(node, image)
        await node.until_status(has_disk_problem)
        (disk / "filler").unlink()
        await node.until_status(lambda status: not has_disk_problem(status))
        await pull_image(node, image)
        await node.until_cached(len(image.blobs))


async def test_the_remedy_for_a_cache_of_another_user_works(tmp_path: Path) -> None:
    program = (*WITH_FILE_PERMISSIONS, *EAGLE_NODE)
    async with (
        scripted_origin() as origin,
        eagle_node(tmp_path / "a", *origin.flags, program=program) as node,
    ):
        os.chown(node.directory / "data" / "cache", NOBODY, NOBODY)
        await pull_blob(node, origin.add_random(MIB, seed="passes through"))
        (problem,) = problems(await node.until_status(has_disk_problem))
        await run(problem["remedy"].removeprefix("run: ").partition(";")[0].split())
        await node.until_status(lambda status: not has_disk_problem(status))
        await pull_blob(node, origin.add_random(MIB, seed="stays"))
        await node.until_cached(1)


async def test_the_cache_gives_space_back_to_other_programs(disk: Path, here: Site[Origin]) -> None:
    """Nobody pulls meanwhile. When that is not enough, the status names cause and remedy."""
    node = await here.node("disk/a", "--cache-size", "75%", "--cache-reserve", "25%")
    for seed in "abcd":
        await pull_blob(node, here.registry.add_random(2 * MIB, seed=seed))
    await node.until_cached(4)
    assert (await node.status())["cache"]["limit_bytes"] == DISK * 3 // 4
    (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - 2 * MIB))
    await node.until_cached(2)
    await until(lambda: shutil.disk_usage(disk).free >= DISK // 4)
    (disk / "more").write_bytes(bytes(shutil.disk_usage(disk).free - MIB // 4))
    (problem,) = problems(await node.until_status(has_disk_problem))
    assert "is full" in problem["text"]
    assert "make room" in problem["remedy"]


@pytest.mark.parametrize("stop", [Node.terminate, Node.kill])
async def test_a_node_restarts_on_a_full_disk(
    disk: Path, here: Site[Origin], stop: Callable[[Node], Awaitable[int]]
) -> None:
    """It serves what it has, passes the rest through, and names the disk."""
    put_data_on(disk, "a")
    store = f"--containerd-store={disk.parent / 'containerd'}"
    node = await here.node("a", store, *ELECTED, *cluster_key(disk.parent / "cluster.key"))
    cached = await pinned_blob(node, here.registry)
    await stop(node)
    await start_on_full_disk(node, disk)
    await pull_blob(node, cached)
    assert len(here.registry.gets(cached)) == 1
    await ScriptedImage(here.registry, "new", sizes=[MIB]).pull(node)
    await node.until_status(has_disk_problem)
    running = running_node(disk / "data")
    assert running is not None
    assert running.pid == node.process.pid
    await make_room(node, disk, here.registry)


async def test_a_node_that_starts_without_free_inodes_opens_its_socket_later(disk: Path) -> None:
    """Without the socket, root counts as any other user."""

    def lacks_socket(status: dict[str, Any]) -> bool:
        return SOCKET_FILE in str(status["problems"])

    put_data_on(disk, "a")
    async with eagle_node(disk.parent / "a", "--cache-reserve=0") as node:
        await node.terminate()
        usage = os.statvfs(disk)
        await run(["mount", "-o", f"remount,nr_inodes={usage.f_files - usage.f_ffree}", str(disk)])
        await start_with_named_ports(node)
        assert lacks_socket(await node.status())
        await run(["mount", "-o", "remount,nr_inodes=1000", str(disk)])
        await node.until_status(lambda now: not lacks_socket(now))
        async with ApiClient("http://127.0.0.1:1", socket=disk / "data" / SOCKET_FILE) as api:
            await api.status()
        assert await node.terminate() == 0
        assert "Traceback" not in node.log()
    assert not (disk / "data" / SOCKET_FILE).exists()


async def test_a_read_on_a_full_disk_is_not_logged_as_a_recovery(
    disk: Path, here: Site[Origin]
) -> None:
    put_data_on(disk, "a")
    node = await here.node("a")
    await node.terminate()
    await start_on_full_disk(node, disk)
    for name in ("one", "two"):
        await ScriptedImage(here.registry, name, sizes=[MIB]).pull(node)
    assert node.log().count("cannot save manifests") == 1
    assert "saving manifests again" not in node.log()
    (disk / "filler").unlink()
    await ScriptedImage(here.registry, "three", sizes=[MIB]).pull(node)
    await node.until_logged("saving manifests again")


async def test_a_pin_that_a_full_disk_refuses_says_how_long_it_lasts(
    disk: Path, here: Site[Origin]
) -> None:
    put_data_on(disk, "a")
    node = await here.node("a")
    digest = await pinned_blob(node, here.registry)
    await node.terminate()
    await start_on_full_disk(node, disk)
    answer = await http.request("POST", f"{node.api_url}/v1/blobs/{digest}/unpin", json={})
    assert answer.status == 503
    assert "the change lasts until the node restarts" in answer.text
    assert not any(each["pinned"] for each in (await node.api("/v1/blobs"))["blobs"])


@pytest.mark.parametrize("release", RELEASES)
async def test_a_node_is_upgraded_on_a_full_disk(disk: Path, release: str) -> None:
    """It reads the old databases, and migrates their files once there is room."""
    put_data_on(disk, "a")
    async with (
        scripted_origin() as origin,
        eagle_node(
            disk.parent / "a", "--cache-reserve=0", *data_directory.flags(disk.parent, origin)
        ) as node,
    ):
        await node.terminate()
        saved = disk / "data" / "saved.sqlite"
        version = data_directory.user_version(saved)
        shutil.rmtree(disk / "data")
        data_directory.restore(recording(release, "data"), disk / "data")
        await start_on_full_disk(node, disk)
        image = data_directory.image_at(origin)
        assert image.tag in str(await node.api("/v1/images"))
        await image.pull(node)
        assert not any(origin.gets(blob) for blob in image.blobs)
        await make_room(node, disk, origin)
        await node.terminate()
    assert data_directory.user_version(saved) == version


async def test_a_first_start_on_a_full_disk_names_the_cause(disk: Path) -> None:
    """A node needs an id that outlives its process."""
    fill(disk)
    with pytest.raises(CommandFailed, match="node-id: No space left on device"):
        await run([*EAGLE_NODE, "run", f"--data-dir={disk}/data", *ANY_PORT])


def add_row(connection: sqlite3.Connection) -> int:
    return connection.execute("INSERT INTO old VALUES (1)").rowcount


def count_rows(connection: sqlite3.Connection) -> int:
    return len(connection.execute("SELECT * FROM old").fetchall())


async def test_a_database_on_a_full_disk_is_read_and_takes_writes_later(disk: Path) -> None:
    """Its last row is only in the WAL, as after a crash. The new release has another table."""
    migrations = [["CREATE TABLE old (x)"], ["CREATE TABLE new (x)"]]
    async with Database(disk.parent / "x.sqlite", migrations[:1]) as database:
        await database.write(add_row)
        for name in ("x.sqlite", "x.sqlite-wal"):
            shutil.copy(disk.parent / name, disk)
    fill(disk)

    def copy_row(connection: sqlite3.Connection) -> int:
        return connection.execute("INSERT INTO new SELECT * FROM old").rowcount

    def rows(connection: sqlite3.Connection) -> list[tuple[int]]:
        return connection.execute("SELECT * FROM old UNION ALL SELECT * FROM new").fetchall()

    async with Database(disk / "x.sqlite", migrations) as database:
        with pytest.raises(DatabaseFull, match="the disk is full"):
            await database.write(copy_row)
        assert await database.read(rows) == [(1,)]
        (disk / "filler").unlink()
        await database.write(copy_row)
    async with Database(disk / "x.sqlite", migrations) as database:
        assert await database.read(rows) == [(1,), (1,)]


async def test_a_database_is_still_read_after_its_file_has_failed_to_open(disk: Path) -> None:
    """The disk has some room for a moment, but too little for the migration."""
    migrations = [["CREATE TABLE old (x)"], [f"CREATE TABLE new AS SELECT zeroblob({2 * MIB})"]]
    async with Database(disk / "x.sqlite", migrations[:1]) as database:
        await database.write(add_row)
    fill(disk)
    async with Database(disk / "x.sqlite", migrations) as database:
        os.truncate(disk / "filler", DISK - MIB)
        with pytest.raises(DatabaseFull):
            await database.write(add_row)
        assert await database.read(count_rows) == 1
        fill(disk)
        assert await database.read(count_rows) == 1
        (disk / "filler").unlink()
        await database.write(add_row)


async def test_a_database_is_read_on_a_disk_without_free_inodes(disk: Path) -> None:
    migrations = [["CREATE TABLE old (x)"]]
    async with Database(disk / "x.sqlite", migrations) as database:
        await database.write(add_row)
    await run(["mount", "-o", "remount,nr_inodes=2", str(disk)])  # the directory and the file
    async with Database(disk / "x.sqlite", migrations) as database:
        assert await database.read(count_rows) == 1
        with pytest.raises(DatabaseFull):
            await database.write(add_row)
        await run(["mount", "-o", "remount,nr_inodes=100", str(disk)])
        await database.write(add_row)


async def test_a_second_connection_sees_the_writes_after_a_full_disk(disk: Path) -> None:
    """The disk is full again before it reads."""
    migrations = [["CREATE TABLE old (x)"]]
    fill(disk)
    async with Database(disk / "x.sqlite", migrations) as one, one.second_connection() as other:
        assert await other.read(count_rows) == 0
        (disk / "filler").unlink()
        await one.write(add_row)
        fill(disk)
        assert await other.read(count_rows) == 1


async def test_a_tracker_writes_once_there_is_room(
    disk: Path, caplog: pytest.LogCaptureFixture
) -> None:
    announcement = holds(node(1), *(blob(str(number)) for number in range(3000)), full=True)
    async with (
        tracker(disk / "tracker.sqlite") as server,
        TrackerClient([server.url], timeout_s=60) as client,
    ):
        fill(disk)
        await client.announce(announcement)
        await until(lambda: "the disk is full: cannot write" in caplog.text)
        (disk / "filler").unlink()
        await until(lambda: client.holders(blob("7"), node(2)))


async def test_a_child_with_a_full_disk_serves_without_caching(
    here: Site[Origin], disk: Path
) -> None:
    digest = here.registry.add_random(3 * MIB)
    parent, child = await here.nodes("a", "disk/b")
    fill(disk)
    await pull_blob(child, digest)
    await pull_blob(parent, digest)


async def test_a_cached_image_is_served_in_an_outage_on_a_full_disk(disk: Path) -> None:
    put_data_on(disk, "a")
    image = random_image(disk.parent / "image", [MIB])
    async with site(disk.parent, "--cache-reserve=0", "--tag-ttl=0", image=image) as here:
        node = await here.node("a")
        await pull_image(node, image)
        await node.until_cached(len(image.blobs))
        await here.registry.process.kill()
        fill(disk)
        await pull_image(node, image)


@pytest.mark.parametrize(("answer", "in_outage"), [(200, 200), (403, 502)])
async def test_a_revocation_on_a_full_disk_outlasts_a_restart(
    disk: Path, here: Site[Origin], answer: int, in_outage: int
) -> None:
    """The database still has the permission. Without a revocation it serves in an outage."""
    put_data_on(disk, "a")
    node = await here.node("a")
    digest = await pinned_blob(node, here.registry)
    for sent, expected in ((answer, answer), (503, in_outage)):
        await node.terminate()
        await start_on_full_disk(node, disk)
        here.registry.always(digest, Behaviour(status=sent))
        assert (await http.get(blob_url(node, digest))).status == expected


async def test_a_404_for_an_unknown_tag_on_a_full_disk_ends_no_permission(disk: Path) -> None:
    """`keep` and podman get one for each image without a signature."""
    image = files_image(disk.parent / "image", [MIB])
    put_data_on(disk, "a")
    async with site(disk.parent, "--cache-reserve=0", image=image) as here:
        node = await here.node("a", f"--keep={NAME}/{REPOSITORY}:latest")
        await node.until_status(lambda now: now["kept"][0]["state"] == "kept")
        for each in image.blobs:  # or the cache makes room
            await http.request("POST", f"{node.api_url}/v1/blobs/{each.digest}/pin", json={})
        await node.terminate()
        await start_on_full_disk(node, disk)
        await node.until_status(lambda now: now["kept"][0]["state"] == "kept")
        await node.terminate()
        await here.registry.process.kill()
        await start_on_full_disk(node, disk)
        await pull_image(node, image)


async def test_a_changed_file_is_noticed_on_a_full_disk(disk: Path, here: Site[Origin]) -> None:
    put_data_on(disk, "a")
    server = FileServer()
    server.content = b"too small to make room"
    async with http.web_server(web.get("/a.bin", server.serve)) as url:
        node = await here.node("a", *allowing(url))
        await get(node, f"{url}/a.bin", disk.parent / "old")
        server.content = b"new"
        fill(disk)
        with pytest.raises(CommandFailed, match="has changed"):
            await get(node, f"{url}/a.bin", disk.parent / "new")
        digest = digest_of(server.content)
        with pytest.raises(CommandFailed, match=f"disk is full.*or give --digest {digest}"):
            await get(node, f"{url}/a.bin", disk.parent / "new", "--trust-new")
        await get(node, f"{url}/a.bin", disk.parent / "new", f"--digest={digest}")


async def test_a_node_with_a_full_disk_preheats_other_nodes(disk: Path) -> None:
    put_data_on(disk, "b")
    image = random_image(disk.parent / "image", [MIB])
    async with site(disk.parent, "--announce-interval=5", image=image) as here:
        target = await here.node("a", "--zone=far")
        owner = await here.node("b", *target.pins)
        await until_value(partial(target.tracker, "/v1/nodes"), lambda known: len(known) == 2)
        fill(disk)
        async with ApiClient(owner.api_url) as api:
            start = partial(api.preheat, f"{NAME}/{REPOSITORY}", nodes="zone=far")
            assert (await start()).id == 1
            await until_value(partial(api.preheat_job, 1), lambda job: job.state == "succeeded")
            assert (await start()).id == 2
        await owner.until_logged("preheat job 1: its state is not saved: the disk is full")


@pytest.mark.parametrize("state", ["running", "cancelled"])
async def test_a_preheat_job_from_a_full_disk_is_saved_when_there_is_room(
    disk: Path, state: str
) -> None:
    """One that runs survives a crash, and one that has ended a restart."""
    put_data_on(disk, "b")
    image = random_image(disk.parent / "image", [8 * MIB])
    async with site(disk.parent, "--announce-interval=5", image=image) as here:
        target = await here.node("a", "--zone=far", "--download-limit=100KB")
        owner = await here.node("b", *target.pins)
        fill(disk)
        async with ApiClient(owner.api_url) as api:
            await api.preheat(f"{NAME}/{REPOSITORY}", nodes="zone=far")
            await until_value(partial(api.preheat_job, 1), lambda job: job.targets)
            await owner.until_logged("preheat job 1: its state is not saved")
            if state == "cancelled":
                await api.cancel_preheat(1)
        (disk / "filler").unlink()
        if state == "running":
            await owner.until_logged("preheat job 1: its state is saved again", timeout=10)
            await owner.kill()
        await owner.restart()
        assert [job["state"] for job in (await owner.api("/v1/preheat"))["jobs"]] == [state]


@pytest.fixture
async def ext4(tmp_path: Path) -> AsyncIterator[Path]:
    """A file system that can be frozen, and that turns read-only at an error."""
    image = tmp_path / "disk.img"
    directory = tmp_path / "disk"
    await run(["mkfs.ext4", "-q", "-m0", "-O", "^has_journal", str(image), "40M"])
    await run(["mount", "--mkdir", "-o", "loop,errors=remount-ro", str(image), str(directory)])
    yield directory
    await run(["umount", "--lazy", str(directory)])


@contextlib.asynccontextmanager
async def full(disk: Path) -> AsyncIterator[None]:
    fill(disk)
    yield


@contextlib.asynccontextmanager
async def read_only(disk: Path) -> AsyncIterator[None]:
    """As after an I/O error. Files that are open refuse writes too."""
    await run(["mount", "-o", "remount,abort", str(disk)])
    yield


@contextlib.asynccontextmanager
async def stalled(disk: Path) -> AsyncIterator[None]:
    await run(["fsfreeze", "--freeze", str(disk)])
    try:
        yield
    finally:
        await run(["fsfreeze", "--unfreeze", str(disk)])


@pytest.mark.parametrize("place", ["host", pytest.param("seeder", marks=pytest.mark.slow)])
@pytest.mark.parametrize("fault", [full, read_only, pytest.param(stalled, marks=pytest.mark.slow)])
async def test_a_disk_that_fails_in_the_middle_fails_no_pull(
    ext4: Path, fault: Callable[[Path], contextlib.AbstractAsyncContextManager[None]], place: str
) -> None:
    """The open response goes on, a new pull passes through, and the status names the disk."""
    put_data_on(ext4, place)
    async with scripted_site(ext4.parent, "--cache-reserve=0", UNMEASURED) as here:
        origin = here.registry
        digest = origin.add_random(24 * MIB)
        origin.script(digest, Behaviour(stall=MIB, resume=(resume := asyncio.Event())))
        seeder, host = await here.nodes("seeder", "host")
        async with http.client() as session, session.get(blob_url(host, digest)) as answer:
            first = await answer.content.readexactly(MIB // 4)
            async with fault(ext4):
                resume.set()
                assert first + await answer.content.read() == origin.content(digest)
                await pull_blob(host, origin.add_random(MIB))
                node = host if place == "host" else seeder
                await node.until_status(has_disk_problem)
                assert await http.answers(f"{node.api_url}/readyz")
        assert "Traceback" not in seeder.log() + host.log()


async def test_a_request_waits_only_once_for_a_revocation_on_a_stalled_disk(
    ext4: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each wait takes 3 s, and the clients of a hub give up after 10.

    The end of the first wait is logged. The request must have ended by then.
    """
    revoked = BlobRef(Repository(NAME, REPOSITORY), digest_of(b"revoked"))

    async def revoke_and_get() -> object:
        store.revoke(revoked, ANONYMOUS)
        return await store.get(revoked, ANONYMOUS)

    async with AuthorizationStore(ext4, limit_s=60) as store:
        store.allowed(revoked, ANONYMOUS)
        assert await store.get(revoked, ANONYMOUS) is not None
        async with stalled(ext4), background(revoke_and_get(), name="request") as request:
            await until(lambda: "the disk has not answered for 3 s" in caplog.text)
            assert request.done()
            assert request.result() is None


async def test_a_blob_store_on_a_stalled_disk_fails_the_start(ext4: Path) -> None:
    """The port then closes, and runtimes fall back to their registries."""
    async with stalled(ext4):
        with pytest.raises(StartError, match="its file system does not answer"):
            async with open_file(f"file://{ext4}/blobs"):
                pass


async def test_an_upload_in_parts_to_a_stalled_disk_fails(ext4: Path) -> None:
    """Until it ends, its blob cannot be evicted, and no other blob is uploaded."""
    storage = ObstoreStorage(LocalStore(ext4), request_s=0.2, abort_s=0.0)
    async with stalled(ext4), asyncio.timeout(30):
        with pytest.raises(Unavailable, match="does not answer"):
            await storage.upload("blob", chunked(bytes(9 * MIB)), size=9 * MIB)


async def test_a_tracker_plans_while_its_disk_stalls(ext4: Path) -> None:
    """The first reader after a write hangs too: it changes the mapped index of SQLite's WAL."""
    put_data_on(ext4, "tracker")
    async with scripted_site(ext4.parent, "--cache-reserve=0", UNMEASURED) as here:
        server = await here.node("tracker")
        async with TrackerClient([server.tracker_url], timeout_s=10) as client:
            await client.announce(holds(node(1), blob("held"), full=True))
            async with stalled(ext4):
                await client.plan(request(2))
                assert 2 in peers_of(await client.plan(request(3)))[0]
                assert await http.answers(f"{server.api_url}/readyz")
            await until(lambda: client.holders(blob("held"), node(2)))


@contextlib.contextmanager
def hanging(directory: Path) -> Iterator[None]:
    """Cover ``directory`` with a FUSE mount that nobody serves. It hangs as NFS does."""
    try:
        with open("/dev/fuse", "r+b", buffering=0) as device:
            options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0"
            mount = ["mount", "--internal-only", "-t", "fuse", "-o", options, "x", str(directory)]
            subprocess.run(mount, pass_fds=[device.fileno()], check=True)
            yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def hanging_threads(pid: int) -> int:
    """The threads that wait for a file system: state D of proc_pid_status(5)."""
    count = 0
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        with contextlib.suppress(OSError):  # the thread has ended
            count += "State:\tD" in status.read_text()
    return count


async def test_a_node_serves_and_stops_while_its_key_and_a_ca_file_hang(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    image = random_image(tmp_path / "image", [MIB])
    async with site(tmp_path, image=image, tls=issue(tmp_path / "tls")) as here:
        assert here.registry.tls is not None
        ca_file = write(shared / "ca.pem", here.registry.tls.authority.read_text())
        table = f'[[registry]]\nname = "{NAME}"\nurl = "{here.registry.url}"\nca-file = "{ca_file}"'
        config = write(tmp_path / "node.toml", table)
        flags = (f"--config={config}", *cluster_key(shared / "cluster.key"))
        async with eagle_node(tmp_path / "a", *flags) as node:
            await pull_blob(node, image.config.digest)
            with hanging(shared):
                await pull_image(node, image)
                await node.until_status(lambda now: "file system does not answer" in str(now))
            await node.until_status(lambda now: "file system does not answer" not in str(now))
            with hanging(shared):
                await node.until_status(lambda now: "file system does not answer" in str(now))
                assert await node.terminate() == 0


@pytest.mark.parametrize("option", ["labels-file", "preheat-docker-config"])
async def test_a_node_stops_while_a_reload_and_a_file_for_kept_images_hang(
    tmp_path: Path, option: str
) -> None:
    shared = tmp_path / "shared"
    files = (
        f"--config={write(shared / 'node.toml', '')}",
        f"--{option}={write(shared / 'x', '{}')}",
    )
    kept = ("--keep=closed.test/a:1", "--registry=closed.test=https://127.0.0.1:1")
    async with eagle_node(tmp_path / "a", *files, *kept) as node:
        with hanging(shared):
            node.process.signal(signal.SIGHUP)
            await until(lambda: hanging_threads(node.process.pid) >= 2)
            assert await node.terminate() == 0


async def test_a_reload_does_not_end_a_node_whose_disk_is_read_only(ext4: Path) -> None:
    """It could not start again with the change."""
    put_data_on(ext4, "a")
    file = write(ext4.parent / "config.toml", "")
    async with scripted_site(ext4.parent, "--cache-reserve=0", f"--config={file}") as here:
        node = await here.node("a")
        async with read_only(ext4):
            write(file, 'tag-ttl = "7s"')
            node.process.signal(signal.SIGHUP)
            await node.until_status(lambda now: "tag-ttl cannot change yet" in str(now["problems"]))
            await pull_blob(node, here.registry.add_random(MIB))
