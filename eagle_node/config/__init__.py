"""One frozen configuration, loaded once: flag, environment, file, default.

``config``     every option once: name, type, default, help
``values``     value types and their parsers
``load``       flags, environment and file, parsed and put together
``edit``       sets options in a file, for ``init`` and ``join``
``documents``  generates docs/options.md and reference.toml
"""
