"""Apply the commands that apply a cluster file and record departures from it."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, copy_mapping_with_key, emit_event
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State


def apply_cluster_file(state: State, command: c.ApplyClusterFile) -> State:
    """Run the handlers of the file's commands. If one is rejected, none has any effect."""
    from reconciler.fsm.apply import run_handler  # it imports this module

    changed = state
    for step in command.commands:
        changed = run_handler(changed, step)
    note = ClusterEventData(
        kind="cluster_file_applied",
        subject=command.file.sha256[:12],
        message=command.summary,
        by=command.file.by,
    )
    # A log entry has at most one event.
    return emit_event(replace(changed, events=state.events, cluster_file=command.file), "", note)


def record_manual_settings(state: State, command: c.RecordManualSettings) -> State:
    """Record who changed settings with a command after a cluster file was applied."""
    file = state.cluster_file
    if file is None:
        raise CommandRejectedError("cannot record a manual change: no cluster file was applied")
    changed_by = {**file.changed_by, **dict.fromkeys(command.settings, command.by)}
    return replace(state, cluster_file=replace(file, changed_by=changed_by))


def label_absent_node(state: State, command: c.LabelAbsentNode) -> State:
    """Set the labels that a node gets when it joins."""
    if command.name in state.nodes:
        raise CommandRejectedError(f"cannot label {command.name}: it has just joined", "try again")
    absent = copy_mapping_with_key(state.absent_nodes, command.name, command.labels)
    return replace(state, absent_nodes=absent)
