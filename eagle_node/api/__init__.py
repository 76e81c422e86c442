"""The control API: a node's status and actions over HTTP.

``schema``  every document, and how it is read from JSON
``rollouts``  those about roll-outs and pulls
``routes``  the table of routes, and the OpenAPI document made from it
``access``  who may do what, and the documents without private names
``server``  handlers and errors
``events``  the event log and its subscribers
``client``  the client for the command line and the dashboard
"""
