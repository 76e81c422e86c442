"""Nodes in this process."""

from tests.integration.download.conftest import node, nodes

__all__ = ["node", "nodes"]
