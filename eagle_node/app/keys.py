"""A node's part in joins and key rotations. Both use the peer port."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator

from aiohttp import web
from msgspec.structs import replace

from eagle_node.app.identity import advertised_host
from eagle_node.catalog.catalog import Catalog
from eagle_node.common import json
from eagle_node.common.errors import Finding, Unavailable, UsageError
from eagle_node.common.http_server import json_response
from eagle_node.common.net import Address, is_loopback
from eagle_node.common.tasks import monotonic
from eagle_node.common.values import rendezvous
from eagle_node.config.config import Config
from eagle_node.config.shared import read_settings
from eagle_node.download.own_node import OwnNode
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import ClusterKeyFile, KeyRing, format_keys
from eagle_node.security.join import JoinToken, Welcome, answer_join
from eagle_node.security.removal import key_ids
from eagle_node.security.rotation import (
    NODES_PATH,
    STEP_PATH,
    KeyHolder,
    Rotation,
    RotationInProgress,
    Step,
    StepRequest,
    check_single,
)
from eagle_node.tracker.client import TrackerClient

_MAX_JOIN_ADDRESSES = 5
"""Members that a new host looks for at each start."""


class KeyService:
    """Gives the key to hosts with a join token, and takes the steps of rotations."""

    def __init__(
        self,
        config: Config,
        file: ClusterKeyFile,
        identity: NodeIdentity,
        own: OwnNode,
        tracker: TrackerClient,
        catalog: Catalog,
    ) -> None:
        self._config = config
        self._file = file
        self._identity = identity
        self._own = own
        self._tracker = tracker
        self._catalog = catalog
        self._rotation = Rotation()
        self._one_step = asyncio.Lock()

    def add_to(self, app: web.Application) -> None:
        """Add the routes to ``app``, which must require the cluster key."""
        app.router.add_get(NODES_PATH, self._list_holders)
        app.router.add_post(STEP_PATH + "/{node}", self._take_step)

    def problems(self) -> Iterator[Finding]:
        """A warning while further keys count. A host that was to be removed may have one."""
        if not self._rotation.is_running(monotonic()) and (found := check_single(self._file.keys)):
            yield found

    async def answer_join(self, connection: socket.socket) -> None:
        """Serve a host that wants to join."""
        await answer_join(connection, self._identity, self._admit)

    def _admit(self, token: JoinToken, now: float, source: str) -> Welcome:
        token.check(self._file.keys, now)
        if self._rotation.is_running(monotonic()):
            raise UsageError("the cluster key is being rotated; get a new token in a minute")
        keys = format_keys(self._file.keys).encode()
        own = self._own
        name = self._config.cluster
        data_dir = self._config.data_dir
        welcome = Welcome(keys=keys, cluster=name, settings=read_settings(data_dir).text())
        if own.cluster is None:
            seeders = tuple(map(str, own.seeders()))
            return replace(welcome, seeder=seeders, tracker=tuple(own.trackers()))
        members = own.cluster.members()
        others = [members[x].address for x in rendezvous(name, members) if x != own.node_id]
        addresses = [Address(self._host_with(source), own.ports["peer"]), *others]
        return replace(welcome, join=tuple(map(str, addresses[:_MAX_JOIN_ADDRESSES])))

    def _host_with(self, new_host: str) -> str:
        """The IP address that this node will advertise once ``new_host`` is a member.

        While it is alone it has that of its default route, which may lead to another network.
        """
        own = self._own
        if not new_host or is_loopback(new_host):
            return own.host
        others = {new_host, *own.other_hosts()} - {own.host}
        return advertised_host(self._config, others, own.host)

    async def _list_holders(self, _: web.Request) -> web.Response:
        """The members, also those that were gone within the last day, and the trackers' nodes."""
        own = self._own
        found: dict[str, KeyHolder] = {}
        try:
            for node in await self._tracker.nodes():
                address = Address(node.host, node.port)
                found[node.node_id] = KeyHolder(id=node.node_id, name=node.host, address=address)
        except Unavailable as error:
            if own.cluster is None:
                raise web.HTTPConflict(text=f"the nodes are unknown: {error}") from error
        members = {**own.cluster.departed(), **own.cluster.members()} if own.cluster else {}
        # A tracker may still list the former id of a reinstalled host.
        taken = {member.address for member in members.values() if member.state.live}
        found = {node_id: each for node_id, each in found.items() if each.address not in taken}
        for node_id, member in members.items():
            name = member.meta.name or member.address.host
            found[node_id] = KeyHolder(id=node_id, name=name, address=member.address)
        address = Address(own.host, own.ports["peer"])
        found[own.node_id] = KeyHolder(id=own.node_id, name=self._config.name, address=address)
        return json_response(list(found.values()))

    async def _take_step(self, request: web.Request) -> web.Response:
        if request.match_info["node"] != self._own.node_id:
            return web.Response(status=409, text="another node has its address now")
        try:
            step = json.decode(await request.read(), StepRequest)
        except ValueError as error:
            raise web.HTTPBadRequest(text=str(error)) from error
        async with self._one_step:
            await self._file.reload()  # else the step would undo a change of the last seconds
            try:
                keys = self._rotation.take(step, self._file.keys, monotonic())
                if keys != self._file.keys:
                    await self._store(step.step, keys)
            except RotationInProgress as error:
                return web.Response(status=423, text=str(error))
            except UsageError as error:
                return web.Response(status=409, text=str(error))
        return web.Response(status=204)

    async def _store(self, step: Step, keys: KeyRing) -> None:
        try:
            if step is Step.ACCEPT and self._catalog.held:
                await self._record_in_catalog(keys)
            await self._file.store(keys)
        except UsageError:
            self._rotation = Rotation()
            raise

    async def _record_in_catalog(self, keys: KeyRing) -> None:
        """A start sets a catalog aside that names none of the keys. Raises `UsageError`.

        Only replicas need this: other nodes get the catalog back from them.
        """
        await self._catalog.use_keys(key_ids(keys))
        if problem := self._catalog.problem:
            raise UsageError(f"its imports would be lost: {problem}; make room on that disk")
