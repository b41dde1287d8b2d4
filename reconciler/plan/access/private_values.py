"""Say which settings and texts of a workload a token sees only if it covers that workload. Pure."""

from __future__ import annotations

import re

from reconciler.fsm.grant_scope import Stage, name_environment
from reconciler.fsm.state import State
from reconciler.fsm.token_scopes import Scopes, covers_everything
from reconciler.language.service_and_task_blocks import SERVICE_SCHEMA, TASK_SCHEMA
from reconciler.plan.preview_names import iter_owned_specs

HIDDEN = "(hidden)"
_PUBLIC_SETTINGS = frozenset(
    {*SERVICE_SCHEMA.attributes, *TASK_SCHEMA.attributes, "commit", "owner", "secret", "listen"}
) - {"command", "entrypoint"}
"""The other blocks have variables, files, commands or headers. `secret` only has versions."""

_QUOTES = [
    (re.compile(f"{pattern}.*", re.DOTALL | re.IGNORECASE), rest)
    for pattern, rest in (
        (r"(the (?:health|startup) command) .*?( exited with code \d+| timed out)", r"\1\2"),
        (r"(cannot run the (?:health|startup) command) ", r"\1"),
        (
            r"GET /\S* (returned \d+|timed out|received no response|has too many redirects)",
            r"GET \1",
        ),
        (r"(does not speak HTTP): ", r"\1"),
        (r"(cannot be built): (?!no node can)", r"\1"),  # a step has the values of its arguments
        (
            r"((?:backup|restore) command) \S+ (exited with code \d+|exited|produced no output)",
            r"\1 \2",
        ),
        (r"\b(executable) \S.*?( not found in the image)", r"\1\2"),
        (r"(this rollback changes the settings of [^:]*): ", r"\1"),
        (r"(mill git set \S+) (--unset-var \S+ )*--var ", r"\1"),
    )
]
"""The stored sentences that quote a command, a value or the output of a health check. No mark ends
a quote, so the rest of the text goes too. Nodes of older versions write the same sentences.
"""


def hide_setting(name: str, value: str) -> str:
    """Return a setting's value, as a plan formats it, for a token that does not cover it."""
    return HIDDEN if value and name.partition(".")[0] not in _PUBLIC_SETTINGS else value


def hide_quotes(text: str) -> str:
    """Return a reason, a warning or a hint without what it quotes of a workload."""
    for pattern, rest in _QUOTES if " " in text else ():
        text = pattern.sub(f"{rest} {HIDDEN}", text)
    return text


def shares_source(state: State, scopes: Scopes, source: str) -> bool:
    """Return True if the scopes cover any workload of a source, which gets all its variables.

    A source that has deployed nothing yet goes by the projects that its repository has elsewhere.
    """
    if covers_everything(scopes):
        return True
    owned = list(iter_owned_specs(state))
    specs = [spec for spec, owner in owned if owner == source]
    if specs or source not in state.sources:
        return any(scope.covers(spec) for spec in specs for scope in scopes)
    own = state.sources[source]
    return any(
        scope.covers_stage(Stage(spec.project_name, name_environment(own.environment)))
        for spec, owner in owned
        if (other := state.sources.get(owner)) and (other.url, other.path) == (own.url, own.path)
        for scope in scopes
        if scope.services is None
    )
