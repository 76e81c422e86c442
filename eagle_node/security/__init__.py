"""Who may be a node of this cluster, and which certificates this host's clients trust.

``trust``         what a node believes of other nodes, with a key and without
``cluster_key``   the key file, and keys derived from it for each use
``certificates``  the cluster's CA, the same on every node, and this process's certificate
``connections``   ends the connections of a removed key
``removal``       has the node forget what members have said, when a key is removed
``join``          join tokens; how a new host gets the key
``rotation``      the steps that replace the key of a running cluster
``local_ca``      a CA of this host alone, with which the proxy intercepts HTTPS
``trust_stores``  where a host's programs look up which CAs to trust

A node that has the key issues its own certificate. Certificates prove only membership, so nodes may
have any address.
"""
