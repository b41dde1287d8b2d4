"""The request for a page, and the base class of the data that a page shows."""

from __future__ import annotations

from typing import ClassVar
from urllib.parse import urlencode

import msgspec

from reconciler.ui.environments import FILTERED_SECTIONS, PREVIEWS

VIEW_OPTIONS = ("previews", "range", "environment", "at")
"""The query parameters that live updates keep. `mill.js` has the same list."""


class PageRequest(msgspec.Struct, frozen=True):
    """A request for a page. `live` means that the browser already shows it and needs an update.

    `view_id` is random for each load of a page, and tells the forms of two tabs apart.
    """

    path: str
    query: dict[str, str]
    live: bool = False
    previous_visit_at: str = ""
    view_id: str = ""

    @property
    def url(self) -> str:
        """Return the page's path with its view options, to which its forms return."""
        options = {name: self.query[name] for name in VIEW_OPTIONS if self.query.get(name)}
        return f"{self.path}?{urlencode(options)}" if options else self.path

    @property
    def shows_previews(self) -> bool:
        return self.query.get("previews") == "1" or self.environment == PREVIEWS

    @property
    def environment(self) -> str:
        """Return the environment that the user selected, or "" for all."""
        return self.query.get("environment", "")

    @property
    def is_filterable(self) -> bool:
        """Return whether the page can be limited to one environment."""
        return self.path.strip("/") in FILTERED_SECTIONS


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """The data of one page. Each field is a variable of its template."""

    template: ClassVar[str]
