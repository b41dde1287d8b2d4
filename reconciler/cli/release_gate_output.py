"""Name the users who let a commit through its release gates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from reconciler.cli.output import sanitize_line

if TYPE_CHECKING:
    from reconciler.api.types.changes import ChangeRow
    from reconciler.api.types.rows import DeployOrigin
    from reconciler.fsm.state_records import DeployTrigger


def format_gate_decisions(record: ChangeRow | DeployOrigin | DeployTrigger) -> str:
    """Return a suffix such as ` (approved by ada)`, or "" if no user was involved."""
    users = {"approved": record.approved_by, "gates bypassed": record.gates_bypassed_by}
    decisions = [f"{action} by {sanitize_line(user)}" for action, user in users.items() if user]
    return f" ({', '.join(decisions)})" if decisions else ""
