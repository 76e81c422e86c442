"""Shows roll-outs and explains pulls. No pull depends on it. ``docs/tracker.md`` explains it.

On each node:

``waits``     what a download, an upload or a pull waits for at this moment; timelines of that
``progress``  samples them while something moves, and makes this node's report
``explain``   keeps the recent pulls, and says where their time went
``service``   runs these, sends the reports, and answers the control API

On one tracker:

``board``     joins the reports into roll-outs, and follows each wait to its cause; no I/O
``messages``  what nodes and tracker send each other
"""
