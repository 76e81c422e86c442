"""Builds and runs a node.

`build` first opens the ports, the cache and the clients (see ``parts``). Then it starts the
services for other nodes, joins the cluster, and starts the proxy and the control API.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import resource
import socket
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence, Set
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from time import thread_time
from typing import Any

from aiohttp import web
from yarl import URL

from eagle_node.app.activity import JobEvents, PullReports, follow_rollouts
from eagle_node.app.api import add_forwarded_api, serve_peer_port, start_api, start_webhooks
from eagle_node.app.clones import CloneWatch
from eagle_node.app.control import NodeControl
from eagle_node.app.health import NetworkMonitor, watch_fitness
from eagle_node.app.identity import ON_PEER_PORT, follow_address, hold_data_dir
from eagle_node.app.imports import start_imports
from eagle_node.app.keys import KeyService
from eagle_node.app.listeners import retry_write
from eagle_node.app.parts import Parts
from eagle_node.app.problems import check_roles
from eagle_node.app.reload import (
    ConfigLoader,
    Refusal,
    Reloader,
    alone,
    check_usable,
    is_removed,
    with_rebuilt,
)
from eagle_node.app.shared_settings import SettingsSync
from eagle_node.catalog.service import ImportService
from eagle_node.common import yamux
from eagle_node.common.budget import free_garbage, renew_budget
from eagle_node.common.errors import StartError, UsageError
from eagle_node.common.files import write_atomically
from eagle_node.common.http_server import csrf_middleware, forget_handlers
from eagle_node.common.listener import Preface
from eagle_node.common.net import Address, end_lost_connections, is_loopback
from eagle_node.common.tasks import failed_tasks
from eagle_node.common.threads import started_executor
from eagle_node.common.tls_server import shrink_tls_buffers
from eagle_node.common.values import Digest
from eagle_node.config.config import Config
from eagle_node.config.shared import SharedSettings
from eagle_node.config.values import Role
from eagle_node.download.prefetcher import Prefetcher
from eagle_node.hub.files import FileSender, Mismatches
from eagle_node.hub.mirror import HubMirror
from eagle_node.peer.bandwidth_probe import serve_probes
from eagle_node.peer.lag import LagReporter
from eagle_node.peer.paths import answer_check
from eagle_node.peer.protocol import FetchCall, NearestZoneCall, ProbeCall, SeedCall
from eagle_node.peer.sender import Sender
from eagle_node.peer.server import CallServer
from eagle_node.preheat.jobs import JobStore, PreheatService
from eagle_node.preheat.keeper import Keeper
from eagle_node.preheat.worker import PreheatWorker
from eagle_node.proxy.blobs import BlobHandler
from eagle_node.proxy.files import ResolveHandler
from eagle_node.proxy.logins import Logins
from eagle_node.proxy.manifests import ManifestHandler, PrefetchNotifier
from eagle_node.proxy.pulls import Pulls
from eagle_node.proxy.reverse_proxy import ReverseProxy
from eagle_node.proxy.server import Proxy
from eagle_node.registry.authorization import ManifestQuery
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.images import BlobDescriptor, ManifestContent
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.rollouts.service import RolloutService, serve_board
from eagle_node.seeder.service import RootService, SeederService
from eagle_node.tracker.server import TrackerServer

log = logging.getLogger(__name__)
_OWN_THREADS = 6
"""For `asyncio.to_thread`, which the node's own long-lived tasks use."""
_SHORT_GC_S = 0.02
"""A full garbage collection that takes longer delays the next one ..."""
_GC_DELAY = 5000
"""... by this many collections of the middle generation for each further second."""


async def run_node(
    config: Config,
    *,
    load: Callable[[SharedSettings], Config],
    ready: Callable[[Reloader, Mapping[str, socket.socket]], None],
    listeners: Mapping[str, socket.socket],
) -> None:
    """Run a node until cancelled. ``ready`` gets its listeners once it serves.

    Those, and the ``listeners`` that are open already, have the names of ``ports.json``.
    ``load`` reads the configuration again, with the cluster's settings that it is given.
    Raises `StartError` or `UsageError` if the node cannot start. While it runs, ``ports.json`` in
    the data directory lists its ports, once the disk has room for it.

    A clone that takes a new id is built again with the same listeners, and so is a node for some
    changes of its configuration; ``ready`` is called again. If it cannot start with such a change,
    it goes on without it.
    """
    with hold_data_dir(config.data_dir) as lock_again:
        _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)  # one per peer and open blob
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
        shrink_tls_buffers()
        asyncio.get_running_loop().set_default_executor(started_executor(_OWN_THREADS, "asyncio"))
        loaded, refusal = _usable(config, load)
        loader = ConfigLoader(config.data_dir, load)
        reload_error = ""
        config = alone(loaded) if is_removed(loaded) else loaded
        former: Config | None = None
        may_replace_id = True
        is_rebuilt = False
        while True:
            async with AsyncExitStack() as stack:
                failed_tasks.set({})
                renew_budget()
                parts = Parts(config, stack, listeners)
                reloader = Reloader(parts, loader.load, loaded, reload_error, refusal)
                clones = CloneWatch(parts, may_replace=may_replace_id)
                try:
                    await _start(parts, reloader, clones)
                except (StartError, UsageError) as error:
                    if former is None and is_rebuilt:  # systemd retries only a `StartError`
                        raise StartError(str(error)) from error
                    if former is None:
                        raise
                    refusal = Refusal(loaded, f"configuration not reloaded: {error}")
                    log.error("%s; the node continues as before", refusal.reason)
                    loaded = with_rebuilt(loaded, former)
                    config = former
                    former = None
                else:
                    ready(reloader, parts.listeners.sockets)
                    stack.enter_context(_short_collections())  # the former node is garbage now
                    if is_rebuilt:  # a SIGHUP may have reached the former node after its end
                        parts.work["reload"] = reloader.follow
                    await _work(parts, clones.until_replaced, reloader.until_rebuild)
                    is_rebuilt = True
                    if clones.has_replaced:
                        may_replace_id = False
                        reloader.note_new_id()
                    reload_error = reloader.error
                    refusal = reloader.refusal
                    loaded = reloader.loaded
                    former = reloader.applied()
                    config = reloader.next_config()
                    lock_again()
                listeners = _kept_listeners(parts, config)


def _usable(
    config: Config, load: Callable[[SharedSettings], Config]
) -> tuple[Config, Refusal | None]:
    """``config``, or that of this host alone and the reason. Raises `UsageError`.

    A later release may set something for the cluster that would keep this node from starting.
    """
    try:
        check_usable(config)
    except UsageError as error:
        own = load(SharedSettings())
        check_usable(own)
        return own, Refusal(config, f"some of the cluster's settings are ignored: {error}")
    return config, None


async def _start(parts: Parts, reloader: Reloader, clones: CloneWatch) -> None:
    ports_file = parts.config.data_dir / "ports.json"
    ports_file.unlink(missing_ok=True)
    await build(parts, reloader, clones)
    parts.stack.callback(_remove_if_possible, ports_file)
    write_ports = partial(write_atomically, ports_file, json.dumps(parts.ports).encode())
    try:
        write_ports()
    except OSError as error:
        log.warning("cannot write %s: %s; trying again", ports_file, error.strerror)
        parts.work["ports file"] = partial(retry_write, write_ports)
    _log_start(parts)


def _remove_if_possible(path: Path) -> None:
    """The disk may have become read-only."""
    with suppress(OSError):
        path.unlink()


def _kept_listeners(parts: Parts, config: Config) -> dict[str, socket.socket]:
    """Duplicates of the listeners that have the same address in ``config``."""
    old = parts.config
    has_moved = {
        "models": old.models_listen != config.models_listen,
        "metrics": old.metrics_listen != config.metrics_listen,
    }
    return {
        name: each.dup()
        for name, each in parts.listeners.sockets.items()
        if not has_moved.get(name)
    }


async def _work(parts: Parts, *ends: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run the node's tasks until one of ``ends`` returns."""
    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(work(), name=name) for name, work in parts.work.items()]
        waiting = [tasks.create_task(end()) for end in ends]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for each in (*running, *waiting):
            each.cancel()


async def build(parts: Parts, reloader: Reloader, clones: CloneWatch) -> None:
    """Open all parts and start the services; an error names what is wrong."""
    await parts.open_all()
    config = parts.config
    own = parts.own
    parts.traffic.on_change.append(lambda: own.note_upload_limit(parts.traffic.limits.upload))
    if config.measure_bandwidth:
        measure_bandwidth(parts)
    rollouts = follow_rollouts(parts)
    prefetcher = await start_seeder(parts) if parts.runs(Role.SEEDER) else None
    imports = await start_imports(parts)
    await serve_nodes(parts, prefetcher, imports)
    network = NetworkMonitor(own, parts.health)
    parts.work["network"] = network.run
    if own.cluster is not None:  # only now can this node answer in the roles that it may get
        await parts.open(own.cluster)
        own.cluster.on_change.append(lambda _: _roles_changed(parts))
        parts.tracker.trackers = own.trackers()
        parts.work["cluster"] = own.cluster.run
        parts.work["fitness"] = partial(watch_fitness, parts, own.cluster, network)
        parts.problem_checks.append(partial(check_roles, own))
    else:
        parts.problem_checks.append(parts.tracker.problems)
    shared = None
    if own.cluster is not None and parts.key_file is not None:
        shared = SettingsSync(config, own.node_id, own.cluster, parts.key_file, reloader.follow)
        parts.work["cluster settings"] = shared.run
    preheater = await start_preheating(parts, shared)
    parts.idle_checks.append(preheater.is_idle)
    if imports is not None:
        parts.idle_checks.append(imports.is_idle)
        parts.problem_checks.append(imports.replicas.problems)
    reports = PullReports(parts.events)
    parts.problem_checks.append(reports.not_shared)
    keeper = start_keeper(parts)
    reloader.on_reload.append(keeper.retry_all)
    if parts.blob_store is not None:
        reloader.on_reload.append(parts.blob_store.retry)
    if parts.runs(Role.PROXY):
        await start_proxy(parts, prefetcher, reports, rollouts, keeper)
    control = NodeControl(
        parts, preheater, reports, reloader, clones, network, rollouts, keeper, shared, imports
    )
    parts.work["announcer"] = partial(parts.announcer.run, control.summary)
    await start_api(parts, control, imports, shared)
    if config.webhook_listen is not None:
        await start_webhooks(parts, config.webhook_listen, preheater, reloader.next_config)
    follow_addresses(parts)


def follow_addresses(parts: Parts) -> None:
    """Follow this host's address, and the names of static roles that DNS has not answered yet."""
    config = parts.config
    own = parts.own
    names = parts.role_names

    def on_found() -> None:
        own.find_own_entries(names.is_local)
        _roles_changed(parts)

    def others() -> Set[str]:
        return own.other_hosts() or names.seeder_hosts()

    parts.work["role names"] = partial(names.follow, on_found)
    if not config.advertise:
        moved = partial(move, parts)
        parts.work["address"] = partial(follow_address, config, own.host, others, moved)


def measure_bandwidth(parts: Parts) -> None:
    """Measure this node's link against others, for the trackers and for the choice of seeders."""
    probe = parts.probe
    if parts.own.cluster is not None:
        probe.on_rate.append(parts.own.cluster.note_link_rate)
    parts.announcer.on_probe_targets.append(
        lambda peers: probe.measure([each for each in peers if each.host != parts.own.host])
    )
    parts.work["links"] = probe.run


async def serve_nodes(
    parts: Parts, prefetcher: Prefetcher | None, imports: ImportService | None
) -> None:
    """Serve the peer port: the data path, the tracker; with a key joins, rotations and the API."""
    config = parts.config
    listener = parts.peer_listener
    identity = parts.identity
    on_loopback = is_loopback(listener.address.host)
    names = tuple(URL(url).host or "" for url in config.tracker) if on_loopback else None
    app = web.Application(middlewares=[csrf_middleware(names)])
    if parts.runs(Role.TRACKER):
        database = config.data_dir / "tracker.sqlite"
        address = parts.own.tracker_address
        tracker = TrackerServer(config, parts.metrics, database, own_address=address)
        app = (await parts.open(tracker)).app(names)
        serve_board(app, tracker.zone_of)
        parts.problem_checks.append(tracker.problems)
    calls = CallServer(app, parts.trust, config.registry, parts.tracer, parts.registry)
    _add_calls(parts, calls, prefetcher)
    serve_probes(app, parts.traffic.upload)
    reporter = LagReporter(parts.tracker, parts.own.node_id, lambda: parts.probe.best_rate)
    sender = Sender(parts.cache, parts.traffic, identity, reporter)
    listener.add_handler(Preface.TRANSFER, sender.serve)
    listener.add_handler(Preface.ECHO, answer_check, counts_as_idle=True)
    if identity is None or parts.key_file is None:
        await serve_peer_port(parts, app)
        return
    keys = KeyService(config, parts.key_file, identity, parts.own, parts.tracker, parts.catalog)
    keys.add_to(app)
    parts.problem_checks.append(keys.problems)
    if imports is not None:
        imports.exchange.add_to(app)
        imports.replicas.add_to(app)
    await add_forwarded_api(parts, app)
    tls = identity.ssl_context(server=True, alpn=yamux.ALPN)
    listener.add_handler(Preface.JOIN, keys.answer_join, counts_as_idle=True)
    server = await serve_peer_port(parts, app, tls)
    identity.on_change.append(server.end_keep_alive)


def _add_calls(parts: Parts, server: CallServer, prefetcher: Prefetcher | None) -> None:
    def note_size(digest: Digest, size: int) -> None:
        if parts.trust.believes_nodes:
            parts.registry.remember_size(digest, size)

    roots = RootService(
        parts.manager,
        parts.own,
        scheduler=parts.scheduler,
        holder_finder=parts.holder_finder,
        announcer=parts.announcer,
        traffic=parts.traffic,
        prefetcher=prefetcher,
        is_origin_failing=parts.registry.health.is_failing,
        note_size=note_size,
    )
    server.add(FetchCall, roots.fetch)
    if parts.runs(Role.TRACKER):
        server.add(NearestZoneCall, parts.nearest_zones.answer)
    if parts.bittorrent is not None:
        server.add(SeedCall, parts.bittorrent.answer_seed)
    if prefetcher is not None:
        SeederService(
            parts.gateway_for,
            parts.own.is_in_zone,
            parts.file_resolver,
            prefetcher,
            parts.traffic,
            note_size,
        ).add_to(server)
        server.add(ProbeCall, parts.nearest_zones.probe)


async def start_seeder(parts: Parts) -> Prefetcher:
    """Start what only a seeder has: its prefetcher, and with BitTorrent its gRPC service."""
    config = parts.config
    has_holder = parts.holder_finder.has_holder_in_zone
    prefetcher = Prefetcher(
        parts.manager, parts.scheduler, parts.metrics, has_holder=has_holder, limit=config.prefetch
    )
    parts.stack.push_async_callback(prefetcher.aclose)
    if parts.bittorrent is not None:
        from eagle_node.bittorrent.service import MetaInfoServer

        server = MetaInfoServer(
            config.listen_address(config.seeder_port),
            partial(parts.bittorrent.answer_metainfo, parts.manager),
            identity=parts.identity,
            trust=parts.trust,
            registries=config.registry,
        )
        parts.ports["grpc"] = (await parts.open(server)).port
    return prefetcher


async def start_preheating(parts: Parts, shared: SettingsSync | None) -> PreheatService:
    """Start this node's preheat jobs, and the worker for preheat tasks."""
    worker = PreheatWorker(
        node_id=parts.own.node_id,
        tracker=parts.tracker,
        trust=parts.trust,
        endpoints=parts.registry.endpoints,
        manager=parts.manager,
        manifests=ManifestCache(parts.authorizations, parts.manifests),
        models=parts.models,
        cached_bytes=parts.cached_bytes,
        on_image=parts.images.record_manifest,
        on_model=parts.images.record_model,
    )
    parts.announcer.on_preheat_tasks.append(worker.check_trackers)
    parts.work["preheat_tasks"] = worker.run
    return await parts.open(
        PreheatService(
            store=await parts.open(JobStore(parts.config.data_dir / "preheat.sqlite")),
            registry_client=parts.registry,
            imports=parts.imports,
            models=parts.models,
            tracker=parts.tracker,
            node=parts.own.info,
            members=parts.own.live_members,
            removed=lambda: frozenset(shared.own.removed if shared else ()),
            config=parts.config,
            trust=parts.trust,
            is_public=parts.is_public,
            worker=worker,
            on_change=JobEvents(parts.events).publish,
        )
    )


def start_keeper(parts: Parts) -> Keeper:
    """Keep the entries of ``--keep``. Raises `UsageError` for a malformed one."""
    cluster = parts.own.cluster

    def known_blobs(name: str) -> Sequence[BlobDescriptor]:
        image = parts.images.by_name.get(name)
        return image.descriptors() if image else ()

    def note_imports() -> None:
        keeper.note_imports({name: each.id for name, each in parts.catalog.imported.items()})

    keeper = Keeper(
        parts.config,
        parts.manager,
        ManifestCache(parts.authorizations, parts.manifests),
        parts.models,
        parts.registry.endpoints,
        known_blobs=known_blobs,
        on_model=parts.images.record_model,
        on_image=parts.images.record_manifest,
        has_joined=lambda: cluster is None or cluster.has_joined,
    )
    if parts.config.keep:
        parts.work["keeper"] = keeper.run
        parts.key_removal.on_forgotten.append(keeper.forget)
        parts.manifests.on_tag.append(keeper.note_tag)
        parts.catalog.on_change.append(note_imports)
        note_imports()
    return keeper


async def start_proxy(
    parts: Parts,
    prefetcher: Prefetcher | None,
    reports: PullReports,
    rollouts: RolloutService,
    keeper: Keeper,
) -> None:
    """Answer container runtimes."""
    prefetch = PrefetchNotifier(
        order=parts.own.owners,
        pending_order=parts.nearest_zones.pending,
        notify=partial(_prefetch, parts, prefetcher),
        has_blob=parts.manager.has,
        authorizations=parts.authorizations,
    )
    parts.stack.push_async_callback(prefetch.aclose)
    on_manifest = partial(_on_manifest, parts, prefetch)
    manifests = ManifestCache(parts.authorizations, parts.manifests)
    logins = Logins(parts.registry, parts.authorizations)
    pulls = Pulls(parts.metrics, reports.publish)
    pulls.on_begin.append(rollouts.follow_pull)
    pulls.on_available.append(reports.forget_failure)
    pulls.on_available.append(keeper.note_available)
    pulls.on_failed.append(reports.note_failure)
    pulls.on_not_shared.append(reports.note_not_shared)
    mismatches = await parts.open(Mismatches(parts.files))
    parts.downloads.on_start.append(mismatches.watch)
    on_file = partial(parts.images.record_model, is_pull=True)
    model_files = FileSender(
        parts.models, parts.manager, mismatches, pulls, on_file, parts.images.former_files
    )
    proxy = await parts.open(
        Proxy(
            parts.config,
            parts.listeners.sockets["proxy"],
            blobs=BlobHandler(
                parts.manager, parts.authorizations, parts.metrics, pulls, prefetch.blob_requested
            ),
            manifests=ManifestHandler(
                manifests, parts.registry.endpoints, logins, parts.metrics, pulls, on_manifest
            ),
            resolver=ResolveHandler(parts.files_via_seeder, parts.files),
            hub=HubMirror(model_files, ReverseProxy(parts.registry, parts.metrics)),
            registry_client=parts.registry,
            targets=parts.targets,
            tracer=parts.tracer,
            models_listener=parts.listeners.sockets.get("models"),
            mirror_listener=parts.listeners.sockets.get("mirror"),
        )
    )
    parts.idle_checks.append(proxy.is_idle)
    parts.problem_checks.append(proxy.problems)
    parts.on_rebuild.append(proxy.stop_accepting)


def _on_manifest(
    parts: Parts,
    prefetch: PrefetchNotifier,
    query: ManifestQuery,
    digest: Digest | None,
    named: ManifestContent,
) -> None:
    """Record a manifest that a client got, and prepare for the requests of its blobs."""
    parts.images.record_manifest(query.repository, query.reference, digest, named, is_pull=True)
    for blob in named.blobs:
        parts.registry.remember_size(blob.digest, blob.size)

    def is_from_origin(blob: BlobDescriptor) -> bool:
        return not parts.imports.has(BlobRef(query.repository, blob.digest))

    blobs = filter(is_from_origin, named.blobs)
    if largest := max(blobs, key=lambda each: each.size, default=None):
        sample = BlobRef(query.repository, largest.digest)
        parts.nearest_zones.expect(sample, query.credentials, largest.size)
    layers = list(filter(is_from_origin, named.layers))
    if parts.config.prefetch and digest is not None and layers:
        prefetch.manifest_served(BlobRef(query.repository, digest), layers)


async def _prefetch(
    parts: Parts,
    own: Prefetcher | None,
    seeder: Address,
    repository: Repository,
    blobs: Sequence[BlobDescriptor],
    credentials: Credentials,
) -> None:
    """Ask a seeder, which may be this node, to prefetch blobs."""
    if own is not None and parts.own.is_self(seeder):
        effective = await parts.registry.effective_credentials(repository.registry, credentials)
        for blob in blobs:
            own.note(BlobRef(repository, blob.digest), blob.size, effective)
    elif parts.own.shares(repository.registry):
        first = BlobRef(repository, blobs[0].digest)
        forwarded = await parts.forwarding.credentials_for_blob(seeder, first, credentials)
        if forwarded is not None:
            await parts.seeder_client.prefetch(seeder, repository, blobs, forwarded)


async def move(parts: Parts, host: str) -> None:
    """Change the advertised address to ``host``. Running downloads continue."""
    parts.own.move(host)
    if parts.bittorrent is not None:
        await parts.bittorrent.move()
    await asyncio.to_thread(end_lost_connections)
    if parts.own.cluster is not None:
        parts.own.cluster.move(host)
    _roles_changed(parts)


def _roles_changed(parts: Parts) -> None:
    parts.tracker.trackers = parts.own.trackers()
    parts.announcer.roles_changed()


def _log_start(parts: Parts) -> None:
    ports = {name: port for name, port in parts.ports.items() if name not in ON_PEER_PORT}
    listed = " ".join(f"{name}={port}" for name, port in ports.items() if port)
    log.info("advertising %s; ports: %s", parts.own.host, listed)
    if no_key := parts.trust.finding():
        log.warning("%s; %s", no_key.text, no_key.remedy)


@contextmanager
def _short_collections() -> Iterator[None]:
    """Keep full garbage collections short and rare, because they stop the event loop.

    They skip the objects of the start, which would double their time. And the longer one takes, the
    later is the next: it takes 100 ms in a tracker with 100,000 nodes.
    """
    young, middle, old = gc.get_threshold()
    began = 0.0

    def pace(phase: str, collection: dict[str, int]) -> None:
        nonlocal began
        if collection["generation"] == 2:
            if phase == "stop":
                excess_s = max(0.0, thread_time() - began - _SHORT_GC_S)
                gc.set_threshold(young, middle, old + int(excess_s * _GC_DELAY))
            began = thread_time()

    forget_handlers()
    free_garbage()
    gc.freeze()
    gc.enable()
    gc.callbacks.append(pace)
    try:
        yield
    finally:
        gc.callbacks.remove(pace)
        gc.unfreeze()
