"""The pages of the dashboard."""

from __future__ import annotations

from eagle_tui.app import Page
from eagle_tui.pages.cache import BlobsPage, ImagesPage
from eagle_tui.pages.cluster import ClusterPage
from eagle_tui.pages.events import EventsPage
from eagle_tui.pages.node import NodePage, SettingsPage
from eagle_tui.pages.preheat import PreheatPage
from eagle_tui.pages.rollouts import RolloutsPage
from eagle_tui.pages.transfers import TransfersPage

PAGES: dict[str, type[Page]] = {
    "node": NodePage,
    "cluster": ClusterPage,
    "rollouts": RolloutsPage,
    "transfers": TransfersPage,
    "images": ImagesPage,
    "blobs": BlobsPage,
    "preheat": PreheatPage,
    "events": EventsPage,
    "settings": SettingsPage,
}
"""In the order of their keys."""
