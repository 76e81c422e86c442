"""Members, leader and leases as documents and events of the control API."""

from __future__ import annotations

from msgspec.structs import replace

from eagle_node.api import schema
from eagle_node.api.events import EventLog
from eagle_node.api.schema import Event
from eagle_node.app.shared_settings import SettingsSync
from eagle_node.cluster.cluster import Cluster
from eagle_node.cluster.lease_store import LeaseStatus
from eagle_node.cluster.raft.messages import LeaseRecord
from eagle_node.cluster.swim.members import Change, MemberGone, MemberJoined, MemberUpdated
from eagle_node.cluster.swim.messages import MAX_MEMBERS, Member, MemberState, NodeMetadata
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import BoundedDict, NodeId
from eagle_node.config.config import Config
from eagle_node.config.shared import CHUNK_PREFIX, SharedSettings


class ClusterReport:
    """This node's view of its cluster."""

    def __init__(
        self, config: Config, cluster: Cluster, events: EventLog, shared: SettingsSync | None
    ) -> None:
        self._shared = shared
        self._config = config
        self._cluster = cluster
        self._events = events
        self._changed_at: BoundedDict[NodeId, float] = BoundedDict(MAX_MEMBERS)
        self._leader: NodeId | None = None
        self._holders: dict[str, NodeId | None] = {}
        cluster.on_member.append(self._member_changed)
        cluster.on_state.append(self._state_changed)

    def status(self, own: schema.NodeStatus) -> schema.ClusterStatus:
        """The cluster's status. Gossip may not have the latest roles of ``own`` yet."""
        state = self._cluster.state or LeaseStatus()
        vip = self._config.vip
        known = {**self._cluster.departed(), **self._cluster.members()}
        members = [self._member(each, state) for each in known.values()]
        members = [replace(m, roles=own.roles) if m.id == own.id else m for m in members]
        vip_holder = self._cluster.vip_holder
        return schema.ClusterStatus(
            name=self._config.cluster,
            leader=state.leader,
            term=state.term,
            members=tuple(sorted(members, key=lambda each: (each.address, each.id))),
            voters=state.voters,
            leases=tuple(map(self._lease, state.leases)),
            settings=tuple(
                schema.Setting(key=key, value=value, scope="cluster", changeable=True, help="")
                for key, value in sorted(_shown_settings(state, self._shared).items())
            ),
            vip=None if vip is None else schema.VipStatus(address=str(vip), holder=vip_holder),
            has_elections=True,
        )

    def _member(self, member: Member, state: LeaseStatus) -> schema.MemberStatus:
        meta = member.meta
        changed_at = self._changed_at.get(member.node_id)
        is_removed = self._shared is not None and member.node_id in self._shared.own.removed
        has_left = is_removed and not member.state.live
        return schema.MemberStatus(
            id=member.node_id,
            address=member.address.host,
            state="left" if has_left else member.state.name.lower(),
            roles=meta.roles,
            zone=meta.zone,
            rack=meta.rack,
            version=meta.version,
            voter=member.node_id in state.voters,
            unchanged_for_s=None if changed_at is None else round(monotonic() - changed_at, 3),
            name=meta.name,
        )

    def _lease(self, record: LeaseRecord) -> schema.Lease:
        left_s = self._cluster.lease_expires_in_s(record.name)
        return schema.Lease(
            name=record.name,
            holder=record.holder,
            epoch=record.epoch,
            expires_in_s=round(left_s, 3) if left_s > 0 else None,
        )

    def _member_changed(self, change: Change) -> None:
        match change:
            case MemberJoined(member):
                kind = "member-joined"
                what = "has joined"
            case MemberGone(member) if member.state is MemberState.LEFT:
                kind = "member-left"
                what = "has left"
            case MemberGone(member):
                kind = "member-dead"
                what = "does not answer, and counts as dead"
            case MemberUpdated(member, before) if member.state is not before.state:
                kind = "member-changed"
                what = "answers again"
                if member.state is MemberState.SUSPECT:
                    kind = "member-suspect"
                    what = "does not answer"
            case MemberUpdated(member, before) if _shown(member.meta) != _shown(before.meta):
                kind = "member-changed"
                what = f"is now {', '.join(member.meta.roles) or 'idle'}"
            case _:
                return
        self._changed_at[member.node_id] = monotonic()
        text = f"{self._name(member.node_id)} at {member.address.host} {what}"
        row = self._member(member, self._cluster.state or LeaseStatus())
        self._events.publish(Event(kind=kind, subject=member.node_id, text=text, member=row))

    def _state_changed(self, state: LeaseStatus) -> None:
        publish = self._events.publish
        if state.leader != self._leader:
            self._leader = state.leader
            text = f"{self._name(state.leader)} leads{f', term {state.term}' if state.term else ''}"
            publish(Event(kind="leader-changed", subject=state.leader or "", text=text))
        for each in state.leases:
            if (each.name, each.holder) not in self._holders.items():
                self._holders[each.name] = each.holder
                text = f"{each.name} is held by {self._name(each.holder)}"
                lease = self._lease(each)
                publish(Event(kind="lease-changed", subject=each.name, text=text, lease=lease))

    def _name(self, node_id: NodeId | None) -> str:
        """A node's name and short id."""
        if not node_id:
            return "nobody"
        member = self._cluster.member(node_id)
        return f"{member.meta.name} ({node_id[:8]})" if member and member.meta.name else node_id[:8]


def _shown_settings(state: LeaseStatus, sync: SettingsSync | None) -> dict[str, str]:
    """The shared settings may name private images, so only their revision is shown."""
    shown = {key: text for key, text in state.settings.items() if not key.startswith(CHUNK_PREFIX)}
    shared = sync.verify(state.settings) if sync else SharedSettings()
    return shown | ({schema.SHARED_SETTINGS: shared.revision} if shared.version else {})


def _shown(meta: NodeMetadata) -> tuple[object, ...]:
    """The fields whose change causes an event."""
    return meta.roles, meta.name, meta.zone, meta.rack, meta.version
