"""The dashboard of a node and its cluster, in a terminal or a browser.

It uses only the control API.

``app``         global keys, command palette, the base classes of pages; ``frame`` has the bars
``node_state``  a node's latest documents, kept current by polls and events
``pages``       the columns, panels and keys of each page
``widgets``     a table that draws visible rows only, and a widget for lines
``text``        styled lines, bars, charts, number formats; ``palette`` has the colours
``dialogs``     confirmation, input, details, help
``web``         the dashboard in browsers
"""
