"""Shorten plans and warnings on a terminal. Piped output and JSON stay complete."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reconciler.fsm.state_records import FieldChange

WARNING_PREFIX = "  warning: "
_ROUTINE_RE = re.compile(
    r"this manual deploy bypasses the release gates "
    r"|this hotfix of .* differs from \w+ in: "
    r"|this hotfix ends (only )?with "
    r"|this commit ends the hotfix of [^:;]*$"
    r"|source \S+ is protected: only an admin may deploy this manually"
    r"|rolling \S+ back to "
    r"|after this rollback, source \S+ is held"
)
"""Matches the API's warnings that are routine for a hotfix or a rollback."""
_BUILT_IMAGE_RE = re.compile(r"images\.mill/mill\.built[:@/]\S+")


def format_warning(text: str) -> str:
    """Format a plan's or deploy's warning. On a terminal, routine warnings have no prefix."""
    is_plain = sys.stdout.isatty() and _ROUTINE_RE.match(text)
    return f"  {text}" if is_plain else f"{WARNING_PREFIX}{text}"


def summarize_image(image: str) -> str:
    """Return an image's name, or "(built)" if the name is only a build's hash."""
    return "(built)" if _BUILT_IMAGE_RE.fullmatch(image) else image


def summarize_changes(changes: Iterable[FieldChange], shows_commit: bool) -> Iterator[str]:
    """Describe a workload's changes without the hashes of builds."""
    for change in changes:
        old = change.old or "(none)"
        new = change.new or "(none)"
        if change.field == "image":
            old = summarize_image(old)
            new = summarize_image(new)
        if change.field == "image" and old == new:
            yield "image: another build"
        elif change.field != "commit" or (shows_commit and change.new):
            yield f"{change.field}: {old} → {new}"
