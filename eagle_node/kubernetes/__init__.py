"""What the Helm chart runs beside the node. The node itself never calls the Kubernetes API.

``client``  the connection to the API server, and what the others share
``host``    on each host: completes the node's configuration, tests the mirror, reports
``taint``   once for the cluster: removes the start-up taint
``hooks``   ``helm test``, ``helm upgrade`` and ``helm uninstall``

Kubernetes calls a host a Node. Here, as everywhere in this project, a node is our process.
"""
