"""A registry and its mirror nodes, on loopback or on separate hosts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.images import Image, push
from tests.support.netns import Network, network
from tests.support.node import Node, eagle_node
from tests.support.origin import Origin, scripted_origin
from tests.support.pulls import REPOSITORY
from tests.support.registry import Registry, docker_registry


class Site[R: Registry | Origin]:
    """A registry and the nodes that a test starts. All stop when the site closes."""

    def __init__(
        self,
        directory: Path,
        registry: R,
        flags: Sequence[str],
        stack: AsyncExitStack,
        net: Network | None = None,
    ) -> None:
        self.directory = directory
        self.registry: R = registry
        self.flags: Sequence[str] = (*registry.flags, *flags)
        """Flags for every node."""
        self.stack = stack
        self._net = net

    @property
    def net(self) -> Network:
        """The hosts, where there are any."""
        assert self._net is not None, "this site is on loopback"
        return self._net

    async def enter[T](self, context: AbstractAsyncContextManager[T]) -> T:
        """Start something that runs until the site closes."""
        return await self.stack.enter_async_context(context)

    async def node(self, name: str, *flags: str, **options: Any) -> Node:
        """Start a node, on the host of this name if there is one; `eagle_node` has the options."""
        flags, on = (*self.flags, *flags), self._net[name] if self._net else None
        return await self.enter(eagle_node(self.directory / name, *flags, on=on, **options))

    async def nodes(self, *names: str, flags: Sequence[str] = ()) -> list[Node]:
        """Start a node with every role, then at once others that use it."""
        first, *others = names
        node = await self.node(first, *flags)
        flags = (*flags, *node.pins)
        return [node, *await asyncio.gather(*(self.node(name, *flags) for name in others))]


@asynccontextmanager
async def site(
    directory: Path,
    *flags: str,
    image: Image | None = None,
    hosts: Sequence[str] = (),
    rate: int | None = None,
    **options: Any,
) -> AsyncIterator[Site[Registry]]:
    """A real registry with ``image`` in `REPOSITORY`; `docker_registry` has the options.

    ``hosts`` creates a network of these hosts and ``origin``, which runs the registry. Its links
    have ``rate`` bits/s.
    """
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        net = await enter(network([*hosts, "origin"], rate=rate)) if hosts else None
        on = net["origin"] if net else None
        registry = await enter(docker_registry(directory / "registry", on=on, **options))
        if image:
            await push(image, registry, REPOSITORY)
        yield Site(directory, registry, flags, stack, net)


@asynccontextmanager
async def scripted_site(directory: Path, *flags: str) -> AsyncIterator[Site[Origin]]:
    """A site with an empty scripted registry."""
    async with scripted_origin() as origin, AsyncExitStack() as stack:
        yield Site(directory, origin, flags, stack)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pair:
    """A scripted registry, a node with every role, and one that uses it."""

    origin: Origin
    seeder: Node
    child: Node


@asynccontextmanager
async def pair(directory: Path, *flags: str) -> AsyncIterator[Pair]:
    """Both nodes with ``flags``; neither may have a traceback in its log at the end."""
    async with scripted_site(directory, *flags) as here:
        seeder, child = await here.nodes("seeder", "child")
        yield Pair(origin=here.registry, seeder=seeder, child=child)
        assert "Traceback" not in seeder.log() + child.log()
