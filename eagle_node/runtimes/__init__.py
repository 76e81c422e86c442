"""Configures container runtimes to pull through the node, and shares the blobs that they keep.

``mirrors``          install, uninstall and show, over all runtimes
``containerd``, ``docker``, ``registries_conf``, ``rancher``, ``buildkit``  edit one runtime's files
``signatures``       where podman and CRI-O find an image's signatures behind the mirror
``snapshotters``     names the lazy snapshotters, which have mirrors of their own
``unmanaged``        names the daemons and users that read other files
``https_proxy``      makes the node Docker's HTTPS proxy: preconditions, CA and trust
``proxy_variables``  ``HTTPS_PROXY`` and its relatives in the files of a runtime's service
``services``         restarts and reloads runtimes with systemd
``toml_blocks``      marked blocks in files that others write too
``node_tables``      copies a runtime's registry settings into the node's ``[[registry]]`` tables
``system_files``     a system's files, the planned changes and the backup
``ports``            whether another user could answer at the address that runtimes use
``check``            tests the configuration with a real pull
``clients``          calls the runtimes: CRI, Docker's API, ctr, podman, buildctl
``external_files``      serves the blobs in ``containerd_store`` and in ``model_caches``
``verification_queue``  which of these files is verified next (no IO)

Every edit is parsed again, to verify that it only adds the mirror. Other lines are kept byte for
byte. The registry stays the fallback, so pulls work while the node is down. Only the HTTPS proxy
has no fallback.
"""
