"""Tests the output of ``make package``: each artefact pulls a real image in a bare environment.

``python -m tests.artefacts [--dist DIR] [NAME …]`` (see `__main__`) needs root and the built
artefacts. They run with no variables, an empty home and no virtual environment. An artefact that
bundles Python runs on a file system without one.

    starts     how each artefact is started in its bare environment
    journey    the end-to-end test: two nodes, a registry, a bucket, a client
    engines    the image by docker-compose and by podman
    systemd    the Debian package's lifecycle under systemd
    hosts      the installer over ssh, on three hosts
    emulated   a pex or a zipapp for another architecture, under qemu
    machine    a Debian with systemd as PID 1, in namespaces
    ways       the test environments, by artefact name
"""
