"""What a node believes of other nodes. The whole rule is in this file.

Without a cluster key any host of the network can join the gossip, and become a seeder, a tracker or
the leader. Such nodes are untrusted. They deliver bytes and say where bytes are; the registry
answers everything else.

Every reply of another node passes `Trust.accept`. From an untrusted node it keeps only the fields
that `from_anybody` lists. So a message or a field that is added later counts for nothing, until
somebody lists it. Every error passes `Trust.accept_error`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from eagle_node.common.errors import EagleError, Finding, Unavailable, Unreachable, warning

GET_A_KEY = "run eagle-node init on one host, and the line that it prints on the others"
_FROM_ANYBODY: dict[type, tuple[str, ...]] = {}


def from_anybody[S: type[Struct]](*fields: str) -> Callable[[S], S]:
    """Class decorator: these fields of a message are taken from untrusted nodes too.

    List a field only if a digest proves it before a client sees it, or if a lie in it costs nothing
    but time. Each other field needs a default that grants nothing.
    """

    def register(kind: S) -> S:
        _FROM_ANYBODY[kind] = fields
        return kind

    return register


class Trust(enum.Enum):
    """Why this node believes the seeders, trackers and leader that it talks to."""

    KEY = enum.auto()
    """They have proved the cluster key."""
    CONFIGURED = enum.auto()
    """There is no key and no gossip: ``--seeder`` and ``--tracker`` name them."""
    NONE = enum.auto()
    """There is no key, and gossip names them."""

    @classmethod
    def of(cls, *, has_key: bool, uses_gossip: bool) -> Trust:
        """The trust of a node with this configuration."""
        if has_key:
            return cls.KEY
        return cls.NONE if uses_gossip else cls.CONFIGURED

    @property
    def believes_nodes(self) -> bool:
        """Whether tags, permissions, refusals, jobs, settings and unverified bytes count."""
        return self is not Trust.NONE

    @property
    def knows_callers(self) -> bool:
        """Whether a node that calls is a member. Only a member may cause use of a node's login."""
        return self is Trust.KEY

    def accept[T](self, message: T) -> T:
        """As much of another node's ``message`` as counts. Raises `Unavailable` if nothing does."""
        if self.believes_nodes or message is None:
            return message
        if isinstance(message, list):
            accepted: Any = [self.accept(each) for each in message]
            return accepted  # type: ignore[no-any-return]
        if type(message) not in _FROM_ANYBODY:
            raise Unavailable("without a cluster key, this answer of another node does not count")
        return _listed_fields(message)  # type: ignore[no-any-return]

    def accept_error(self, error: EagleError) -> EagleError:
        """Another node's ``error``. That of an untrusted node says only that it does not help."""
        if self.believes_nodes or isinstance(error, Unreachable):
            return error
        return Unavailable(str(error))

    def finding(self) -> Finding | None:
        """What the lack of a key costs, in one line; None with a key."""
        if self is Trust.KEY:
            return None
        cost = "private images and jobs are not shared"
        if self is Trust.CONFIGURED:
            cost = "private images are not shared"
        return warning("cluster key", f"no cluster key: any host can join; {cost}", GET_A_KEY)


def _listed_fields(value: Any) -> Any:
    """``value`` with defaults in all fields that are not listed, at any depth."""
    if isinstance(value, tuple):
        return tuple(map(_listed_fields, value))
    if isinstance(value, Struct):
        names = _FROM_ANYBODY.get(type(value), ())
        return type(value)(**{name: _listed_fields(getattr(value, name)) for name in names})
    return value
