"""qBittorrent, an unmodified BitTorrent client."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support import write
from tests.support.process import running

_SETTINGS = """[LegalNotice]
Accepted=true
[BitTorrent]
Session\\DHTEnabled=false
Session\\LSDEnabled=false
Session\\PeXEnabled=false
Session\\Port=6881
Session\\Interface=lo
Session\\InterfaceName=lo
Session\\MultiConnectionsPerIp=true
[Network]
PortForwardingEnabled=false
[Preferences]
WebUI\\Enabled=false
"""
"""Peers come from the tracker only. A random port may be that of an outgoing connection."""
_ONLY_INSTANCE = {"TMPDIR": "/run"}
"""qBittorrent passes torrents to a running instance whose socket is here (QDir::tempPath)."""


@asynccontextmanager
async def qbittorrent(torrent: Path, down: Path, home: Path) -> AsyncIterator[None]:
    """Download ``torrent`` into ``down`` during the block."""
    profile = home / "profile"
    write(profile / "qBittorrent" / "config" / "qBittorrent.conf", _SETTINGS)
    where = [f"--profile={profile}", f"--save-path={down}", "--skip-dialog=true"]
    env = {"HOME": str(home), **_ONLY_INSTANCE}
    argv = ["qbittorrent-nox", *where, str(torrent)]
    async with running(argv, log=home / "client.log", env=env):
        yield
