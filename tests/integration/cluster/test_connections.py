"""With a cluster key, nodes keep their connections from one pull to the next."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

from tests.support import MIB
from tests.support.images import random_image
from tests.support.node import PATIENT, UNMEASURED, Node, cluster_key
from tests.support.pulls import pull_blob
from tests.support.site import site

RATE = 20_000_000
"""Bits/s. A blob takes long enough for a long poll of its plan."""
BLOBS = 3
PULLS = 6


def accepted_connections(node: Node) -> int:
    """The TCP connections that a node's host has accepted (RFC 4022, ``tcpPassiveOpens``)."""
    lines = Path(f"/proc/{node.process.pid}/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("PassiveOpens")])


async def test_a_later_pull_makes_no_handshake_with_seeder_or_tracker(tmp_path: Path) -> None:
    """The pool grows while more calls overlap than ever before, so a few pulls may add to it."""
    image = random_image(tmp_path / "image", [MIB] * BLOBS * PULLS)
    flags = (*cluster_key(tmp_path / "key"), PATIENT, UNMEASURED)
    async with site(tmp_path, *flags, image=image, hosts=["seeder", "child"], rate=RATE) as here:
        seeder, child = await here.nodes("seeder", "child")
        layers = iter(image.layers)
        handshakes: list[int] = []
        while len(handshakes) < PULLS and 0 not in handshakes:
            before = accepted_connections(seeder)
            for layer in islice(layers, BLOBS):
                await pull_blob(child, layer.digest)
            handshakes.append(accepted_connections(seeder) - before)
    assert handshakes[0] > 0
    assert handshakes[-1] == 0, handshakes
