"""Make a user's rollback keep the live access rules, and name the commands that restore the earlier
ones. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.executor.leader.admission.stage_types import DeployIntent
from reconciler.fsm.state import State
from reconciler.plan.access.kept_rules import (
    KeptAccessRules,
    advise_on_restoring,
    find_restored_spec_hash,
)
from reconciler.plan.diff import DesiredService


def with_kept_rules(
    state: State, services: Iterable[DesiredService], kept: KeptAccessRules
) -> list[DesiredService]:
    """Return a rollback's services with the `kept` rules, and the version that each restores."""
    result = []
    for desired in services:
        spec = kept.specs.get(desired.spec.name, desired.spec)
        restored = find_restored_spec_hash(state, desired.spec, spec)
        result.append(replace(desired, spec=spec, restored_spec_hash=restored))
    return result


def announce_kept_rules(
    intent: DeployIntent,
    name: str,
    warnings: Sequence[str],
    *,
    restore_commands: Sequence[str],
    further_command: str = "",
) -> DeployIntent:
    """Add the `warnings` about kept rules, and the refusal of a rollback that has no other effect.

    `further_command` goes back to other containers, and keeps the rules.
    """
    if not warnings:
        return intent
    restore = advise_on_restoring(restore_commands)
    choices = [restore]
    if further_command:
        choices.append(f"to keep the rules and go back to earlier code, run: {further_command}")
    return replace(
        intent,
        keeps_access=True,
        warnings=(*intent.warnings, *warnings, restore),
        error_if_unchanged=Conflict(
            f"cannot roll back {name}: that would only remove or change access rules, which a "
            "rollback keeps; nothing was changed",
            hint="; ".join(choices),
        ),
    )
