"""The settings that the global options produce."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass


@dataclass
class CliSettings:
    """The values of the global options; "" or False for an option that was not given."""

    address: str = ""
    token: str = ""
    context: str = ""
    why: str = ""
    json: bool = False
    no_color: bool = False
    quiet: bool = False

    @property
    def use_color(self) -> bool:
        """True unless colors are disabled. click itself strips them if the output is not a
        terminal.
        """
        return not self.no_color and not os.environ.get("NO_COLOR")

    @property
    def shows_progress(self) -> bool:
        """True if progress and success messages are printed, that is, without --json or --quiet."""
        return not self.json and not self.quiet

    @property
    def is_interactive(self) -> bool:
        """True if progress goes to a terminal that supports redrawing lines."""
        return (
            self.shows_progress
            and sys.stdout.isatty()
            and os.environ.get("TERM", "") not in ("", "dumb")
        )

    @property
    def terminal_width(self) -> int:
        """The terminal's width in columns, or 0 if the output is not interactive."""
        if not self.is_interactive:
            return 0
        columns = os.environ.get("COLUMNS", "")
        return int(columns) if columns.isdecimal() else os.get_terminal_size(1).columns
