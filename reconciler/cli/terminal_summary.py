"""Shorten plans, warnings and transcripts on a terminal. Piped output and JSON stay complete."""

from __future__ import annotations

import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from reconciler.api.deploy_progress_text import WARNING_PREFIX, format_warning

if TYPE_CHECKING:
    from reconciler.api.sse import DeployEvent
    from reconciler.fsm.state_records import FieldChange

_BUILT_IMAGE_RE = re.compile(r"images\.mill/mill\.built[:@/]\S+")
ANOTHER_BUILD = "another build"
_MIGRATION_ENDING = " is not undone, if it changed anything"
_MIGRATION_ADVICE = "a later fix or revert must keep the files of migrations that ran"
_MAX_HIDDEN_BUILD_LINES = 10_000


def format_warnings(texts: Iterable[str]) -> list[str]:
    """Format a plan's or deploy's warnings. On a terminal, the two about a migration become one."""
    if not sys.stdout.isatty():
        return [format_warning(text) for text in texts]
    lines = []
    for text in texts:
        if text.endswith(_MIGRATION_ENDING):
            lines.append(f"{WARNING_PREFIX}{text}; a later fix or revert must keep its files")
        elif text != _MIGRATION_ADVICE:
            lines.append(format_warning(text))
    return lines


class TranscriptSummary:
    """Selects the transcript lines that stay on a terminal, whose progress bars show the rest."""

    def __init__(self) -> None:
        self._build_lines: deque[tuple[str, str]] = deque(maxlen=_MAX_HIDDEN_BUILD_LINES)
        self._built: set[str] = set()
        self._stopped: set[str] = set()

    def select_lines(self, event: DeployEvent, lines: list[str], *, creates: bool) -> list[str]:
        """Return the lines to print. Only a deploy that `creates` something names its nodes."""
        step = event.step
        if event.event == "failed":
            return self.take_unfinished_build_lines() + lines
        match step.phase:
            case "building" | "build_output":
                self._built.discard(step.service)
                self._build_lines.extend((step.service, line) for line in lines)
                return []
            case "built":
                self._built.add(step.service)
            case "pulling" if step.image:
                return []
            case "pulling" | "scheduled" | "task" if step.elapsed is None and not creates:
                return []
            case "stopped" if step.service in self._stopped:
                return []
            case "stopped":
                self._stopped.add(step.service)
            case _:
                pass
        return lines

    def take_unfinished_build_lines(self) -> list[str]:
        """Return the hidden output of the builds that have not succeeded, and forget it."""
        lines = [line for service, line in self._build_lines if service not in self._built]
        self._build_lines.clear()
        return lines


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
            yield f"image: {ANOTHER_BUILD}"
        elif change.field != "commit" or (shows_commit and change.new):
            yield f"{change.field}: {old} → {new}"
