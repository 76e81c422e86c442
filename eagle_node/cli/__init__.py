"""The command line.

``main``            entry point; maps errors to exit codes
``arguments``       the parsers, ``completion`` and ``man``; ``help_texts`` has descriptions
``reference``       generates docs/commands.md
``join``            ``init`` and ``join``; ``service`` starts the packaged service
``leave``           ``leave`` and ``uninstall``
``settings``        ``config``; ``config_files`` and ``cluster_settings`` write for all commands
``run``             ``run``; signals, log format
``systemd``         readiness, watchdog, and the proxy's socket across restarts
``status``          ``status`` and ``tui``; ``screens`` renders ``status``
``rollouts``        ``rollouts`` and ``explain``
``images``          ``images`` and ``preheat``
``get``             ``get``; ``download_image`` and ``download_model`` do the work
``imports``         ``import``; ``archives`` reads tar files, ``import_formats`` what is in them
``keys``            ``keys`` and ``ca``; ``rotate`` is ``keys rotate``
``mirror``          configuration of container runtimes
``doctor``          ``doctor``; ``doctor_host`` has the checks of the local host
``kubernetes``      what the pods of the Helm chart run
``demo``            several nodes on this machine; ``demo_registry`` is their registry
``node_api``        which node a command talks to
``output``          exit codes, JSON, tables and findings

Commands import what they need when they run, so that ``version`` and ``--help`` are quick.
"""
