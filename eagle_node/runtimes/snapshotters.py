"""Finds the lazy snapshotters: they read layers themselves, and ignore the runtime's mirrors.

They are named, not configured. A snapshotter does not fall back to the registry while a container
runs, and most versions cannot tell a mirror which registry they mean.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from eagle_node.runtimes.containerd import ContainerdConfig
from eagle_node.runtimes.system_files import DEFAULT_PROXY, UNPRIVILEGED_PROXY, HostFiles, Runtime
from eagle_node.runtimes.toml_blocks import table

_RANCHER_CONFIGS = ("/etc/rancher/*/config.yaml", "/etc/rancher/*/config.yaml.d/*.yaml")


class _Snapshotter(Struct, frozen=True):
    name: str
    """As in containerd's configuration."""
    program: str
    config: str
    """The file that has its mirrors, or names their directory."""


_KNOWN = (
    _Snapshotter("stargz", "containerd-stargz-grpc", "/etc/containerd-stargz-grpc/config.toml"),
    _Snapshotter("soci", "soci-snapshotter-grpc", "/etc/soci-snapshotter-grpc/config.toml"),
    _Snapshotter("nydus", "containerd-nydus-grpc", "/etc/nydus/config.toml"),
    _Snapshotter("overlaybd", "overlaybd-snapshotter", "/etc/overlaybd/overlaybd.json"),
)
CONFIG_FILES = tuple(each.config for each in _KNOWN)


def bypass_notes(files: HostFiles, runtimes: Collection[Runtime], url: str) -> list[str]:
    """A note for each lazy snapshotter whose file does not name the node at ``url``.

    Raises `MirrorError` if a file cannot be read.
    """
    if set(runtimes) <= {Runtime.PODMAN, Runtime.CRIO}:
        return []
    configured = _configured(files, runtimes)
    urls = {url, UNPRIVILEGED_PROXY} if url == DEFAULT_PROXY else {url}
    addresses = [each.partition("://")[2].encode() for each in urls]
    notes = []
    for each in _KNOWN:
        content = files.read(each.config)
        is_here = content is not None or each.name in configured or files.has_program(each.program)
        if is_here and not any(address in (content or b"") for address in addresses):
            notes.append(
                f"the {each.name} snapshotter reads layers from the registries, not through the "
                f"node: it has mirrors of its own ({each.config}); see Lazy pulling in "
                "docs/runtime-details.md"
            )
    return notes


def _configured(files: HostFiles, runtimes: Collection[Runtime]) -> str:
    """The text of the settings in which ``runtimes`` name snapshotters."""
    settings = []
    if Runtime.CONTAINERD in runtimes:
        documents = (file.document for file in ContainerdConfig(files).files)
        settings += [str(table(document, "proxy_plugins")) for document in documents]
    if Runtime.K3S in runtimes or Runtime.RKE2 in runtimes:
        for path in files.glob(*_RANCHER_CONFIGS):
            lines = (files.read(path) or b"").decode(errors="replace").splitlines()
            settings += [line for line in lines if line.startswith("snapshotter:")]
    return " ".join(settings)
