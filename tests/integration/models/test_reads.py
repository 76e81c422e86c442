"""The node's own questions never cost a client its answer, and every read is shared."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from eagle_node.registry.documents import MAX_QUESTION
from eagle_node.registry.endpoints import next_link
from tests.integration.models.builders import FILES, MODEL, READER, SIZE, WEIGHTS, ask, mirrors
from tests.support import MIB, http
from tests.support.hub import TOKEN, Hub, running_hub
from tests.support.layers import random_bytes
from tests.support.model_clients import HuggingFace, files_in
from tests.support.node import EAGLE_NODE, Node, cluster_key, eagle_node
from tests.support.process import run
from tests.support.pulls import traffic
from tests.support.waiting import until_value

API = f"/hf/api/models/{MODEL}"
BRIEF = ("--tag-ttl=0.2", "--authorization-ttl=0.2")


async def begin_outage(hub: Hub) -> None:
    """And wait until the answers of nodes with `BRIEF` have expired."""
    hub.status = 503
    await asyncio.sleep(0.3)


async def pages(node: Node, path: str) -> list[bytes]:
    found = []
    url: str | None = node.proxy_url + path
    while url is not None:
        page = await http.get(URL(url, encoded=True))
        assert page.status == 200
        found.append(page.body)
        url = next_link([page.headers.get("Link", "")])
    return found


@pytest.mark.parametrize("noticed_by", [0, 1, 2], ids=["file", "revision", "tree"])
async def test_a_deleted_branch_does_not_come_back_in_an_outage(
    tmp_path: Path, noticed_by: int
) -> None:
    """One 404 ends all its documents. Its commit stays, and so does a new branch of its name."""

    async def statuses(revision: str) -> list[int]:
        return [(await http.get(url.format(revision))).status for url in urls]

    async with mirrors(tmp_path, 2, *BRIEF) as here:
        hub, (_, host) = here.hub, here.nodes
        paths = (f"/hf/{MODEL}/resolve/{{}}/README.md", API + "/revision/{}", API + "/tree/{}")
        urls = [host.proxy_url + path for path in paths]
        branches = hub.repositories[MODEL].branches
        commit = branches["old"] = branches["main"]
        for revision in ("main", "old", commit):
            assert await statuses(revision) == [200] * 3
        del branches["old"]
        notice = partial(http.get, urls[noticed_by].format("old"))
        await until_value(notice, lambda answer: answer.status == 404)
        assert await statuses("main") == [200] * 3
        await begin_outage(hub)
        assert await statuses("old") == [502] * 3
        assert await statuses("main") == await statuses(commit) == [200] * 3

        hub.status = 0
        branches["old"] = commit
        await until_value(partial(statuses, "old"), lambda found: found == [200] * 3)
        await begin_outage(hub)
        assert await statuses("old") == [200] * 3


async def test_only_the_404_for_a_known_branch_is_stored(tmp_path: Path) -> None:
    """Any client can ask for unknown ones, which would displace the permissions for an outage."""

    async def stored_permissions() -> int:
        await node.restart()
        (path,) = node.directory.rglob("permissions.sqlite")
        with closing(sqlite3.connect(path)) as connection:
            return len(connection.execute("SELECT * FROM permission").fetchall())

    async with mirrors(tmp_path, 1, *BRIEF) as here:
        (node,) = here.nodes
        branches = here.hub.repositories[MODEL].branches
        branches["old"] = branches["main"]
        assert (await http.get(f"{node.proxy_url}{API}/tree/old")).status == 200
        before = await stored_permissions()
        for number in range(10):
            assert (await http.get(f"{node.proxy_url}{API}/revision/{number}")).status == 404
        assert await stored_permissions() == before

        del branches["old"]
        assert (await http.get(f"{node.proxy_url}{API}/treesize/old")).status == 404
        await begin_outage(here.hub)
        assert (await http.get(f"{node.proxy_url}{API}/tree/old")).status == 502


@pytest.mark.parametrize(
    ("route", "status"),
    [("revision", 404), ("revision", 429), ("tree", 403), ("tree", 500), ("tree", 0)],
)
async def test_files_are_shared_whatever_the_api_answers(
    tmp_path: Path, route: str, status: int
) -> None:
    """Status 0 is no answer at all. The 429 has a ``Retry-After``, which holds only for the API."""
    async with mirrors(tmp_path, 3, *BRIEF) as here:
        hub, (seeder, first, second) = here.hub, here.nodes
        hub.refusals[route] = status
        for node in (first, seeder):
            for path, content in FILES.items():
                assert (await ask(node, f"main/{path}")).body == content
            assert (await ask(node, "main/absent", "HEAD")).headers[
                "X-Error-Code"
            ] == "EntryNotFound"
        assert hub.sent == SIZE
        await begin_outage(hub)
        for path, content in FILES.items():
            assert (await ask(second, f"main/{path}")).body == content
        assert (await ask(second, "main/absent", "HEAD")).status == 404


async def test_a_client_gets_the_refusal_of_its_own_request(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 2) as here:
        here.hub.refusals |= {"tree": 400, "refs": 403}
        for path, status in (("tree/main", 400), ("refs", 403), ("revision/main", 200)):
            assert (await http.get(f"{here.nodes[1].proxy_url}{API}/{path}")).status == status


async def test_any_name_that_git_allows_is_shared(tmp_path: Path) -> None:
    names = ("soft\u00adhyphen", "line\nbreak.bin", "a\u2028b/c\u3000d", "x" * 200 + "/y" * 500)
    files = {name: random_bytes(100, name) for name in names}
    async with mirrors(tmp_path, 2) as here:
        here.hub.commit(MODEL, files, branch="refs/pr/7")
        for node in here.nodes:
            for name, content in files.items():
                url = URL(f"{node.proxy_url}/hf/{MODEL}/resolve/refs/pr/7") / name
                assert (await http.get(url)).body == content
        assert here.hub.sent == 100 * len(names)


async def test_a_small_file_comes_with_its_digest_and_is_kept(tmp_path: Path) -> None:
    """Both nodes keep it as a blob, and count it as traffic between them."""
    content = FILES["config.json"]
    async with mirrors(tmp_path, 2) as here:
        seeder, node = here.nodes
        for _ in range(2):
            assert (await ask(node, "main/config.json")).body == content
        await asyncio.gather(seeder.until_cached(1), node.until_cached(1))
        assert (await traffic(seeder))["peer_upload_bytes"] == len(content)
        assert (await traffic(node))["peer_download_bytes"] == len(content)
        assert here.hub.sent == len(content)


async def test_a_file_in_the_list_of_parquet_files_is_shared_and_is_no_document(
    tmp_path: Path,
) -> None:
    """The hub redirects its URL to the file in a branch."""
    content = random_bytes(2 * MIB, "rows")
    name = "datasets/Team/rows"
    async with mirrors(tmp_path, 2) as here:
        files = {"default/train/0000.parquet": content}
        here.hub.commit(name, files, branch="refs/convert/parquet")
        for node in here.nodes:
            url = f"{node.proxy_url}/hf/api/{name}/parquet/default/train/0.parquet"
            assert (await http.get(url)).body == content
            assert (await http.get(url, headers={"Range": "bytes=-8"})).body == content[-8:]
        assert here.hub.sent == len(content)


async def test_a_read_by_post_is_shared_and_only_a_successful_write_is_one(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 3, "--tag-ttl=3600") as here:
        hub = here.hub
        for node in here.nodes:
            for call in ("preupload", "commit"):
                await http.request("POST", f"{node.proxy_url}{API}/{call}/main", json={"files": []})
            for path in ("README.md", WEIGHTS):
                bodies: list[dict[str, Any]] = [
                    {"json": {"paths": [path]}},
                    {"data": {"paths": path}},
                ]
                for body in bodies:
                    url = f"{node.proxy_url}{API}/paths-info/main"
                    (entry,) = (await http.request("POST", url, **body)).json()
                    assert (entry["path"], "xetHash" in entry) == (path, False)
        assert sum("paths-info" in each for each in hub.requests) == 4


async def test_a_long_list_of_paths_is_shared_unless_it_cannot_be_split(tmp_path: Path) -> None:
    """Nodes ask each other with at most `MAX_QUESTION` bytes."""
    paths = ["README.md", *(f"{number:0200}" for number in range(1100)), WEIGHTS]

    async def found(node: Node, question: dict[str, Any]) -> list[str]:
        url = f"{node.proxy_url}{API}/paths-info/main"
        return [each["path"] for each in (await http.request("POST", url, json=question)).json()]

    async with mirrors(tmp_path, 3, "--tag-ttl=3600") as here:
        hub, (_, first, second) = here.hub, here.nodes
        assert await found(first, {"paths": paths}) == ["README.md", WEIGHTS]
        hub.requests.clear()
        assert await found(second, {"paths": paths}) == ["README.md", WEIGHTS]
        assert not any("paths-info" in each for each in hub.requests)
        assert await found(second, {"paths": [WEIGHTS], "other": MAX_QUESTION * "a"}) == [WEIGHTS]
        assert sum("paths-info" in each for each in hub.requests) == 1


async def test_reads_of_the_api_are_served_in_an_outage_to_those_who_may_read(
    tmp_path: Path,
) -> None:
    async with mirrors(tmp_path, 3, *BRIEF) as here:
        hub, (_, first, second) = here.hub, here.nodes
        hub.commit("Team/private", {"a": b"a"}, access="private")
        expanded = await pages(first, f"{API}/tree/main?expand=true&recursive=true")
        assert len(expanded) == 2
        url = f"{first.proxy_url}/hf/api/models/Team/private/paths-info/main"
        post = partial(http.request, "POST", url, json={"paths": ["a"]})
        entries = (await post(headers=READER)).json()
        await begin_outage(hub)
        assert await pages(second, f"{API}/tree/main?expand=true&recursive=true") == expanded
        assert (await post(headers=READER)).json() == entries
        assert (await post()).status == 502


async def test_in_an_outage_the_listing_answers_for_paths_and_an_expanded_tree(
    tmp_path: Path,
) -> None:
    """OpenDAL, and so Lance, list only in these ways. Nobody has asked for them before.

    multi-storage-client first asks for the directory, with a slash at its end.
    """
    async with mirrors(tmp_path, 2, *BRIEF, *cluster_key(tmp_path / "key")) as here:
        hub = here.hub
        first, second = here.nodes
        hub.repositories[MODEL].access = "private"
        await ask(first, f"main/{WEIGHTS}", headers=READER)
        await begin_outage(hub)
        client = here.client(second, HF_TOKEN=TOKEN)
        tree = f"hub.list_repo_tree('{MODEL}', 'onnx', recursive=True, expand=True)"
        assert await client.call(f"[e.path for e in {tree}]") == ["onnx/small model+é.bin"]
        found = f"hub.get_paths_info('{MODEL}', ['absent', '{WEIGHTS}'])"
        assert await client.call(f"[e.size for e in {found}]") == [len(FILES[WEIGHTS])]
        found = f"hub.get_paths_info('{MODEL}', ['onnx/', 'absent/', '{WEIGHTS}/'])"
        assert await client.call(f"[e.path for e in {found}]") == ["onnx"]
        url = f"{second.proxy_url}{API}/tree/main?expand=true"
        assert (await http.get(url)).status == 502
        assert (await http.get(f"{url}&cursor=5", headers=READER)).status == 502


async def test_a_listing_that_hangs_does_not_keep_an_error_from_the_client(tmp_path: Path) -> None:
    async with mirrors(tmp_path, 1) as here:
        here.hub.refusals = {"paths-info": 500, "tree": 0}
        url = f"{here.nodes[0].proxy_url}{API}/paths-info/main"
        async with asyncio.timeout(30):  # a listing may take a minute
            assert (await http.request("POST", url, json={"paths": [WEIGHTS]})).status == 502


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [("HEAD", f"/hf/{MODEL}/resolve/main/absent", 404), ("GET", f"{API}/commits/main", 403)],
    ids=["a missing file", "a refused route"],
)
async def test_the_refusal_of_one_request_leaves_the_listing_for_an_outage(
    tmp_path: Path, method: str, path: str, status: int
) -> None:
    """transformers asks for files that most models lack."""
    async with mirrors(tmp_path, 3, *BRIEF) as here:
        hub, (_, first, second) = here.hub, here.nodes
        hub.explains_absence = False
        hub.refusals["commits"] = 403
        assert (await http.get(f"{first.proxy_url}{API}/tree/main")).status == 200
        assert (await http.request(method, first.proxy_url + path)).status == status
        await begin_outage(hub)
        for node in (first, second):
            assert (await http.get(f"{node.proxy_url}{API}/tree/main")).status == 200


@pytest.mark.slow
async def test_a_repository_of_100_000_files_is_listed_once_and_in_an_outage(
    tmp_path: Path,
) -> None:
    """Its revision alone has more bytes than a manifest may have."""
    names = [
        f"images/{number // 1000}/a-picture-with-the-number-{number}" for number in range(100_000)
    ]
    async with mirrors(tmp_path, 3, "--tag-ttl=3600") as here:
        hub, (seeder, first, second) = here.hub, here.nodes
        commit = hub.commit(MODEL, dict.fromkeys(names, b"x"))
        hub.page_size = 40_000

        async def read(node: Node) -> list[bytes]:
            listed = await pages(node, f"{API}/revision/main")
            listed += await pages(node, f"{API}/tree/{commit}?recursive=true")
            return [*listed, (await ask(node, f"{commit}/{names[-1]}")).body]

        answers = await read(first)
        assert (len(answers), answers[-1]) == (5, b"x")
        requests = len(hub.requests)
        assert await read(seeder) == answers
        assert len(hub.requests) == requests
        hub.status = 503
        assert await read(second) == answers


@pytest.mark.parametrize(
    ("headers", "endpoint"),
    [
        ({"Host": "models.ml.svc"}, "http://models.ml.svc/hf"),
        ({"Host": "a.test", "X-Forwarded-Proto": "https, http"}, "https://a.test/hf"),
        ({"Forwarded": 'for=192.0.2.1;proto=https;host="a.test:8443"'}, "https://a.test:8443/hf"),
        ({"X-Forwarded-Host": "[::1]", "X-Forwarded-Port": "81"}, "http://[::1]:81/hf"),
        ({"Host": "a.test", "X-Forwarded-Prefix": "/mirror/"}, "http://a.test/mirror/hf"),
    ],
)
async def test_links_lead_back_through_a_front_end(
    tmp_path: Path, headers: dict[str, str], endpoint: str
) -> None:
    """The redirect to a file's commit is relative, so it needs nothing of the front end."""
    async with mirrors(tmp_path, 1, "--models-listen=127.0.0.1:0") as here:
        base = f"http://127.0.0.1:{here.nodes[0].port('models')}"
        commit = here.hub.repositories[MODEL].branches["main"]
        page = await http.get(f"{base}{API}/tree/main?expand=true", headers=headers)
        assert page.headers["Link"].startswith(f"<{endpoint}/api/models/{MODEL}/tree/main?")
        url = f"{base}/hf/{MODEL}/resolve/main/{WEIGHTS}"
        head = await http.request("HEAD", url, headers=headers, allow_redirects=False)
        pinned = f"{URL(endpoint).path}/{MODEL}/resolve/{commit}/{WEIGHTS}"
        assert (head.status, head.headers["Location"]) == (307, pinned)


async def test_a_front_end_may_cache_no_answer_that_names_the_node(tmp_path: Path) -> None:
    """Each client's own headers decide its links."""
    async with mirrors(tmp_path, 1) as here:
        paths = [f"{API}/tree/main?expand=true", f"{API}/xet-read-token/main", "/hf/api/whoami-v2"]
        requests = [("HEAD", f"/hf/{MODEL}/resolve/main/{WEIGHTS}"), *(("GET", x) for x in paths)]
        for method, path in requests:
            url = here.nodes[0].proxy_url + path
            answer = await http.request(method, url, allow_redirects=False)
            assert answer.headers["Cache-Control"] == "no-store", path


async def test_two_hubs_have_repositories_of_the_same_name(tmp_path: Path) -> None:
    async with running_hub() as first, running_hub(prefix="/own") as second:
        first.commit(MODEL, {"config.json": b"first"})
        second.commit(MODEL, {"config.json": b"second"})
        async with eagle_node(
            tmp_path / "node", *first.flags, f"--hub-url=team={second.url}"
        ) as node:
            for path, content in (("hf", b"first"), ("hf/~team", b"second")):
                client = HuggingFace(tmp_path / path, f"{node.proxy_url}/{path}")
                assert files_in(await client.snapshot(MODEL)) == {"config.json": content}
            get = ["get", f"hf://~team/{MODEL}", f"--proxy={node.proxy_url}"]
            await run([*EAGLE_NODE, *get, "-o", str(tmp_path / "got")])
            assert files_in(tmp_path / "got") == {"config.json": b"second"}
            unknown = await http.get(f"{node.proxy_url}/hf/~other/{MODEL}/resolve/main/config.json")
            assert (unknown.status, "--hub-url other=URL" in unknown.text) == (404, True)


async def test_a_push_of_git_through_a_node_is_read_at_once(tmp_path: Path) -> None:
    """git logs in by a password, and the later reader by a token."""
    async with mirrors(tmp_path, 2, "--tag-ttl=3600", *cluster_key(tmp_path / "key")) as here:
        host = here.nodes[1]
        await ask(host, "main/config.json", headers=READER)
        here.hub.commit(MODEL, {"config.json": b"new"})
        assert (await ask(host, "main/config.json", headers=READER)).body == FILES["config.json"]
        url = f"{host.proxy_url}/hf/{MODEL}.git/git-receive-pack"
        await http.request("POST", url, headers={"Authorization": "Basic dTpw"}, data=b"0000")
        assert (await ask(host, "main/config.json", headers=READER)).body == b"new"
