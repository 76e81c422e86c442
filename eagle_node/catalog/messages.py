"""The entries of the catalog, and the calls between members. All are JSON.

A content is named by the digest of its JSON. Nodes store and pass on these very bytes, so they keep
the fields of a newer release.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from eagle_node.common.layout import MAX_SIZE
from eagle_node.common.values import Digest

MAX_REPLICAS = 99
MAX_CONTENT = 16 << 20
"""Bytes of the JSON of a `Content`."""
MAX_ENTRIES = 32 << 20
"""Bytes of the JSON of `Entries`."""
UPLOAD_PATH = "/v1/imports"
"""The control API takes a PUT there: an `Upload` on one line, then for each blob a line with its
digest, and its bytes. Only the command of the same release sends it."""
_Digest = Annotated[Digest, Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]
_Size = Annotated[int, Meta(ge=0, le=MAX_SIZE)]
_Port = Annotated[int, Meta(ge=1, le=65535)]
_Name = Annotated[str, Meta(max_length=1024)]
_Replicas = Annotated[int, Meta(ge=0, le=MAX_REPLICAS)]


class StoredManifest(Struct, frozen=True):
    """A manifest or an index."""

    media_type: Annotated[str, Meta(pattern=r"\A[!-~]{1,255}\Z")]
    body: bytes


class Content(Struct, frozen=True, kw_only=True):
    """What a name means: an image with its signatures and referrers, or the files of a model."""

    digest: Annotated[Digest, Meta(pattern=r"\A(?:sha256:[0-9a-f]{64}|sha1:[0-9a-f]{40})\Z")]
    """That of an image's top manifest, or a model's `model_digest`."""
    blobs: dict[_Digest, _Size]
    manifests: dict[_Digest, StoredManifest] = {}
    tags: dict[str, _Digest] = {}
    """The tags under which clients look for signatures and referrers, like ``sha256-….sig``."""
    files: dict[str, _Digest] = {}
    """Those of a model, by path."""

    @property
    def size(self) -> int:
        """Bytes of all blobs."""
        return sum(self.blobs.values())

    @property
    def commit(self) -> str:
        """That of a model."""
        return self.digest.partition(":")[2]


class Entry(Struct, frozen=True, kw_only=True):
    """The latest import or removal of one name."""

    name: _Name
    version: Annotated[int, Meta(ge=0)]
    """Unix time in milliseconds, or else one more than the version that it has replaced."""
    content: _Digest | None = None
    """None: the name is removed. The entry stays, so that an older one cannot return."""
    replicas: _Replicas = 0

    @property
    def precedence(self) -> tuple[int, str, int]:
        """Of two entries of one name, the one with the greater value counts."""
        return self.version, self.content or "~", self.replicas


class Entries(Struct, frozen=True):
    """A node's whole catalog."""

    entries: tuple[Entry, ...]


class FromMember(Struct, frozen=True, kw_only=True):
    """A message whose receiver may call its sender back."""

    port: _Port
    """The sender's peer port."""
    sender: Annotated[str, Meta(max_length=64)] = ""
    """Its node id. Release 0.3.0 sends none."""


class Checksum(FromMember, frozen=True, kw_only=True):
    """It is sent and answered. A node that gets another one than its own fetches the `Entries`."""

    checksum: Annotated[str, Meta(max_length=128)]
    is_saved: bool = True
    """False while the sender's disk refuses the catalog."""


class HoldRequest(FromMember, frozen=True, kw_only=True):
    """A holder of ``content`` asks a node to be a replica. The answer is a `ReplicaState`."""

    content: _Digest


class ReplicaState(Struct, frozen=True):
    """How far a node is with the blobs of one content."""

    state: Literal["held", "copying", "failed"]
    error: Annotated[str, Meta(max_length=1024)] = ""


class Holdings(Struct, frozen=True):
    """The contents of which a node has a whole replica."""

    contents: tuple[_Digest, ...]


class SavedCatalog(Struct, frozen=True, kw_only=True):
    """The file in the data directory."""

    entries: tuple[Entry, ...]
    held: tuple[_Digest, ...]
    """The contents of which this node is a replica."""
    key_ids: tuple[str, ...]
    """The cluster's keys when it was written."""
    checksum: str
    """That of the entries. A damaged one would spread to all members as a change."""


class UploadedName(Struct, frozen=True):
    """One name of an `Upload`."""

    name: _Name
    content: Content | None
    """None: the image as this node's cache has it."""


class Upload(Struct, frozen=True, kw_only=True):
    """What ``eagle-node import`` asks for. Blobs that do not follow it must be in the cache."""

    names: tuple[UploadedName, ...]
    """An upload without names changes nothing. It tests the caller's right, and `replicas`."""
    replicas: _Replicas = 0
    """0: the default, of which a small cluster has as many as it can."""
