"""Limit a list to one project."""

from __future__ import annotations

from collections.abc import Callable

from reconciler.fsm.project_membership import list_project_workloads
from reconciler.fsm.state import State


def make_project_filter(state: State, project: str) -> Callable[[str], bool]:
    """Return a predicate for the services and tasks of a project, or for all if it is ""."""
    return list_project_workloads(state, project).__contains__ if project else lambda _name: True
