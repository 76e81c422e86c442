"""Decides whether a refusal that a seeder passes on is final. The whole rule is in this file.

A 401 or 404 is about the client or the content, so it is final. A 403 or 429 may be about the
seeder's address, quota or network. So the next seeder is asked, and at last the origin itself. If
that refuses this node too, seeders are believed for a while, which doubles each time.

A seeder that has failed where the origin then served another node is told so, with the next call.
It cannot find that out by itself, and its role should move (`RegistryHealth.unusable`).
"""

from __future__ import annotations

import hashlib
import secrets

from msgspec import Struct

from eagle_node.common.errors import Denied, EagleError, Unreachable
from eagle_node.common.net import Address
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict
from eagle_node.peer.protocol import MAX_REPORTED
from eagle_node.registry.credentials import NODE_CREDENTIALS, Credentials, identity_of
from eagle_node.registry.health import RECENT_S

FIRST_BELIEF_S = 10.0
"""Seeders are believed for so long after the origin has refused this node for the first time."""
MAX_BELIEF_S = 600.0
_MAX_QUESTIONS = 1024
_SAME_TIME_S = 1.0
"""An answer counts as later than a failure if it is at most so much older."""


class Question(Struct, frozen=True):
    """What an origin is asked for, and by whom."""

    registry: str
    subject: str
    """The name of a manifest, blob or file."""
    credentials: Credentials


class _Confirmed(Struct, frozen=True):
    status: int
    at: float
    belief_s: float


class Refusals:
    """What seeders and origins have refused this node lately."""

    def __init__(self, clock: Clock = monotonic) -> None:
        self._clock = clock
        self._salt = secrets.token_bytes(16)
        self._confirmed = BoundedDict[bytes, _Confirmed](_MAX_QUESTIONS)
        self._failed = BoundedDict[bytes, dict[Address, float]](_MAX_QUESTIONS)
        """When each seeder has failed at a question."""
        self._reports = BoundedDict[Address, dict[str, float]](_MAX_QUESTIONS)
        """For each seeder: when each registry has served what had failed there."""

    def is_final(self, question: Question, refusal: Denied) -> bool:
        """Whether a seeder's ``refusal`` goes to the client.

        A refusal of this node's own login does not: its credential helper may have a new password.
        """
        is_own_login = refusal.status == 401 and question.credentials == NODE_CREDENTIALS
        if not (refusal.may_concern_sender or is_own_login):
            return True
        known = self._confirmed.get(self._key(question))
        if known is None or known.status != refusal.status:
            return False
        return self._clock() < known.at + known.belief_s

    def seeder_failed(self, question: Question, seeder: Address, error: EagleError | None) -> None:
        """``seeder`` has no current answer. ``error`` is None if it has a stale one."""
        if not isinstance(error, Unreachable):
            key = self._key(question)
            self._failed[key] = {**self._failed.get(key, {}), seeder: self._clock()}

    def origin_refused(self, question: Question, refusal: Denied) -> None:
        """The origin has refused this node itself."""
        key = self._key(question)
        now = self._clock()
        self._failed.pop(key, None)
        belief_s = FIRST_BELIEF_S
        if (known := self._confirmed.get(key)) is not None and known.status == refusal.status:
            if now < known.at + known.belief_s:
                return
            belief_s = min(MAX_BELIEF_S, 2 * known.belief_s)
        self._confirmed[key] = _Confirmed(refusal.status, now, belief_s)

    def served(self, question: Question, age_s: float = 0.0) -> None:
        """The origin has served a seeder or this node, ``age_s`` ago."""
        if not (self._failed or self._confirmed):
            return
        key = self._key(question)
        served_at = self._clock() - age_s
        self._confirmed.pop(key, None)
        for seeder, failed_at in self._failed.pop(key, {}).items():
            if -_SAME_TIME_S <= served_at - failed_at < RECENT_S:
                reports = self._reports.get(seeder) or BoundedDict(MAX_REPORTED)
                reports[question.registry] = served_at
                self._reports[seeder] = reports

    def forget(self) -> None:
        """Believe no seeder's refusal until the origin has confirmed it again."""
        self._confirmed.clear()

    def take_reports(self, seeder: Address) -> tuple[str, ...]:
        """The registries that have just served others what they did not serve ``seeder``."""
        oldest = self._clock() - RECENT_S
        return tuple(name for name, at in self._reports.pop(seeder, {}).items() if at > oldest)

    def _key(self, question: Question) -> bytes:
        text = "\0".join((question.registry, question.subject, identity_of(question.credentials)))
        return hashlib.blake2b(text.encode("utf-8", "surrogateescape"), key=self._salt).digest()
