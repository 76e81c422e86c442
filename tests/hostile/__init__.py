"""Clients that break the protocols on a node's ports. All input is harmless."""
