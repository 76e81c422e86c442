"""Replaces the key of a running cluster, in three steps that each node takes. No I/O.

======  ==============================  ===============================================
step    a node's keys afterwards        why nothing breaks
======  ==============================  ===============================================
accept  uses the old, accepts the new   nobody uses the new key yet
use     uses the new, accepts the old   all nodes accept the new key
finish  has only the new                all nodes use the new key
======  ==============================  ===============================================

The command begins a step when all nodes have taken the one before. So it may be interrupted at any
time. ``cancel`` takes ``accept`` back; before ``accept`` it changes nothing.
"""

from __future__ import annotations

import enum
import math
from typing import Annotated

from msgspec import Meta, Struct

from eagle_node.common.errors import Finding, UsageError, warning
from eagle_node.common.net import Address
from eagle_node.security.cluster_key import KEY_BYTES, KeyRing

STEP_PATH = "/v1/keys/rotation"
NODES_PATH = "/v1/keys/nodes"
"""Routes of the peer port. Callers need the key, so the control API has none."""
EXCLUSIVE_S = 60.0
"""After a step, a node refuses other rotations for so long."""


class Step(enum.StrEnum):
    """See the table above."""

    ACCEPT = "accept"
    USE = "use"
    FINISH = "finish"
    CANCEL = "cancel"


class StepRequest(Struct, frozen=True):
    """One step towards a new key."""

    step: Step
    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]

    def __repr__(self) -> str:
        return f"StepRequest({self.step})"


class KeyHolder(Struct, frozen=True, kw_only=True):
    """A node that has the cluster key, whether it runs or not."""

    id: str
    name: str
    address: Address
    """Its peer port."""


class RotationInProgress(UsageError):
    """Another rotation is running."""


def check_single(keys: KeyRing) -> Finding | None:
    """A warning if a change of keys has not ended: further keys are accepted."""
    if not keys.others:
        return None
    text = f"key {keys.key_id()} is in use, {len(keys.others)} more accepted"
    remedy = (
        "finish the change of keys: run eagle-node remove or keys rotate again, or take the other "
        "keys out of each host's key file (keys remove)"
    )
    return warning("cluster key", text, remedy)


class Rotation:
    """One node's part. It admits one rotation at a time: two could split the cluster."""

    def __init__(self) -> None:
        self._key = b""
        self._until = -math.inf

    def is_running(self, now: float) -> bool:
        """Whether a rotation has begun and not ended."""
        return now < self._until

    def take(self, request: StepRequest, keys: KeyRing, now: float) -> KeyRing:
        """The keys after a step. Steps may be repeated.

        Raises `RotationInProgress`, or `UsageError` for a step that would cut this node off.
        """
        new = request.key
        if self.is_running(now) and new != self._key:
            wait_s = math.ceil(self._until - now)
            raise RotationInProgress(f"another rotation is running; try again in {wait_s} s")
        old = tuple(each for each in (keys.primary, *keys.others) if each != new)
        is_in_use = keys.primary == new
        match request.step:
            case Step.ACCEPT if not is_in_use:
                keys = KeyRing(primary=old[0], others=(*old[1:], new))
            case Step.USE:
                keys = KeyRing(primary=new, others=old)
            case Step.FINISH if is_in_use:
                keys = KeyRing(primary=new)
            case Step.CANCEL if not is_in_use:
                keys = KeyRing(primary=old[0], others=old[1:])
            case _:
                raise UsageError(f"the step {request.step} is out of order")
        self._key = new
        self._until = now + EXCLUSIVE_S if request.step in (Step.ACCEPT, Step.USE) else -math.inf
        return keys
