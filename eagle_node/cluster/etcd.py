"""Leases in etcd, for sites that run one: no node votes, and no node leads.

A lease never has two holders. The holder rewrites its key each second with a compare-and-swap
transaction, and counts the lease from before it sent the request. Another node takes the key the
same way, but only after it has seen it unchanged for `LEASE_S` by its own clock. So no two clocks
are compared. A stale etcd leader does no harm, because it cannot commit.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
import ssl
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from eagle_node.cluster.fitness import Grace, grace_for
from eagle_node.cluster.lease_store import (
    Candidate,
    HeldLease,
    LeaseStatus,
    LeaseStore,
    plan_leases,
    uptime,
)
from eagle_node.cluster.raft.messages import ClusterState, LeaseRecord
from eagle_node.common import clock
from eagle_node.common.dial import client_tls_context, load_client_certificate
from eagle_node.common.errors import Finding, Overloaded, StartError, Unavailable, warning
from eagle_node.common.files import file_versions
from eagle_node.common.net import error_text, is_certificate_refused, new_session, read_body
from eagle_node.common.text import printable
from eagle_node.common.threads import FileAccess
from eagle_node.common.values import NodeId
from eagle_node.config.values import EtcdOption

log = logging.getLogger(__name__)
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
_TOKEN_TTL_S = 300.0
"""By default, etcd forgets a token that was not used for so long."""
_RESERVED_S = 3.0
"""A free lease is reserved this long for its planned holder. Then any node may take it."""
_LOG_IN = "auth/authenticate"
# gRPC status codes
_DEADLINE_EXCEEDED = 4
_INTERNAL = 13
_UNAVAILABLE = 14
_UNAUTHENTICATED = 16
# Error messages of etcd
_NO_SPACE = "database space exceeded"
_AUTH_DISABLED = "etcdserver: authentication is not enabled"
_AUTH_CHANGED = ("etcdserver: revision of auth store is old", "etcdserver: user name is empty")


class _KeyValue(Struct, frozen=True):
    """A key as etcd gives it: numbers as text, bytes in base64."""

    key: bytes = b""
    value: bytes = b""
    mod_revision: int = 0


class _Header(Struct, frozen=True):
    revision: int = 0


class _EtcdResponse(Struct, frozen=True):
    """The fields of all responses. etcd omits those that are empty."""

    header: _Header
    kvs: tuple[_KeyValue, ...] = ()
    succeeded: bool = False
    token: str = ""


class _EtcdError(Struct, frozen=True):
    message: str = ""
    code: int = 0


class _LoginFailed(Unavailable):
    """etcd rejects the password, or does not check it in time."""


class _EtcdClient:
    """etcd's JSON gateway; the member that has answered last is asked first."""

    def __init__(self, option: EtcdOption, token_ttl_s: float) -> None:
        from aiohttp import TCPConnector

        self._option = option
        self._urls = deque(option.urls)
        self._token = ""
        self._token_ttl_s = token_ttl_s
        self._log_in_at = 0.0
        """When the token expires. etcd does not always say so."""
        files = (option.ca_file, option.client_cert_file, option.client_key_file)
        self._tls_versions = file_versions(*files)
        self._tls_files = FileAccess(partial(file_versions, *files))
        self._tls = _tls(option) if option.urls[0].startswith("https") else None
        self._session = new_session(TCPConnector())

    async def aclose(self) -> None:
        await self._session.close()

    async def call(self, method: str, **message: object) -> _EtcdResponse:
        """Call the etcd members in turn until one responds; raises `Unavailable`.

        A failed call may still have taken effect.
        """
        from aiohttp import ClientError

        body = msgspec.json.encode(message)
        for _ in range(len(self._urls) + 1):
            member = self._urls[0]
            try:
                headers = await self._authorization() if method != _LOG_IN else {}
                url = f"{member}/v3/{method}"
                post = self._session.post(url, data=body, headers=headers, ssl=self._tls or True)
                async with clock.timeout(_REQUEST_TIMEOUT_S), post as response:
                    answer = await read_body(response, _MAX_RESPONSE)
                if response.status == 200:
                    self._log_in_at = uptime() + self._token_ttl_s
                    return msgspec.json.decode(answer, type=_EtcdResponse, strict=False)
                refusal = _refusal(response.status, answer)
            except (ClientError, TimeoutError, msgspec.MsgspecError) as error:
                reason = error_text(error)
                if is_certificate_refused(error):
                    reason += "; it needs a valid client-cert-file"
                refusal = _EtcdError(reason, _UNAVAILABLE)
                await self._reload_tls()
            failure = f"etcd at {member}: {refusal.message}"
            if method == _LOG_IN and refusal.message == _AUTH_DISABLED:
                return _EtcdResponse(_Header())  # a login without a token
            if refusal.code == _UNAUTHENTICATED or refusal.message in _AUTH_CHANGED:
                self._log_in_at = 0.0
            elif refusal.code in (_DEADLINE_EXCEEDED, _INTERNAL, _UNAVAILABLE):
                self._urls.rotate(-1)
            else:
                break
        raise _LoginFailed(failure) if method == _LOG_IN else Unavailable(failure)

    async def _reload_tls(self) -> None:
        """Use the certificates that were renewed. Files that cannot be used change nothing."""
        try:
            versions = await self._tls_files.run()
        except (TimeoutError, Overloaded):
            return
        if self._tls is None or versions == self._tls_versions:
            return
        try:
            self._tls = await asyncio.to_thread(_tls, self._option)
        except StartError as error:
            log.warning("%s; the former ones stay in use", error)
        self._tls_versions = versions

    async def _authorization(self) -> dict[str, str]:
        user = self._option.user
        password = self._option.password
        if user and uptime() >= self._log_in_at:
            self._token = (await self.call(_LOG_IN, name=user, password=password)).token
        return {"Authorization": self._token} if self._token else {}


def _refusal(status: int, body: bytes) -> _EtcdError:
    """Parse an error. The gateway's own errors are plain text."""
    try:
        return msgspec.json.decode(body, type=_EtcdError)
    except msgspec.MsgspecError:
        return _EtcdError(f"it answers {status}: {_text(body[:200].strip())}", _UNAVAILABLE)


def _tls(option: EtcdOption) -> ssl.SSLContext:
    try:
        context = client_tls_context(option.ca_file)
        if option.client_cert_file is not None:
            load_client_certificate(context, option.client_cert_file, option.client_key_file)
    except OSError as error:
        raise StartError(f"--lease-store: cannot use its certificates: {error}") from error
    return context


class _LeaseValue(Struct, frozen=True):
    holder: NodeId | None
    epoch: int
    process: str
    """Identifies the process that wrote it. A restarted node waits like any other node."""


class _LeaseKey(Struct, frozen=True):
    """A lease's key as this node saw it last."""

    since: float
    """When this node first saw this revision, or saw it again after a failed read."""
    revision: int = 0
    """The revision of its last change; 0 if the key does not exist."""
    value: _LeaseValue = _LeaseValue(None, 0, "")

    @property
    def free_at(self) -> float:
        """When others may take it: at once if its holder has given it up."""
        is_released = self.value.process and self.value.holder is None
        return self.since + (0 if is_released else LEASE_S)


class EtcdLeases(LeaseStore):
    """Leases and settings in etcd.

    Each node takes the leases that `plan_leases` gives it. Nodes with the same member list compute
    the same plan. If plans differ, the first writer gets the lease.
    """

    def __init__(
        self,
        node_id: NodeId,
        members: Callable[[], tuple[Candidate, ...]],
        *,
        cluster: str,
        option: EtcdOption,
        token_ttl_s: float = _TOKEN_TTL_S,
    ) -> None:
        super().__init__(node_id, members)
        self._option = option
        self._token_ttl_s = token_ttl_s
        self._login_backoff_s = _RENEW_S
        self._prefix = f"eagle-node/{cluster}/"
        self._process = secrets.token_hex(8)
        self._leases: dict[str, _LeaseKey] = {}
        self._settings: dict[str, str] = {}
        self._grace = Grace()
        self._failure = ""
        """The error of the last attempt."""
        self._has_read_failed = False

    async def _start(self, stack: AsyncExitStack) -> None:
        client = _EtcdClient(self._option, self._token_ttl_s)
        self._etcd = await stack.enter_async_context(aclosing(client))
        stack.push_async_callback(self._release)
        await stack.enter_async_context(self._tasks)
        self._tasks.spawn(self._run(), name="leases in etcd", essential=True)

    def why_unavailable(self) -> Finding:
        """A warning with the last failure of a call to etcd."""
        text = f"roles cannot move: {self._failure or 'etcd was not asked yet'}"
        remedy = "start etcd, or correct --lease-store: its hosts, etcds:// for TLS, and its login"
        if _NO_SPACE in self._failure:
            remedy = (
                "run etcdctl compact REVISION, etcdctl defrag --cluster and etcdctl alarm disarm; "
                "start etcd with --auto-compaction-retention=1h"
            )
        return warning("cluster", text, remedy)

    async def _set(self, key: str, value: str, expected: Mapping[str, str] | None) -> bool:
        prefix = f"{self._prefix}setting/"
        conditions = []
        if expected is not None:
            revision = await self._read()
            if self._settings != expected:
                return False
            not_written_since = {"target": "MOD", "result": "LESS", "mod_revision": revision + 1}
            conditions.append(_key_range(prefix) | not_written_since)
        name = f"{prefix}{key}".encode()
        if value:
            write = {"request_put": {"key": name, "value": value.encode()}}
        else:
            write = {"request_delete_range": {"key": name}}
        response = await self._etcd.call("kv/txn", compare=conditions, success=[write])
        await self._read()
        self._publish(replace(self.state, settings=self._settings))
        return response.succeeded

    async def _run(self) -> None:
        while True:
            members = self._members()
            pause_s = _RENEW_S
            try:
                await self._read()
                for name in self._due(members):
                    await self._write(name, self._node_id)
            except Unavailable as error:
                if not self._failure:
                    log.warning("%s; roles stay where they are until it answers", error)
                # The last known holders and settings stay in use.
                self._failure = str(error)
                state = replace(self.state, is_available=False)
                if isinstance(error, _LoginFailed):
                    pause_s = self._back_off_login(len(members))
            else:
                if not self.state.is_available:
                    log.info("etcd answers: roles can move")
                self._failure = ""
                self._login_backoff_s = _RENEW_S
                leases = self._cluster().leases
                state = LeaseStatus(is_available=True, leases=leases, settings=self._settings)
            self._publish(replace(state, held=self._held_epochs()))
            await asyncio.sleep(max(pause_s, 0 if self._held else len(members) / _READS_PER_S))

    def _back_off_login(self, member_count: int) -> float:
        """Seconds until the next login: exponential back-off with jitter, except for holders.

        A login costs etcd a tenth of a second (bcrypt), also after its timeout. At a fixed
        interval, a few dozen nodes would keep it overloaded for good.
        """
        if any(each.holder == self._node_id for each in self.state.leases):
            return _RENEW_S
        longest_s = min(LEASE_S + member_count * _RENEW_S, _TOKEN_TTL_S)
        self._login_backoff_s = min(4 * self._login_backoff_s, longest_s)
        return random.uniform(_RENEW_S, self._login_backoff_s)

    async def _release(self) -> None:
        """Release this node's leases, so that other nodes can take them at once."""
        held = self.held()
        self._held = {}
        with suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                for name in held:
                    await self._write(name, None)

    async def _read(self) -> int:
        """Read all leases and settings; returns the revision of etcd that has them."""
        try:
            response = await self._etcd.call("kv/range", **_key_range(self._prefix))
        except Unavailable:
            self._has_read_failed = True
            raise
        found = response.kvs
        settings = _below(f"{self._prefix}setting/", found)
        self._settings = {name: _text(each.value) for name, each in settings.items()}
        leases = _below(f"{self._prefix}lease/", found)
        now = uptime()
        for name in {*self._leases, *leases}:
            key = leases.get(name, _KeyValue())
            before = self._leases.setdefault(name, _LeaseKey(now))
            if key.mod_revision != before.revision:
                value = _value(key, before.value.epoch)
                self._leases[name] = _LeaseKey(now, key.mod_revision, value)
            elif self._has_read_failed:
                # If etcd was down, the holder could not renew. It gets the whole time again.
                self._leases[name] = replace(before, since=now)
        self._has_read_failed = False
        return response.header.revision

    def _cluster(self) -> ClusterState:
        """The state that was read, without the holders of expired leases."""
        now = uptime()
        leases = []
        for name, each in sorted(self._leases.items()):
            is_held = now < each.free_at or now < each.free_at + self._grace_s(each.value.holder)
            leases.append(
                LeaseRecord(name, each.value.holder if is_held else None, each.value.epoch)
            )
        return ClusterState(tuple(leases), self._settings)

    def _grace_s(self, holder: NodeId | None) -> float:
        """How long an expired lease waits for its holder; not at all if gossip has lost it."""
        member = next((each for each in self._members() if each.node_id == holder), None)
        return grace_for(member.lasting_impairments, self._grace.seconds()) if member else 0.0

    def _due(self, members: tuple[Candidate, ...]) -> list[str]:
        """The leases to write: this node's own, and the free ones that are planned for it."""
        now = uptime()
        cluster = self._cluster()
        plan = plan_leases(cluster, members)
        for name in plan:
            self._leases.setdefault(name, _LeaseKey(now))
        if any(plan[name] and now > self._leases[name].free_at + _RESERVED_S for name in plan):
            # The planned holder cannot reach etcd. Plan again with the nodes that can.
            able = {self._node_id, *(each.holder for each in cluster.leases)}
            candidates = [each for each in members if each.node_id in able]
            others = [each for each in members if each.node_id not in able]
            plan = plan_leases(cluster, candidates, cluster_size=len(members), others=others)
        return [
            name
            for name, each in self._leases.items()
            if plan.get(name, each.value.holder) == self._node_id
            and (each.value.process == self._process or now >= each.free_at)
        ]

    async def _write(self, name: str, holder: NodeId | None) -> None:
        """Renew, take or give up a lease, unless another node has written it meanwhile."""
        before = self._leases[name]
        key = f"{self._prefix}lease/{name}".encode()
        epoch = before.value.epoch + (before.value.process != self._process)
        value = _LeaseValue(holder, epoch, self._process)
        unchanged = {"key": key, "target": "MOD", "mod_revision": before.revision}
        put = {"request_put": {"key": key, "value": msgspec.json.encode(value)}}
        sent_at = uptime()
        response = await self._etcd.call("kv/txn", compare=[unchanged], success=[put])
        if response.succeeded:
            self._leases[name] = _LeaseKey(uptime(), response.header.revision, value)
            if holder is not None:
                self._held[name] = HeldLease(epoch, sent_at + HELD_S)


def _key_range(prefix: str) -> dict[str, object]:
    """All keys that begin with ``prefix``. It ends with "/", and the next character is "0"."""
    return {"key": prefix.encode(), "range_end": f"{prefix[:-1]}0".encode()}


def _text(written: bytes) -> str:
    """Decode bytes from etcd. Other programs may have written them."""
    return printable(written.decode(errors="replace"))


def _below(prefix: str, keys: Iterable[_KeyValue]) -> dict[str, _KeyValue]:
    named = {_text(each.key): each for each in keys}
    return {name.removeprefix(prefix): named[name] for name in named if name.startswith(prefix)}


def _value(key: _KeyValue, last_epoch: int) -> _LeaseValue:
    """Parse a lease's key. An invalid value means no holder, and keeps the last epoch."""
    if not key.mod_revision:
        return _LeaseValue(None, 0, "")
    try:
        return msgspec.json.decode(key.value, type=_LeaseValue)
    except msgspec.MsgspecError as error:
        name = _text(key.key)
        log.warning("etcd: %s is not a valid lease and will be overwritten: %s", name, error)
        return _LeaseValue(None, last_epoch, "")
