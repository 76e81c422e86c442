"""The grammar of names and routes, and errors as OCI JSON."""

from __future__ import annotations

import json
import re
import string
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from yarl import URL

from eagle_node.common import errors
from eagle_node.common.errors import BadDigest, Denied, EagleError
from eagle_node.common.values import digest_of
from eagle_node.registry import names
from eagle_node.registry.names import (
    BadName,
    BlobRef,
    OtherRoute,
    Repository,
    Route,
    Tag,
    oci_error,
    parse_reference,
    parse_registry,
    parse_repository_name,
    parse_route,
)

DIGEST = digest_of(b"")
HUB = Repository("docker.io", "a/b")
LABELS = st.from_regex(r"[a-z0-9]([a-z0-9-]{0,10}[a-z0-9])?", fullmatch=True)
DNS_NAMES = st.lists(LABELS, min_size=1, max_size=4).filter(lambda n: not n[-1].isdecimal())
HOSTS = (
    DNS_NAMES.map(".".join)
    | st.ip_addresses(v=4).map(str)
    | st.ip_addresses(v=6).map("[{}]".format)
)
REGISTRIES = (HOSTS | st.builds("{}:{}".format, HOSTS, st.integers(1, 65535))).filter(
    lambda name: not name.endswith("docker.io")
)
COMPONENTS = st.from_regex(r"[a-z0-9]{1,8}((\.|_|__|-{1,3})[a-z0-9]{1,8}){0,2}", fullmatch=True)
NAMES = st.lists(COMPONENTS, min_size=1, max_size=4).map("/".join)
TAGS = st.from_regex(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}", fullmatch=True)
SESSIONS = st.text(string.ascii_letters + string.digits + "-_=", max_size=40)


def route(path: str, *, method: str = "GET", **query: str) -> Route:
    """The route of a request to a node whose default registry is Docker Hub."""
    return parse_route(method, path, query, default_registry="docker.io")


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("ghcr.io", "ghcr.io"),
        ("GHCR.io:0443", "ghcr.io:443"),
        ("localhost:5000", "localhost:5000"),
        ("registry", "registry"),
        ("XN--bcher-kva.test", "xn--bcher-kva.test"),
        ("10.0.0.1:5000", "10.0.0.1:5000"),
        ("[2001:DB8::0:1]:5000", "[2001:db8::1]:5000"),
        ("index.docker.io", "docker.io"),
        ("registry-1.docker.io", "docker.io"),
    ],
)
def test_registry_names_have_one_spelling(text: str, name: str) -> None:
    assert parse_registry(text) == name


@pytest.mark.parametrize(
    "text",
    [
        *("", "https://ghcr.io", "ghcr.io/owner", "user@ghcr.io", "a b", "a.test\n"),
        *("ghcr.io:0", "ghcr.io:65536", "ghcr.io:٣"),
        *("-a.test", "a..test", "a_b.test", "exämple.test", "xn--a.test"),
        *("a" * 64 + ".test", ".".join(["abcdefg"] * 32)),
        *("256.0.0.1", "1.2.3", "[::1", "[fe80::1%eth0]", "[:::]"),
    ],
)
def test_an_invalid_registry_name_is_refused(text: str) -> None:
    for attempt in (lambda: parse_registry(text), lambda: route("/v2/a/manifests/v1", ns=text)):
        with pytest.raises(BadName, match="registry name") as caught:
            attempt()
        assert (caught.value.code, caught.value.status) == ("NAME_INVALID", 400)


@given(REGISTRIES)
def test_a_registry_name_is_its_own_canonical_form(name: str) -> None:
    assert parse_registry(parse_registry(name)) == parse_registry(name.upper())


@given(st.text() | st.from_regex(r"[\[\]a-z0-9:./@%-]*", fullmatch=True))
def test_no_path_user_or_query_can_hide_in_a_registry_name(text: str) -> None:
    with suppress(BadName):
        url = URL(f"https://{parse_registry(text)}/v2/")
        assert (url.raw_path, url.user, url.query_string) == ("/v2/", None, "")


@given(st.text())
def test_no_repository_name_or_reference_can_leave_its_place_in_a_path(text: str) -> None:
    for parse in (parse_repository_name, parse_reference):
        with suppress(BadName, BadDigest):
            assert parse(text) == text
            assert re.fullmatch(r"[A-Za-z0-9._:/-]+", text)
            assert ".." not in text.split("/")


@pytest.mark.parametrize(
    "name", ["Upper", "a//b", "/a", "a/", "a..b", "a___b", "-a", "a-", "a b", "", "é", "a" * 256]
)
def test_an_invalid_repository_name_is_refused(name: str) -> None:
    with pytest.raises(BadName, match="repository name"):
        parse_repository_name(name)


@pytest.mark.parametrize("name", ["a", "library/nginx", "a__b/c-d/e.f", "a---b", "a" * 255])
def test_repository_names_of_the_grammar_pass(name: str) -> None:
    assert parse_repository_name(name) == name


def test_a_malformed_tag_is_a_404() -> None:
    """The conformance suite asks for 404 on ``.INVALID_MANIFEST_NAME``."""
    for text in (".INVALID_MANIFEST_NAME", "", "a" * 129, "-a", "a/b"):
        with pytest.raises(BadName) as caught:
            parse_reference(text)
        assert (caught.value.code, caught.value.status) == ("MANIFEST_UNKNOWN", 404)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/v2/", OtherRoute("ping", "docker.io", "/v2/")),
        ("/v2", OtherRoute("ping", "docker.io", "/v2/")),
        ("/v2/_catalog", OtherRoute("catalog", "docker.io", "/v2/_catalog")),
        ("/v2/ghcr.io/_catalog", OtherRoute("catalog", "ghcr.io", "/v2/_catalog")),
        ("/v2/a/b/manifests/v1.0_A-b", names.ImageReference(HUB, Tag("v1.0_A-b"))),
        (f"/v2/a/b/manifests/{DIGEST}", names.ImageReference(HUB, DIGEST)),
        (f"/v2/a/b/blobs/{DIGEST}", BlobRef(HUB, DIGEST)),
        ("/v2/a/b/tags/list?n=3", OtherRoute("tags", "docker.io", "/v2/a/b/tags/list", HUB)),
        ("/v2/a/b/blobs/uploads", OtherRoute("upload", "docker.io", "/v2/a/b/blobs/uploads/", HUB)),
    ],
)
def test_each_endpoint_has_its_route(path: str, expected: Route) -> None:
    assert route(path) == expected
    if expected.kind == "upload":
        assert route(path, method="POST") == route(path, method="PATCH") == expected
    if isinstance(expected, names.ImageReference):
        assert expected.is_digest == path.endswith(DIGEST)


@given(REGISTRIES.map(parse_registry), NAMES, TAGS, SESSIONS)
def test_a_route_survives_its_path(registry: str, name: str, tag: str, session: str) -> None:
    """containerd names the registry in ``?ns=``, podman in the first element of the path."""
    assert route("/v2/", ns=registry).registry == registry
    for kind, rest in {
        "catalog": "_catalog",
        "manifest": f"{name}/manifests/{tag}",
        "blob": f"{name}/blobs/{DIGEST}",
        "tags": f"{name}/tags/list",
        "referrers": f"{name}/referrers/{DIGEST}",
        "upload": f"{name}/blobs/uploads/{session}",
    }.items():
        found = route(f"/v2/{rest}", ns=registry)
        assert (found.kind, found.registry, found.path) == (kind, registry, f"/v2/{rest}")
        if "." in registry or ":" in registry:
            assert route(f"/v2/{registry}/{rest}") == found


@pytest.mark.parametrize("kind", ["blobs", "manifests", "referrers"])
@pytest.mark.parametrize("digest", ["sha512:" + "0" * 128, "blake3:ab", "sha512+b64u:A-b_="])
def test_other_algorithms_have_a_route_of_their_own(kind: str, digest: str) -> None:
    """Content that cannot be verified is not cached."""
    path = f"/v2/a/b/{kind}/{digest}"
    assert route(path) == OtherRoute("otherdigest", "docker.io", path, HUB)
    with pytest.raises(BadDigest):
        route(f"/v2/a/b/{kind}/{digest.upper()}:")


@pytest.mark.parametrize(
    ("name", "ns", "repository"),
    [
        ("ghcr.io/app", "quay.io", ("quay.io", "ghcr.io/app")),
        ("ghcr.io/app", "", ("ghcr.io", "app")),
        ("localhost/app", "", ("localhost", "app")),
        ("registry:5000/app", "", ("registry:5000", "app")),
        ("[::1]:5000/app", "", ("[::1]:5000", "app")),
        ("r.example__5000/team/app", "", ("r.example:5000", "team/app")),
        ("localhost__5000/app", "", ("localhost:5000", "app")),
        ("127.0.0.1__5000/app", "", ("127.0.0.1:5000", "app")),
        ("team__5000/app", "", ("docker.io", "team__5000/app")),
        ("my.app", "", ("docker.io", "library/my.app")),
        ("docker.io/nginx", "", ("docker.io", "library/nginx")),
        ("nginx", "docker.io", ("docker.io", "library/nginx")),
        ("nginx", "index.docker.io", ("docker.io", "library/nginx")),
        ("nginx", "registry-1.docker.io", ("docker.io", "library/nginx")),
        ("nginx", "ghcr.io", ("ghcr.io", "nginx")),
    ],
)
def test_the_registry_is_ns_or_a_host_before_the_name_or_the_default(
    name: str, ns: str, repository: tuple[str, str]
) -> None:
    """podman refuses a mirror whose path holds a colon, so ``__`` may stand for it."""
    found = route(f"/v2/{name}/manifests/v1", **({"ns": ns} if ns else {}))
    assert found == names.ImageReference(Repository(*repository), Tag("v1"))


AMBIGUOUS = ("a/../b/", "./a/", "/a/", "a//", "a%2Fb/", "A/", "a\\b/", "", "a/" * 1500, "é/")


@pytest.mark.parametrize(
    ("path", "status"),
    [
        *((f"/v2/{name}manifests/v1", 400) for name in (*AMBIGUOUS, "a/blobs/uploads/a!b?")),
        ("/v2/a/manifests/%2e%2e", 400),
        *((path, 404) for path in ("/", "/v1/", "/v20", "/v2/a/b", "/v2/a/tags/", "/v2/a/tags/x")),
    ],
)
def test_an_ambiguous_path_is_a_400_and_an_unknown_one_a_404(path: str, status: int) -> None:
    with pytest.raises(BadName) as caught:
        route(path)
    assert caught.value.status == status


@pytest.mark.parametrize("rest", ["blobs/sha256:1", "referrers/x", "manifests/sha256:G"])
def test_a_malformed_digest_is_its_own_error(rest: str) -> None:
    with pytest.raises(BadDigest):
        route(f"/v2/a/{rest}")


@pytest.mark.parametrize("method", ["POST", "OPTIONS", "get", ""])
def test_a_method_that_an_endpoint_lacks_is_405(method: str) -> None:
    with pytest.raises(BadName) as caught:
        route(f"/v2/a/blobs/{DIGEST}", method=method)
    assert (caught.value.status, caught.value.code) == (405, "UNSUPPORTED")


@given(
    st.text(),
    st.text() | st.text("/v2._:%blosmanifet@-A0", max_size=60).map("/v2/{}".format),
    st.dictionaries(st.just("ns"), st.text()),
)
def test_any_request_is_a_route_or_a_4xx(method: str, path: str, query: dict[str, str]) -> None:
    try:
        route(path, method=method, **query)
    except (BadName, BadDigest) as error:
        status, _, body = oci_error(error)
        assert 400 <= status < 500
        assert json.loads(body)["errors"][0]["message"]


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (BadName("x"), 400, "NAME_INVALID"),
        (BadName("x", code="MANIFEST_UNKNOWN", status=404), 404, "MANIFEST_UNKNOWN"),
        (BadDigest("x"), 400, "DIGEST_INVALID"),
        (errors.Unavailable("x"), 502, "UNAVAILABLE"),
        (errors.NoSpace("x"), 502, "UNAVAILABLE"),
        (errors.DigestMismatch("x"), 502, "DIGEST_INVALID"),
        (Denied("x", status=403, code="DENIED"), 403, "DENIED"),
        (errors.UsageError("x"), 500, "UNKNOWN"),
    ],
)
def test_each_error_has_its_status_and_code(error: EagleError, status: int, code: str) -> None:
    """Our faults are 502, so that the runtime tries its next mirror; the message is the reason."""
    answered, headers, body = oci_error(error)
    assert answered == status
    assert json.loads(body) == {"errors": [{"code": code, "message": "x", "detail": None}]}
    assert headers["Content-Type"] == "application/json"


def test_a_denial_has_the_challenge_and_retry_after_headers() -> None:
    error = Denied("x", status=401, code="UNAUTHORIZED", challenge="Basic", retry_after_s=7)
    _, headers, _ = oci_error(error)
    assert (headers["WWW-Authenticate"], headers["Retry-After"]) == ("Basic", "7")
