"""Format the record of a deploy or another change: its state, and who made and approved it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from reconciler.cli.output import SHORT_COMMIT_CHARS, format_age, sanitize_line

if TYPE_CHECKING:
    from reconciler.api.types.changes import ChangeRow
    from reconciler.api.types.rows import DeployOrigin, DeployRecord
    from reconciler.fsm.deploy_receipts import DeployReceipt
    from reconciler.fsm.state_records import DeployTrigger


def format_deploy_origin(record: DeployRecord | DeployReceipt) -> str:
    """Format who started a deploy: `app@1a2b3c4`, `manual`, `alice` or `alice (rollback)`."""
    deploy_origin = record.origin
    if deploy_origin.kind == "git":
        return f"{deploy_origin.source}@{deploy_origin.commit[:SHORT_COMMIT_CHARS]}"
    if deploy_origin.kind == "watch":
        return "mill (watch)"
    if not deploy_origin.author:
        return deploy_origin.kind
    return (
        deploy_origin.author
        if deploy_origin.kind == "manual"
        else f"{deploy_origin.author} ({deploy_origin.kind})"
    )


def describe_deploy_state(record: DeployRecord) -> str:
    """Describe the state of a deploy: `building web`, `running`, `rolled back`."""
    if record.reverted_by:
        return "reverted after the traffic switch"
    if record.rolled_back_by:
        return "deployed, then rolled back"
    return (
        f"building {sanitize_line(', '.join(record.building))}"
        if record.building
        else record.outcome.replace("_", " ")
    )


def format_gate_decisions(record: ChangeRow | DeployOrigin | DeployTrigger) -> str:
    """Return a suffix such as ` (approved by ada)`, or "" if no user was involved."""
    users = {"approved": record.approved_by, "gates bypassed": record.gates_bypassed_by}
    decisions = [f"{action} by {sanitize_line(user)}" for action, user in users.items() if user]
    return f" ({', '.join(decisions)})" if decisions else ""


def format_cluster_change(change: ChangeRow) -> str:
    """Format a change as one line, such as `Restored volume db, 5m ago, by dan`."""
    by = f", by {sanitize_line(change.by)}" if change.by else ""
    return f"{sanitize_line(change.summary)}, {format_age(change.at)} ago{by}"
