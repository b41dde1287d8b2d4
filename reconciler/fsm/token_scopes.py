"""Describe which workloads a caller may act on. Pure.

Only this module reads a token's stored limits, in which an empty list means all. A caller may make
a change if one of its scopes covers all of that change, so a caller without scopes may make none.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from reconciler.fsm.grant_scope import Stage, describe_grants, find_stage, limit_token_to_grants
from reconciler.fsm.state_records import Grant, Token
from reconciler.language.spec import Workload


class Scope(msgspec.Struct, frozen=True):
    """A list of services, a project or a grant.

    A workload is covered if it is in each of `services`, `projects` and `environments`. None stands
    for all. `description` names the scope in a message.

    - `separates_stages`: one project or environment may not use the resources of another.
    - `has_listed_calls`: it allows only the calls in `api/server/grant_routes.py`.
    - `can_plan_others`: a plan may include the other services of its manifest.
    """

    description: str
    services: frozenset[str] | None = None
    projects: frozenset[str] | None = None
    environments: frozenset[str] | None = None
    can_exec: bool = True
    can_approve: bool = False
    can_plan_others: bool = False
    separates_stages: bool = False
    has_listed_calls: bool = False

    @property
    def covers_everything(self) -> bool:
        return self.services is None and self.projects is None and self.environments is None

    def covers_project(self, project: str) -> bool:
        return _admits(self.projects, project)

    def covers_stage(self, stage: Stage) -> bool:
        """Return True unless the scope is limited to other projects or environments."""
        return self.covers_project(stage.project) and _admits(self.environments, stage.environment)

    def covers_in_stage(self, name: str, stage: Stage) -> bool:
        return _admits(self.services, name) and self.covers_stage(stage)

    def covers(self, spec: Workload) -> bool:
        return self.covers_in_stage(spec.name, find_stage(spec))


def _admits(names: frozenset[str] | None, name: str) -> bool:
    return names is None or name in names


Scopes = tuple[Scope, ...]

UNLIMITED: Scopes = (Scope("the whole cluster", can_approve=True),)
"""The scopes of a caller that only its role limits, and of mill's own requests."""


def limit_to_services(*names: str) -> Scopes:
    return (Scope(", ".join(names), services=frozenset(names), can_plan_others=True),)


def limit_to_project(name: str) -> Scopes:
    return (Scope(f"project {name}", projects=frozenset({name})),)


def _limit_to_grants(*grants: Grant) -> Scopes:
    return tuple(
        Scope(
            describe_grants([grant]),
            projects=frozenset(grant.projects) or None,
            environments=frozenset(grant.environments) or None,
            can_exec=not grant.no_exec,
            can_approve=grant.approves,
            separates_stages=True,
            has_listed_calls=True,
        )
        for grant in grants
    )


def list_scopes(token: Token | None) -> Scopes:
    """Return a token's scopes. A missing token has none."""
    if token is None:
        return ()
    if token.grants:
        return _limit_to_grants(*token.grants)
    if token.project:
        return limit_to_project(token.project)
    if token.services:
        return limit_to_services(*token.services)
    return UNLIMITED


def list_reading_scopes(token: Token | None) -> Scopes:
    """Return the scopes within which a token reads logs, values and repositories."""
    return UNLIMITED if token and token.has_read_role else list_scopes(token)


def covers_everything(scopes: Iterable[Scope]) -> bool:
    """Return True if no workload is outside the scopes. A grant may still lack other rights."""
    return any(scope.covers_everything for scope in scopes)


def has_listed_calls(scopes: Scopes) -> bool:
    # Every request asks this twice, and most come from an unlimited token.
    return scopes is not UNLIMITED and any(scope.has_listed_calls for scope in scopes)


def split_token(token: Token) -> list[Token]:
    """Return a token for each scope, so that a check cannot combine the rights of two scopes."""
    return [limit_token_to_grants(token, [grant]) for grant in token.grants] or [token]


def join_tokens(parts: Sequence[Token]) -> Token:
    """Return one token with the scopes of some results of `split_token`."""
    grants = [grant for part in parts for grant in part.grants]
    return limit_token_to_grants(parts[0], grants) if grants else parts[0]


class GivenLimits(NamedTuple):
    """A token's limits as its creator gave them, to show or repeat them. They decide no request."""

    services: tuple[str, ...]
    project: str
    grants: tuple[Grant, ...]


def get_given_limits(token: Token) -> GivenLimits:
    return GivenLimits(token.services, token.project, token.grants)


def describe_scopes(scopes: Iterable[Scope]) -> str:
    return "; ".join(scope.description for scope in scopes) or "nothing"


def advise_on_scopes(scopes: Scopes) -> str:
    """Return the hint for a request that no scope covers."""
    if has_listed_calls(scopes):
        return f"ask an admin for access; this token has only: {describe_scopes(scopes)}"
    return f"use another token; this one is limited to {describe_scopes(scopes)}"
