"""The order in which a cluster with several zones asks its seeders. It does no I/O.

Each zone has two seeders: those that are elected there, and **stand-ins** for the rest. All nodes
compute the same ones from the gossip, so a zone needs neither a lease nor a leader to have them.

    blobs       the origin's nearest zone ─▶ the own zone ─▶ the other elected seeders
    documents   a stand-in of the own zone, which asks the nearest zone ─▶ as for blobs

That stand-in is the zone's **relay**. It keeps manifests and permissions, so the zone can serve its
images when it is cut off. `nearest_zones` finds out which zone is the nearest.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from itertools import takewhile
from typing import TYPE_CHECKING, Self

from msgspec import Struct

from eagle_node.common.net import Address
from eagle_node.common.values import rendezvous
from eagle_node.common.wire import FIRST
from eagle_node.config.values import Role

if TYPE_CHECKING:
    from eagle_node.cluster.swim.messages import Member

_SEEDERS = 2
"""In each zone, unless more are elected there."""
_UNFIT = frozenset({"disk", "network", "registry"})
"""The impairments with which a stand-in gives way. A lack of CPU comes and goes with each wave."""


class ZoneSeeders(Struct, frozen=True):
    """The nodes of one zone that are asked as seeders."""

    elected: Sequence[Address]
    stand_ins: Sequence[Address]
    """They do not depend on elections, so they stay the same when the zone is cut off."""

    def order(self, key: str) -> list[Address]:
        """In the order to ask them for ``key``."""
        others = [each for each in rendezvous(key, self.stand_ins) if each not in self.elected]
        return rendezvous(key, self.elected) + others[: max(0, _SEEDERS - len(self.elected))]


_NO_SEEDERS = ZoneSeeders((), ())


class Zones(Struct, frozen=True):
    """The seeders of all zones, as a node of the zone ``own`` sees them.

    ``nearest`` is always the zone that should fetch from the origin; None if it is not known.
    """

    own: str
    seeders: Mapping[str, ZoneSeeders]
    """Of each zone that has a live member which may be a seeder."""
    without_registry: Set[Address]
    """The members that cannot use a registry which serves other nodes."""

    @classmethod
    def of(
        cls,
        own: str,
        members: Collection[Member],
        elected: Set[Address],
        *,
        dead: Iterable[Member] = (),
        cluster: str = "",
    ) -> Self | None:
        """None if there is only one zone, or a node of release 0.2.0, which would not agree.

        A zone whose members are all ``dead`` counts, because it may only be cut off.
        """
        if all(each.meta.zone == own for each in (*members, *dead)):
            return None
        if any(each.meta.wire_versions == FIRST for each in members):
            return None
        able: defaultdict[str, list[Member]] = defaultdict(list)
        for each in members:
            if Role.SEEDER not in each.meta.excluded_roles:
                able[each.meta.zone].append(each)
        seeders = {zone: _seeders_of(each, elected, cluster) for zone, each in able.items()}
        impaired = {each.address for each in members if "registry" in each.meta.lasting_impairments}
        return cls(own, seeders, impaired)

    def for_blob(self, key: str, nearest: str | None) -> list[Address]:
        """The seeders in the order to ask them for ``key``, a digest or a file's name."""
        own = self._own_seeders
        elected = rendezvous(key, [e for zone in self.seeders.values() for e in zone.elected])
        if nearest is not None:
            order = [*self.seeders.get(nearest, _NO_SEEDERS).order(key), *own.order(key), *elected]
        else:  # an elected seeder loses its role if it cannot reach an origin; a stand-in has none
            order = [*rendezvous(key, own.elected), *elected, *own.order(key)]
        return list(dict.fromkeys(order))

    def for_document(self, key: str, nearest: str | None) -> list[Address]:
        """The same for the manifests and permissions of the repository ``key``."""
        own = self._own_seeders
        order = self.for_blob(key, nearest)
        if nearest == self.own:
            return order
        first = order[:1] if nearest is None and own.elected else []
        relay = rendezvous(key, own.stand_ins)[:1]
        return list(dict.fromkeys([*first, *relay, *order]))

    def for_relay(self, key: str, nearest: str | None) -> list[Address]:
        """The seeders that a relay asks before the origin. They are in other zones."""
        own = self._own_seeders
        in_zone = {*own.elected, *own.stand_ins}
        return list(takewhile(lambda each: each not in in_zone, self.for_blob(key, nearest)))

    def probers(self, origin: str) -> dict[str, Address]:
        """For each zone, the node that measures its way to ``origin``."""
        return {zone: each.order(origin)[0] for zone, each in self.seeders.items()}

    @property
    def _own_seeders(self) -> ZoneSeeders:
        return self.seeders.get(self.own, _NO_SEEDERS)


def _seeders_of(able: Sequence[Member], elected: Set[Address], cluster: str) -> ZoneSeeders:
    """The stand-ins are ranked like the fallback holders of a role, but unfit nodes come last."""
    ranked = rendezvous(cluster, able, name=lambda each: each.node_id)
    ranked.sort(key=lambda each: not _UNFIT.isdisjoint(each.meta.lasting_impairments))
    return ZoneSeeders(
        elected=[each.address for each in able if each.address in elected],
        stand_ins=[each.address for each in ranked[:_SEEDERS]],
    )
