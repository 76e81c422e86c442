"""Finds the lazy snapshotters: they read layers themselves, and ignore the runtime's mirrors.

They are named, not configured. A snapshotter does not fall back to the registry while a container
runs, and most versions cannot tell a mirror which registry they mean.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from eagle_node.runtimes.containerd import ContainerdConfig
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    UNPRIVILEGED_PROXY,
    HostFiles,
    MirrorError,
    Runtime,
)
from eagle_node.runtimes.toml_blocks import Document, parse, table

_RANCHER_CONFIGS = ("/etc/rancher/*/config.yaml", "/etc/rancher/*/config.yaml.d/*.yaml")


class _Snapshotter(Struct, frozen=True):
    name: str
    """As in containerd's configuration."""
    program: str
    config: str
    """The file that has its mirrors, or names their directory."""


_SOCI = _Snapshotter("soci", "soci-snapshotter-grpc", "/etc/soci-snapshotter-grpc/config.toml")
_KNOWN = (
    _Snapshotter("stargz", "containerd-stargz-grpc", "/etc/containerd-stargz-grpc/config.toml"),
    _SOCI,
    _Snapshotter("nydus", "containerd-nydus-grpc", "/etc/nydus/config.toml"),
    _Snapshotter("overlaybd", "overlaybd-snapshotter", "/etc/overlaybd/overlaybd.json"),
)
CONFIG_FILES = tuple(each.config for each in _KNOWN)


def bypass_notes(files: HostFiles, runtimes: Collection[Runtime], url: str) -> list[str]:
    """A note for each lazy snapshotter that does not use the node at ``url``.

    Raises `MirrorError` if a file cannot be read.
    """
    if set(runtimes) <= {Runtime.PODMAN, Runtime.CRIO}:
        return []
    configured = _configured(files, runtimes)
    urls = {url, UNPRIVILEGED_PROXY} if url == DEFAULT_PROXY else {url}
    addresses = [each.partition("://")[2] for each in urls]
    notes = []
    for each in _KNOWN:
        content = files.read(each.config)
        is_here = content is not None or each.name in configured or files.has_program(each.program)
        if is_here and (why := _why_bypassed(each, content or b"", addresses)):
            notes.append(
                f"the {each.name} snapshotter does not read layers through the node: {why} "
                f"({each.config}); see Lazy pulling in docs/runtime-details.md"
            )
    return notes


def _why_bypassed(snapshotter: _Snapshotter, content: bytes, addresses: Collection[str]) -> str:
    """Empty if ``content``, which is the snapshotter's file, makes it use one of ``addresses``."""
    if not any(address.encode() in content for address in addresses):
        return "it has mirrors of its own"
    if snapshotter is not _SOCI:
        return ""
    try:
        return _why_soci_bypasses(parse(content, snapshotter.config), addresses)
    except MirrorError:
        return "its file is not TOML"


def _why_soci_bypasses(document: Document, addresses: Collection[str]) -> str:
    """SOCI 0.16.1 parses ``host`` as a URL, and takes ``insecure`` for the registry itself too."""
    if table(document, "pull_modes", "parallel_pull_unpack").get("enable"):
        return "its parallel pull mode ignores mirrors"
    hosts = table(document, "resolver", "host")
    for registry in hosts:
        mirrors = table(hosts, registry).get("mirrors")
        for mirror in mirrors if isinstance(mirrors, list) else ():
            host = str(mirror.get("host")) if isinstance(mirror, dict) else ""
            if not any(address in host for address in addresses):
                continue
            if "://" not in host or mirror.get("insecure"):
                return f"SOCI 0.16 needs a URL as the mirror of {registry}, and no `insecure`"
    return ""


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
