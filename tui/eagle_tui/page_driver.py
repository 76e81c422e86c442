"""The Textual driver of a dashboard that runs in a browser."""

from __future__ import annotations

import os

from textual.drivers.web_driver import WebDriver


class PageDriver(WebDriver):
    """Textual's web driver, but the process exits when the web server is gone."""

    def run_input_thread(self) -> None:
        """Exit at once if the input ends unexpectedly: every further write would fail."""
        super().run_input_thread()
        if not self.exit_event.is_set():
            os._exit(os.EX_OK)
