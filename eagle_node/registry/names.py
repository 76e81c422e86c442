"""Names of registries, repositories, blobs and tags; request routes; errors as OCI JSON.

See the OCI distribution-spec, "Pulling", "Endpoints" and "Error codes". No I/O.
"""

from __future__ import annotations

import hashlib
import ipaddress
import json
import re
import unicodedata
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import ClassVar, Literal, NewType
from urllib.parse import parse_qsl, unquote

from msgspec import Struct
from yarl import URL

from eagle_node.common.dial import NamedBy, RefusedAddress
from eagle_node.common.errors import (
    BadDigest,
    Denied,
    DigestMismatch,
    DiskFailure,
    EagleError,
    Unavailable,
    Unverifiable,
)
from eagle_node.common.net import is_authority
from eagle_node.common.text import is_secret_parameter
from eagle_node.common.values import (
    Digest,
    is_of_other_algorithm,
    looks_like_digest,
    parse_digest,
)

Tag = NewType("Tag", str)
Reference = Tag | Digest
"""What follows ``/manifests/``; only a digest holds a colon."""
DOCKER_HUB = "docker.io"
_ALIASES = {"index.docker.io": DOCKER_HUB, "registry-1.docker.io": DOCKER_HUB}
_MAX_HOST = 253
"""Characters of a DNS name (RFC 1035 2.3.4, without the root)."""
_MAX_NAME = 255
"""Characters of a repository name (OCI distribution-spec, the clients' limit)."""
_HOST_PORT = re.compile(r"(\[[0-9a-f:.]+\]|[a-z0-9.-]+)(?::([0-9]{1,5}))?\Z")
_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\Z")
_COMPONENT = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_NAME = re.compile(rf"{_COMPONENT}(?:/{_COMPONENT})*\Z")
_TAG = re.compile(r"[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}\Z")
REFERRERS_TAG = re.compile(r"sha256-([0-9a-f]{64})(?:\.\w+)?")
"""The referrers tag schema (OCI distribution-spec), and cosign's ``.sig``, ``.att``, ``.sbom``."""


def is_attachment(name: str) -> bool:
    """Whether ``repository:tag`` has a `REFERRERS_TAG`, and so belongs to another image."""
    return REFERRERS_TAG.fullmatch(name.rpartition(":")[2]) is not None


class BadName(EagleError):
    """A request has an invalid name or path.

    ``code`` is the OCI error code and ``status`` the HTTP status to answer with.
    """

    def __init__(self, message: str, *, code: str = "NAME_INVALID", status: int = 400) -> None:
        super().__init__(message)
        self.code = code
        self.status = status


@dataclass(frozen=True, slots=True)
class Repository:
    """A repository of one registry. Both names are validated and normalized."""

    registry: str
    name: str
    named_by: NamedBy = field(default=NamedBy.ANOTHER_HOST, compare=False, repr=False)
    """Where the requesting client runs. It limits the addresses of unconfigured registries."""

    @property
    def permission_key(self) -> tuple[str, ...]:
        """What a permission for this repository is stored under; ``named_by`` has no part in it."""
        return self.registry, self.name

    @property
    def attributes(self) -> Mapping[str, str]:
        """The span attributes that name this repository."""
        return {"oci.registry": self.registry, "oci.repository": self.name}

    def __str__(self) -> str:
        return f"{self.registry}/{self.name}"


@dataclass(frozen=True, slots=True)
class BlobRef:
    """A blob in a repository. Permissions depend on the repository."""

    repository: Repository
    digest: Digest
    url_path: str = ""
    """Path and query of a file URL; empty for the standard blob path."""
    owner_key: str = field(default="", compare=False)
    """The key that chooses its seeder; empty for the digest."""
    is_manifest: bool = False
    """Whether it is asked for as a manifest: registries do not serve these as blobs."""
    hub_etag: str = field(default="", compare=False)
    """The hash of a hub's file in the list of its commit; empty if that is not at hand."""
    kind: ClassVar[str] = "blob"

    @property
    def registry(self) -> str:
        """The ``host[:port]`` of the blob's repository."""
        return self.repository.registry

    @property
    def path(self) -> str:
        """Its path at its registry."""
        return self.url_path or f"/v2/{self.repository.name}/blobs/{self.digest}"

    @property
    def permission_key(self) -> tuple[str, ...]:
        """What a permission applies to: repository, digest and, for a file, the URL.

        A URL's query may be signed, so this is stored only as a salted hash.
        """
        what = f"manifests/{self.digest}" if self.is_manifest else self.digest
        named = (self.repository.registry, self.repository.name, what)
        return (*named, self.url_path) if self.url_path else named

    @property
    def attributes(self) -> Mapping[str, str]:
        """The span attributes that name this blob and its repository."""
        return {**self.repository.attributes, "oci.digest": self.digest}

    def __str__(self) -> str:
        return f"{self.repository}@{self.digest}"


class ImageReference(Struct, frozen=True):
    """A manifest, by tag or digest."""

    repository: Repository
    reference: Reference
    kind: ClassVar[str] = "manifest"

    @property
    def is_digest(self) -> bool:
        """Whether the reference is meant as a digest, of any algorithm, and not as a tag."""
        return looks_like_digest(self.reference)

    @property
    def registry(self) -> str:
        """The ``host[:port]`` of the image's repository."""
        return self.repository.registry

    @property
    def path(self) -> str:
        """Its path at its registry."""
        return f"/v2/{self.repository.name}/manifests/{self.reference}"

    def __str__(self) -> str:
        return f"{self.repository}{'@' if self.is_digest else ':'}{self.reference}"


def file_name(server: str, url_path: str) -> str:
    """A file's identifier: server, path, and a hash of the query parameters that are not secret.

    Two signed URLs of one file have the same name.
    """
    path, _, query = url_path.partition("?")
    parameters = parse_qsl(query, keep_blank_values=True)
    public = "&".join(f"{key}={value}" for key, value in parameters if not is_secret_parameter(key))
    return f"{server}{path}?{_sha256(public)[:16]}" if public else server + path


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()


@lru_cache(maxsize=256)
def parse_registry(text: str) -> str:
    """The registry that ``host[:port]`` names, in lower case, Docker Hub's aliases resolved.

    The host is a DNS name, ``localhost``, an IPv4 address or an IPv6 address in brackets; a scheme,
    a path, user information or a zone id make it `BadName`.
    """
    match = _HOST_PORT.match(text.lower() if text.isascii() else text)
    if match is None:
        raise BadName(f"{text[:80]!r} is not a registry name; expected host or host:port")
    host, port = match.groups()
    if port is not None and not 0 < int(port) <= 65535:
        raise BadName(f"registry name {text[:80]!r} has a port out of range")
    try:
        host = _canonical_host(host)
    except ValueError:
        reason = f"{host[:80]!r} is not a host"
        raise BadName(f"{text[:80]!r} is not a registry name: {reason}") from None
    name = host if port is None else f"{host}:{int(port)}"
    return _ALIASES.get(name, name)


def authority_of(url: URL) -> str:
    """``host[:port]`` of a URL, without user and default port; empty if it has no host."""
    return url.host_port_subcomponent or ""


def parse_repository_name(text: str) -> str:
    """``text`` if it is a repository's name within its registry; `BadName` otherwise."""
    if len(text) > _MAX_NAME:
        raise BadName(f"repository name {text[:40]!r}… is longer than {_MAX_NAME} characters")
    if not _NAME.match(text):
        raise BadName(
            f"{text!r} is not a repository name; it is made of lower-case letters, digits and "
            "single separators, in parts joined by /"
        )
    return text


def parse_reference(text: str) -> Reference:
    """Parse a tag or digest. Raises `BadName` or `BadDigest` for a malformed one.

    A malformed tag is a 404, as the OCI conformance suite requires.
    """
    if looks_like_digest(text):
        return parse_digest(text)
    if not _TAG.match(text):
        raise BadName(
            f"{text[:140]!r} is not a tag; it is made of at most 128 letters, digits, _ . and -",
            code="MANIFEST_UNKNOWN",
            status=404,
        )
    return Tag(text)


def _canonical_host(host: str) -> str:
    """Raises `ValueError` unless ``host`` is a DNS name or an IP address."""
    if host.startswith("["):
        return f"[{ipaddress.IPv6Address(host[1:-1])}]"
    labels = host.split(".")
    if len(host) > _MAX_HOST or not all(map(_LABEL.match, labels)) or not is_authority(host):
        raise ValueError
    return str(ipaddress.IPv4Address(host)) if labels[-1].isdecimal() else host


MAX_PATH = 2048
"""Characters of a request path: enough for a name of 255, a digest and an upload session."""
_PORT_IN_PATH = re.compile(r"(localhost|[^_.]*\.[^_]*)__([0-9]{1,5})\Z")
"""``host__port``: no element of an image's name holds a colon, and no host a ``_``."""
READ_METHODS = frozenset({"GET", "HEAD"})
_DOT_SEGMENT = re.compile(r"(?:\A|[/\\])\s*+\.\.?\s*+(?:[/\\;?#\0]|\Z)")
"""Servers also take a backslash for a slash, and drop white space, parameters and what follows a
null byte."""
_MAX_DECODINGS = 4
"""Each proxy before a server may decode a path once."""


def check_path(raw_path: str) -> None:
    """Raise `BadName` if a server could find ``.`` or ``..`` in a path, which may have a query.

    Such a path may leave the prefix that is put before it (RFC 3986 section 5.2.4).
    """
    path = raw_path.partition("?")[0]
    for _ in range(_MAX_DECODINGS):
        path = unquote(path.replace("%u00", "%").replace("%U00", "%"))
    if unquote(path) != path or _DOT_SEGMENT.search(unicodedata.normalize("NFKC", path)):
        raise BadName(f"path {raw_path.partition('?')[0][:200]!r} holds a relative element")


_OtherKind = Literal["ping", "catalog", "tags", "referrers", "upload", "otherdigest"]


class OtherRoute(Struct, frozen=True):
    """An endpoint of something else than a manifest or a blob.

    ``otherdigest`` is content whose digest is not sha256, which the node cannot verify.
    """

    kind: _OtherKind
    registry: str
    path: str
    repository: Repository | None = None


Route = ImageReference | BlobRef | OtherRoute
_WRITE_METHODS = {
    "manifest": ("PUT", "DELETE"),
    "blob": ("DELETE",),
    "upload": ("POST", "PUT", "PATCH", "DELETE"),
    "otherdigest": ("PUT", "DELETE"),
}


def parse_route(
    method: str,
    raw_path: str,
    query: Mapping[str, str],
    *,
    default_registry: str,
    named_by: NamedBy = NamedBy.ANOTHER_HOST,
) -> Route:
    """The route of a request whose path, still percent-encoded, is ``raw_path``.

    The registry is ``?ns=`` (containerd), or else the first path element if it is a host and a name
    follows (podman), or else ``default_registry``. A host contains ``.`` or ``:``, or is
    ``localhost``; ``host__port`` means ``host:port``. Docker Hub's one-element names get
    ``library/``.

    Raises `BadName` or `BadDigest`. Percent-encoding is refused, because no valid name needs it.
    ``named_by`` is where the client runs.
    """
    path = raw_path.partition("?")[0]
    elements = _elements(path)
    named = parse_registry(query["ns"]) if "ns" in query else None
    route = _route(elements, named, default_registry, named_by)
    if method not in READ_METHODS and method not in _WRITE_METHODS.get(route.kind, ()):
        raise BadName(f"{method[:20]} is not a method of {path}", code="UNSUPPORTED", status=405)
    return route


def repository_of(registry: str, name: str) -> str:
    """A repository's name without ``registry``, which clients of a mirror put before it."""
    first, _, rest = name.partition("/")
    host = _host(first)
    return rest if rest and host is not None and host.lower() == registry else name


def _elements(path: str) -> list[str]:
    """What follows ``/v2/``; a trailing slash leaves an empty last element."""
    if len(path) > MAX_PATH:
        raise BadName(f"path is longer than {MAX_PATH} characters")
    if "%" in path or not path.isascii() or not path.isprintable():
        raise BadName(f"path {path[:200]!r} holds characters that no registry name has")
    if path in ("/v2", "/v2/"):
        return []
    if not path.startswith("/v2/"):
        raise _unknown(path)
    elements = path[4:].split("/")
    if "" in elements[:-1] or ".." in elements or "." in elements:
        raise BadName(f"path {path!r} holds an empty or a relative element")
    return elements


def _route(elements: list[str], named: str | None, default: str, named_by: NamedBy) -> Route:
    def repository(name: list[str]) -> Repository:
        registry = named or default
        if named is None and len(name) > 1 and (host := _host(name[0])) is not None:
            registry = parse_registry(host)
            name = name[1:]
        if registry == DOCKER_HUB and len(name) == 1:
            name = ["library", *name]
        return Repository(registry, parse_repository_name("/".join(name)), named_by)

    def other(kind: _OtherKind, name: list[str], rest: str) -> OtherRoute:
        found = repository(name)
        return OtherRoute(kind, found.registry, f"/v2/{found.name}/{rest}", found)

    match elements:
        case []:
            return OtherRoute("ping", named or default, "/v2/")
        case ["_catalog"]:
            return OtherRoute("catalog", named or default, "/v2/_catalog")
        case [first, "_catalog"] if named is None and (host := _host(first)) is not None:
            return OtherRoute("catalog", parse_registry(host), "/v2/_catalog")
        case [*name, ("manifests" | "blobs" | "referrers") as kind, digest] if (
            is_of_other_algorithm(digest)
        ):
            return other("otherdigest", name, f"{kind}/{digest}")
        case [*name, "manifests", reference]:
            return ImageReference(repository(name), parse_reference(reference))
        case [*name, "blobs", "uploads", session]:
            return other("upload", name, f"blobs/uploads/{_session(session)}")
        case [*name, "blobs", "uploads"]:
            return other("upload", name, "blobs/uploads/")
        case [*name, "blobs", digest]:
            return BlobRef(repository(name), parse_digest(digest))
        case [*name, "tags", "list"]:
            return other("tags", name, "tags/list")
        case [*name, "referrers", digest]:
            return other("referrers", name, f"referrers/{parse_digest(digest)}")
    raise _unknown("/v2/" + "/".join(elements))


def _host(element: str) -> str | None:
    """The registry that a path's first element names, None: it is part of a repository's name."""
    if match := _PORT_IN_PATH.match(element):
        return f"{match[1]}:{match[2]}"
    return element if "." in element or ":" in element or element == "localhost" else None


def _session(text: str) -> str:
    if not all(c.isalnum() or c in "-._~=+@:" for c in text):
        raise BadName(f"{text[:80]!r} is not an upload session", code="BLOB_UPLOAD_UNKNOWN")
    return text


def _unknown(path: str) -> BadName:
    return BadName(f"{path[:200]!r} is not a registry endpoint", code="NAME_UNKNOWN", status=404)


def oci_error(error: EagleError) -> tuple[int, dict[str, str], bytes]:
    """Status, headers and JSON body that tell a client about ``error``.

    Node and network failures are 502, which makes every runtime try its next mirror at once.
    containerd would retry a 408 or 429 on the same mirror, so a 429 comes only from the registry.
    """
    status, code = _status_and_code(error)
    headers = {
        "Content-Type": "application/json",
        "Docker-Distribution-Api-Version": "registry/2.0",
    }
    if isinstance(error, Denied) and error.challenge:
        headers["WWW-Authenticate"] = error.challenge
    if isinstance(error, Denied) and error.retry_after_s is not None:
        headers["Retry-After"] = str(error.retry_after_s)
    body = {"errors": [{"code": code, "message": str(error), "detail": None}]}
    return status, headers, json.dumps(body).encode()


def _status_and_code(error: EagleError) -> tuple[int, str]:
    match error:
        case Denied() | BadName():
            return error.status, error.code
        case BadDigest():
            return 400, "DIGEST_INVALID"
        case DigestMismatch():
            return 502, "DIGEST_INVALID"
        case RefusedAddress():
            return 403, "DENIED"
        case Unavailable() | DiskFailure() | Unverifiable():
            return 502, "UNAVAILABLE"
    return 500, "UNKNOWN"
