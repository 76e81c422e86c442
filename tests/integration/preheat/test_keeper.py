"""The list of ``--keep`` on real nodes, with a real registry."""

from __future__ import annotations

import asyncio
import json
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from eagle_node.common.values import digest_of
from eagle_node.registry.responses import MANIFESTS, OCI_INDEX
from tests.integration.bad_input.support import fill
from tests.integration.catalog import commands
from tests.integration.cluster.hosts import Hosts
from tests.integration.content import documents
from tests.support import MIB, http, write
from tests.support.certificates import issue
from tests.support.fleet import change_setting
from tests.support.hub import TOKEN, running_hub
from tests.support.images import copy_image, push, random_image
from tests.support.node import Node, eagle_node
from tests.support.origin import NAME, Behaviour, Origin, scripted_origin
from tests.support.process import CommandFailed, run
from tests.support.pulls import REPOSITORY, blob_url, manifest_url, pull_blob, pull_image, refusal
from tests.support.registry import USER
from tests.support.site import scripted_site, site
from tests.support.waiting import until, until_value

IMAGE = f"{NAME}/{REPOSITORY}:latest"
ACCEPT = {"Accept": ", ".join(MANIFESTS)}


def states(status: dict[str, Any]) -> list[str]:
    return [each["state"] for each in status["kept"]]


async def kept_mib(node: Node) -> list[int]:
    entries = (await node.status())["kept"]
    return [each["size"] // MIB for each in entries if each["state"] == "kept"]


def keep_problems(status: dict[str, Any]) -> list[str]:
    return [each["text"] for each in status["problems"] if each["subject"] == "keep"]


def keep_remedies(status: dict[str, Any]) -> list[str]:
    return [each["remedy"] for each in status["problems"] if each["subject"] == "keep"]


async def after_restart(node: Node) -> dict[str, Any]:
    """The status after the next refresh, which a restart starts at once."""
    await node.restart()
    return await node.until_status(lambda status: states(status) != ["downloading"])


@pytest.mark.slow
async def test_a_kept_image_outlasts_other_pulls_also_after_a_restart(tmp_path: Path) -> None:
    """The registry sends it once, and need not answer after the restart."""
    image = random_image(tmp_path / "kept", [2 * MIB])
    others = [random_image(tmp_path / seed, [2 * MIB], seed=seed) for seed in "bc"]
    async with site(tmp_path, image=image) as here:
        node = await here.node("a", "--keep", IMAGE, "--cache-size", "5MiB")
        await node.until_status(lambda status: states(status) == ["kept"])
        for number, other in enumerate(others):
            await push(other, here.registry, REPOSITORY, str(number))
            await pull_image(node, other, tag=str(number))
        await pull_image(node, image)
        assert (await here.registry.blob_requests())[image.layers[0].digest] == 1
        await here.registry.process.kill()
        await node.restart()
        await node.until_status(lambda status: states(status) == ["kept"])


async def test_a_kept_image_survives_an_outage_after_a_rotation_of_the_key(tmp_path: Path) -> None:
    """Nodes forget its tag, manifest and permissions when the former key is removed."""
    image = random_image(tmp_path / "kept", [MIB])
    async with site(tmp_path, "--keep", IMAGE, image=image) as here:
        hosts = Hosts(here)
        nodes = await hosts.cluster("a", "b")
        for node in nodes:
            await node.until_status(lambda status: states(status) == ["kept"])
        key_id = (await hosts.rotate("a"))["key"]
        records = [node.directory / "data" / "key-ids.txt" for node in nodes]
        await until(lambda: all(each.read_text().split() == [key_id] for each in records))
        for node in nodes:
            await node.until_status(lambda status: states(status) == ["kept"])
        await here.registry.process.kill()
        for node in nodes:
            await pull_image(node, image)


@pytest.mark.slow
async def test_a_rotation_on_a_full_disk_refreshes_an_entry_when_there_is_room(
    tmp_path: Path,
) -> None:
    """Until then the stores try to forget every 5 s. Pull limits would count each refresh."""
    document = documents.image("kept")
    disk = tmp_path / "a" / "data"
    await run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=20m,mode=700", "tmpfs", str(disk)])
    try:
        async with scripted_site(tmp_path, "--keep", IMAGE, "--cache-reserve=0") as here:
            here.registry.add_manifest("latest", document.body)
            for blob in document.blobs:
                here.registry.add(blob)
            hosts = Hosts(here)
            (node,) = await hosts.cluster("a")
            await node.until_status(lambda status: states(status) == ["kept"])
            await node.restart()  # it empties the databases' logs, which have room for writes
            await node.until_status(lambda status: states(status) == ["kept"])
            fill(disk)
            before = len(here.registry.gets("latest"))
            key_id = (await hosts.rotate("a"))["key"]
            await node.until_logged("are still on disk", count=6)
            assert len(here.registry.gets("latest")) == before
            (disk / "filler").unlink()
            await until(lambda: (disk / "key-ids.txt").read_text().split() == [key_id])
            await node.until_status(lambda status: states(status) == ["kept"])
            here.registry.always("latest", Behaviour(status=503))
            await node.restart()
            assert (await http.get(manifest_url(node, "latest"), headers=ACCEPT)).status == 200
    finally:
        await run(["umount", "--lazy", str(disk)])


async def test_an_entry_follows_the_labels_and_its_login_serves_no_client(tmp_path: Path) -> None:
    image = random_image(tmp_path / "kept", [MIB])
    login = {"auths": {NAME: {"username": USER.user, "password": USER.password}}}
    write(tmp_path / "login.json", json.dumps(login))
    labels = write(tmp_path / "labels.json", '{"pool": "web"}')
    entry = f'name = "{IMAGE}"\nselector = {{pool = "gpu"}}\ndocker-config = "login.json"\n'
    config = write(tmp_path / "config.toml", f'labels-file = "labels.json"\n[[keep]]\n{entry}')
    async with site(tmp_path, image=image, auth=USER) as here:
        node = await here.node("a", "--config", str(config))
        await node.until_status(lambda status: states(status) == [])
        assert await here.registry.blob_requests() == {}
        write(labels, '{"pool": "gpu", "other": "label"}')
        await node.until_status(lambda status: states(status) == ["kept"])
        await refusal(blob_url(node, image.layers[0].digest), status=401)


async def test_an_entry_fails_while_its_labels_cannot_be_read(tmp_path: Path) -> None:
    """It is not refreshed meanwhile, so its permissions expire."""
    labels = write(tmp_path / "labels.json", '{"pool": "gpu"}')
    entry = f'name = "{IMAGE}"\nselector = {{pool = "gpu"}}\n'
    config = write(tmp_path / "config.toml", f'labels-file = "labels.json"\n[[keep]]\n{entry}')
    async with site(tmp_path, image=random_image(tmp_path / "kept", [MIB])) as here:
        node = await here.node("a", "--config", str(config))
        await node.until_status(lambda status: states(status) == ["kept"])
        labels.unlink()
        status = await node.until_status(lambda status: states(status) == ["failed"])
    assert "labels are unknown" in keep_problems(status)[0]
    assert "--labels-file" in keep_remedies(status)[0]


@pytest.mark.parametrize("denial", [401, 404], ids=["revoked login", "deleted tag"])
async def test_a_cached_entry_fails_from_a_denial_until_the_registry_allows_it(
    tmp_path: Path, denial: int
) -> None:
    """An outage does not end the failure, because the denial has revoked the permission."""
    document = documents.image("kept")
    async with scripted_site(tmp_path) as here:
        here.registry.add_manifest("latest", document.body)
        for blob in document.blobs:
            here.registry.add(blob)
        node = await here.node("a", "--keep", IMAGE)
        await node.until_status(lambda status: states(status) == ["kept"])
        for answer in (denial, 503):
            here.registry.always("latest", Behaviour(status=answer))
            status = await after_restart(node)
            assert states(status) == ["failed"]
            assert f"answered {answer}" in keep_problems(status)[0]
        metrics = await http.get(f"{node.api_url}/metrics", headers={"Accept-Encoding": ""})
        assert b'eagle_problems{subject="keep"} 1.0' in metrics.body
        here.registry.always("latest", Behaviour())
        status = await node.until_status(lambda status: states(status) == ["kept"])
    assert not keep_problems(status)


@pytest.mark.parametrize(("stale_if_error", "state"), [("1h", "kept"), ("1ms", "failed")])
async def test_in_an_outage_an_entry_is_kept_as_long_as_it_is_served(
    tmp_path: Path, stale_if_error: str, state: str
) -> None:
    async with site(tmp_path, image=random_image(tmp_path / "kept", [MIB])) as here:
        node = await here.node("a", "--keep", IMAGE, "--stale-if-error", stale_if_error)
        await node.until_status(lambda status: states(status) == ["kept"])
        await here.registry.process.kill()
        status = await after_restart(node)
        response = await http.get(manifest_url(node, "latest"), headers=ACCEPT)
    assert states(status) == [state]
    assert (response.status == 200) is (state == "kept")
    assert bool(keep_problems(status)) is (state == "failed")


async def test_the_remedy_for_a_failure_follows_its_cause(tmp_path: Path) -> None:
    remedies = {
        f"{NAME}/a:1": "add the registry's CA",
        "closed.test/a:1": "route and firewall",
        "nowhere.invalid/a:1": "DNS",
    }
    flags = [f"--keep={name}" for name in remedies]
    async with site(tmp_path, tls=issue(tmp_path / "tls")) as here:
        node = await here.node("a", "--registry=closed.test=https://127.0.0.1:1", *flags)
        status = await node.until_status(lambda status: states(status) == ["failed"] * 3)
    problems = [each for each in status["problems"] if each["subject"] == "keep"]
    for problem, remedy in zip(problems, remedies.values(), strict=True):
        assert remedy in problem["remedy"]


async def test_the_remedy_for_a_server_error_blames_neither_name_nor_login(tmp_path: Path) -> None:
    """That holds for a hub, and for a registry that serves other images."""
    async with running_hub() as hub, scripted_site(tmp_path, *hub.flags) as here:
        hub.status = 503
        here.registry.always("latest", Behaviour(status=503))
        node = await here.node("a", f"--keep={IMAGE}", "--keep=hf://org/model")
        await node.until_status(lambda status: states(status) == ["failed"] * 2)
        await pull_blob(node, here.registry.add_random(MIB))
        remedies = keep_remedies(await node.status())
    assert ["curl -v" in each for each in remedies] == [True, True]


@pytest.mark.parametrize(
    ("status", "remedy"),
    [(403, "a login"), (404, "push the image again"), (405, "owner"), (451, "owner")],
)
async def test_the_remedy_for_a_refused_blob_follows_the_status(
    tmp_path: Path, status: int, remedy: str
) -> None:
    document = documents.image("kept")
    async with scripted_site(tmp_path) as here:
        here.registry.add_manifest("latest", document.body)
        for blob in document.blobs:
            here.registry.always(here.registry.add(blob), Behaviour(status=status))
        node = await here.node("a", "--keep", IMAGE)
        (found,) = keep_remedies(await node.until_status(keep_remedies))
    assert remedy in found


@pytest.mark.slow
@pytest.mark.parametrize("event", ["reload", "pull"])
async def test_a_reload_or_a_pull_ends_the_wait_of_a_failed_entry(
    tmp_path: Path, event: str
) -> None:
    """After its fourth failure it would wait for 16 s."""
    document = documents.image("kept")
    async with scripted_site(tmp_path) as here:
        node = await here.node("a", "--keep", IMAGE, "--tag-ttl=0")
        await until(lambda: len(here.registry.gets("latest")) >= 4, timeout=60)
        here.registry.add_manifest("latest", document.body)
        digests = [here.registry.add(blob) for blob in document.blobs]
        if event == "reload":
            node.process.signal(signal.SIGHUP)
        else:
            await http.get(manifest_url(node, "latest"), headers=ACCEPT)
            for digest in digests:
                await pull_blob(node, digest)
        await node.until_status(lambda status: states(status) == ["kept"], timeout=12)


@pytest.mark.slow
async def test_a_push_through_the_node_ends_the_wait_of_a_failed_entry(tmp_path: Path) -> None:
    """After its fourth failure it would wait for 16 s."""
    image = random_image(tmp_path / "kept", [MIB])
    async with site(tmp_path) as here:
        node = await here.node("a", "--keep", IMAGE, "--tag-ttl=0", f"--default-registry={NAME}")
        await until_value(
            here.registry.accesses,
            lambda seen: sum(each.method == "GET" and each.status == 404 for each in seen) >= 4,
            timeout=60,
            interval=0.2,
        )
        await copy_image(image.source, f"docker://{node.proxy_address}/{REPOSITORY}:latest")
        await node.until_status(lambda status: states(status) == ["kept"], timeout=12)


@pytest.mark.slow
async def test_pulls_end_the_wait_of_an_entry_only_once(tmp_path: Path) -> None:
    """Its wrong login would otherwise reach the registry every 2 s, which locks an account."""
    document = documents.image("kept")
    login = {"auths": {NAME: {"username": "node", "password": "wrong"}}}
    flag = f"--preheat-docker-config={write(tmp_path / 'docker.json', json.dumps(login))}"
    right = {"Authorization": "Basic cmlnaHQ6cmlnaHQ="}
    content = Origin()
    content.add_manifest("latest", document.body)
    digests = [content.add(blob) for blob in document.blobs]

    async def answer(request: web.Request) -> web.StreamResponse:
        if request.headers.get("Authorization") == right["Authorization"]:
            return await content.serve(request)
        return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="test"'})

    def wrong_logins() -> int:
        return sum(each not in (None, *right.values()) for each in origin.authorizations)

    async with (
        scripted_origin(answer) as origin,
        eagle_node(tmp_path / "a", *origin.flags, "--keep", IMAGE, flag) as node,
    ):
        await until(lambda: wrong_logins() >= 4, timeout=60)
        before = wrong_logins()
        for _ in range(12):
            await http.get(manifest_url(node, "latest"), headers=ACCEPT | right)
            for digest in digests:
                assert (await http.get(blob_url(node, digest), headers=right)).status == 200
            await asyncio.sleep(1)
        assert 1 <= wrong_logins() - before <= 2


async def test_the_remedy_for_a_wrong_entry_names_what_is_wrong(tmp_path: Path) -> None:
    entries = (
        '[[keep]]\nname = "hf://org/a"\ntoken-file = "missing"\n'
        '[[keep]]\nname = "hf://org/b"\ninclude = "*.gguf"\n'
        f'[[keep]]\nname = "{IMAGE}"\n'
    )
    config = write(tmp_path / "config.toml", entries)
    foreign = documents.entry(documents.image("kept"), "s390x")
    async with running_hub() as hub, scripted_site(tmp_path, *hub.flags) as here:
        hub.commit("org/b", {"config.json": b"{}"})
        here.registry.add_manifest("latest", documents.index(OCI_INDEX, foreign).body)
        node = await here.node("a", "--config", str(config))
        status = await node.until_status(lambda status: states(status) == ["failed"] * 3)
    token, include, platform = keep_remedies(status)
    assert "repair the file that token-file names" in token
    assert "include" in include
    assert "platform" in platform


async def test_the_remedy_names_the_setting_or_content_that_is_wrong(tmp_path: Path) -> None:
    """The registry is sound, and no login is missing."""
    logins = write(tmp_path / "config.json", "{malformed")
    names = (IMAGE, "other.test/app:1")
    flags = ("--only-configured-registries", *(f"--keep={name}" for name in names))
    async with scripted_site(tmp_path, *flags, f"--docker-config={logins}") as here:
        here.registry.add_manifest("latest", b'{"schemaVersion": 2}')
        node = await here.node("a")
        status = await node.until_status(lambda status: states(status) == ["failed"] * 2)
        assert keep_remedies(status)[0] == "repair the file that --docker-config names"

        write(logins, "{}")
        await node.restart()
        status = await node.until_status(lambda status: states(status) == ["failed"] * 2)
    content, registry = keep_remedies(status)
    assert content == "name an image, or push this one again"
    assert "--registry" in registry


async def test_the_words_of_a_denial_do_not_choose_its_remedy(tmp_path: Path) -> None:
    """That holds for an entry, and for a client's pull."""
    error = {"code": "MANIFEST_UNKNOWN", "message": "the cache has no such tag"}

    async def deny(_: web.Request) -> web.Response:
        return web.json_response({"errors": [error]}, status=404)

    async with (
        scripted_origin(deny) as origin,
        eagle_node(tmp_path, *origin.flags, "--keep", IMAGE) as node,
    ):
        await refusal(manifest_url(node, "latest"), status=404)
        status = await node.until_status(lambda status: str(status).count("cannot be ") == 2)
    remedies = {each["subject"]: each["remedy"] for each in status["problems"]}
    assert remedies["keep"].startswith("correct the image's name or tag, or give the node")
    assert remedies[f"image {IMAGE}"].startswith("correct the image's name or tag, or give its")


async def test_a_kept_model_is_served_at_a_port_that_serves_nothing_else(tmp_path: Path) -> None:
    """The entry's token serves no client."""
    write(tmp_path / "token", f"{TOKEN}\n")
    entry = 'name = "hf://org/model"\ninclude = "*.safetensors"\ntoken-file = "token"\n'
    config = write(tmp_path / "config.toml", f"[[keep]]\n{entry}")
    flags = ("--config", str(config), "--models-listen", "127.0.0.1:0")
    weights = bytes(MIB)
    async with running_hub() as hub, eagle_node(tmp_path, *flags, *hub.flags) as node:
        hub.commit("org/model", {"a.safetensors": weights, "b.bin": b"other"}, access="gated")
        await node.until_status(lambda status: states(status) == ["kept"])
        port = f"http://127.0.0.1:{node.port('models')}"
        url = f"{port}/hf/org/model/resolve/main/a.safetensors"
        assert (await http.get(url, headers={"Authorization": f"Bearer {TOKEN}"})).body == weights
        assert hub.sent == len(weights)
        assert (await http.get(url)).status == 401
        assert (await http.get(f"{port}/v2/")).status == 403
        assert (await http.get(f"{hub.url}/hf/", proxy=port)).status == 403


@pytest.mark.parametrize("ttl", ["0", pytest.param("5", marks=pytest.mark.slow)])
async def test_a_model_follows_a_new_commit_once_a_client_has_seen_it(
    tmp_path: Path, ttl: str
) -> None:
    """In an outage the branch leads to that commit, so the files of the former one do not help.

    The entry's own request has another cached answer than the client's.
    """
    flags = ("--keep=hf://org/model", f"--tag-ttl={ttl}")
    async with running_hub() as hub:
        hub.commit("org/model", {"config.json": b"{}", "a.safetensors": bytes(MIB)})
        async with eagle_node(tmp_path, *flags, *hub.flags) as node:
            await node.until_status(lambda status: states(status) == ["kept"])
            weights = bytes(2 * MIB)
            commit = hub.commit("org/model", {"a.safetensors": weights})
            assert (await http.get_json(f"{node.proxy_url}/hf/api/models/org/model"))[
                "sha"
            ] == commit
            await node.until_status(
                lambda status: states(status) == ["kept"] and status["kept"][0]["size"] > 2 * MIB
            )

            hub.status = 503
            url = f"{node.proxy_url}/hf/org/model/resolve/{commit}/a.safetensors"
            assert (await http.get(url)).body == weights


def publish(origin: Origin, seed: str) -> documents.Document:
    """Move the tag to a new image."""
    document = documents.image(seed)
    origin.add_manifest("latest", document.body)
    for blob in document.blobs:
        origin.add(blob)
    return document


async def test_an_image_follows_its_tag_once_a_client_has_seen_it_move(tmp_path: Path) -> None:
    """In an outage the tag leads to the new image, though that client has read no layer."""
    async with scripted_site(tmp_path, "--keep", IMAGE, "--tag-ttl=0") as here:
        publish(here.registry, "old")
        node = await here.node("a")
        await node.until_status(lambda status: states(status) == ["kept"])
        new = publish(here.registry, "new")
        assert (await http.get(manifest_url(node, "latest"), headers=ACCEPT)).body == new.body
        await until(lambda: all(here.registry.gets(digest_of(each)) for each in new.blobs))


async def test_an_image_follows_a_new_import_of_its_name(tmp_path: Path) -> None:
    images = [random_image(tmp_path / str(size), [size * MIB]) for size in (1, 2)]
    async with scripted_site(tmp_path, "--keep", IMAGE) as here:
        (node,) = await Hosts(here).cluster("a")
        for size, image in enumerate(images, 1):
            await commands.imported(node, image.layout, IMAGE)
            await until_value(partial(kept_mib, node), [size].__eq__)


async def test_a_model_follows_an_import_of_its_name_in_other_capitals(tmp_path: Path) -> None:
    (directory := tmp_path / "model").mkdir()
    async with (
        running_hub() as hub,
        scripted_site(tmp_path, "--keep", "hf://Org/Model", *hub.flags) as here,
    ):
        (node,) = await Hosts(here).cluster("a")
        for size in (1, 2):
            (directory / "model.safetensors").write_bytes(bytes(size * MIB))
            await commands.imported(node, directory, "hf://org/model")
            await until_value(partial(kept_mib, node), [size].__eq__)


async def test_a_failed_entry_is_downloading_once_its_bytes_arrive(tmp_path: Path) -> None:
    async with site(tmp_path) as here:
        node = await here.node("a", "--download-limit=1MiB", "--keep", IMAGE)
        await node.until_status(lambda status: states(status) == ["failed"])
        await push(
            random_image(tmp_path / "large", [20 * MIB]), here.registry, REPOSITORY, "latest"
        )
        status = await node.until_status(lambda status: states(status) != ["failed"])
    assert states(status) == ["downloading"]
    assert not keep_problems(status)


async def test_the_former_image_is_kept_while_the_new_one_fails(tmp_path: Path) -> None:
    async with scripted_site(tmp_path, "--keep", IMAGE, "--tag-ttl=0", "--cache-size=3MiB") as here:
        origin = here.registry
        old = publish(origin, "old")
        node = await here.node("a")
        await node.until_status(lambda status: states(status) == ["kept"])
        origin.remove(digest_of(publish(origin, "new").blobs[-1]))
        await http.get(manifest_url(node, "latest"), headers=ACCEPT)
        await node.until_status(lambda status: states(status) == ["failed"])
        for seed in range(6):
            await pull_blob(node, origin.add_random(MIB, seed=seed))
        layer = digest_of(old.blobs[-1])
        await pull_blob(node, layer)
        assert len(origin.gets(layer)) == 1


async def test_permissions_are_renewed_within_a_short_time_for_outages(tmp_path: Path) -> None:
    flags = ("--keep", IMAGE, "--stale-if-error=4", "--authorization-ttl=1", "--tag-ttl=0")
    async with scripted_site(tmp_path, *flags) as here:
        origin = here.registry
        layer = digest_of(publish(origin, "kept").blobs[-1])
        node = await here.node("a")
        await node.until_status(lambda status: states(status) == ["kept"])
        origin.requests.clear()
        await until(lambda: any(each.path.endswith(layer) for each in origin.requests))


async def test_of_two_entries_that_do_not_fit_together_one_is_kept(tmp_path: Path) -> None:
    async with site(tmp_path) as here:
        for tag in "ab":
            image = random_image(tmp_path / tag, [MIB] * 6, seed=tag)
            await push(image, here.registry, REPOSITORY, tag)
        entries = (f"--keep={NAME}/{REPOSITORY}:{tag}" for tag in "ab")
        node = await here.node("a", "--cache-size=8MiB", *entries)
        status = await node.until_status(lambda status: "downloading" not in states(status))
    assert sorted(states(status)) == ["failed", "kept"]
    (problem,) = (each for each in status["problems"] if each["subject"] == "keep")
    assert "raise --cache-size" in problem["remedy"]


async def test_an_entry_gives_way_while_the_cache_is_too_small_for_it(tmp_path: Path) -> None:
    other = random_image(tmp_path / "other", [2 * MIB], seed="other")
    async with site(tmp_path, image=random_image(tmp_path / "kept", [MIB] * 8)) as here:
        await push(other, here.registry, REPOSITORY, "other")
        node = await here.node("a", "--keep", IMAGE)
        await node.until_status(lambda status: states(status) == ["kept"])
        await change_setting(node, "cache-size", "5MiB")
        await node.until_status(lambda status: states(status) == ["failed"])
        await pull_image(node, other, tag="other")
        (row,) = (await node.api("/v1/images?q=other"))["images"]
        assert row["have_bytes"] == other.size
        await change_setting(node, "cache-size", "20MiB")
        await node.until_status(lambda status: states(status) == ["kept"])


async def test_a_small_entry_does_not_wait_for_all_of_a_large_one(tmp_path: Path) -> None:
    small = random_image(tmp_path / "small", [10240], seed="small")
    async with site(tmp_path, image=random_image(tmp_path / "large", [MIB] * 20)) as here:
        entries = (f"--keep={IMAGE}", f"--keep={NAME}/{REPOSITORY}:small")
        node = await here.node("a", "--download-limit=1MiB", *entries)
        await node.until_status(lambda status: states(status) == ["downloading", "failed"])
        await push(small, here.registry, REPOSITORY, "small")
        status = await node.until_status(lambda status: "kept" in states(status))
    assert states(status) == ["downloading", "kept"]


async def test_an_excluded_repository_is_not_kept(tmp_path: Path) -> None:
    """No pull could use it."""
    async with site(tmp_path, image=random_image(tmp_path / "kept", [MIB])) as here:
        table = f'name = "{NAME}"\nurl = "{here.registry.url}"\nexclude = ["{REPOSITORY}"]\n'
        config = write(tmp_path / "config.toml", f'keep = ["{IMAGE}"]\n[[registry]]\n{table}')
        async with eagle_node(tmp_path / "a", "--config", str(config)) as node:
            status = await node.until_status(lambda status: states(status) != ["downloading"])
        assert await here.registry.blob_requests() == {}
    (problem,) = (each for each in status["problems"] if each["subject"] == "keep")
    assert "exclude" in problem["remedy"]


async def test_a_kept_image_is_not_evicted_only_to_be_downloaded_again(tmp_path: Path) -> None:
    image = random_image(tmp_path / "kept", [MIB])
    async with site(tmp_path, image=image) as here:
        node = await here.node("a", "--keep", IMAGE)
        await node.until_status(lambda status: states(status) == ["kept"])
        with pytest.raises(CommandFailed, match="stays: keep would download it again"):
            await commands.command(node, "images", IMAGE, "--evict")
