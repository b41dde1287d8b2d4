"""The parts of a log line that style its text, and that neither readers nor searches see."""

from __future__ import annotations

import re

STYLE_PATTERN = (
    r"\x1b\[[0-9;:]*m"  # colours (ECMA-48, 8.3.117)
    r"|\x1b\[0?K"  # erases the rest of the line; grep and gcc write it after each colour
    r"|\x1b\(B"  # selects ASCII; part of `tput sgr0`
    r"|\x1b\]8;[^\x07\x1b\n]*(?:\x07|\x1b\\)"  # the start or the end of a hyperlink
    r"|\r(?=\r?(?:\n|\Z))"  # the end of a line, as Windows and terminals write it
)
STYLE_RE = re.compile(STYLE_PATTERN)


def strip_styles(text: str) -> str:
    """Return the visible text of a log line."""
    return STYLE_RE.sub("", text)
