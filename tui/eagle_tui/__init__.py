"""The dashboard of a node and its cluster, in a terminal or a browser.

It uses only the control API.

``app``         keys, command palette, what all pages share; ``frame`` has the bars
``node_state``  the node's latest documents, and their poller
``pages``       one file per page: functions that turn documents into lines, and key bindings
``widgets``     a table that draws visible rows only, and a widget for lines
``text``        coloured text, bars, charts, numbers; ``palette`` has the colours
``dialogs``     confirmation, input, details, help
``web``         the dashboard in browsers; ``page_driver`` is the dashboard's end of that

The functions that build lines need no terminal, so tests call them directly.
"""
