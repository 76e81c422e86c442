"""Nodes in this process."""

from tests.integration.download.conftest import node, nodes, transfers

__all__ = ["node", "nodes", "transfers"]
