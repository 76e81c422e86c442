"""The dashboard of a cluster and its nodes, in a terminal or a browser.

It uses only the control API.

``app``         global keys, command palette, the base classes of pages; ``frame`` has the bars
``node_state``  a node's latest documents, kept current by polls and events
``pages``       the columns, panels and keys of each page
``rollouts``    the headline, tree and map of a roll-out as lines; ``pulls`` the timeline of a pull
``widgets``     a table that draws visible rows only, and a widget for lines
``text``        styled lines, panels, bars, charts, number formats; ``palette`` has the colours
``dialogs``     confirmation, input, details, help, the explanation of a pull
``web``         the dashboard in browsers
"""
