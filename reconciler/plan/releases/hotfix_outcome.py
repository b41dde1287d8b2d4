"""Decide what a commit does to a hotfix: the table in tests/plan/release-rules.md. Pure."""

from __future__ import annotations

from typing import Literal

import msgspec

HotfixOutcome = Literal["keep", "end", "hold", "replace", "build"]
"""`build`: the commit is held unless its build produces `unchanged_digest` or `fixed_digest`."""


class HotfixFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a commit's version of one hotfixed service or task.

    - `is_resolved`: a user has declared that the commit, or an ancestor, has the fix.
    - `precedes_resolution`: a user has declared that a later commit has the fix.
    - `is_protected`: the hotfix has `--hold`, was resolved, or is newer than the commit.
    - `unchanged_digest`: with this image, the commit leaves the workload as it was in git.
    - `fixed_digest`: with this image, the commit has the hotfix's changes after all.
    """

    is_resolved: bool = False
    precedes_resolution: bool = False
    is_removed: bool = False
    has_changes: bool = False
    is_protected: bool = False
    unchanged_digest: str = ""
    fixed_digest: str = ""


def decide_hotfix_outcome(facts: HotfixFacts, digest: str) -> HotfixOutcome:
    """Return what a commit does to a hotfix. `digest` is the commit's image, or "" if unbuilt."""
    if facts.is_resolved:
        return "end"
    if facts.is_removed:
        return "hold"
    if digest and digest == facts.unchanged_digest:
        return "keep"
    has_changes = facts.has_changes or (digest and digest == facts.fixed_digest)
    if has_changes and not facts.precedes_resolution:
        return "end"
    if not facts.is_protected:
        return "replace"
    if not digest and (facts.unchanged_digest or facts.fixed_digest):
        return "build"
    return "hold"
