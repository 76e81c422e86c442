"""Members, leader and leases as documents and events of the control API."""

from __future__ import annotations

from eagle_node.api import schema
from eagle_node.api.events import EventLog
from eagle_node.cluster.cluster import Cluster
from eagle_node.cluster.lease_store import VIP, LeaseStatus
from eagle_node.cluster.raft.messages import LeaseRecord
from eagle_node.cluster.swim.members import Change, MemberGone, MemberJoined, MemberUpdated
from eagle_node.cluster.swim.messages import MAX_MEMBERS, Member, MemberState, NodeMetadata
from eagle_node.common.tasks import Clock, monotonic
from eagle_node.common.values import BoundedDict, NodeId
from eagle_node.config.config import Config


class ClusterReport:
    """This node's view of its cluster."""

    def __init__(
        self, config: Config, cluster: Cluster, events: EventLog, *, clock: Clock = monotonic
    ) -> None:
        self._config = config
        self._cluster = cluster
        self._events = events
        self._clock = clock
        self._changed_at: BoundedDict[NodeId, float] = BoundedDict(MAX_MEMBERS)
        self._leader: NodeId | None = None
        self._leases: dict[str, LeaseRecord] = {}
        cluster.on_member.append(self._member_changed)
        cluster.on_state.append(self._state_changed)

    def get(self, key: str) -> str:
        """A setting of the cluster; empty: the default."""
        state = self._cluster.state
        return state.settings.get(key, "") if state is not None else ""

    async def set(self, key: str, value: str) -> None:
        """Change a cluster setting. Raises `Unavailable` without a leader."""
        await self._cluster.set_setting(key, value)

    def status(self, own: schema.MemberStatus) -> schema.ClusterStatus:
        """The cluster's status; ``own`` is this node's entry."""
        state = self._cluster.state
        known = {**self._cluster.departed(), **self._cluster.members()}
        members = [self._member(each, own) for each in known.values()]
        return schema.ClusterStatus(
            name=self._config.cluster,
            leader=state.leader if state is not None else None,
            term=state.term if state is not None else 0,
            members=tuple(sorted(members, key=lambda each: (each.address, each.id))),
            voters=state.voters if state is not None else (),
            leases=tuple(self._lease(each) for each in state.leases) if state is not None else (),
            settings=self._settings(),
            vip=self._vip(),
        )

    def node_at(self, host: str) -> str:
        """Id of the only node at an IP address; empty: none, or several."""
        found = [
            each.node_id for each in self._cluster.members().values() if each.address.host == host
        ]
        return found[0] if len(found) == 1 else ""

    def _member(
        self, member: Member, own: schema.MemberStatus | None = None
    ) -> schema.MemberStatus:
        meta, state = member.meta, self._cluster.state
        changed = self._changed_at.get(member.node_id)
        is_own = own is not None and own.id == member.node_id
        return schema.MemberStatus(
            id=member.node_id,
            address=member.address.host,
            state=member.state.name.lower(),
            roles=own.roles if own is not None and is_own else meta.roles,
            zone=meta.zone,
            rack=meta.rack,
            version=meta.version,
            voter=state is not None and member.node_id in state.voters,
            unchanged_for_s=None if changed is None else round(self._clock() - changed, 3),
            name=meta.name,
        )

    def _lease(self, record: LeaseRecord) -> schema.Lease:
        remaining = self._cluster.lease_expires_in_s(record.name)
        return schema.Lease(
            name=record.name,
            holder=record.holder,
            epoch=record.epoch,
            expires_in_s=round(remaining, 3) if remaining > 0 else None,
        )

    def _settings(self) -> tuple[schema.Setting, ...]:
        state = self._cluster.state
        return tuple(
            schema.Setting(key=key, value=value, scope="cluster", changeable=True, help="")
            for key, value in sorted(state.settings.items() if state is not None else ())
        )

    def _vip(self) -> schema.VipStatus | None:
        address, state = self._config.vip, self._cluster.state
        if address is None:
            return None
        leases = state.leases if state is not None else ()
        holder = next((each.holder for each in leases if each.name == VIP), None)
        return schema.VipStatus(address=str(address), holder=holder)

    def _member_changed(self, change: Change) -> None:
        match change:
            case MemberJoined(member):
                kind, what = "member-joined", "has joined"
            case MemberUpdated(member, before) if member.state is not before.state:
                suspected = member.state is MemberState.SUSPECT
                kind = "member-suspect" if suspected else "member-changed"
                what = "does not answer" if suspected else "answers again"
            case MemberUpdated(member, before) if _reported_fields(member.meta) != _reported_fields(
                before.meta
            ):
                kind, what = "member-changed", f"is now {', '.join(member.meta.roles) or 'idle'}"
            case MemberGone(member):
                has_left = member.state is MemberState.LEFT
                kind = "member-left" if has_left else "member-dead"
                what = "has left" if has_left else "does not answer: removed"
            case _:
                return
        self._changed_at[member.node_id] = self._clock()
        text = f"{self._display_name(member.node_id)} at {member.address.host} {what}"
        self._events.publish(
            schema.Event(
                kind=kind,
                subject=member.node_id,
                text=text,
                member=self._member(member),
            )
        )

    def _state_changed(self, state: LeaseStatus) -> None:
        if state.leader != self._leader:
            self._leader = state.leader
            term = f", term {state.term}" if state.term else ""
            text = f"{self._display_name(state.leader)} leads{term}"
            self._publish("leader-changed", state.leader or "", text)
        for record in state.leases:
            before = self._leases.get(record.name)
            self._leases[record.name] = record
            if before is None or before.holder != record.holder:
                text = f"{record.name} is held by {self._display_name(record.holder)}"
                self._publish("lease-changed", record.name, text, lease=self._lease(record))

    def _display_name(self, node_id: NodeId | None) -> str:
        """A node's name and short id."""
        if not node_id:
            return "nobody"
        member = self._cluster.member(node_id)
        name = member.meta.name if member is not None else ""
        return f"{name} ({node_id[:8]})" if name else node_id[:8]

    def _publish(
        self, kind: str, subject: str, text: str, *, lease: schema.Lease | None = None
    ) -> None:
        self._events.publish(schema.Event(kind=kind, subject=subject, text=text, lease=lease))


def _reported_fields(meta: NodeMetadata) -> tuple[object, ...]:
    """The fields whose change causes an event."""
    return meta.roles, meta.name, meta.zone, meta.rack, meta.version
