"""What only a hub does."""

from __future__ import annotations

from functools import partial

from eagle_node.common.values import digest_of
from eagle_node.config.values import RegistryConfig
from eagle_node.download.resuming_stream import ResumingStream
from eagle_node.hub.upstream import HubUpstream
from eagle_node.registry.credentials import ANONYMOUS
from eagle_node.registry.files import FileRef
from eagle_node.registry.responses import RequestedRange
from tests.integration.registry.builders import CONTENT, client_for
from tests.support.hub import running_hub
from tests.support.origin import NAME


async def test_a_file_is_read_in_bounded_ranges_of_which_only_the_first_asks_the_hub() -> None:
    async with running_hub() as hub, client_for(RegistryConfig(name=NAME, url=hub.url)) as client:
        commit = hub.commit("team/model", {"model.bin": CONTENT})
        blob = FileRef(NAME, f"/team/model/resolve/{commit}/model.bin").blob(digest_of(CONTENT))
        source = partial(HubUpstream(client, len(CONTENT) // 3).open, blob, ANONYMOUS)
        body = bytearray()
        async with ResumingStream(
            source, RequestedRange(), size=None, retries=1, subject=""
        ) as stream:
            while left := stream.size - stream.offset:
                await stream.copy(left, body.extend)
        assert (bytes(body), hub.sent, len(hub.requests)) == (CONTENT, len(CONTENT), 1)
