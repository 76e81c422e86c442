"""S3, against a server on loopback (moto)."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from obstore.store import S3Store

from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.storage.conformance import MIB, NAME, StorageConformance, chunked
from eagle_node.storage.interface import Storage, open_storage
from eagle_node.storage.obstore import ObstoreStorage
from tests.support import http
from tests.support.bucket import KEYS, s3_server

URL = "s3://blobs/eagle/node?endpoint={}&allow_http=true&region=us-east-1"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[str]:
    async with s3_server() as url:
        yield url


@pytest.fixture
async def storage(server: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Storage]:
    """A store with a prefix in an empty bucket."""
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    await http.request("POST", f"{server}/moto-api/reset")
    await http.request("PUT", f"{server}/blobs")
    async with open_storage(URL.format(server)) as storage:
        yield storage


async def upload(storage: Storage, mebibytes: int) -> None:
    await storage.upload(NAME, chunked(bytes(mebibytes * MIB)), size=mebibytes * MIB)


class TestS3(StorageConformance):
    """``s3://``"""


async def test_objects_lie_below_the_prefix(storage: Storage, server: str) -> None:
    """Several clusters can share a bucket."""
    await upload(storage, 1)
    assert f"<Key>eagle/node/{NAME}</Key>" in (await http.get(f"{server}/blobs")).text


@pytest.mark.parametrize("error", [RuntimeError("boom"), None], ids=["failed", "cancelled"])
async def test_an_upload_that_ends_early_leaves_no_parts(
    storage: ObstoreStorage, server: str, error: Exception | None
) -> None:
    """Parts of an upload that is never completed would be invisible, and paid for."""

    async def source() -> AsyncIterator[bytes]:
        for _ in range(20):
            yield bytes(MIB)
        if error is not None:
            raise error
        uploading.cancel()
        await asyncio.Event().wait()

    patient = ObstoreStorage(storage.store, abort_s=3600)
    uploading = asyncio.ensure_future(patient.upload(NAME, source(), size=30 * MIB))
    await asyncio.wait({uploading})
    assert uploading.cancelled() or uploading.exception() is error
    assert "<UploadId>" not in (await http.get(f"{server}/blobs?uploads")).text


async def test_an_upload_in_parts_may_outlast_a_request(storage: ObstoreStorage) -> None:
    """After the last chunk come two rounds of parts and the completion, each with its timeout."""
    await upload(ObstoreStorage(storage.store, request_s=0.001), 12)
    assert (await storage.stat(NAME)).size == 12 * MIB


async def test_an_upload_to_a_missing_bucket_is_unavailable(storage: Storage, server: str) -> None:
    await http.request("DELETE", f"{server}/blobs")
    for mebibytes in (1, 12):
        with pytest.raises(Unavailable, match="does not exist"):
            await upload(storage, mebibytes)


async def test_a_dead_store_is_unavailable(unused_tcp_port: int) -> None:
    url = URL.format(f"http://127.0.0.1:{unused_tcp_port}")
    async with open_storage(f"{url}&skip_signature=true") as dead:
        for attempt in (dead.stat(NAME), upload(dead, 1), upload(dead, 12), anext(dead.list())):
            with pytest.raises(Unavailable, match=r"after [0-3] retries"):
                await attempt


async def test_an_unresponsive_store_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        store = S3Store("b", endpoint=url, skip_signature=True, client_options={"allow_http": True})
        storage = ObstoreStorage(store, stall_s=0.2)
        for attempt in (storage.stat(NAME), storage.delete(NAME), anext(storage.list())):
            with pytest.raises(Unavailable, match="does not answer"):
                await attempt


async def test_missing_cas_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even a plain-HTTP bucket opens without them."""
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "none"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    with pytest.raises(UsageError, match="no certificate authorities"):
        await open_storage(URL.format("http://127.0.0.1:9")).__aenter__()
