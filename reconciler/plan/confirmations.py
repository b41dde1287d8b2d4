"""Find what a manual deploy does besides what its command names, which a user must confirm. Pure.

A terminal asks about these dangers. Every other client has the leader refuse them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Protocol

from msgspec import UnsetType

from reconciler.errors import Conflict


class _PlannedService(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def action(self) -> str: ...


class _Plan(Protocol):
    @property
    def services(self) -> Sequence[_PlannedService]: ...

    @property
    def hotfix_warnings(self) -> Sequence[str] | UnsetType: ...


def describe_dangers(
    plan: _Plan, takeovers: Sequence[str], unconfirmed: Collection[str]
) -> dict[str, Sequence[str]]:
    """Return the lines that describe each of the `unconfirmed` dangers that a plan has."""
    removed = [service.name for service in plan.services if service.action == "remove"]
    declared_count = len(plan.services) - len(removed)
    # That suggests forgotten files, or the manifest of another app.
    pruning = (
        f"this removes {', '.join(removed)}, which is more services than the manifest declares"
    )
    dangers: dict[str, Sequence[str]] = {
        "hotfix": plan.hotfix_warnings or (),
        "takeover": takeovers,
        "prune": [pruning] if len(removed) > declared_count else (),
    }
    return {danger: lines for danger, lines in dangers.items() if lines and danger in unconfirmed}


def refuse_dangers(dangers: dict[str, Sequence[str]]) -> None:
    """Raise Conflict if there is any danger."""
    if dangers:
        text = "; ".join(line for lines in dangers.values() for line in lines)
        raise Conflict(
            f"this deploy needs a confirmation, so nothing was changed: {text}",
            hint="check the changes with `mill plan`; to deploy them anyway, add --yes",
        )
