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
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from time import thread_time

from aiohttp import web
from msgspec.structs import asdict
from yarl import URL

from eagle_node.app.activity import JobEvents, PullReports
from eagle_node.app.api import add_forwarded_api, serve, start_api, start_webhooks
from eagle_node.app.identity import NodePorts, follow_address, lock_data_dir
from eagle_node.app.parts import (
    Base,
    Content,
    Registries,
    Sharing,
    open_base,
    open_content,
    open_registries,
    open_sharing,
    torrent_host,
)
from eagle_node.common.files import write_atomically
from eagle_node.common.http_server import csrf_middleware
from eagle_node.common.net import Address, bound_address, end_lost_connections, is_loopback
from eagle_node.common.tasks import failed_tasks
from eagle_node.common.values import Digest
from eagle_node.config.config import Config
from eagle_node.config.values import Role
from eagle_node.download.bandwidth_probe import BandwidthProbe
from eagle_node.download.manager import DownloadManager
from eagle_node.download.own_node import OwnNode
from eagle_node.download.prefetcher import Prefetcher
from eagle_node.download.segment_server import SegmentServer
from eagle_node.preheat.jobs import JobStore, PreheatService
from eagle_node.preheat.worker import PreheatWorker
from eagle_node.proxy.blobs import BlobHandler
from eagle_node.proxy.files import ResolveHandler
from eagle_node.proxy.manifests import ManifestHandler, PrefetchNotifier
from eagle_node.proxy.pulls import Pulls
from eagle_node.proxy.server import Proxy
from eagle_node.registry.credentials import Credentials
from eagle_node.registry.endpoints import registries_by_origin
from eagle_node.registry.images import BlobDescriptor, ManifestContent
from eagle_node.registry.manifests import ManifestCache
from eagle_node.registry.names import Repository
from eagle_node.rpc.remote_registry import FilesViaSeeder
from eagle_node.seeder.service import SeederService
from eagle_node.tracker.server import TrackerServer

log = logging.getLogger(__name__)
__all__ = ["NodePorts", "run_node"]
_SHORT_GC_S = 0.02
"""A full garbage collection that takes longer delays the next one ..."""
_GC_DELAY = 5000
"""... by this many collections of the middle generation for each further second."""


async def run_node(config: Config, *, ready: Callable[[NodePorts], None] | None = None) -> None:
    """Run a node until cancelled; ``ready`` is called once it serves.

    Raises `StartError` or `UsageError` if it cannot start. While it runs, ``ports.json`` in the
    data directory lists its ports.
    """
    ports_file = config.data_dir / "ports.json"
    async with AsyncExitStack() as stack:
        stack.enter_context(lock_data_dir(config.data_dir))
        _raise_file_limit()
        ports_file.unlink(missing_ok=True)
        failed_tasks.set({})
        base = await build(config, stack)
        ports = NodePorts(**base.own.ports)
        stack.callback(ports_file.unlink, missing_ok=True)
        write_atomically(ports_file, json.dumps(asdict(ports)).encode())
        _log_start(base.own, ports, is_encrypted=base.identity is not None)
        stack.enter_context(_short_collections())
        if ready is not None:
            ready(ports)
        try:
            async with asyncio.TaskGroup() as tasks:
                for name, work in base.work.items():
                    tasks.create_task(work(), name=name)
        except asyncio.CancelledError:
            # Python 3.11.2 (Debian 12) lets timeouts end in CancelledError while a task counts as
            # cancelled, and what closes now has timeouts.
            if (task := asyncio.current_task()) is not None:
                task.uncancel()
            raise


async def build(config: Config, stack: AsyncExitStack) -> Base:
    """All parts, listening; raises `StartError` or `UsageError` naming what is wrong."""
    base = await open_base(config, stack)
    content = await open_content(base)
    registries = await open_registries(base, content)
    sharing = await open_sharing(base, content, registries)
    if config.measure_bandwidth:
        measure_bandwidth(base, registries, sharing)
    await serve_nodes(base, content, sharing)
    seeder = await start_seeder(base, content, registries, sharing)
    await join_cluster(base, sharing)
    preheater = await start_preheating(base, content, registries, sharing)
    reports = PullReports(base.events)
    await start_proxy(base, content, registries, sharing, seeder, reports)
    await start_api(base, content, registries, sharing, preheater, reports)
    await start_webhooks(base, preheater)
    if not config.advertise:
        base.work["address"] = partial(
            follow_address,
            *(config, base.own.host, base.own.other_hosts),
            partial(move, base, content, sharing),
        )
    return base


def measure_bandwidth(base: Base, registries: Registries, sharing: Sharing) -> None:
    """Measure this node's link against others, for the trackers and for the choice of seeders."""
    probe = BandwidthProbe(
        own_node=base.own,
        segments=sharing.context.segments,
        is_idle=lambda: not sharing.downloads.running(),
        metrics=base.metrics,
    )
    registries.origins.scheduler.link_rate = lambda: probe.rate
    if base.own.cluster is not None:
        probe.on_rate.append(base.own.cluster.note_link_rate)
    sharing.announcer.measured = lambda: probe.results
    sharing.announcer.on_probe_targets.append(probe.measure)
    base.work["links"] = probe.run


async def serve_nodes(base: Base, content: Content, sharing: Sharing) -> None:
    """Send segments over HTTP and, where the node may be a tracker, answer as one."""
    config, listener = base.config, base.listeners.http
    on_loopback = is_loopback(bound_address(listener).host)
    names = tuple(URL(url).host or "" for url in config.tracker) if on_loopback else None
    app = web.Application(middlewares=[csrf_middleware(names)])
    if base.runs(Role.TRACKER):
        database = config.data_dir / "tracker.sqlite"
        tracker = await base.open(
            TrackerServer(config, base.metrics, database, own_address=base.own.tracker_address)
        )
        app = tracker.app(names)
        if base.identity is not None:
            await add_forwarded_api(base, app)
    segments = SegmentServer(
        sharing.downloads,
        upload=content.limiter.upload,
        traffic=sharing.context.segments.traffic,
    )
    segments.add_to(app)
    tls = base.identity.ssl_context(server=True) if base.identity is not None else None
    await serve(base, app, listener, name="--tracker-port", tls=tls)


async def start_seeder(
    base: Base, content: Content, registries: Registries, sharing: Sharing
) -> SeederService | None:
    """Start the gRPC services if this node can become a seeder."""
    server = base.listeners.seeder
    if server is None:
        return None
    from eagle_node.rpc.server import add_services

    config, origins = base.config, registries.origins
    manager = DownloadManager(sharing.downloads, registries.authorizations, origins)
    prefetcher = Prefetcher(manager, origins.scheduler, limit=config.prefetch)
    base.stack.push_async_callback(prefetcher.aclose)
    names = registries_by_origin(config.registry)
    service = SeederService(
        manager=manager,
        prefetcher=prefetcher,
        scheduler=origins.scheduler,
        own_node=base.own,
        upload=content.limiter.upload,
        remember_size=registries.client.remember_size,
        registry_at=lambda url: names.get(url, url.authority),
        report=sharing.announcer.report_soon,
    )
    add_services(server, service, registries.gateway, sharing.files, base.tracer)
    await server.start()
    base.stack.push_async_callback(server.stop, 1.0)
    return service


async def join_cluster(base: Base, sharing: Sharing) -> None:
    """Join the cluster. The services for other nodes must be running."""
    own = base.own
    if own.cluster is not None:
        await base.open(own.cluster)
        own.ports.update(own.cluster.ports)
        own.cluster.on_change.append(lambda _: _roles_changed(own, sharing))
        sharing.context.tracker.trackers = own.trackers()
        base.work["cluster"] = own.cluster.run


async def start_preheating(
    base: Base, content: Content, registries: Registries, sharing: Sharing
) -> PreheatService:
    """Start this node's preheat jobs, and the worker for preheat tasks."""
    worker = await base.open(
        PreheatWorker(
            node_id=base.own.node_id,
            tracker=sharing.context.tracker,
            fetch=sharing.manager.fetch,
            cached_bytes=content.held,
            on_image=content.images.record_manifest,
        )
    )
    sharing.announcer.on_preheat_tasks.append(worker.check_trackers)
    base.work["preheat_tasks"] = worker.run
    store = await base.open(JobStore(base.config.data_dir / "preheat.sqlite"))
    return await base.open(
        PreheatService(
            store=store,
            registry_client=registries.client,
            tracker=sharing.context.tracker,
            node=base.own.info,
            default_registry=base.config.default_registry,
            is_encrypted=base.identity is not None,
            own_report=worker.report,
            on_change=JobEvents(base.events).publish,
        )
    )


async def start_proxy(
    base: Base,
    content: Content,
    registries: Registries,
    sharing: Sharing,
    seeder: SeederService | None,
    reports: PullReports,
) -> None:
    """Answer container runtimes."""
    listener = base.listeners.proxy
    if listener is None:
        return
    config, metrics = base.config, base.metrics
    manager, seeders = sharing.manager, registries.seeders
    prefetch = PrefetchNotifier(
        order=base.own.owners,
        notify=partial(_prefetch, registries, seeder),
        has_blob=sharing.downloads.has,
        memory=registries.memory,
    )
    base.stack.push_async_callback(prefetch.aclose)
    files_via_seeder = FilesViaSeeder(
        sharing.files,
        registries.client.own_login,
        order=seeders.owners,
        resolver_at=partial(seeders.at, sharing.files),
        trust=seeders.trust,
    )
    pulls = Pulls(metrics, reports.publish)
    manifests = ManifestCache(registries.via_seeder, registries.manifests, registries.memory)
    await base.open(
        Proxy(
            config,
            listener,
            blobs=BlobHandler(manager, registries.authorizations, metrics, pulls),
            manifests=ManifestHandler(
                manifests,
                metrics,
                pulls,
                on_body=prefetch.manifest_served if config.prefetch else None,
                on_manifest=partial(_record_manifest, content, registries),
            ),
            resolver=ResolveHandler(files_via_seeder, registries.files),
            registry_client=registries.client,
            targets=registries.targets,
            tracer=base.tracer,
        )
    )


async def _prefetch(
    registries: Registries,
    own: SeederService | None,
    seeder: Address,
    repository: Repository,
    blobs: Sequence[BlobDescriptor],
    credentials: Credentials,
) -> None:
    """Ask a seeder, which may be this node, to prefetch blobs."""
    registry, seeders = repository.registry, registries.seeders
    if own is not None and seeders.own.is_self(seeder):
        effective = await registries.client.effective_credentials(registry, credentials)
        own.prefetch(repository, blobs, effective)
    elif seeders.own.shares(registry):
        forwardable = await registries.forwarding.forwardable(registry, credentials)
        forwarded = registries.forwarding.for_node(forwardable, seeder)
        await seeders.client.prefetch(seeder, repository, blobs, forwarded)


def _record_manifest(
    content: Content,
    registries: Registries,
    repository: Repository,
    reference: str,
    digest: Digest | None,
    named: ManifestContent,
) -> None:
    """Record the image name and blob sizes of a manifest that was served."""
    content.images.record_pull(repository, reference, digest, named)
    for blob in named.blobs:
        registries.client.remember_size(blob.digest, blob.size)


async def move(base: Base, content: Content, sharing: Sharing, host: str) -> None:
    """Change the advertised address to ``host``. Running downloads continue."""
    session, tracker = content.session, sharing.context.local_tracker
    base.own.move(host)
    session.move(host, listen_host=torrent_host(base.config, host))
    await tracker.move(session.host)
    session.replace_tracker(tracker.url)
    await asyncio.to_thread(end_lost_connections)
    if base.own.cluster is not None:
        base.own.cluster.move(host)
    _roles_changed(base.own, sharing)


def _roles_changed(own: OwnNode, sharing: Sharing) -> None:
    sharing.context.tracker.trackers = own.trackers()
    sharing.announcer.roles_changed()


def _log_start(own: OwnNode, ports: NodePorts, *, is_encrypted: bool) -> None:
    listed = " ".join(f"{key}={port}" for key, port in asdict(ports).items() if port)
    log.info("advertising %s; ports: %s", own.host, listed)
    if not is_encrypted and len(own.seeders()) + len(own.trackers()) > 2:
        log.warning(
            "no --cluster-key-file: any host that reaches the ports of this node can "
            "join and read blobs"
        )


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

    gc.collect()
    gc.freeze()
    gc.enable()
    gc.callbacks.append(pace)
    try:
        yield
    finally:
        gc.callbacks.remove(pace)


def _raise_file_limit() -> None:
    """Raise the open file limit: each peer connection and open segment needs a descriptor."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
