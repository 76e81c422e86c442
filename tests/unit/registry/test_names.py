"""The grammar of names, case by case."""

from __future__ import annotations

import json

import pytest
from yarl import URL

from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    EagleError,
    NoSpace,
    Unavailable,
    UsageError,
)
from eagle_node.common.values import digest_of
from eagle_node.registry.names import (
    BadName,
    BlobRef,
    BlobRoute,
    CatalogRoute,
    ManifestRoute,
    OtherDigestRoute,
    PingRoute,
    ReferrersRoute,
    Repository,
    Route,
    Tag,
    TagsRoute,
    UploadRoute,
    authority_of,
    oci_error,
    parse_reference,
    parse_registry,
    parse_repository_name,
    parse_route,
)


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("ghcr.io", "ghcr.io"),
        ("GHCR.io:0443", "ghcr.io:443"),
        ("localhost:5000", "localhost:5000"),
        ("registry", "registry"),
        ("10.0.0.1:5000", "10.0.0.1:5000"),
        ("[2001:DB8::0:1]:5000", "[2001:db8::1]:5000"),
        ("index.docker.io", "docker.io"),
        ("registry-1.docker.io", "docker.io"),
    ],
)
def test_registry_names_have_one_spelling(text: str, name: str) -> None:
    """Case, leading zeros, IPv6 forms and Docker Hub's aliases fold into one name."""
    assert parse_registry(text) == name


@pytest.mark.parametrize(
    "text",
    [
        "",
        "https://ghcr.io",
        "ghcr.io/owner",
        "user@ghcr.io",
        "ghcr.io:0",
        "ghcr.io:65536",
        "ghcr.io:٣",
        "-a.test",
        "a..test",
        "a_b.test",
        "a" * 64 + ".test",
        ".".join(["abcdefg"] * 32),
        "256.0.0.1",
        "1.2.3",
        "[::1",
        "[fe80::1%eth0]",
        "[:::]",
        "a.test\n",
        "exämple.test",
    ],
)
def test_an_invalid_registry_name_is_refused(text: str) -> None:
    """Schemes, paths, users, zones and malformed hosts are refused, and the text says which."""
    with pytest.raises(BadName, match=r"registry name") as caught:
        parse_registry(text)
    assert (caught.value.code, caught.value.status) == ("NAME_INVALID", 400)


@pytest.mark.parametrize(
    "name", ["Upper", "a//b", "/a", "a/", "a..b", "a___b", "-a", "a-", "a b", "", "é", "a" * 256]
)
def test_malformed_repository_names_are_named(name: str) -> None:
    """The distribution-spec's grammar decides, up to 255 characters."""
    with pytest.raises(BadName, match="repository name"):
        parse_repository_name(name)


@pytest.mark.parametrize("name", ["a", "library/nginx", "a__b/c-d/e.f", "a---b", "a" * 255])
def test_repository_names_of_the_grammar_pass(name: str) -> None:
    """Separators are one dot, one or two underscores, or any number of dashes."""
    assert parse_repository_name(name) == name


def test_a_malformed_tag_is_a_404() -> None:
    """The conformance suite asks for 404 on ``.INVALID_MANIFEST_NAME``."""
    for text in (".INVALID_MANIFEST_NAME", "", "a" * 129, "-a", "a/b"):
        with pytest.raises(BadName) as caught:
            parse_reference(text)
        assert (caught.value.code, caught.value.status) == ("MANIFEST_UNKNOWN", 404)


def test_a_reference_with_a_colon_is_meant_as_a_digest() -> None:
    """Tags hold no colon, so a malformed digest is not looked up as a tag."""
    with pytest.raises(BadDigest):
        parse_reference("sha256:xyz")
    assert parse_reference(digest_of(b"a")) == digest_of(b"a")
    assert parse_reference("v1.0_A-b") == "v1.0_A-b"


def test_names_read_like_references() -> None:
    """Messages show repositories and blobs as users write them."""
    blob = BlobRef(Repository("ghcr.io", "owner/app"), digest_of(b"a"))
    assert str(blob) == f"ghcr.io/owner/app@{digest_of(b'a')}"
    assert blob.path == f"/v2/owner/app/blobs/{digest_of(b'a')}"


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("https://r.example/v2/", "r.example"),
        ("https://r.example:443/v2/", "r.example"),
        ("https://r.example:80/", "r.example:80"),
        ("http://r.example", "r.example"),
        ("http://127.0.0.1:5000/", "127.0.0.1:5000"),
        ("https://[2001:db8::1]/", "[2001:db8::1]"),
        ("https://[2001:db8::1]:5000/", "[2001:db8::1]:5000"),
    ],
)
def test_a_registry_name_omits_the_default_port(url: str, name: str) -> None:
    assert authority_of(URL(url)) == name


DIGEST = digest_of(b"")


def route(path: str, *, method: str = "GET", **query: str) -> Route:
    """The route of a request to a node whose default registry is Docker Hub."""
    return parse_route(method, path, query, default_registry="docker.io")


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/v2/", PingRoute("docker.io")),
        ("/v2", PingRoute("docker.io")),
        ("/v2/_catalog", CatalogRoute("docker.io")),
        ("/v2/ghcr.io/_catalog", CatalogRoute("ghcr.io")),
        (
            "/v2/owner/app/manifests/v1",
            ManifestRoute(Repository("docker.io", "owner/app"), Tag("v1")),
        ),
        (f"/v2/a/b/blobs/{DIGEST}", BlobRoute(BlobRef(Repository("docker.io", "a/b"), DIGEST))),
        ("/v2/a/b/tags/list?n=3", TagsRoute(Repository("docker.io", "a/b"))),
        (f"/v2/a/b/referrers/{DIGEST}", ReferrersRoute(Repository("docker.io", "a/b"), DIGEST)),
    ],
)
def test_each_endpoint_has_its_route(path: str, expected: Route) -> None:
    """The distribution-spec's endpoints, with and without trailing parts."""
    assert route(path) == expected


@pytest.mark.parametrize("kind", ["blobs", "manifests", "referrers"])
@pytest.mark.parametrize("digest", ["sha512:" + "0" * 128, "blake3:ab", "sha512+b64u:A-b_="])
def test_other_algorithms_have_a_route_of_their_own(kind: str, digest: str) -> None:
    """Content that cannot be verified is not cached."""
    expected = OtherDigestRoute(Repository("ghcr.io", "a/b"), kind, digest)
    found = route(f"/v2/a/b/{kind}/{digest}", ns="ghcr.io")
    assert (found, found.path) == (expected, f"/v2/a/b/{kind}/{digest}")
    with pytest.raises(BadDigest):
        route(f"/v2/a/b/{kind}/{digest.upper()}:")


def test_uploads_have_a_route_with_and_without_session() -> None:
    """A push through a mirror is passed on, so its session must survive."""
    repository = Repository("docker.io", "a/b")
    assert route("/v2/a/b/blobs/uploads/", method="POST") == UploadRoute(repository)
    assert route("/v2/a/b/blobs/uploads", method="POST") == UploadRoute(repository)
    session = route("/v2/a/b/blobs/uploads/1f-x_=", method="PATCH")
    assert session == UploadRoute(repository, "1f-x_=")
    assert session.path == "/v2/a/b/blobs/uploads/1f-x_="


def test_ns_wins_over_the_path() -> None:
    """With containerd's ``ns``, the first element is part of the name, whatever it looks like."""
    assert route("/v2/ghcr.io/app/manifests/v1", ns="quay.io") == ManifestRoute(
        Repository("quay.io", "ghcr.io/app"), Tag("v1")
    )


@pytest.mark.parametrize("host", ["ghcr.io", "localhost", "registry:5000", "[::1]:5000"])
def test_a_host_in_front_of_the_name_is_the_registry(host: str) -> None:
    """podman's mirrors have no ``ns``; a dot, a colon or ``localhost`` marks a host."""
    assert route(f"/v2/{host}/app/manifests/v1") == ManifestRoute(
        Repository(host, "app"), Tag("v1")
    )


@pytest.mark.parametrize("host", ["r.example", "localhost", "127.0.0.1"])
def test_two_underscores_before_a_port_are_a_colon(host: str) -> None:
    """podman refuses a mirror whose path holds a colon."""
    assert route(f"/v2/{host}__5000/team/app/manifests/v1") == ManifestRoute(
        Repository(f"{host}:5000", "team/app"), Tag("v1")
    )


def test_two_underscores_in_a_name_are_a_name() -> None:
    """Without a host before them they belong to the repository."""
    assert route("/v2/team__5000/app/manifests/v1") == ManifestRoute(
        Repository("docker.io", "team__5000/app"), Tag("v1")
    )


def test_a_host_alone_is_a_name() -> None:
    """Something must follow the registry, or else it is the repository."""
    assert route("/v2/my.app/manifests/v1") == ManifestRoute(
        Repository("docker.io", "library/my.app"), Tag("v1")
    )


def test_docker_hubs_official_images_are_in_library() -> None:
    """One-element names get their ``library/``, on Docker Hub only, under each of its names."""
    for ns in ("docker.io", "index.docker.io", "registry-1.docker.io"):
        found = route("/v2/nginx/manifests/1", ns=ns)
        assert found.path == "/v2/library/nginx/manifests/1"
    assert route("/v2/docker.io/nginx/manifests/1").path == "/v2/library/nginx/manifests/1"
    assert route("/v2/nginx/manifests/1", ns="ghcr.io").path == "/v2/nginx/manifests/1"


@pytest.mark.parametrize(
    "path",
    [
        "/v2/a/../b/manifests/v1",
        "/v2/./a/manifests/v1",
        "/v2//a/manifests/v1",
        "/v2/a//manifests/v1",
        "/v2/a%2Fb/manifests/v1",
        "/v2/a/manifests/%2e%2e",
        "/v2/A/manifests/v1",
        "/v2/a\\b/manifests/v1",
        "/v2/manifests/v1",
        "/v2/" + "a/" * 1500 + "manifests/v1",
        "/v2/é/manifests/v1",
    ],
)
def test_ambiguous_paths_are_refused(path: str) -> None:
    """Encoding, relative and empty elements, and excess length are 400."""
    with pytest.raises(BadName) as caught:
        route(path)
    assert caught.value.status == 400


@pytest.mark.parametrize("path", ["/", "/v1/", "/v20", "/v2/a/b", "/v2/a/tags/", "/v2/a/tags/x"])
def test_an_unknown_endpoint_is_a_404(path: str) -> None:
    with pytest.raises(BadName) as caught:
        route(path)
    assert caught.value.status == 404


@pytest.mark.parametrize("ns", ["", "https://ghcr.io", "a b", "ghcr.io/x", "user@host"])
def test_a_malformed_ns_is_refused(ns: str) -> None:
    """The name of the registry is never guessed."""
    with pytest.raises(BadName, match="registry name"):
        route("/v2/a/manifests/v1", ns=ns)


def test_a_malformed_digest_is_its_own_error() -> None:
    """DIGEST_INVALID, not NAME_INVALID."""
    for path in ("/v2/a/blobs/sha256:1", "/v2/a/referrers/x", "/v2/a/manifests/sha256:G"):
        with pytest.raises(BadDigest):
            route(path)


@pytest.mark.parametrize("method", ["POST", "OPTIONS", "get", ""])
def test_a_method_that_an_endpoint_lacks_is_405(method: str) -> None:
    """Blobs are read, and nothing else is done to them by accident."""
    with pytest.raises(BadName) as caught:
        route(f"/v2/a/blobs/{DIGEST}", method=method)
    assert (caught.value.status, caught.value.code) == (405, "UNSUPPORTED")


def test_a_manifest_route_knows_whether_its_content_is_pinned() -> None:
    """By digest it is immutable; by tag it has to be revalidated."""
    pinned, tagged = route(f"/v2/a/manifests/{DIGEST}"), route("/v2/a/manifests/v1")
    assert isinstance(pinned, ManifestRoute)
    assert isinstance(tagged, ManifestRoute)
    assert (pinned.is_digest, tagged.is_digest) == (True, False)


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (BadName("x"), 400, "NAME_INVALID"),
        (BadName("x", code="MANIFEST_UNKNOWN", status=404), 404, "MANIFEST_UNKNOWN"),
        (BadDigest("x"), 400, "DIGEST_INVALID"),
        (Unavailable("x"), 502, "UNAVAILABLE"),
        (NoSpace("x"), 502, "UNAVAILABLE"),
        (DigestMismatch("x"), 502, "DIGEST_INVALID"),
        (Denied("x", status=403, code="DENIED"), 403, "DENIED"),
        (UsageError("x"), 500, "UNKNOWN"),
    ],
)
def test_each_error_has_its_status_and_code(error: EagleError, status: int, code: str) -> None:
    """Our faults are 502, so that the runtime tries its next mirror; the message is the reason."""
    answered, headers, body = oci_error(error)
    assert answered == status
    assert json.loads(body) == {"errors": [{"code": code, "message": "x", "detail": None}]}
    assert headers["Content-Type"] == "application/json"


def test_a_denial_has_the_challenge_and_retry_after_headers() -> None:
    _, headers, _ = oci_error(
        Denied("x", status=401, code="UNAUTHORIZED", challenge='Basic realm="r"', retry_after="7")
    )
    assert headers["WWW-Authenticate"] == 'Basic realm="r"'
    assert headers["Retry-After"] == "7"
