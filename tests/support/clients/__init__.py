"""Real container clients, each with its own state directories and no service manager.

All four have one interface: ``async with containerd(directory, route) as client``, then
``await client.pull("docker.io/library/name:tag")``, which returns the manifest digest. The clients
verify digests as usual. ``env`` is added to their environment: proxies and trusted CAs.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from tests.support.clients.containerd import containerd
from tests.support.clients.dockerd import dockerd
from tests.support.clients.podman import podman, skopeo
from tests.support.clients.route import Client, Route

CLIENTS: dict[str, Callable[..., AbstractAsyncContextManager[Client]]] = {
    "containerd": containerd,
    "dockerd": dockerd,
    "podman": podman,
    "skopeo": skopeo,
}
"""Every client by name, for parametrized tests."""

__all__ = ["CLIENTS", "Client", "Route", "containerd", "dockerd", "podman", "skopeo"]
