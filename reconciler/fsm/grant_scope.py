"""Store and describe grants, and name the stages that they select. Pure.

Grants are never merged. `token_scopes.py` decides which workloads each of them covers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.fsm.state_records import AccessRule, Grant, Token, UiSettings
from reconciler.language.spec import Workload

PRODUCTION, PREVIEWS = "production", "previews"
"""The names of everything outside an environment, and of all previews."""
GRANT_SCOPE_MARKER = "access:grants"
"""The only entry in `Token.services` of a token with grants.

No service has such a name, so a check that knows nothing of grants denies access.
"""


class Stage(NamedTuple):
    """One environment of one project. `project` is "" for the workloads without a project."""

    project: str
    environment: str


def name_environment(environment: str) -> str:
    """Return the name by which a grant selects an environment, or production for "".

    No grant can name an environment that is itself called `production` or `previews`.
    """
    if environment in (PRODUCTION, PREVIEWS):
        return f"{environment} (the environment)"
    return environment or PRODUCTION


def find_stage(spec: Workload) -> Stage:
    if spec.preview_alias:
        return Stage(spec.project_name, PREVIEWS)
    environment = spec.environment.name if spec.environment else ""
    return Stage(spec.project_name, name_environment(environment))


def limit_token_to_grants(token: Token, grants: Sequence[Grant]) -> Token:
    """Return the token with exactly these grants. It lacks `exec` if any of them does."""
    assert grants, "a token without grants would not be limited"
    without = set(token.without) - {"exec"}
    if any(grant.no_exec for grant in grants):
        without.add("exec")
    return replace(
        token, services=(GRANT_SCOPE_MARKER,), grants=tuple(grants), without=tuple(sorted(without))
    )


def find_access_rule(settings: UiSettings, name: str) -> AccessRule | None:
    return next((rule for rule in settings.access if rule.grant.rule == name), None)


def list_grant_options(grant: Grant) -> list[str]:
    """Return the words that describe a grant on the command line."""
    return [
        *(word for project in grant.projects for word in ("--project", project)),
        *(word for name in grant.environments for word in ("--environment", name)),
        *(["--no-exec"] if grant.no_exec else []),
        *(["--approve"] if grant.approves else []),
    ]


def describe_grants(grants: Iterable[Grant]) -> str:
    """Describe grants, as in `shop: --project shop --no-exec; testing: --environment staging`."""
    return "; ".join(
        " ".join([*([f"{grant.rule}:"] if grant.rule else []), *list_grant_options(grant)])
        for grant in grants
    )
