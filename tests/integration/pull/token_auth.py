"""A site whose registry wants tokens."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

from tests.integration.registry.token_service import TokenService, token_registry, token_service
from tests.support.images import Image, push
from tests.support.pulls import REPOSITORY
from tests.support.registry import Credentials, Registry, docker_registry
from tests.support.site import Site


@asynccontextmanager
async def token_site(
    directory: Path, images: Mapping[str, Image], *users: Credentials
) -> AsyncIterator[tuple[Site[Registry], TokenService]]:
    """``users`` may pull ``images``, by tag. The registry's log is ``token.log``."""
    async with docker_registry(directory) as stopped:  # fills the storage without tokens
        for tag, image in images.items():
            await push(image, stopped, REPOSITORY, tag)
    async with token_service() as service, AsyncExitStack() as stack:
        for each in users:
            service.passwords[each.user] = each.password
            service.permissions[each.user] = {REPOSITORY: ["pull"]}
        url = await stack.enter_async_context(token_registry(directory, service))
        registry = replace(stopped, address=url.removeprefix("http://"))
        yield Site(directory, registry, (), stack), service
