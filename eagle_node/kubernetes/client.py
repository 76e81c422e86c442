"""The connection to the API server, with the pod's service account."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import httpx2
from lightkube import ApiError, AsyncClient, ConfigError, KubeConfig
from lightkube.resources.apps_v1 import DaemonSet
from lightkube.resources.core_v1 import Pod

from eagle_node.common.errors import Unavailable, UsageError
from eagle_node.common.net import error_text

MIRROR = "eagle-node/Mirror"
"""Pod condition: the host's runtime pulls through the node."""
JOINED = "eagle-node/Joined"
"""Pod condition: the node has found the other nodes."""
KEPT = "eagle-node/Kept"
"""Pod condition: all entries of ``keep`` for this host are cached, and none has failed."""
_TIMEOUT_S = 10.0


@asynccontextmanager
async def connect() -> AsyncIterator[AsyncClient]:
    """A client for the pod's namespace. Failed calls raise `Unavailable` at the end of the block.

    Raises `UsageError` outside of a pod.
    """
    try:
        config = KubeConfig.from_service_account()
    except (ConfigError, KeyError) as error:
        raise UsageError(f"this command runs in a pod with a service account: {error}") from error
    client = AsyncClient(config, timeout=httpx2.Timeout(_TIMEOUT_S), trust_env=False)
    try:
        with translated():
            yield client
    finally:
        await client.close()


@contextmanager
def translated() -> Iterator[None]:
    """Turn the client library's errors into `Unavailable`."""
    try:
        yield
    except ApiError as error:
        raise Unavailable(f"the Kubernetes API refuses: {error}") from error
    except httpx2.HTTPError as error:
        raise Unavailable(f"the Kubernetes API does not answer: {error_text(error)}") from error


async def pods_of(client: AsyncClient, daemon_set: str, *, host: str = "") -> list[Pod]:
    """The pods of a DaemonSet, on all hosts or on one."""
    found = await client.get(DaemonSet, daemon_set)
    assert found.spec is not None
    labels = dict(found.spec.selector.matchLabels or {})
    fields = {"spec.nodeName": host} if host else {}
    return [pod async for pod in client.list(Pod, labels={**labels}, fields={**fields})]


def true_conditions(pod: Pod) -> set[str]:
    """The types of the pod's conditions that are true."""
    conditions = pod.status.conditions if pod.status else None
    return {each.type for each in conditions or () if each.status == "True"}
