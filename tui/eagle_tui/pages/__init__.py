"""The pages of the dashboard."""

from __future__ import annotations

from eagle_tui.app import Page
from eagle_tui.pages.cache import ImagesPage, LayersPage
from eagle_tui.pages.cluster import ClusterPage
from eagle_tui.pages.events import EventsPage
from eagle_tui.pages.node import NodePage, SettingsPage
from eagle_tui.pages.nodes import NodesPage
from eagle_tui.pages.preheat import PreheatPage
from eagle_tui.pages.rollouts import RolloutListPage, RolloutsPage
from eagle_tui.pages.transfers import TransfersPage

PAGES: dict[str, type[Page]] = {
    "cluster": ClusterPage,
    "rollouts": RolloutsPage,
    "nodes": NodesPage,
    "images": ImagesPage,
    "events": EventsPage,
    "list": RolloutListPage,
    "node": NodePage,
    "transfers": TransfersPage,
    "settings": SettingsPage,
    "layers": LayersPage,
    "preheat": PreheatPage,
}
"""The five with a tab, in the order of their keys; then the details that those open."""
