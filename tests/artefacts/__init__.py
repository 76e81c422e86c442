"""Tests the output of ``make package``: each artefact pulls a real image in a bare environment.

``python -m tests.artefacts [--dist DIR] [NAME …]`` (see `__main__`) needs root and the built
artefacts. They run with no variables, an empty home and no virtual environment. An artefact that
bundles Python runs on a file system without one.

    end_to_end     the test of each artefact: two nodes, a registry, a bucket, a client
    environments   how each artefact is started in its bare environment
    emulated       a pex or a zipapp for another architecture, under qemu
    engines        the image by docker-compose and by podman
    systemd        the Debian package under systemd, and the installer on three hosts
    first_cluster  the README's commands on three hosts with containerd and Docker
    second_day     the former release is upgraded during pulls; hosts come and go
    fleet          the signed repositories, and the Ansible role on three hosts
    machine        a Debian with systemd as PID 1, in namespaces
    system         what they share: the built files, bare Pythons, root file systems
"""
