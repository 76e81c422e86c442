"""What ``import`` finds in an archive, and which archives it refuses."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import os
import tarfile
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from eagle_node.catalog.contents import omitted_platforms
from eagle_node.catalog.messages import Content
from eagle_node.cli.archives import Folder, TarFile, scan
from eagle_node.cli.download_image import FULL_NAME, REF_NAME
from eagle_node.cli.import_formats import ImageArchive, model_contents, model_folder
from eagle_node.common.errors import EagleError, UsageError
from eagle_node.common.values import digest_hex, digest_of
from tests.support import MIB, write
from tests.unit.cli.conftest import Cli

NAME = "registry.example/team/app:1"
LAYER = b"layer" * 1000
CONFIG = json.dumps({"rootfs": {"diff_ids": [digest_of(LAYER)] * 2}}).encode()
Files = Mapping[str, bytes]


def described(data: bytes, **more: object) -> dict[str, object]:
    return {"mediaType": "x/y", "digest": digest_of(data), "size": len(data), **more}


def manifest(layer: bytes = LAYER, **more: object) -> bytes:
    blobs = {"config": described(CONFIG), "layers": [described(layer)]}
    return json.dumps({"schemaVersion": 2, **blobs, **more}).encode()


def blob_path(data: bytes) -> str:
    return f"blobs/sha256/{digest_hex(digest_of(data))}"


def layout(*listed: tuple[bytes, Mapping[str, str]], more: tuple[bytes, ...] = ()) -> Files:
    listed = listed or ((manifest(), {FULL_NAME: NAME, REF_NAME: "1"}),)
    index = {"manifests": [described(body, annotations=names) for body, names in listed]}
    blobs = (LAYER, CONFIG, *more, *(body for body, _ in listed))
    return {"index.json": json.dumps(index).encode()} | {blob_path(each): each for each in blobs}


def old_docker(layer: bytes = LAYER) -> Files:
    """Its second layer is `SAME_LAYER`."""
    saved = {"Config": "c.json", "RepoTags": [NAME], "Layers": ["a/layer.tar", "b/layer.tar"]}
    return {"a/layer.tar": layer, "c.json": CONFIG, "manifest.json": json.dumps([saved]).encode()}


def skopeo_dir() -> Files:
    """An index, whose image is a file of its own."""
    index = json.dumps({"manifests": [described(manifest())]}).encode()
    blobs = {digest_hex(digest_of(each)): each for each in (LAYER, CONFIG)}
    image = {f"{digest_hex(digest_of(manifest()))}.manifest.json": manifest()}
    return (
        {"manifest.json": index, "version": b"Directory Transport Version: 1.1\n"} | image | blobs
    )


def within(directory: str, files: Files) -> dict[str, bytes]:
    return {f"{directory}/{path}": data for path, data in files.items()}


def header(name: str, kind: bytes, target: str = "", size: int = 0) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type = kind
    member.linkname = target
    member.size = size
    return member


SAME_LAYER = header("b/layer.tar", tarfile.SYMTYPE, "../a/layer.tar")


def tar(files: Files, *first: tarfile.TarInfo) -> bytes:
    out = io.BytesIO()
    out.write(b"".join(each.tobuf(tarfile.GNU_FORMAT) for each in first))
    with tarfile.open(fileobj=out, mode="w") as packed:
        for path, data in files.items():
            packed.addfile(header(path, tarfile.REGTYPE, size=len(data)), io.BytesIO(data))
    return out.getvalue()


async def read(data: bytes, *names: str) -> dict[str, Content]:
    with tempfile.TemporaryFile() as file:
        file.write(data)
        file.flush()
        archive = TarFile("archive", file)
        return await ImageArchive(archive, scan(archive, 100 * MIB)).contents(names)


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
async def test_a_layout_keeps_its_name_and_digest(compress: Callable[[bytes], bytes]) -> None:
    files = {f"./{path}": data for path, data in layout().items()}
    found = await read(compress(tar(files, header(".", tarfile.DIRTYPE))))
    assert found[NAME].digest == digest_of(manifest())
    assert found[NAME].blobs == {digest_of(each): len(each) for each in (CONFIG, LAYER)}


@pytest.mark.parametrize(
    ("layer", "ending"),
    [(LAYER, ".tar"), (gzip.compress(LAYER[:9]) + gzip.compress(LAYER[9:]), ".tar+gzip")],
    ids=["plain", "gzip"],
)
async def test_an_old_docker_archive_gets_a_manifest(layer: bytes, ending: str) -> None:
    content = (await read(tar(old_docker(layer), SAME_LAYER)))[NAME]
    layers = json.loads(content.manifests[content.digest].body)["layers"]
    assert [each["digest"] for each in layers] == [digest_of(layer)] * 2
    assert layers[0]["mediaType"].endswith(ending)


async def test_the_keys_of_an_old_docker_archive_may_have_any_case() -> None:
    """containerify 4.1 writes these, and containerd imports them."""
    saved = {"config": "c.json", "repoTags": [NAME], "layers": ["a/layer.tar", "b/layer.tar"]}
    files = {**old_docker(), "manifest.json": json.dumps([saved]).encode()}
    assert await read(tar(files, SAME_LAYER)) == await read(tar(old_docker(), SAME_LAYER))


async def test_a_directory_of_skopeo_keeps_its_digest_and_needs_a_name() -> None:
    content = (await read(tar(skopeo_dir()), NAME))[NAME]
    assert content.digest == digest_of(skopeo_dir()["manifest.json"])
    assert content.blobs.keys() == {digest_of(CONFIG), digest_of(LAYER)}
    with pytest.raises(UsageError, match="has no name; add a name"):
        await read(tar(skopeo_dir()))


@pytest.mark.parametrize(
    "files",
    [layout(), skopeo_dir(), {**old_docker(gzip.compress(LAYER)), "b/layer.tar": LAYER}],
    ids=["layout", "skopeo", "docker"],
)
async def test_a_tar_may_wrap_the_directory_of_its_images(files: Files) -> None:
    wrapped = {"README": b"text"} | within("export/app", files)
    assert await read(tar(wrapped), NAME) == await read(tar(files), NAME)
    with pytest.raises(UsageError, match="2 directories, such as 'a', 'b'; import each of them"):
        await read(tar(within("a", files) | within("b", files)), NAME)


async def test_a_layout_may_have_other_files_that_are_named_like_blobs() -> None:
    """BuildKit 0.35 leaves such locks in the directory of a cache."""
    lock = {f"ingest-locks/{digest_hex(digest_of(LAYER))}": b""}
    assert await read(tar({**layout(), **lock})) == await read(tar(layout()))


async def test_a_name_that_two_images_have_is_refused_and_blocks_no_other() -> None:
    newer = manifest(annotations={})
    entries = [(manifest(), NAME), (newer, NAME), (newer, "app:2")]
    archive = tar(layout(*((body, {REF_NAME: name}) for body, name in entries)))
    for names in ([], [NAME]):
        with pytest.raises(UsageError, match=f"several images with the name '{NAME}'; export"):
            await read(archive, *names)
    assert (await read(archive, "app:2"))["app:2"].digest == digest_of(newer)


async def test_a_tag_that_two_images_have_is_refused() -> None:
    images = (manifest(), manifest(annotations={}))
    with pytest.raises(UsageError, match="several images with the name"):
        await read(tar(layout(*((body, {REF_NAME: "1"}) for body in images))), NAME)


async def test_the_id_of_an_image_is_no_name() -> None:
    """``ctr --namespace k8s.io images list`` prints it as one, and ``export`` takes it."""
    by_id = (manifest(), dict.fromkeys((FULL_NAME, REF_NAME), digest_of(CONFIG)))
    assert list(await read(tar(layout(by_id, (manifest(), {FULL_NAME: NAME}))))) == [NAME]
    with pytest.raises(UsageError, match="has no name; add a name"):
        await read(tar(layout(by_id)))


@pytest.mark.parametrize(
    "annotations",
    [
        {FULL_NAME: "ocidir://images:1", REF_NAME: "1"},
        {REF_NAME: "app/org.example.hello/x86_64/master"},
        {REF_NAME: "runtime/org.example.Platform.Locale/aarch64/24.08"},
    ],
)
async def test_a_path_or_a_flatpak_ref_is_no_name(annotations: dict[str, str]) -> None:
    """``regctl image export`` and ``flatpak build-bundle --oci`` write them."""
    archive = tar(layout((manifest(), annotations)))
    assert list(await read(archive, NAME)) == [NAME]
    with pytest.raises(UsageError, match="has no name; add a name"):
        await read(archive)


async def test_a_referrer_with_a_name_is_an_image_and_its_subject_does_not_take_that_name() -> None:
    """oras copies the subject too, and lists it without a name."""
    converted = manifest(subject=described(manifest()))
    alone = tar(layout((converted, {FULL_NAME: NAME})))
    by_oras = tar(layout((converted, {REF_NAME: "1"}), (manifest(), {})))
    assert (await read(alone))[NAME].digest == digest_of(converted)
    assert (await read(by_oras, NAME))[NAME].digest == digest_of(converted)


async def test_an_index_may_lack_some_platforms_but_not_all() -> None:
    platforms = {"amd64": manifest(), "arm64": manifest(b"other")}
    listed = [
        described(m, platform={"os": "linux", "architecture": a}) for a, m in platforms.items()
    ]
    index = (json.dumps({"manifests": listed}).encode(), {FULL_NAME: NAME})
    content = (await read(tar(layout(index, more=(manifest(),)))))[NAME]
    assert (content.digest, omitted_platforms(content)) == (digest_of(index[0]), ["linux/arm64"])
    with pytest.raises(EagleError, match="incomplete"):
        await read(tar(layout(index)))


@pytest.mark.parametrize("depth", [0, 1, 2], ids=["image", "index", "nested index"])
async def test_a_digest_in_a_name_does_not_undo_a_change_of_the_image(depth: int) -> None:
    """``get`` lists one platform under the digest of its index. umoci and olot keep that name."""
    originals = [manifest()]
    for _ in range(depth):
        originals.append(json.dumps({"manifests": [described(originals[-1])]}).encode())
    names = {FULL_NAME: f"app@{digest_of(originals[-1])}"}
    changed = manifest(annotations={})
    for listed, meant in ((manifest(), originals[-1]), (changed, changed)):
        archive = tar(layout((listed, names), more=tuple(originals)))
        assert (await read(archive, NAME))[NAME].digest == digest_of(meant)


async def test_a_tag_beside_a_digest_counts_only_if_the_layout_lists_it_alone() -> None:
    """regctl 0.12 lists the tag for ``--platform``, containerd 1.6 both for a pinned image."""
    digest = digest_of(manifest())
    pinned = f"{NAME}@{digest}"
    for ref_name, meant in (("1", NAME), (f"1@{digest}", pinned), ("2", pinned)):
        archive = tar(layout((manifest(), {FULL_NAME: pinned, REF_NAME: ref_name})))
        assert list(await read(archive)) == [meant]


async def test_a_name_chooses_among_images_or_renames_the_only_one() -> None:
    other = manifest(annotations={})
    both = tar(layout((manifest(), {REF_NAME: "1"}), (other, {REF_NAME: "2"})))
    assert (await read(both, "app:2"))["app:2"].digest == digest_of(other)
    assert list(await read(tar(layout()), "new:3")) == ["new:3"]
    with pytest.raises(UsageError, match="has only the tag '1'; add a name"):
        await read(both)
    with pytest.raises(UsageError, match="none of the images in archive: 1, 2"):
        await read(both, "app:3")


async def test_signatures_and_referrers_belong_to_their_image() -> None:
    referrer = manifest(subject=described(manifest()))
    signature = manifest(annotations={})
    cosign = (signature, {"kind": "dev.cosignproject.cosign/sigs"})
    unlisted = manifest(subject=described(referrer))
    files = layout((manifest(), {}), (referrer, {}), cosign, more=(unlisted,))
    (content,) = (await read(tar(files), NAME)).values()
    assert {digest_of(referrer), digest_of(unlisted)} <= content.manifests.keys()
    assert content.tags == {f"sha256-{digest_hex(content.digest)}.sig": digest_of(signature)}


def without(path: str) -> Files:
    return {each: data for each, data in layout().items() if each != path}


WRONG_SIZE = manifest(layers=[described(LAYER, size=1)])
BY_SHA512 = json.dumps({"manifests": [{"digest": "sha512:" + "0" * 128}]}).encode()
REFUSED = {
    "no tar": (b"text" * 1000, "or no tar file"),
    "empty": (b"", "or no tar file"),
    "cut": (tar(layout())[:3000], "damaged, incomplete"),
    "cut gzip": (gzip.compress(tar(layout()))[:-4], "damaged, incomplete"),
    "wrong byte": (tar(layout()).replace(b"layerl", b"Layerl", 1), "have another digest"),
    "no layer": (tar(without(blob_path(LAYER))), "incomplete: it lacks sha256:"),
    "no manifest": (tar(without(blob_path(manifest()))), "incomplete: it lacks the manifest"),
    "no index": (tar(without("index.json")), "has no image"),
    "broken index": (tar({"index.json": b"[" * 100_000}), "index.json is malformed"),
    "wrong size": (tar(layout((WRONG_SIZE, {FULL_NAME: NAME}))), "5000 bytes, not 1"),
    "skopeo, wrong byte": (tar(skopeo_dir()).replace(b"layerl", b"Layerl", 1), "another digest"),
    "old, wrong layer": (tar(old_docker(b"other"), SAME_LAYER), "have another digest"),
    "old, wrong gzip": (tar(old_docker(gzip.compress(b"x")), SAME_LAYER), "have another digest"),
    "old, no layer": (tar(old_docker()), "it lacks 'b/layer.tar'"),
    "old, no config": (tar({"manifest.json": b"[{}]"}), "manifest.json is malformed"),
    "link to itself": (tar(old_docker(), header("b/layer.tar", b"2", "layer.tar")), "it lacks"),
    "parent": (tar({"../x": b""}), "leads out of it"),
    "absolute": (tar({"/etc/x": b""}), "leads out of it"),
    "symbolic link": (tar(layout(), header("x", tarfile.SYMTYPE, "/etc/shadow")), "leads out"),
    "hard link": (tar(layout(), header("x", tarfile.LNKTYPE, "../x")), "leads out of it"),
    "device": (tar(layout(), header("x", tarfile.CHRTYPE)), "no regular file"),
    "sparse": (tar(layout(), header("x", tarfile.GNUTYPE_SPARSE)), "pack it without --sparse"),
    "sha512": (tar({"index.json": BY_SHA512}), "export it with sha256"),
    "twice": (tar({**layout(), "./index.json": b"{}"}), "two files 'index.json'"),
    "huge file": (tar({}, header("x", tarfile.REGTYPE, size=1 << 50)), "the node's cache has"),
    "huge header": (
        gzip.compress(header("x", tarfile.XHDTYPE, size=1 << 32).tobuf() + bytes(8 * MIB), 1),
        "belong to no file",
    ),
    "endless padding": (gzip.compress(tar(layout()) + bytes(8 * MIB), 1), "belong to no file"),
}


@pytest.mark.parametrize("case", REFUSED)
async def test_a_damaged_or_hostile_archive_is_refused(case: str) -> None:
    data, reason = REFUSED[case]
    with pytest.raises(EagleError, match=f"^archive.*{reason}"):
        await read(data)
    assert os.listdir() == []


def read_model(path: Path, *patterns: str) -> Content:
    folder = model_folder(path, patterns)
    files = scan(folder, MIB)
    return model_contents(folder, files, ["hf://a/b"], is_whole=not patterns)["hf://a/b"]


def test_the_commit_of_a_model_follows_from_its_files(tmp_path: Path) -> None:
    for path in ("config.json", "sub/weights", ".git/config", ".cache/huggingface/.gitignore"):
        write(tmp_path / path, "a")
    first = read_model(tmp_path)
    assert list(first.files) == ["config.json", "sub/weights"]
    assert list(read_model(tmp_path, "sub/").files) == ["sub/weights"]
    write(tmp_path / "config.json", "b")
    assert read_model(tmp_path).commit != first.commit


@pytest.mark.parametrize(
    ("path", "text"),
    [("weights", "version https://git-lfs.github.com/spec/v1\n"), (".weights.part", "a")],
)
def test_an_incomplete_model_is_refused(tmp_path: Path, path: str, text: str) -> None:
    write(tmp_path / path, text)
    with pytest.raises(EagleError, match="is incomplete"):
        read_model(tmp_path)


def test_a_pattern_does_not_hide_an_unfinished_file_that_it_chooses(tmp_path: Path) -> None:
    for path in ("config.json", "sub/1.bin", "sub/.2.bin.part"):
        write(tmp_path / path, "a")
    with pytest.raises(EagleError, match="is incomplete"):
        read_model(tmp_path, "*.bin")
    assert list(read_model(tmp_path, "*.json").files) == ["config.json"]


def test_a_folder_gives_no_file_of_the_host_away(tmp_path: Path) -> None:
    secret = write(tmp_path / "host" / "secret", "secret")
    makers: list[Callable[[Path], None]] = [
        lambda path: path.symlink_to(secret),
        lambda path: path.symlink_to(secret.parent),
        os.mkfifo,
    ]
    for number, make in enumerate(makers):
        folder = write(tmp_path / str(number) / "config.json", "{}").parent
        make(folder / "weights")
        with pytest.raises(EagleError, match="is not safe"):
            scan(Folder(folder), MIB)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("./app.tar", "there is no file"),
        ("app:1 hf://a/b", "all be of images"),
        ("app:1 --include x", "is for models"),
        (". --platform all", "imported whole"),
        ("app:1 --replicas 0", "1 to 99"),
    ],
)
def test_wrong_arguments_are_refused_before_the_node_is_asked(
    cli: Cli, arguments: str, reason: str
) -> None:
    assert reason in cli.error(f"import {arguments}")
