"""Builds every part of a node from its configuration, and runs them.

``app``           builds the parts in dependency order, and runs them
``parts``         what the services use: cache, registry clients, downloads
``listeners``     binds the ports
``identity``      node id, address, roles, the lock on the data directory
``clones``        gives a cloned host an id of its own
``api``           starts the control API and webhooks
``keys``          gives the cluster key to new hosts; takes the steps of a rotation
``imports``       starts the catalog of imported images and models
``reload``        reads the configuration again; ``shared_settings`` exchanges the cluster's
``control``       answers of the control API; settings that can change at run time
``problems``      what is wrong with this node, and the remedies
``health``        checks the paths to other nodes; tells the cluster what this node cannot do
``cluster_view``  members and leases as the control API shows them
``activity``      transfer rates and events
``images``        image names of cached blobs; pinning and evicting images
"""
