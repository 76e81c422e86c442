"""``keys rotate`` and ``remove``: lead all nodes through the steps of `security.rotation`.

The commands read this host's key file, and call the nodes as a member of the cluster. A host is
removed by a rotation that leaves it out.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import TextIO

import msgspec
from aiohttp import ClientError, ClientSession, TCPConnector
from msgspec import Struct

from eagle_node.app.identity import stored_node_id
from eagle_node.cli.cluster_settings import change_shared, require_member, until_shared
from eagle_node.cli.node_api import local_address, own_client, own_config, running_node
from eagle_node.cli.output import Exit, print_json
from eagle_node.cli.run import until_signal
from eagle_node.common import json
from eagle_node.common.errors import EagleError, NoAnswer, Unavailable, UsageError
from eagle_node.common.net import Address, error_text, new_session, read_body
from eagle_node.common.tasks import map_concurrently
from eagle_node.common.text import format_names, printable
from eagle_node.config.config import Config
from eagle_node.config.shared import SharedSettings, read_settings
from eagle_node.security.certificates import NodeIdentity
from eagle_node.security.cluster_key import KeyRing, load_key_file, new_key
from eagle_node.security.rotation import NODES_PATH, STEP_PATH, KeyHolder, Step, StepRequest
from eagle_node.security.trust import GET_A_KEY

_TIMEOUT_S = 10.0
_MAX_PARALLEL = 256
_MAX_ANSWER = 32 << 20
_SETTLE_S = 2.0
"""Time between two steps, in which nodes replace their connections."""
_DISMISS_S = 15.0
_LEAVE_S = 10.0
"""These two together are well below `EXCLUSIVE_S`, after which another rotation may begin."""
_EXCLUDED = "it is excluded"
_WAIT = "Run this again in a minute."
_FORGOTTEN = (
    "Cached images and models survive an outage only after their next pull or preheat. "
    "The entries of keep are refreshed now; that fails while their registry is down."
)
"""The removal of any key has this effect, also that of a new key that was never used."""


class _Locked(Unavailable):
    """The node takes part in another rotation."""


class Straggler(Struct, frozen=True, kw_only=True):
    """A node that has not followed."""

    name: str
    id: str
    address: str
    reason: str


class _Kept(Struct, frozen=True, kw_only=True):
    """What any holder of a former key may have written, and a new key does not undo."""

    settings: tuple[str, ...] = ()
    imports: tuple[str, ...] | None = ()
    """None: the node has not listed them."""
    imports_without_replica: tuple[str, ...] = ()


async def _kept_from_members(config: Config) -> _Kept:
    if not config.in_cluster:
        return _Kept()
    settings = tuple(read_settings(config.data_dir).options)
    try:
        async with asyncio.timeout(_TIMEOUT_S), own_client(config) as api:
            imports = (await api.imports()).imports
    except (EagleError, TimeoutError):
        return _Kept(settings=settings, imports=None)
    return _Kept(
        settings=settings,
        imports=tuple(each.image for each in imports),
        imports_without_replica=tuple(each.image for each in imports if not each.holders),
    )


def _print_kept(kept: _Kept) -> None:
    if kept == _Kept():
        return
    print("Any host with the former key could change these. They stay; check them if in doubt:")
    if kept.settings:
        names = _some(kept.settings)
        print(f"  the cluster's settings ({names}): eagle-node config show --cluster")
    if kept.imports is None or kept.imports:
        names = _some(kept.imports) if kept.imports else "if there are any"
        print(f"  imports ({names}): eagle-node images --imported")
    if kept.imports_without_replica:
        remedy = "Import again, or let the host that had the replica join again."
        names = _some(kept.imports_without_replica)
        print(f"No live node has a replica of {names}, so pulls may fail. {remedy}")


def _some(names: Sequence[str]) -> str:
    return printable(format_names(names, limit=5))


async def record_removal(config: Config, node_ids: Sequence[str]) -> None:
    """Tell the cluster that these nodes are gone for good. Raises `EagleError`.

    One that runs then leaves, and serves its own host alone.
    """

    def add(settings: SharedSettings) -> SharedSettings:
        return settings.changed(removed=tuple(dict.fromkeys((*settings.removed, *node_ids))))

    await change_shared(config, add)


def rotate(arguments: argparse.Namespace) -> Exit:
    """Rotate the key. FAILURE if a node has not followed, unless the user has allowed that.

    Raises `UsageError` if this host has no key or was removed, and `NoAnswer` if no node runs.
    """
    config = own_config(arguments)
    if config.cluster_key_file is None:
        raise UsageError(f"this host has no cluster key; {GET_A_KEY}, or name its --config")
    require_member(config)
    old = load_key_file(config.cluster_key_file)
    running = running_node(config.data_dir)
    if running is None:
        raise NoAnswer(f"no node runs on {config.data_dir}")
    own = local_address(config.listen_address(running.ports.get("peer", config.peer_port)))
    rotation = _Rotation(
        config,
        old,
        own,
        excluded=arguments.exclude or (),
        is_forced=arguments.force,
        progress=sys.stderr if arguments.json else sys.stdout,
    )
    steps = until_signal(rotation.run(), on_sigterm=Exit.INTERRUPTED, on_sighup=Exit.INTERRUPTED)
    if asyncio.run(steps) is Exit.INTERRUPTED:
        print(f"Interrupted: the nodes may still accept the former key. {_WAIT}", file=sys.stderr)
        return Exit.INTERRUPTED
    rotation.report(as_json=arguments.json)
    return Exit.OK if rotation.is_finished and not rotation.removal_error else Exit.FAILURE


class _Rotation:
    """One run of the command. ``own`` is the peer port of this host's node."""

    def __init__(
        self,
        config: Config,
        old: KeyRing,
        own: Address,
        *,
        excluded: Sequence[str],
        is_forced: bool,
        progress: TextIO,
    ) -> None:
        self._config = config
        self._gone: Sequence[str] = ()
        """The ids of the nodes that have left or were removed earlier."""
        self._removed: list[KeyHolder] = []
        self._old = old
        self._new = new_key()
        self._own = own
        self._excluded = excluded
        self._is_forced = is_forced
        self._progress = progress
        self._identity = NodeIdentity(old)
        self._recipients: list[KeyHolder] = []
        """Those that were sent the new key, whatever they have answered."""
        self._nodes: list[KeyHolder] = []
        """Those that have taken all steps so far."""
        self._stragglers: list[Straggler] = []
        self._on_new_key: set[str] = set()
        """The ids of the nodes that have begun to use it."""
        self._kept = _Kept()
        self._is_locked = False
        self._has_begun = False
        self._is_in_use = False
        self.is_finished = False
        self.removal_error = ""
        """Why the cluster's settings do not name the removed hosts."""

    async def run(self) -> None:
        """Take the steps. Raises `Unavailable` or `UsageError` if nothing has been changed."""
        if self._config.in_cluster:
            with suppress(TimeoutError):
                await asyncio.wait_for(until_shared(self._config), _SETTLE_S)
        self._gone = read_settings(self._config.data_dir).removed
        tls = self._identity.ssl_context(server=False)
        connector = TCPConnector(ssl=tls, limit=0, force_close=True)
        async with new_session(connector) as session:
            nodes = await self._list_nodes(session)
            self._check_excluded(nodes)
            self._admit(nodes)
            if not (self._is_forced or await self._probe(session)):
                return
            self._has_begun = True
            if not await self._spread(session):
                await self._take(session, Step.CANCEL)
                return
            try:
                await self._dismiss()
            except UsageError:
                await self._take(session, Step.CANCEL)
                raise
            new = self._new.primary
            self._identity.use(KeyRing(primary=new, others=(self._old.primary, *self._old.others)))
            self._is_in_use = True
            if await self._take(session, Step.USE):
                self._on_new_key = {each.id for each in self._nodes}
                await asyncio.sleep(_SETTLE_S)
                self.is_finished = await self._take(session, Step.FINISH)
        if self.is_finished:
            self._kept = await _kept_from_members(self._config)

    async def _probe(self, session: ClientSession) -> bool:
        """Whether all nodes answer. To cancel a rotation that has not begun changes nothing.

        A later cancellation removes a key, and nodes then forget what they need in an outage.
        """
        return await self._take(session, Step.CANCEL)

    async def _spread(self, session: ClientSession) -> bool:
        """Have all nodes accept the new key. Returns whether the next step may begin.

        A host that was admitted before the rotation may become a member during this step.
        """
        while await self._take(session, Step.ACCEPT):
            await asyncio.sleep(_SETTLE_S)
            known = {each.id for each in self._nodes} | {each.id for each in self._stragglers}
            known.update(self._gone)
            added = []
            with suppress(Unavailable):
                added = [each for each in await self._list_nodes(session) if each.id not in known]
            self._admit(added)
            if not added:
                return True
        return False

    async def _dismiss(self) -> None:
        """Let the excluded nodes hand their roles over while their key still counts.

        The new key excludes them in any case. Raises `UsageError` if another command has removed
        this host.
        """
        node_ids = {each.id for each in self._removed}
        if not (node_ids and self._config.in_cluster):
            return
        try:
            async with asyncio.timeout(_DISMISS_S):
                await record_removal(self._config, sorted(node_ids))
        except (EagleError, TimeoutError) as error:
            require_member(self._config)
            if not node_ids.issubset(read_settings(self._config.data_dir).removed):
                self.removal_error = str(error) or "this host's node has not got its settings"
            return  # the node passes its copy of the settings on when it can
        with suppress(EagleError, TimeoutError):
            async with asyncio.timeout(_LEAVE_S), own_client(self._config) as api:
                while True:
                    members = (await api.members()).members
                    if not any(each.id in node_ids and each.state == "alive" for each in members):
                        return
                    await asyncio.sleep(0.2)

    async def _list_nodes(self, session: ClientSession) -> list[KeyHolder]:
        try:
            return json.decode(await _call(session, self._own, NODES_PATH), list[KeyHolder])
        except (Unavailable, ValueError) as error:
            raise Unavailable(f"this host's node does not list the nodes: {error}") from error

    def _check_excluded(self, nodes: list[KeyHolder]) -> None:
        for text in self._excluded:
            named = [each for each in nodes if text in _names(each)]
            if not named:
                remedy = (
                    "eagle-node status --cluster lists the hosts. A host that is down and no "
                    "longer listed keeps a valid key until: eagle-node keys rotate"
                )
                raise UsageError(f"the cluster has no host {text!r}; {remedy}")
            present = [each for each in named if each.id not in self._gone]
            if len(present) > 1:
                listed = ", ".join(map(_described, present[:5]))
                raise UsageError(f"several hosts are called {text!r}: {listed}; write an id")
            if any(each.id == stored_node_id(self._config.data_dir) for each in named):
                raise UsageError(f"{text} is this host; run this on another, or: eagle-node leave")

    def _admit(self, nodes: list[KeyHolder]) -> None:
        """Add those that are not excluded. Each is named before it is sent the new key."""
        for each in sorted(nodes, key=lambda each: each.name):
            if not _names(each).isdisjoint(self._excluded):
                self._removed.append(each)
                self._stragglers.append(_straggler(each, _EXCLUDED))
            elif each.id not in self._gone:
                print(f"{_described(each)} gets the new key", file=self._progress, flush=True)
                self._nodes.append(each)
                self._recipients.append(each)

    async def _take(self, session: ClientSession, step: Step) -> bool:
        """Have all nodes take a step. Returns whether the next one may begin."""
        body = msgspec.json.encode(StepRequest(step, self._new.primary))
        followed: list[KeyHolder] = []

        async def ask(node: KeyHolder) -> None:
            try:
                await _call(session, node.address, f"{STEP_PATH}/{node.id}", body)
                followed.append(node)
            except Unavailable as error:
                self._is_locked |= isinstance(error, _Locked)
                self._stragglers.append(_straggler(node, str(error)))

        await map_concurrently(ask, self._nodes, limit=_MAX_PARALLEL)
        have_all_followed = len(followed) == len(self._nodes)
        self._nodes = followed
        return bool(followed) and (have_all_followed or (self._is_forced and not self._is_locked))

    def report(self, *, as_json: bool) -> None:
        """Print the result, and what to do about the nodes that have not followed."""
        stragglers = sorted(self._stragglers, key=lambda each: each.name)
        key_id = (self._new if self._is_in_use else self._old).key_id()
        if as_json:
            followed = sorted(each.name for each in self._nodes)
            head = {"finished": self.is_finished, "key": key_id}
            sent_to = [
                {"name": each.name, "id": each.id, "address": each.address.host}
                for each in self._recipients
            ]
            nodes = {"sent_to": sent_to, "followed": followed, "not_followed": stragglers}
            print_json(head | nodes | {"kept": self._kept})
            self._report_removal_error()
            return
        stragglers = [each for each in stragglers if each.reason != _EXCLUDED]
        for each in stragglers:
            print(f"{each.name} ({each.address}) has not followed: {each.reason}")
        count = f"{len(self._nodes)} {'node' if len(self._nodes) == 1 else 'nodes'}"
        again = "Run this again when these nodes can follow, or leave them behind with --force."
        if self._is_locked:
            again = _WAIT
        elif self._removed:
            again += " If they are gone too, name them all in one eagle-node remove."
        if self.is_finished:
            print(
                f"key {key_id} is in use on {count}; {self._old.key_id()} is not accepted any more"
            )
            if any(each.id not in self._on_new_key for each in stragglers):
                print("A node that was left behind needs: eagle-node join --force ADDRESS TOKEN")
            if names := [each.name for each in stragglers if each.id in self._on_new_key]:
                print(
                    f"The new key is in use on {format_names(names)} too, but the old one is still "
                    "accepted there. Run this again when all nodes answer."
                )
            for node in self._removed:
                state = "has no valid key now" if self.removal_error else "is removed"
                print(f"{_described(node)} {state}; there, run: eagle-node uninstall")
            self._report_removal_error()
            print(_FORGOTTEN)
            _print_kept(self._kept)
        elif self._is_in_use:
            print(f"key {key_id} is in use on {count}, but the old one is still accepted. {again}")
        elif self._has_begun and self._nodes:
            print(f"key {key_id} is still in use. {again}")
            print(_FORGOTTEN)
        else:
            print(f"Nothing has changed: key {key_id} is still in use. {again}")

    def _report_removal_error(self) -> None:
        if self.removal_error:
            ids = " ".join(each.id[:8] for each in self._removed)
            print(
                f"The cluster has not recorded the removal: {self.removal_error}. Until it has, "
                f"the next rotation fails. Run again: eagle-node remove {ids}",
                file=sys.stderr,
            )


def _names(node: KeyHolder) -> set[str]:
    return {node.name, node.id, node.id[:8], node.address.host}


def _described(node: KeyHolder) -> str:
    """A member chooses its own name, so its address and id follow."""
    return printable(f"{node.name} ({node.address.host}, id {node.id[:8]})")


def _straggler(node: KeyHolder, reason: str) -> Straggler:
    return Straggler(name=node.name, id=node.id, address=node.address.host, reason=reason)


async def _call(session: ClientSession, node: Address, path: str, body: bytes = b"") -> bytes:
    """POST ``body``, or GET if it is empty. Raises `Unavailable`."""
    method = "POST" if body else "GET"
    headers = {"Content-Type": "application/json"}
    try:
        async with (
            asyncio.timeout(_TIMEOUT_S),
            session.request(
                method, f"https://{node}{path}", data=body, headers=headers, allow_redirects=False
            ) as response,
        ):
            answer = await read_body(response, _MAX_ANSWER)
    except (ClientError, TimeoutError) as error:
        raise Unavailable(f"it does not answer: {error_text(error)}") from error
    if response.status >= 300:
        kind = _Locked if response.status == 423 else Unavailable
        raise kind(printable(answer[:500].decode(errors="replace")))
    return answer
