"""What a manifest names."""

from __future__ import annotations

import json
from typing import Any

import pytest

from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.values import Digest, digest_of
from eagle_node.registry.images import (
    ALL,
    BlobDescriptor,
    ManifestContent,
    ManifestSelector,
    NotRunnable,
    all_image_blobs,
    artifact_config_type,
    best_platform,
    config_platform,
    index_entries,
    manifest_content,
    normalized,
    parse_image,
    parse_platform,
    require_runnable,
)
from eagle_node.registry.names import BadName
from eagle_node.registry.responses import OCI_INDEX, OCI_MANIFEST, Manifest

OCI = "application/vnd.oci.image."
FOREIGN = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
DIGEST = "sha256:" + "0" * 64
CONFIG = {"mediaType": OCI + "config.v1+json", "digest": digest_of(b"config"), "size": 6}
CACHE_CONFIG = CONFIG | {"mediaType": "application/vnd.buildkit.cacheconfig.v0"}


def layer(content: bytes, media_type: str = OCI + "layer.v1.tar+gzip", **more: Any) -> Any:
    described = {"mediaType": media_type, "digest": digest_of(content), "size": len(content)}
    return described | more


def manifest(*layers: Any, **more: Any) -> bytes:
    return json.dumps({"schemaVersion": 2, "config": CONFIG, "layers": layers} | more).encode()


def names(*contents: bytes) -> list[BlobDescriptor]:
    return [
        BlobDescriptor(digest=digest_of(each), size=len(each), is_config=each == b"config")
        for each in contents
    ]


def test_config_and_layers_are_listed_in_order_and_once() -> None:
    body = manifest(layer(b"one"), layer(b""), layer(b"one"), layer(b"three"))
    assert manifest_content(body).blobs == names(b"config", b"one", b"", b"three")


@pytest.mark.parametrize("foreign", [FOREIGN, OCI + "layer.nondistributable.v1.tar+gzip"])
def test_layers_of_a_foreign_media_type_are_skipped_if_they_have_urls(foreign: str) -> None:
    """Without URLs, runtimes ask the registry. For other types, URLs name further sources."""
    urls = ["https://elsewhere.example/f"]
    skipped = layer(b"f", foreign, urls=urls)
    body = manifest(skipped, layer(b"no URLs", foreign, urls=[]), layer(b"own", urls=urls))
    own = names(b"config", b"no URLs", b"own")
    assert manifest_content(body).blobs == all_image_blobs(body, image="app") == own


def test_a_repeated_layer_counts_at_its_last_place() -> None:
    """BuildKit's empty layer is in many bases, and again above them."""
    body = manifest(layer(b""), layer(b"base"), layer(b"app"), layer(b""), layer(b"top"))
    assert manifest_content(body).layers == names(b"base", b"app", b"", b"top")


@pytest.mark.parametrize(
    "document",
    [
        {"config": CACHE_CONFIG, "layers": [layer(b"one"), layer(b"two")]},
        {"manifests": [layer(b"one"), layer(b"two"), CACHE_CONFIG]},
        {"manifests": [CACHE_CONFIG, layer(b"one"), layer(b"two")]},
    ],
    ids=["manifest", "index", "index with the config first"],
)
def test_a_build_cache_is_a_manifest_whose_layers_have_no_order(document: Any) -> None:
    body = json.dumps(document).encode()
    blobs = names(b"config", b"one", b"two")
    assert manifest_content(body) == ManifestContent(blobs=blobs, layers=())
    assert all_image_blobs(body, image="cache") == blobs
    assert index_entries(body) is None
    assert artifact_config_type(body) == CACHE_CONFIG["mediaType"]


@pytest.mark.parametrize(
    "kind",
    [
        OCI + "config.v1+json",
        "application/vnd.docker.container.image.v1+json",
        "application/octet-stream",
    ],
)
def test_an_image_has_no_artifact_config_type(kind: str) -> None:
    assert not artifact_config_type(manifest(config=layer(b"config", kind)))


def test_only_all_image_blobs_has_no_bound() -> None:
    many = [str(n).encode() for n in range(1000)]
    body = manifest(*map(layer, many))
    assert all_image_blobs(body, image="app") == names(b"config", *many)
    assert len(manifest_content(body).blobs) == 256


def test_all_image_blobs_skips_nothing_that_is_malformed() -> None:
    with pytest.raises(Unavailable, match=r"app names a layer that cannot be fetched: .*sha512:0"):
        all_image_blobs(manifest(layer(b"x", digest="sha512:" + "0" * 128)), image="app")
    for odd in (b"", b"{}", b'{"layers": []}', b'{"manifests": []}'):
        with pytest.raises(Unavailable, match="app is not an image"):
            all_image_blobs(odd, image="app")


@pytest.mark.parametrize(
    "odd",
    [
        None,
        "layer",
        layer(b"x", size="1"),
        layer(b"x", size=-1),
        layer(b"x", size=1 << 60),
        layer(b"x", digest="sha512:" + "0" * 128),
        layer(b"x", digest=7),
        {"digest": digest_of(b"x"), "size": 1},
    ],
)
def test_a_malformed_descriptor_is_skipped(odd: Any) -> None:
    assert manifest_content(manifest(odd, layer(b"own"))).blobs == names(b"config", b"own")


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"\xff",
        b"[" * 100_000,
        json.dumps({"manifests": [layer(b"m", OCI + "manifest.v1+json")]}).encode(),
        json.dumps({"schemaVersion": 1, "fsLayers": [{"blobSum": digest_of(b"x")}]}).encode(),
        json.dumps({"layers": {}}).encode(),
        manifest(layer(b"own"), annotations={"filler": "x" * (1 << 20)}),
    ],
    ids=["empty", "list", "no text", "deep", "index", "schema 1", "odd", "huge"],
)
def test_other_content_than_an_image_manifest_has_no_blobs(body: bytes) -> None:
    assert manifest_content(body).blobs == ()


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("nginx", "docker.io/library/nginx:latest"),
        ("nginx:1.27", "docker.io/library/nginx:1.27"),
        ("team/app", "docker.io/team/app:latest"),
        ("docker.io/nginx", "docker.io/library/nginx:latest"),
        ("index.docker.io/library/nginx", "docker.io/library/nginx:latest"),
        ("ghcr.io/team/app:1", "ghcr.io/team/app:1"),
        ("localhost/app", "localhost/app:latest"),
        ("localhost:5000/app", "localhost:5000/app:latest"),
        ("127.0.0.1:5000/team/app:a.b-c", "127.0.0.1:5000/team/app:a.b-c"),
        (f"ghcr.io/team/app@{DIGEST}", f"ghcr.io/team/app@{DIGEST}"),
        (f"ghcr.io/team/app:1@{DIGEST}", f"ghcr.io/team/app@{DIGEST}"),
        (" nginx\n", "docker.io/library/nginx:latest"),
    ],
)
def test_a_name_means_what_docker_pull_means(text: str, meant: str) -> None:
    """Registry, library and tag are filled in; a digest wins over a tag."""
    image = parse_image(text, default_registry="docker.io")
    assert str(image) == meant
    assert parse_image(str(image), default_registry="elsewhere.example") == image


def test_another_default_registry_has_no_library() -> None:
    assert str(parse_image("app", default_registry="ghcr.io")) == "ghcr.io/app:latest"


@pytest.mark.parametrize(
    "text",
    [
        *("", ":", "@", "App", "a//b", "a.b/", "a:b:c", "https://a/b", "a b", "-/a"),
        *("a:", "a:1@", "a@latest", "a@sha256:", "a@sha256:1", "a@" + "0" * 64),
    ],
)
def test_an_invalid_image_name_is_refused(text: str) -> None:
    with pytest.raises(BadName):
        parse_image(text, default_registry="docker.io")


class Repository:
    """Manifests by digest. An image's config names the platform that it was made for."""

    def __init__(self) -> None:
        self.manifests: dict[Digest, Manifest] = {}
        self.reads = 0

    def image(self, made_for: str, platform: str = "") -> dict[str, Any]:
        """The descriptor of a new image, which names ``platform`` if there is one."""
        fields = zip(("os", "architecture", "variant"), platform.split("/"), strict=False)
        named = {"platform": dict(fields)} if platform else {}
        return self._add({"layers": [], "config": made_for}, OCI_MANIFEST) | named

    def index(self, *descriptors: Any) -> dict[str, Any]:
        return self._add({"manifests": descriptors}, OCI_INDEX)

    def _add(self, document: Any, kind: str) -> dict[str, Any]:
        body = json.dumps(document).encode()
        self.manifests[digest_of(body)] = Manifest(digest=None, media_type="", size=0, body=body)
        return dict(layer(body, kind))

    async def choose(self, top: Any, platform: str, *, strict: bool = False) -> list[str]:
        """The platforms of the images that are chosen."""

        async def read(digest: Digest) -> Manifest:
            self.reads += 1
            return self.manifests[digest]

        async def config(manifest: Manifest) -> bytes:
            system, _, rest = json.loads(manifest.body)["config"].partition("/")
            return json.dumps({"os": system, "architecture": rest}).encode()

        selector = ManifestSelector(image="app", read=read, read_config=config)
        chosen = await selector.select(self.manifests[top["digest"]], platform, strict=strict)
        return [json.loads(each.body)["config"] for each in chosen]


@pytest.fixture
def repository() -> Repository:
    return Repository()


async def test_an_index_leads_to_the_image_of_a_platform(repository: Repository) -> None:
    """Nothing else is read."""
    index = repository.index(
        repository.image("attestation", "unknown/unknown"),
        repository.image("linux/amd64", "linux/amd64"),
        repository.image("linux/arm64", "linux/arm64/v8"),
    )
    assert await repository.choose(index, "linux/arm64") == ["linux/arm64"]
    assert repository.reads == 1
    assert await repository.choose(index, ALL) == ["attestation", "linux/amd64", "linux/arm64"]
    with pytest.raises(Unavailable, match=r"s390x, but for linux/amd64, linux/arm64$"):
        await repository.choose(index, "linux/s390x")


async def test_nested_indexes_without_platforms_are_read_by_configs(repository: Repository) -> None:
    inner = repository.index(repository.image("linux/arm64"), repository.image("linux/amd64"))
    index = repository.index(repository.index(inner), repository.image("linux/s390x"))
    for platform in ("linux/amd64", "linux/s390x"):
        assert await repository.choose(index, platform) == [platform]
    assert await repository.choose(index, ALL) == ["linux/arm64", "linux/amd64", "linux/s390x"]
    with pytest.raises(Unavailable, match="but for linux/amd64, linux/arm64, linux/s390x"):
        await repository.choose(index, "linux/386")


async def test_an_image_without_an_index_matches_unless_strict(repository: Repository) -> None:
    image = repository.image("linux/arm64")
    assert await repository.choose(image, "linux/amd64") == ["linux/arm64"]
    assert await repository.choose(image, "linux/arm64", strict=True) == ["linux/arm64"]
    with pytest.raises(Unavailable, match="not made for linux/amd64, but for linux/arm64"):
        await repository.choose(image, "linux/amd64", strict=True)
    with pytest.raises(Unavailable, match="names no platform"):
        await repository.choose(repository.image("chart"), "linux/amd64", strict=True)


async def require_for_amd64(body: bytes, config: bytes) -> None:
    async def read(_: BlobDescriptor) -> bytes:
        return config

    await require_runnable(body, "linux/amd64", read, image="app")


@pytest.mark.parametrize(
    ("kind", "config"),
    [
        (OCI + "layer.v1.tar", b'{"os": "linux", "architecture": "x86_64"}'),
        (OCI + "layer.v1.tar", b'{"os": "linux", "architecture": "amd64", "variant": "v3"}'),
        (OCI + "layer.v1.tar", b'{"os": "", "architecture": ""}'),
        (OCI + "layer.v1.tar", b""),
        ("application/vnd.ollama.image.model", b'{"os": "linux", "architecture": "arm64"}'),
    ],
)
async def test_variants_artifacts_and_unknown_platforms_are_runnable(
    kind: str, config: bytes
) -> None:
    await require_for_amd64(manifest(layer(b"a", kind)), config)


@pytest.mark.parametrize("kind", [OCI + "layer.v1.tar+zstd", FOREIGN])
@pytest.mark.parametrize(("system", "architecture"), [("linux", "arm64"), ("windows", "amd64")])
async def test_an_image_for_another_system_or_cpu_is_not_runnable(
    kind: str, system: str, architecture: str
) -> None:
    config = json.dumps({"os": system, "architecture": architecture}).encode()
    with pytest.raises(NotRunnable, match=f"but for {system}/{architecture}$"):
        await require_for_amd64(manifest(layer(b"a", kind)), config)


async def test_a_build_cache_in_the_form_of_an_index_is_not_runnable() -> None:
    body = json.dumps({"manifests": [layer(b"stage"), CACHE_CONFIG]}).encode()
    with pytest.raises(NotRunnable, match="app is a build cache"):
        await require_for_amd64(body, b"")


async def test_the_numbers_of_indexes_and_manifests_are_bounded(repository: Repository) -> None:
    nested = repository.image("linux/amd64")
    for _ in range(100):
        nested = repository.index(nested)
    with pytest.raises(Unavailable, match="more than 64 indexes"):
        await repository.choose(nested, ALL)
    many = repository.index(*(repository.image(f"a/{n}", f"a/{n}") for n in range(1025)))
    with pytest.raises(Unavailable, match="more than 1024 manifests"):
        await repository.choose(many, ALL)


@pytest.mark.parametrize(
    ("text", "same"),
    [
        ("linux/amd64/v1", "linux/amd64"),
        ("linux/amd64/v3", "linux/amd64/v3"),
        ("Linux/x86_64", "linux/amd64"),
        ("linux/arm64/v8", "linux/arm64"),
        ("linux/aarch64/8.0", "linux/arm64"),
        ("linux/arm64/v9", "linux/arm64/v9"),
        ("linux/arm", "linux/arm/v7"),
        ("linux/arm/6", "linux/arm/v6"),
        ("linux/armhf", "linux/arm/v7"),
        ("linux/armel", "linux/arm/v6"),
        ("linux/i386", "linux/386"),
        ("windows/amd64", "windows/amd64"),
    ],
)
def test_a_platform_has_one_name(text: str, same: str) -> None:
    """As in containerd/platforms, database.go."""
    assert normalized(text) == same == normalized(same)


@pytest.mark.parametrize(
    ("wanted", "known", "best"),
    [
        ("linux/arm/v7", ["linux/arm/v5", "linux/arm/v6"], "linux/arm/v6"),
        ("linux/arm/v6", ["linux/arm/v7"], None),
        ("linux/amd64", ["linux/amd64/v3", "linux/arm64"], None),
        ("linux/amd64/v4", ["linux/amd64", "linux/amd64/v3"], "linux/amd64/v3"),
        ("linux/arm64/v9", ["linux/arm64"], "linux/arm64"),
        ("linux/s390x", ["linux/s390x"], "linux/s390x"),
        ("linux/mips/soft", ["linux/mips/hard"], None),
        ("linux/amd64", ["windows/amd64"], None),
    ],
)
def test_a_host_runs_older_variants(wanted: str, known: list[str], best: str | None) -> None:
    """The newest of them; never a newer one, nor another architecture."""
    assert best_platform(wanted, known) == best


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"manifests": [1]}', b'{"manifests": [{"digest": "sha256:0"}]}']
)
def test_a_malformed_index_is_unavailable(body: bytes) -> None:
    with pytest.raises(Unavailable, match="the registry sent"):
        index_entries(body)


def test_the_default_platform_is_this_hosts() -> None:
    assert parse_platform("").startswith("linux/")
    assert "x86" not in parse_platform("")


@pytest.mark.parametrize("text", ["linux", "Linux/amd64", "linux/", "a/b/c/d", "linux/amd 64"])
def test_an_invalid_platform_is_refused_with_examples(text: str) -> None:
    with pytest.raises(UsageError, match="is not like linux/amd64"):
        parse_platform(text)


@pytest.mark.parametrize("body", [b"", b"{}", b"[]", b'{"os": "linux"}'])
def test_a_config_may_name_no_platform(body: bytes) -> None:
    """Charts and other artifacts have none."""
    assert not config_platform(body)
    config = {"os": "linux", "architecture": "arm", "variant": "v7"}
    assert config_platform(json.dumps(config).encode()) == "linux/arm/v7"


def test_an_entry_whose_media_type_is_not_a_string_is_not_an_index() -> None:
    body = json.dumps({"manifests": [{"digest": DIGEST, "mediaType": []}]}).encode()
    assert [entry.is_index for entry in index_entries(body) or ()] == [False]
