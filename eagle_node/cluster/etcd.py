"""Leases in etcd, for sites that run one: no node votes, and no node leads.

A lease never has two holders. The holder rewrites its key each second with a compare-and-swap
transaction, and counts the lease from before it sent the request. Another node takes the key the
same way, but only after it has seen it unchanged for `LEASE_S` by its own clock. So no two clocks
are compared. A stale etcd leader does no harm, because it cannot commit.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import ssl
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Self, TypeVar

import msgspec
from msgspec import Struct, structs

from eagle_node.cluster.lease_store import (
    Candidate,
    HeldLease,
    LeaseStatus,
    LeaseStore,
    RoleCounts,
    plan_leases,
    uptime,
)
from eagle_node.cluster.raft.messages import ClusterSetting, ClusterState, LeaseRecord
from eagle_node.common.errors import Finding, StartError, Unavailable, warning
from eagle_node.common.net import error_text, read_body
from eagle_node.common.tasks import Clock, TaskSet
from eagle_node.common.text import printable
from eagle_node.common.values import NodeId
from eagle_node.config.values import EtcdOption

if TYPE_CHECKING:
    from aiohttp import ClientSession

log = logging.getLogger(__name__)
T = TypeVar("T")
_LOG_IN = "auth/authenticate"

LEASE_S = 5.0
"""How long a lease lasts without renewal: longer than etcd takes to replace its leader."""
HELD_S = LEASE_S * 0.95
"""The same duration for the holder. It allows for 5 % clock drift."""
_RENEW_S = 1.0
_REQUEST_TIMEOUT_S = 1.0
"""Timeout of a request to one etcd member. Then the next member is tried."""
_MAX_RESPONSE = 4 << 20
"""Bytes of a response. All leases and settings together are much smaller."""
_READS_PER_S = 1000
"""The limit for all nodes together. etcd can serve about 10,000 reads a second."""
_LOGIN_S = 5.0
"""Delay after a wrong password. Each attempt costs etcd a tenth of a second (bcrypt)."""
_RESERVED_S = 3.0
"""A free lease is reserved this long for its planned holder. Then any node may take it."""


class _KeyValue(Struct, frozen=True):
    """A key as etcd gives it: numbers as text, bytes in base64."""

    key: bytes
    value: bytes = b""
    mod_revision: int = 0


class _Found(Struct, frozen=True):
    kvs: tuple[_KeyValue, ...] = ()


class _Header(Struct, frozen=True):
    revision: int


class _Written(Struct, frozen=True):
    header: _Header
    succeeded: bool = False


class _Token(Struct, frozen=True):
    token: str


class _Refusal(Struct, frozen=True):
    message: str = ""
    code: int = 0
    """The gRPC status code."""


_UNAUTHENTICATED = 16
_TRANSIENT = frozenset({4, 13, 14})
"""Deadline exceeded, internal, unavailable: another member may answer."""


class _LoginRefused(Unavailable):
    """etcd rejects the password."""


class _Client:
    """etcd's JSON gateway; the member that has answered last is asked first."""

    def __init__(self, option: EtcdOption) -> None:
        self._option = option
        self._urls = deque(option.urls)
        self._token = ""
        self._session: ClientSession

    async def __aenter__(self) -> Self:
        from aiohttp import ClientSession, ClientTimeout, DummyCookieJar, TCPConnector

        is_tls = self._urls[0].startswith("https")
        connector = TCPConnector(ssl=_tls(self._option) if is_tls else True)
        self._session = ClientSession(
            connector=connector,
            timeout=ClientTimeout(total=_REQUEST_TIMEOUT_S),
            cookie_jar=DummyCookieJar(),
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def call(self, method: str, message: object, kind: type[T]) -> T:
        """Call the etcd members in turn until one responds; raises `Unavailable`.

        A failed call may still have taken effect.
        """
        from aiohttp import ClientError

        failure = ""
        for _ in range(len(self._urls) + 1):
            member = self._urls[0]
            try:
                headers = await self._authorization() if method != _LOG_IN else {}
                body = msgspec.json.encode(message)
                post = self._session.post(f"{member}/v3/{method}", data=body, headers=headers)
                async with post as response:
                    answer = await read_body(response, _MAX_RESPONSE)
                if response.status == 200:
                    return msgspec.json.decode(answer, type=kind, strict=False)
                refusal = msgspec.json.decode(answer, type=_Refusal)
            except (ClientError, TimeoutError, msgspec.MsgspecError) as error:
                refusal = _Refusal(message=error_text(error), code=min(_TRANSIENT))
            failure = f"etcd at {member}: {refusal.message}"
            if refusal.code == _UNAUTHENTICATED:
                self._token = ""
            elif refusal.code in _TRANSIENT:
                self._urls.rotate(-1)
            else:
                raise _LoginRefused(failure) if method == _LOG_IN else Unavailable(failure)
        raise Unavailable(failure)

    async def _authorization(self) -> Mapping[str, str]:
        if not self._option.user:
            return {}
        if not self._token:
            account = {"name": self._option.user, "password": self._option.password}
            self._token = (await self.call(_LOG_IN, account, _Token)).token
        return {"Authorization": self._token}


def _tls(option: EtcdOption) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=option.ca_file)
        if option.client_cert_file is not None:
            context.load_cert_chain(option.client_cert_file, option.client_key_file)
    except OSError as error:
        raise StartError(f"--lease-store: cannot use its certificates: {error}") from error
    return context


class _Value(Struct, frozen=True):
    """The value of a lease's key."""

    holder: NodeId | None
    epoch: int
    process: str
    """Identifies the process that wrote it. A restarted node waits like any other node."""


class _Lease(Struct, frozen=True):
    """A lease's key as this node saw it last."""

    value: _Value
    revision: int
    """The revision of its last change; 0 if the key does not exist."""
    since: float
    """When this node first saw this revision."""

    @property
    def free_at(self) -> float:
        """When others may take it: at once if its holder has given it up."""
        is_released = self.value.process and self.value.holder is None
        return self.since + (0 if is_released else LEASE_S)


_NOTHING = _Value(holder=None, epoch=0, process="")


class EtcdLeases(LeaseStore):
    """Leases and settings in etcd. ``members`` is called often, and includes this node.

    Each node takes the leases that `plan_leases` gives it. Nodes with the same member list compute
    the same plan. If plans differ, the first writer gets the lease.
    """

    def __init__(
        self,
        option: EtcdOption,
        *,
        node_id: NodeId,
        cluster: str,
        members: Callable[[], Iterable[Candidate]],
        wanted: RoleCounts | None = None,
        clock: Clock = uptime,
    ) -> None:
        super().__init__(clock)
        self._node_id = node_id
        self._members = members
        self._wanted = wanted or RoleCounts()
        self._prefix = f"eagle-node/{cluster}/"
        self._process = secrets.token_hex(8)
        self._etcd = _Client(option)
        self._leases: dict[str, _Lease] = {}
        self._settings: tuple[ClusterSetting, ...] = ()
        self._known = ClusterState()
        """The state at etcd's last response. It stays in use while etcd is unavailable."""
        self._is_available = False
        self._failure = "etcd was not asked yet"
        self._tasks = TaskSet()
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._etcd)
            stack.push_async_callback(self._release)
            await stack.enter_async_context(self._tasks)
            self._tasks.spawn(self._run(), name="leases in etcd", essential=True)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    def why_unavailable(self) -> Finding:
        text = f"roles cannot move: {self._failure}"
        return warning("cluster", text, "start etcd, or correct --lease-store")

    async def _set(self, key: str, value: str) -> None:
        name = f"{self._prefix}setting/{key}".encode()
        if value:
            await self._etcd.call("kv/put", {"key": name, "value": value.encode()}, _Written)
        else:
            await self._etcd.call("kv/deleterange", {"key": name}, _Written)
        await self._read()
        self._known = self._cluster()
        self._publish_status()

    def _status(self) -> LeaseStatus:
        return LeaseStatus(
            is_available=self._is_available,
            leases=self._known.leases,
            settings={each.key: each.value for each in self._known.settings},
            held={name: each.epoch for name, each in self.held().items()},
        )

    async def _run(self) -> None:
        while True:
            members = [each for each in self._members() if each.alive]
            pause_s = _RENEW_S
            try:
                await self._read()
                for name in self._due(members):
                    await self._write(name, self._node_id)
            except Unavailable as error:
                if self._is_available or not self._state:
                    log.warning("%s; roles stay where they are until it answers", error)
                self._is_available, self._failure = False, str(error)
                if isinstance(error, _LoginRefused):
                    pause_s = _LOGIN_S
            else:
                if not self._is_available:
                    log.info("etcd answers: roles can move")
                self._is_available, self._known = True, self._cluster()
            self._publish_status()
            await asyncio.sleep(max(pause_s, 0 if self._held else len(members) / _READS_PER_S))

    async def _release(self) -> None:
        """Release this node's leases, so that other nodes can take them at once."""
        held, self._held = self.held(), {}
        with suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                for name in held:
                    await self._write(name, None)

    async def _read(self) -> None:
        """Read all leases and settings."""
        # "0" follows "/": all keys that begin with the prefix.
        query = {"key": self._prefix.encode(), "range_end": f"{self._prefix[:-1]}0".encode()}
        found = await self._etcd.call("kv/range", query, _Found)
        keys = {_text(each.key).removeprefix(self._prefix): each for each in found.kvs}
        now = self._clock()
        for name in {*self._leases, *_below("lease/", keys)}:
            key, before = keys.get(f"lease/{name}", _KeyValue(key=b"")), self._leases.get(name)
            if before is None or before.revision != key.mod_revision:
                value = _value(key, before.value if before else _NOTHING)
                self._leases[name] = _Lease(value, key.mod_revision, now)
        self._settings = tuple(
            ClusterSetting(key=name, value=_text(keys[f"setting/{name}"].value))
            for name in _below("setting/", keys)
        )

    def _cluster(self) -> ClusterState:
        """The state that was read, without the holders of expired leases."""
        now = self._clock()
        leases = tuple(
            LeaseRecord(
                name=name,
                holder=each.value.holder if now < each.free_at else None,
                epoch=each.value.epoch,
            )
            for name, each in sorted(self._leases.items())
        )
        return ClusterState(leases=leases, settings=self._settings)

    def _due(self, members: Sequence[Candidate]) -> list[str]:
        """The leases to write: this node's own, and the free ones that are planned for it."""
        now, cluster = self._clock(), self._cluster()
        counts = self._wanted.with_settings(cluster)
        plan = plan_leases(cluster.leases, members, counts)
        for name in plan.keys() - self._leases.keys():
            self._leases[name] = _Lease(_NOTHING, 0, now)
        if any(
            node and now > self._leases[name].free_at + _RESERVED_S for name, node in plan.items()
        ):
            # The planned holder cannot reach etcd. Plan again with the nodes that can.
            able = {self._node_id, *(each.holder for each in cluster.leases)}
            plan = plan_leases(cluster.leases, [m for m in members if m.node_id in able], counts)
        return [
            name
            for name, each in self._leases.items()
            if plan.get(name, each.value.holder) == self._node_id
            and (each.value.process == self._process or now >= each.free_at)
        ]

    async def _write(self, name: str, holder: NodeId | None) -> None:
        """Renew, take or give up a lease, unless another node has written it meanwhile."""
        before, key = self._leases[name], f"{self._prefix}lease/{name}".encode()
        epoch = before.value.epoch + (before.value.process != self._process)
        value = _Value(holder=holder, epoch=epoch, process=self._process)
        unchanged = {"key": key, "target": "MOD", "mod_revision": before.revision}
        put = {"request_put": {"key": key, "value": msgspec.json.encode(value)}}
        sent = self._clock()
        transaction = {"compare": [unchanged], "success": [put]}
        written = await self._etcd.call("kv/txn", transaction, _Written)
        if not written.succeeded:
            return
        self._leases[name] = _Lease(value, written.header.revision, self._clock())
        if holder is not None:
            held = HeldLease(lease=name, epoch=epoch, until=sent + HELD_S)
            self._held = {**self._held, name: held}


def _text(written: bytes) -> str:
    """Decode bytes from etcd. Other programs may have written them."""
    return printable(written.decode(errors="replace"))


def _below(prefix: str, keys: Iterable[str]) -> list[str]:
    return [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]


def _value(key: _KeyValue, before: _Value) -> _Value:
    """Parse a lease's key. An invalid value means no holder, and keeps the last epoch."""
    if not key.mod_revision:
        return _NOTHING
    try:
        return msgspec.json.decode(key.value, type=_Value)
    except msgspec.MsgspecError as error:
        log.warning(
            "etcd: %s is not a valid lease and will be overwritten: %s", _text(key.key), error
        )
        return structs.replace(_NOTHING, epoch=before.epoch)
