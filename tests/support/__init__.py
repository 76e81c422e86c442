"""Fixtures for tests and benchmarks: real servers, real clients, real networks.

Everything is an async context manager that owns what it starts. A process started here cannot
outlive the test process (``PR_SET_PDEATHSIG``), and neither can a network namespace (a cleanup
process holds the other end of a pipe). All traffic stays on loopback or inside such namespaces.

- `site`: a registry with nodes before it; `fleet`: the same with elected roles. Start here.
- `node`: a real eagle-node process; `pulls`: what a container client asks it
- `registry`: Debian's docker-registry; `origin`: a scripted one; `images`: what they hold
- `tokens`, `bucket`, `postgres`, `etcd`, `dns`, `forward_proxy`: other servers that nodes use
- `clients`: containerd, dockerd, podman and skopeo; `http`: a plain client and a server
- `process`: child processes and their logs; `waiting`: polls for a condition
- `netns`: shaped network namespaces with byte counters; `faults`: a TCP relay that breaks
- `cgroups`: limits the CPU time of processes
- `fake_node`: the real control API over invented state
- `terminal`: tmux; `browser`: a client of the web dashboard; `collector`: receives traces
- `isolation`: keeps tests apart from the machine; `forked`: starts nodes from a fork server
"""

from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The repository."""
KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
HAS_LIBTORRENT = find_spec("libtorrent") is not None
"""It has no build from Python 3.14 on. Tests that need it have the marker ``libtorrent``."""


def write(path: Path, text: str) -> Path:
    """Write a file, and the directories above it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path
