"""SQLite has no checksums. After a flipped bit each store starts, and answers without an error.

A use reads what an earlier one has written to its directory, and then writes as a node would.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from eagle_node.api.schema import PreheatJob, Totals
from eagle_node.app.images import KnownImage, KnownImages, SavedState
from eagle_node.cache.external import ExternalBlob, FileIdentity
from eagle_node.cache.files import CacheIndex
from eagle_node.cluster.raft.messages import ClusterId, PersistentState, Snapshot, node_of
from eagle_node.cluster.raft.storage import RaftStorage
from eagle_node.common.metrics import Metrics
from eagle_node.common.values import NodeId, Origin, digest_of
from eagle_node.preheat.jobs import JobStore
from eagle_node.registry.authorization_store import AuthorizationStore
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.files import FileDigest, FileStore, TrustedDigest
from eagle_node.registry.images import BlobDescriptor, ManifestContent
from eagle_node.registry.manifests import ManifestStore, TagResponse
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.registry.responses import BlobPermission, Manifest
from eagle_node.runtimes.external_files import VerifiedFiles
from eagle_node.tracker.storage import HolderStorage
from eagle_node.tracker.tables import SqliteEngine
from tests.unit.cluster.raft.builders import member, voters
from tests.unit.tracker.builders import BLOB, NOTHING, blob, holds, node, node_id

Use = Callable[[Path], Awaitable[None]]
REPOSITORY = Repository("r.test", "app")


def check_type(value: object, kind: Any) -> None:
    msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)


async def cache_index(directory: Path) -> None:
    async with CacheIndex(directory / "index.sqlite") as index:
        check_type(await index.pins(), set[str])
        check_type(await index.origins(), list[tuple[str, str]])
        await index.pin(BLOB, pinned=True)
        await index.add_origins([(BLOB, Origin(REPOSITORY.registry))])


async def manifests(directory: Path) -> None:
    """A client cannot pull a manifest that comes with a wrong media type."""
    async with ManifestStore(directory / "manifests.sqlite", max_bytes=lambda: 3) as store:
        check_type(await store.tagged(REPOSITORY, "latest"), list[TagResponse])
        for body in (b"{}", b"[]", b"{}"):
            digest = digest_of(body)
            manifest = Manifest(digest=digest, media_type="a/b", size=2, body=body, source="cache")
            assert await store.get(digest, REPOSITORY.registry) in (manifest, None)
            await store.put(manifest, REPOSITORY.registry)
        await store.tag(REPOSITORY, "latest", TagResponse(digest, "a/b", frozenset(["a/b"])))


async def files(directory: Path) -> None:
    """A client cannot download a file whose digest or size the node gets wrong."""
    found = FileDigest(digest=BLOB, size=1000)
    async with FileStore(directory / "files.sqlite") as store:
        assert await store.last_fetch("a/b") in (found, None)
        check_type(await store.trusted("a/b"), TrustedDigest | None)
        await store.was_wrong(BLOB)
        await store.record_fetch("a/b", found, "etag")
        await store.trust("a/b", TrustedDigest(digest=BLOB, size=1000, at="today"))
        await store.record_wrong(BLOB)


async def permissions(directory: Path) -> None:
    allowed = BlobRef(REPOSITORY, BLOB)
    denied = BlobRef(Repository("r.test", "private"), BLOB)
    (directory / "permissions.key").write_bytes(bytes(32))
    async with AuthorizationStore(directory, limit_s=60, clock=lambda: 1000.5) as store:
        check_type(await store.get(allowed, ANONYMOUS), BlobPermission | None)
        assert await store.get(denied, ANONYMOUS) is None
        store.allowed(allowed, ANONYMOUS, size=1000)
        store.revoke(denied, ANONYMOUS, with_repository=True)


async def saved_state(directory: Path) -> None:
    images = KnownImages()
    async with SavedState(directory / "saved.sqlite", images, Metrics(), NodeId("a" * 32)) as saved:
        check_type(saved.totals(), Totals)
        check_type(dict(images.by_name), dict[str, KnownImage])
        check_type(dict(images.blob_names), dict[str, list[str]])
        content = ManifestContent(blobs=[BlobDescriptor(digest=BLOB, size=1000)])
        images.record_manifest(REPOSITORY, "latest", blob("manifest"), content)


async def verified_files(directory: Path) -> None:
    file = ExternalBlob(digest=BLOB, path=directory, identity=FileIdentity(1, 2, 3, 4, 5))
    async with VerifiedFiles(directory / "verified.sqlite") as index:
        check_type(await index.load(), dict[str, FileIdentity])
        await index.hashes(BLOB)
        await index.forget([BLOB])
        await index.add(file, b"hashes")


async def preheat_jobs(directory: Path) -> None:
    texts = ("image", "nodes", "platform", "state", "created_at", "updated_at", "digest")
    fields: dict[str, Any] = dict.fromkeys(texts, "")
    async with JobStore(directory / "preheat.sqlite") as store:
        number = len(await store.load()) + 1
        job = PreheatJob(id=number, blobs=1, size_bytes=1, targets=(), **fields)
        await store.save([job], kept=list(range(1, number + 1)))


async def tracker(directory: Path) -> None:
    async with HolderStorage(SqliteEngine(directory / "tracker.sqlite")) as storage:
        await storage.load_nodes()
        await storage.holders(BLOB, node(0))
        await storage.count_holders([BLOB])
        storage.forget([node_id(2)])
        for each in (holds(node(1), full=True), holds(node(2), full=True, segments=NOTHING)):
            await storage.apply(replace(each, checksum=7, resync=True))
        await storage.flush()


async def raft(directory: Path) -> None:
    """A voter that forgets its term must forget its id, too."""
    state = PersistentState(
        member(1), ClusterId("c" * 32, 5), 3, member(2), Snapshot(configuration=voters(1, 2)), ()
    )
    async with aclosing(RaftStorage(directory / "raft.sqlite", node_of(state.member))) as storage:
        await storage.open()
        assert await storage.load() in (state, None)
        await storage.persist(state)


USES = (
    cache_index,
    manifests,
    files,
    permissions,
    saved_state,
    verified_files,
    preheat_jobs,
    tracker,
    raft,
)


def flipped(content: bytes, step: int) -> Iterator[tuple[str, bytes]]:
    """The name of each ``step``-th bit, and ``content`` with it flipped. Free space is skipped."""
    for bit in range(0, 8 * len(content), step):
        at, shift = divmod(bit, 8)
        if any(content[max(0, at - 2) : at + 3]):
            changed = bytearray(content)
            changed[at] ^= 1 << shift
            yield f"bit {shift} of byte {at}", bytes(changed)


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    "step", [23, pytest.param(1, marks=(pytest.mark.slow, pytest.mark.timeout(900)))]
)
async def test_a_store_works_after_any_flipped_bit(tmp_path: Path, use: Use, step: int) -> None:
    intact = tmp_path / "intact"
    intact.mkdir()
    for _ in range(2):
        await use(intact)
    assert not list(intact.glob("*.damaged*"))
    (path,) = intact.glob("*.sqlite")
    for name, content in flipped(path.read_bytes(), step):
        with TemporaryDirectory(dir="/dev/shm") as directory:
            (Path(directory) / path.name).write_bytes(content)
            try:
                async with asyncio.timeout(10):
                    await use(Path(directory))
            except Exception as error:
                error.add_note(name)
                raise
