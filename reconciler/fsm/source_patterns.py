"""Decide which services and tasks a source's `--services` patterns cover. Pure."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from functools import cached_property

from reconciler.fsm.resource_uses import iter_pending_specs, iter_running_workloads
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.language.spec import Workload
from reconciler.language.suffixed_names import matches_any_pattern

_INNER_HYPHEN = "/"
"""Stands for a hyphen within a project's name. No workload has this character in its name."""
_LITERAL_HYPHEN_RE = re.compile(r"(\[[^\]]*\]|\*-)|-")
"""Matches a hyphen in a pattern. The group has those in a character class or after `*`."""


class SourcePatterns:
    """The names that a source may deploy. Without patterns, it may deploy all.

    `*-` never ends within a project's name, so `*-shop` does not cover the project `bike-shop`.
    The exception is a project that the source already deploys.
    """

    def __init__(self, state: State, source: Source) -> None:
        self._state = state
        self._source = source

    def covers(self, spec: Workload) -> bool:
        return self.covers_name(spec.name, spec.project_name)

    def covers_name(self, name: str, project: str) -> bool:
        """Return True if the patterns cover a name in a project, or in none for ""."""
        patterns = self._source.services
        if not patterns:
            return True
        if not matches_any_pattern(name, patterns):
            return False
        if "-" not in project or project in self._deployed_projects:
            return True
        marked = project.replace("-", _INNER_HYPHEN).join(name.rsplit(project, 1))
        return any(fnmatchcase(marked, _admit_inner_hyphens(pattern)) for pattern in patterns)

    @cached_property
    def _deployed_projects(self) -> set[str]:
        running = ((item.spec, item.owner) for item in iter_running_workloads(self._state))
        return {
            spec.project_name
            for spec, owner in (*running, *iter_pending_specs(self._state))
            if owner == self._source.name
        }


def _admit_inner_hyphens(pattern: str) -> str:
    """Return a pattern whose hyphens also match those within a project's name, except after `*`."""
    return _LITERAL_HYPHEN_RE.sub(lambda match: match[1] or f"[{_INNER_HYPHEN}-]", pattern)
