"""Each real client does the same work directly and through two nodes; the outcomes must be equal.

``clients``       the clients, how they are installed, and the table in ``docs/clients.md``
``odd_hub``       a hub whose names, headers, redirects, pages and failures come from a seed
``odd_registry``  the same for a registry
``programs``      the work of each Python client; ``javascript`` and ``rust`` have the others

``make test-clients ONLY=seed07`` repeats one seed. A failure prints the origin's habits.
"""
