"""Finds the lazy snapshotters: they read layers themselves, and ignore the runtime's mirrors.

They are named, not configured. A snapshotter does not fall back to the registry while a container
runs, and most versions cannot tell a mirror which registry they mean.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress

from msgspec import Struct

from eagle_node.runtimes import rancher
from eagle_node.runtimes.containerd import ContainerdConfig
from eagle_node.runtimes.system_files import (
    DEFAULT_PROXY,
    UNPRIVILEGED_PROXY,
    HostFiles,
    MirrorError,
    Runtime,
)
from eagle_node.runtimes.toml_blocks import Document, parse, table


class _Snapshotter(Struct, frozen=True):
    name: str
    """As in containerd's configuration."""
    program: str
    config: str
    """The file that has its mirrors, or names their directory."""


_SOCI = _Snapshotter("soci", "soci-snapshotter-grpc", "/etc/soci-snapshotter-grpc/config.toml")
_NYDUS = _Snapshotter("nydus", "containerd-nydus-grpc", "/etc/nydus/config.toml")
_KNOWN = (
    _Snapshotter("stargz", "containerd-stargz-grpc", "/etc/containerd-stargz-grpc/config.toml"),
    _SOCI,
    _NYDUS,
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
    addresses = "|".join(re.escape(each.partition("://")[2]) for each in urls)
    node = re.compile(rf"(?:{addresses})(?![0-9])")
    notes = []
    for each in _KNOWN:
        content = files.read(each.config)
        is_here = content is not None or each.name in configured or files.has_program(each.program)
        if each is _NYDUS and content is not None:
            content += _nydus_mirrors(files, content)
        if is_here and (why := _why_bypassed(each, content or b"", node)):
            notes.append(
                f"the {each.name} snapshotter does not read layers through the node: {why} "
                f"({each.config}); see Lazy pulling in docs/runtime-details.md"
            )
    return notes


def _why_bypassed(snapshotter: _Snapshotter, content: bytes, node: re.Pattern[str]) -> str:
    """Empty if the snapshotter's file, which has this ``content``, makes it use the ``node``."""
    lines = content.decode(errors="replace").splitlines()
    if not any(node.search(line.partition("#")[0]) for line in lines):
        return "it has mirrors of its own"
    if snapshotter is not _SOCI:
        return ""
    try:
        document = parse(content, snapshotter.config)
    except MirrorError:
        return "its file is not TOML"
    if table(document, "pull_modes", "parallel_pull_unpack").get("enable"):
        return "its parallel pull mode ignores mirrors"
    mirrors = [each for each in _soci_mirrors(document) if node.search(str(each.get("host")))]
    if not mirrors or not all(map(_is_usable_by_soci, mirrors)):
        return "SOCI 0.16 needs a mirror with an http:// URL, and without `insecure`"
    return ""


def _nydus_mirrors(files: HostFiles, content: bytes) -> bytes:
    """The ``hosts.toml`` files in the directory that nydus' configuration names."""
    with suppress(MirrorError):
        directory = table(parse(content, _NYDUS.config), "remote", "mirrors_config").get("dir")
        if directory:
            paths = files.glob(f"{directory}/*/hosts.toml")
            return b"".join(b"\n" + (files.read(path) or b"") for path in paths)
    return b""


def _soci_mirrors(document: Document) -> Iterator[Document]:
    hosts = table(document, "resolver", "host")
    for registry in hosts:
        if isinstance(mirrors := table(hosts, registry).get("mirrors"), list):
            yield from (each for each in mirrors if isinstance(each, dict))


def _is_usable_by_soci(mirror: Document) -> bool:
    """SOCI 0.16.1 parses ``host`` as a URL, and applies ``insecure`` to the registry itself too."""
    return str(mirror["host"]).startswith("http://") and not mirror.get("insecure")


def _configured(files: HostFiles, runtimes: Collection[Runtime]) -> str:
    """The text of the settings in which ``runtimes`` name snapshotters."""
    settings = []
    if Runtime.CONTAINERD in runtimes:
        documents = (file.document for file in ContainerdConfig(files).files)
        settings += [str(table(document, "proxy_plugins")) for document in documents]
    for runtime in {Runtime.K3S, Runtime.RKE2}.intersection(runtimes):
        for path in rancher.own_configs(files, runtime):
            lines = (files.read(path) or b"").decode(errors="replace").splitlines()
            settings += [line for line in lines if line.startswith("snapshotter:")]
    return " ".join(settings)
