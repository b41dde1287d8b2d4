"""Shorten what the server says about a source, for a table or a headline."""

from __future__ import annotations

import re
import textwrap
from typing import TYPE_CHECKING

from reconciler.errors import Conflict

if TYPE_CHECKING:
    from reconciler.api.types.releases import ReleaseRow
    from reconciler.api.types.sources import SourceRow
    from reconciler.plan.obstacle_json import ObstacleRow, ReleaseSteps

MAX_CLAUSE_CHARS = 120
MAX_LISTED_NAMES = 4
_FIRST_CLAUSE_RE = re.compile(r"(?:\([^()]*\)|\"[^\"]*\"|(?!; ).)*")
"""Matches up to the first semicolon that is not part of a user's reason or a commit's subject."""


def describe_drift(source: SourceRow) -> str:
    """Describe how a source's workloads differ from git, with one clause for each cause, as in
    `web, worker (hotfix by ada)`. The rollback that holds a source is not repeated.
    """
    names_by_cause: dict[str, list[str]] = {}
    for row in source.out_of_sync or ():
        if not (source.hold and row.kind in ("rollback", "removed")):
            names_by_cause.setdefault(row.reason, []).append(row.name)
    return "; ".join(f"{_list_names(names)} ({cause})" for cause, names in names_by_cause.items())


def reword_for_person(source: SourceRow, text: str) -> str:
    """Replace the commands of a source's obstacles with `mill git release`, if that frees all."""
    if source.release_command:
        for command in filter(None, (item.command for item in source.obstacles or ())):
            text = text.replace(command, source.release_command)
    return text


def summarize_source(source: SourceRow) -> str:
    """Return one clause for each problem of a source, the most urgent first, without advice."""
    clauses = []
    conditions = [(item.status, item.reason) for item in source.conditions or ()]
    for number, (status, reason) in enumerate(conditions or [(source.status, source.reason)]):
        first, *others = reword_for_person(source, reason).split("\n")
        # Each closed gate is a cause of its own.
        if status != "gated" and (match := _FIRST_CLAUSE_RE.match(first)):
            first = textwrap.shorten(match[0], MAX_CLAUSE_CHARS, placeholder="…")
        if number and not first.startswith(status):
            first = f"{status}: {first}".removesuffix(": ")
        clauses.append(f"{first} (and more)" if others else first)
    if drift := describe_drift(source):
        clauses.append(drift if source.status == "synced" else f"drift: {drift}")
    return "; ".join(filter(None, clauses))


def _list_names(names: list[str]) -> str:
    omitted = len(names) - MAX_LISTED_NAMES
    return ", ".join(names[:MAX_LISTED_NAMES]) + (f" and {omitted} more" if omitted > 0 else "")


def format_release_name(release: ReleaseRow) -> str:
    """Return a release's short commit, or a name such as `hotfix d-12`."""
    if release.hotfix:
        return f"hotfix {release.id}"
    kept = f" with hotfix {', '.join(release.kept_hotfixes)}" if release.kept_hotfixes else ""
    return release.commit[:7] + kept


def describe_obstacle(obstacle: ObstacleRow) -> str:
    """Return an obstacle's text, with the ways to remove the obstacle."""
    if obstacle.command in obstacle.text:
        return obstacle.text
    return f"{obstacle.text}; {obstacle.describe_choices()}"


def build_release_refusal(source: str, steps: ReleaseSteps) -> Conflict:
    """Return the error for a commit with obstacles that a release does not override."""
    causes = "; ".join(map(describe_obstacle, steps.blockers))
    hint = "nothing was changed; free those obstacles, or wait for them to end"
    if any(item.kind in ("checks", "after") for item in steps.blockers):
        hint += "; if the commit has failed there, push a fix, because --now skips every gate"
    if any(item.kind == "hotfix" and not item.command for item in steps.blockers):
        hint += "; for other ways to end a hotfix, see: mill hotfix --help"
    return Conflict(f"cannot release {steps.commit[:7]} to {source}: {causes}", hint=hint)


def list_obstacle_notes(source: SourceRow) -> list[tuple[str, str]]:
    """Return each obstacle's text and choices. A text that the status shows becomes its kind.

    While a source is paused, only the command that ends the pause is shown, since others may fail.
    """
    reasons = "\n".join(item.reason for item in source.conditions or ())
    is_paused = any(item.kind in ("suspended", "hold") for item in source.obstacles or ())
    return [
        (
            item.kind if item.text in reasons else item.text.partition("\n")[0],
            "" if is_paused and index else item.describe_choices(),
        )
        for index, item in enumerate(source.obstacles or ())
    ]
