"""Who may read what, without an origin: a registry in memory."""

from __future__ import annotations

import asyncio
from typing import NoReturn

from eagle_node.common.errors import Denied
from eagle_node.registry.authorization import (
    AuthorizationCache,
    AuthorizationMemory,
    BlobPermission,
    RegistryApi,
)
from eagle_node.registry.credentials import (
    ClientCredentials,
    Credentials,
)
from eagle_node.registry.names import BlobRef

RIGHT = ClientCredentials("Basic right")
"""Credentials that the origin accepts."""


def refusal() -> Denied:
    """The denial for all other credentials."""
    return Denied("no", status=401, code="UNAUTHORIZED", challenge='Basic realm="r"')


class Checker(RegistryApi):
    """An origin's decisions on clients."""

    def __init__(self) -> None:
        self.asked: list[Credentials] = []
        self.was_asked = asyncio.Event()
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.size: int | None = None
        self.age_s = 0.0

    async def check_blob(self, blob: BlobRef, credentials: Credentials) -> BlobPermission:
        """Allow only the right credentials."""
        self.asked.append(credentials)
        self.was_asked.set()
        await self.may_answer.wait()
        if credentials != RIGHT:
            raise refusal()
        return BlobPermission(size=self.size, age_s=self.age_s)

    async def manifest(self, query: object) -> NoReturn:
        raise AssertionError("only blobs are checked")


def authorizations_by(checker: Checker) -> AuthorizationCache:
    """An authorization cache with short lifetimes."""
    return AuthorizationCache(checker, AuthorizationMemory(0.0, 0.0, 0.0))
