"""Fault injection: elected nodes with a key serve pulls while a seeded schedule of faults runs.

    python -m tests.nemesis --seeds 1 2 3 --seconds 180 [--faults kill freeze] [--keep DIRECTORY]

The judge is the promise: **a pull fails only if a direct pull would, or its own node is down.**
No client can fall back to the registry, and the plain clients never retry. The seed decides
images, clients and faults, but not the timing of the processes. It needs root.

- `registry`: images made on demand; it can be slow or fail.
- `hosts`: a node with its own disk, and containerd.
- `clients`: the pulls, and their outcomes.
- `faults`: each kind of fault, and the schedule.
- `run`: one seed, and its verdict.
"""
