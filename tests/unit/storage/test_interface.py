"""Storage URLs, plug-ins and the names of objects."""

from __future__ import annotations

import os
import sys
import tomllib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from obstore.store import GCSStore

from eagle_node.common.errors import UsageError
from eagle_node.storage.conformance import StorageConformance, chunked
from eagle_node.storage.interface import Storage, check_name, open_storage
from eagle_node.storage.obstore import ObstoreStorage
from tests.support import ROOT, write

EXAMPLE = ROOT / "examples" / "storage_plugin"


@pytest.fixture
def plugins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Installs the example plug-in, a broken one, and one that claims ``memory://``."""
    groups = tomllib.loads((EXAMPLE / "pyproject.toml").read_text())["project"]["entry-points"]
    entries = groups["eagle_node.storage"] | {"lost": "none:open_lost", "memory": "none:open"}
    metadata = tmp_path / "plugins-1.0.dist-info"
    write(metadata / "METADATA", "Metadata-Version: 2.1\nName: plugins\nVersion: 1.0\n")
    lines = [f"{name} = {target}" for name, target in entries.items()]
    (metadata / "entry_points.txt").write_text("\n".join(["[eagle_node.storage]", *lines]))
    (tmp_path / "eagle_shards.py").write_bytes((EXAMPLE / "eagle_shards.py").read_bytes())
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("eagle_shards", None)


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("/var/lib/blobs", r"not a URL; write file:///"),
        ("flie:///var/lib/blobs", r"known: az://, file://, gs://, .*s3://.*did you mean file\?"),
        ("ftp://host/blobs", r"there is no driver for ftp://.*shards://"),
        ("file://blobs", r"names no directory; write file:///"),
        ("file:///", r"names no directory"),
        ("file:///blobs?mode=1", r"names no directory"),
        ("file://[disk/blobs", r"not a URL; write file:///"),
        ("s3://key:[secret@bucket", r"not a URL; write file:///"),
        ("s3://", r"names no bucket; write s3://BUCKET/PREFIX"),
        ("s3://key:secret@bucket", r"credentials come from the environment"),
        ("s3://bucket?regoin=eu", r"unknown option 'regoin'; did you mean region\?"),
        ("s3://bucket?secret_access_key=x", r"unknown option 'secret_access_key'"),
        ("s3://bucket?allow_http=perhaps", r"allow_http is 'perhaps'; write true or false"),
        ("gs://bucket?skip_signature", r"skip_signature is ''; write true or false"),
        ("s3://bucket?endpoint=http://minio:9000&allow_http=No", r"add allow_http=true"),
        ("s3://bucket?endpoint=localhost:9000", r"is not an http:// or https:// URL"),
        ("s3://bucket?endpoint=http://127.0.0.1:9000", r"not encrypted; add allow_http=true"),
        ("gs://bucket?region=eu", r"unknown option 'region'; known: allow_http, endpoint"),
        ("az://account", r"names no container; write az://ACCOUNT/CONTAINER"),
        ("lost://x", r"lost:// \(none:open_lost\) cannot be loaded"),
        ("shards://?disk=/mnt/a", r"write shards://"),
    ],
)
async def test_a_wrong_url_is_a_usage_error(plugins: None, url: str, says: str) -> None:
    with pytest.raises(UsageError, match=says) as caught:
        await open_storage(url).__aenter__()
    assert "@" not in url or "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("switch", "is_anonymous"), [("true", True), ("ON", True), ("False", False), ("0", False)]
)
async def test_a_google_bucket_uses_its_credentials_unless_signatures_are_skipped(
    switch: str, is_anonymous: bool
) -> None:
    async with open_storage(f"gs://bucket?skip_signature={switch}") as storage:
        assert isinstance(storage, ObstoreStorage)
        assert isinstance(storage.store, GCSStore)
        assert (storage.store.credential_provider is not None) == is_anonymous


@pytest.mark.parametrize(
    "url",
    [
        "s3://bucket/some/prefix?region=eu-west-1&virtual_hosted_style_request=true",
        "s3://bucket?endpoint=https://s3.example:9000&skip_signature=1",
        "gs://bucket/prefix?skip_signature=true",
        "az://account/container/prefix?skip_signature=true",
        "az://account/container?endpoint=https://blobs.example/account&skip_signature=true",
        "memory://",
    ],
)
async def test_a_built_in_store_opens_before_it_is_reachable(plugins: None, url: str) -> None:
    """No plug-in can take its scheme."""
    async with open_storage(url) as storage:
        assert isinstance(storage, ObstoreStorage)


class TestExamplePlugIn(StorageConformance):
    @pytest.fixture
    async def storage(self, plugins: None, tmp_path: Path) -> AsyncIterator[Storage]:
        stores = f"store=file://{tmp_path}/one&store=file://{tmp_path}/two&store=memory://"
        async with open_storage(f"shards://?{stores}") as storage:
            yield storage

    async def test_every_shard_gets_blobs(self, storage: Storage, tmp_path: Path) -> None:
        for number in range(30):
            await storage.upload(str(number), chunked(b""), size=0)
        one, two = (len(os.listdir(tmp_path / name)) for name in ("one", "two"))
        assert min(one, two, 30 - one - two) > 0


@pytest.mark.parametrize("name", ["a", "sha256/ab/abc", "a.b-c_d/e", "a+b,c=d@e"])
def test_ordinary_names_are_accepted(name: str) -> None:
    assert check_name(name) == name


@pytest.mark.parametrize(
    "name", ["..", "a/./b", ".hidden", "a b", "a#1", "a\x7f", "a\n", "x" * 513]
)
def test_names_that_any_store_would_mishandle_are_refused(name: str) -> None:
    """The conformance suite has empty path elements and other characters."""
    with pytest.raises(ValueError, match="cannot name"):
        check_name(name)
