"""Who may do what through the control API, and what callers without the right are shown."""

from __future__ import annotations

import enum
import hmac
import os
import socket
import struct
from collections.abc import Callable

from aiohttp import hdrs, web
from msgspec import Struct
from msgspec.structs import replace

from eagle_node.api import schema
from eagle_node.api.routes import PUBLIC_PATHS, SUMMARY_PATHS

_PUBLIC_SUBJECTS = (
    *("address", "cluster", "cluster key", "cpu", "disk", "mirror port", "network", "node id"),
    "version",
)
"""Problems with these subjects name no image, model or file of a user. Any other one may."""
_UCRED = struct.Struct("iII")
"""Process, user and group; see unix(7)."""
_HIDDEN = "the details are not shown"
_HIDDEN_REMEDY = (
    "to see them, run eagle-node status as root; if a user runs the node, add that node's "
    "--config, or run it as that user"
)


class Access(enum.IntEnum):
    """What a caller may do. Each level includes the lower ones."""

    HEALTH = 0
    """Read `PUBLIC_PATHS`."""
    SUMMARY = 1
    """Read `SUMMARY_PATHS`, without private names."""
    FULL = 2
    """Read and change everything, also on other nodes."""

    @classmethod
    def needed_for(cls, method: str, path: str) -> Access:
        """The lowest level that allows a request. New routes need `FULL`."""
        if path in PUBLIC_PATHS:
            return cls.HEALTH
        if path in SUMMARY_PATHS and method in (hdrs.METH_GET, hdrs.METH_HEAD):
            return cls.SUMMARY
        return cls.FULL


class AccessPolicy(Struct, frozen=True, kw_only=True):
    """The rights of the callers of one listener."""

    anonymous: Access
    """The level of a caller without a token."""
    token: Callable[[], str | None] = lambda: None
    """Returns the current token of ``--api-token-file``; None if there is none."""
    own_token: str | None = None
    """The token with which the node passes on requests that it has allowed."""
    is_socket: bool = False
    """Whether the listener is a Unix socket, which no browser reaches."""

    def access_of(self, request: web.Request) -> Access:
        """The caller's level. A wrong token gives less than none, so that its owner is told."""
        if self.has_token(request):
            return Access.FULL
        if self.token() is not None and hdrs.AUTHORIZATION in request.headers:
            return Access.HEALTH
        return self.anonymous

    def is_operator(self, request: web.Request) -> bool:
        """Whether the caller has a token, or is root or the node's user at the Unix socket."""
        if self.has_token(request):
            return True
        connection = request.get_extra_info("socket")
        if not self.is_socket or connection is None:
            return False
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
        _, user, _ = _UCRED.unpack(credentials)
        return user in (0, os.geteuid())

    def has_token(self, request: web.Request) -> bool:
        """Whether the request has a valid bearer token."""
        scheme, _, text = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")
        shown = text.strip().encode(errors="replace")
        valid = filter(None, (self.token(), self.own_token))
        is_valid = any(hmac.compare_digest(shown, each.encode()) for each in valid)
        return scheme.lower() == "bearer" and is_valid


def without_names(document: Struct) -> Struct:
    """A document of `SUMMARY_PATHS` without names and digests of images and models."""
    match document:
        case schema.Status():
            return _public_status(document)
        case schema.ClusterSummary(nodes=nodes):
            return replace(document, nodes=tuple(map(_public_summary, nodes)))
        case schema.Transfers(transfers=rows):
            numbered = [replace(x, digest=f"#{n}", image="") for n, x in enumerate(rows, 1)]
            return schema.Transfers(transfers=tuple(numbered))
        case schema.History() | schema.Settings():
            return document
    raise TypeError(f"{type(document).__name__} has no form without names")


def public_problem(problem: schema.NodeProblem) -> schema.NodeProblem:
    """``problem``, or only its level and kind if its texts may hold a private name."""
    if problem.subject in _PUBLIC_SUBJECTS:
        return problem
    subject = _public_subject(problem.subject)
    text = f"{subject}: there is a problem; {_HIDDEN}"
    return replace(problem, subject=subject, text=text, remedy=_HIDDEN_REMEDY)


def _public_subject(subject: str) -> str:
    """The metrics name registries too. Other subjects may end with a private name."""
    kind = subject.partition(" ")[0]
    return subject if kind == "registry" or subject == "content store" else kind


def _public_status(status: schema.Status) -> schema.Status:
    """Fields are listed, so that a new one is private until it is added here."""
    unavailable = tuple(replace(x, reason=_HIDDEN) for x in status.registries.unavailable)
    return schema.Status(
        node=status.node,
        cluster=status.cluster,
        traffic=status.traffic,
        cache=status.cache,
        registries=replace(status.registries, unavailable=unavailable),
        totals=status.totals,
        problems=tuple(map(public_problem, status.problems)),
        restricted=True,
    )


def _public_summary(node: schema.NodeSummary) -> schema.NodeSummary:
    if not node.problem or node.subject in _PUBLIC_SUBJECTS:
        return node
    subject = _public_subject(node.subject)
    return replace(node, subject=subject, problem=f"{subject}: {_HIDDEN}")
