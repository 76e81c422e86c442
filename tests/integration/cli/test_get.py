"""``get``, ``images`` and ``preheat`` as processes, through real nodes."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import re
import signal
import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, aclosing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from eagle_node.api.client import ApiClient
from eagle_node.cli.download_image import FULL_NAME, Fetcher
from eagle_node.common.files import locked_directory
from eagle_node.common.tasks import background
from eagle_node.common.values import digest_of
from tests.integration.catalog import commands
from tests.integration.catalog.commands import evict_all
from tests.integration.content import documents
from tests.support import MIB, http, write
from tests.support.images import Image, many_layers_image, push, random_image
from tests.support.node import EAGLE_NODE, ELECTED, UNMEASURED, Node, cluster_key, eagle_node
from tests.support.origin import NAME, Behaviour
from tests.support.process import CommandFailed, run, running
from tests.support.pulls import REPOSITORY, traffic
from tests.support.site import scripted_site, site
from tests.support.waiting import until

IMAGE = f"{NAME}/{REPOSITORY}:latest"
CREDENTIALS = ("-H", "Authorization: Bearer me")


def command(node: Node, *arguments: object) -> list[str]:
    urls = ("--proxy", node.proxy_url, "--api", node.api_url)
    return [*EAGLE_NODE, "get", *map(str, arguments), *urls]


async def get(node: Node, what: str, out: Path, *more: str) -> Any:
    """The JSON result of a download."""
    return json.loads((await run(command(node, what, "-o", out, "--json", *more))).stdout)


@pytest.fixture
def image(tmp_path: Path) -> Image:
    return many_layers_image(tmp_path / "image", count=4, size=3 * MIB)


async def test_the_registry_sends_an_image_once_for_all_formats(
    tmp_path: Path, image: Image
) -> None:
    """skopeo reads the OCI layout and the archive."""
    layout, archive = tmp_path / "app", tmp_path / "app.tar"
    async with site(tmp_path, image=image) as here:
        node = await here.node("a")
        result = await get(node, IMAGE, layout)
        assert (result["digest"], result["size"]) == (image.digest, image.size)
        assert sum(result["from"].values()) >= image.size
        await until(lambda: f"pulled {IMAGE} for 127.0.0.1 (eagle-node/" in node.log())
        again = await get(node, IMAGE, layout)
        assert sum(again["from"].values()) < MIB, "blobs that are there are kept"
        await get(node, IMAGE, archive, "--format", "docker")
        assert (await get(node, IMAGE, layout, "--format", "cache"))["from"]["cache"] >= image.size
        assert await here.registry.blob_requests() == {blob.digest: 1 for blob in image.blobs}
    raw = await run(["skopeo", "inspect", "--raw", f"oci:{layout}:latest"])
    assert digest_of(raw.stdout.encode()) == image.digest
    await run(["skopeo", "--insecure-policy", "copy", f"oci:{layout}:latest", f"dir:{tmp_path}/d"])
    await run(["skopeo", "inspect", f"docker-archive:{archive}"])
    with tarfile.open(archive) as tar:
        (entry,) = json.load(tar.extractfile("manifest.json"))  # type: ignore[arg-type]
    assert entry["RepoTags"] == [IMAGE]
    assert not list(layout.rglob(".*")), "no partial file is left"


async def test_a_chart_is_not_written_as_an_archive_for_docker(tmp_path: Path) -> None:
    config = "application/vnd.cncf.helm.config.v1+json"
    chart = documents.artifact("chart", config, ("application/x-tar", b"chart"))
    out = tmp_path / "chart.tar"
    async with site(tmp_path) as here:
        await chart.push(here.registry, REPOSITORY, "latest")
        node = await here.node("a")
        with pytest.raises(CommandFailed, match=r"is no image: .*helm.*; use --format oci"):
            await get(node, IMAGE, out, "--format", "docker")
        assert not out.exists()
        await get(node, IMAGE, out, "--format", "oci-archive")


async def test_a_copy_without_its_foreign_layers_says_so(tmp_path: Path) -> None:
    own = documents.image("own", docker=True)
    manifest = json.loads(own.body)
    kind = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
    manifest["layers"].insert(0, documents.descriptor(kind, b"base", urls=["https://a.test/base"]))
    member = (*ELECTED, UNMEASURED, *cluster_key(tmp_path / "key"))
    async with scripted_site(tmp_path) as here:
        for blob in own.blobs:
            here.registry.add(blob)
        here.registry.add_manifest("latest", json.dumps(manifest).encode())
        node = await here.node("a", *member)
        with pytest.raises(CommandFailed, match=r"has foreign layers.*use --format oci-archive"):
            await get(node, IMAGE, tmp_path / "app.tar", "--format=docker")
        copied = await run(command(node, IMAGE, "-o", tmp_path / "app"))
        assert f"{IMAGE} has foreign layers, which are left out" in copied.stderr
        for source in (tmp_path / "app", IMAGE):
            assert "has foreign layers" in (await commands.command(node, "import", source)).stderr


async def test_a_download_that_the_node_breaks_off_points_to_its_log(tmp_path: Path) -> None:
    async with scripted_site(tmp_path) as here:
        node, digest = await here.node("a"), here.registry.add_random(4 * MIB)
        here.registry.always(digest, Behaviour(wrong=True, rate=8 * MIB))
        blob = f"{NAME}/{REPOSITORY}@{digest}"
        with pytest.raises(CommandFailed, match="has broken off the download; its log says why"):
            await run(command(node, blob, "--blob", "--format=cache"))
        await node.until_logged(f"fetching {digest} failed")


async def test_a_preheated_image_is_listed_and_can_be_pinned(tmp_path: Path, image: Image) -> None:
    async def output(*words: str) -> str:
        return (await run([*EAGLE_NODE, *words, "--api", node.api_url])).stdout

    async with site(tmp_path, image=image) as here:
        node = await here.node("a", "--announce-interval", "0.5")
        assert await output("images") == "no images in the cache\n"
        assert f"{IMAGE} succeeded, on 1/1 nodes" in await output("preheat", IMAGE)
        assert "succeeded  1/1" in await output("preheat", "--list")
        await output("images", IMAGE, "--pin")
        (row,) = json.loads(await output("images", "--json"))
        assert (row["image"], row["pinned"]) == (IMAGE, True)


async def test_a_partial_blob_is_resumed_and_verified(tmp_path: Path) -> None:
    content, out, part = os.urandom(MIB).hex().encode(), tmp_path / "x", tmp_path / ".x.part"
    async with scripted_site(tmp_path) as here:
        node, blob = await here.node("a"), f"{NAME}/{REPOSITORY}@{here.registry.add(content)}"
        part.write_bytes(bytes(MIB))
        with pytest.raises(CommandFailed, match=r"(?s)status 1.*earlier run.*same command again"):
            await get(node, blob, out, "--blob")
        assert (part.exists(), out.exists()) == (False, False)
        part.write_bytes(content[:MIB])
        assert sum((await get(node, blob, out, "--blob"))["from"].values()) == MIB
        assert out.read_bytes() == content
        piped = await run(command(node, blob, "--blob", "-o", "-"))
        assert (piped.stdout.encode(), piped.stderr.split()[0]) == (content, digest_of(content))


async def test_wrong_bytes_of_the_origin_are_blamed_on_it(tmp_path: Path) -> None:
    """The node cuts the first response off. It cannot verify the range that resumes it."""
    async with scripted_site(tmp_path) as here:
        node, digest = await here.node("a"), here.registry.add_random(4 * MIB)
        here.registry.always(digest, Behaviour(wrong=True, rate=8 * MIB))
        with pytest.raises(CommandFailed, match=r"its origin.* has sent wrong bytes; try again"):
            await get(node, f"{NAME}/{REPOSITORY}@{digest}", tmp_path / "x", "--blob")


async def test_ctrl_c_leaves_a_partial_file_that_the_same_command_resumes(tmp_path: Path) -> None:
    out, part = tmp_path / "x", tmp_path / ".x.part"
    async with scripted_site(tmp_path, "--download-limit", "1MB") as here:
        node, digest = await here.node("a"), here.registry.add_random(16 * MIB)
        argv = command(node, f"{NAME}/{REPOSITORY}@{digest}", "--blob", "-o", out)
        async with running(argv, log=tmp_path / "log") as child:
            await until(lambda: part.exists() and part.stat().st_size, timeout=60)
            child.signal(signal.SIGINT)
            assert (await child.wait(), out.exists()) == (130, False)
            assert "run the same command again to resume" in child.log()
        async with ApiClient(node.api_url) as api:
            await api.change("download-limit", "0")
        await run(argv)
    assert digest_of(out.read_bytes()) == digest


class FileServer:
    """Serves one file with an ETag, and counts the GET requests."""

    def __init__(self) -> None:
        self.content = os.urandom(2 * MIB)
        self.is_private = False
        self.status = 200
        self.gets = 0
        self.url = ""
        self.etag_prefix = ""
        self.next_gets: list[Callable[[web.Request], Awaitable[web.StreamResponse]]] = []
        """They answer in its place, once each."""

    @property
    def etag(self) -> str:
        return f'"{self.etag_prefix}{digest_of(self.content)[-12:]}"'

    async def serve(self, request: web.Request) -> web.StreamResponse:
        self.gets += request.method == "GET"
        if request.method == "GET" and self.next_gets:
            return await self.next_gets.pop(0)(request)
        if self.is_private and request.headers.get("Authorization") != "Bearer me":
            return web.Response(status=401)
        return web.Response(status=self.status, body=self.content, headers={"ETag": self.etag})


@pytest.fixture
async def server() -> AsyncIterator[FileServer]:
    made = FileServer()
    async with http.web_server(web.get("/a.bin", made.serve)) as url:
        made.url = f"{url}/a.bin"
        yield made


def allowing(url: str) -> tuple[str, str]:
    """The flags with which a node may reach the server of a URL."""
    host = url.split("/")[2]
    return "--registry", f"{host}=http://{host}"


def recorded_digests(directory: Path) -> bytes:
    return b"".join(path.read_bytes() for path in directory.glob("?/data/files.sqlite*"))


async def test_a_file_is_downloaded_once_and_verified(tmp_path: Path, server: FileServer) -> None:
    server.is_private, digest = True, ("--digest", digest_of(server.content))
    async with eagle_node(tmp_path / "a", *allowing(server.url)) as node:
        with pytest.raises(CommandFailed, match="401"):
            await get(node, server.url, tmp_path / "x", *digest)
        for out in (tmp_path / "x", tmp_path / "y"):
            await get(node, server.url, out, *digest, *CREDENTIALS)
            assert out.read_bytes() == server.content
        assert server.gets == 2, "one of them was refused"
        with pytest.raises(CommandFailed, match="status 1"):
            await get(node, server.url, tmp_path / "z", "--digest", digest_of(b""), *CREDENTIALS)
        assert not (tmp_path / "z").exists()


async def test_only_the_second_download_of_a_file_is_a_cache_hit(
    tmp_path: Path, server: FileServer
) -> None:
    async with eagle_node(tmp_path / "a", *allowing(server.url)) as node:
        for source in ("registry", "cache"):
            result = await get(node, server.url, tmp_path / source)
            assert result["from"][source] == len(server.content)


async def test_later_downloads_must_match_the_first(tmp_path: Path, server: FileServer) -> None:
    """After a change, ``--digest`` gets the old content and ``--trust-new`` the new one."""
    flags, url, out = allowing(server.url), f"{server.url}?X-Amz-Signature=", tmp_path / "x"
    async with (
        eagle_node(tmp_path / "a", *flags) as first,
        eagle_node(tmp_path / "b", *flags, *first.pins) as second,
    ):
        old, result = digest_of(server.content), await get(second, url + "1", out)
        assert (result["trust"], result["digest"]) == ("first", old)
        assert out.read_bytes() == server.content
        assert (await get(second, url + "2", out))["trust"] == "recorded"
        assert (await get(first, url + "3", out))["trust"] == "first"
        assert (server.gets, (await traffic(second))["registry_bytes"]) == (1, 0)

        server.content, out = os.urandom(MIB), tmp_path / "y"
        new = digest_of(server.content)
        with pytest.raises(CommandFailed, match="status 1") as refused:
            await get(second, url + "4", out)
        error = str(refused.value).partition("eagle-node: ")[2]
        assert all(word in error for word in (old, new, "--trust-new", "--digest"))
        assert ("Signature" in error, out.exists()) == (False, False)
        assert (await get(second, url, out, "--digest", old))["digest"] == old
        result = await get(second, url + "5", out, "--trust-new")
        assert (result["trust"], result["digest"], digest_of(out.read_bytes())) == ("new", new, new)
        assert server.gets == 2
    recorded = recorded_digests(tmp_path)
    assert url.split("/")[2].encode() in recorded
    assert b"Signature" not in recorded


@pytest.mark.parametrize(
    ("is_resumed", "is_redirected"), [(False, False), (True, False), (True, True)]
)
async def test_a_stale_edge_of_a_cdn_gets_no_byte_into_a_file(
    tmp_path: Path, server: FileServer, is_resumed: bool, is_redirected: bool
) -> None:
    """The store behind the redirect has other ETags than the server that answers the HEAD."""
    edge = FileServer() if is_redirected else server
    edge.content = server.content
    edge.etag_prefix = "store" if is_redirected else ""

    async def redirect(_: web.Request) -> web.StreamResponse:
        raise web.HTTPFound(f"{store_url}/object")

    async def cut(request: web.Request) -> web.StreamResponse:
        headers = {"Content-Length": str(len(edge.content)), "ETag": edge.etag}
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)
        await response.write(edge.content[:MIB])
        response.force_close()
        return response

    async def stale(_: web.Request) -> web.StreamResponse:
        return web.Response(body=bytes(len(edge.content)), headers={"ETag": '"former"'})

    server.next_gets = [redirect] * 9
    edge.next_gets = [cut, stale, stale] if is_resumed else [stale, stale]
    async with (
        http.web_server(web.get("/object", edge.serve)) as store_url,
        eagle_node(tmp_path / "a", *allowing(server.url), *allowing(store_url)) as node,
    ):
        assert (await get(node, server.url, tmp_path / "x"))["digest"] == digest_of(server.content)
    assert not edge.next_gets


async def test_the_digest_of_one_wrong_response_ends_with_its_cached_bytes(
    tmp_path: Path, server: FileServer
) -> None:
    async def wrong(_: web.Request) -> web.StreamResponse:
        return web.Response(body=bytes(len(server.content)))

    server.next_gets = [wrong]
    async with eagle_node(tmp_path / "a", *allowing(server.url)) as node:
        await get(node, server.url, tmp_path / "x")
        await evict_all(node)
        with pytest.raises(CommandFailed):
            await get(node, server.url, tmp_path / "y")
        result = await get(node, server.url, tmp_path / "z", "--trust-new")
        assert result["digest"] == digest_of(server.content)


async def test_a_partial_file_of_the_former_content_is_replaced(
    tmp_path: Path, server: FileServer
) -> None:
    out = tmp_path / "x"
    async with eagle_node(tmp_path / "a", *allowing(server.url)) as node:
        await get(node, server.url, out)
        (tmp_path / ".x.part").write_bytes(server.content[:1000])
        server.content = os.urandom(MIB)
        await get(node, server.url, out, "--trust-new")
    assert out.read_bytes() == server.content


@pytest.mark.parametrize("status", [503, 429])
async def test_a_cached_file_outlasts_an_outage_of_its_server(
    tmp_path: Path, server: FileServer, status: int
) -> None:
    flags = allowing(server.url)
    async with (
        eagle_node(tmp_path / "a", *flags) as first,
        eagle_node(tmp_path / "b", *flags, *first.pins) as second,
    ):
        await get(first, server.url, tmp_path / "x")
        server.status = status
        for node in (first, second, second):
            result = await get(node, server.url, tmp_path / "y")
            assert result["digest"] == digest_of(server.content)


async def test_a_private_file_needs_credentials(tmp_path: Path, server: FileServer) -> None:
    """Without a cluster key they stay on the node. The file does not fit into the cache."""
    server.is_private, flags, out = True, allowing(server.url), tmp_path / "x"
    async with (
        eagle_node(tmp_path / "a", *flags) as first,
        eagle_node(tmp_path / "b", *flags, "--cache-size", "1MiB", *first.pins) as second,
    ):
        with pytest.raises(CommandFailed, match="401"):
            await get(second, server.url, out)
        assert (await get(second, server.url, out, *CREDENTIALS))["trust"] == "first"
        assert out.read_bytes() == server.content
        assert "a.bin" not in first.log()
        with pytest.raises(CommandFailed, match="401"):
            await get(second, server.url, out)
        await second.restart()
        assert (await get(second, server.url, out, *CREDENTIALS))["trust"] == "recorded"


@pytest.mark.slow
async def test_resolving_a_file_reports_progress_while_it_lasts(tmp_path: Path) -> None:
    is_reported = asyncio.Event()

    async def slow(request: web.Request) -> web.StreamResponse:
        answer = web.StreamResponse(headers={"ETag": '"1"', "Content-Length": "6"})
        await answer.prepare(request)
        if request.method == "GET":
            await answer.write(b"abc")
            await is_reported.wait()
            await answer.write(b"def")
        return answer

    async with (
        http.web_server(web.get("/a.bin", slow)) as url,
        eagle_node(tmp_path / "a", *allowing(url)) as node,
        aclosing(Fetcher(node.proxy_url)) as fetcher,
    ):
        file, trust = await fetcher.resolve(
            f"{url}/a.bin", lambda _: is_reported.set(), trust_new=False
        )
    assert (file.digest, file.size, trust) == (digest_of(b"abcdef"), 6, "first")


async def test_two_commands_do_not_write_one_archive(tmp_path: Path, image: Image) -> None:
    """Both would pack into the same temporary file, and one would report success."""
    out, parts = tmp_path / "app.tar", tmp_path / ".app.tar.parts"
    parts.mkdir()
    async with site(tmp_path, image=image) as here:
        node = await here.node("a")
        get = [*EAGLE_NODE, "get", IMAGE, "--format=docker", f"--output={out}"]
        get.append(f"--proxy={node.proxy_url}")
        with locked_directory(parts), pytest.raises(CommandFailed, match="another eagle-node get"):
            await run(get)
        assert not out.exists()
        await run(get)
    assert (out.exists(), parts.exists()) == (True, False)


async def test_two_repositories_with_one_tag_share_a_layout(tmp_path: Path, image: Image) -> None:
    other = f"{NAME}/team/other:latest"
    async with site(tmp_path, image=image) as here:
        await push(image, here.registry, "team/other")
        node = await here.node("a")
        for name in (IMAGE, other, other):
            await get(node, name, tmp_path / "all")
    listed = json.loads((tmp_path / "all" / "index.json").read_text())["manifests"]
    assert [each["annotations"][FULL_NAME] for each in listed] == [IMAGE, other]


async def test_an_image_that_exceeds_the_cache_can_only_go_to_a_file(
    tmp_path: Path, image: Image
) -> None:
    async with site(tmp_path, image=image) as here:
        node = await here.node("a", "--cache-size=2MiB")
        with pytest.raises(CommandFailed, match=r"but the node's cache has 2\.0 MiB; raise"):
            await run(command(node, IMAGE, "--format=cache"))
        assert (await get(node, IMAGE, tmp_path / "app"))["size"] == image.size


@pytest.mark.parametrize("size", [MIB, 20 * MIB])
async def test_a_blob_is_not_reported_as_cached_on_a_full_disk(tmp_path: Path, size: int) -> None:
    """The window of the larger one stays in memory for a while."""
    async with scripted_site(tmp_path) as here:
        blob = f"{NAME}/{REPOSITORY}@{here.registry.add_random(size)}"
        node = await here.node("a", "--cache-reserve=1000TB")
        with pytest.raises(CommandFailed, match="the node's cache has not kept sha256:"):
            await run(command(node, blob, "--blob", "--format=cache"))


async def test_a_file_of_unknown_size_is_not_reported_as_cached_if_it_exceeds_the_cache(
    tmp_path: Path, server: FileServer
) -> None:
    digest = digest_of(server.content)
    async with eagle_node(tmp_path / "a", *allowing(server.url), "--cache-size=1MiB") as node:
        with pytest.raises(CommandFailed, match=r"it needs 2\.0 MiB"):
            await run(command(node, server.url, "--digest", digest, "--format=cache"))


async def test_a_device_or_a_pipe_is_written_and_not_replaced(tmp_path: Path) -> None:
    """The link stands for ``/dev/null``, which root could replace."""
    null = tmp_path / "null"
    null.symlink_to(os.devnull)
    os.mkfifo(pipe := tmp_path / "pipe")
    async with scripted_site(tmp_path) as here:
        node = await here.node("a")
        blob = f"{NAME}/{REPOSITORY}@{here.registry.add(b'content')}"
        await get(node, blob, null, "--blob")
        assert null.is_char_device()
        read, _ = await asyncio.gather(run(["cat", str(pipe)]), get(node, blob, pipe, "--blob"))
        assert read.stdout == "content"
        with pytest.raises(CommandFailed, match=f"cannot write {tmp_path}: Is a directory"):
            await get(node, blob, tmp_path, "--blob")


async def test_a_link_to_standard_output_is_not_replaced(tmp_path: Path) -> None:
    """``/dev/stdout`` is such a link. Here it leads to a regular file."""
    link = tmp_path / "stdout"
    link.symlink_to("/proc/self/fd/1")
    async with scripted_site(tmp_path) as here:
        blob = f"{NAME}/{REPOSITORY}@{here.registry.add(b'content')}"
        argv = command(await here.node("a"), blob, "--blob", "-o", link, "--json")
        await run(["sh", "-c", '"$@" > "$0"', str(tmp_path / "out"), *argv])
    assert (tmp_path / "out").read_text() == "content"


async def test_pinned_blobs_leave_no_room_for_another_image(tmp_path: Path) -> None:
    image = random_image(tmp_path / "image", [MIB] * 3)
    other = random_image(tmp_path / "other", [MIB] * 3, seed="other")
    async with site(tmp_path, image=image) as here:
        await push(other, here.registry, "team/other")
        node = await here.node("a", "--cache-size=4MiB")
        await run(command(node, IMAGE, "--format=cache"))
        await run([*EAGLE_NODE, "images", IMAGE, "--pin", "--api", node.api_url])
        await run(command(node, IMAGE, "--format=cache"))
        with pytest.raises(CommandFailed, match="of which pinned blobs hold"):
            await run(command(node, f"{NAME}/team/other", "--format=cache"))


async def test_commands_that_add_to_one_layout_take_turns(tmp_path: Path, image: Image) -> None:
    """The test holds the layout's lock in the place of another command, and adds an entry."""
    layout = tmp_path / "layout"
    other = {"digest": digest_of(b""), "annotations": {FULL_NAME: "other"}}
    async with site(tmp_path, image=image) as here:
        node = await here.node("a", "--download-limit=100KB")
        async with background(get(node, IMAGE, layout), name="get") as getting:
            await until((layout / "oci-layout").exists)
            with ExitStack() as stack:
                stack.callback(os.close, directory := os.open(layout, os.O_RDONLY))
                fcntl.flock(directory, fcntl.LOCK_EX)
                async with ApiClient(node.api_url) as api:
                    await api.change("download-limit", "0")
                waiter = rf"-> FLOCK .*:{os.fstat(directory).st_ino} "
                await until(lambda: re.search(waiter, Path("/proc/locks").read_text()))
                write(layout / "index.json", json.dumps({"manifests": [other]}))
            await getting
    listed = json.loads((layout / "index.json").read_text())["manifests"]
    assert [each["annotations"][FULL_NAME] for each in listed] == ["other", IMAGE]


async def test_a_short_name_means_the_nodes_default_registry_in_all_commands(
    tmp_path: Path, image: Image
) -> None:
    """The commands cannot read the flags of the node."""
    member = (*ELECTED, UNMEASURED, *cluster_key(tmp_path / "key"))
    async with site(tmp_path, image=image) as here:
        node = await here.node("a", *member, f"--default-registry={NAME}")
        assert (await get(node, REPOSITORY, tmp_path / "app"))["digest"] == image.digest
        assert IMAGE in (await commands.command(node, "images", REPOSITORY, "--pin")).stdout
        rows = await commands.imported(node, REPOSITORY, "team/kept:1")
        assert [each["image"] for each in rows] == [f"{NAME}/team/kept:1"]
        await commands.command(node, "images", "team/kept:1", "--remove")
