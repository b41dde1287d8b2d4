"""Describe a source's release gates, and the commit that waits at them, for the API."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from reconciler.api.server import responses
from reconciler.api.types.release_gates import GatedCommitRow, GateStateRow, ReleaseGatesRow
from reconciler.fsm.apply_release_gates import find_approval, find_gate_verdict_of_waiting_commit
from reconciler.fsm.state_records import GateState, Source


def build_gates_row(source: Source) -> ReleaseGatesRow | UnsetType:
    """Return a source's gates, or UNSET if it has none."""
    gates = source.gates
    if gates is None:
        return UNSET
    return ReleaseGatesRow(
        checks=gates.checks,
        after=gates.after,
        window=gates.window,
        timezone=gates.timezone or "UTC",
        approval=gates.approval,
    )


def build_waiting_commit_row(source: Source) -> GatedCommitRow | UnsetType:
    """Return the commit that waits at a source's gates, or UNSET if none does."""
    verdict = find_gate_verdict_of_waiting_commit(source)
    if verdict is None:
        return UNSET
    approval = find_approval(source, verdict.commit)

    def build_state_row(state: GateState) -> GateStateRow:
        if state.gate == "approval" and approval:  # it may be newer than the verdict
            return GateStateRow(gate="approval", open=True, detail=f"approved by {approval.by}")
        return GateStateRow(gate=state.gate, open=state.is_open, detail=state.detail)

    return GatedCommitRow(
        commit=verdict.commit,
        subject=verdict.subject,
        author=verdict.author,
        gates=tuple(map(build_state_row, verdict.states)),
        approved_by=approval.by if approval else "",
        forge_unreachable_since=responses.format_optional_timestamp(verdict.forge_error_since_ms),
    )
