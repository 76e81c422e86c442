"""The resource usage of a node's process (proc(5))."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.node import Node


def cpu_s(node: Node) -> float:
    """Seconds of processor time since its start."""
    text = Path(f"/proc/{node.process.pid}/stat").read_text()
    fields = text.rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_mib(node: Node) -> float:
    """Resident memory now."""
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    cached_blob = next(line for line in lines if line.startswith("VmRSS"))
    return int(cached_blob.split()[1]) / 1024


def disk_bytes(node: Node) -> int:
    """Total size of the files in its data directory."""
    files = (node.directory / "data").rglob("*")
    return sum(each.stat().st_size for each in files if each.is_file())
