"""Names, paths and documents of a hub."""

from __future__ import annotations

import json

import pytest
from yarl import URL

from eagle_node.common.errors import Unavailable
from eagle_node.hub.documents import parse_tree
from eagle_node.hub.names import (
    ApiRoute,
    FileRoute,
    parse_hub_route,
    parse_model,
    repository_of_file,
    repository_of_write,
    split_image,
    with_hub_links,
    without_commit,
)
from eagle_node.registry.endpoints import next_link
from eagle_node.registry.names import BadName

COMMIT = "0123456789abcdef0123456789abcdef01234567"


@pytest.mark.parametrize(
    ("text", "name", "tag"),
    [
        ("hf://Qwen/Qwen3-0.6B", "hf://Qwen/Qwen3-0.6B", "main"),
        ("hf://~team/datasets/a/b", "hf://~team/datasets/a/b", "main"),
        ("hf://gpt2@main", "hf://gpt2", "main"),
        ("hf://models/a/b@refs/pr/1", "hf://a/b", "refs/pr/1"),
        (f"hf://datasets/a/b@{COMMIT}", "hf://datasets/a/b", "@0123456789ab"),
    ],
)
def test_a_model_has_one_name(text: str, name: str, tag: str) -> None:
    model = parse_model(text)
    assert parse_model(str(model)) == model
    assert split_image(str(model)) == (name, tag)


@pytest.mark.parametrize("text", ["hf://", "hf://a/b/c", "hf://a/b@", "hf://a/..", "hf://a/b@../c"])
def test_other_names_are_refused(text: str) -> None:
    with pytest.raises(BadName):
        parse_model(text)


@pytest.mark.parametrize("name", ["gpt2", "a/resolve", "a/tree", "datasets/squad", "datasets/a/b"])
def test_paths_lead_back_to_their_reference(name: str) -> None:
    reference = parse_model(f"hf://{name}@refs/pr/1")
    path = "a dir/resolve/100%+é?.bin"
    assert parse_hub_route(reference.file_path(path)) == FileRoute(reference, path)
    assert parse_hub_route(reference.revision_path) == ApiRoute(reference, "revision", "")
    assert parse_hub_route(reference.tree_path.partition("?")[0]) == ApiRoute(reference, "tree", "")


@pytest.mark.parametrize(
    "path", ["/a/b/resolve/main/..%2Fc", "/a/b/resolve/%2E%2E/c", "/api/models/a/b/revision/c%2F.."]
)
def test_a_path_cannot_leave_its_repository(path: str) -> None:
    assert parse_hub_route(path) is None


@pytest.mark.parametrize(
    "path", ["", "/api/whoami-v2", "/api/models", "/api/models/a/b/discussions/1"]
)
def test_other_paths_have_no_route(path: str) -> None:
    assert parse_hub_route(path) is None


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/api/models/a/b/commit/main", "hf://a/b"),
        ("/a/b/git-receive-pack", "hf://a/b"),
        ("/datasets/a/b.git/git-receive-pack", "hf://datasets/a/b"),
        ("/a/b.git/git-upload-pack", "None"),
    ],
)
def test_commits_and_pushes_are_writes(path: str, name: str) -> None:
    assert str(repository_of_write(path)) == name


def test_only_a_url_with_a_commit_and_without_a_query_is_a_hubs_file() -> None:
    path = f"/base/a/b/resolve/{COMMIT}/c"
    assert str(repository_of_file(path)) == "hf://a/b"
    assert without_commit(path) == without_commit(path.replace("0123", "ffff"))
    assert not repository_of_file(f"{path}?signature=1")
    assert not repository_of_file("/a/b/resolve/main/c")


def test_a_tree_with_a_hidden_hash_is_incomplete() -> None:
    entry = {"type": "file", "oid": COMMIT, "size": 1}
    tree = parse_tree(
        json.dumps(
            [entry | {"path": "a/b.json"}, entry | {"path": "c", "lfs": {"oid": "*" * 64}}]
        ).encode()
    )
    assert (tree.has_all_hashes, tree.files["c"]) == (False, None)
    assert tree.matching(["a/"]) == tree.matching(["*.json"]) == ["a/b.json"]


@pytest.mark.parametrize(
    "odd",
    [7, {"type": "file"}, {"type": "file", "path": "../x"}, {"type": "directory", "path": "d"}],
)
def test_an_odd_entry_costs_only_itself(odd: object) -> None:
    plain = {"type": "file", "oid": COMMIT, "size": 1, "path": "a\u202fb\n"}
    tree = parse_tree(json.dumps([odd, plain, plain | {"path": "c", "size": None}]).encode())
    assert [bool(each) for each in tree.files.values()] == [True, False]
    assert not tree.is_understood


def test_an_id_of_64_digits_is_one_of_git_only_in_a_repository_of_sha256() -> None:
    """Another hub may name a large file so, which a seeder must not fetch before it sends it."""
    body = json.dumps([{"type": "file", "oid": "a" * 64, "size": 1, "path": "a"}]).encode()
    assert parse_tree(body, COMMIT).files["a"] is None
    file = parse_tree(body, "c" * 64).files["a"]
    assert file is not None
    assert (file.is_in_git, file.digest) == (True, None)


@pytest.mark.parametrize("body", [b"<html>", b"{}"])
def test_a_malformed_tree_is_an_outage(body: bytes) -> None:
    with pytest.raises(Unavailable, match="malformed"):
        parse_tree(body)


@pytest.mark.parametrize(
    ("target", "moved"),
    [
        ("https://hub.test/base/api/x?y", "http://node/hf/api/x?y"),
        ("/base/api/x", "/hf/api/x"),
        ("https://hub.test.example/base/x", "https://hub.test.example/base/x"),
        ("https://storage.test/base/x", "https://storage.test/base/x"),
    ],
)
def test_links_to_the_hub_lead_to_the_mirror(target: str, moved: str) -> None:
    headers = {"Location": target, "Link": f'</other>; rel="prev", <{target}>; rel="next"'}
    found = with_hub_links(headers, hub=URL("https://hub.test/base"), mirror=URL("http://node/hf"))
    assert found["Location"] == next_link([found["Link"]]) == moved
