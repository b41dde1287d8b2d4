"""Apply the commands that apply a cluster file and record departures from it."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, copy_mapping_with_key, emit_event
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State


def apply_cluster_file(state: State, command: c.ApplyClusterFile) -> State:
    """Record a cluster file, after `run_handler` has applied its commands."""
    note = ClusterEventData(
        kind="cluster_file_applied",
        subject=command.file.sha256[:12],
        message=command.summary,
        by=command.file.by,
    )
    return emit_event(replace(state, cluster_file=command.file), "", note)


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
