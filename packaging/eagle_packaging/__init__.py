"""Builds the artefacts of ``make package`` into ``dist/``.

``python -m eagle_packaging ARTEFACT …`` (see `__main__`) runs in a virtual environment with only
``packaging/requirements.txt``. The modules, in dependency order:

    place        build directories, and the timestamp of all artefacts
    lock         ``requirements.lock`` -> the pinned runtime dependencies
    archive      zip and tar files whose bytes depend on their content only
    wheels       wheel and sdist of the project; dependency wheels, checked against the lock
    zipapp       eagle-node.pyz: all wheels in one file for every supported Python
    bootstrap    the entry point of eagle-node.pyz: unpack once, then start
    pex          eagle-node.pex: the same by pex
    executable   eagle-node: built by PyInstaller, with Python; one file and a directory
    packages     the .deb and the .rpm around that directory, by nFPM
    image        the OCI image around that directory, with the C library that it needs
    sbom         eagle-node.cdx.json: the bill of materials, in CycloneDX
    release      the chart's archive; names, notes and checksums of a release
    repository   signed repositories for apt and dnf; only their signatures have the present time

``start`` and ``frozen_start`` run inside the executable. ``elf`` finds its system libraries.
``twice`` builds twice, and ``difference`` lists what differs. ``manifests`` validates Kubernetes
manifests.

Builds from the same commit, lock file and base system are byte-identical. The build reads no clock,
sorts files, sets owners and modes, and seeds Python's hashes.
"""
