"""One frozen configuration, loaded once: flag, environment, files, cluster, default.

``config``     every option once: name, type, default, help
``values``     value types and their parsers
``load``       flags, environment, files and the cluster's settings, parsed and put together
``shared``     the settings that all hosts of a cluster share
``edit``       sets options in a file, for ``init``, ``join`` and ``config``
``documents``  generates docs/options.md and reference.toml
"""
