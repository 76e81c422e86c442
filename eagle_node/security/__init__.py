"""Who may be a node of this cluster, and which certificates this host's clients trust.

``cluster_key``   the key file, its rotation, and keys derived from it for each use
``certificates``  the cluster's CA, the same on every node, and this process's certificate
``local_ca``      a CA of this host alone, with which the proxy intercepts HTTPS
``trust_stores``  where a host's programs look up which CAs to trust

There is no enrolment: a node that has the key issues its own certificate. Certificates prove only
membership, so nodes may have any address.
"""
