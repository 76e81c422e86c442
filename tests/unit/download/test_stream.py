"""When a node trusts an authorization by a seeder."""

from __future__ import annotations

from pathlib import Path

import pytest
from aiohttp import ClientSession

from eagle_node.common.layout import LAYOUT_VERSION
from eagle_node.common.net import Address
from eagle_node.common.tasks import RateLimit, monotonic
from eagle_node.common.values import digest_of
from eagle_node.config.config import Config
from eagle_node.download.context import DownloadContext
from eagle_node.download.manager import DownloadManager
from eagle_node.download.segment_client import HttpTraffic, SegmentClient
from eagle_node.registry.authorization import AuthorizationCache, AuthorizationMemory
from eagle_node.registry.credentials import CredentialForwarding, SeederTrust
from eagle_node.registry.names import BlobRef, Repository
from eagle_node.rpc.client import SeederClient
from eagle_node.rpc.messages import FetchReply, InlineEvent, LayoutEvent
from eagle_node.torrent.peers import LocalTracker
from eagle_node.tracker.client import TrackerClient
from tests.integration.seeder.clients import RIGHT, Checker
from tests.integration.torrent.rig import Rig, Script, origin_sending, own_node, rig
from tests.unit.rpc.examples import Handler, serving

DATA = b"a small blob"
BLOB = BlobRef(Repository("registry.test", "team/app"), digest_of(DATA))
TTL_S, TOLD_S = 3600.0, 3000.0


def context(
    node: Rig, seeder: Address, client: SeederClient, http: ClientSession, *, sealed: bool
) -> DownloadContext:
    """What downloads work with on a node that knows one seeder and no tracker."""

    async def no_login(registry: str) -> None:
        return None

    async def report() -> None:
        pass

    own = own_node(seeder, torrent_port=node.swarm.port)
    unlimited = RateLimit(0)
    return DownloadContext(
        own_node=own,
        session=node.swarm,
        seeder_client=client,
        tracker=TrackerClient([]),
        local_tracker=LocalTracker(),
        segments=SegmentClient(
            http,
            own_node=own,
            tls=None,
            download=unlimited,
            silence_s=3.0,
            traffic=HttpTraffic(node.metrics),
        ),
        config=Config(),
        metrics=node.metrics,
        credential_forwarding=CredentialForwarding(no_login, SeederTrust(is_encrypted=sealed)),
        download_limit=unlimited,
        clock=monotonic,
        announce_now=report,
    )


@pytest.mark.parametrize("sealed", [True, False], ids=["key", "no-key"])
@pytest.mark.parametrize(
    "reply",
    [
        LayoutEvent(size=1 << 20, version=LAYOUT_VERSION, age_ms=int(TOLD_S * 1000)),
        InlineEvent(data=DATA, age_ms=int(TOLD_S * 1000)),
    ],
    ids=["layout", "inline"],
)
async def test_an_authorization_from_a_seeder_keeps_its_age(
    tmp_path: Path, reply: FetchReply, sealed: bool
) -> None:
    """So it expires on both nodes at the same time.

    Without a cluster key any host could claim it, so the node asks the registry itself.
    """
    authorizations = AuthorizationCache(Checker(), AuthorizationMemory(TTL_S, 0.0, TTL_S))
    async with (
        rig(tmp_path) as node,
        serving(Handler(reply)) as seeder,
        SeederClient() as client,
        ClientSession() as http,
    ):
        manager = DownloadManager(
            cache=node.cache,
            downloads=node.downloads,
            authorizations=authorizations,
            context=context(node, seeder, client, http, sealed=sealed),
            origin=lambda blob, who: Script(DATA),
            origin_checks=lambda blob, who: origin_sending(b""),
        )
        download, _ = await manager.join(BLOB, RIGHT, whole=True)
        assert download is not None
        await download.wait_opened()
        grant = await authorizations.check(BLOB, RIGHT)
    assert TOLD_S <= grant.age_s < TOLD_S + 60 if sealed else grant.age_s == 0
