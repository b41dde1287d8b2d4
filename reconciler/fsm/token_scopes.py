"""Describe which workloads a caller may act on. Pure.

Only `list_scopes` knows how a token stores its limits. A caller may make a change if one of its
scopes covers all of that change, so a caller without scopes may make none.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec

from reconciler.fsm.grant_scope import Stage, describe_grants, find_stage
from reconciler.fsm.state_records import Grant, Token
from reconciler.language.spec import Workload


class Scope(msgspec.Struct, frozen=True):
    """A list of services, a project or a grant.

    A workload is covered if it is in each of `services`, `projects` and `environments`. None stands
    for all. `description` names the scope in a message.
    """

    kind: Literal["unlimited", "services", "project", "grant"]
    description: str
    services: frozenset[str] | None = None
    projects: frozenset[str] | None = None
    environments: frozenset[str] | None = None
    can_exec: bool = True
    can_approve: bool = False

    @property
    def covers_everything(self) -> bool:
        return self.services is None and self.projects is None and self.environments is None

    def covers_stage(self, stage: Stage) -> bool:
        """Return True unless the scope is limited to other projects or environments."""
        return _admits(self.projects, stage.project) and _admits(
            self.environments, stage.environment
        )

    def covers(self, spec: Workload) -> bool:
        return _admits(self.services, spec.name) and self.covers_stage(find_stage(spec))


def _admits(names: frozenset[str] | None, name: str) -> bool:
    return names is None or name in names


Scopes = tuple[Scope, ...]

UNLIMITED: Scopes = (Scope("unlimited", "the whole cluster", can_approve=True),)
"""The scopes of a caller that only its role limits, and of mill's own requests."""


def limit_to_services(*names: str) -> Scopes:
    return (Scope("services", ", ".join(names), services=frozenset(names)),)


def limit_to_project(name: str) -> Scopes:
    return (Scope("project", f"project {name}", projects=frozenset({name})),)


def limit_to_grants(*grants: Grant) -> Scopes:
    return tuple(
        Scope(
            "grant",
            describe_grants([grant]),
            projects=frozenset(grant.projects) or None,
            environments=frozenset(grant.environments) or None,
            can_exec=not grant.no_exec,
            can_approve=grant.approves,
        )
        for grant in grants
    )


def list_scopes(token: Token | None) -> Scopes:
    """Return a token's scopes. A missing token has none."""
    if token is None:
        return ()
    if token.grants:
        return limit_to_grants(*token.grants)
    if token.project:
        return limit_to_project(token.project)
    if token.services:
        return limit_to_services(*token.services)
    return UNLIMITED


def list_reading_scopes(token: Token | None) -> Scopes:
    """Return the scopes within which a token reads logs and repositories."""
    return UNLIMITED if token and token.has_read_role else list_scopes(token)


def covers_everything(scopes: Iterable[Scope]) -> bool:
    """Return True if no workload is outside the scopes. A grant may still lack other rights."""
    return any(scope.covers_everything for scope in scopes)


def has_grants(scopes: Iterable[Scope]) -> bool:
    # Every request asks this twice, and most come from an unlimited token.
    return scopes is not UNLIMITED and any(scope.kind == "grant" for scope in scopes)


def describe_scopes(scopes: Iterable[Scope]) -> str:
    return "; ".join(scope.description for scope in scopes) or "nothing"


def advise_on_scopes(scopes: Scopes) -> str:
    """Return the hint for a request that no scope covers."""
    if has_grants(scopes):
        return f"ask an admin for access; this token has only: {describe_scopes(scopes)}"
    return f"use another token; this one is limited to {describe_scopes(scopes)}"
